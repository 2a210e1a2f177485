"""Search for a plan that makes a test fail, and shrink it.

The first run is a baseline with seed 0 and no faults. It reveals the test's duration and hosts, which
determine when and where faults are generated. Then either Hypothesis generates and shrinks seeds and
schedules, or a given list of seeds is run, each with a schedule derived from the seed.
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

#: Operator actions, client faults and disk failures. These families are injected only when named.
_OPERATOR = frozenset(
    {"compaction", "members", "auth", "transfer", "disk-corruption", "full", "errors", "client"}
)
_OF_MEMBERS = frozenset({
    "duplicate", "reorder", "corrupt", "no-appends", "no-responses", "no-heartbeats", "no-votes", "no-reads",
    "black-hole", "cut-snapshot", "stall-after-fsync", "stall-after-apply", "torn-write",
    "isolate-leader", "crash-at-disk", "crash-in-sync", "crash-at-point", "crash-at-rare-point", "slow-disk",
})  # fmt: skip
_MARGIN = 1.5  # faults make a test run longer than its baseline
_SHORTEST_SECONDS = 0.02
_SEEDS = 2**32 - 1
_OTHER_SEEDS = 5

Play = Callable[[TestPlan], SimulationResult]


def faults_for(faults: str, members: int) -> tuple[str, ...]:
    """Return the fault kinds that ``faults`` selects. "all" means the spontaneous host and network faults."""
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
    """Search and shrink with Hypothesis. Return the smallest failure, or None.

    Args:
        own: The user's settings, such as the number of examples; ``for_simulations`` adjusts them.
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
    """Remove the faults without which the test still fails under another seed.

    Even a harmless fault changes the task order, so the shrinker may have kept it for that reason alone.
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
    """Return settings that silence Hypothesis's report, because ``simulate`` writes its own."""
    return settings(
        for_simulations(own),
        report_multiple_bugs=False,
        print_blob=False,
        verbosity=Verbosity.quiet if own.verbosity == Verbosity.normal else own.verbosity,
    )


def for_simulations(own: settings) -> settings:
    """Return ``own`` without deadlines, health checks for slow or large examples, and the explain phase."""
    checks = [*own.suppress_health_check, HealthCheck.too_slow, HealthCheck.data_too_large]
    phases = [phase for phase in own.phases if phase is not Phase.explain]
    return settings(own, deadline=None, suppress_health_check=checks, phases=phases)


def by_seeds(
    play: Play, calm: SimulationResult, kinds: tuple[str, ...], seeds: Iterable[int]
) -> SimulationResult | None:
    """Run ``seeds`` until one fails, and return the shrunk failure, or None. Odd seeds use PCT."""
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
    """Return the length in virtual seconds of the period in which faults may start."""
    return max(calm.seconds * _MARGIN, _SHORTEST_SECONDS)
