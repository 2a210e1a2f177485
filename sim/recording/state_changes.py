"""Record the changes of the state that programs have exposed, in the run for a report.

The state is read only at the end of a step. A change is listed before the sends of its step, because a node
reads a message, changes its state, and then responds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final

from ..common.characters import printable, readable
from ..protocols.exchange import abbreviate
from ..world.host import Process
from .causes import Receipt, message_of
from .timeline import StateChange, StateEvent
from .traffic import Moment

_CHANGES_MAX: Final = 50  # of one step
_SHORT_LIST_ITEMS: Final = 8  # a longer list is compared item by item
_CHANGE_CHARS: Final = 120
_FIELD_CHARS: Final = 1000
_ABSENT: Final = object()


class StateLog:
    """The changes of one run. It implements ``StateRecorder``.

    Args:
        moment: Returns the present moment.
        receipt: Returns the read because of which the caller runs, or None.
    """

    def __init__(self, moment: Callable[[], Moment], receipt: Callable[[], Receipt | None]) -> None:
        self._moment = moment
        self._receipt = receipt
        self._fields: dict[Process, dict[Any, Any]] = {}
        #: By host and name, the last state of each program that has ended and has had no state since.
        self._before_restart: dict[tuple[str, str], dict[Any, Any]] = {}
        #: When and why the state of a process has changed, if the next reading shows that it has.
        self._pending: dict[Process, tuple[Moment, Receipt | None]] = {}
        self._changes: list[tuple[Moment, Receipt | None, StateEvent]] = []

    def on_action(self, process: Process) -> None:
        """Note that the process is about to send, or has ended a step."""
        if process not in self._pending:
            self._pending[process] = (self._moment(), self._receipt())

    def on_read(self, process: Process) -> None:
        """Note that the process has read, so that a change is never listed before its cause."""
        self._pending.pop(process, None)

    def on_state(self, process: Process, fields: dict[Any, Any] | None) -> None:
        """Record the present state of the process, which may be the same. None means that it has ended."""
        pending = self._pending.pop(process, None)
        is_first = process not in self._fields
        old = self._fields.pop(process, {})
        new = fields or {}
        program = (process.host.name, process.name)
        before_restart: dict[Any, Any] = {}
        if fields is not None:
            self._fields[process] = fields
            if is_first:
                before_restart = self._before_restart.pop(program, {})
        elif not is_first:
            self._before_restart[program] = old
        if new == old and not before_restart:
            return
        moment, receipt = pending if pending and fields is not None else (self._moment(), None)
        changes = _changes(before_restart or old, new) or _changes(old, new)
        names = _changed_names(old, new)
        event = StateEvent(
            at=moment.at,
            host=process.host.name,
            fields={printable(str(name)): _text(new.get(name, _ABSENT), _FIELD_CHARS) for name in names},
            changes=() if fields is None else changes,
            is_first=is_first,
            is_restart=bool(before_restart),
        )
        self._changes.append((moment, receipt, event))

    def events(self) -> Iterator[tuple[Moment, StateEvent]]:
        """Yield the changes after the run, once ``MessageLog.events`` has numbered the receipts."""
        for moment, receipt, event in self._changes:
            event.cause = message_of(receipt)
            yield moment, event


def _changed_names(old: dict[Any, Any], new: dict[Any, Any]) -> list[Any]:
    return [name for name in old | new if old.get(name, _ABSENT) != new.get(name, _ABSENT)]


def _changes(old: dict[Any, Any], new: dict[Any, Any]) -> tuple[StateChange, ...]:
    changes = (
        change
        for name in _changed_names(old, new)
        for change in _differences(str(name), old.get(name, _ABSENT), new.get(name, _ABSENT))
    )
    return tuple(islice(changes, _CHANGES_MAX))


def _differences(path: str, old: Any, new: Any) -> Iterator[StateChange]:
    """Yield the smallest parts that differ, with paths such as "votes[7]"."""
    if old == new:
        return
    if isinstance(old, SimpleNamespace) and isinstance(new, SimpleNamespace):
        for name in vars(old) | vars(new):
            old_part = vars(old).get(name, _ABSENT)
            new_part = vars(new).get(name, _ABSENT)
            yield from _differences(f"{path}.{name}", old_part, new_part)
    elif isinstance(old, dict) and isinstance(new, dict):
        for key in _changed_names(old, new):
            key_path = f"{path}[{readable(repr(key))}]"
            yield from _differences(key_path, old.get(key, _ABSENT), new.get(key, _ABSENT))
    elif isinstance(old, list) and isinstance(new, list) and max(len(old), len(new)) > _SHORT_LIST_ITEMS:
        yield from _differences(path, dict(enumerate(old)), dict(enumerate(new)))
    else:
        yield StateChange(printable(path), _text(old, _CHANGE_CHARS), _text(new, _CHANGE_CHARS))


def _text(value: object, limit: int) -> str | None:
    if value is _ABSENT:
        return None
    if isinstance(value, set | frozenset):  # its own order depends on the hash seed
        text = f"{{{', '.join(sorted(map(repr, value)))}}}"
    elif isinstance(value, Enum):
        text = str(value.name)
    else:
        text = repr(round(value, 6) if type(value) is float else value)
    return abbreviate(readable(text), limit)
