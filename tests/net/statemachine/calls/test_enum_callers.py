"""A typed call or subscription exchanges no enum value that the active class numbers differently."""

from __future__ import annotations

import re
from dataclasses import make_dataclass
from enum import IntEnum
from functools import cache
from types import GenericAlias
from typing import Any

import msgspec
import pytest
import trio

import tercet
from tercet.core.mvcc.incremental import finish
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.server.services.machine_events import _read_events
from tercet.net.statemachine.calls.caller_types import subscriber_failure
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.rows.layout import SCHEMAS
from tercet.net.values.call_types import describe

from tests.support.net.statemachine.callers import typed_call
from tests.support.net.statemachine.edits import WRAPPERS, Typed, enum
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, conversion, deploy, release
from tests.support.plugins.tiers import nightly

OLD = enum("NEW PAID SHIPPED", IntEnum)
INSERTED = enum("NEW CANCELLED PAID SHIPPED", IntEnum)
APPENDED = enum("NEW PAID SHIPPED CANCELLED", IntEnum)
REMEDY = "has PAID = [23] for the sender, but PAID = [23] for the receiver"
PEERS = {"a": "a", "b": "b", "c": "c"}


def renumber(old: int) -> int:
    return {1: 1, 2: 3, 3: 4}[old]


RENUMBERING = conversion(INSERTED, 2, renumber)


@cache  # a class with a job table is slow to define
def shop(state: Any, version: int = 1, **members: Any) -> Any:
    changed = make_dataclass("Changed", [("state", state)])

    def set_state(self: Any, order: int, value: Any) -> None:
        self.orders[order] = value
        self.parcels.add(order, value)
        self.emit(changed(value))

    def names(self: Any) -> list[str]:
        return [value.name for value in self.orders.values()]

    def state_of(self: Any, order: int) -> Any:
        return self.orders[order]

    set_state.__annotations__["value"] = state_of.__annotations__["return"] = state
    fields = {"orders": Table[int, state], "parcels": GenericAlias(tercet.JobTable, (int, state))}
    methods = {
        "set_state": tercet.command(set_state),
        "names": tercet.query(names),
        "state": tercet.query(state_of),
    }
    return release(fields, version, events=(changed,), **methods, **members)


@pytest.mark.costly
def test_node_with_a_renumbered_enum_is_rejected_from_its_start() -> None:
    active = shop(OLD)
    renumbered = shop(INSERTED)
    corrected = shop(APPENDED)

    async def serve(name: str) -> None:
        async with tercet.member(name, peers=PEERS, machines=[active]):
            await trio.sleep_forever()

    async def ship(*job: object) -> None:
        raise AssertionError(f"the worker has received {job}")

    async def restart_with_renumbered_class() -> None:
        async with tercet.member("c", peers=PEERS, machines=[renumbered]) as db:
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await db.call(renumbered.set_state, 2, INSERTED.PAID)
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await db.call(renumbered.state, 1)
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await anext(db.subscribe(renumbered, *renumbered.events, since=0))
            with pytest.raises(tercet.Rejected, match=REMEDY):
                async with db.subscribe(renumbered, *renumbered.events, name="receipts"):
                    pass
            async with db.work(renumbered.parcels, ship, slots=1):
                await trio.sleep(3)
            assert await db.call("shop.names") == ["PAID"]

    async def restart_with_corrected_class() -> None:
        async with tercet.member("c", peers=PEERS, machines=[corrected]) as db:
            await db.call(corrected.set_state, 2, APPENDED.PAID)
            assert await db.call(corrected.names) == ["PAID", "PAID"]

    async def test(world: tercet.SimulatedWorld) -> None:
        programs = {name: world.host(name).start(serve, name) for name in PEERS}
        async with tercet.connect("a:2379", timeout=60) as db:
            await db.call(active.set_state, 1, OLD.PAID)
        await trio.sleep(5)
        await programs["c"].stop()
        await world.host("c").run(restart_with_renumbered_class)
        await world.host("c").run(restart_with_corrected_class)

    tercet.SimulatedWorld(1, members=0).run(test)


