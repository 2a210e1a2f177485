"""Shrink a failing schedule by delta debugging.

Ever smaller groups of actions are removed as long as the run violates the same rule, until no single action
can be removed. A run stops at its first violation, so attempts are cheap and get cheaper as the schedule
shrinks. Where the failure persists, settings are then reset to their defaults and nodes are removed. Finally,
actions are merged: several proposals on a node become one batch, and two partitions become a longer one.

Of the failing runs with the fewest actions, the result is the one that was tried last. The budget only
decides where the sequence of candidates ends, so a larger budget never gives a longer schedule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import combinations

from msgspec.structs import replace

from ...common.ddmin import ddmin
from .schedule import (
    MESSAGE_FAULTS,
    Action,
    ActionKind,
    Schedule,
    Settings,
    link_ends,
    members_of,
    unpack_changes,
)
from .search import SearchResult, replay

_RESETTABLE = (
    "voters",
    "lease",
    "mixed_timing",
    "snapshot_every",
    "snapshot_keep",
    "drift_permille",
    "apply_us",
    "pre_vote",
    "check_quorum",
    "election_ticks",
    "latency_us",
    "write_us",
    "max_append_entries",
    "max_inflight_appends",
    "max_inflight_bytes",
    "max_uncommitted_bytes",
)
_DEFAULTS = Settings(seed=0)
_MERGEABLE = (
    ActionKind.PROPOSE,
    ActionKind.PARTITION,
    ActionKind.PAUSE,
    ActionKind.CRASH,
    ActionKind.HURRY,
    ActionKind.STALL,
)


class _Shrinker:
    """The shortest failure so far, and the remaining budget. The arguments are those of ``shrink``."""

    def __init__(
        self,
        failure: SearchResult,
        max_runs: int,
        defaults: Settings,
        min_nodes: int,
        run: Callable[[Schedule], SearchResult],
        on_smaller: Callable[[SearchResult], None],
    ) -> None:
        self.best = failure
        self.runs_left = max_runs
        self.defaults = defaults
        self.min_nodes = min_nodes
        self.run = run
        self.on_smaller = on_smaller

    def try_candidate(self, settings: Settings, actions: tuple[Action, ...]) -> bool:
        """Run a candidate. If it violates the same rule and has no more actions, keep it as ``best``.

        Return whether it was kept. Once the budget is spent, no candidate runs.
        """
        if self.runs_left <= 0:
            return False
        self.runs_left -= 1
        outcome = self.run(Schedule(settings, actions))
        if outcome.rule != self.best.rule:
            return False
        if len(outcome.schedule.actions) > len(self.best.schedule.actions):
            return False
        self.best = outcome
        self.on_smaller(outcome)
        return True


def shrink(
    failure: SearchResult,
    max_runs: int = 3000,
    *,
    defaults: Settings = _DEFAULTS,
    min_nodes: int = 1,
    run: Callable[[Schedule], SearchResult] = replay,
    on_smaller: Callable[[SearchResult], None] = lambda smaller: None,
) -> SearchResult:
    """Find a short schedule that violates the same rule as ``failure``.

    Any planted bug must still be active during this call.

    Args:
        max_runs: Maximum number of schedules to try.
        defaults: The settings to shrink toward.
        min_nodes: Minimum number of nodes.
        run: Runs a schedule.
        on_smaller: Receives each new best result, so that the caller has it after Ctrl-C.

    Returns:
        The result of the shortest schedule found, which is reproducible from its ``schedule`` alone.

    Raises:
        ValueError: ``failure`` is valid or does not reproduce.
    """
    if failure.valid or run(failure.schedule).rule != failure.rule:
        raise ValueError(f"need a reproducible failure, got seed {failure.seed}: {failure.rule or 'valid'}")
    shrinker = _Shrinker(failure, max_runs, defaults, min_nodes, run, on_smaller)
    _remove_actions(shrinker)
    _reset_settings(shrinker)
    _remove_nodes(shrinker)
    # Simpler settings and merged actions may have made further actions unnecessary.
    while shrinker.runs_left > 0:
        length_before = len(shrinker.best.schedule.actions)
        _remove_actions(shrinker)
        _merge_actions(shrinker)
        if len(shrinker.best.schedule.actions) >= length_before:
            break
    return shrinker.best


def _remove_actions(shrinker: _Shrinker) -> None:
    """Remove groups of actions by delta debugging, as long as the failure persists."""

    def attempt(rest: list[Action], _: list[Action]) -> tuple[Action, ...] | None:
        accepted = shrinker.try_candidate(shrinker.best.schedule.settings, tuple(rest))
        return shrinker.best.schedule.actions if accepted else None

    ddmin(shrinker.best.schedule.actions, attempt)


def _reset_settings(shrinker: _Shrinker) -> None:
    """Reset each setting to its default, if the failure persists."""
    for name in _RESETTABLE:
        schedule = shrinker.best.schedule
        default = getattr(shrinker.defaults, name)
        if getattr(schedule.settings, name) != default:
            shrinker.try_candidate(replace(schedule.settings, **{name: default}), schedule.actions)


def _remove_nodes(shrinker: _Shrinker) -> None:
    """Remove the node with the highest ID and its actions, as long as the failure persists."""
    while shrinker.best.schedule.settings.nodes > shrinker.min_nodes:
        schedule = shrinker.best.schedule
        last_node = schedule.settings.nodes
        if last_node <= schedule.settings.voters:  # the initial configuration names it
            return
        actions = tuple([action for action in schedule.actions if not _involves(action, last_node)])
        if not shrinker.try_candidate(replace(schedule.settings, nodes=last_node - 1), actions):
            return


def _involves(action: Action, node: int) -> bool:
    """Return whether an action happens at ``node``, or names it in a link, a side or a change."""
    act = action.act
    if act in MESSAGE_FAULTS:
        return node in link_ends(action.node)
    if act in (ActionKind.PARTITION, ActionKind.FINALE):
        return node in members_of(action.node)
    if act == ActionKind.CHANGE and any(change.node_id == node for change in unpack_changes(action.amount)):
        return True
    is_second_node_of_clock_jump = act == ActionKind.HURRY and action.extra == node
    return action.node == node or is_second_node_of_clock_jump


def _merge_actions(shrinker: _Shrinker) -> None:
    """Merge pairs of actions as long as the failure persists."""
    while shrinker.runs_left > 0:
        has_merged = _try_to_merge_one_pair(shrinker)
        if not has_merged:
            return


def _try_to_merge_one_pair(shrinker: _Shrinker) -> bool:
    """Merge the first pair of actions for which the failure persists. Return whether there is one."""
    schedule = shrinker.best.schedule
    for actions in _with_one_pair_merged(schedule.actions):
        if shrinker.try_candidate(schedule.settings, actions):
            return True
    return False


def _with_one_pair_merged(actions: tuple[Action, ...]) -> Iterator[tuple[Action, ...]]:
    """Yield each variant of ``actions`` in which one action replaces two of the same kind."""
    for (first_index, first), (second_index, second) in combinations(enumerate(actions), 2):
        if first.act not in _MERGEABLE or second.act != first.act:
            continue
        for replacement in _replacements_for(first, second):
            variant = list(actions)
            variant[first_index] = replacement
            del variant[second_index]
            yield tuple(variant)


def _replacements_for(first: Action, second: Action) -> Iterator[Action]:
    """Yield single actions that may have the effect of two actions of the same kind."""
    if first.act == ActionKind.PROPOSE:
        entry_count = max(1, first.amount) + max(1, second.amount)  # an amount of 0 stands for one
        # Propose all entries at the time and node of either action.
        yield replace(first, amount=entry_count)
        yield replace(second, amount=entry_count)
    elif first.act == ActionKind.HURRY:
        # One clock jump can affect at most two nodes. Its ``extra`` is the second one, or 0.
        each_has_one_node = first.extra == 0 and second.extra == 0
        if each_has_one_node:
            ticks = max(first.amount, second.amount)
            for at in (first.at, second.at):
                yield Action(ActionKind.HURRY, at, first.node, amount=ticks, extra=second.node)
    else:  # a fault with a duration, which is extended to the end of both
        duration_us = max(first.at + first.amount, second.at + second.amount) - first.at
        if first.act == ActionKind.PARTITION:
            both_sides = first.node | second.node  # the ``node`` of a partition is a bit mask
            for side in (first.node, both_sides, second.node):
                yield replace(first, node=side, amount=duration_us)
        elif first.node == second.node:
            yield replace(first, amount=duration_us)
