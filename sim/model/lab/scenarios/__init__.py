"""Directed scenarios: scripts that lead a cluster into the states that random faults rarely reach.

A script watches the servers and decides on its next action, so it works for any style of solution. It checks
nothing itself. If a server does not do what the script expects, the script continues or ends early, and the
run is an ordinary run. Its actions form a ``Schedule`` that replays and shrinks like any other.

Source: Ongaro and Ousterhout 2014, figures 7 and 8; sections 4.1, 6.3 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import takewhile

from msgspec.structs import replace

from ...random.schedule import Action, ActionKind
from ..world import LabWorld
from . import elections, membership, replication, snapshots, store
from .script import Abandoned, Script, ScriptedChoices, random_script

__all__ = ["Scenario", "ScriptedChoices", "fixed_scenario_for", "play", "scenario_for"]

#: A script, and the number of servers that it needs (0: any).
Scenario = tuple[Callable[[Script], None], int]


#: The scenarios that each part of the lab introduces.
_SCENARIOS: dict[str, list[Scenario]] = {
    "election": [
        (elections.split_vote, 0),
        (elections.returning_leader, 0),
        (elections.rival_candidates, 0),
        (elections.late_votes, 0),
        (elections.late_vote_requests, 0),
    ],
    "log": [
        (replication.figure_8, 5),
        (replication.divergent_logs, 0),
        (replication.stale_replies, 5),
        (replication.lost_replies, 0),
        (replication.partial_requests, 0),
        (replication.earlier_term_on_majority, 0),
        (elections.votes_between_logs, 5),
        (replication.idle_leader, 0),
        (replication.uneven_followers, 5),
    ],
    "crashes": [(replication.divergent_logs, 0), (replication.partial_requests, 0)],
    "network": [
        (elections.stale_votes, 5),
        (elections.duplicate_votes, 5),
        (replication.stale_replies, 5),
        (replication.stale_requests, 0),
        (replication.repeated_rejections, 0),
        (replication.lost_replies, 0),
    ],
    "kv": [
        (store.retry_at_new_leader, 0),
        (store.deposed_leader, 5),
        (store.replaced_requests, 0),
        (store.repeated_writes, 0),
    ],
    "reads": [
        (store.deposed_leader, 5),
        (store.read_at_new_leader, 0),
        (store.late_confirmation, 0),
        (store.rounds_of_earlier_term, 0),
    ],
    "snapshots": [
        (snapshots.snapshot_within_log, 0),
        (store.retry_at_new_leader, 0),
        (replication.lost_replies, 0),
        (replication.repeated_rejections, 0),
        (snapshots.snapshot_of_earlier_term, 0),
        (snapshots.snapshot_at_candidate, 0),
    ],
    "membership": [
        (membership.changed_majority, 0),
        (membership.overwritten_change, 0),
        (membership.discarded_change, 0),
        (membership.change_in_snapshot, 0),
        (membership.change_after_snapshot, 0),
        (membership.restart_after_change, 0),
        (membership.leader_removes_itself, 0),
        (membership.unknown_member, 0),
        (membership.minority_becomes_majority, 5),
    ],
}

#: Scripts that reach their state every time, so a few runs suffice. Each has its ``snapshot_every``.
_FIXED_SCENARIOS: dict[str, list[tuple[Callable[[Script], None], int]]] = {
    "kv": [(store.many_clients, 0)],
    "membership": [
        (membership.duplicate_change, 16),
        (membership.truncation_after_change, 16),
        (partial(membership.rejected_change, is_stale=False), 16),
        (partial(membership.rejected_change, is_stale=True), 16),
        (partial(membership.snapshot_before_change, is_stale=False), 4),
        (partial(membership.snapshot_before_change, is_stale=True), 4),
    ],
}
_FIXED_START, _FIXED_CYCLE = 40, 100  # these seeds are strict


def fixed_scenario_for(part: str, seed: int) -> tuple[Callable[[Script], None], int] | None:
    """Return the script and the ``snapshot_every`` of a seed's second run, or None if it has only one.

    Each script runs once per 100 seeds, and needs a first configuration of three servers.
    """
    scenarios, position = _FIXED_SCENARIOS.get(part, []), (seed - _FIXED_START) % _FIXED_CYCLE
    return scenarios[position] if position < len(scenarios) else None


def scenario_for(part: str, seed: int) -> Scenario | None:
    """Return the scenario of a run of the named part, or None if the run has random faults.

    Of every 7 seeds, 3 have random faults, 3 a scenario that the part introduces, and 1 an earlier scenario.
    """
    cycle, position = divmod(seed, 7)
    earlier = [each for name in takewhile(part.__ne__, _SCENARIOS) for each in _SCENARIOS[name]]
    if position % 2:
        own = _SCENARIOS[part] + [(random_script, 0)] * bool(earlier)  # part 1 has no commands
        return own[(3 * cycle + position // 2) % len(own)]
    return earlier[cycle % len(earlier)] if position == 6 and earlier else None


def play(world: LabWorld, scenario: Scenario) -> None:
    """Run a scenario as the fault phase of a world that has ``ScriptedChoices`` and has just started."""
    script = Script(world)
    try:
        with suppress(Abandoned):
            scenario[0](script)
        world.run_until((world.now | 1) + 1)
        mask = sum(1 << server for server in script.survivors)
        world.choices.taken.append(Action(ActionKind.FINALE, world.now, mask))
    finally:  # the fault phase of a replay must end at the same time
        has_ended = bool(world.choices.taken) and world.choices.taken[-1].act == ActionKind.FINALE
        world.settings = replace(world.settings, duration_us=world.now + 2 * (not has_ended))
