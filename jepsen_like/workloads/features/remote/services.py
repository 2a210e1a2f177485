"""The served classes, and the calls of one process. An ``Order`` tells a method what to do."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Final, Literal, NamedTuple, TypeAlias, TypeVar

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.net.client.client import Client
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.remote.method import remote
from tercet.net.client.remote.target import Stream
from tercet.net.common.tasks import in_background
from tercet.net.world import Clock

from ..base import FeatureClient
from .ledger import CHILD_TASK, SILENCE_SECONDS, CallRecord, Declined, Ledger, Process

T = TypeVar("T")

Action: TypeAlias = Literal["echo", "decline", "fail", "write", "wait", "stream", "follow"]

_CLEANUP_SECONDS: Final = 0.1  # of a task that only a cancellation ends
_POLL_SECONDS: Final = 0.02
_STREAM_ORDER: Final = "stream order"


class Broken(Exception):
    """The unexpected exception of a method."""


class Destination(NamedTuple):
    """A key of a ``Hub``, or of a ``Room``."""

    key: str
    is_hub: bool = False


class Order(msgspec.Struct, frozen=True):
    """The argument of every method.

    Attributes:
        action: "wait" and "follow" run until they are cancelled. "stream" and "follow" are for generators.
        items: The number that a generator yields.
        via: The key of a ``Room`` that carries out the action, in a nested call; "" for none.
    """

    number: int
    action: Action
    payload: bytes = b""
    items: int = 0
    via: str = ""


class Reply(msgspec.Struct, frozen=True):
    """A result, or the item at ``index``. It has the number and the payload of its order."""

    number: int
    index: int
    payload: bytes


class Hub:
    """Served without a key."""

    def __init__(self, party: Party) -> None:
        self._party = party

    @remote
    async def perform(self, order: Order) -> Reply:
        return await self._party.perform(order, None)

    @remote
    async def produce(self, order: Order) -> AsyncIterator[Reply]:
        async with self._party.running(order):
            for index in range(order.items):
                yield Reply(order.number, index, order.payload)
            if order.action == "follow":
                await trio.sleep_forever()


class Room:
    """Served with a key. ``write`` makes a write with the handle that it gets."""

    def __init__(self, party: Party, write: Callable[[LockHandle], Awaitable[object]]) -> None:
        self._party = party
        self._write = write

    @remote
    async def perform(self, held: LockHandle, order: Order) -> Reply:
        return await self._party.perform(order, partial(self._write, held))

    @remote
    async def produce(self, order: Order) -> AsyncIterator[Reply]:
        async with self._party.running(order):
            for index in range(order.items):
                yield Reply(order.number, index, order.payload)
                await self._party.clock.sleep(_POLL_SECONDS)  # unlike a hub, it fills no batch
            if order.action == "follow":
                await trio.sleep_forever()


class Party:
    """Both ends of the calls of one process. The methods that make calls raise their errors."""

    def __init__(self, feature: FeatureClient, ledger: Ledger, name: str, db: Client, clock: Clock) -> None:
        self.process = Process(name)
        self.clock = clock
        self._feature = feature
        self._ledger = ledger
        self._db = db

    # -- the callee -------------------------------------------------------------------------------

    @asynccontextmanager
    async def running(self, order: Order) -> AsyncIterator[CallRecord]:
        """Record the body as the task of a call."""
        record = self._ledger.start_task(order.number, self.process)
        self.process.tasks.append(record)
        try:
            yield record
            record.ending = "returned"
        except Exception:
            record.ending = record.ending or "raised"
            raise
        finally:
            self.process.tasks.remove(record)
            try:
                if order.action in ("wait", "follow"):
                    with trio.CancelScope(shield=True):
                        await self.clock.sleep(_CLEANUP_SECONDS)
            finally:
                record.is_running = False

    async def perform(self, order: Order, write: Callable[[], Awaitable[object]] | None) -> Reply:
        """Carry out an order. The errors of a nested call and of a write escape."""
        async with self.running(order) as record:
            if order.via:
                record.has_nested_call = True
                await self.call(Destination(order.via), order.action, len(order.payload))
            elif order.action == "decline":
                record.ending = "declined"
                raise Declined("the workload lets this method decline")
            elif order.action == "fail":
                raise Broken("the workload lets this method fail")
            elif order.action == "write" and write is not None:
                await write()
            elif order.action == "wait":
                await trio.sleep_forever()
        return Reply(order.number, 0, order.payload)

    # -- the caller -------------------------------------------------------------------------------

    def _prepare(
        self, to: Destination, action: Action, size: int = 0, items: int = 0, via: str = ""
    ) -> tuple[CallRecord, Order]:
        record = self._ledger.new_call(self.process, action, f"{to.key} and on to {via}" if via else to.key)
        payload = Random(record.number).randbytes(size) if size else b""
        return record, Order(record.number, action, payload, items, via)

    async def _record(self, record: CallRecord, order: Order, send: Callable[[], Awaitable[T]]) -> T:
        """Add a call, or the entry of a stream, to the history."""

        async def act() -> T:
            record.invoked = self._feature.recorder.latest
            return await send()

        return await self._feature.observe(order.action, act, value=record.what)

    async def call(self, to: Destination, action: Action, size: int = 0, via: str = "") -> Process:
        """Make a call with a payload of ``size`` bytes, and check it. Return the process that has run it."""
        record, order = self._prepare(to, action, size, via=via)
        await self._call(to, record, order)
        return record.callee or self.process

    async def _call(self, to: Destination, record: CallRecord, order: Order) -> None:
        target = self._db.at(to.key)

        async def send() -> bool:
            reply = await (target.call(Hub.perform, order) if to.is_hub else target.call(Room.perform, order))
            return reply == Reply(order.number, 0, order.payload)

        with self._ledger.calling(record):
            is_equal = await self._record(record, order, send)
        self._ledger.check(
            is_equal, f"the call {record.what} has a wrong result", "true result", record.invoked
        )
        self._ledger.check_ending(record, "returned")

    @asynccontextmanager
    async def _open(self, to: Destination, record: CallRecord, order: Order) -> AsyncIterator[Stream[Reply]]:
        target = self._db.at(to.key)
        stream = target.stream(Hub.produce, order) if to.is_hub else target.stream(Room.produce, order)
        with self._ledger.calling(record):
            async with AsyncExitStack() as stack:
                yield await self._record(record, order, partial(stack.enter_async_context, stream))

    async def read_stream(self, to: Destination, items: int, size: int) -> None:
        """Read a stream to its end, with pauses and cancelled steps, and check its items."""
        record, order = self._prepare(to, "stream", size, items)
        rng = self._feature.rng
        count = 0
        async with self._open(to, record, order) as stream:
            await self.clock.sleep(rng.choice((0.0, 0.1)))  # the generator may use up its window
            while (reply := await self._next(stream, rng.choice((0.001, 0.5)))) is not None:
                text = f"item {count} of the {record.what} is item {reply.index}, or is damaged"
                is_next = reply == Reply(order.number, count, order.payload)
                self._ledger.check(is_next, text, _STREAM_ORDER, record.invoked)
                count += 1
        text = f"the {record.what} has ended after {count} of {items} items"
        self._ledger.check(count == items, text, _STREAM_ORDER, record.invoked)
        self._ledger.check_ending(record, "returned")

    async def _next(self, stream: Stream[Reply], timeout_seconds: float) -> Reply | None:
        """Return the next item, or None at the end. A first attempt that times out must lose nothing."""
        with self.clock.timeout(timeout_seconds) as first_attempt:
            reply = await anext(stream, None)
        if first_attempt.cancelled_caught:
            reply = await anext(stream, None)
        return reply

    async def cancel(self, to: Destination, action: Literal["wait", "follow"]) -> None:
        """Cancel a call or leave a stream. If the callee has answered, its task must have ended.

        A cancellation also returns if the contact is lost, and does not say so. Two idle streams tell the
        difference. One is opened before the call and one after it, so all three take the same path.
        """
        record, order = self._prepare(to, action)

        async def wait() -> None:
            with suppress(TercetError):
                if action == "wait":
                    await self._call(to, record, order)
                else:
                    async with self._open(to, record, order) as stream:
                        await anext(stream)

        first = self._prepare(to, "follow")
        last = self._prepare(to, "follow")
        async with AsyncExitStack() as stack:
            witnesses = [await stack.enter_async_context(self._open(to, *first))]
            # The error of another call must not reach the check of the first one.
            stack.enter_context(suppress(TercetError))
            async with in_background(wait):
                while record.callee is None and not record.has_ended:
                    await self.clock.sleep(_POLL_SECONDS)
                witnesses.append(await stack.enter_async_context(self._open(to, *last)))
                was_open = not record.has_ended
                cancelled_at = self.clock.monotonic()
            has_outlived = record.is_running
            has_given_up = self.clock.monotonic() >= cancelled_at + SILENCE_SECONDS
            if was_open and not has_given_up and first[0].callee is record.callee is last[0].callee:
                await self._require_open(witnesses)
                text = f"the task of {record.what} still runs after its cancellation was answered"
                self._ledger.check(not has_outlived, text, CHILD_TASK, record.invoked)

    async def _require_open(self, idle_streams: Sequence[Stream[Reply]]) -> None:
        """Raise the error of a stream that has lost its contact."""
        for stream in idle_streams:
            with self.clock.timeout(_POLL_SECONDS):
                await anext(stream)
