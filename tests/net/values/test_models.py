"""Pydantic models as fields, items, parameters, results and events."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field

import tercet
from tercet.net.statemachine.errors import Failure, typed_error_of
from tercet.net.values.codec import Codec
from tercet.net.values.shape import shape_of

from tests.support.net.statemachine.harness import Harness

T = TypeVar("T")


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


class Card(BaseModel):
    kind: Literal["card"] = "card"
    number: str


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


@dataclass
class Parcel:
    paid: Card | Cash | None = None
    labels: list[str] = field(default_factory=list)


class Order(BaseModel):
    item: str = Field(alias="itemName")
    count: pydantic.PositiveInt = 1
    price: Decimal = Decimal("1.10")
    size: Size = Size.SMALL
    at: pydantic.AwareDatetime = datetime(2026, 1, 1, tzinfo=UTC)
    id: UUID = Field(default_factory=uuid4)
    token: bytes = Field(b"\xff", exclude=True)
    parcel: Parcel = Field(default_factory=Parcel)
    parts: list[Order] = []

    @pydantic.field_validator("item")
    @classmethod
    def lower(cls, item: str) -> str:
        return item.lower()

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def total(self) -> Decimal:
        return self.price * self.count


class Shop(tercet.StateMachine):
    orders: tercet.Table[int, Order]
    last: Order | str = "none"
    events = (Order,)

    @tercet.command
    def place(self, order: Order) -> Order:
        self.last = self.orders[len(self.orders)] = order
        self.emit(order)
        return order

    @tercet.command
    def change(self, name: str, value: Any) -> None:
        self.last = "changed"
        setattr(self.orders[0], name, value)

    @tercet.command
    def later(self, order: Order) -> None:
        self.set_timer("later", 1, self.place, order)

    @tercet.query
    def given(self, order: Order) -> list[str]:
        return sorted(order.model_fields_set)

    @tercet.query
    def read(self) -> tuple[list[Order], Order | str]:
        return list(self.orders.values()), self.last


def an_order() -> Order:
    parcel = Parcel(Card(number="4"), ["fragile"])
    return Order(itemName="Tea", count=2, size=Size.LARGE, parcel=parcel, parts=[Order(itemName="cup")])


def test_model_round_trips_in_a_simulated_cluster() -> None:
    order = an_order()

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            assert await db.call(Shop.place, order) == order
            assert await db.call(Shop.read) == ([order], order)
            assert await db.call("shop.given", Order(itemName="a")) == ["id", "item", "parcel"]
            assert await anext(db.subscribe(Shop, Order, since=0)) == (1, order)

    tercet.SimulatedWorld(1, members=1, machines=[Shop]).run(test)


def test_model_round_trips_through_a_timer_in_a_unit_test() -> None:
    shop, order = Shop(), an_order()
    shop.later(order)
    shop.advance_time(1)
    assert shop.read() == ([order], order)
    assert [one.total for one in shop.emitted_events(Order)] == [Decimal("2.20")]


@pytest.mark.parametrize(("name", "value", "output"), [
    ("count", 0, "Order.count: Input should be greater than 0"),
    ("_note", "x", "would lose the attribute _note"),
    ("count", "2", "does not have its declared type"),
    ("item", "Tea", "'Tea', which a validator changes to 'tea'"),
])  # fmt: skip
def test_invalid_attribute_fails_the_command_and_changes_nothing(name: str, value: Any, output: str) -> None:
    harness = Harness(Shop)
    assert harness.call("place", {"item": "Tea"})["item"] == "tea"
    before = harness.state()
    assert output in harness.call("change", name, value).message
    assert harness.state() == before


@pytest.mark.parametrize(("given", "output"), [
    ({"item": "tea", "count": 0}, "Order.count: Input should be greater than 0"),
    ({"item": "tea", "parts": [{"item": "cup", "at": "2026-01-01T00:00:00"}]}, "Order.at: .* timezone"),
    ({"itemName": "tea"}, "unknown field `itemName`"),
])  # fmt: skip
def test_invalid_argument_is_rejected(given: Any, output: str) -> None:
    failure = Harness(Shop).call("place", given)
    assert isinstance(failure, Failure)
    with pytest.raises(ValueError, match=output):
        raise ValueError(failure.message)


class Doubled(BaseModel):
    n: Annotated[int, pydantic.AfterValidator(lambda n: 2 * n)]


class Careless(tercet.StateMachine):
    @tercet.command
    def take(self, value: Doubled) -> None: ...

    @tercet.command
    def publish(self) -> None:
        self.emit(Order.model_construct(item="tea", count=0))

    @tercet.query
    def give(self) -> Order:
        return Order.model_construct(item="tea", count=0)


def test_validator_is_never_applied_twice_to_an_argument() -> None:
    with pytest.raises(TypeError, match=r"holds 2 .* read back as 4"):
        Careless().take(Doubled(n=1))


def test_invalid_result_or_event_fails_the_call() -> None:
    for call in (Careless().give, Careless().publish):
        with pytest.raises(TypeError, match=r"is invalid: Order\.count"):
            call()


def test_stored_value_is_read_without_running_validators() -> None:
    assert Codec(Doubled, "x").decode(msgspec.msgpack.encode({"n": 3})).n == 3


def check_lot_name(name: str) -> str:
    """Accept every name. A test replaces this function, as a release or the passing of time would."""
    return name


class Lot(BaseModel):
    name: Annotated[str, pydantic.AfterValidator(lambda name: check_lot_name(name))]
    bidders: set[int] = {0, 8, 16}


class Catalog(BaseModel):
    lots: list[Lot] = []


@dataclass
class Closed:
    lot: Lot


class BaseHouse(tercet.StateMachine):
    catalog: Catalog = Catalog()
    lots: tercet.Table[str, Lot]
    closed: tercet.Table[int, Lot]

    @tercet.command
    def open(self, lot: Lot) -> None:
        self.catalog.lots.append(lot)
        self.by_name[lot.name] = self.lots[lot.name] = lot  # type: ignore[attr-defined]
        self.set_timer(lot.name, 1, self.postpone, lot)

    @tercet.command
    def postpone(self, lot: Lot) -> None:
        self.set_timer(lot.name, 1, self.close, lot=lot)

    @tercet.command
    def close(self, lot: Lot) -> None:
        self.closed[len(self.closed)] = lot
        self.emit(Closed(lot))

    @tercet.command
    def take(self, name: str, bidder: int | None = None) -> Lot:
        lot = self.lots.pop(name)
        if bidder is not None:
            lot.bidders.add(bidder)
        return lot

    @tercet.command
    def schedule(self, name: str) -> None:
        self.set_timer(name, 1, self.close, Lot.model_construct(name=name))

    @tercet.query
    def read(self) -> list[Lot]:
        return list(self.closed.values())


class House(BaseHouse):
    by_name: dict[str, Lot]


class HouseWithTable(BaseHouse, name="house"):
    by_name: tercet.Table[str, Lot]


def reject_old(name: str) -> str:
    if name == "old":
        raise ValueError("it is too old")
    return name


def rename_old(name: str) -> str:
    return name.replace("old", "antique")


@pytest.mark.parametrize("validator", [reject_old, rename_old])
def test_unchanged_stored_model_is_never_validated_again(
    monkeypatch: pytest.MonkeyPatch, validator: Any
) -> None:
    harness = Harness(House)
    alone = House()
    assert harness.call("open", {"name": "old"}) is None
    alone.open(Lot(name="old"))
    monkeypatch.setitem(globals(), "check_lot_name", validator)

    assert harness.call("open", {"name": "young"}) is None
    alone.open(Lot(name="young"))
    for _ in range(2):
        harness.time += 1
        harness.run()
    alone.advance_time(2)
    assert [lot["name"] for lot in harness.call("read")] == ["old", "young"]
    assert [lot.name for lot in alone.read()] == ["old", "young"]
    assert not harness.deploy(HouseWithTable)

    assert "old" in harness.call("take", "old", 1).message, "a changed model is a new value"
    assert "an argument of the timer 'old'" in harness.call("schedule", "old").message
    assert harness.call("take", "old")["name"] == "old"


@pydantic.dataclasses.dataclass
class Seat:
    row: int = Field(gt=0)


class Point(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True)
    at: tuple[int, Decimal]


class Page(BaseModel, Generic[T]):
    items: list[T]


class Small(BaseModel):
    size: Literal[Size.SMALL] = Size.SMALL
    notes: pydantic.JsonValue = None


class Tagged(msgspec.Struct, tag=True, rename="camel", array_like=True):
    the_card: Card


@pytest.mark.parametrize(("kind", "value"), [
    (dict[str, list[Seat]], {"a": [Seat(1)]}),
    (frozenset[Point], frozenset({Point(at=(1, Decimal("2.0")))})),
    (Small, Small(notes={"a": [1]})),
    (Page[Card], Page[Card](items=[Card(number="1")])),
    (list[Annotated[Card | Cash, Field(discriminator="kind")]], [Cash(), Card(number="1")]),
    (tuple[Tagged, Parcel], (Tagged(Card(number="1")), Parcel(Cash()))),
])  # fmt: skip
def test_nested_model_round_trips(kind: Any, value: Any) -> None:
    codec = Codec(kind, "x")
    data = codec.encode(value)
    codec.check(value, data)
    assert codec.decode(data) == value


def test_pydantic_dataclass_is_validated_before_it_is_stored() -> None:
    codec, seat = Codec(Seat, "x"), Seat(1)
    seat.row = 0
    with pytest.raises(TypeError, match=r"Seat\.row: Input should be greater than 0"):
        codec.check(seat, codec.encode(seat))


def test_model_has_the_shape_of_the_same_dataclass() -> None:
    @dataclass
    class Plain:
        number: str
        kind: Literal["card"] = "card"

    assert shape_of(list[Card]) == shape_of(list[Plain])


class Private(BaseModel):
    _seen: int = 0


class Pair(NamedTuple):
    card: Card


def a_model(kind: Any, **config: Any) -> Any:
    return pydantic.create_model("Model", __config__=ConfigDict(**config), value=(kind, ...))  # type: ignore[typeddict-item]


@pytest.mark.parametrize(("kind", "output"), [
    (Private, r"Private\._seen would be lost: make it a field"),
    (a_model(int, extra="allow"), "put the others in a dict field"),
    (a_model(pydantic.SecretStr), "SecretStr, but .* clear text"),
    (a_model(Size, use_enum_values=True), "remove use_enum_values"),
    (a_model(pydantic.HttpUrl), "the type HttpUrl is not supported: use numbers, str"),
    (pydantic.RootModel[int], "declare the type of its root"),
    (Card | Doubled, r"Card \| Doubled needs a discriminator"),
    (attrs.make_class("Hidden", ["_seen"]), r"Hidden\._seen would be lost"),
    (Pair, "the model Card cannot be in a NamedTuple"),
    (pydantic.PositiveInt, "only in a model"),
])  # fmt: skip
def test_model_that_cannot_round_trip_is_rejected(kind: Any, output: str) -> None:
    with pytest.raises(TypeError, match=output):
        Codec(kind, "x")


def test_state_machine_without_models_does_not_import_pydantic() -> None:
    source = (
        "import sys, tercet\n"
        "class Log(tercet.StateMachine):\n"
        "    lines: list[str]\n"
        "    @tercet.command\n"
        "    def add(self, lines: list[str]) -> None: self.lines += lines\n"
        "Log().add(['a'])\n"
        "assert 'pydantic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", source], check=True)


class Euros(BaseModel):
    price: float


class Cents(BaseModel):
    cents: pydantic.PositiveInt
    currency: str = "EUR"


class Till(tercet.StateMachine):
    sales: tercet.Table[int, Euros]

    @tercet.command
    def sell(self, sale: Euros) -> None:
        self.sales[0] = sale


class TillV2(tercet.StateMachine, name="till", version=2):
    sales: tercet.Table[int, Cents]

    @tercet.convert(Cents, to_version=2)
    @staticmethod
    def in_cents(old: dict[str, Any]) -> dict[str, Any]:
        return {"cents": round(old["price"] * 100)}

    @tercet.command
    def add(self, cents: int) -> Cents:
        self.sales[0].cents += cents
        return self.sales[0]


def test_stored_model_is_converted_to_the_next_version_and_still_validated() -> None:
    harness = Harness(Till)
    harness.call("sell", {"price": 1.5})
    assert not harness.deploy(TillV2)
    assert "Cents.cents: Input should be greater than 0" in harness.call("add", -150).message
    assert harness.call("add", 1) == {"cents": 151, "currency": "EUR"}


class Payment(BaseModel):
    price: float
    currency: str = "EUR"


class PaymentV2(BaseModel):
    cents: int
    currency: str = "USD"


class Bills(tercet.StateMachine):
    paid: list[Payment]

    @tercet.command
    def schedule(self) -> None:
        self.set_timer("bill", 10, self.pay, Payment(price=1.5))

    @tercet.command
    def pay(self, payment: Payment) -> None:
        self.paid.append(payment)


class BillsV2(tercet.StateMachine, name="bills", version=2):
    paid: list[PaymentV2]

    @tercet.convert(PaymentV2, to_version=2)
    @staticmethod
    def in_cents(old: dict[str, Any]) -> dict[str, Any]:
        return {"cents": round(old["price"] * 100), "currency": old["currency"]}

    @tercet.command
    def pay(self, payment: PaymentV2) -> None:
        self.paid.append(payment)

    @tercet.query
    def read(self) -> list[PaymentV2]:
        return self.paid


def test_model_in_a_timer_is_stored_with_its_unset_fields() -> None:
    harness = Harness(Bills)
    harness.call("schedule")
    assert not harness.deploy(BillsV2)
    harness.time += 10
    assert harness.call("read") == [{"cents": 150, "currency": "EUR"}]


def test_result_that_the_caller_cannot_decode_says_whether_the_call_had_an_effect() -> None:
    class Old(tercet.StateMachine, name="till"):
        @tercet.command
        def add(self, cents: int) -> int:
            raise NotImplementedError

        @tercet.query
        def last(self) -> int:
            raise NotImplementedError

    class New(tercet.StateMachine, name="till"):
        total: int = 0

        @tercet.command
        def add(self, cents: int) -> int | Cents:
            self.total += cents
            return Cents(cents=self.total)

        @tercet.query
        def last(self) -> int | Cents:
            return Cents(cents=self.total)

    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            with pytest.raises(tercet.OutcomeUnknown, match=r"till.add was applied, but .*Expected `int`"):
                await db.call(Old.add, 5)
            with pytest.raises(tercet.Rejected, match=r"till.last .*Expected `int`.*another release"):
                await db.call(Old.last)
            assert await db.call(New.last) == Cents(cents=5)

    tercet.SimulatedWorld(0, members=1, machines=[New]).run(test)


def test_conversion_that_misses_an_attribute_of_an_older_timer_says_how_to_read_it() -> None:
    class First(tercet.StateMachine, name="bills"):
        @tercet.command
        def schedule(self) -> None:
            self.set_timer("bill", 10, self.pay, Euros(price=1.5))

        @tercet.command
        def pay(self, payment: Euros) -> None:
            pass

    harness = Harness(First)
    harness.call("schedule")
    assert harness.deploy(Bills) == harness.deploy(BillsV2) == ""
    harness.rewrite()
    [position] = harness.state()["bills/rewrites"].values()
    assert b"use old.get('currency', DEFAULT)" in position


class Declined(tercet.Rejected):
    def __init__(self, cards: list[Card]) -> None:
        super().__init__("declined")
        self.cards = cards


def test_declared_error_carries_models() -> None:
    class Till(tercet.StateMachine):
        @tercet.command
        def pay(self) -> None:
            raise Declined([Card(number="1")])

    error = typed_error_of(Harness(Till).call("pay").to_message(), __name__)
    assert isinstance(error, Declined) and error.cards == [Card(number="1")]
