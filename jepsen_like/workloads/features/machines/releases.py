"""Four releases of one state machine, and a model of their state, for the ``machine-lifecycle`` workload.

Each release is deployed under its own name. Importing the state of one into another activates that class, as
a deployment does, but needs no restart. No conversion is idempotent, so a value shows how often each has run.

| Release  | Version | Changes                                                                       |
|----------|---------|-------------------------------------------------------------------------------|
| `StockA` | 1       |                                                                               |
| `StockB` | 2       | converts items, renames, retypes and removes fields, swaps a dict and a table |
| `StockC` | 2       | adds a field and an attribute, which a rollback to `StockB` hides             |
| `StockD` | 3       | converts items again, and the parts in them                                   |
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from enum import Enum
from typing import Annotated, Any, ClassVar, Final, NamedTuple

import msgspec

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, convert, field, query
from tercet.net.statemachine.rows.table import Table

_PRICE_THAT_RAISES: Final = -1
_PRICE_WITH_INVALID_RESULT: Final = -2
#: The conversion to version 2 fails for an item with one of these prices.
BROKEN_PRICES: Final = (_PRICE_THAT_RAISES, _PRICE_WITH_INVALID_RESULT)


class PartModel(NamedTuple):
    """A part of an item, in the units of version 1."""

    size: int
    color: str

    def to_json(self, version: int, has_color: bool) -> dict[str, Any]:
        """Return the JSON value of the part in a release. Version 3 doubles the size."""
        size = self.size * 2 if version == 3 else self.size
        value: dict[str, Any] = {"type": "Part", "size": size}
        if has_color:
            value["color"] = self.color
        return value


@dataclass
class ItemModel:
    """An item, in the units of version 1."""

    price: int
    parts: tuple[PartModel, ...] = (PartModel(1, "red"), PartModel(2, "red"))

    def to_json(self, version: int, has_color: bool) -> dict[str, Any]:
        """Return the item as JSON values, as a release with this version stores it, with or without colors.

        Every item has the same arbitrary inner item. It checks that conversions also reach nested values.
        """
        inner = _empty_item_json(price=9, version=version)
        inner["spares"] = {"a": PartModel(size=3, color="red").to_json(version, has_color), "b": 5}
        item = _empty_item_json(self.price, version)
        item["parts"] = [part.to_json(version, has_color) for part in self.parts]
        item["inner"] = inner
        return item


def _empty_item_json(price: int, version: int) -> dict[str, Any]:
    """Return the JSON value of an item without parts and inner item, in the form of this version."""
    item: dict[str, Any]
    if version == 1:
        item = {"price": price, "box": [4]}  # a box is an array; 4 is its arbitrary width
    else:  # version 2 counts in cents and gives the box the default height, 7; version 3 adds a fee
        fee = 1 if version == 3 else 0
        item = {"cents": price * 100 + fee, "box": [4, 7]}
    item.update(parts=[], spares={}, inner=None)
    return item


def _define_struct(name: str, *fields: Any, **options: Any) -> Any:
    """Define and return a ``msgspec.Struct`` class. Each field is (name, type) or (name, type, default).

    Unlike a ``class`` statement, this lets each release have its own class with the same name. That is
    necessary because Tercet finds the conversion of an event by the name of its class.
    """
    return msgspec.defstruct(name, fields, module=__name__, forbid_unknown_fields=True, **options)


def _define_item_class(global_name: str, price_field: str, part_type: Any, *extra_box_fields: Any) -> Any:
    """Define and return the ``Item`` class of one release.

    Args:
        global_name: The global variable that will hold the class. An item can contain another item, and that
            field refers to the class by this name.
        price_field: The name of the field for the price.
        part_type: The class of the item's parts.
        extra_box_fields: The fields of the item's box after ``width``, each as (name, type, default).
    """
    box_type = _define_struct("Box", ("width", int), *extra_box_fields, array_like=True)
    return _define_struct(
        "Item",
        ("box", box_type | int),
        (price_field, int, 0),
        ("parts", list[part_type], []),
        ("spares", dict[str, part_type | int], {}),
        ("inner", f"{global_name} | None", None),
    )


Part: Any = _define_struct("Part", ("size", int), tag=True)
ColoredPart: Any = _define_struct("Part", ("size", int), ("color", str, "red"), tag=True)
ItemA: Any = _define_item_class("ItemA", "price", Part)
ItemB: Any = _define_item_class("ItemB", "cents", Part, ("height", int, 7))
ItemC: Any = _define_item_class("ItemC", "cents", ColoredPart, ("height", int, 7))


def _event_classes(item_type: Any) -> tuple[Any, Any]:
    """Return the two event classes of a release: ``Stocked``, which contains an item, and the item itself."""
    stocked_type = make_dataclass("Stocked", [("item", item_type)])
    return stocked_type, item_type


class Grade(Enum):
    """A string in version 1."""

    GOOD = "good!"


@dataclass(frozen=True)
class Shelf:
    """A record that is the key of a dict."""

    place: Annotated[tuple[int, int], msgspec.Meta(description="row and column")]


@dataclass
class Comment:
    """The base of a class that has a conversion."""

    text: str


@dataclass
class Review(Comment):
    """A dict with other keys in version 1."""

    stars: int = 3


def _to_cents(old: dict[str, Any]) -> Any:
    """Convert an item to version 2. For one of the ``BROKEN_PRICES``, make a mistake instead."""
    price = old.pop("price")
    if price == _PRICE_THAT_RAISES:
        raise ValueError(price)
    if price == _PRICE_WITH_INVALID_RESULT:
        return {**old, "parts": 0}
    return {**old, "cents": price * 100}


class Stock(StateMachine):
    """What all releases have. A command names its ``step``, so that a late duplicate has no effect."""

    item_type: ClassVar[Any]
    has_color: ClassVar[bool] = False
    step: int = 0
    shipped: list[tuple[int, bool]]  # the key of each timer that has fired, and whether its item was right
    upgrades: list[int]

    def _new_item(self, price: int) -> Any:
        """Return a new item of this release's class."""
        value = ItemModel(price).to_json(self.machine_version, self.has_color)
        return msgspec.convert(value, self.item_type)

    def _record_fired_timer(self, key: int, item: Any) -> None:
        """Record that a timer has fired, and whether its item was converted correctly."""
        is_right = item == self._new_item(price=key)  # unless an item is broken, its price is its key
        self.shipped.append((key, is_right))


