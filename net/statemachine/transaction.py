"""One call of a state machine: the only place in a member where user code runs.

A call gets a new instance, which decodes the fields that it reads. When the method returns, they are encoded
again, and the rows that differ are its writes. The call changes nothing itself, so it can fail, be
interrupted or be abandoned at any point. ``Transaction.run`` returns only built-in values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from decimal import setcontext
from functools import lru_cache
from math import inf, isfinite
from typing import Any, get_origin

import msgspec

from tercet.core.rpc_errors import Status

from .arguments import encode_arguments
from .codec import StoredModels, check_models, check_round_trip, encode, field_names, fill_defaults, to_json
from .definition import Definition, Function
from .errors import Failure, InvalidCall, describe, unexpected
from .layout import (
    EVENT_BYTES_MAX,
    EVENTS,
    EVENTS_MAX,
    NEWEST_EVENTS,
    TIMERS,
    Rows,
    Time,
    Timer,
    Write,
    event_key,
    last_number,
    short_key,
)
from .models import has_models, reader
from .subscriptions import UNACKNOWLEDGED_MAX, slowest

__all__ = ["Outcome", "Scope", "Transaction", "event_readers"]

#: A command deletes at most this many more old events than it emits.
_BACKLOG_PER_CALL = 16


class Scope(msgspec.Struct, frozen=True):
    """The class, the rows and the time for the calls of one state machine."""

    definition: Definition
    rows: Rows
    time: Time
    writes_max: int = 0  # bytes that one call may write


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """The end of a call. After a ``failure``, it has neither a result nor writes."""

    result: bytes = b""  # JSON
    writes: Sequence[Write] = ()
    size: int = 0  # of the writes, in bytes
    timers: Mapping[str, Timer | None] | None = None  # those that the writes set or cancel
    failure: Failure | None = None
    trace: str = ""  # for the log, if the failure is unexpected


class Transaction(msgspec.Struct):
    """A call of ``function``. Without one, it serves an instance outside a cluster between its calls."""

    scope: Scope
    function: Function | None = None
    arguments: str = ""  # JSON
    attempt: str = ""  # see ``net.world.UserCall``
    has_read_time: bool = False
    stored_models: StoredModels = msgspec.field(default_factory=StoredModels)
    timers: dict[str, Timer | None] = {}  # None: cancelled
    events: list[tuple[str, bytes]] = []  # the name of the class, and the row without its number

    @property
    def name(self) -> str:
        """The name of the method, as in ``counter.add``."""
        return f"{self.scope.definition.name}.{self.function.name if self.function else 'upgrade'}"

    def run(self) -> Outcome:
        """Run the call. Never raises: any exception, also in formatting another one, becomes a failure.

        This replaces the ``decimal`` context of the thread or task.
        """
        setcontext(self.scope.definition.machine.__decimal_context__.copy())
        try:
            return self.execute()
        except BaseException as problem:
            try:
                method = self.function.function if self.function else self.scope.definition.machine.upgrade
                failure, trace = describe(problem, method)
            except BaseException:
                trace = f"{self.name} raised an exception that cannot be formatted"
                failure = unexpected(trace)
            return Outcome(failure=failure, trace=trace)

    def execute(self) -> Outcome:
        """Run the call, and propagate its exception."""
        assert self.function is not None
        machine = self._instance()
        result = self.function.call(machine, self._read_arguments(self.function), self.stored_models)
        return Outcome(result) if self.function.is_query else self.finish(result, machine.__dict__)

    def _read_arguments(self, function: Function) -> msgspec.Struct:
        return function.read(self.arguments)

    def _instance(self) -> Any:
        definition = self.scope.definition
        machine: Any = object.__new__(definition.machine)
        machine._transaction = self
        if definition.origins:
            definition.origins.clear()
        return machine

    # ---- fields

    def load(self, name: str) -> Any:
        """Return a new copy of a field."""
        definition, rows = self.scope.definition, self.scope.rows
        field = definition.scalars.get(name)
        if field is not None:
            data = rows[definition.name].get(field.row)
            try:
                value = field.codec.decode(field.default if data is None else data)
            except (TypeError, msgspec.ValidationError) as problem:
                raise TypeError(f"the stored field {field.codec.name} cannot be read: {problem}") from problem
            if field.codec.has_models and data is not None:
                self.stored_models.add(field.codec.decode, data)
            return value
        codec = definition.tables[name]
        return codec.open(rows[codec.group], self, stored_models=self.stored_models)

    def former_value(self, name: str) -> Any:
        """Implement ``StateMachine.former_value`` outside ``upgrade``."""
        raise TypeError(f"only upgrade can call self.former_value({name!r}): test it with world.deploy")

    def finish(
        self, result: bytes, fields: Mapping[str, Any], replaced: Collection[str] = (), owner: object = None
    ) -> Outcome:
        """Return the outcome of a command that has left these values in its instance.

        Args:
            replaced: Fields whose rows have another type. They are written completely.
            owner: What has opened the tables, if not this call.

        Raises:
            TypeError, ValueError, AttributeError: A value cannot be stored.
            InvalidCall: The writes are too large.
        """
        definition, rows = self.scope.definition, self.scope.rows
        writes: list[Write] = []
        for name, value in fields.items():
            if (field := definition.scalars.get(name)) is not None:
                stored = None if name in replaced else rows[definition.name].get(field.row)
                data = field.codec.encode(value, stored)
                if data != stored:
                    field.codec.check(value, data, self.stored_models)
                    writes.append((definition.name, field.row, data))
            elif (codec := definition.tables.get(name)) is None:
                raise AttributeError(
                    f"self.{name} is not a field: declare it in the class, {name}: ... = ..."
                )
            else:
                writes += codec.writes(value, owner or self, self.stored_models)
        timers = None
        if self.timers or self.events:
            timers = self.timers.copy()  # a thread that the method has started may still change them
            writes += self._effects(timers, self.events.copy())
        size = 0
        for _, key, row in writes:
            size += len(key or b"") + len(row or b"")
        if size > self.scope.writes_max > 0:
            raise self._too_large(writes, size)
        return Outcome(result, writes, size, timers)

    def _too_large(self, writes: list[Write], size: int) -> InvalidCall:
        sizes, machine = Counter[str](), self.scope.definition.name
        for group, key, row in writes:
            field = f"{group}.{(key or b'').decode()}" if group == machine else group
            sizes[field] += len(key or b"") + len(row or b"")
        field, largest = sizes.most_common(1)[0]
        return InvalidCall(
            Status.RESOURCE_EXHAUSTED,
            f"{self.name} writes {size:,} bytes, {largest:,} of them to {field}, but the limit is "
            f"{self.scope.writes_max:,} (--max-request-bytes). Only a tercet.Table is written item by "
            "item: keep large data in one, and change it in several commands",
        )

    # ---- the time, timers and events

    def now(self) -> float:
        """Implement ``StateMachine.now``."""
        self._require_command("now")
        self.has_read_time = True
        return self.scope.time.elapsed - self.scope.time.shift

    def _require_command(self, caller: str) -> None:
        if self.function is not None and self.function.is_query:
            raise TypeError(f"a query has no log entry, so it cannot call self.{caller}(): make it a command")

    def set_timer(
        self, name: str, delay: float, method: Any, args: Sequence[Any], named: Mapping[str, Any]
    ) -> None:
        """Implement ``StateMachine.set_timer``."""
        self._require_command("set_timer")
        _timer_key(name)
        if not (isfinite(delay) and 0 <= (seconds := float(delay)) < inf):
            raise ValueError(f"the delay of the timer {name!r} must be >= 0 seconds and finite, got {delay}")
        definition = self.scope.definition
        function = getattr(method, "__func__", None) or getattr(method, "function", None)
        found = definition.methods.get(getattr(function, "__name__", ""))
        if found is None or found.is_query:
            raise TypeError(
                f"the timer {name!r} needs a command of {definition.machine.__name__}: mark the "
                "method with @tercet.command and pass it without calling it, as in self.retry"
            )
        arguments = encode_arguments(found.function, args, named, is_stored=True)
        try:
            found.check_timer(name, arguments, self.stored_models)
        except InvalidCall as problem:
            raise TypeError(f"the timer {name!r} has invalid arguments: {problem}") from None
        due = self.scope.time.elapsed + seconds
        self.timers[name] = Timer(name, due, found.name, arguments, version=definition.schema.version)

    def cancel_timer(self, name: str) -> bool:
        """Implement ``StateMachine.cancel_timer``."""
        self._require_command("cancel_timer")
        is_stored = _timer_key(name) in self.scope.rows[self.scope.definition.name + TIMERS]
        was_set = self.timers[name] is not None if name in self.timers else is_stored
        self.timers[name] = None
        return was_set

    def emit(self, event: object) -> None:
        """Implement ``StateMachine.emit``."""
        self._require_command("emit")
        kind: Any = type(event)
        if field_names(event) is None:
            raise TypeError(
                f"an event must be an instance of a dataclass, a Struct or a Pydantic model, got {event!r}"
            )
        definition = self.scope.definition
        name = f"{kind.__name__}"
        declared = definition.events.get(name)
        if (get_origin(declared) or declared) is not type(event):
            raise TypeError(_undeclared_event(definition, kind))
        fill_defaults(event)
        data = to_json(event)
        if len(data) > EVENT_BYTES_MAX:
            raise ValueError(
                f"the event {name} has {len(data):,} bytes as JSON, more than {EVENT_BYTES_MAX:,}: "
                "store the data in a field and emit its key"
            )
        read, validate = event_readers(kind)
        check_round_trip(event, read(data), f"the event {name}")
        if validate is not None:
            check_models(event, data, validate, f"the event {name}", self.stored_models)
        self.events.append((name, encode((name, data.decode(), definition.schema.version))[1:]))

    def last_event(self) -> int:
        """Implement ``StateMachine.last_event``."""
        return last_number(self.scope.rows[self.scope.definition.name + EVENTS]) + len(self.events)

    def _effects(self, timers: Mapping[str, Timer | None], events: list[tuple[str, bytes]]) -> list[Write]:
        name = self.scope.definition.name
        writes: list[Write] = [
            (name + TIMERS, _timer_key(one), None if timer is None else encode(timer))
            for one, timer in timers.items()
        ]
        last = last_number(self.scope.rows[name + EVENTS])
        newest = {}
        for number, (kind, event) in enumerate(events, last + 1):
            newest[kind] = number
            writes.append((name + EVENTS, event_key(number), b"\x94" + encode(number) + event))
        if events and last + len(events) > EVENTS_MAX:
            expired = self._expired_events(last, len(events))
            writes += [(name + EVENTS, event_key(number), None) for number in expired]
        for kind, number in newest.items():
            writes.append((name + NEWEST_EVENTS, short_key(kind.encode()), encode(number)))
        return writes

    def _expired_events(self, last: int, count: int) -> range:
        """Return the numbers of the events to delete when ``count`` are emitted after the event ``last``."""
        name, rows = self.scope.definition.name, self.scope.rows
        first = last - len(rows[name + EVENTS]) + 1
        # After a subscription has caught up, its backlog is deleted over many commands.
        end = min(last + count - EVENTS_MAX + 1, first + count + _BACKLOG_PER_CALL)
        if (found := slowest(rows, name)) is not None:
            position, subscription = found
            if last + count - position > UNACKNOWLEDGED_MAX:
                raise InvalidCall(
                    Status.RESOURCE_EXHAUSTED,
                    f"{self.name} cannot emit events, because the subscription {subscription!r} has not "
                    f"acknowledged {last - position:,}, and the limit is {UNACKNOWLEDGED_MAX:,}: run its "
                    f"consumer, or run tercetctl machine unsubscribe {name} {subscription}",
                )
            end = min(end, position + 1)
        return range(first, end)


def _timer_key(name: object) -> bytes:
    if type(name) is not str:
        raise TypeError(f"the name of a timer must be a str, got {name!r}")
    return short_key(name.encode())


def _undeclared_event(definition: Definition, kind: type) -> str:
    machine = definition.machine.__name__
    if kind.__name__ in definition.events:
        return (
            f"{kind.__module__}.{kind.__qualname__} is not an event of {machine}, which has another class "
            "with that name: events are stored by name, so rename one of them"
        )
    listed = ", ".join([*definition.events, kind.__name__]) if definition.events else f"{kind.__name__},"
    return f"{kind.__name__} is not an event of {machine}: declare events = ({listed}) in the class"


@lru_cache(1024)
def event_readers(kind: type) -> tuple[Callable[[bytes], Any], Callable[[bytes], Any] | None]:
    """Return the reader of an event, and the one that validates if the event has models."""
    decoder = msgspec.json.Decoder
    return reader(decoder, kind), reader(decoder, kind, validate=True) if has_models(kind) else None
