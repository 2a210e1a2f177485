"""Faults of the messages between members: what a faulty proxy between them does
(``sim.world.message_proxy``)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from ..engine.engine import SECOND
from ..world.message_proxy import Proxy
from .catalog import Fault
from .context import Breaker, FaultContext, Mend, cut, others

__all__ = ["WIRE"]

_LOOK: Final = SECOND // 10  # how often a member is looked at that is cut off
#: Which messages each filter withholds.
_WITHHELD: Final[Mapping[str, frozenset[str]]] = MappingProxyType({
    "no-appends": frozenset({"AppendRequest"}),
    "no-responses": frozenset({"AppendReply"}),
    "no-heartbeats": frozenset({"HeartbeatRequest", "HeartbeatReply"}),
    "no-votes": frozenset({"VoteRequest", "VoteReply", "TimeoutNow"}),
    "no-reads": frozenset({"ReadIndexRequest", "ReadIndexReply"}),
})  # fmt: skip


def _between(stage: FaultContext, name: str, field: str, value: object, normal: object) -> Mend | None:
    """Put faulty proxies between a member and the others; the connections through them begin anew."""
    sim, far = stage.sim, others(stage, (name,))
    mends: list[Mend] = []
    for link in sim.network.links([name], far) + sim.network.links(far, [name]):
        proxy = link.proxy
        if not isinstance(proxy, Proxy):
            proxy = link.proxy = Proxy(link)
        mends.append(stage.layers.put(proxy, field, value, normal))
    _reset(stage, name, far)

    def mend() -> None:
        for one in mends:
            one()

    return mend if mends else None


def _reset(stage: FaultContext, name: str, far: list[str]) -> None:
    for other in far:
        stage.sim.network.reset_between(stage.sim.host(name), stage.sim.host(other))


def _duplicate(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "repeat_rate", fault.amount / 100, 0.0)


def _reorder(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "delay_rate", fault.amount / 100, 0.0)


def _corrupt(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "damage_rate", fault.amount / 100, 0.0)


def _filter(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "withheld", _WITHHELD[fault.kind], frozenset())


def _black_hole(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    """Cut a member off until it needs a snapshot, or the fault's time is over."""
    return _until_left_behind(stage, targets[0], lambda mend: stage.over(mend))


def _cut_snapshot(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    """The same; then every connection that brings it a snapshot breaks, until the fault's time is over."""
    broken = _between(stage, targets[0], "snapshot_frames", fault.amount, 0)
    alone = _until_left_behind(stage, targets[0], lambda mend: mend())
    if broken is None or alone is None:
        return None

    def mend() -> None:
        alone()
        broken()

    return mend


def _until_left_behind(stage: FaultContext, name: str, then: Callable[[Mend], None]) -> Mend | None:
    """What was sent meanwhile is lost for good: the connections break, too."""
    far = others(stage, (name,))
    links = stage.sim.network.links([name], far) + stage.sim.network.links(far, [name])
    if not links:
        return None
    mends = [cut(links)]

    def mend() -> None:
        if mends:
            _reset(stage, name, far)
            mends.pop()()

    def look(_: object) -> bool:
        if mends and stage.left_behind(name):
            then(mend)
        elif mends:
            stage.sim.engine.after(_LOOK, look)
        return False

    stage.sim.engine.after(_LOOK, look)
    return mend


WIRE: Final[Mapping[str, Breaker]] = MappingProxyType({
    "duplicate": _duplicate,
    "reorder": _reorder,
    "corrupt": _corrupt,
    "black-hole": _black_hole,
    "cut-snapshot": _cut_snapshot,
    **dict.fromkeys(_WITHHELD, _filter),
})  # fmt: skip
