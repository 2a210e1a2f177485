"""``LogFile``: lines are appended, also to a file from an earlier process."""

from __future__ import annotations

import posixpath
from contextlib import closing

from tercet.net.world import World

from tests.support.contract.machines import Machine


def test_lines_follow_those_of_an_earlier_process(machine: Machine) -> None:
    path = posixpath.join(machine.folder, "audit.log")

    async def body(world: World) -> None:
        with closing(world.open_log(world.disk, path)) as file:
            await file.append(b"first\nsecond\n")
            await file.append(b"third\n")
        with closing(world.open_log(world.disk, path)) as file:
            await file.append(b"fourth\n")
        assert world.disk.read(path).split() == [b"first", b"second", b"third", b"fourth"]

    machine.run(body)
