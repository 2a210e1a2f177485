"""The build that ``member/format`` names, and the files that the check of the format reads."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tercet.core.data_format import DATA_FORMAT, UNRECORDED_BUILD, UnsupportedFormat
from tercet.net.storage.data_format import check_directory, mark_directory, record_build
from tercet.net.world import World

from tests.support.simulated_host import run_in_world

PATH = "/data/member/format"


def test_build_is_replaced_only_after_it_has_loaded_the_data() -> None:
    async def test(world: World) -> None:
        world.disk.make_dirs("/data/member")
        mark_directory(replace(world, build="old"), "/data")
        upgraded = replace(world, build="new")
        mark_directory(upgraded, "/data")
        assert world.disk.read(PATH) == b"%d\nold\n" % DATA_FORMAT
        record_build(upgraded, "/data")
        assert world.disk.read(PATH) == b"%d\nnew\n" % DATA_FORMAT

    run_in_world(test)


def test_missing_directories_pass_and_a_missing_build_is_reported() -> None:
    async def test(world: World) -> None:
        check_directory(world, "/data", "/wal")
        world.disk.make_dirs("/data/member")
        world.disk.write_atomic(PATH, b"%d\n" % (DATA_FORMAT + 1))
        with pytest.raises(UnsupportedFormat) as raised:
            check_directory(world, "/data")
        assert UNRECORDED_BUILD in str(raised.value)

    run_in_world(test)
