"""Run only the first part of a start: the import of a restore or of etcd's data."""

from __future__ import annotations

from tercet.core.start import FinishImport, ImportEtcd, Refuse, Settings, decide_start
from tercet.net.config.data_directory import DataDirectory
from tercet.net.startup.migrate import finish_import, import_etcd
from tercet.net.world import World


async def import_etcd_data(world: World, data_dir: str, wal_dir: str = "") -> None:
    """Import what the directory has in etcd's format, if anything. Fail if a start would refuse it."""
    directory = DataDirectory(world, data_dir, wal_dir)
    settings = Settings(url="http://localhost:2380")
    if decide_start(directory.inspect(), settings) == ImportEtcd():
        await import_etcd(world, directory, will_force=False)
    if decide_start(directory.inspect(), settings) == FinishImport():
        finish_import(world, directory)
    decision = decide_start(directory.inspect(), settings)
    assert not isinstance(decision, Refuse), decision
