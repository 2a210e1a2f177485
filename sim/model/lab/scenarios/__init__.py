"""Directed scenarios: scripts that lead a cluster into the states that random faults rarely reach.

A script watches the servers and decides on its next action, so it works for any style of solution. It checks
nothing itself. If a server does not do what the script expects, the script continues or ends early, and the
run is an ordinary run. Its actions form a ``Schedule`` that replays and shrinks like any other.

A part is one stage of the lab, such as "election" or "snapshots". Each part is tested with many seeds. A run
has a fault phase, which a script can steer, and then a liveness phase without faults.

Source: Ongaro and Ousterhout 2014, figures 7 and 8; sections 4.1, 6.3 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ...random.schedule import Action, ActionKind
from ..actions import node_mask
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
_FIXED_START = 40  # the first seed with a fixed scenario; the seeds from here on are strict
_FIXED_CYCLE = 100  # seeds until the fixed scenarios repeat
_SEED_CYCLE = 7
_OWN_POSITIONS = (1, 3, 5)  # the seeds of a cycle that run a scenario of the part itself
_EARLIER_POSITION = 6  # the seed of a cycle that runs a scenario of an earlier part


def fixed_scenario_for(part: str, seed: int) -> FixedScenario | None:
    """Return the scenario of an additional run for this seed, or None if there is no such run.

    Every seed has one run, for which ``scenario_for`` chooses the scenario. A *fixed* scenario reaches its
    state every time, so it needs few runs: one in every 100 seeds. These scripts assume that the first
    configuration has three servers, so the caller must set that up.
    """
    scenarios = _FIXED_SCENARIOS.get(part, [])
    # From the seed ``_FIXED_START`` on, consecutive seeds get one scenario each, until none is left.
    position = (seed - _FIXED_START) % _FIXED_CYCLE
    return scenarios[position] if position < len(scenarios) else None


def scenario_for(part: str, seed: int) -> Scenario | None:
    """Return the scenario of a run of the named part, or None if the run has random faults.

    Of every 7 seeds, 3 have random faults, 3 a scenario that the part introduces, and 1 an earlier scenario.
    """
    cycle, position = divmod(seed, _SEED_CYCLE)
    earlier_scenarios = _scenarios_before(part)
    if position in _OWN_POSITIONS:
        own_scenarios = list(_SCENARIOS[part])
        is_first_part = not earlier_scenarios
        if not is_first_part:  # the random script needs commands, which the first part does not have
            own_scenarios.append(Scenario(random_script))
        # The part's scenarios take turns, so count the lower seeds that have run one of them.
        previous_runs = cycle * len(_OWN_POSITIONS) + _OWN_POSITIONS.index(position)
        return own_scenarios[previous_runs % len(own_scenarios)]
    if position == _EARLIER_POSITION and earlier_scenarios:
        return earlier_scenarios[cycle % len(earlier_scenarios)]
    return None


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

    A replay has no script. It repeats the recorded actions, and runs the events that come before the time
    ``world.settings.duration_us``. The length of a script is not known in advance, so this function sets that
    time afterwards: to the end of the script or, if the script raises, to just after the failure.
    """
    script = Script(world)
    try:
        # A script gives up if the servers do not reach the state that it needs. The run continues normally.
        with suppress(Abandoned):
            scenario.script(script)
        # A script acts at odd microseconds and all other events happen at even ones, so that their order is
        # never ambiguous. The next even microsecond is thus the earliest end that includes the last action.
        next_even_time = (world.now // 2 + 1) * 2
        world.run_until(next_even_time)
        # FINALE names the servers that keep running in the liveness phase. It is only recorded here. That
        # phase begins after this function has returned, and reads it from the end of ``taken``.
        finale = Action(ActionKind.FINALE, at=world.now, node=node_mask(script.survivors))
        world.choices.taken.append(finale)
    except BaseException:
        # An event at ``world.now`` has raised, usually for a violated rule. A replay must include that event,
        # so its fault phase must end later. Adding 2 keeps an even time even.
        world.settings = replace(world.settings, duration_us=world.now + 2)
        raise
    world.settings = replace(world.settings, duration_us=world.now)
