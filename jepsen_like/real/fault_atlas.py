"""Members that are processes and whose disks are damaged: ``sim.faults.fault_atlas`` for them.

What a damaged log makes of a program that we do not know nobody can say: it may refuse it, repair it by
leaving entries out, or not notice. So it is started alone, where nobody hears it, to see that this ends
nothing but itself; then another member takes its place in any case.
"""

from __future__ import annotations

from typing import Any, Final, cast

import trio

from tercet.sim.engine.seeds import stream
from tercet.sim.faults.fault_atlas import FaultAtlas

from .world import Members, Processes

__all__ = ["ProcessFaultAtlas"]

_LOOK_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.05


class ProcessFaultAtlas(FaultAtlas):
    """Takes members of one fleet in."""

    def __init__(self, world: Processes, members: Members) -> None:
        super().__init__(cast(Any, world), cast(Any, members))
        self._world, self._members = world, members

    async def finds(self, name: str, kind: str) -> bool:
        """Damage the disk of a member that was admitted, and start it for a while; True: it must go."""
        host = self._world.host(name)
        if not host.disk.damage(kind, stream(self._world.seed, "damage", name)):
            return False
        host.alone = True
        self._members.start_one(name)
        host.disk.failed = True  # its end is no failure
        with trio.move_on_after(_LOOK_SECONDS):
            while self._world.running(name):  # noqa: ASYNC110 - a process has no event
                await trio.sleep(_POLL_SECONDS)
        self._world.kill(name)
        host.alone = False
        return True
