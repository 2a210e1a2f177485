"""The sections above the story of a simulated test: the programs' own errors, and what they wait for."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from ..objects import ObjectId
from ..timeline import (
    CallEvent,
    CrashEvent,
    ExitEvent,
    LockState,
    ProgramCallEvent,
    ProgramLogEvent,
    RequestEvent,
    RpcEvent,
    TimelineEvent,
    shorten,
)
from .folding import without_numbers

__all__ = ["Finding", "findings_of", "pending_waits"]

_ERRORS_MAX: Final = 5
_WAITS_MAX: Final = 3
_LOCKS_MAX: Final = 3
_LOCK_WAIT_SECONDS: Final = 1.0  # a thread that gives up sooner has only tried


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
    thread = getattr(event, "thread", "")
    return f"{thread} on {event.host}" if thread else event.host


# -- errors ---------------------------------------------------------------------------------------


def _errors(events: Sequence[TimelineEvent]) -> list[Finding]:
    """Return each distinct exit, logged exception and logged error once, in the order of time.

    If there are more than ``_ERRORS_MAX``, exits have priority, and then logged exceptions.
    """
    groups: dict[object, list[ExitEvent | ProgramLogEvent]] = defaultdict(list)
    for event in events:
        if isinstance(event, ExitEvent):
            groups[event.host, without_numbers(f"{event.text} {event.last_output}")].append(event)
        elif isinstance(event, ProgramLogEvent) and event.error is not None:
            groups[without_numbers(event.error.headline), event.error.line].append(event)
        elif isinstance(event, ProgramLogEvent) and event.level >= logging.ERROR and not event.is_continued:
            groups[without_numbers(event.text)].append(event)
    by_priority = sorted(
        groups.values(), key=lambda group: (not isinstance(group[0], ExitEvent), not group[0].error)
    )
    shown = sorted(by_priority[:_ERRORS_MAX], key=lambda group: group[0].at)
    findings = list(map(_error_finding, shown))
    if len(groups) > len(shown):
        findings.append(Finding(f"and {len(groups) - len(shown):,} more"))
    return findings


def _error_finding(group: Sequence[ExitEvent | ProgramLogEvent]) -> Finding:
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
    return Finding(f"since {event.began:.3f} s  {_actor(event)}: {_call(event)}", event.advice)


def _call(event: TimelineEvent) -> str:
    if isinstance(event, ProgramCallEvent) and event.location:
        return f"{event.call}  [{event.location}]"
    assert isinstance(event, ProgramCallEvent | CallEvent | RpcEvent)
    return event.call


class _Wait(NamedTuple):
    first: TimelineEvent  # of the attempts of one thread, after which it has not got the lock
    since: float
    until: float
    attempts: int = 0


def _lock_waits(events: Sequence[TimelineEvent]) -> list[Finding]:
    """Return the longest wait for each lock that a thread has never got afterward, with its holder."""
    uses_by_lock: dict[ObjectId, list[TimelineEvent]] = defaultdict(list)
    for event in events:
        if event.lock_use is not None:
            uses_by_lock[event.lock_use.lock].append(event)
    findings = []
    for lock, lock_uses in uses_by_lock.items():
        lock_uses.sort(key=lambda use: _end_of(use, events[-1].at))
        waits = _waits_for(lock_uses, events[-1].at)
        wait = max(waits, key=lambda wait: wait.until - wait.since, default=None)
        if wait is None or wait.until - wait.since < _LOCK_WAIT_SECONDS:
            continue
        grant = _last_grant(lock_uses, wait.until, events[-1].at)
        # A thread that waits for its own lock with a timeout only sleeps until another one wakes it.
        is_sleep = (
            type(grant) is ProgramCallEvent and _actor(grant) == _actor(wait.first) and wait.attempts > 1
        )
        if grant is not None and not is_sleep:
            text = f"{wait.since:.3f} to {wait.until:.3f} s  {_actor(wait.first)}: {_call(wait.first)}"
            findings.append(Finding(text, _describe_holder(lock, grant, wait, events)))
    return findings[:_LOCKS_MAX]


def _state(use: TimelineEvent) -> LockState:
    assert use.lock_use is not None
    return use.lock_use.state


def _end_of(use: TimelineEvent, test_end: float) -> float:
    """Return when a call has returned, or when it has begun if another event has its end."""
    if isinstance(use, CallEvent | RpcEvent):
        return test_end if use.end is None else use.end
    assert isinstance(use, ProgramCallEvent)
    is_pending = _state(use) == LockState.AWAITED and not use.is_start
    return test_end if is_pending else max(use.at, use.last_at)


def _waits_for(uses: Sequence[TimelineEvent], test_end: float) -> Iterator[_Wait]:
    """Return the wait of each actor that has tried to take a lock and has not got it since."""
    waits: dict[str, _Wait] = {}  # by actor
    for use in uses:
        actor = _actor(use)
        if _state(use) == LockState.TAKEN:
            waits.pop(actor, None)
        elif _state(use) != LockState.RELEASED:
            # A thread that is blocked at the end of the run may never record the end of its call.
            is_start = isinstance(use, ProgramCallEvent) and use.is_start
            until = test_end if is_start else min(_end_of(use, test_end), test_end)
            since = use.began if isinstance(use, ProgramCallEvent) else use.at
            wait = waits.get(actor, _Wait(use, since, until))
            attempts = wait.attempts + (0 if is_start else getattr(use, "count", 1))
            waits[actor] = wait._replace(until=until, attempts=attempts)
    return iter(waits.values())


def _last_grant(uses: Sequence[TimelineEvent], until: float, test_end: float) -> TimelineEvent | None:
    """Return the call that has last taken a lock before ``until``, or None if its thread has released it."""
    taken = None
    for use in uses:
        if _end_of(use, test_end) >= until:
            break
        if _state(use) == LockState.TAKEN:
            taken = use
        elif _state(use) == LockState.RELEASED and taken is not None and _actor(use) == _actor(taken):
            taken = None
    return taken


def _describe_holder(
    lock: ObjectId, taken: TimelineEvent, wait: _Wait, events: Sequence[TimelineEvent]
) -> str:
    """Return which thread has last taken the lock, and any crash of its host before the wait ended."""
    taken_at = _end_of(taken, wait.until)
    name = lock.name if lock.name.startswith("the ") else f"the {lock}"
    location = f" [{taken.location}]" if isinstance(taken, ProgramCallEvent) and taken.location else ""
    text = f"{_actor(taken)} was the last to take {name}, at {taken_at:.3f}{location}."
    for event in events:
        if isinstance(event, CrashEvent) and event.host == taken.host and taken_at <= event.at <= wait.until:
            ending = "lost power" if event.is_power_cut else "was killed"
            return f"{text} {event.host} {ending} at {event.at:.3f}."
    return text
