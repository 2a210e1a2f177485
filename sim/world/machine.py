"""A simulated host with the parts that outlive its processes: the disk and the clock."""

from __future__ import annotations

from ..engine.engine import Engine
from .clock import HostClock
from .disk import SimDisk
from .host import Host

__all__ = ["SimMachine"]


class SimMachine(Host):
    """A host on which ``SimWorld`` starts programs. ``index`` numbers the hosts of a world from 0."""

    def __init__(self, engine: Engine, name: str, index: int) -> None:
        super().__init__(engine, name, index)
        self.disk = SimDisk(engine, self)
        self.clock = HostClock(engine, self)
