"""The samples ``names-*``, which ``stored_data`` saves: rows that record the names and types of two releases.

An idempotency key has a result of the first release, and another an error with its types. A timer that an
older caller has set is suspended, because it lacks an attribute.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import tercet

from . import flags
from .flags import Flag, Flags, OldFlag, OldFlags
from .processes import TIMEOUT, Cluster, wait_until
from .samples import Samples

FLAGS = ("--machine", f"{flags.__file__}:Flags")


def save(samples: Samples, directory: Path) -> None:
    cluster = Cluster(directory, flags=("--machine", f"{flags.__file__}:OldFlags"), token="etcd-cluster")
    [member] = cluster.members
    member.program = [samples.program("tercet")]
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            db.call(OldFlags.quote, idempotency_key="result")
            db.call(OldFlags.later, "distant", OldFlag(True), 1e10)
        assert member.stop() == 0
    member.arguments[-1] = FLAGS[-1]
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            with suppress(flags.TooExpensive):
                db.call(Flags.quote, idempotency_key="error")
            db.call(Flags.put, "beta", Flag(True, "ann"))
            db.call(OldFlags.later, "beta", OldFlag(False), 0)
        wait_until("a suspension", lambda: "suspended" in samples.ctl(member, "machine", "timers", "flags"))
        samples.ctl(member, "snapshot", "save", directory / "backup")
        samples.ctl(member, "machine", "export", "flags", directory / "export")
        assert member.stop() == 0
    samples.add_data(member.data_dir, "names-data")
    samples.add_backup(directory / "backup", "names-backup")
    samples.add_export(directory / "export", "names-export")
