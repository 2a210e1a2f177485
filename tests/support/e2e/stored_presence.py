"""The samples ``presence-*``, which ``stored_data`` saves: a presence table while the key "a" is served.

The key "gone" has come and gone before.
"""

from __future__ import annotations

from pathlib import Path

import tercet
from tercet.core.remote.keys import Address, Tenure, row_value

from . import presence_machine
from .presence_machine import Fleet
from .processes import TIMEOUT, Cluster
from .samples import Samples, use_peers

FLAGS = ("--machine", f"{presence_machine.__file__}:Fleet")
LEASE = 0x77


def save(samples: Samples, directory: Path) -> None:
    cluster = Cluster(directory)
    use_peers(cluster, *FLAGS)
    [member] = cluster.members
    member.program = [samples.program("tercet")]
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            db.call(Fleet.changed, "first")
            # A ``serve`` would have ended before the member stops, so write its rows.
            assert member.http("/v3/lease/grant", {"ID": LEASE, "TTL": 3600})
            for key in ("gone", "a"):
                row = Address("Session", key, 1, 1).row().decode()
                samples.ctl(
                    member, "put", row, row_value(Tenure.KEY, "sample").decode(), f"--lease={LEASE:x}"
                )
            db.delete(Address("Session", "gone", 1, 1).row().decode())
            db.call(Fleet.changed, "last")
        samples.ctl(member, "snapshot", "save", directory / "backup")
        samples.ctl(member, "machine", "export", "fleet", directory / "export")
        assert member.stop() == 0
    samples.add_data(member.data_dir, "presence-data")
    samples.add_backup(directory / "backup", "presence-backup")
    samples.add_export(directory / "export", "presence-export")
