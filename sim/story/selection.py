"""Choose the lines of a story.

Each line has a score: its relevance (``relevance``), times a weight for its kind of event. Faults, new
leaders and restarts have a lowest score, because they concern every object. Of similar lines, each earlier
one scores less than the next, so a rare event displaces the tenth repetition of a common one.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf, log2
from typing import Final

import msgspec

from ..faults.nemesis import PROXY_FAULT
from ..objects import ObjectId, ObjectKind
from ..timeline import (
    CommandEvent,
    CrashEvent,
    DecisionEvent,
    EntryEvent,
    EntryStage,
    FaultEvent,
    HealEvent,
    Importance,
    LogEvent,
    RpcEvent,
    StepEvent,
    TestEndEvent,
    TimelineEvent,
    ViolationEvent,
)
from .folding import Fold, fold_events, pattern_of
from .programs import choose_lines
from .relevance import DIRECT, Relevance, slow_entries, subjects_of

__all__ = ["LINES_MAX", "Story", "StoryLine", "tell_story"]

#: The length of a story, including its violation.
LINES_MAX: Final = 25
_SCORE_MIN: Final = 0.2
#: The factor between the scores of two similar lines in a row, and that for faults.
_REPETITION_FACTOR: Final = 0.8
_FAULT_FACTOR: Final = 0.93
#: A line loses this share of its score each time that the number of similar lines doubles.
_DOUBLING_PENALTY: Final = 0.06
_COMMON_FACTOR_MIN: Final = 0.6
_LAST_RESPONSES: Final = 3
_LAST_RESPONSE_SCORE: Final = 0.8
_CONSEQUENCE_FACTOR: Final = 0.75  # for a line after an earlier violation
#: A notable event of which the whole run has at most this many, such as one on each member, scores more.
_RARE_COUNT: Final = 3
_RARE_FACTOR: Final = 1.2
#: The share of its score that a line at the start of the run loses.
#: What a member did long ago rarely matters, unless it touches a subject.
_AGE_PENALTY: Final = 0.15
_COMPONENT_AGE_PENALTY: Final = 0.4
#: An omitted line about a subject is counted if its kind has at least this weight.
_COUNTED_WEIGHT: Final = 0.6
_LATE_SECONDS: Final = 1e-6  # a client records its check a few nanoseconds after the response
_WEIGHT_OF_STAGES: Final = {
    EntryStage.APPENDED: 0.2,
    EntryStage.APPLIED: 0.75,
    EntryStage.REPLAYED: 0.4,
    EntryStage.DELETED: 1.0,
    EntryStage.LOST: 1.0,
}
#: By ``Importance``: the weight of an event of a member, and its lowest score.
_WEIGHTS: Final = {
    StepEvent: (0.55, 0.85, 0.9),
    DecisionEvent: (0.8, 0.95, 1.0),
    LogEvent: (0.5, 0.8, 1.0),
}
_LOWEST_SCORES: Final = {
    StepEvent: (0.0, 0.0, 0.62),
    DecisionEvent: (0.0, 0.3, 0.62),
    LogEvent: (0.0, 0.26, 0.8),
}


class StoryLine(msgspec.Struct, frozen=True):
    """One line of a story.

    Attributes:
        events: At least one, in time order. Several are equal events on different members, or repetitions.
        omitted_before: How many events about the subjects the story leaves out since the previous line.
    """

    events: tuple[TimelineEvent, ...]
    omitted_before: int = 0


class Story(msgspec.Struct, frozen=True):
    """What happened to some objects, up to a violation or the end of the run.

    Attributes:
        other_faults: The faults of that time for which ``lines`` has no room.
        is_of_test: It explains a simulated test, and counts every change that it omits (``programs``).
    """

    subjects: tuple[ObjectId, ...]
    lines: tuple[StoryLine, ...]
    other_faults: tuple[FaultEvent, ...] = ()
    is_of_test: bool = False


def tell_story(events: Sequence[TimelineEvent], subjects: Sequence[ObjectId] | None = None) -> Story:
    """Return the story of a run's first violation, or of other objects. It has at most ``LINES_MAX`` lines.

    Args:
        events: All events of the run in time order, except that the first ``ViolationEvent`` need not be the
            earliest. The story ends there, or with the run if there is none.
        subjects: None takes those of that violation. A simulated test then gets up to 10 further lines.
    """
    violation = next((event for event in events if isinstance(event, ViolationEvent)), None)
    end = inf if violation is None else violation.at + _LATE_SECONDS
    events_until_end = [
        event for event in events if event is not violation and (event.at <= end or event.is_suspect)
    ]
    earlier = _with_violations_in_order(list(_without_duplicates(events_until_end)))
    if subjects is None and isinstance(violation, TestEndEvent):
        subjects, chosen = choose_lines([*earlier, violation], LINES_MAX)
        return Story(subjects, tuple(StoryLine(*line) for line in chosen), is_of_test=True)
    if subjects is None:
        subjects = () if violation is None else subjects_of(violation, earlier)
        scorer = _Scorer(subjects, earlier, violation)
    else:
        scorer = _Scorer(subjects, earlier, None)
    # Fold first, so that a change which is too remote for a line still separates two equal reads.
    folds = fold_events(event for event in earlier if scorer.is_candidate(event))
    ranking = scorer.ranking(folds)

    ending = () if violation is None else (StoryLine((violation,)),)
    lines = _lines_of(folds, set(ranking[: LINES_MAX - len(ending)]), scorer, ending)
    shown = {id(event) for line in lines for event in line.events}
    other_faults = (event for event in earlier if isinstance(event, FaultEvent) and id(event) not in shown)
    return Story(tuple(subjects), lines, tuple(other_faults))


def _with_violations_in_order(events: Sequence[TimelineEvent]) -> list[TimelineEvent]:
    """Move the further violations of a run from its start to their times."""
    ordered: list[TimelineEvent] = [event for event in events if not isinstance(event, ViolationEvent)]
    for event in events:
        if isinstance(event, ViolationEvent):
            insort(ordered, event, key=lambda other: other.at)
    return ordered


def _without_duplicates(events: Sequence[TimelineEvent]) -> Iterator[TimelineEvent]:
    """Leave out what the line of a fault already says: its end, and its crash."""
    faults = [event for event in events if isinstance(event, FaultEvent)]
    fault_starts = {(target, fault.at) for fault in faults for target in fault.targets or ("",)}
    for event in events:
        is_crash_by_fault = isinstance(event, CrashEvent) and not fault_starts.isdisjoint(
            [(event.host, event.at), ("", event.at)]
        )
        if not is_crash_by_fault and not isinstance(event, HealEvent):
            yield event


def _lines_of(
    folds: Sequence[Fold], chosen: set[int], scorer: _Scorer, ending: tuple[StoryLine, ...]
) -> tuple[StoryLine, ...]:
    """Return the ``chosen`` folds and then ``ending``, each with the count of lines omitted before it."""
    lines = []
    omitted = 0
    for position, fold in enumerate(folds):
        if position in chosen:
            lines.append(StoryLine(tuple(fold), omitted))
            omitted = 0
        elif scorer.is_counted(fold):
            omitted += 1
    lines += (StoryLine(line.events, omitted) for line in ending)
    return tuple(lines)


class _Scorer:
    """Scores the events of one story."""

    def __init__(
        self, subjects: Sequence[ObjectId], events: Sequence[TimelineEvent], violation: ViolationEvent | None
    ) -> None:
        """Collect the facts about the whole run on which the score of a single event depends."""
        self._relevance = Relevance(subjects, events, violation)
        self._slow_entries = slow_entries(events)
        self._disputed_entries = _disputed_entries(events)
        self._end = max((event.at for event in events), default=0.0) or 1.0
        direct = [event for event in events if self._relevance(event) >= DIRECT]
        responses = [event for event in direct if isinstance(event, RpcEvent) and event.end is not None]
        responses.sort(key=self._relevance)  # those about the first subject come last, still in time order
        #: A client has based its last step on these, however common their kind is. By ``id``.
        self._last_responses = {id(event) for event in responses[-_LAST_RESPONSES:]}
        self._direct_hosts = {event.host for event in direct}
        self._involved_members = {getattr(event, "server", "") for event in events if event.is_suspect}
        self._involved_members.add("" if violation is None else violation.host)
        steps = (event for event in events if isinstance(event, StepEvent))
        leaders = (step.at for step in steps if step.importance == Importance.MILESTONE)
        #: Everything that a member does at its first start is rare, but not unusual.
        self._first_leader_at = next(leaders, 0.0)
        violations = (event.at for event in events if isinstance(event, ViolationEvent))
        self._earliest_violation_at = min(violations, default=inf) + _LATE_SECONDS
        self._pattern_counts = Counter(pattern_of(event) for event in events)

    def is_candidate(self, event: TimelineEvent) -> bool:
        """Return whether an event has anything to do with the story."""
        return event.is_suspect or self._relevance(event) > 0 or self._lowest_score(event) > 0

    def is_counted(self, fold: Fold) -> bool:
        """Return whether the reader must learn that the story leaves out this line."""
        if fold[0].is_suspect:
            return True
        return self._relevance(fold[0]) >= DIRECT and self._weight(fold[0]) >= _COUNTED_WEIGHT

    def ranking(self, folds: Sequence[Fold]) -> list[int]:
        """Return the positions of the folds that are worth a line, the best first."""
        # A line is discounted for each later one of its group, so go backward and count those.
        groups = [self._group_of(fold) for fold in folds]
        first_positions = {group: position for position, group in reversed(list(enumerate(groups)))}
        group_sizes = Counter(groups)
        later_counts: Counter[object] = Counter()
        scores: dict[int, float] = {}
        for position in reversed(range(len(folds))):
            fold = folds[position]
            group = groups[position]
            # The first line of its kind often creates the subject.
            is_first = first_positions[group] == position and self._relevance(fold[0]) >= DIRECT
            repetitions = min(later_counts[group], 2) if is_first else later_counts[group]
            scores[position] = self._score_of_line(fold, repetitions, group_sizes[group])
            later_counts[group] += 1
        worthy = (position for position, score in scores.items() if score >= _SCORE_MIN)
        return sorted(worthy, key=lambda position: -scores[position])

    def _score_of_line(self, fold: Fold, repetitions: int, group_size: int) -> float:
        """Return the score of one of ``group_size`` similar lines, of which ``repetitions`` are later."""
        event = fold[0]
        # The age is 1 at the start of the run, and 0 at the end of the story.
        age = 1 - fold[-1].at / self._end
        if event.is_suspect or isinstance(event, ViolationEvent):
            # These lines must be shown, so they get from 1 to 2 whatever their relevance is.
            return 2 - age
        score = max(map(self._score, fold))
        if isinstance(event, FaultEvent):
            score *= _FAULT_FACTOR**repetitions
        else:
            score *= _REPETITION_FACTOR**repetitions
            score *= max(_COMMON_FACTOR_MIN, 1 - _DOUBLING_PENALTY * log2(group_size))
        if id(event) in self._last_responses:
            score = max(score, _LAST_RESPONSE_SCORE)
        if event.at > self._earliest_violation_at:  # it is at best a consequence
            score *= _CONSEQUENCE_FACTOR
        is_of_component = event.kind == "member" and self._relevance.is_by_component(event)
        return score * (1 - age * (_COMPONENT_AGE_PENALTY if is_of_component else _AGE_PENALTY))

    def _group_of(self, fold: Fold) -> object:
        """Return what the lines have in common that count as repetitions of each other."""
        event = fold[0]
        if isinstance(event, FaultEvent):
            # There are two groups of faults: those of the clients' proxies, and all others.
            return event.fault == PROXY_FAULT
        relevance = round(self._relevance(event), 1)
        if _is_routine(event) and self._relevance.is_by_component(event):
            return type(event), relevance  # of the usual work of a component, only the latest matters
        is_per_host = isinstance(event, EntryEvent) or not _is_routine(event)
        hosts = frozenset(other.host for other in fold if is_per_host and other.kind == "member")
        return pattern_of(event), hosts, relevance

    def _is_rare(self, event: TimelineEvent) -> bool:
        return self._pattern_counts[pattern_of(event)] <= _RARE_COUNT and event.at > self._first_leader_at

    def _is_unusual(self, event: DecisionEvent) -> bool:
        """Return whether a decision, such as to defragment, may have affected any call to its member."""
        is_general = all(item.kind == ObjectKind.COMPONENT for item in event.objects)
        return is_general and not _is_routine(event)

    def _score(self, event: TimelineEvent) -> float:
        score = max(self._relevance(event) * self._weight(event), self._lowest_score(event))
        is_notable = isinstance(event, StepEvent | DecisionEvent | LogEvent) and not _is_routine(event)
        return score * _RARE_FACTOR if is_notable and self._is_rare(event) else score

    def _weight(self, event: TimelineEvent) -> float:
        """Return the factor by which the kind of an event scales its relevance."""
        match event:
            case StepEvent() | DecisionEvent() | LogEvent():
                return _WEIGHTS[type(event)][event.importance]
            case EntryEvent() if event.index in self._disputed_entries and event.stage != EntryStage.APPENDED:
                return 1.0
            case EntryEvent(stage=EntryStage.APPENDED) if (event.index, event.term) in self._slow_entries:
                return 0.8
            case EntryEvent(
                stage=EntryStage.APPLIED, command="txn" | "delete range" | "capture state", result=""
            ):
                return 0.4  # it has changed nothing
            case EntryEvent():
                return _WEIGHT_OF_STAGES[event.stage]
            case RpcEvent():
                weight = 0.85 if event.is_write or event.is_pushed else 0.7
                return weight + 0.15 if event.has_failed else weight
        return 0.9

    def _lowest_score(self, event: TimelineEvent) -> float:
        """Return the score that an event has even if it is unrelated to the subjects, as a fault does."""
        match event:
            case FaultEvent() if event.fault == PROXY_FAULT:  # it hits only the calls of its own client
                return 0.55 if self._direct_hosts.intersection(event.targets) else 0.01
            case DecisionEvent() if event.host in self._involved_members and self._is_unusual(event):
                return max(0.45, _LOWEST_SCORES[DecisionEvent][event.importance])
            case StepEvent() | DecisionEvent() | LogEvent():
                return _LOWEST_SCORES[type(event)][event.importance]
            case EntryEvent():
                return 0.7 if event.index in self._disputed_entries else 0.0
            case CommandEvent():
                return 0.0
        lowest_scores = {"fault": 0.75, "crash": 0.75, "error": 0.8, "lost": 0.4, "member": 0.62}
        return lowest_scores.get(event.kind, 0.0)


def _is_routine(event: TimelineEvent) -> bool:
    """Return whether an event is part of the usual work of a member or a client."""
    if isinstance(event, StepEvent | DecisionEvent | LogEvent):
        return event.importance == Importance.ROUTINE
    return isinstance(event, RpcEvent | CommandEvent) and not event.has_failed


def _disputed_entries(events: Sequence[TimelineEvent]) -> set[int]:
    """Return the first index at which two members, or two starts of one, have applied different things.

    The set has that one index, or is empty if there is none.
    """
    texts: dict[int, tuple[str, str, str]] = {}
    for event in events:
        if isinstance(event, EntryEvent) and event.stage in (EntryStage.APPLIED, EntryStage.REPLAYED):
            text = (event.command, event.arguments, event.result)
            if texts.setdefault(event.index, text) != text:
                return {event.index}  # all later revisions may differ as a consequence
    return set()
