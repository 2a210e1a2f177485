"""Choose the lines that explain the failure of a simulated test.

A failed assertion names no objects. So a line's score is the product of:

- the weight of its kind: a change counts more than a read, and a read more than an idle poll;
- its closeness to an *anchor*: the start or the end of a fault, an error, a lost response, or the end of the
  test. The distance counts only the lines of one host or thread, so a busy one displaces no stalled one;
- whether it shares an object with the subjects, which are those of the anchors and of the test's error;
- a factor for each better line with the same pattern, so the life of a job displaces periodic heartbeats.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from itertools import accumulate
from typing import Final

from ..objects import ObjectId, ObjectKind
from ..timeline import (
    CallEvent,
    CommandEvent,
    DecisionEvent,
    EntryEvent,
    EntryStage,
    ExitEvent,
    FaultEvent,
    Importance,
    LockState,
    LogEvent,
    NoteEvent,
    PreemptionEvent,
    ProgramCallEvent,
    ProgramLogEvent,
    RequestEvent,
    RpcEvent,
    StepEvent,
    TimelineEvent,
)
from .folding import Fold, without_numbers

__all__ = ["choose_lines", "is_about_programs"]

#: A story gets up to this many lines beyond its usual length, for those with ``_EXTRA_SCORE`` or more.
_EXTRA_LINES: Final = 10
_EXTRA_SCORE: Final = 0.62
_SCORE_MIN: Final = 0.06  # unless all lines fit
_ESSENTIAL: Final = 2.0  # the weight of a line that no other one may displace
_FARTHEST: Final = 0.55  # the closeness of a line that is far from all anchors
_DISTANCE_FACTOR: Final = 0.75  # for each line in between
_TEST_END_DISTANCE: Final = 3  # programs are usually idle by then, so that anchor counts as farther away
_COUNTED_WEIGHT: Final = 0.5  # a line with less adds nothing to a distance
_REACTION_LINES: Final = 4  # of each source, after an anchor
_LASTING_FAULT_SECONDS: Final = 0.5  # the end of such a fault is an anchor too
_REPETITION_FACTOR: Final = 0.7
_NOTE_FACTOR: Final = 0.9  # in place of that, for the notes of the test, commands and faults
_OTHER_HOST_FACTOR: Final = 0.85  # for each other host with a better line of the same pattern
_FIRST_BONUS: Final = 1.15  # for the first and the last line with a pattern
_LAST_READ_RANK: Final = 3  # the last read with a pattern counts as at most this many repetitions
_SUBJECT_BONUS: Final = 1.2
_VALUE_BONUS: Final = 1.4  # in place of that, for a subject that identifies one job, row or transaction
_SPECIFIC_KINDS: Final = (ObjectKind.VALUE, ObjectKind.TRANSACTION, ObjectKind.ROW, ObjectKind.LOCK)
#: Nearly every request has other objects of these kinds, or all have the same.
_INCIDENTAL_KINDS: Final = (
    ObjectKind.CLIENT,
    ObjectKind.TOKEN,
    ObjectKind.REVISION,
    ObjectKind.COMPONENT,
    ObjectKind.ENTRY,
    ObjectKind.SESSION,
)
_LAST_CALLS: Final = 2  # of the test itself, whose results its assertion has probably read
_RECENT_SECONDS: Final = 0.1
_FREQUENT_LINE: Final = 8  # a log line that a thread writes this often belongs to a loop
_TEST_HOST: Final = "test"


def choose_lines(
    events: Sequence[TimelineEvent], usual_length: int
) -> tuple[tuple[ObjectId, ...], list[tuple[tuple[TimelineEvent, ...], int]]]:
    """Return the subjects, and the events of each line with the number of changes omitted before it.

    Lines are taken in the order of their scores, each with its companions or not at all, until there are
    ``usual_length``. Lines with a high score may exceed that by ``_EXTRA_LINES``.

    Args:
        events: In time order. The last one is the end of the test.
    """
    # A driver uses its locks for each request, and as timers. ``findings`` has those that block a thread.
    clients = {event.host for event in events if isinstance(event, RequestEvent | RpcEvent)}
    candidates = [
        event
        for event in events
        if is_about_programs(event)
        and _weight(event) > 0
        and not (event.host in clients and _is_library_lock(event))
    ]
    folds = _fold(candidates)
    subjects = _subjects([fold[0] for fold in folds])
    scores = _scores(folds, subjects)
    ranking = sorted(range(len(folds)), key=lambda position: (-scores[position], -position))
    companions = _Companions([fold[0] for fold in folds])
    chosen: set[int] = set()
    for position in ranking:
        score = scores[position]
        if score < _SCORE_MIN and len(folds) > usual_length:
            break
        limit = usual_length + _EXTRA_LINES if score >= _EXTRA_SCORE else usual_length
        if len(chosen) >= limit:
            break
        with_line = chosen | {position, *companions.of(position)}
        if len(with_line) <= limit:
            chosen = with_line

    lines = []
    omitted = 0
    for position, fold in enumerate(folds):
        if position in chosen:
            lines.append((tuple(fold), omitted))
            omitted = 0
        elif _is_counted(fold[0]):
            omitted += 1
    return tuple(subject for subject in subjects if subject.kind != ObjectKind.TRANSACTION), lines


def is_about_programs(event: TimelineEvent) -> bool:
    """Return whether the user's programs can notice an event. The steps of Raft, for example, they cannot."""
    match event:
        case StepEvent() | DecisionEvent():
            return False
        case EntryEvent():
            return event.stage == EntryStage.APPLIED and bool(event.result)
        case LogEvent():
            return event.importance == Importance.MILESTONE
    return True