class StockA(Stock):
    """The first release."""

    item_type = ItemA
    events = _event_classes(ItemA)
    goods: Table[int, ItemA]
    best: ItemA | None = None
    growing: dict[int, ItemA]
    shrinking: Table[int, ItemA]
    label: int = 0
    grade: str | None = None
    shelves: list[dict[Shelf, dict[str, str]]]
    obsolete: Table[int, int]

    @command
    def fill(self, step: int, prices: list[int], delays: list[float]) -> int:
        """Replace the state, with an event for each item and some timers. Return the last event's number."""
        # The client numbers its changes with ``step``, so that a retry or a late call has no effect.
        if step > self.step:
            self.step = step
            self._store_known_values()
            self._store_and_emit_goods(prices)
            self._set_timers(delays)
        return self.last_event()

    def _store_known_values(self) -> None:
        """Give each field an arbitrary value that ``lifecycle`` expects again after the conversions."""
        self.shipped = []
        self.best = self._new_item(price=20)
        self.label = 5
        self.growing[1] = self._new_item(price=21)
        self.shrinking[2] = self._new_item(price=22)
        self.obsolete[3] = 6
        self.grade = "good"
        self.shelves = [{Shelf((1, 2)): {"title": "top"}}]

    def _store_and_emit_goods(self, prices: list[int]) -> None:
        """Replace the goods, and emit each item: within an event for odd keys, as an event for even ones."""
        self.goods.clear()
        stocked_event, _ = self.events
        for key, price in enumerate(prices):
            self.goods[key] = self._new_item(price)
            if key % 2 == 1:
                self.emit(stocked_event(self.goods[key]))
            else:
                self.emit(self.goods[key])

    def _set_timers(self, delays: list[float]) -> None:
        """Set a timer for each of the first items, with arguments by name for odd keys, else by position."""
        for key, delay in enumerate(delays):
            if key % 2 == 1:
                self.set_timer(str(key), delay, self.ship, key=key, item=self.goods[key])
            else:
                self.set_timer(str(key), delay, self.ship, key, self.goods[key])

    @command
    def ship(self, key: int, item: ItemA) -> None:
        """Record a timer."""
        self._record_fired_timer(key, item)


