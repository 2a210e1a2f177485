"""What happens to clients: they are killed and begin anew, stand still, and have clocks of their own.

Kinds and breakers are those of the members (``sim.faults.catalog``); only the targets are others: c1, c2, ...
"""

from __future__ import annotations

from typing import Final

from ..engine.seeds import stream
from .catalog import KINDS, Fault, Schedule

__all__ = ["client_names", "draw_client_faults", "hits_members"]

#: How often each kind is drawn, relatively.
_KINDS: Final = {
    "kill": 6, "pause": 6, "isolate": 3, "latency": 2, "clock-rate": 3, "clock-leap": 2, "clock-jump": 1,
}  # fmt: skip
_CALM: Final = 0.5  # so many runs leave clients alone
_MOST: Final = 4


def client_names(count: int) -> tuple[str, ...]:
    """The hosts of so many clients."""
    return tuple(f"c{number}" for number in range(1, count + 1))


def hits_members(fault: Fault) -> bool:
    """Whether it is not aimed at clients alone."""
    return not fault.targets or any(not name.startswith("c") for name in fault.targets)


def draw_client_faults(seed: int, clients: int, seconds: float) -> Schedule:
    """Draw what happens to some of ``clients`` >= 1 within ``seconds`` of virtual time; often nothing."""
    draw = stream(seed, "schedule/clients")
    if draw.random() < _CALM:
        return ()
    total = int(seconds * 1000)
    found = []
    for _ in range(draw.randint(1, _MOST)):
        name = draw.choices(list(_KINDS), list(_KINDS.values()))[0]
        kind, at = KINDS[name], draw.randrange(max(1, total - 200))
        duration = min(draw.randint(*kind.durations), total - at) if kind.durations[1] else 0
        target = draw.choice(client_names(clients))
        found.append(Fault(at, name, duration, (target,), draw.randint(*kind.amounts)))
    return tuple(sorted(found))
