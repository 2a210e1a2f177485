"""Trouble at the worst moment: a member has just begun something rare, and its disk and connections fail it.

What waits for a slow write is seldom met by anything else, and then mostly by a connection that breaks while
the other side goes on at once. So the first time that a member comes by each point that is not passed all the
time (``sim.world.probe``), its disk takes long for a while, and its connections to other members break.
"""

from __future__ import annotations

from typing import Final

from ..engine.engine import SECOND
from .catalog import Fault
from .context import FaultContext, Mend, others

__all__ = ["trouble"]

_SLOW_SECONDS: Final = 1
_TIMES: Final = 1000  # as long as otherwise does a sync take then: up to 1.5 s
_MS: Final = 1_000_000


def trouble(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    """``fault.amount``: ms between such a point and the end of the connections."""
    mends: list[Mend] = []
    for name in stage.nodes:
        one = _Trouble(stage, name, fault.amount * _MS)
        mends += (stage.layers.put(stage.sim.host(name), "on_rare_point", one.begin, None), one.end)

    def mend() -> None:
        for end in mends:
            end()

    return mend


class _Trouble:
    """What befalls one member."""

    def __init__(self, stage: FaultContext, name: str, delay: int) -> None:
        self._stage, self._name, self._delay = stage, name, delay
        self._seen: set[str] = set()
        self._faster: Mend | None = None
        self._over = False

    def begin(self, point: str) -> None:
        """The member comes by a point; nothing happens while it has trouble, nor twice at the same one."""
        if self._faster is not None or point in self._seen:
            return
        self._seen.add(point)
        sim = self._stage.sim
        host = sim.host(self._name)
        host.count("fault-at-rare-point")
        self._faster = self._stage.layers.put(host.disk, "slow_factor", _TIMES, 1)
        sim.engine.after(self._delay, self._break)
        sim.engine.after(_SLOW_SECONDS * SECOND, self._relieve)

    def end(self) -> None:
        """Nothing more happens."""
        self._over = True
        self._relieve(None)

    def _break(self, _: object) -> bool:
        sim = self._stage.sim
        far = () if self._over else others(self._stage, (self._name,))
        return sum(sim.network.reset_between(sim.host(self._name), sim.host(name)) for name in far) > 0

    def _relieve(self, _: object) -> bool:
        faster, self._faster = self._faster, None
        if faster is not None:
            faster()
        return False
