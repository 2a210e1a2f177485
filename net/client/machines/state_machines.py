"""The client's interface to user-defined state machines: typed calls and event subscriptions."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import islice
from types import TracebackType
from typing import Any, Final, Self, TypeVar

import msgspec
import trio

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError, Unavailable
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.connections.backoff import Backoff
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.calls.requests import ATTEMPT_PREFIX
from tercet.net.statemachine.calls.subscriptions import check_name, pseudo_method_name
from tercet.net.statemachine.calls.versions import OldResult, describe_mismatch
from tercet.net.statemachine.classes.definition import Definition, definition_of
from tercet.net.statemachine.declare import Method
from tercet.net.statemachine.errors import NOT_ANNOUNCED, NOT_HELD, typed_error_of
from tercet.net.statemachine.evolution.conversion import Converter
from tercet.net.statemachine.evolution.schema import Migration, event_label, last_version
from tercet.net.values.arguments import (
    arguments_to_json,
    arguments_to_stable_json,
    encode_arguments,
    json_decoder_for,
)
from tercet.net.values.call_types import describe, reduced
from tercet.net.values.codec import to_json
from tercet.net.values.models import create_decoder
from tercet.net.values.names import misreading
from tercet.net.values.parts import has_non_finite
from tercet.net.values.shape import Shape, shape_of
from tercet.net.values.unknown_attributes import without_unknown_attributes

from ..holding.attempt import Attempt
from ..holding.conflict import Conflict
from ..holding.handle import LockHandle
from ..holding.lease import LeaseLost, check_ttl
from ..keys.observe import is_transient
from ..recipes.contenders import recipe_label
from ..recipes.mutex import WaitQueue
from ..rpc.batcher import Target
from ..rpc.batches import BatchedIterator
from ..rpc.client import RpcClient
from ..rpc.encoding import decode
from ..rpc.errors import SessionExpired, Unreachable, rpc_error
from .method_rejections import raise_for_method

#: A subscription decodes at most this many events in one step, because that can run the user's validators.
BATCH_EVENTS_MAX: Final = 1024

E = TypeVar("E")

EVENTS: Final = "/tercetpb.Machines/Events"
SUBSCRIPTION: Final = "/tercetpb.Machines/Subscription"
#: Once a member has asked for the types of a method, its calls describe them for this long.
_DESCRIBED_SECONDS: Final = 60  # Fixed: it is no timeout.
_ENDED_ATTEMPT_ADVICE: Final = (
    ": the job's attempt has ended. If the task itself has deleted its job, nothing retries its later steps."
    " Make this call before the command that deletes the job, or let that command add another job that makes"
    " it. If the call may be lost or late, pass held=tercet.UNFENCED"
)

_DEFAULT_LOGGER: Final = logging.getLogger("tercet.subscription")
#: A campaign sets a silent one: a log record reads the time, which only ``tercet.simulate`` replaces.
LOGGER: Final = ContextVar("subscription_logger", default=_DEFAULT_LOGGER)


async def call_machine(
    client: RpcClient,
    method: Method[..., Any] | str,
    args: Sequence[Any],
    named: Mapping[str, Any],
    *,
    held: LockHandle | None = None,
    idempotency_key: str | None = None,
    serializable: bool = False,
) -> Any:
    """Call a command or a query, and return its result. This implements ``Client.call``.

    Args:
        method: The method of a class, whose declared types encode the arguments and decode the result. Or its
            name as ``machine.method``, in which case the result consists of plain JSON values.
        args: The positional arguments.
        named: The keyword arguments.

    Raises:
        Unreachable: No majority has started with the class yet. The caller can retry.
    """
    if not isinstance(method, Method) and not (isinstance(method, str) and "." in method):
        from ..remote.method import RemoteMethod  # lazy: most programs make no call

        if isinstance(method, RemoteMethod):
            use = "stream" if method.is_stream else "call"
            raise TypeError(f"{method} is a remote method: write `db.at(key).{use}({method})`")
        raise TypeError(f"expected a command or query such as Counter.add, or its name, got {method!r}")
    if isinstance(held, Attempt):
        machine = method.machine if isinstance(method, Method) else method.partition(".")[0]
        if machine != held.machine:
            raise TypeError(
                f"the held of a job protects only commands of {held.machine}, not of {machine}: pass"
                " held=tercet.UNFENCED if the command may apply after a takeover"
            )
    options = None
    if held is not None or idempotency_key is not None or serializable:
        options = _options(held, idempotency_key, serializable)

    is_keyed = idempotency_key is not None
    if isinstance(method, Method):
        # The cluster compares the calls with one idempotency key, so their encoding must be stable.
        arguments = encode_arguments(method.function, args, named, sort_sets=is_keyed)
        send = partial(_send_typed, client, method, arguments, options)
    else:
        send = partial(_send_by_name, client, method, args, named, options, is_keyed=is_keyed)
    try:
        outcome = await (send() if held is None else held.fenced_call(send))
        needs_types = not isinstance(outcome, str) and outcome.cause == rpc.CallFailure.TYPES_NEEDED
        if needs_types and isinstance(method, Method):
            target, _ = _targets_of(method.owner, method.name)
            client.commands.described_until[target] = client.world.clock.monotonic() + _DESCRIBED_SECONDS
            outcome = await (send() if held is None else held.fenced_call(send))
    except RpcRejected as error:
        if error.code == Status.FAILED_PRECONDITION and NOT_ANNOUNCED in error.message:
            raise Unreachable(error.message) from error
        raise
    if isinstance(outcome, str):
        return _decode_result(method, outcome)

    if outcome.cause == rpc.CallFailure.OTHER_VERSION:
        raise Unavailable(outcome.message)
    if outcome.cause == rpc.CallFailure.OLD_RESULT and isinstance(method, Method):
        return _convert_result(method, msgspec.json.decode(outcome.exception, type=OldResult))
    if held is not None and outcome.cause == rpc.CallFailure.NOT_HELD:
        advice = _ENDED_ATTEMPT_ADVICE if isinstance(held, Attempt) else ""
        raise Conflict(f"{decode(held.key)!r} is no longer held at revision {held.revision}{advice}")
    # The class of an error that the method has raised may be found in the method's module.
    module = method.function.__module__ if isinstance(method, Method) else ""
    typed_error = typed_error_of(outcome, module)
    failure = typed_error or rpc_error(outcome.code, client.complete_advice(outcome.message))
    if outcome.code == Status.FAILED_PRECONDITION and outcome.cause == rpc.CallFailure.REJECTED:
        raise_for_method(failure)
    raise failure


def _send_typed(
    client: RpcClient, method: Method[..., Any], arguments: str, options: rpc.CallRequest | None
) -> Awaitable[str | rpc.CallFailure]:
    """Return the call with JSON ``arguments``, which gives JSON or a failure."""
    target, described_target = _targets_of(method.owner, method.name)
    described_until = client.commands.described_until
    if described_until and target in described_until:
        if client.world.clock.monotonic() < described_until[target]:
            target = described_target
        else:
            del described_until[target]
    if method.is_query:
        return client.commands.query(target, arguments, options)
    return client.commands.call(target, arguments, options)


@lru_cache(1024)
def _targets_of(machine: Any, method: str) -> tuple[Target, Target]:
    """Return a method with only the digest of its types, and also with their description."""
    definition = definition_of(machine)
    converted_at = last_version(definition.conversions_of.get(method, ()))
    types = definition.methods[method].types
    target = Target(definition.name, method, definition.schema.version, converted_at, types.digest)
    return target, target._replace(types=types.encoded)


def _send_by_name(
    client: RpcClient,
    name: str,
    args: Sequence[Any],
    named: Mapping[str, Any],
    options: rpc.CallRequest | None,
    *,
    is_keyed: bool,
) -> Awaitable[str | rpc.CallFailure]:
    """Like ``_send_typed``, for a ``name`` such as "counter.add" and arguments that are plain JSON values."""
    machine, _, method = name.partition(".")
    if args and named:
        raise TypeError(f"{name}: pass the arguments either all by name or all by position")
    encode = arguments_to_stable_json if is_keyed else arguments_to_json
    arguments = encode(named or args).decode()
    if "null" in arguments and has_non_finite(named or args):
        raise TypeError(
            f"{name}: JSON cannot hold NaN or infinity, and would send null: pass None or a number"
        )
    if options is not None and options.serializable:
        # The cluster rejects a command with this option, so a retry needs no session.
        return client.commands.query(Target(machine, method), arguments, options)
    # Without a key or a lock, the method may be a query. A batch would give that a needless log entry.
    return client.commands.call(Target(machine, method), arguments, options, batch=options is not None)


def _decode_result(method: Method[..., Any] | str, result_json: str) -> Any:
    """Return a result as the method's declared type, or as plain JSON values if ``method`` is a name."""
    if not isinstance(method, Method):
        return msgspec.json.decode(result_json)
    decode_result = json_decoder_for(method.function, "return")
    try:
        return decode_result(result_json)
    except msgspec.ValidationError:
        shape = definition_of(method.owner).methods[method.name].types.description.result
    try:
        return decode_result(_with_known_attributes(result_json, shape))
    except msgspec.ValidationError as problem:
        raise _unreadable_result(method, problem) from None