# -- kinds of event -------------------------------------------------------------------------------


def _is_marked(event: TimelineEvent) -> bool:
    """Return whether a fault, a check or a pending wait singles out a call."""
    return event.is_suspect or (
        isinstance(event, RequestEvent) and bool(event.is_hit or event.warning or event.advice)
    )


def _is_by_library(event: ProgramCallEvent) -> bool:
    return event.line is None or event.library_line is not None


def _is_library_lock(event: TimelineEvent) -> bool:
    """Return whether an installed package acquires or releases a lock between threads."""
    if type(event) is not ProgramCallEvent or event.lock_use is None:
        return False
    return _is_by_library(event) and event.objects == (event.lock_use.lock,)  # a file lock has its file


def _is_counted(event: TimelineEvent) -> bool:
    """Return whether the reader must learn that the story leaves out an event."""
    if isinstance(event, RequestEvent) and event.ends_transaction:  # its statements are counted
        return False
    if isinstance(event, ProgramCallEvent) and event.is_incidental:
        return False
    return _may_change_state(event) or isinstance(event, NoteEvent)


def _weight(event: TimelineEvent) -> float:
    """Return how much an event of this kind tells, from 0 for one that never gets a line to 1 and above.

    The numbers are heuristic. ``_may_change_state`` relies on the weight of an expiry being at least 1.
    """
    if _is_marked(event) or event.kind == "error":
        return _ESSENTIAL
    match event:
        case PreemptionEvent():
            return 1.2
        case RequestEvent():
            return _weight_of_request(event)
        case ProgramCallEvent(is_incidental=True, has_failed=False):
            return 0.2
        case ProgramCallEvent():
            if _is_library_lock(event) or (_is_by_library(event) and event.is_read):
                return 0.5
            return 0.75 if event.is_read or event.is_start else 0.9
        case RpcEvent():
            return 1.0 if event.is_write or event.has_failed else 0.7
        case CommandEvent() if event.timer:
            return 1.1
        case CommandEvent():
            return 1.0 if event.changes or event.has_failed else 0.6
        case EntryEvent():  # every other entry has the line of its request
            return 1.2 if event.command in ("lease expire", "v2 expire") else 0.3
        case ExitEvent():
            return 1.3
        case ProgramLogEvent() if event.is_continued:
            return 0.2
        case ProgramLogEvent():
            return 1.2 if event.error or event.level >= logging.WARNING else 0.6
        case NoteEvent() | CallEvent():
            return 1.1 if event.kind == "lost" else 0.95
    return 1.6 if event.kind in ("fault", "crash") else 0.5


