"""Shrink a failing schedule by delta debugging.

Ever smaller groups of actions are removed as long as the run violates the same rule, until no single action
can be removed. A run stops at its first violation, so attempts are cheap and get cheaper as the schedule
shrinks. Where the failure persists, settings are then reset to their defaults and nodes are removed. Finally,
actions are merged: several proposals on a node become one batch, and two partitions become a longer one.

The result is the run with the fewest actions, and of those the latest. The budget only decides where the
sequence of candidates ends, so a larger budget never gives a longer schedule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from ...ddmin import ddmin
from .schedule import Action, ActionKind, Schedule, Settings
from .search import SearchResult, replay

__all__ = ["shrink"]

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
_MERGED = (
    ActionKind.PROPOSE,
    ActionKind.PARTITION,
    ActionKind.PAUSE,
    ActionKind.CRASH,
    ActionKind.HURRY,
    ActionKind.STALL,
)


class _Search:
    def __init__(
        self, failure: SearchResult, max_runs: int, plain: Settings, fewest: int,
        run: Callable[[Schedule], SearchResult], on_smaller: Callable[[SearchResult], None],
    ) -> None:  # fmt: skip
        self.best = failure
        self.runs_left = max_runs
        self.plain = plain
        self.fewest = fewest
        self.run = run
        self.on_smaller = on_smaller

    def accepts(self, settings: Settings, actions: tuple[Action, ...]) -> bool:
        """Return whether a candidate violates the same rule and is no longer. If so, it is the new best."""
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
    failure: SearchResult, max_runs: int = 3000, *, plain: Settings = _DEFAULTS, fewest: int = 1,
    run: Callable[[Schedule], SearchResult] = replay,
    on_smaller: Callable[[SearchResult], None] = lambda smaller: None,
) -> SearchResult:  # fmt: skip
    """Find a short schedule that violates the same rule as ``failure``.

    Any planted bug must still be active during this call.

    Args:
        max_runs: Maximum number of schedules to try.
        plain: The default settings to shrink toward.
        fewest: Minimum number of nodes.
        run: Runs a schedule.
        on_smaller: Receives each new best result, so that the caller has it after Ctrl-C.

    Returns:
        The result of the shortest schedule found, which is reproducible from its ``schedule`` alone.

    Raises:
        ValueError: ``failure`` is valid or does not reproduce.
    """
    if failure.valid or run(failure.schedule).rule != failure.rule:
        raise ValueError(f"need a reproducible failure, got seed {failure.seed}: {failure.rule or 'valid'}")
    search = _Search(failure, max_runs, plain, fewest, run, on_smaller)
    _remove_actions(search)
    _reset_settings(search)
    length = len(search.best.schedule.actions) + 1
    while len(search.best.schedule.actions) < length and search.runs_left > 0:
        length = len(search.best.schedule.actions)
        _remove_actions(search)
        _merge(search)
    return search.best


def _remove_actions(search: _Search) -> None:
    def attempt(rest: list[Action], _: list[Action]) -> tuple[Action, ...] | None:
        accepted = search.accepts(search.best.schedule.settings, tuple(rest))
        return search.best.schedule.actions if accepted else None

    ddmin(search.best.schedule.actions, attempt)


def _reset_settings(search: _Search) -> None:
    plain = search.plain
    for name in _RESETTABLE:
        schedule = search.best.schedule
        value = getattr(plain, name)
        if getattr(schedule.settings, name) != value:
            search.accepts(replace(schedule.settings, **{name: value}), schedule.actions)
    while (nodes := search.best.schedule.settings.nodes) > search.fewest:
        schedule = search.best.schedule
        rest = tuple([act for act in schedule.actions if not _involves(act, nodes)])
        settings = replace(schedule.settings, nodes=nodes - 1)
        if settings.voters >= nodes or not search.accepts(settings, rest):
            return


def _involves(action: Action, node: int) -> bool:
    act = action.act
    if act in (ActionKind.DROP, ActionKind.DUPLICATE, ActionKind.DELAY):
        return node in (action.node // 16, action.node % 16)
    if act in (ActionKind.PARTITION, ActionKind.FINALE):
        return bool(action.node >> node & 1)
    if act == ActionKind.CHANGE and any(
        (action.amount >> 8 * position & 31) == node for position in range(6)
    ):
        return True
    return action.node == node or (act == ActionKind.HURRY and action.extra == node)


def _merge(search: _Search) -> None:
    """Merge pairs of actions as long as the failure persists."""
    merged = True
    while merged and search.runs_left > 0:
        merged = False
        schedule = search.best.schedule
        for fewer in _pairs_merged(schedule.actions):
            if search.accepts(schedule.settings, fewer):
                merged = True
                break


def _pairs_merged(acts: tuple[Action, ...]) -> Iterator[tuple[Action, ...]]:
    for first, one in enumerate(acts):
        if one.act not in _MERGED:
            continue
        for second in range(first + 1, len(acts)):
            other = acts[second]
            if other.act != one.act:
                continue
            rest = acts[:first] + acts[first + 1 : second] + acts[second + 1 :]
            for single in _merged(one, other):
                yield (*rest[:first], single, *rest[first:])


def _merged(one: Action, other: Action) -> Iterator[Action]:
    if one.act == ActionKind.PROPOSE:
        count = max(1, one.amount) + max(1, other.amount)
        for position in (one, other):
            yield replace(position, amount=count)
    elif one.act == ActionKind.HURRY:
        if one.extra == other.extra == 0:
            for at in (one.at, other.at):
                yield Action(ActionKind.HURRY, at, one.node, max(one.amount, other.amount), other.node)
    else:
        lasts = max(one.at + one.amount, other.at + other.amount) - one.at
        masks = [one.node]
        if one.act == ActionKind.PARTITION:
            masks += [one.node | other.node, other.node]
        elif one.node != other.node:
            return
        for mask in masks:
            yield replace(one, node=mask, amount=lasts)
