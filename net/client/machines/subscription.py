"""``Subscription``: the events of a state machine, from long polls."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import islice
from typing import Final, Self, TypeVar

import msgspec
import trio

from tercet.core.errors import Rejected, TercetError, Unavailable
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.connections.backoff import Backoff
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.calls.versions import describe_mismatch
from tercet.net.statemachine.classes.definition import Definition, definition_of
from tercet.net.statemachine.evolution.schema import event_label, last_version
from tercet.net.values.call_types import describe, reduced
from tercet.net.values.models import create_decoder
from tercet.net.values.shape import shape_of

from ..holding.severity import is_transient
from ..rpc.batches import BatchedIterator
from ..rpc.client import RpcClient
from .calls import with_known_attributes

#: A subscription decodes at most this many events in one step, because that can run the user's validators.
BATCH_EVENTS_MAX: Final = 1024

E = TypeVar("E")

EVENTS: Final = "/tercetpb.Machines/Events"

_DEFAULT_LOGGER: Final = logging.getLogger("tercet.subscription")
#: A campaign sets a silent one: a log record reads the time, which only ``tercet.simulate`` replaces.
LOGGER: Final = ContextVar("subscription_logger", default=_DEFAULT_LOGGER)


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
            return decode_event(with_known_attributes(event.data, shape))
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
