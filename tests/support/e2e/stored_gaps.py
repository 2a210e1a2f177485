"""The samples ``gaps-*``, which ``stored_data`` saves: a state machine whose event numbers have jumped.

An import has undone the events 2 and 3 of ``Shop``. A recovery has then raised the numbers again.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import tercet

from . import shop
from .processes import TIMEOUT, Cluster
from .samples import Samples, use_peers
from .shop import Shop

FLAGS = ("--machine", f"{shop.__file__}:Shop")


def save(samples: Samples, directory: Path) -> None:
    cluster = Cluster(directory)
    use_peers(cluster, *FLAGS)
    [member] = cluster.members
    member.program = [samples.program("tercet")]
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            db.call(Shop.sell, "first")
            samples.ctl(member, "machine", "export", "shop", directory / "first")
            db.call(Shop.sell, "undone")
            db.call(Shop.sell, "undone")
            samples.ctl(member, "machine", "import", "--replace", directory / "first")
            db.call(Shop.sell, "imported")
        assert member.stop() == 0
    subprocess.run([samples.program("tercetutl"), "recover", member.data_dir], check=True)
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            db.call(Shop.sell, "recovered")
        samples.ctl(member, "snapshot", "save", directory / "backup")
        samples.ctl(member, "machine", "export", "shop", directory / "export")
        assert member.stop() == 0
    samples.add_data(member.data_dir, "gaps-data")
    samples.add_backup(directory / "backup", "gaps-backup")
    samples.add_export(directory / "export", "gaps-export")