def _with_known_attributes(text: str, shape: Shape) -> bytes:
    """Return the JSON of a result or an event without the attributes that another release has added."""
    return to_json(without_unknown_attributes(msgspec.json.decode(text), shape))


def _convert_result(method: Method[..., Any], old: OldResult) -> Any:
    """Return a result of an earlier version as the method's declared type.

    Raises:
        SessionExpired: The caller's class has dropped a conversion that the result needs.
        OutcomeUnknown: A conversion has failed, or a part without one has another type.
    """
    definition = definition_of(method.owner)
    for version, name in old.conversions:
        if (version, name) not in definition.conversions_of.get(method.name, ()):
            raise SessionExpired(
                f"{method.machine}.{method.name} was applied under version {old.version}, but this program "
                f"lacks the conversion {name} to version {version}: read the state to learn its result"
            )
    shape = definition.shape(definition.methods[method.name].result_type)
    migration = Migration(definition.schema.version, shape.with_conversions_after(old.version))
    if reason := misreading("the result", old.shape, reduced(migration.shape)):
        raise _unreadable_result(method, reason)
    converter = Converter([migration], definition.conversions, is_json=True)
    try:
        result = converter.apply(old.version, msgspec.json.decode(old.result))
    except TypeError as problem:
        raise _unreadable_result(method, problem) from problem
    return _decode_result(method, msgspec.json.encode(result).decode())


