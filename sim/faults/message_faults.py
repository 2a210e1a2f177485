"""Injectors for peer message faults, implemented with ``sim.world.message_proxy``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from ..engine.engine import SECOND
from ..world.message_proxy import Proxy
from .catalog import Fault
from .context import Breaker, FaultContext, Mend, cut, others

__all__ = ["WIRE"]

_LOOK: Final = SECOND // 10  # polling interval for an isolated member
#: The message types that each filter drops.
_WITHHELD: Final[Mapping[str, frozenset[str]]] = MappingProxyType({
    "no-appends": frozenset({"AppendRequest"}),
    "no-responses": frozenset({"AppendReply"}),
    "no-heartbeats": frozenset({"HeartbeatRequest", "HeartbeatReply"}),
    "no-votes": frozenset({"VoteRequest", "VoteReply", "TimeoutNow"}),
    "no-reads": frozenset({"ReadIndexRequest", "ReadIndexReply"}),
})  # fmt: skip


def _between(stage: FaultContext, name: str, field: str, value: object, normal: object) -> Mend | None:
    """Install faulty proxies between a member and its peers, and reset their connections to use them."""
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
    return _between(stage, targets[0], "duplicate_rate", fault.amount / 100, 0.0)


def _reorder(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "delay_rate", fault.amount / 100, 0.0)


def _corrupt(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "corrupt_rate", fault.amount / 100, 0.0)


def _filter(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    return _between(stage, targets[0], "withheld", _WITHHELD[fault.kind], frozenset())


def _black_hole(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    """Isolate a member until it needs a snapshot or the fault ends."""
    return _until_left_behind(stage, targets[0], lambda mend: stage.over(mend))


def _cut_snapshot(stage: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Mend | None:
    """Isolate a member until it needs a snapshot, then abort every snapshot transfer until the fault ends."""
    broken = _between(stage, targets[0], "snapshot_frames", fault.amount, 0)
    alone = _until_left_behind(stage, targets[0], lambda mend: mend())
    if broken is None or alone is None:
        return None

    def mend() -> None:
        alone()
        broken()

    return mend


def _until_left_behind(stage: FaultContext, name: str, then: Callable[[Mend], None]) -> Mend | None:
    """Isolate a member and call ``then`` once it needs a snapshot. Healing resets connections, losing their
    data.
    """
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
