"""The fault-at-rare-point injector: slow a member's disk and reset its connections in a rare code path.

Random faults seldom overlap with code that is waiting for a slow write, least of all with a connection reset
followed by an immediate retry. So the first time a member hits each rare failpoint (``sim.world.probe``), its
disk slows down for a while and its peer connections are reset.
"""

from __future__ import annotations

from typing import Final

from ..engine.engine import SECOND
from .catalog import Fault
from .context import FaultContext, Mend, others

__all__ = ["trouble"]

_SLOW_SECONDS: Final = 1
_TIMES: Final = 1000  # fsync latency factor, which gives up to 1.5 s
_MS: Final = 1_000_000


def trouble(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend:
    """Inject the fault. ``fault.amount`` is the delay in ms between the failpoint and the reset."""
    mends: list[Mend] = []
    for name in stage.nodes:
        one = _Trouble(stage, name, fault.amount * _MS)
        mends += (stage.layers.put(stage.sim.host(name), "on_rare_point", one.begin, None), one.end)

    def mend() -> None:
        for end in mends:
            end()

    return mend


class _Trouble:
    """The state of the fault on one member."""

    def __init__(self, stage: FaultContext, name: str, delay: int) -> None:
        self._stage, self._name, self._delay = stage, name, delay
        self._seen: set[str] = set()
        self._faster: Mend | None = None
        self._over = False

    def begin(self, point: str) -> None:
        """Handle a failpoint hit, unless the fault is already active or has fired at this failpoint
        before.
        """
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
        """Heal the fault and disable further resets."""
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