def _weight_of_request(event: RequestEvent) -> float:
    """Return how much a request adds to a story: 1 for an effective write, and 0 for nothing."""
    if event.has_failed:
        return 1.1
    if event.ends_transaction:  # it accompanies the statements of its transaction
        return 0.3 if event.is_write else 0.0
    if event.is_preparation:  # the number of its transaction replaces a BEGIN
        return 0.0 if event.is_read else 0.15
    if event.is_start or event.is_notification:
        return 0.45
    if not event.is_read:
        return 0.75 if event.is_empty else 1.0
    if event.is_empty:
        return 0.55
    return 0.85 if event.is_write else 0.7


def _may_change_state(event: TimelineEvent) -> bool:
    """Return whether an event may have changed data or a host. A read or a refused lock has not."""
    if event.lock_use is not None and event.lock_use.state == LockState.REFUSED:
        return False
    match event:
        case ProgramCallEvent():
            return not event.is_read and not event.is_start
        case RpcEvent():
            return event.is_write
        case CommandEvent():
            return bool(event.changes or event.timer)
        case EntryEvent():
            return _weight(event) >= 1
    return event.kind in ("call", "fault", "crash", "lost")


def _is_anchor(event: TimelineEvent) -> bool:
    if isinstance(event, ProgramLogEvent):
        return event.error is not None
    return _is_marked(event) or isinstance(event, ExitEvent) or event.kind in ("fault", "crash", "error")


def _source(event: TimelineEvent) -> tuple[str, str]:
    """Return the host and the thread whose lines count for a distance. Each request may have a new task."""
    is_local_call = isinstance(event, ProgramCallEvent) and not isinstance(event, RequestEvent)
    return event.host, getattr(event, "thread", "") if is_local_call else ""


def _pattern(event: TimelineEvent) -> Hashable:
    """Return what the lines have in common that count as repetitions of each other."""
    match event:
        case RequestEvent():
            return event.host, event.pattern, event.is_empty, event.has_failed, event.is_start
        case ProgramCallEvent():
            return _source(event), event.pattern, event.line, event.has_failed, event.is_start
        case RpcEvent():
            return event.host, event.pattern
        case CommandEvent():
            return event.method, event.has_failed, bool(event.changes)
        case CallEvent():
            return event.host, event.call.partition("(")[0]
        case EntryEvent():
            return event.command
        case ProgramLogEvent() if event.is_continued:
            return "continued"
        case NoteEvent():
            return event.host, without_numbers(event.text)
    return type(event)


# -- folding --------------------------------------------------------------------------------------


def _fold(events: Sequence[TimelineEvent]) -> list[Fold]:
    """Return the folds of events, in the order of their first events.

    A request that changes nothing joins an equal one only if no change lies between them. A warning or a
    frequent log line joins an equal one unless a fault does. The notes of the test are never folded.
    """
    frequencies = Counter((event.host, event.text) for event in events if isinstance(event, ProgramLogEvent))
    folds: list[Fold] = []
    polls: dict[Hashable, Fold] = {}
    lasting: dict[Hashable, Fold] = {}  # the folds that a change does not end
    for event in events:
        if event.kind in ("fault", "crash") and not isinstance(event, PreemptionEvent):
            lasting = {key: fold for key, fold in lasting.items() if isinstance(fold[0], EntryEvent)}
        if _may_change_state(event):
            polls.clear()
        # Events with equal keys share a fold, as long as that is open. An event without a key gets its own.
        key: Hashable = None
        open_folds = polls
        if isinstance(event, EntryEvent):  # the same entry on several members
            key = (event.index, event.text)
            open_folds = lasting
        elif isinstance(event, ProgramLogEvent):
            process, _, _ = event.thread.partition("/")
            key = (event.host, process, event.text, event.error)
            if event.level >= logging.WARNING or frequencies[event.host, event.text] >= _FREQUENT_LINE:
                open_folds = lasting
            elif key not in polls:  # it may state a change, as "released" does after "acquired"
                polls.clear()
        elif isinstance(event, RpcEvent | RequestEvent | CommandEvent) and not _may_change_state(event):
            is_single = not isinstance(event, RequestEvent) or (event.count == 1 and not event.is_start)
            if is_single and not _is_marked(event):
                key = (
                    event.host,
                    getattr(event, "server", ""),
                    getattr(event, "call", event.text),
                    event.outcome,
                )
        if key is not None and key in open_folds:
            open_folds[key].append(event)
            continue
        folds.append([event])
        if key is not None:
            open_folds[key] = folds[-1]
    return folds


