"""Edits of a type, the types that can enclose it, and the places where a state machine stores it."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from types import GenericAlias
from typing import Annotated, Any, Literal, NamedTuple, NewType

import attrs
import msgspec
import pydantic
from hypothesis import strategies as st

import tercet
from tercet.net.statemachine.errors import Failure
from tercet.net.values.codec import to_json
from tercet.net.values.models import create_decoder

from .harness import Harness
from .releases import Table, release, run


class Typed(NamedTuple):
    kind: Any
    value: Any


class Edit(NamedTuple):
    old: Typed
    new: Typed  # with the value that has the same meaning
    can_be_key: bool = False


#: The new type has no value with the old meaning, so the edit must be rejected.
LOST = "lost"


def enum(members: Any, base: Any = Enum) -> Any:
    """Return an enum. Names without values are numbered as by ``auto()``."""
    return base("State", members)


@st.composite
def enum_edits(draw: st.DrawFn) -> Edit:
    """Draw up to two changes of an enum. A renamed member has its name in lowercase."""
    bases = st.sampled_from([Enum, IntEnum, StrEnum, Flag, IntFlag])
    base = draw(bases)
    names = ["A", "B", "C"]
    old = enum(names, base)
    kinds = ["insert", "reorder", "rename", "renumber", "alias", "base"]
    changes = draw(st.sets(st.sampled_from(kinds), min_size=1, max_size=2))
    if "rename" in changes:
        position = draw(st.integers(0, 2))
        names[position] = names[position].lower()
    if "insert" in changes:
        names.insert(draw(st.integers(0, 3)), "D")
    if "reorder" in changes:
        names = draw(st.permutations(names))
    if "base" in changes:
        base = draw(bases)
    values = {member.name: member.value for member in enum(names, base)}
    if "renumber" in changes:
        values = dict(zip(names, draw(st.permutations(list(values.values()))), strict=True))
    if "alias" in changes:
        values["ALIAS"] = values[draw(st.sampled_from(names))]
    new = enum(values, base)

    successors = {name.upper(): new[name] for name in names}
    if issubclass(old, Flag) and draw(st.booleans()):
        combined = successors["A"] | successors["C"] if issubclass(new, Flag) else LOST
        return Edit(Typed(old, old["A"] | old["C"]), Typed(new, combined), can_be_key=True)
    name = draw(st.sampled_from("ABC"))
    return Edit(Typed(old, old[name]), Typed(new, successors[name]), can_be_key=True)


@st.composite
def record_edits(draw: st.DrawFn) -> Edit:
    """Draw a record twice, with any order of its attributes, any defaults, and any of them in a base."""
    is_array = draw(st.booleans())

    def draw_record() -> Any:
        fields = [(name, int, draw(st.integers(1, 3))) for name in draw(st.permutations("ab"))]
        inherited = draw(st.integers(0, 2))
        base = msgspec.defstruct("Base", fields[:inherited], array_like=is_array)
        return msgspec.defstruct("Record", fields[inherited:], bases=(base,))

    old = draw_record()
    new = draw_record()
    return Edit(Typed(old, old()), Typed(new, new(a=old().a, b=old().b)))


#: Types between which a declaration may change, each with a value.
_FAMILIES = [
    [
        Typed(int, 1), Typed(NewType("Id", int), 1), Typed(Annotated[int, msgspec.Meta(ge=2)], 2),
        Typed(float, 0.5), Typed(int | None, None), Typed(int | str, "1"), Typed(float | enum("A"), 0.5),
    ],
    [Typed(Literal["a", "b"], "b"), Typed(Literal["c", "b", "a"], "c"), Typed(str, "d"), Typed(bytes, b"a")],
    [
        Typed(int, 60), Typed(timedelta, timedelta(minutes=1)), Typed(date, date(2027, 1, 5)),
        Typed(datetime, datetime(2027, 1, 5, tzinfo=UTC)), Typed(time, time(9)), Typed(str, "2027-01-05"),
        Typed(Annotated[datetime, msgspec.Meta(tz=False)], datetime(2027, 1, 5)),
    ],
]  # fmt: skip
_TYPE_EDITS = [Edit(old, Typed(new.kind, old.value)) for types in _FAMILIES for old in types for new in types]
EDITS = enum_edits() | st.sampled_from(_TYPE_EDITS) | record_edits()


def _in_record(define: Callable[..., Any], part: Typed) -> Typed:
    record = define("Holder", [("part", part.kind)])
    return Typed(record, record(part.value))


def _in_attrs(part: Typed) -> Typed:
    record = attrs.define(type("Holder", (), {"__annotations__": {"part": part.kind}}))
    return Typed(record, record(part.value))


def _in_model(part: Typed) -> Typed:
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    model = pydantic.create_model("Holder", __config__=config, part=(part.kind, ...))
    return Typed(model, model.model_construct(part=part.value))


WRAPPERS: dict[str, Callable[[Typed], Typed]] = {
    "nothing": lambda part: part,
    "optional": lambda part: Typed(part.kind | None, part.value),
    "list": lambda part: Typed(GenericAlias(list, part.kind), [part.value]),
    "tuple": lambda part: Typed(GenericAlias(tuple, (int, part.kind)), (0, part.value)),
    "dict": lambda part: Typed(GenericAlias(dict, (str, part.kind)), {"key": part.value}),
    "dataclass": lambda part: _in_record(make_dataclass, part),
    "struct": lambda part: _in_record(msgspec.defstruct, part),
    "attrs": _in_attrs,
    "model": _in_model,
}
VALUE_PLACES = ["field", "item", "timer", "event"]
KEY_PLACES = ["table key", "dict key", "set"]


class Store:
    """A release that keeps one value in one place. ``options`` are those of ``release``."""

    def __init__(self, place: str, typed: Typed, **options: Any) -> None:
        self._place = place
        self._value = typed.value
        self._event = make_dataclass("Event", [("value", typed.kind)])
        self._read: list[Any] = []

        def fire(machine: Any, value: Any) -> None:
            self._read.append(value)

        fire.__annotations__["value"] = typed.kind
        fields = {}
        match place:
            case "timer":
                options["fire"] = tercet.command(fire)
            case "event":
                options["events"] = (self._event,)
            case "set":
                fields["data"] = GenericAlias(set, typed.kind)
            case "field" | "dict key":
                fields["data"] = GenericAlias(dict, self._item(typed.kind, int))
            case "item" | "table key":
                fields["data"] = Table[self._item(typed.kind, int)]
            case "job" | "job key":
                fields["data"] = GenericAlias(tercet.JobTable, self._item(typed.kind, int))
        self.machine = release(fields, **options)

    def holding(self, value: Any) -> Store:
        """Return a store for another value of the same type. It shares the class, which is slow to define."""
        store = copy(self)
        store._value = value
        store._read.clear()
        return store

    def _item(self, subject: Any, other: Any) -> tuple[Any, Any]:
        return (subject, other) if self._place.endswith("key") else (other, subject)

    def write(self, harness: Harness) -> Any:
        """Store the value. Return None, or the ``Failure``."""

        def write(machine: Any) -> None:
            match self._place:
                case "timer":
                    machine.set_timer("timer", 60, machine.fire, self._value)
                case "event":
                    machine.emit(self._event(self._value))
                case "set":
                    machine.data.add(self._value)
                case "job" | "job key":
                    machine.data.add(*self._item(self._value, 0))
                case _:
                    machine.data.update([self._item(self._value, 0)])

        return run(harness, write)

    def read(self, harness: Harness, writer: Store) -> list[Any]:
        """Return the values that this release finds after ``writer`` has stored its own."""
        if self._place == "timer":
            harness.time += 60
            harness.run()
        elif self._place == "event":
            stored = to_json(writer._event(writer._value))
            assert any(stored in row for row in harness.state()["shop/events"].values())
            self._read.append(create_decoder(msgspec.json.Decoder, self._event)(stored).value)
        else:
            is_key = self._place.endswith(("key", "set"))
            outcome = run(
                harness, lambda shop: self._read.extend(shop.data if is_key else shop.data.values())
            )
            assert not isinstance(outcome, Failure), outcome
        return self._read


def deploy_edit(place: str, old: Typed, new: Typed, **options: Any) -> str:
    """Store a value and deploy its new type. Return why that is rejected; "" after checking the value."""
    first = Store(place, old)
    second = Store(place, new, **options)
    harness = Harness(first.machine)
    assert first.write(harness) is None
    before = harness.state()
    problem = harness.deploy(second.machine)
    if problem:
        assert harness.state() == before
    else:
        assert second.read(harness, first) == [new.value]
    return problem