def _unreadable_result(method: Method[..., Any], problem: object) -> TercetError:
    """Return the error for a result of another type: definite for a query, but not for a command."""
    name = f"{method.machine}.{method.name}"
    cause = f"does not have the type that this program declares: {problem}. It comes from another release"
    if method.is_query:
        return Rejected(f"the result of {name} {cause}")
    return OutcomeUnknown(f"{name} was applied, but its result {cause}")


def _options(held: LockHandle | None, idempotency_key: str | None, serializable: bool) -> rpc.CallRequest:
    """Validate the options of a call, and return them as fields to merge into its request."""
    if idempotency_key is not None and not isinstance(idempotency_key, str):
        raise TypeError(f"idempotency_key must be a str, got {idempotency_key!r}")
    if idempotency_key == "":
        raise ValueError("idempotency_key must not be empty; pass None for a call without a key")
    return rpc.CallRequest(
        held=None if held is None else _held(held),
        idempotency_key=idempotency_key or "",
        serializable=serializable,
    )


def _held(held: LockHandle) -> rpc.Held:
    key = ATTEMPT_PREFIX + held.field.encode() if isinstance(held, Attempt) else held.key
    return rpc.Held(key=key, create_revision=held.revision, lease=held.lease.id)


@lru_cache(1024)
def _describe_events(definition: Definition | None, classes: tuple[type, ...]) -> bytes:
    """Return ``EventsRequest.types``. A subscription by name has no ``definition``, and so no conversions."""
    shape = shape_of if definition is None else definition.shape
    return msgspec.msgpack.encode(describe({kind.__name__: shape(kind) for kind in classes}))


