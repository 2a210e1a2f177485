"""The sections above the story of a simulated test: the programs' own errors, and what they wait for."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from ..common.objects import ObjectId
from ..recording.timeline import (
    CallEvent,
    CrashEvent,
    ExitEvent,
    LockState,
    ProgramCallEvent,
    ProgramLogEvent,
    RequestEvent,
    TestEndEvent,
    TimelineEvent,
    shorten,
)
from .folding import without_numbers
from .subjects import mention_of

_ERRORS_MAX: Final = 5
_WAITS_MAX: Final = 3
_LOCKS_MAX: Final = 3
_LOCK_WAIT_SECONDS: Final = 1.0  # a thread that gives up sooner has only tried
_GIVING_UP_SECONDS: Final = 0.1  # from the last attempt to the error that reports it


class Finding(NamedTuple):
    """One line, and sentences that explain it or ""."""

    text: str
    detail: str = ""


def findings_of(events: Sequence[TimelineEvent]) -> dict[str, list[Finding]]:
    """Return the sections that are not empty, by their headings. ``events`` ends with the test."""
    sections = {
        "Errors of the programs": _errors(events),
        "Locks that were not granted": _lock_waits(events),
        "Still waiting when the test ended": [_pending_wait(event) for event in pending_waits(events)],
    }
    return {heading: findings for heading, findings in sections.items() if findings}


def _actor(event: TimelineEvent) -> str:
    """Return text such as "worker on w1", or only the host if the event names no thread."""
    thread = getattr(event, "thread", "")
    return f"{thread} on {event.host}" if thread else event.host


# -- errors ---------------------------------------------------------------------------------------


def _errors(events: Sequence[TimelineEvent]) -> list[Finding]:
    """Return a finding for each distinct exit, logged exception and logged error, in the order of time.

    If there are more than ``_ERRORS_MAX``, exits have priority, and then logged exceptions.
    """
    groups = _group_equal_errors(events)
    by_priority = sorted(groups, key=lambda group: _error_priority(group[0]))
    shown_groups = sorted(by_priority[:_ERRORS_MAX], key=lambda group: group[0].at)
    findings = [_error_finding(group) for group in shown_groups]
    omitted_count = len(groups) - len(shown_groups)
    if omitted_count:
        findings.append(Finding(f"and {omitted_count:,} more"))
    return findings


def _group_equal_errors(events: Sequence[TimelineEvent]) -> list[list[ExitEvent | ProgramLogEvent]]:
    """Group the exits, logged exceptions and logged errors that differ only in their numbers and IDs."""
    groups: dict[Hashable, list[ExitEvent | ProgramLogEvent]] = defaultdict(list)
    for event in events:
        if isinstance(event, ExitEvent):
            groups[event.host, without_numbers(f"{event.text} {event.last_output}")].append(event)
        elif isinstance(event, ProgramLogEvent) and event.error is not None:
            groups[without_numbers(event.error.headline), event.error.line].append(event)
        elif isinstance(event, ProgramLogEvent) and event.level >= logging.ERROR and not event.is_continued:
            groups[without_numbers(event.text)].append(event)
    return list(groups.values())


def _error_priority(event: ExitEvent | ProgramLogEvent) -> int:
    """Return a sort key that puts exits first, then logged exceptions, and then other logged errors."""
    if isinstance(event, ExitEvent):
        return 0
    return 2 if event.error is None else 1


def _error_finding(group: Sequence[ExitEvent | ProgramLogEvent]) -> Finding:
    """Describe the first of several equal errors, and say how often and where they have occurred."""
    first = group[0]
    text = f"at {first.at:.3f} s  {_actor(first)}: {shorten(first.text)}"
    if len(group) > 1:
        hosts = list(dict.fromkeys(event.host for event in group))
        where = f" on {', '.join(hosts)}" if len(hosts) > 1 else ""
        text += f" ({len(group):,} times{where}, the last at {group[-1].at:.3f})"
    if isinstance(first, ExitEvent) and first.last_output:
        return Finding(text, f"Its last line on standard error: {shorten(first.last_output)}")
    return Finding(text, "" if first.error is None else first.error.text)


# -- waits ----------------------------------------------------------------------------------------


def pending_waits(events: Sequence[TimelineEvent]) -> list[RequestEvent]:
    """Return up to 3 requests that were still blocked when the test ended, each with different advice.

    Only such a request has ``advice``: a hint at why it may have been waiting.
    """
    by_advice: dict[str, RequestEvent] = {}
    for event in events:
        if isinstance(event, RequestEvent) and event.advice:
            by_advice.setdefault(event.advice, event)
    return list(by_advice.values())[:_WAITS_MAX]


def _pending_wait(event: RequestEvent) -> Finding:
    return Finding(f"since {event.began:.3f} s  {_actor(event)}: {_call_text(event)}", event.advice)


def _call_text(event: TimelineEvent) -> str:
    if isinstance(event, ProgramCallEvent) and event.location:
        return f"{event.call}  [{event.location}]"
    assert isinstance(event, ProgramCallEvent | CallEvent)
    return event.call


class _Wait(NamedTuple):
    """The attempts of one thread to take a lock, after which it has not got the lock. Times are seconds."""

    first_attempt: TimelineEvent
    since: float
    until: float
    finished_attempts: int = 0

    @property
    def seconds(self) -> float:
        return self.until - self.since


def _lock_waits(events: Sequence[TimelineEvent]) -> list[Finding]:
    """Return a finding for each of the first few locks for which a thread has waited long and in vain."""
    uses_by_lock: dict[ObjectId, list[TimelineEvent]] = defaultdict(list)
    for event in events:
        if event.lock_use is not None:
            uses_by_lock[event.lock_use.lock].append(event)
    findings = []
    for lock, uses in uses_by_lock.items():
        finding = _describe_longest_wait(lock, uses, events)
        if finding is not None:
            findings.append(finding)
    return findings[:_LOCKS_MAX]


def _describe_longest_wait(
    lock: ObjectId, uses: Sequence[TimelineEvent], events: Sequence[TimelineEvent]
) -> Finding | None:
    """Describe the longest unsuccessful wait for a lock, and its holder, if the failure involves it.

    Args:
        uses: The calls on that lock.
        events: All events of the run. The last one is the end of the test.
    """
    test_end = events[-1].at
    uses = sorted(uses, key=lambda use: _effect_time(use, test_end))
    wait = max(_unsuccessful_waits(uses, test_end), key=lambda wait: wait.seconds, default=None)
    if wait is None or wait.seconds < _LOCK_WAIT_SECONDS:
        return None
    grant = _last_grant(uses, wait.until, test_end)
    if grant is None:
        return None
    # A thread that waits for its own lock with a timeout only sleeps until another one wakes it. The exact
    # type excludes the subclass for requests, whose locks are in a server.
    waiter = _actor(wait.first_attempt)
    holds_lock_itself = type(grant) is ProgramCallEvent and _actor(grant) == waiter
    if holds_lock_itself and wait.finished_attempts > 1:
        return None
    crash = _crash_of_holder(grant, wait, events)
    # A standby waits for its lock during the whole test, whatever fails.
    if crash is None and not _has_failed_by_waiting(lock, wait, events):
        return None
    text = f"{wait.since:.3f} to {wait.until:.3f} s  {waiter}: {_call_text(wait.first_attempt)}"
    return Finding(text, _describe_holder(lock, grant, wait, crash))


def _has_failed_by_waiting(lock: ObjectId, wait: _Wait, events: Sequence[TimelineEvent]) -> bool:
    """Return whether the test has timed out or has waited, or an error names the lock or ends the wait."""
    end = events[-1]
    assert isinstance(end, TestEndEvent)
    host = wait.first_attempt.host
    if end.is_timeout or host == "test":
        return True
    name, _, _inode = lock.name.partition(" #")
    if mention_of(name).search(end.violation):
        return True
    errors = (event for event in events if isinstance(event, ExitEvent | ProgramLogEvent) and event.error)
    return any(error.host == host and 0 <= error.at - wait.until <= _GIVING_UP_SECONDS for error in errors)


def _lock_state(use: TimelineEvent) -> LockState:
    assert use.lock_use is not None
    return use.lock_use.state


def _effect_time(use: TimelineEvent, test_end: float) -> float:
    """Return when a call on a lock has returned, or ``test_end`` if it has not.

    An event that marks only the start of a call gives the time of that start.
    """
    if isinstance(use, CallEvent) or (isinstance(use, RequestEvent) and use.member_api):
        return test_end if use.end is None else use.end
    assert isinstance(use, ProgramCallEvent)
    is_pending = _lock_state(use) == LockState.AWAITED and not use.is_start
    if is_pending:
        return test_end
    return max(use.at, use.last_at)  # ``last_at`` is 0 unless the event stands for several equal calls


def _unsuccessful_waits(uses: Sequence[TimelineEvent], test_end: float) -> list[_Wait]:
    """Return the wait of each thread that has tried to take a lock and has not got it since."""
    wait_by_actor: dict[str, _Wait] = {}
    for use in uses:
        actor = _actor(use)
        state = _lock_state(use)
        if state == LockState.TAKEN:
            wait_by_actor.pop(actor, None)
        elif state in (LockState.AWAITED, LockState.REFUSED):
            wait_by_actor[actor] = _with_attempt(wait_by_actor.get(actor), use, test_end)
    return list(wait_by_actor.values())


def _with_attempt(wait: _Wait | None, attempt: TimelineEvent, test_end: float) -> _Wait:
    """Return a thread's wait, extended by a call that has not got the lock. None starts a new wait."""
    if wait is None:
        began_at = attempt.began if isinstance(attempt, ProgramCallEvent) else attempt.at
        wait = _Wait(attempt, since=began_at, until=began_at)
    if isinstance(attempt, ProgramCallEvent) and attempt.is_start:
        # A thread that is still blocked at the end of the run may never record the end of its call.
        return wait._replace(until=test_end)
    call_count = attempt.count if isinstance(attempt, ProgramCallEvent) else 1
    ended_at = min(_effect_time(attempt, test_end), test_end)
    return wait._replace(until=ended_at, finished_attempts=wait.finished_attempts + call_count)