# -- scores ---------------------------------------------------------------------------------------


def _subjects(events: Sequence[TimelineEvent]) -> tuple[ObjectId, ...]:
    """Return the objects of the test's error, of its last calls, and of what faults and checks single out.

    The objects of their transactions, and of each preempted thread's last call, count too. An object that
    only one event touches connects no lines, and is left out. Values come last.
    """
    calls = [event for event in events if event.kind in ("call", "program")]
    last_calls = [event for event in calls if event.host == _TEST_HOST][-_LAST_CALLS:]
    if not last_calls:  # a program may have raised the error itself, right after its own request
        last_calls = [event for event in calls if events[-1].at - event.at <= _RECENT_SECONDS]
        last_calls = [event for event in last_calls if getattr(event, "line", None)][-_LAST_CALLS:]
    key_events = [
        events[-1],
        *last_calls,
        *(event for event in events if _is_marked(event) or event.kind == "fault"),
    ]
    transactions = {
        item for event in key_events for item in event.objects if item.kind == ObjectKind.TRANSACTION
    }
    key_events += [event for event in calls if not transactions.isdisjoint(event.objects)]
    for position, event in enumerate(events):
        if isinstance(event, PreemptionEvent):  # the thread's last call has read what it is about to use
            before = (other for other in reversed(events[max(0, position - 50) : position]))
            key_events += [other for other in before if _source(other) == (event.targets[0], event.thread)][
                :1
            ]
    uses = Counter(item for event in events for item in event.objects)
    objects = dict.fromkeys(item for event in key_events for item in event.objects)
    subjects = [item for item in objects if item.kind not in _INCIDENTAL_KINDS and uses[item] > 1]
    return tuple(sorted(subjects, key=lambda item: item.kind == ObjectKind.VALUE))


def _distances(events: Sequence[TimelineEvent], *, is_backward: bool) -> list[int]:
    """Return for each event how many lines of its source separate it from the previous or the next anchor."""
    anchors = {position for position, event in enumerate(events[:-1]) if _is_anchor(event)}
    # The running maximum is sorted, as bisection requires.
    times = list(accumulate((event.at for event in events), max))
    fault_ends = {
        bisect_left(times, event.end)
        for event in events
        if isinstance(event, FaultEvent)
        and event.end is not None
        and event.end - event.at >= _LASTING_FAULT_SECONDS
    }
    distances = [len(events)] * len(events)
    lines_by_source: Counter[tuple[str, str]] = Counter()
    offset = _TEST_END_DISTANCE if is_backward else len(events)  # the start of the run is no anchor
    for position in reversed(range(len(events))) if is_backward else range(len(events)):
        event = events[position]
        # A fault ends between two lines, and ``fault_ends`` has the later one. Going backward, the count
        # therefore restarts at the line before it.
        if position in anchors or position + is_backward in fault_ends:
            lines_by_source.clear()
            offset = 0
        distances[position] = offset + lines_by_source[_source(event)]
        if position not in anchors and _weight(event) >= _COUNTED_WEIGHT:
            lines_by_source[_source(event)] += 1
    return distances


