"""A call loses no value of an attribute that only the caller's class, or only the active class, has."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import count
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict

import msgspec
import pydantic
import pytest

import tercet
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.jobs.transfer import JobFormat, why_unreadable
from tercet.net.statemachine.values.call_types import CallTypes

from tests.support.net.statemachine.callers import typed_call
from tests.support.net.statemachine.edits import WRAPPERS, Typed
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, read, release

OLD_FIELDS: list[Any] = [("enabled", bool)]
NEW_FIELDS: list[Any] = [*OLD_FIELDS, ("users", list[str] | None, None)]


def model(fields: list[Any]) -> Any:
    config = pydantic.ConfigDict(extra="forbid")
    declared: Any = {name: (kind, *(default or [...])) for name, kind, *default in fields}
    return pydantic.create_model("Flag", __config__=config, **declared)


KINDS: dict[str, Callable[[list[Any]], Any]] = {
    "dataclass": lambda fields: make_dataclass("Flag", fields),
    "struct": lambda fields: msgspec.defstruct("Flag", fields, forbid_unknown_fields=True),
    "tagged": lambda fields: msgspec.defstruct("Flag", fields, tag=True),
    "array": lambda fields: msgspec.defstruct("Flag", fields, array_like=True, tag=True),
    "model": model,
}
Old = KINDS["dataclass"](OLD_FIELDS)
New = KINDS["dataclass"](NEW_FIELDS)


def shop(kind: Any, stored: Any = None, store: Callable[[Any], Any] = lambda value: value) -> Any:
    def put(self: Any, value: Any) -> None:
        self.data[0] = store(value)

    put.__annotations__["value"] = kind
    return release({"data": Table[int, stored or kind]}, put=tercet.command(put))


def is_unavailable(outcome: object, text: str) -> bool:
    assert isinstance(outcome, Failure), outcome
    return outcome.cause == rpc.CallFailure.OTHER_VERSION and text in outcome.message


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("kind", KINDS)
def test_only_a_call_that_would_lose_a_value_fails(kind: str, wrapper: str) -> None:
    if (kind, wrapper) == ("model", "attrs"):
        pytest.skip("an attrs class cannot hold a model")
    old_record = KINDS[kind](OLD_FIELDS)
    new_record = KINDS[kind](NEW_FIELDS)

    def put(harness: Harness, record: Any, **attributes: Any) -> Any:
        typed = WRAPPERS[wrapper](Typed(record, record(enabled=True, **attributes)))
        return typed_call(harness, shop(typed.kind).put, typed.value)

    old, new = (
        Harness(shop(WRAPPERS[wrapper](Typed(record, None)).kind)) for record in (old_record, new_record)
    )
    assert is_unavailable(put(old, new_record, users=["ann"]), "users, so its value would be lost")
    assert read(old) == {}
    assert put(old, new_record) is None
    assert put(old, new_record, users=None) is None

    assert put(new, old_record) is None
    assert put(new, old_record) is None
    assert put(new, new_record, users=["ann"]) is None
    assert is_unavailable(put(new, old_record), "would erase the attribute users")
    assert "ann" in str(read(new))
    assert put(new, new_record) is None


class Limits(pydantic.BaseModel):
    most: int = 5


@pytest.mark.parametrize(
    ("kind", "default", "equal", "other"),
    [
        (float, 0, 0.0, 0.5),
        (bytes, b"a", b"a", b"b"),
        (Decimal, Decimal("1.5"), Decimal("1.5"), Decimal(2)),
        (datetime, datetime(2027, 1, 5, tzinfo=UTC), datetime(2027, 1, 5, tzinfo=UTC), datetime(2027, 1, 6)),
        (dict[int, str], {1: "a"}, {1: "a"}, {}),
        (set[int], {0, 8}, {8, 0}, {0}),
        (Limits, Limits(), Limits(), Limits(most=6)),
    ],
)
def test_constant_default_is_recognized(kind: Any, default: Any, equal: Any, other: Any) -> None:
    new = make_dataclass("Flag", [*OLD_FIELDS, ("added", kind, field(default_factory=lambda: default))])
    harness = Harness(shop(Old))
    assert typed_call(harness, shop(new).put, value=new(True, equal)) is None
    assert is_unavailable(typed_call(harness, shop(new).put, value=new(True, other)), "value.added")


def test_varying_default_counts_as_a_value() -> None:
    new = make_dataclass("Flag", [*OLD_FIELDS, ("serial", int, field(default_factory=count().__next__))])
    machine = shop(new)
    definition_of(machine)
    assert is_unavailable(typed_call(Harness(shop(Old)), machine.put, new(True)), "the default None")
    harness = Harness(machine)
    assert typed_call(harness, shop(Old).put, Old(True)) is None
    assert is_unavailable(typed_call(harness, shop(Old).put, Old(True)), "serial")


def test_factory_runs_once_when_the_class_is_defined() -> None:
    serials = count()
    machine = shop(make_dataclass("Flag", [("serial", int, field(default_factory=serials.__next__))]))
    definition_of(machine)
    assert next(serials) == 1


def test_unhashable_annotation_is_described() -> None:
    assert CallTypes({"value": Annotated[New, []]}, None).has_records


def test_failing_factory_leaves_the_other_defaults() -> None:
    owner = ("owner", str, field(default_factory=lambda: str(1 // 0)))
    old = make_dataclass("Flag", [*OLD_FIELDS, owner])
    new = make_dataclass("Flag", [*OLD_FIELDS, owner, NEW_FIELDS[1]])
    harness = Harness(shop(old, bool, lambda flag: flag.enabled))
    assert typed_call(harness, shop(new, bool).put, new(True, "ann")) is None


def test_first_attribute_of_an_empty_record_is_not_lost() -> None:
    new = make_dataclass("Flag", NEW_FIELDS[1:])
    harness = Harness(shop(list[make_dataclass("Flag", [])]))  # type: ignore[misc]
    assert is_unavailable(typed_call(harness, shop(list[new]).put, [new(["ann"])]), "value.users")  # type: ignore[valid-type]


class OldTree(msgspec.Struct):
    children: list[OldTree]


class NewTree(msgspec.Struct):
    children: list[NewTree]
    color: str = ""


def test_recursive_record_is_checked_at_every_level() -> None:
    colored = NewTree([NewTree([NewTree([], "red")])])
    old = Harness(shop(OldTree))
    assert typed_call(old, shop(NewTree).put, NewTree([NewTree([])])) is None
    assert is_unavailable(typed_call(old, shop(NewTree).put, colored), "children.children.color")
    new = Harness(shop(NewTree))
    assert typed_call(new, shop(NewTree).put, colored) is None
    assert is_unavailable(typed_call(new, shop(OldTree).put, OldTree([OldTree([OldTree([])])])), "color")


class OldDict(TypedDict):
    enabled: bool


def test_optional_key_of_a_typed_dict_is_not_erased() -> None:
    new = TypedDict("new", {"enabled": bool, "note": NotRequired[str]})  # noqa: UP013
    harness = Harness(shop(new))
    assert typed_call(harness, shop(OldDict).put, {"enabled": True}) is None
    assert typed_call(harness, shop(new).put, {"enabled": True, "note": "a"}) is None
    assert is_unavailable(typed_call(harness, shop(OldDict).put, {"enabled": False}), "note")


@pytest.mark.parametrize(
    ("kept", "is_lost"), [([], False), ([False], False), ([True], True), ([False, True], True)]
)
def test_deleting_a_record_is_no_loss(kept: list[bool], is_lost: bool) -> None:
    new = shop(list[New])  # type: ignore[valid-type]
    harness = Harness(new)
    assert typed_call(harness, new.put, [New(True, ["ann"]), New(False)]) is None
    outcome = typed_call(harness, shop(list[Old]).put, [Old(enabled) for enabled in kept])  # type: ignore[valid-type]
    assert is_unavailable(outcome, "users") if is_lost else outcome is None


def test_known_attribute_with_the_same_name_can_be_reset() -> None:
    old, new = (make_dataclass("Group", [("flag", flag), NEW_FIELDS[1]]) for flag in (Old, New))
    harness = Harness(shop(new))
    for users in (["ann"], ["bob"], None):
        assert typed_call(harness, shop(old).put, old(Old(True), users)) is None


def test_attribute_that_a_command_copies_into_another_class_is_not_erased() -> None:
    row = make_dataclass("Row", NEW_FIELDS[1:])
    new = shop(New, row, lambda flag: row(flag.users))
    harness = Harness(new)
    assert typed_call(harness, new.put, New(True, ["ann"])) is None
    assert is_unavailable(typed_call(harness, shop(Old).put, Old(True)), "users")


def test_attribute_in_an_ordinary_field_is_not_erased() -> None:
    def with_field(kind: Any) -> Any:
        def put(self: Any, value: Any) -> None:
            self.data = value

        put.__annotations__["value"] = kind
        return release({"data": kind | None}, data=None, put=tercet.command(put))

    harness = Harness(with_field(New))
    assert typed_call(harness, with_field(New).put, New(True, ["ann"])) is None
    assert is_unavailable(typed_call(harness, with_field(Old).put, Old(True)), "users")


def test_rejection_uses_up_no_idempotency_key() -> None:
    harness = Harness(shop(Old))
    new = shop(New)
    assert is_unavailable(typed_call(harness, new.put, New(True, ["ann"]), idempotency_key="a"), "users")
    assert not harness.deploy(new)
    assert typed_call(harness, new.put, New(True, ["ann"]), idempotency_key="a") is None
    assert is_unavailable(typed_call(harness, shop(Old).put, Old(True), idempotency_key="b"), "users")
    assert typed_call(harness, new.put, New(False), idempotency_key="b") is None


def test_call_by_name_may_omit_an_attribute_but_not_add_one() -> None:
    harness = Harness(shop(New))
    failure = harness.call("put", {"enabled": True, "user": None})
    assert failure.code == Status.INVALID_ARGUMENT and "unknown attribute value.user" in failure.message
    assert harness.call("put", {"enabled": True, "users": ["ann"]}) is None
    assert harness.call("put", {"enabled": True}) is None
    assert "missing required field `enabled`" in harness.call("put", {"enable": True}).message


class Pair(NamedTuple):
    first: int


def test_extra_element_of_an_array_is_rejected_by_name() -> None:
    assert isinstance(Harness(shop(Pair)).call("put", [1, 2]), Failure)


def test_worker_that_lacks_an_attribute_gets_only_jobs_that_leave_it_at_its_default() -> None:
    active = JobFormat(int, list[New])  # type: ignore[valid-type]
    worker = JobFormat(int, list[Old])  # type: ignore[valid-type]
    assert worker.codec.decode(active.encode_for(worker.shape, (1, [New(True)]))) == (1, [Old(True)])
    assert active.encode_for(worker.shape, (1, [New(True, ["ann"])])) == b""
    assert active.encode_for(active.shape, (1, [New(True, ["ann"])]))
    assert not why_unreadable(active.shape, worker.shape, is_strict=False)
    assert "lacks the attribute users" in why_unreadable(active.shape, worker.shape, is_strict=True)
    assert not why_unreadable(worker.shape, active.shape, is_strict=True)
