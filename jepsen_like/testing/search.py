"""Look for a plan that makes a test fail, and make it short.

The first run is a calm one: seed 0 and no fault. It shows how long the test takes and which hosts it has, so
that faults are drawn for where and when something happens. Then Hypothesis draws seeds and schedules, and
shrinks; or a list of seeds is gone through, each with a schedule of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from hypothesis import HealthCheck, Phase, Verbosity, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tercet.sim.faults.catalog import KINDS, draw_schedule, kinds_named

from ..campaign.shrink import shrink_schedule
from ..strategies import schedules
from .plan import TestPlan
from .runs import SimulationResult

__all__ = ["by_hypothesis", "by_seeds", "faults_for", "for_simulations", "with_fewer_faults"]

#: Families of what operators and a cluster's clients do, and of disks that fail; only when they are named.
_OPERATOR = frozenset(
    {"compaction", "members", "auth", "transfer", "disk-corruption", "full", "errors", "client"}
)
_OF_MEMBERS = frozenset({
    "duplicate", "reorder", "corrupt", "no-appends", "no-responses", "no-heartbeats", "no-votes", "no-reads",
    "black-hole", "cut-snapshot", "stall-after-fsync", "stall-after-apply", "torn-write",
    "isolate-leader", "crash-at-disk", "crash-in-sync", "crash-at-point", "crash-at-rare-point", "slow-disk",
})  # fmt: skip
_MARGIN = 1.5  # faults make a test longer
_SHORTEST_SECONDS = 0.02
_SEEDS = 2**32 - 1
_OTHER_SEEDS = 5

Play = Callable[[TestPlan], SimulationResult]


def faults_for(faults: str, members: int) -> tuple[str, ...]:
    """The kinds that a test's option means: "all" is what happens to machines and networks by themselves."""
    if faults != "all":
        return kinds_named(faults)
    return tuple(
        name
        for name, kind in KINDS.items()
        if not kind.destructive and kind.family not in _OPERATOR and (members or name not in _OF_MEMBERS)
    )


def by_hypothesis(
    play: Play, calm: SimulationResult, kinds: tuple[str, ...], members: int, own: settings
) -> SimulationResult | None:
    """Let Hypothesis search and shrink; the shortest failure it knows, or None.

    Args:
        own: how many examples, which database; what simulations need is added.
    """
    failed: list[SimulationResult] = []

    def test(plan: TestPlan) -> None:
        ran = play(plan)
        if ran.error is not None:
            failed[:] = [ran]
            raise ran.error

    plans = st.builds(TestPlan, st.integers(0, _SEEDS), _schedules(calm, kinds, members), st.booleans())
    searched = given(plan=plans)(test)
    searched._hypothesis_internal_use_settings = _quiet(own)  # type: ignore[attr-defined]
    try:
        searched()
    except Exception:
        if not failed:
            raise
    return with_fewer_faults(play, failed[0]) if failed else None


def with_fewer_faults(play: Play, ran: SimulationResult) -> SimulationResult:
    """The failure without the faults that another seed does not need.

    Even a fault that breaks nothing changes the order in which tasks run, and so may be kept for that alone.
    """
    schedule = ran.plan.schedule
    for left_out in range(len(schedule)):
        fewer = schedule[:left_out] + schedule[left_out + 1 :]
        for seed in range(_OTHER_SEEDS):
            other = play(replace(ran.plan, seed=seed, schedule=fewer))
            if type(other.error) is type(ran.error):
                return with_fewer_faults(play, other)
    return ran


def _schedules(
    calm: SimulationResult, kinds: tuple[str, ...], members: int
) -> st.SearchStrategy[tuple[object, ...]]:
    if not kinds or not calm.hosts:
        return st.just(())
    return schedules(calm.hosts, _window(calm), kinds=",".join(kinds), max_size=6, leader=members > 0)


def _quiet(own: settings) -> settings:
    """For a search of our own, which tells what it has found itself."""
    return settings(
        for_simulations(own),
        report_multiple_bugs=False,
        print_blob=False,
        verbosity=Verbosity.quiet if own.verbosity == Verbosity.normal else own.verbosity,
    )


def for_simulations(own: settings) -> settings:
    """The same settings, but runs may take long, and there are no more of them than it takes."""
    checks = [*own.suppress_health_check, HealthCheck.too_slow, HealthCheck.data_too_large]
    phases = [phase for phase in own.phases if phase is not Phase.explain]
    return settings(own, deadline=None, suppress_health_check=checks, phases=phases)


def by_seeds(
    play: Play, calm: SimulationResult, kinds: tuple[str, ...], seeds: Iterable[int]
) -> SimulationResult | None:
    """Go through seeds until one fails, and shrink its schedule; None when none does. Odd ones use PCT."""
    for seed in seeds:
        schedule = draw_schedule(seed, calm.hosts, _window(calm), kinds) if kinds and calm.hosts else ()
        ran = play(TestPlan(seed, schedule, pct=seed % 2 == 1))
        if ran.error is not None:
            return _shrunk(play, ran)
    return None


def _shrunk(play: Play, ran: SimulationResult) -> SimulationResult:
    kind = type(ran.error)
    plan = shrink_schedule(ran.plan, lambda plan: type(play(plan).error) is kind).plan
    return play(plan)


def _window(calm: SimulationResult) -> float:
    """Virtual seconds in which faults begin."""
    return max(calm.seconds * _MARGIN, _SHORTEST_SECONDS)
