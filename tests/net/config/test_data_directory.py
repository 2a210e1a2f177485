"""The facts that ``DataDirectory`` derives from its files, and the durability of its changes."""

from __future__ import annotations

import pytest

from tercet.core.data_format import DATA_FORMAT
from tercet.core.data_paths import PLACEHOLDER, DataPaths
from tercet.core.etcd.data_dir import log_file
from tercet.core.members import MemberView
from tercet.core.start import EtcdFiles, Stored
from tercet.core.stored_identity import Join, Stage
from tercet.net.config.data_directory import DataDirectory
from tercet.net.config.side_files import START_COUNT
from tercet.sim.world.world import SimWorld

ETCD_LOG = log_file(1, 1, [MemberView(1, "a", ())])
#: The path and the content of each file that a row may name.
FILES = {
    "format": ("/data/member/format", b"%d\n" % DATA_FORMAT),
    "backend": ("/data/member/backend", b""),
    "staged": ("/data/member/backend.new", b""),
    "database": ("/data/member/snap/db", PLACEHOLDER + b"+"),
    "placeholder": ("/data/member/snap/db", bytes(len(PLACEHOLDER))),
    "imported-database": ("/data/member/snap/db.etcd", b""),
    "etcd-log": ("/wal/0.wal", ETCD_LOG),
    "imported-log": ("/data/member/wal.etcd/0.wal", ETCD_LOG),
    "default-log": ("/data/member/wal/0.wal", ETCD_LOG),
    "unknown-log": ("/wal/1.wal", b""),
    "no-log": ("/wal/0.tmp", b""),
    "kept-copy": ("/data/member.damaged", b""),
    "request": ("/data/found", b""),
}


def with_files(names, test):
    """Call ``test`` with a directory that has these files, its world, and a function that cuts the power."""
    sim = SimWorld(1, ("a",), file_system="posix")

    async def cut_power():
        await sim.sleep(1)  # for the syncs that have begun
        sim.host("a").disk.power_cut("lose")

    async def main():
        world = sim.adopt("a")
        for path, content in map(FILES.get, names.split()):
            world.disk.make_dirs(path.rpartition("/")[0])
            world.disk.write_atomic(path, content)
        await test(DataDirectory(world, "/data", "/wal"), world, cut_power)

    sim.run(main)


@pytest.mark.parametrize(
    ("names", "facts"),
    [
        ("no-log", {}),
        (
            "format backend kept-copy request",
            {"has_backend": True, "has_kept_copy": True, "has_request": True},
        ),
        ("default-log", {"has_other_log": True}),
        ("placeholder", {"has_only_placeholder": True}),
        ("placeholder format", {}),
        ("database", {"etcd": EtcdFiles()}),
        ("database etcd-log", {"etcd": EtcdFiles(has_log=True)}),
        ("database etcd-log unknown-log", {"etcd": EtcdFiles(has_log=True), "has_log": True}),
        ("database imported-log", {"etcd": EtcdFiles(has_imported_log=True)}),
        ("database staged", {"etcd": EtcdFiles(), "has_staged_backend": True}),
        ("imported-database staged", {"has_staged_backend": True}),
        ("imported-database", {}),
        ("staged", {}),
        ("imported-database placeholder staged", {}),  # the staged file is a received snapshot
    ],
)
def test_inspection_reports_the_files(names, facts):
    async def test(directory, world, cut_power):
        assert directory.inspect() == Stored(paths=DataPaths("/data", "/wal"), **facts)

    with_files(names, test)


def test_each_change_survives_a_power_cut():
    async def test(directory, world, cut_power):
        for change, check in (
            (
                lambda: directory.update_identity(join=Join(1, Stage.LEARNER)),
                lambda: directory.identity().join,
            ),
            (directory.end_join, lambda: not directory.identity().join),
            (lambda: directory.update(START_COUNT, 2), lambda: directory.read(START_COUNT) == 2),
            (lambda: directory.remove(START_COUNT), lambda: not directory.has(START_COUNT)),
            (directory.discard_request, lambda: not directory.has_request()),
            (directory.write_placeholder, directory.last_build),
        ):
            assert not check()
            change()
            await cut_power()
            assert check()

    with_files("request", test)


def test_change_without_an_effect_writes_nothing():
    async def test(directory, world, cut_power):
        directory.update_identity(join=None)
        directory.update(START_COUNT, 0)
        directory.remove(START_COUNT)
        directory.discard_request()
        directory.write_placeholder()
        assert world.disk.list(directory.member) == ["snap"] and directory.has_etcd_database()
        assert not world.probe.lines

    with_files("database", test)
