"""Fold events that say the same into one line, without hiding a change of state."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, TypeAlias

from ..timeline import (
    CallEvent,
    CommandEvent,
    DecisionEvent,
    EntryEvent,
    LogEvent,
    NoteEvent,
    RpcEvent,
    StepEvent,
    TimelineEvent,
)

__all__ = ["Fold", "fold_events", "pattern_of", "without_numbers"]

#: The events of one line, in time order: the same event on several members, or its repetitions on one host.
Fold: TypeAlias = list[TimelineEvent]

#: A member that does the same as another one, but later than this, gets a line of its own.
_TOGETHER_SECONDS: Final = 0.1
_ON_SEVERAL_MEMBERS: Final = (EntryEvent, StepEvent, DecisionEvent, LogEvent)
_REPEATABLE: Final = (RpcEvent, CallEvent, StepEvent, DecisionEvent, LogEvent, NoteEvent)
_NUMBER: Final = re.compile(r"\b[0-9a-f]*\d[0-9a-f.-]*")


def without_numbers(text: str) -> str:
    """Return a program's line with "#" for each number and hexadecimal ID, so that similar ones are equal."""
    return _NUMBER.sub("#", text)


def pattern_of(event: TimelineEvent) -> tuple[str, str]:
    """Return what similar events have in common: the type, and the text without the values of this run."""
    match event:
        case RpcEvent() | StepEvent() | DecisionEvent():
            pattern = event.pattern
        case EntryEvent():
            pattern = f"{event.stage} {event.command} {bool(event.result)}"
        case CommandEvent():
            pattern = f"{event.method} {bool(event.timer)} {event.has_failed} {event.is_applied}"
        case CommandEvent():
            pattern = f"{event.method} {event.has_failed} {event.is_applied}"
        case LogEvent():
            pattern = event.message
        case _:
            pattern = ""
    return type(event).__name__, pattern


def fold_events(events: Iterable[TimelineEvent]) -> list[Fold]:
    """Return the folds of events that are in time order, ordered by their first events.

    A repetition joins an earlier event only if no entry, fault or crash lies between them, and no event of
    the same host about the same objects that says something else.
    """
    folds: list[Fold] = []
    folds_by_text: dict[str, Fold] = {}
    repeatable_folds: dict[object, Fold] = {}
    for event in events:
        fold = folds_by_text.get(event.text) if isinstance(event, _ON_SEVERAL_MEMBERS) else None
        if fold is not None and _is_on_another_member(event, fold):
            fold.append(event)
            continue
        if not isinstance(event, _REPEATABLE) or event.is_suspect:
            repeatable_folds.clear()
        source = (type(event), event.host, event.objects)
        fold = repeatable_folds.get(source)
        if fold is not None and _repeats(event, fold):
            fold.append(event)
            continue
        fold = [event]
        folds.append(fold)
        folds_by_text[event.text] = fold
        if isinstance(event, _REPEATABLE) and not event.is_suspect:
            repeatable_folds[source] = fold
    return folds


def _is_on_another_member(event: TimelineEvent, fold: Fold) -> bool:
    hosts = [earlier.host for earlier in fold]
    is_repetition = len(set(hosts)) < len(hosts)
    return not is_repetition and event.host not in hosts and event.at - fold[0].at <= _TOGETHER_SECONDS


def _repeats(event: TimelineEvent, fold: Fold) -> bool:
    same_server = getattr(event, "server", "") == getattr(fold[0], "server", "")
    return same_server and all(other.host == event.host for other in fold[:2]) and event.text == fold[0].text
