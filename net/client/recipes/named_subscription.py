"""``NamedSubscription``: a subscription under a lock, with a position that the cluster stores."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import TracebackType
from typing import Final, Self

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.connections.backoff import Backoff
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.calls.subscriptions import check_name, pseudo_method_name
from tercet.net.statemachine.errors import NOT_ANNOUNCED, NOT_HELD

from ..holding.conflict import Conflict
from ..holding.handle import LockHandle
from ..holding.lease import LeaseLost, check_ttl
from ..holding.severity import is_transient
from ..machines.calls import encode_held
from ..machines.subscription import E, Subscription
from ..rpc.client import RpcClient
from .contenders import recipe_label
from .mutex import WaitQueue

SUBSCRIPTION: Final = "/tercetpb.Machines/Subscription"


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
            held=encode_held(held),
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
