"""An argument reaches the parameter of its name: from another release, from a timer, and in a repeat."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import IntFlag
from typing import Any, NamedTuple

import pydantic
import pytest

import tercet
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.calls.requests import Calls, Options
from tercet.net.statemachine.calls.sessions import DROPPED
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evolution.schema import PAST_DESCRIPTIONS_MAX
from tercet.net.values.call_types import CallTypes

from tests.support.net.statemachine.callers import typed_call
from tests.support.net.statemachine.edits import enum
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Cents, Euros, conversion, deploy, release, run, to_cents

CALLS: list[dict[str, Any]] = []


def shop(
    parameters: str,
    formerly: dict[str, str] | None = None,
    version: int = 1,
    kind: Any = None,
    **members: Any,
) -> Any:
    """Return a class whose command ``buy`` records its arguments, and returns how many calls have run."""
    source = f"def buy(self, {parameters}) -> int:\n CALLS.append(locals())\n return len(CALLS)"
    names: dict[str, Any] = {"CALLS": CALLS, "Euros": Euros, "Cents": Cents, "Kind": kind}
    exec(source, names)
    return release({}, version, buy=tercet.command(formerly=formerly or {})(names["buy"]), **members)


def received() -> dict[str, Any]:
    return {name: value for name, value in CALLS[-1].items() if name != "self"}


def is_unavailable(outcome: Any, text: str) -> bool:
    return (
        isinstance(outcome, Failure)
        and outcome.cause == rpc.CallFailure.OTHER_VERSION
        and text in outcome.message
    )


OLD = shop("item: str, quantity: int = 1")
INSERTED = shop("item: str, discount: int = 0, quantity: int = 1")
RENAMED = shop("item: str, count: int = 1", {"count": "quantity"})


def test_parameter_can_move_and_a_new_one_stops_only_a_call_that_uses_it() -> None:
    typed_call(Harness(INSERTED), OLD.buy, "tea", 50)
    assert received() == {"item": "tea", "discount": 0, "quantity": 50}
    harness = Harness(OLD)
    typed_call(harness, INSERTED.buy, "tea", 0, 40)
    assert received() == {"item": "tea", "quantity": 40}
    assert is_unavailable(typed_call(harness, INSERTED.buy, "tea", 5), "no parameter discount")
    assert "at most" in typed_call(harness, INSERTED.buy, "tea", 0, 1, 2).message


@pytest.mark.parametrize(("active", "own", "value"), [
    ("cents: int", "euros: int", 5), ("cents: int = 500", "euros: int = 10", 5),
    ("cents: int = 500", "euros: int = 10", 10), ("euros: int, tip: int", "euros: int", 5),
])  # fmt: skip
def test_what_looks_like_a_rename_is_unavailable_and_names_formerly(
    active: str, own: str, value: int
) -> None:
    assert is_unavailable(typed_call(Harness(shop(active)), shop(own).buy, value), "formerly=")


def test_formerly_serves_callers_of_both_releases_and_calls_by_name() -> None:
    harness = Harness(RENAMED)
    for number, named in enumerate([{"item": "tea", "quantity": 2}, {"quantity": 3, "item": "tea"}], 2):
        typed_call(harness, OLD.buy, **named)
        assert received() == {"item": "tea", "count": number}
    harness.request(Calls("shop", "buy", ['{"item": "tea", "quantity": 4}']))
    assert received() == {"item": "tea", "count": 4}
    [failure] = harness.request(Calls("shop", "buy", ['{"item": "tea", "quantity": 4, "count": 5}']))
    assert "unknown field" in failure.message
    typed_call(Harness(OLD), RENAMED.buy, "tea", count=6)
    assert received() == {"item": "tea", "quantity": 6}
    retyped = shop("item: str, count: str", {"count": "quantity"})
    assert is_unavailable(typed_call(Harness(retyped), OLD.buy, "tea", 1), "the argument count is number")


@pytest.mark.parametrize(("formerly", "text"), [
    ("id", "give each parameter"), ({"a": 1}, "give each parameter"), ({"id": "a"}, "no parameter id"),
    ({"a": "b"}, "also names another"), ({"a": "c", "b": "c"}, "also names another"),
])  # fmt: skip
def test_invalid_formerly_is_rejected(formerly: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        tercet.query(formerly=formerly)(lambda self, a, b: None)


def fire(harness: Harness) -> dict[str, Any]:
    CALLS.clear()
    harness.time += 5
    harness.run()
    return received()


@pytest.mark.parametrize(("releases", "expected"), [
    ([INSERTED], {"discount": 0, "quantity": 2}),
    ([RENAMED], {"count": 2}),
    ([RENAMED, shop("item: str, count: int = 1")], {"count": 2}),
    ([RENAMED, shop("item: str, n: int = 1", {"n": "count"})], {"n": 2}),
])  # fmt: skip
def test_timer_reaches_its_parameters_in_later_releases(
    releases: list[Any], expected: dict[str, int]
) -> None:
    harness = Harness(OLD)
    run(harness, lambda self: self.set_timer("t", 5, self.buy, "tea", 2))
    for machine in releases:
        deploy(harness, machine)
    assert fire(harness) == {"item": "tea", **expected}


def test_timer_with_a_new_name_fires_after_a_rollback_and_its_names_stay_reserved() -> None:
    harness = Harness(RENAMED)
    run(harness, lambda self: self.set_timer("t", 5, self.buy, "tea", 2))
    deploy(harness, OLD)
    assert "former name" in harness.why_unreadable(shop("item: str, quantity: int = 1, count: int = 0"))
    assert fire(harness) == {"item": "tea", "quantity": 2}


def test_renamed_argument_of_a_timer_is_converted() -> None:
    harness = Harness(shop("euros: Euros"))
    run(harness, lambda self: self.set_timer("t", 5, self.buy, Euros(2)))
    deploy(harness, shop("price: Euros", {"price": "euros"}))
    deploy(harness, shop("cents: Cents", {"cents": "price"}, 2, convert=conversion(Cents, 2, to_cents)))
    assert fire(harness) == {"cents": Cents(200)}


@pytest.mark.parametrize("active", [OLD, INSERTED, RENAMED, release({})])
@pytest.mark.parametrize("is_named", [False, True])
def test_repeat_may_come_in_the_other_form_and_from_another_release(active: Any, is_named: bool) -> None:
    harness = Harness(OLD)
    if is_named:
        first = typed_call(harness, OLD.buy, item="tea", quantity=5, idempotency_key="a")
    else:
        first = typed_call(harness, OLD.buy, "tea", 5, idempotency_key="a")
    deploy(harness, active)
    assert typed_call(harness, OLD.buy, "tea", 5, idempotency_key="a") == first
    assert typed_call(harness, OLD.buy, "tea", quantity=5, idempotency_key="a") == first
    assert typed_call(harness, INSERTED.buy, "tea", quantity=5, idempotency_key="a") == first
    assert typed_call(harness, RENAMED.buy, "tea", count=5, idempotency_key="a") == first
    for method, named in ((OLD.buy, {"quantity": 6}), (INSERTED.buy, {"discount": 5, "quantity": 1})):
        assert (
            typed_call(harness, method, "tea", idempotency_key="a", **named).cause
            == rpc.CallFailure.KEY_REUSED
        )


class ShortItem(NamedTuple):
    name: str


class LongItem(NamedTuple):
    name: str
    note: str = ""


Item = make_dataclass("Item", [("name", str)])
NotedItem = make_dataclass("Item", [("name", str), ("note", str, "")])
#: Two releases, one request as each of them makes it, and another request of the second release.
REQUESTS: dict[str, tuple[Any, Any, list[Any], list[Any], list[Any]]] = {
    "inserted": (OLD, INSERTED, ["tea", 5], ["tea", 0, 5], ["tea", 5, 1]),
    "moved": (shop("a: int, b: int"), shop("b: int, a: int"), [1, 2], [2, 1], [1, 2]),
    "renamed": (OLD, RENAMED, ["tea", 5], ["tea", 5], ["tea", 6]),
    "attribute of an array, and a parameter": (
        shop("item: Kind", kind=ShortItem), shop("item: Kind, tip: int = 0", kind=LongItem),
        [ShortItem("tea")], [LongItem("tea")], [LongItem("tea"), 1],
    ),
    "attribute, and a removed parameter": (
        shop("item: Kind, tip: int = 0", kind=Item), shop("item: Kind", kind=NotedItem),
        [Item("tea")], [NotedItem("tea")], [NotedItem("milk")],
    ),
    "attribute": (
        shop("item: Kind", kind=Item), shop("item: Kind", kind=NotedItem),
        [Item("tea")], [NotedItem("tea")], [NotedItem("tea", "hot")],
    ),
}  # fmt: skip


@pytest.mark.parametrize("change", REQUESTS)
@pytest.mark.parametrize("is_new_active", [False, True])
@pytest.mark.parametrize("is_new_first", [False, True])
def test_either_release_may_repeat_a_call_of_the_other_during_a_rollout(
    change: str, is_new_active: bool, is_new_first: bool
) -> None:
    old, new, old_arguments, new_arguments, other_arguments = REQUESTS[change]
    harness = Harness(old)
    deploy(harness, new if is_new_active else old)
    calls = [(old, old_arguments), (new, new_arguments)]
    if is_new_first:
        calls.reverse()
    outcomes = [typed_call(harness, own.buy, *values, idempotency_key="a") for own, values in calls * 2]
    assert outcomes == [len(CALLS)] * 4
    other = typed_call(harness, new.buy, *other_arguments, idempotency_key="a")
    assert other.cause == rpc.CallFailure.KEY_REUSED


def keyed_call_by_name(harness: Harness, arguments: str, **fields: Any) -> Any:
    calls = Calls("shop", "buy", [arguments], options=[Options(idempotency_key="a")], **fields)
    return harness.request(calls)[0]


def test_repeat_by_position_needs_no_formerly() -> None:
    harness = Harness(OLD)
    first = typed_call(harness, OLD.buy, "tea", 5, idempotency_key="a")
    assert typed_call(harness, shop("item: str, n: int").buy, "tea", 5, idempotency_key="a") == first


def test_repeat_skips_a_release_whose_names_are_ambiguous() -> None:
    harness = Harness(shop("item: str, quantity: int, count: int"))
    deploy(harness, OLD)
    first = typed_call(harness, OLD.buy, "tea", quantity=5, idempotency_key="a")
    assert typed_call(harness, RENAMED.buy, "tea", count=5, idempotency_key="a") == first


def test_key_of_0_2_has_the_arguments_as_they_were_sent() -> None:
    harness = Harness(shop("a: int, b: int"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness.definition.methods["buy"].types, "names_digest", 0)
        first = keyed_call_by_name(harness, "[2, 1]")
    assert typed_call(harness, shop("b: int, a: int").buy, 2, 1, idempotency_key="a") == first


def test_call_by_name_is_repeated_as_it_was_sent() -> None:
    harness = Harness(RENAMED)
    arguments = '{"item": "tea", "quantity": 4}'
    first = keyed_call_by_name(harness, arguments)
    assert keyed_call_by_name(harness, arguments) == first
    assert keyed_call_by_name(harness, arguments, types_digest=5) == first  # it has no version


def test_unset_field_differs_from_its_default_within_a_release() -> None:
    patch = pydantic.create_model("Patch", note=(str, ""))
    machine = shop("patch: Kind", kind=patch)
    harness = Harness(machine)
    typed_call(harness, machine.buy, patch(note=""), idempotency_key="a")
    assert typed_call(harness, machine.buy, patch(), idempotency_key="a").cause == rpc.CallFailure.KEY_REUSED


def test_unknown_member_of_a_flag_is_no_unknown_parameter() -> None:
    newer = enum("READ WRITE", IntFlag)
    harness = Harness(shop("rights: Kind", kind=enum("READ", IntFlag)))
    outcome = typed_call(harness, shop("rights: Kind", kind=newer).buy, newer.WRITE)
    assert is_unavailable(outcome, "lacks the attribute rights.WRITE")


@pytest.mark.parametrize(
    ("arguments", "is_repeat"), [('{"quantity": 5, "item": "tea"}', True), ("5", False), ("[", False)]
)
def test_repeat_by_name_has_the_parameters_of_the_active_class(arguments: str, is_repeat: bool) -> None:
    harness = Harness(OLD)
    first = typed_call(harness, OLD.buy, "tea", 5, idempotency_key="a")
    outcome = keyed_call_by_name(harness, arguments)
    assert outcome == first if is_repeat else outcome.cause == rpc.CallFailure.KEY_REUSED


def quoting(*names: str) -> Any:
    quote = make_dataclass("Quote", [(name, int, 0) for name in names])

    def pay(self: Any) -> Any:
        return quote(500)

    pay.__annotations__["return"] = quote
    return release({}, pay=tercet.command(pay))


@pytest.mark.parametrize("has_digest", [True, False], ids=["key of this build", "key of 0.2"])
@pytest.mark.parametrize("between", [[], [quoting("price", "cents"), release({})]])
def test_stored_result_is_compared_with_the_class_that_returned_it(
    has_digest: bool, between: list[Any]
) -> None:
    old, new = quoting("price"), quoting("cents")
    harness = Harness(old)
    with pytest.MonkeyPatch.context() as patch:
        if not has_digest:
            types: CallTypes = harness.definition.methods["pay"].types
            patch.setattr(types, "digest", 0)
        assert typed_call(harness, old.pay, idempotency_key="a") == {"price": 500}
    for machine in (*between, new):
        deploy(harness, machine)
    assert is_unavailable(typed_call(harness, new.pay, idempotency_key="a"), "was applied earlier")
    assert typed_call(harness, old.pay, idempotency_key="a") == {"price": 500}
    assert typed_call(harness, quoting("price", "tax").pay, idempotency_key="a") == {"price": 500}
    assert is_unavailable(typed_call(harness, old.pay, idempotency_key="b"), "was not run")


def test_result_whose_type_is_forgotten_reaches_only_a_caller_of_its_release() -> None:
    first = quoting("price")
    harness = Harness(first)
    typed_call(harness, first.pay, idempotency_key="a")
    for number in range(PAST_DESCRIPTIONS_MAX + 1):
        latest = quoting("price", f"added_{number}")
        deploy(harness, latest)
        outcome = typed_call(harness, latest.pay, idempotency_key="a")
        assert outcome == (DROPPED if number == PAST_DESCRIPTIONS_MAX else {"price": 500})
    assert typed_call(harness, first.pay, idempotency_key="a") == {"price": 500}


def test_part_of_a_stored_result_that_no_conversion_covers_is_compared() -> None:
    def paying(price: Any, note: Any, **members: Any) -> Any:
        def pay(self: Any) -> Any:
            return price(5), "abcd"

        pay.__annotations__["return"] = tuple[price, note]
        return release({}, pay=tercet.command(pay), **members)

    old = paying(Euros, str)
    options = {"version": 2, "convert": conversion(Cents, 2, to_cents)}

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            await db.call(old.pay, idempotency_key="a")
            assert await db.call(paying(Cents, str, **options).pay, idempotency_key="a") == (
                Cents(500),
                "abcd",
            )
            with pytest.raises(tercet.OutcomeUnknown, match=r"was applied.*is str for the sender"):
                await db.call(paying(Cents, bytes, **options).pay, idempotency_key="a")

    tercet.SimulatedWorld(1, members=1, machines=[old]).run(test)
