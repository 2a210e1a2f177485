"""Callers and subscribers whose version is not the active one, on simulated members."""

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
import trio

import tercet
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.batcher import CALL, OPEN_SESSION
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import Schema


@dataclass
class Order:
    total: int  # euros in version 1, cents in version 2, and with a fee of 1 cent in version 3


@dataclass
class Visit:
    pass


class Euros(tercet.StateMachine, name="shop"):
    orders: list[Order]
    events = (Order, Visit)

    @tercet.command
    def buy(self) -> Order:
        order = Order({1: 20, 2: 2000, 3: 2001}[self.machine_version])
        self.orders.append(order)
        self.emit(Visit())
        self.emit(order)
        return order

    @tercet.command
    def store(self, order: Order) -> None:
        self.orders.append(order)

    @tercet.query
    def read(self) -> list[Order]:
        return self.orders

    @tercet.query
    def count(self) -> int:
        return len(self.orders)


class Cents(Euros, name="shop", version=2):
    @tercet.convert(Order, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> dict[str, Any]:
        return {"total": old["total"] * 100}


class CentsWithoutConversion(Euros, name="shop", version=2):
    pass


class OnlyFee(Euros, name="shop", version=3):
    @tercet.convert(Order, to_version=3)
    @staticmethod
    def add_fee(old: dict[str, Any]) -> dict[str, Any]:
        return {"total": old["total"] + 1}


class CentsAndFee(Cents, OnlyFee, name="shop", version=3):
    pass


simulated = tercet.simulate(members=3, machines=[Euros], faults="none", seeds=0)


async def deploy(world: Any, release: type[Euros]) -> None:
    await world.deploy(release)
    await trio.sleep(2)  # for the rewrite


async def assert_rejected(db: tercet.Client, caller: type[Euros], active: type[Euros], message: str) -> None:
    """Check each kind of call of ``caller``, in one batch with a command of ``active``."""

    async def call(method: Any, arguments: list[Order], options: dict[str, Any]) -> None:
        with pytest.raises(tercet.Unavailable, match=message):
            await db.call(method, *arguments, **options)

    count = await db.call(caller.count)
    connection = db._client.current_connection
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, caller.read, [], {})
        nursery.start_soon(call, caller.read, [], {"serializable": True})
        nursery.start_soon(call, caller.store, [Order(1)], {})
        nursery.start_soon(call, caller.buy, [], {})
        nursery.start_soon(call, caller.buy, [], {"idempotency_key": f"key {count}"})
        nursery.start_soon(lambda: db.call(active.buy))
    await call(caller.buy, [], {})
    await db.call(active.buy, idempotency_key=f"key {count}")  # the rejection has not used the key
    assert len(await db.call("shop.read")) == count + 2
    assert db._client.current_connection is connection


@pytest.mark.costly
@simulated
async def test_call_across_a_conversion_is_rejected_without_effect(world: Any) -> None:
    async with tercet.connect() as db:
        await assert_rejected(db, Cents, Euros, "has version 2, but version 1 is active: deploy version 2")
        for release in (Cents, CentsWithoutConversion):
            await deploy(world, release)
            await assert_rejected(db, Euros, Cents, "has version 1, but version 2 is active: update")


@pytest.mark.costly
@simulated
async def test_call_of_another_version_runs_without_a_conversion_in_between(world: Any) -> None:
    class Later(Cents, name="shop", version=3):
        pass

    async with tercet.connect() as db:
        await deploy(world, Cents)
        assert await db.call(Later.buy) == Order(2000)
        await deploy(world, Later)
        assert await db.call(Cents.read) == [Order(2000)]
        assert await anext(db.subscribe(Cents, Order, since=0)) == (2, Order(2000))


@pytest.mark.costly
@simulated
async def test_delayed_attempt_of_a_rejected_command_does_not_run_after_the_deployment(world: Any) -> None:
    async with tercet.connect() as db:
        await db.call(Euros.count)
        request = rpc.CallRequest(
            machine="shop", method="buy", version=2, converted_at=2, inline_failure=True
        )
        session = await db._client.call(OPEN_SESSION, request, rpc.OpenSessionResponse.FromString)
        request.session.CopyFrom(rpc.Session(id=session.id, sequences=[1], first_pending=1))
        first = await db._client.call(CALL, request, rpc.CallResponse.FromString)
        await deploy(world, Cents)
        second = await db._client.call(CALL, request, rpc.CallResponse.FromString, idempotent=True)
        assert first.failure.cause == second.failure.cause == rpc.CallFailure.OTHER_VERSION
        assert await db.call(Cents.count) == 0