def test_connected_client_is_rejected_only_where_it_would_misread() -> None:
    active = shop(OLD)
    renumbered = shop(INSERTED)

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            await db.call(active.set_state, 1, OLD.PAID)
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await db.call(renumbered.state, 1)
            for machine in (renumbered, "shop"):
                with pytest.raises(tercet.Rejected, match=REMEDY):
                    await anext(db.subscribe(machine, *renumbered.events, since=0))
            assert await db.call(renumbered.names) == ["PAID"]
            async with db.subscribe(active, *active.events, name="receipts"):
                with trio.fail_after(1), pytest.raises(tercet.Rejected, match=REMEDY):  # without its turn
                    async with db.subscribe(renumbered, *renumbered.events, name="receipts"):
                        pass

            # Subscribers at one position share a request only if their enums are the same.
            async def expect_event() -> None:
                assert (await anext(db.subscribe(active, *active.events, since=1)))[0] == 2

            with trio.fail_after(30):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(expect_event)
                    await trio.sleep(1)
                    with trio.fail_after(1), pytest.raises(tercet.Rejected, match=REMEDY):
                        await anext(db.subscribe(renumbered, *renumbered.events, since=1))
                    await db.call(active.set_state, 2, OLD.PAID)

    tercet.SimulatedWorld(1, members=1, machines=[active]).run(test)


def test_subscriber_that_waits_for_the_first_class_is_checked_against_it() -> None:
    active = shop(OLD)
    renumbered = shop(INSERTED)
    request = rpc.EventsRequest(machine="shop", version=1, types=event_types(renumbered))
    with pytest.raises(tercet.Rejected, match=REMEDY):
        finish(_read_events(request, Harness(active).member))


def echo(kind: Any) -> Any:
    def send(self: Any, value: Any) -> None:
        pass

    send.__annotations__["value"] = kind
    return release({}, send=tercet.query(send))


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_only_other_numbers_are_rejected(wrapper: str) -> None:
    def send(active: Any, state: Any) -> Any:
        typed = WRAPPERS[wrapper](Typed(state, state.NEW))
        harness = Harness(echo(WRAPPERS[wrapper](Typed(active, active.NEW)).kind))
        return typed_call(harness, echo(typed.kind).send, typed.value)

    assert re.search(REMEDY, send(OLD, INSERTED).message)
    assert send(OLD, APPENDED) is None
    assert send(APPENDED, OLD) is None


def test_parameter_is_found_by_name_before_its_position() -> None:
    def with_parameters(**kinds: Any) -> Any:
        def first_then_second(self: Any, first: Any, second: Any = None) -> None:
            pass

        def second_then_first(self: Any, second: Any, first: Any) -> None:
            pass

        def only_first(self: Any, first: Any) -> None:
            pass

        functions = {
            "first second": first_then_second,
            "second first": second_then_first,
            "first": only_first,
        }
        function = functions[" ".join(kinds)]
        function.__annotations__.update(kinds)
        return release({}, send=tercet.query(function))

    harness = Harness(with_parameters(first=OLD, second=INSERTED | None))
    swapped = with_parameters(second=INSERTED, first=OLD)
    assert typed_call(harness, swapped.send, first=OLD.PAID, second=INSERTED.PAID) is None
    assert typed_call(harness, with_parameters(first=OLD).send, OLD.PAID) is None


def returning(state: Any, version: int = 1, **members: Any) -> Any:
    def pay(self: Any, amount: int = 1) -> Any:
        if amount < 0:
            raise tercet.Rejected("no refunds")
        return state.PAID

    pay.__annotations__["return"] = state
    return release({}, version, pay=tercet.command(pay), **members)


def test_stored_result_of_an_idempotency_key_is_not_misread() -> None:
    harness = Harness(returning(OLD))
    assert typed_call(harness, returning(OLD).pay, idempotency_key="a") == 2
    assert typed_call(harness, returning(APPENDED).pay, idempotency_key="a") == 2
    assert re.search(REMEDY, typed_call(harness, returning(INSERTED).pay, idempotency_key="a").message)


def test_stored_outcome_is_returned_if_it_cannot_be_misread() -> None:
    old = returning(OLD)
    harness = Harness(old)
    failure = typed_call(harness, old.pay, -1, idempotency_key="failed")
    assert typed_call(harness, returning(INSERTED).pay, -1, idempotency_key="failed") == failure
    assert typed_call(harness, old.pay, idempotency_key="paid") == 2
    deploy(harness, returning(INSERTED, version=2, convert=RENUMBERING))
    assert typed_call(harness, old.pay, idempotency_key="paid") == 2


