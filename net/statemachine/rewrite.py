"""Rewrite the values that an earlier class wrote, in bounded batches between the calls.

A batch is user code, like a call, and its entry also holds the position after it. The next leader continues
there. A value is never converted twice, because its new stamp is in the same row. When a pass has left no old
value, the steps are removed from the active schema, and a class may then drop their conversions.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.core.group import Group

from .attempts import GIVEN_UP, Attempts, Suspect, code_identity, suspect
from .codec import encode
from .conversion import StampedCodec, convert_json, needs_conversion
from .definition import Definition, Function
from .errors import MESSAGE_CHARACTERS_MAX
from .layout import EVENT_BYTES_MAX, EVENTS, REWRITES, SCHEMAS, TIMERS, Event, PendingRows, Timer, Write
from .schema import Schema, Step
from .shape import TABLE
from .table_keys import decode_key
from .transaction import Outcome, Scope, Transaction, event_readers

__all__ = ["Position", "Rewriter", "TimerCall", "converted_events", "position_of", "rows_of"]

#: A batch ends after this many values, this many bytes, or about this many seconds.
VALUES_MAX: Final = 1000
_BYTES_MAX: Final = 128 << 10
_SECONDS: Final = 0.01
#: Values that need no conversion count this much less.
_SKIPPED_PER_VALUE: Final = 8
#: A leader counts the attempts of this many batches, which cover the lost entries of an earlier leader.
_COUNTED_BATCHES: Final = 16
#: After a pass in which conversions have failed, the next one starts after this many seconds.
RETRY_SECONDS: Final = 60.0


class Position(msgspec.Struct, frozen=True, array_like=True):
    """The progress of the rewrite of one field, of the events or of the timers."""

    next_key: bytes | None = b""  # None: the pass has ended, with failures
    visited: int = 0  # rows before ``next_key``
    failed: int = 0  # in this pass
    first_failed: tuple[bytes, int] = (b"", 0)  # its key, and the rows before it
    error: str = ""  # of the first failure
    is_retry: bool = False  # an earlier pass has ended, so nothing should wait for this one


def position_of(groups: Mapping[str, Group], machine: str, target: str) -> Position:
    """Return the progress of a key of ``Schema.stored``."""
    rows = groups.get(machine + REWRITES)
    data = None if rows is None else rows.get(target.encode())
    return Position() if data is None else msgspec.msgpack.decode(data, type=Position)


def rows_of(machine: str, schema: Schema, target: str) -> tuple[str, bytes | None]:
    """Return the group of a key of ``Schema.stored``, and the row if it is an ordinary field."""
    stored = schema.stored[target]
    if target[0] == "/":
        return machine + target, None
    return (f"{machine}.{stored.row}", None) if stored.shape.kind == TABLE else (machine, stored.row.encode())


def converted_events(
    groups: Mapping[str, Group], machine: str, events: list[Event]
) -> list[tuple[Event, str]]:
    """Return the events up to the first that waits for the rewrite, each with the error of its conversion."""
    row = (groups.get(SCHEMAS) or Group()).get(machine.encode())
    version, steps = (0, ()) if row is None else _event_steps(row)
    position, found = position_of(groups, machine, EVENTS), []
    for event in events:
        error = ""
        if steps and needs_conversion(steps, event.type, event.version):
            if not (position.is_retry or position.next_key is None):
                break
            error = f"event {event.number} of {machine} cannot be converted to version {version}"
            error += f"; the first failure is {position.error}"
        found.append((event, error))
    return found


@lru_cache(64)
def _event_steps(schema_row: bytes) -> tuple[int, tuple[Step, ...]]:
    schema = msgspec.msgpack.decode(schema_row, type=Schema)
    return schema.version, schema.stored[EVENTS].steps if EVENTS in schema.stored else ()


class Rewriter:
    """Schedules the batches of one state machine on one leader. Times are ``Time.elapsed``.

    Args:
        schemas: The active schemas in ``rows``. It is updated when a rewrite is complete.
    """

    def __init__(self, definition: Definition, rows: PendingRows, schemas: dict[str, Schema]) -> None:
        self._name = definition.name
        self._rows = rows
        self._schemas = schemas
        self._values = 16  # of the next batch
        self.paused_until = 0.0
        self._counted = _COUNTED_BATCHES
        self._suspect: Suspect | None = None  # of the last batch
        # When each target is due. A new leader may have a corrected conversion, so it retries immediately.
        # Events come first, because subscribers wait for them. A hidden field waits for a class that has it.
        self._due = {
            target: 0.0
            for target, stored in sorted(definition.active.stored.items())
            if stored.steps and (target[0] == "/" or target in definition.schema.fields)
        }

    def next_due(self) -> float | None:
        """Return when the next batch is due; None if no value needs one."""
        return max(min(self._due.values()), self.paused_until) if self._due else None

    def next_batch(self, scope: Scope, attempts: Attempts) -> tuple[Rewrite, Suspect | None]:
        """Return the batch that is due, and its suspect if it may have stopped an earlier leader."""
        target = min(self._due, key=self._due.__getitem__)
        position = position_of(self._rows, self._name, target)
        if position.next_key is None:
            position = Position(*position.first_failed, error=position.error, is_retry=True)
        one = None
        if self._counted > 0 and scope.definition.conversions:
            code = [code_identity(function) for function in scope.definition.conversions.values()]
            one = suspect(self._name, "rewrite", target, position.next_key, code, is_upgrade=True)
            if one != self._suspect and attempts.has(one):
                # A smaller batch could end before the value that stops a member, and restart the count.
                self._values = VALUES_MAX
        self._suspect = one
        return Rewrite(scope, target=target, position=position, values=self._values), one

    def give_up(self, batch: Rewrite) -> str:
        """Stop rewriting a target until a release changes the conversions. Return the error."""
        del self._due[batch.target]
        error = f"the next batch of {batch.target.lstrip('/')} {GIVEN_UP}: correct the conversions"
        position = replace(batch.position, error=error, is_retry=True)
        self._rows.write(self._name + REWRITES, batch.target.encode(), encode(position))
        return error

    def slow_down(self, until: float) -> None:
        """Continue with a single value at a later time, after a batch that has had no effect."""
        self._values, self.paused_until = 1, until

    def record(self, batch: Rewrite, outcome: Outcome, seconds: float) -> str:
        """Store the position after a batch. Return the error if it ends a pass with failures, or ""."""
        now, target = batch.scope.time.elapsed, batch.target
        self._counted -= 1
        if seconds < _SECONDS or seconds > 2 * _SECONDS:
            self._values = (
                min(VALUES_MAX, 2 * self._values) if seconds < _SECONDS else (self._values + 1) // 2
            )
        self.paused_until = now + max(2 * seconds, _SECONDS)  # calls get at least half of the time
        position = msgspec.msgpack.decode(outcome.result, type=Position)
        if position.next_key is not None or position.failed:
            self._rows.write(self._name + REWRITES, target.encode(), outcome.result)
            if position.next_key is not None:
                return ""
            self._due[target] = now + RETRY_SECONDS
            return f"{position.failed:,} stored values cannot be converted; the first is {position.error}"
        del self._due[target]
        stored = dict(self._schemas[self._name].stored)
        if target[0] == "/":
            del stored[target]
        else:
            stored[target] = replace(stored[target], steps=())
        schema = self._schemas[self._name] = replace(self._schemas[self._name], stored=stored)
        self._rows.write(SCHEMAS, self._name.encode(), encode(schema))
        self._rows.write(self._name + REWRITES, target.encode(), None)
        return ""


class Rewrite(Transaction):
    """One batch. Its result is the encoded ``Position`` after it."""

    target: str = ""
    position: Position = Position()
    values: int = 1

    @property
    def name(self) -> str:
        """The name of the batch in messages."""
        return f"{self.scope.definition.name}.convert"

    def execute(self) -> Outcome:
        """Convert the next values. One that fails stays as it is."""
        self.scope.definition.origins.clear()
        return self._visit(self._converter())

    def skip(self, reason: str) -> Outcome:
        """Return the outcome of a batch of one value that was interrupted. This runs no user code."""

        def fail(data: bytes) -> bytes | None:
            if self._is_current(data):
                return None
            raise TypeError(reason)

        return self._visit(fail)

    def _visit(self, convert: Callable[[bytes], bytes | None]) -> Outcome:
        definition, position = self.scope.definition, self.position
        group, row = rows_of(definition.name, definition.active, self.target)
        rows = self.scope.rows[group]
        scan = rows.scan(position.next_key) if row is None else rows.scan(row, row + b"\0")
        writes: list[Write] = []
        size, visited, attempts, next_key = 0, position.visited, 0, None
        for number, (key, data) in enumerate(scan):
            if attempts >= self.values or size >= _BYTES_MAX or number >= VALUES_MAX * _SKIPPED_PER_VALUE:
                next_key = key
                break
            try:
                converted = convert(data)
                if converted is not None and len(converted) > self.scope.writes_max > 0:
                    raise TypeError(f"it would have {len(converted):,} bytes, more than --max-request-bytes")
            except Exception as problem:
                attempts += 1
                position = replace(position, failed=position.failed + 1)
                if position.failed == 1:
                    text = f"{self._describe(key, data)}: {problem}".encode(errors="replace").decode()
                    position = replace(
                        position, first_failed=(key, visited), error=text[:MESSAGE_CHARACTERS_MAX]
                    )
            else:
                if converted is not None:
                    writes.append((group, key, converted))
                    size, attempts = size + len(key) + len(converted), attempts + 1
            visited += 1
        return Outcome(encode(replace(position, next_key=next_key, visited=visited)), writes, size)

    def _codec(self) -> StampedCodec:
        definition, name = self.scope.definition, self.target
        codec = definition.tables[name].value if name in definition.tables else definition.scalars[name].codec
        assert isinstance(codec, StampedCodec)
        return codec

    def _is_current(self, data: bytes) -> bool:
        if self.target[0] != "/":
            return self._codec().is_current(data)
        steps = self.scope.definition.active.stored[self.target].steps
        if self.target == EVENTS:
            event = _event(data)
            return not needs_conversion(steps, event.type, event.version)
        timer = _timer(data)
        return not needs_conversion(steps, timer.method, timer.version)

    def _converter(self) -> Callable[[bytes], bytes | None]:
        """Return a function that returns the new row, or None if the row is current."""
        if self.target[0] == "/":
            convert = self._convert_event if self.target == EVENTS else self._convert_timer
            return lambda data: None if self._is_current(data) else convert(data)
        codec = self._codec()
        return lambda data: None if codec.is_current(data) else codec.encode(codec.decode(data), data)

    def _convert_event(self, data: bytes) -> bytes:
        definition, event = self.scope.definition, _event(data)
        steps = definition.active.stored[EVENTS].steps
        text = convert_json(steps, definition.conversions, event.type, event.version, event.data)
        if len(text.encode()) > EVENT_BYTES_MAX:
            raise TypeError(f"it would have more than {EVENT_BYTES_MAX:,} bytes as JSON")
        read, _ = event_readers(definition.events[event.type])
        read(text.encode())  # the old form is about to be overwritten
        return encode(replace(event, data=text, version=definition.schema.version))

    def _convert_timer(self, data: bytes) -> bytes:
        definition, timer = self.scope.definition, _timer(data)
        arguments = _arguments(definition, timer)
        if timer.method in definition.methods:  # the old form is about to be overwritten
            definition.methods[timer.method].read_stored(arguments)
        return encode(replace(timer, arguments=arguments, version=definition.schema.version))

    def _describe(self, key: bytes, data: bytes) -> str:
        if self.target in (EVENTS, TIMERS):
            return f"event {_event(data).number}" if self.target == EVENTS else f"timer {_timer(data).name!r}"
        return (
            f"{self.target}[{decode_key(key)!r}]"
            if self.target in self.scope.definition.tables
            else self.target
        )


class TimerCall(Transaction):
    """The command of a due timer. The leader removes the timer's row after the call."""

    timer: Timer | None = None

    def _read_arguments(self, function: Function) -> msgspec.Struct:
        """Decode the arguments as a stored value. Convert them if the rewrite has not reached them yet."""
        assert self.timer is not None
        if TIMERS in self.scope.definition.active.stored:
            self.arguments = _arguments(self.scope.definition, self.timer)
        given = function.read_stored(self.arguments)
        if function.has_models:
            self.stored_models.add(function.read_stored, self.arguments)
        return given

    def cancel_timer(self, name: str) -> bool:
        """Implement ``StateMachine.cancel_timer``. The timer that is firing no longer counts as set."""
        assert self.timer is not None
        if name == self.timer.name:
            self.timers.setdefault(name, None)
        return super().cancel_timer(name)


def _arguments(definition: Definition, timer: Timer) -> str:
    steps = definition.active.stored[TIMERS].steps
    if not needs_conversion(steps, timer.method, timer.version):
        return timer.arguments
    return convert_json(steps, definition.conversions, timer.method, timer.version, timer.arguments)


_event: Final = msgspec.msgpack.Decoder(Event).decode
_timer: Final = msgspec.msgpack.Decoder(Timer).decode