def _scores(folds: Sequence[Fold], subjects: Sequence[ObjectId]) -> list[float]:
    """Return a score for each line: its weight, adjusted for anchors nearby, subjects and repetition.

    The last line always has the highest score.
    """
    events = [fold[0] for fold in folds]
    bonuses = {item: _VALUE_BONUS if item.kind in _SPECIFIC_KINDS else _SUBJECT_BONUS for item in subjects}
    scores = []
    groups: dict[Hashable, list[int]] = defaultdict(list)
    since_anchor = _distances(events, is_backward=False)
    until_anchor = _distances(events, is_backward=True)
    for position, event in enumerate(events):
        distance = min(since_anchor[position], until_anchor[position])
        closeness = _FARTHEST + (1 - _FARTHEST) * _DISTANCE_FACTOR**distance
        bonus = max((bonuses.get(item, 1.0) for item in event.objects), default=1.0)
        scores.append(_weight(event) * closeness * bonus)
        # The stale write of a thread that resumes looks like all its other writes, but is no repetition.
        is_reaction = since_anchor[position] < _REACTION_LINES and _may_change_state(event)
        is_reaction &= isinstance(event, ProgramCallEvent | RpcEvent)
        groups[_pattern(event), _is_marked(event), is_reaction].append(position)
    for positions in groups.values():
        _discount_repetitions(events, scores, positions)
    _discount_other_hosts(events, scores)
    scores[-1] = max(scores) + 1
    return scores


def _discount_repetitions(events: Sequence[TimelineEvent], scores: list[float], positions: list[int]) -> None:
    """Favor the first and the last of the similar lines at ``positions``, and lower each by its rank."""
    scores[positions[0]] *= _FIRST_BONUS
    if len(positions) > 1:
        scores[positions[-1]] *= _FIRST_BONUS
    first = events[positions[0]]
    is_deliberate = type(first) is NoteEvent or isinstance(first, CommandEvent | CallEvent | FaultEvent)
    factor = _NOTE_FACTOR if is_deliberate else _REPETITION_FACTOR
    best_first = sorted(positions, key=lambda position: (-scores[position], -position))
    for rank, position in enumerate(best_first):
        if position == positions[-1] and not _may_change_state(first):  # it shows the final state
            rank = min(rank, _LAST_READ_RANK)
        if not events[position].is_suspect:  # a check has named all its calls for a reason
            scores[position] *= factor**rank


def _discount_other_hosts(events: Sequence[TimelineEvent], scores: list[float]) -> None:
    """Lower the scores of the requests that replicas share with each other, as those of their start."""
    hosts: dict[str, set[str]] = defaultdict(set)  # that have a better line, by pattern
    for position in sorted(range(len(events)), key=lambda position: -scores[position]):
        event = events[position]
        if isinstance(event, RequestEvent) and not _is_marked(event):
            scores[position] *= _OTHER_HOST_FACTOR ** len(hosts[event.pattern] - {event.host})
            hosts[event.pattern].add(event.host)


class _Companions:
    """Finds the lines without which another one would mislead."""

    def __init__(self, events: Sequence[TimelineEvent]) -> None:
        self._events = events
        self._transaction_ends: dict[ObjectId, int] = {}
        self._lock_uses: dict[ObjectId, list[int]] = defaultdict(list)
        for position, event in enumerate(events):
            if isinstance(event, RequestEvent) and event.ends_transaction:
                self._transaction_ends.update(dict.fromkeys(event.objects, position))
            if event.lock_use is not None:
                self._lock_uses[event.lock_use.lock].append(position)

    def of(self, position: int) -> Iterator[int]:
        """Yield the end of a line's transaction unless it is a plain COMMIT, and the release of its lock."""
        event = self._events[position]
        for item in event.objects:
            end = self._transaction_ends.get(item)
            if end is not None and self._is_surprising_end(position, end):
                yield end
        if event.lock_use is not None and event.lock_use.state == LockState.TAKEN:
            later = (other for other in self._lock_uses[event.lock_use.lock] if other > position)
            for other in later:
                use = self._events[other].lock_use
                assert use is not None
                if use.state == LockState.RELEASED and _source(self._events[other]) == _source(event):
                    yield other
                    break

    def _is_surprising_end(self, position: int, end: int) -> bool:
        """A reader assumes that a transaction commits soon after its last statement."""
        ending = self._events[end]
        assert isinstance(ending, RequestEvent)
        is_commit = not ending.is_read and not ending.has_failed and ending.host != ending.server
        return not is_commit or ending.at - self._events[position].at >= _LASTING_FAULT_SECONDS
