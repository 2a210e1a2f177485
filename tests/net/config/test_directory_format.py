"""The build that ``member/format`` names, and the files that the check of the format reads."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from tercet.core.data_format import DATA_FORMAT, UNRECORDED_BUILD, UnsupportedFormat
from tercet.net.config.data_directory import DataDirectory
from tercet.net.world import World

from tests.support.simulated_host import run_in_world

PATH = "/data/member/format"


def test_build_is_replaced_only_after_it_has_loaded_the_data() -> None:
    async def test(world: World) -> None:
        world.disk.make_dirs("/data/member")
        DataDirectory(replace(world, build="old"), "/data").mark()
        upgraded = replace(world, build="new")
        DataDirectory(upgraded, "/data").mark()
        assert world.disk.read(PATH) == b"%d\nold\n" % DATA_FORMAT
        for _ in range(2):
            DataDirectory(upgraded, "/data").record_build()
        assert len(world.probe.lines) == 1
        assert world.disk.read(PATH) == b"%d\nnew\n" % DATA_FORMAT

    run_in_world(test)


def test_missing_directories_pass_and_a_missing_build_is_reported() -> None:
    async def test(world: World) -> None:
        DataDirectory(world, "/data", "/wal").check_format()
        assert DataDirectory(world, "/data").last_build() == ""
        world.disk.make_dirs("/data/member")
        world.disk.write_atomic(PATH, b"%d\n" % (DATA_FORMAT + 1))
        with pytest.raises(UnsupportedFormat) as raised:
            DataDirectory(world, "/data").check_format()
        assert UNRECORDED_BUILD in str(raised.value)

    run_in_world(test)


@pytest.mark.parametrize(
    ("path", "content", "error"),
    [
        ("format", b"%d \nown\n" % DATA_FORMAT, ""),
        ("format", b"%d\nother\n" % DATA_FORMAT, ""),
        ("format", b"%d\nown\n" % (DATA_FORMAT + 1), "is damaged"),
        ("format", b"%d\nother\n" % (DATA_FORMAT + 1), r"the build that wrote it \(other\)"),
        ("backend", b"", "member/format is missing"),
    ],
)
def test_inspection_first_checks_the_format(path: str, content: bytes, error: str) -> None:
    async def test(world: World) -> None:
        world.disk.make_dirs("/data/member")
        world.disk.write_atomic(f"/data/member/{path}", content)
        with pytest.raises(UnsupportedFormat, match=error) if error else nullcontext():
            DataDirectory(replace(world, build="own"), "/data").inspect()

    run_in_world(test)