def _last_grant(uses: Sequence[TimelineEvent], until: float, test_end: float) -> TimelineEvent | None:
    """Return the call that has last taken a lock before ``until``, or None if its thread has released it.

    Args:
        uses: The calls on that lock, in the order in which they have taken effect.
    """
    grant = None
    for use in uses:
        if _effect_time(use, test_end) >= until:
            break
        is_by_holder = grant is not None and _actor(use) == _actor(grant)
        if _lock_state(use) == LockState.TAKEN:
            grant = use
        elif _lock_state(use) == LockState.RELEASED and is_by_holder:
            grant = None
    return grant


def _crash_of_holder(taken: TimelineEvent, wait: _Wait, events: Sequence[TimelineEvent]) -> CrashEvent | None:
    """Return the first crash of the host that has last taken a lock, before the wait ended, or None."""
    taken_at = _effect_time(taken, test_end=wait.until)
    for event in events:
        if isinstance(event, CrashEvent) and event.host == taken.host and taken_at <= event.at <= wait.until:
            return event
    return None


def _describe_holder(lock: ObjectId, taken: TimelineEvent, wait: _Wait, crash: CrashEvent | None) -> str:
    """Return which thread has last taken the lock, and the crash of its host, if any."""
    taken_at = _effect_time(taken, test_end=wait.until)
    name = lock.name if lock.name.startswith("the ") else f"the {lock}"
    location = f" [{taken.location}]" if isinstance(taken, ProgramCallEvent) and taken.location else ""
    text = f"{_actor(taken)} was the last to take {name}, at {taken_at:.3f}{location}."
    if crash is None:
        return text
    ending = "lost power" if crash.is_power_cut else "was killed"
    return f"{text} {crash.host} {ending} at {crash.at:.3f}."