@pytest.mark.costly
@simulated
async def test_retry_with_an_idempotency_key_gets_the_result_only_in_its_own_form(world: Any) -> None:
    async with tercet.connect() as db:
        await db.call(Euros.buy, idempotency_key="euros")
        assert await db.call(Cents.buy, idempotency_key="euros") == Order(2000)  # before its deployment
        await deploy(world, Cents)
        await db.call(Cents.buy, idempotency_key="cents")
        await deploy(world, OnlyFee)

        for release, total in ((Euros, 20), (Cents, 2000), (CentsAndFee, 2001)):
            assert await db.call(release.buy, idempotency_key="euros") == Order(total)
        for release in (OnlyFee, CentsAndFee):
            assert await db.call(release.buy, idempotency_key="cents") == Order(2001)
        for release in (CentsWithoutConversion, OnlyFee):
            with pytest.raises(tercet.SessionExpired, match="lacks the conversion to_cents"):
                await db.call(release.buy, idempotency_key="euros")
        with pytest.raises(tercet.Unavailable, match="was applied earlier"):
            await db.call(Euros.buy, idempotency_key="cents")
        assert await db.call("shop.buy", idempotency_key="euros") == {"total": 20}
        assert await db.call(Euros.count) == 2


@simulated
async def test_failed_conversion_of_a_stored_result_is_not_a_rejection(world: Any) -> None:
    class Broken(Euros, name="shop", version=2):
        @tercet.convert(Order, to_version=2)
        @staticmethod
        def to_cents(old: dict[str, Any]) -> Any:
            return old["missing"]

    async with tercet.connect() as db:
        await db.call(Euros.buy, idempotency_key="key")
        with pytest.raises(tercet.OutcomeUnknown, match=r"was applied.*KeyError"):
            await db.call(Broken.buy, idempotency_key="key")


@pytest.mark.costly
def test_subscribers_that_share_a_poll_stop_at_a_converted_event(caplog: pytest.LogCaptureFixture) -> None:
    @simulated
    async def rollout(world: Any) -> None:
        received: dict[type[Euros], list[object]] = {Euros: [], Cents: []}

        async def follow(release: type[Euros]) -> None:
            events: tercet.Subscription[Any] = db.subscribe(release, Order, Visit, since=0)
            try:
                async for _, event in events:
                    received[release].append(event)
            except tercet.Rejected as error:
                received[release].append((type(error), events.position))

        async with tercet.connect() as db, trio.open_nursery() as nursery:
            for release in received:
                nursery.start_soon(follow, release)
            await db.call(Euros.buy)
            await trio.sleep(3)
            assert received == {Euros: [Visit(), Order(20)], Cents: [Visit()]}
            await deploy(world, Cents)
            await db.call(Cents.buy)
            await trio.sleep(5)
            assert received[Euros] == [Visit(), Order(20), Visit(), (tercet.Rejected, 3)]
            assert received[Cents] == [Visit(), Order(2000)] * 2
            nursery.cancel_scope.cancel()

    rollout()
    [warning] = [record.getMessage() for record in caplog.records if record.name == "tercet.subscription"]
    assert "has version 2, but version 1 is active: deploy version 2" in warning


def test_schema_of_an_earlier_build_knows_the_conversions_of_events_and_arguments() -> None:
    earlier_row = msgspec.msgpack.encode(msgspec.structs.astuple(definition_of(Cents).schema)[:11])
    schema = msgspec.msgpack.decode(earlier_row, type=Schema)
    assert schema.known_conversions() == dict.fromkeys(("store", "@Order"), ((2, "to_cents"),))


def test_imported_schema_with_an_invalid_version_of_a_conversion_is_incomplete() -> None:
    assert not Schema(1, {}, conversions_of={"@Order": ((-1, "to_cents"),)}).is_complete()
