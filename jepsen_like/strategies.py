"""Hypothesis strategies for fault schedules, so that Hypothesis can shrink a failing schedule.

Uses swarm testing: each example first selects the enabled fault families, so that rare faults coincide often.
Examples shrink toward fewer, earlier, shorter and weaker faults.
"""

from __future__ import annotations

from hypothesis import strategies as st

from tercet.sim.faults.catalog import KINDS, LEADER, SOME_CLIENTS, Fault, Kind, Schedule, parse_kinds

__all__ = ["faults", "schedules"]


@st.composite
def faults(
    draw: st.DrawFn, nodes: tuple[str, ...], seconds: float, names: tuple[str, ...], leader: bool = True
) -> Fault:
    """Generate a fault of a kind in ``names`` that starts within ``seconds``.

    If ``leader`` is true, the fault may target the current leader.
    """
    name = draw(st.sampled_from(names))
    kind = KINDS[name]
    at = draw(st.integers(0, max(0, int(seconds * 1000) - 1)))
    duration = draw(st.integers(*kind.durations))
    return Fault(at, name, duration, draw(_targets(name, kind, nodes, leader)), draw(_amounts(kind)))


def _amounts(kind: Kind) -> st.SearchStrategy[int]:
    return st.integers(*kind.amounts)


def _targets(
    name: str, kind: Kind, nodes: tuple[str, ...], leader: bool
) -> st.SearchStrategy[tuple[str, ...]]:
    if name == "isolate-leader":
        return st.just((LEADER,))
    if kind.targets == "one":
        return st.sampled_from((*nodes, LEADER) if leader else nodes).map(lambda node: (node,))
    if kind.targets == "client":
        return st.sampled_from(SOME_CLIENTS).map(lambda client: (client,))
    if kind.targets == "pair":
        return st.permutations(nodes).map(lambda order: tuple(order[:2]))
    if kind.targets == "some":
        few = max(1, len(nodes) // 2)
        return st.lists(st.sampled_from(nodes), min_size=1, max_size=few, unique=True).map(
            lambda group: tuple(sorted(group))
        )
    return st.just(())


@st.composite
def schedules(
    draw: st.DrawFn,
    nodes: tuple[str, ...],
    seconds: float = 15.0,
    *,
    kinds: str = "all",
    min_size: int = 0,
    max_size: int = 12,
    leader: bool = True,
) -> Schedule:
    """Generate a schedule that covers ``seconds`` of virtual time.

    Args:
        kinds: As in ``--faults``: "all", or a comma-separated list of kinds and families.
        min_size, max_size: Bounds on the number of faults.
        leader: Whether a fault may target the member that is leader when it fires.
    """
    allowed = parse_kinds(kinds)
    families = sorted({KINDS[name].family for name in allowed})
    active = draw(st.lists(st.sampled_from(families), min_size=1, unique=True).map(sorted))
    menu = tuple(name for name in allowed if KINDS[name].family in active)
    drawn = st.lists(faults(nodes, seconds, menu, leader), min_size=min_size, max_size=max_size)
    return tuple(sorted(draw(drawn)))