class _Upgraded(Stock, version=2):
    """What the releases from version 2 have."""

    label: str = ""
    grade: Grade | None = None
    shelves: list[dict[Shelf, Review]]

    @convert(Grade, to_version=2)
    @staticmethod
    def to_grade(old: str) -> str:
        """Append "!" to a grade of version 1. This tests the conversion of a value that is not a record."""
        return f"{old}!"

    @convert(Comment, to_version=2)
    @convert(Review, to_version=2)
    @staticmethod
    def to_review(old: dict[str, str]) -> dict[str, str]:
        """Convert a dict of version 1 to a ``Review``, whose ``text`` is the old title with "!" appended.

        The result still has ``title`` and lacks ``stars``, to test that Tercet removes the former and adds
        the default of the latter.
        """
        return {**old, "text": f"{old['title']}!"}

    def upgrade(self, version: int) -> None:
        """Record each upgrade. The one to version 2 also builds ``label`` from two fields of version 1."""
        self.upgrades.append(version)
        if version == 2:
            old_label = self.former_value("label")
            removed_table = self.former_value("obsolete")
            self.label = f"{old_label}/{removed_table[3]}"  # ``StockA`` stores only this key in it

    @command
    def edit(self: Any, step: int, edits: list[tuple[int, str]]) -> None:
        """Change items by key."""
        if step != self.step + 1:  # a duplicate
            return
        self.step = step
        if self.has_color:  # only the releases with colors have the field ``edits``
            self.edits += 1
        for key, action in edits:
            if action == "replace":
                self.items[key] = self._new_item(price=key)
            elif action == "reverse":
                self.items[key].parts.reverse()
            else:  # the action is a color
                self.items[key].parts[0].color = action

    @query
    def read(self: Any) -> tuple[str, list[tuple[Shelf, Review]]]:
        """Return the fields as JSON, and the shelves. An item that cannot be converted is null."""
        items = dict.fromkeys(self.items)  # each value is None until it has been read
        for key in items:
            with suppress(TypeError):  # the conversion of this item has failed
                items[key] = self.items[key]
        names = ("step", "shipped", "upgrades", "best", "shrinking", "label", "grade", "edits")
        fields = {name: getattr(self, name, None) for name in names}  # some releases lack ``edits``
        fields["items"] = items
        fields["growing"] = dict(self.growing)
        # The shelves are returned separately, as pairs, because JSON does not allow a record as a key.
        shelves = list(self.shelves[0].items())
        return msgspec.json.encode(fields).decode(), shelves


class StockB(_Upgraded, version=2):
    """The second release."""

    item_type = ItemB
    events = _event_classes(ItemB)
    items: Table[int, ItemB] = field(formerly="goods")
    best: ItemB | None = None
    growing: Table[int, ItemB]
    shrinking: dict[int, ItemB]

    @convert(ItemB, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> Any:
        """Convert an item to version 2, which has ``cents`` instead of ``price``."""
        return _to_cents(old)

    @command
    def ship(self, key: int, item: ItemB) -> None:
        """Record a timer."""
        self._record_fired_timer(key, item)


class StockC(_Upgraded, version=2):
    """The third release."""

    item_type = ItemC
    has_color = True
    events = _event_classes(ItemC)
    items: Table[int, ItemC] = field(formerly="goods")
    best: ItemC | None = None
    growing: Table[int, ItemC]
    shrinking: dict[int, ItemC]
    edits: int = 0

    @convert(ItemC, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> Any:
        """Convert an item to version 2, which has ``cents`` instead of ``price``."""
        return _to_cents(old)

    @command
    def ship(self, key: int, item: ItemC) -> None:
        """Record a timer."""
        self._record_fired_timer(key, item)


class StockD(StockC, version=3):
    """The fourth release."""

    @convert(ItemC, to_version=3)
    @staticmethod
    def add_fee(old: dict[str, Any]) -> Any:
        """Convert an item to version 3, which adds a fee of 1 cent."""
        return {**old, "cents": old["cents"] + 1}

    @convert(ColoredPart, to_version=3)
    @staticmethod
    def double(old: dict[str, Any]) -> Any:
        """Convert a part to version 3, which doubles its size.

        The result omits the tag ``type``, to test that Tercet restores it.
        """
        part = {name: value for name, value in old.items() if name != "type"}
        if "size" in part:
            part["size"] *= 2
        return part


#: The releases that can take over the state of each one. A repeated one is more likely.
SUCCESSORS: Final[dict[type[Stock], tuple[type[Stock], ...]]] = {
    StockA: (StockB, StockC, StockC, StockD),
    StockB: (StockC, StockD),
    StockC: (StockB, StockB, StockB, StockD),
    StockD: (),
}
