"""Directed scenarios: scripts that lead a cluster into the states that random faults rarely reach.

A script watches the servers and decides on its next action, so it works for any style of solution. It checks
nothing itself. If a server does not do what the script expects, the script continues or ends early, and the
run is an ordinary run. Its actions form a ``Schedule`` that replays and shrinks like any other.

Each part is tested with many seeds. A script steers the fault phase of a run, but not its liveness phase.

Source: Ongaro and Ousterhout 2014, figures 7 and 8; sections 4.1, 6.3 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ...random.schedule import Action, ActionKind, mask_of
from ..world import LabWorld
from . import elections, membership, replication, snapshots, store
from .script import Abandoned, Script, ScriptedChoices, random_script

__all__ = ["FixedScenario", "Scenario", "ScriptedChoices", "fixed_scenario_for", "play", "scenario_for"]


class Scenario(NamedTuple):
    """A script, and the number of servers that it needs (0: any)."""

    script: Callable[[Script], None]
    servers: int = 0


class FixedScenario(NamedTuple):
    """A script that reaches its state every time, and the ``snapshot_every`` that it needs."""

    script: Callable[[Script], None]
    snapshot_every: int


#: The scenarios that each part of the lab introduces.
_SCENARIOS: dict[str, list[Scenario]] = {
    "election": [
        Scenario(elections.split_vote),
        Scenario(elections.returning_leader),
        Scenario(elections.rival_candidates),
        Scenario(elections.late_votes),
        Scenario(elections.late_vote_requests),
    ],
    "log": [
        Scenario(replication.figure_8, servers=5),
        Scenario(replication.divergent_logs),
        Scenario(replication.stale_replies, servers=5),
        Scenario(replication.lost_replies),
        Scenario(replication.partial_requests),
        Scenario(replication.earlier_term_on_majority),
        Scenario(elections.votes_between_logs, servers=5),
        Scenario(replication.idle_leader),
        Scenario(replication.uneven_followers, servers=5),
    ],
    "crashes": [Scenario(replication.divergent_logs), Scenario(replication.partial_requests)],
    "network": [
        Scenario(elections.stale_votes, servers=5),
        Scenario(elections.duplicate_votes, servers=5),
        Scenario(replication.stale_replies, servers=5),
        Scenario(replication.stale_requests),
        Scenario(replication.repeated_rejections),
        Scenario(replication.lost_replies),
    ],
    "kv": [
        Scenario(store.retry_at_new_leader),
        Scenario(store.deposed_leader, servers=5),
        Scenario(store.replaced_requests),
        Scenario(store.repeated_writes),
    ],
    "reads": [
        Scenario(store.deposed_leader, servers=5),
        Scenario(store.read_at_new_leader),
        Scenario(store.late_confirmation),
        Scenario(store.rounds_of_earlier_term),
    ],
    "snapshots": [
        Scenario(snapshots.snapshot_within_log),
        Scenario(store.retry_at_new_leader),
        Scenario(replication.lost_replies),
        Scenario(replication.repeated_rejections),
        Scenario(snapshots.snapshot_of_earlier_term),
        Scenario(snapshots.snapshot_at_candidate),
    ],
    "membership": [
        Scenario(membership.changed_majority),
        Scenario(membership.overwritten_change),
        Scenario(membership.discarded_change),
        Scenario(membership.change_in_snapshot),
        Scenario(membership.change_after_snapshot),
        Scenario(membership.restart_after_change),
        Scenario(membership.leader_removes_itself),
        Scenario(membership.unknown_member),
        Scenario(membership.minority_becomes_majority, servers=5),
    ],
}

#: The scenarios for which a few runs suffice, by part.
_FIXED_SCENARIOS: dict[str, list[FixedScenario]] = {
    "kv": [FixedScenario(store.many_clients, snapshot_every=0)],
    "membership": [
        FixedScenario(membership.duplicate_change, snapshot_every=16),
        FixedScenario(membership.truncation_after_change, snapshot_every=16),
        FixedScenario(partial(membership.rejected_change, is_stale=False), snapshot_every=16),
        FixedScenario(partial(membership.rejected_change, is_stale=True), snapshot_every=16),
        FixedScenario(partial(membership.snapshot_before_change, is_stale=False), snapshot_every=4),
        FixedScenario(partial(membership.snapshot_before_change, is_stale=True), snapshot_every=4),
    ],
}
_FIRST_FIXED_SEED = 40  # the seeds from here on are strict
_FIXED_CYCLE = 100  # seeds until the fixed scenarios repeat
_SEED_CYCLE = 7
_OWN_POSITIONS = (1, 3, 5)  # the seeds of a cycle that run a scenario of the part itself
_EARLIER_POSITION = 6  # the seed of a cycle that runs a scenario of an earlier part


def fixed_scenario_for(part: str, seed: int) -> FixedScenario | None:
    """Return the scenario of an additional run for this seed, or None if there is no such run.

    A fixed scenario reaches its state every time, so one run in every 100 seeds suffices. The part's first
    one runs for the seeds 40, 140 and so on, its second one for 41, 141 and so on. The caller must set up a
    first configuration of three servers.
    """
    scenarios = _FIXED_SCENARIOS.get(part, [])
    position = (seed - _FIRST_FIXED_SEED) % _FIXED_CYCLE
    return scenarios[position] if position < len(scenarios) else None


def scenario_for(part: str, seed: int) -> Scenario | None:
    """Return the scenario of a run of the named part, or None if the run has random faults.

    Of every 7 seeds, 3 have random faults, 3 a scenario that the part introduces, and 1 an earlier scenario.
    """
    cycle, position = divmod(seed, _SEED_CYCLE)
    earlier_scenarios = _scenarios_before(part)
    if position in _OWN_POSITIONS:
        own_scenarios = _own_scenarios(part)
        # Use the scenarios round-robin. This is the number of lower seeds that have run one of them.
        previous_runs = cycle * len(_OWN_POSITIONS) + _OWN_POSITIONS.index(position)
        return own_scenarios[previous_runs % len(own_scenarios)]
    if position == _EARLIER_POSITION and earlier_scenarios:
        return earlier_scenarios[cycle % len(earlier_scenarios)]
    return None


def _own_scenarios(part: str) -> list[Scenario]:
    """Return the scenarios that a part of the lab introduces, and one that takes random steps."""
    is_first_part = not _scenarios_before(part)
    if is_first_part:  # it has only elections, but the random steps include commands
        return _SCENARIOS[part]
    return [*_SCENARIOS[part], Scenario(random_script)]


def _scenarios_before(part: str) -> list[Scenario]:
    """Return the scenarios of all parts before the named one."""
    scenarios = []
    for name, introduced in _SCENARIOS.items():
        if name == part:
            break
        scenarios += introduced
    return scenarios


def play(world: LabWorld, scenario: Scenario) -> None:
    """Run a scenario as the fault phase of a world that has ``ScriptedChoices`` and has just started.

    Afterward, this sets ``world.settings.duration_us`` to the length of the phase. A replay needs that value,
    because it has only the recorded actions and no script.
    """
    script = Script(world)
    try:
        # A script gives up if the servers do not reach the state that it needs. The run continues normally.
        with suppress(Abandoned):
            scenario.script(script)
        _end_fault_phase(world, script.survivors)
    except BaseException:
        # An event at ``world.now`` has raised, usually for a violated rule. A replay must include that event,
        # so its fault phase must end later. Add 2 µs instead of 1, so that an even time stays even: the odd
        # microseconds are reserved for actions.
        world.settings = replace(world.settings, duration_us=world.now + 2)
        raise
    world.settings = replace(world.settings, duration_us=world.now)


def _end_fault_phase(world: LabWorld, survivors: list[int]) -> None:
    """Run until just after the script's last action, and record which servers keep running afterward."""
    # A script schedules each action for the next odd microsecond, so by the next even one, all have happened.
    next_even_time = (world.now // 2 + 1) * 2
    world.run_until(next_even_time)
    # The liveness phase reads the FINALE action from the end of the recorded actions.
    finale = Action(ActionKind.FINALE, at=world.now, node=mask_of(survivors))
    world.choices.taken.append(finale)