def event_types(machine: Any) -> bytes:
    return msgspec.msgpack.encode(describe(definition_of(machine).schema.events))


def subscriber_problem(harness: Harness, machine: Any) -> Failure | None:
    schema_row = harness.member.custom.groups[SCHEMAS][b"shop"]
    return subscriber_failure(schema_row, "shop", machine.machine_version, event_types(machine))


def test_conversion_is_left_to_the_check_of_versions() -> None:
    harness = Harness(shop(OLD))
    converting = shop(INSERTED, version=2, convert=RENUMBERING)
    assert not subscriber_problem(harness, converting)
    deploy(harness, converting)
    assert not subscriber_problem(harness, shop(OLD))
    failure = typed_call(harness, shop(OLD).set_state, 1, OLD.PAID)
    assert failure.cause == rpc.CallFailure.OTHER_VERSION


@pytest.mark.parametrize(
    ("version", "converted_at", "is_rejected"),
    [(0, 0, True), (1, 0, False), (2, 0, True), (2, 2, True), (3, 3, False)],
)
def test_only_a_conversion_between_the_two_versions_spares_a_subscriber_the_check(
    version: int, converted_at: int, is_rejected: bool
) -> None:
    harness = Harness(shop(OLD))
    deploy(harness, shop(INSERTED, version=2, convert=RENUMBERING))
    schema_row = harness.member.custom.groups[SCHEMAS][b"shop"]
    conversions = {"convert": conversion(OLD, converted_at, int)} if converted_at else {}
    types = event_types(shop(OLD, version=max(version, 1), **conversions))
    assert bool(subscriber_failure(schema_row, "shop", version, types)) == is_rejected


def test_each_event_of_a_subscriber_is_checked() -> None:
    converted = enum("FIRST SECOND", IntEnum)
    unsubscribed, skipped = (make_dataclass(name, [("value", converted)]) for name in ("A", "B"))
    old, renumbered = (make_dataclass("C", [("state", state)]) for state in (OLD, INSERTED))
    harness = Harness(release({}, events=(unsubscribed, skipped, old)))
    subscriber = release({}, 2, events=(skipped, renumbered), convert=conversion(converted, 2, int))
    failure = subscriber_problem(harness, subscriber)
    assert failure and "the event C" in failure.message


def test_rejection_outlasts_a_new_version_without_a_conversion() -> None:
    harness = Harness(shop(OLD))
    deploy(harness, shop(APPENDED, version=2))
    assert subscriber_problem(harness, shop(INSERTED))
    assert not subscriber_problem(harness, shop(OLD))
    assert "CANCELLED = 2 for" in typed_call(harness, shop(INSERTED).set_state, 1, INSERTED.PAID).message


def survey(languages: list[str], attributes: str) -> tuple[Any, Any]:
    """Return a state machine and its event, each of whose ``attributes`` is an enum of ``languages``."""
    language = enum(" ".join(languages), IntEnum)
    answer = make_dataclass("Answer", [(name, language) for name in attributes])

    def send(self: Any, value: Any) -> None:
        self.emit(value)

    send.__annotations__["value"] = answer
    event = answer(*[language(1)] * len(attributes))
    return release({}, events=(answer,), send=tercet.command(send)), event


@pytest.mark.costly
@pytest.mark.parametrize(("count", "attributes"), [(3000, "abcd"), nightly(8000, "a")])
def test_large_enums_are_compared(count: int, attributes: str) -> None:
    languages = [f"LANGUAGE_{number}" for number in range(count)]
    active, event = survey(languages, attributes)
    appended, appended_event = survey([*languages, "NEW"], attributes)
    inserted, inserted_event = survey(["NEW", *languages], attributes)

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            await db.call(active.send, event)
            assert await anext(db.subscribe(active, *active.events, since=0)) == (1, event)
            assert await anext(db.subscribe(appended, *appended.events, since=0)) == (1, appended_event)
            with pytest.raises(tercet.Rejected, match="LANGUAGE_0 = 1 for the sender"):
                await anext(db.subscribe(inserted, *inserted.events, since=0))
            await db.call(appended.send, appended_event)
            with pytest.raises(tercet.Unavailable, match="LANGUAGE_0 = 1 for the receiver"):
                await db.call(inserted.send, inserted_event)

    tercet.SimulatedWorld(1, members=1, machines=[active]).run(test)