class EventsLost(Rejected):
    """A subscription cannot continue without a gap: its next event is no longer retained.

    This also happens after a restore, a recovery, an import or a deletion, which may have undone events.
    Read the state with a query that also returns ``self.last_event()``, and subscribe from that number.

    Example::

        try:
            raise tercet.EventsLost("shop", after=3, first=9, last=10_008)
        except tercet.EventsLost as gap:
            assert gap.first - 1 == 8  # the oldest value of ``since`` that still works

    Attributes:
        first: The number of the oldest retained event. If the position is that of an undone event, and newer
            events exist, the number of the first of those.
    """

    def __init__(
        self, machine: str, after: int, first: int, last: int, *, change: str = "", is_undone: bool = False
    ) -> None:
        if change:
            cause = f"{change}, so {machine} may number its events differently"
        elif is_undone:
            cause = f"{machine} has no event {after}: its state was restored, imported or deleted"
        elif after < first:
            cause = f"events {after + 1} to {first - 1} of {machine} are no longer retained"
        else:
            cause = f"{machine} has only {last} events, not {after}: its state was restored or deleted"
        super().__init__(f"{cause}; query the state and self.last_event(), and subscribe from that number")
        self.first = first


class Subscription(BatchedIterator[tuple[int, E]]):
    """An async iterator of ``(number, event)``: each event of a state machine once, in order.

    ``Client.subscribe`` returns one. It resumes by itself after a lost connection or a leader change, and
    waits while the cluster is unreachable. To resume in another process, save ``position`` and pass it
    as ``since``. Without ``since``, it starts when ``async with`` is entered, or else at the first iteration.
    It holds no resources, and a cancelled iteration loses nothing.

    Restores and imports:
        A restore, a forced recovery, or the import or deletion of a state machine can undo events. A running
        subscription then raises ``EventsLost``, and so does a new one whose ``since`` is an undone event.
        Any other ``since`` continues without a loss.

        The remaining events keep their numbers, and new events skip the numbers of the undone ones. A restore
        does so only if it also raises the revision; see docs/backup.md. An import skips only the numbers
        that a state machine of that name has used in this cluster. So discard saved positions after you
        import into another cluster, or import an unrelated state.

    Example::

        from dataclasses import dataclass

        @dataclass
        class Sold:
            item: str

        class Shop(tercet.StateMachine):
            @tercet.command
            def buy(self, item: str) -> None:
                self.emit(Sold(item))

        async with tercet.member("n1", data_dir="n1.data", machines=[Shop]) as db:
            async with db.subscribe(Shop, Sold) as sales:
                await db.call(Shop.buy, "tea")
                assert await anext(sales) == (1, Sold("tea"))
    """

    _can_be_lost = False  # for the asyncio bridge

    def __init__(
        self,
        client: RpcClient,
        machine: type[StateMachine] | str,
        types: Sequence[type[E]],
        since: int | None,
    ) -> None:
        """Validate the arguments of ``Client.subscribe``. Raises ``TypeError`` or ``ValueError``."""
        if not all(isinstance(kind, type) for kind in types):
            raise TypeError(f"expected event classes, as in db.subscribe(Shop, Sold, since=0), got {types!r}")
        is_machine_class = isinstance(machine, type) and issubclass(machine, StateMachine)
        if not isinstance(machine, str) and not is_machine_class:
            raise TypeError(f"expected a subclass of tercet.StateMachine or its name, got {machine!r}")
        if since is not None and not 0 <= since < 1 << 64:
            raise ValueError(f"since must be the number of an event, or 0 for all events, got {since}")
        super().__init__()
        self._client = client
        self._machine = machine if isinstance(machine, str) else machine.machine_name
        self._definition = None if isinstance(machine, str) else definition_of(machine)
        self._has_warned = False  # that it waits for its version
        self._decoders = {kind.__name__: create_decoder(msgspec.json.Decoder, kind) for kind in types}
        self._classes: dict[str, type] = {kind.__name__: kind for kind in types}
        self._types = _describe_events(self._definition, tuple(self._classes.values()))
        self._version = 0 if self._definition is None else self._definition.schema.version
        self._after = since  # the number of the last event that was fetched
        self._restores = client.restores  # identifies the incarnation whose numbers these are
        self._generation = 0  # of the state machine whose numbers these are; 0: unknown
        self._fetched: deque[tuple[int, rpc.MachineEvent]] = deque()  # not yet decoded into the batch
        self._numbers = [0]  # of the last event that was delivered before the batch, and of the whole batch

    @property
    def position(self) -> int | None:
        """The number up to which all events have been delivered or skipped; None before the start is fixed.

        Unlike the last delivered number, it advances over the events of other classes.
        """
        # An event moves from the cluster to ``_fetched`` and then to the batch. Another thread that reads
        # them in this order cannot miss it.
        position = self._after
        for undelivered in (self._fetched, self._batch):
            with suppress(IndexError):
                position = undelivered[0][0] - 1
        return position

    @property
    def _delivered(self) -> int:
        """On Trio: the number of the last delivered event."""
        return self._numbers[-1 - len(self._batch)]

    async def __aenter__(self) -> Self:
        """Fix the starting point. Raises ``TercetError`` if there is no response within the timeout."""
        await trio.lowlevel.checkpoint()
        if self._after is None:
            await self._fetch()
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[int, E]:
        """Return the next event and its number.

        If this program converts the event's class to a version that is not active yet, this waits for that
        version, and logs one warning to ``tercet.subscription``.

        Raises:
            EventsLost: The next event is no longer retained, the client has followed a restore or a
                recovery, or the state machine was imported or deleted.
            Rejected: The state machine is unknown, the user may not read its events, or the next event
                cannot be converted or decoded. Or a version after this program's has converted its class.
                The position then stays before that event.
            LeaseLost, Conflict: The consumer of a named subscription has lost its turn.
        """
        return await self._next_item()

    def _is_ready(self) -> bool:
        return bool(self._batch) and not self._has_moved()

    async def _refill(self) -> None:
        backoff = Backoff(self._client.world)
        if self._has_moved():  # the restore may have undone the events that were fetched
            self._drop_undelivered()
        while not self._fetched:
            try:
                await self._fetch()
            except TercetError as error:
                if not is_transient(error):
                    raise
                await backoff.sleep()
            else:
                backoff.reset()
        self._decode_batch()

    def _decode_batch(self) -> None:
        """Move fetched events into the empty batch. It ends before an event whose step has to raise."""
        decoded: list[tuple[int, E]] = []
        try:
            for number, event in islice(self._fetched, BATCH_EVENTS_MAX):
                decoded.append((number, self._decode(number, event)))
        except Exception:
            if not decoded:
                if self._fetched[0][1].error:
                    self._drop_undelivered()  # fetch it again, because a corrected class may convert it
                raise
        self._numbers = [self._delivered, *[number for number, _ in decoded]]
        self._batch.extend(decoded)
        for _ in decoded:
            self._fetched.popleft()

    def _decode(self, number: int, event: rpc.MachineEvent) -> E:
        if event.error:
            raise Rejected(event.error)
        decode_event: Callable[[str | bytes], E] = self._decoders[event.type]
        try:
            return decode_event(event.data)
        except msgspec.ValidationError:
            shape = reduced(shape_of(self._classes[event.type]))
        try:
            return decode_event(_with_known_attributes(event.data, shape))
        except msgspec.ValidationError as problem:
            raise Rejected(
                f"event {number} of {self._machine} is not a valid {event.type}: {problem}. Subscribe with "
                "the class of the active version, which needs @tercet.convert for older events"
            ) from None

    def _drop_undelivered(self) -> None:
        """Forget the events that were fetched and not delivered. The position stays before them."""
        self._after = self.position
        self._numbers = [self._delivered]
        self._fetched.clear()
        self._batch.clear()

    async def _fetch(self) -> None:
        """Long-poll for the events after ``_after``, and queue those of the subscribed classes.

        If the start is not fixed yet, fix it at the newest event. Raise ``EventsLost`` if an event would be
        missing. The client's subscribers at one position share a request.
        """
        after = self._after
        if after is None:
            response = await self._poll_start()
            after = response.last
        elif self._has_moved():
            response = await self._poll(None)  # only for the error, so without waiting for an event
        else:
            response = await self._client.connector.share(
                (EVENTS, self._machine, after, self._types, self._version), partial(self._poll, after)
            )
        if self._has_moved():
            change = "the cluster was restored or recovered"
            raise EventsLost(self._machine, after, response.first, response.last, change=change)
        self._check_generation(after, response)
        after = self._resume_position(after, response)
        for number, event in enumerate(response.events, after + 1):
            if event.type not in self._decoders:
                continue
            if error := self._version_error(number, event, response.version):
                self._after = number - 1
                if self._fetched:
                    return  # the events before it are delivered first
                if isinstance(error, Unavailable) and not self._has_warned:
                    self._has_warned = True
                    LOGGER.get().warning("a subscription waits: %s", str(error))
                raise error
            self._fetched.append((number, event))
        self._after = after + len(response.events)

    def _resume_position(self, after: int, response: rpc.EventsResponse) -> int:
        """Return the number before the next event. Raise ``EventsLost`` if ``after`` leads to none."""
        if response.skipped:
            # The numbers have jumped, as after a restore. Only the event before the jump leads across it.
            if after + response.skipped + 1 != response.first:
                raise EventsLost(self._machine, after, response.first, response.last, is_undone=True)
            return response.first - 1
        # The next event must be retained, or be the next one to be emitted.
        if not response.first <= after + 1 <= response.last + 1:
            raise EventsLost(self._machine, after, response.first, response.last)
        return after

    def _check_generation(self, after: int, response: rpc.EventsResponse) -> None:
        """Raise ``EventsLost`` if the position is one in a state that has been replaced."""
        if after and self._generation not in (0, response.generation):
            change = "the state was imported or deleted"
            raise EventsLost(self._machine, after, response.first, response.last, change=change)
        self._generation = response.generation

    def _has_moved(self) -> bool:
        """Return whether the client has followed another incarnation than that of the position."""
        return self._restores != self._client.restores

    async def _poll_start(self) -> rpc.EventsResponse:
        """Request the number of the newest event, until it is clear which incarnation has responded."""
        while True:
            self._restores = self._client.restores
            # A request in flight may precede a command that has returned, so the start is not shared.
            response = await self._poll(None)
            if not self._has_moved():
                return response

    def _version_error(self, number: int, event: rpc.MachineEvent, active_version: int) -> Rejected | None:
        """Return the error if an event would cross a conversion; None if it can be delivered.

        The active version only rises, so the error is transient (``Unavailable``) for a newer subscriber.
        """
        own = self._definition
        if own is None or active_version in (0, own.schema.version):
            return None
        own_conversions = own.conversions_of.get(event_label(event.type), ())
        converted_at = max(event.converted_at, last_version(own_conversions))
        if converted_at <= min(own.schema.version, active_version):
            return None
        text = (
            f"event {number} of {self._machine} has the class {event.type}, which version {converted_at} "
            f"converts. {describe_mismatch(own.schema.version, active_version)}"
        )
        return Unavailable(text) if own.schema.version > active_version else Rejected(text)

    async def _poll(self, after: int | None) -> rpc.EventsResponse:
        # Wait for half of the timeout, but at most 10 s.
        # Fixed: the server's limit of a long poll, which the caller repeats.
        wait_ms = min(int(self._client.request_timeout * 500), 10_000)
        request = rpc.EventsRequest(
            machine=self._machine,
            after=after or 0,
            only_last=after is None,
            wait_ms=wait_ms,
            types=self._types,
            version=self._version,
        )
        return await self._client.call(EVENTS, request, rpc.EventsResponse.FromString, idempotent=True)


