"""Members whose disks have lost something: the fault atlas.

Whatever is acknowledged is on a majority of disks, so one of three may lose its disk, if it never speaks
again as who it was. So a member is taken out of service before its disk is harmed, one at a time; nobody else
starts it meanwhile; and it comes back as another member with an empty disk, which has caught up before the
next one may be harmed. What it says when it finds the damage is no failure: that is how it should stop.
"""

from __future__ import annotations

from tercet.core.errors import Corruption

from ..cluster import Cluster
from ..engine.seeds import stream
from ..world.world import SimWorld
from .wal_corruption import DAMAGES

__all__ = ["FaultAtlas", "only"]

_POLL_SECONDS = 0.05


class FaultAtlas:
    """Takes members of one cluster in; at most one at a time, which the caller sees to."""

    def __init__(self, sim: SimWorld, cluster: Cluster) -> None:
        self._sim = sim
        self._cluster = cluster
        self._stays: list[tuple[str, int, int | None]] = []  # host, from and until when, virtual ns
        self.problems: list[str] = []  # damage that a member did not notice

    def admit(self, name: str) -> None:
        """Cut the power of a member; nobody but us starts it from now on."""
        host = self._sim.host(name)
        self._sim.crash(name, "keep")
        host.in_service = False
        self._stays.append((name, self._sim.engine.now, None))

    def discharge(self) -> None:
        """The member that came last is as good as any other."""
        name, since, _ = self._stays.pop()
        self._stays.append((name, since, self._sim.engine.now))
        self._sim.host(name).in_service = True

    def expects(self, when: int, name: str, error: BaseException) -> bool:
        """A program that ended so at ``when`` (virtual ns) has found what was done to its disk."""
        return only(error, (Corruption,)) and any(
            name == patient and since <= when and (until is None or when <= until)
            for patient, since, until in self._stays
        )

    async def finds(self, name: str, kind: str) -> bool:
        """Damage the disk of a member that was admitted, and start it; True once it has refused to run."""
        disk = self._sim.host(name).disk
        if not DAMAGES[kind](disk, stream(self._sim.seed, "damage", f"{name}/{len(self._stays)}")):
            return False
        try:
            return await self._refuses_to_start(name, kind)
        finally:
            disk.misreads = 0

    async def _refuses_to_start(self, name: str, kind: str) -> bool:
        before = self._cluster.nodes.get(name)
        while True:
            self._cluster.start_one(name)
            process = self._sim.host(name).process
            while process is not None and process.alive:
                if self._cluster.nodes.get(name) is not before:
                    self.problems.append(f"{name} runs on a damaged log ({kind}) and has not noticed")
                    return False
                await self._sim.sleep(_POLL_SECONDS)
            if process is not None and process.error is not None:
                return True
            await self._sim.sleep(_POLL_SECONDS)  # another fault was quicker


def only(error: BaseException, kinds: tuple[type[BaseException], ...]) -> bool:
    """An error, or every one of a group of them, is of these kinds."""
    if isinstance(error, BaseExceptionGroup):
        return all(only(inner, kinds) for inner in error.exceptions)
    return isinstance(error, kinds)