class NamedSubscription(Subscription[E]):
    """A subscription whose position the cluster stores. It has one consumer at a time.

    ``Client.subscribe`` returns one for a ``name``. Entering ``async with`` waits for this consumer's turn.
    Like a lock, it raises ``LeaseLost`` if it loses its turn. The next consumer gets every event that was not
    acknowledged, so each is delivered at least once.

    Example::

        from dataclasses import dataclass

        @dataclass
        class Sold:
            item: str

        class Shop(tercet.StateMachine):
            @tercet.command
            def buy(self, item: str) -> None:
                self.emit(Sold(item))

        async with tercet.member("n1", data_dir="n1.data", machines=[Shop]) as db:
            await db.call(Shop.buy, "tea")
            async with db.subscribe(Shop, Sold, name="receipts") as sales:
                number, sale = await anext(sales)
                print("sending a receipt for", sale.item)
                await sales.acknowledge(number)
    """

    _can_be_lost = True  # for the asyncio bridge

    def __init__(
        self,
        client: RpcClient,
        machine: type[StateMachine] | str,
        types: Sequence[type[E]],
        since: int | None,
        name: str,
        ttl: int,
    ) -> None:
        """Validate the arguments. The position stays unknown until this consumer has its turn."""
        super().__init__(client, machine, types, since)
        check_name(name)
        check_ttl(ttl)
        self._name = name
        self._since = since
        self._ttl = ttl
        self._after = None
        self._held: LockHandle | None = None  # of the current turn, or of the last one if that was lost
        self._turn: AbstractAsyncContextManager[None] | None = None
        self._acknowledged = 0

    async def __aenter__(self) -> Self:
        """Wait until no other consumer is active, and continue at the stored position.

        Raises:
            EventsLost: A new subscription cannot start at ``since``.
            Rejected: The state machine is unknown, or a permission is missing.
        """
        if self._turn is not None:
            raise RuntimeError("this subscription is already open: call db.subscribe for another consumer")
        self._turn = self._take_turn()
        try:
            await self._turn.__aenter__()
        except BaseException:
            self._turn = None
            raise
        return self

    async def __aexit__(  # type: ignore[override]
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        turn = self._turn
        self._turn = None
        assert turn is not None
        await turn.__aexit__(kind, error, trace)

    @asynccontextmanager
    async def _take_turn(self) -> AsyncIterator[None]:
        """Hold the subscription's lock during the body, and start at the position that the cluster stores."""
        await self._check_types()
        lock = WaitQueue(
            self._client, f"machine/{self._machine}/{pseudo_method_name(self._name)}", recipe=None
        )
        async with lock.hold(recipe_label(self._client.world, "lock"), self._ttl, None) as held:
            self._held = held
            self._restores = self._client.restores  # the position is restored together with the events
            self._generation = 0
            try:
                position = await self._open()
                self._after = self._acknowledged = position
                self._numbers = [position]
                yield
            finally:
                if not held.lost:
                    self._held = None
                self._drop_undelivered()

    async def _open(self) -> int:
        """Become the consumer of the subscription, create it if necessary, and return its position."""
        since = self._since
        try:
            return await self._change_subscription(rpc.SubscriptionRequest.OPEN, since)
        except Conflict as error:
            raise LeaseLost(str(error)) from error
        except RpcRejected as error:
            if since is not None and error.code == Status.OUT_OF_RANGE:
                self._resume_position(since, await self._poll(since))  # raises ``EventsLost`` with the cause
            raise

    async def _check_types(self) -> None:
        """Raise ``Rejected`` if this consumer could misread an event, so that it takes no other's turn."""
        try:
            await self._poll(None)
        except TercetError as error:  # the following requests wait for any other cause, or report it
            if isinstance(error, RpcRejected) and error.code == Status.INVALID_ARGUMENT:
                raise

    def _is_ready(self) -> bool:
        held = self._held
        has_turn = held is not None and self._turn is not None and not held.lost
        return has_turn and super()._is_ready()

    async def _refill(self) -> None:
        self._require_turn().check()
        await super()._refill()

    async def acknowledge(self, number: int) -> None:
        """Record that the events up to ``number`` are processed, so that no consumer gets them again.

        It waits while the cluster is unreachable, until the consumer loses its turn. If tasks share the
        subscription, this also covers the earlier events that other tasks are still processing.

        Args:
            number: The number of a delivered event.

        Raises:
            Conflict: This consumer has lost its turn, or the state machine was imported. The next consumer
                may get these events again.
            Rejected: The subscription was removed.
            ValueError: That event has not been delivered.
        """
        self._require_turn()
        if not 0 <= number <= self._delivered:
            raise ValueError(
                f"cannot acknowledge event {number}: the last delivered one is {self._delivered}"
            )
        self._acknowledged = await self._change_subscription(rpc.SubscriptionRequest.ACKNOWLEDGE, number)

    async def _fetch(self) -> None:
        """Acknowledge the skipped events if all delivered ones are acknowledged, and then fetch more."""
        # Events of other classes are never delivered, and would otherwise count as a backlog forever.
        are_delivered_acknowledged = self._delivered <= self._acknowledged
        has_skipped_events = self._acknowledged < (self._after or 0)
        if are_delivered_acknowledged and has_skipped_events:
            self._acknowledged = await self._change_subscription(
                rpc.SubscriptionRequest.ACKNOWLEDGE, self._after
            )
        await super()._fetch()

    def _require_turn(self) -> LockHandle:
        """Return the subscription's lock. Raise ``LeaseLost`` or ``RuntimeError`` outside a turn."""
        if self._held is None:
            raise RuntimeError("use a named subscription inside `async with db.subscribe(...) as events:`")
        if self._turn is None:  # with a bridge, the body can make a call before it learns of the loss
            raise LeaseLost(f"this consumer of {self._name!r} has lost its turn")
        return self._held

    async def _change_subscription(
        self, action: rpc.SubscriptionRequest.Action.ValueType, position: int | None
    ) -> int:
        """Change the subscription, and return its stored position.

        Transient errors are retried until the lock is lost, which raises ``LeaseLost``. Raise ``Conflict`` if
        the cluster reports that this consumer has lost its turn. The ``position`` None stands for the start
        of the retained events.
        """
        held = self._require_turn()
        read = rpc.SubscriptionResponse.FromString
        request = rpc.SubscriptionRequest(
            machine=self._machine,
            name=self._name,
            action=action,
            held=_held(held),
            position=position or 0,
            from_oldest=position is None,
        )
        backoff = Backoff(self._client.world)
        while True:
            try:
                return (await self._client.call(SUBSCRIPTION, request, read, idempotent=True)).position
            except TercetError as error:
                if isinstance(error, RpcRejected) and error.message == NOT_HELD.message:
                    raise Conflict(f"this consumer of {self._name!r} has lost its turn") from None
                if not is_transient(error) and NOT_ANNOUNCED not in str(error):
                    raise
            held.check()
            await backoff.sleep()
