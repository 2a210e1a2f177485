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
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.jobs.transfer import JobFormat, why_unreadable
from tercet.net.values.call_types import shape_with_defaults

from tests.support.net.pairs import diagonal
from tests.support.net.statemachine.callers import typed_call
from tests.support.net.statemachine.edits import WRAPPERS, Typed
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, read, release, run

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


@pytest.mark.parametrize(("kind", "wrapper"), diagonal(KINDS, WRAPPERS, others=pytest.mark.nightly))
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


class Sparse(msgspec.Struct, omit_defaults=True):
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
        (set[int], {0, 8}, {0, 8}, {0, 1}),
        (list[int], [1, 2], [1, 2], [2, 1]),
        (list[int], [1], [1], [1, 2]),
        (list[int] | None, None, None, []),
        (list[int] | dict[str, int], [], [], {}),
        (dict[str, int], {}, {}, {"a": 1}),
        (list[set[int]], [{0, 8}], [{8, 0}], [{0}]),
        (dict[str, set[int]] | None, {"a": {0, 8}}, {"a": {8, 0}}, {"b": {0, 8}}),
        (tuple[int, set[int]], (1, {0, 8}), (1, {8, 0}), (2, {8, 0})),
        (Limits, Limits(), Limits(), Limits(most=6)),
        (Sparse, Sparse(), Sparse(), Sparse(most=6)),
        (Sparse, Sparse(most=6), Sparse(most=6), Sparse()),
    ],
)
def test_constant_default_is_recognized(kind: Any, default: Any, equal: Any, other: Any) -> None:
    new = make_dataclass("Flag", [*OLD_FIELDS, ("added", kind, field(default_factory=lambda: default))])
    harness = Harness(shop(Old))
    assert typed_call(harness, shop(new, bool).put, value=new(True, equal)) is None
    assert is_unavailable(typed_call(harness, shop(new, bool).put, value=new(True, other)), "value.added")


@pytest.mark.parametrize("kind", KINDS)
def test_each_unknown_attribute_is_removed_or_named(kind: str) -> None:
    new = KINDS[kind]([*NEW_FIELDS, ("note", str, "")])
    harness = Harness(shop(KINDS[kind](OLD_FIELDS)))
    assert typed_call(harness, shop(new).put, new(enabled=True)) is None
    assert is_unavailable(typed_call(harness, shop(new).put, new(enabled=True, note="a")), "value.note,")


def test_attribute_without_a_default_is_always_a_value() -> None:
    new = make_dataclass("Flag", [*OLD_FIELDS, ("users", list[str] | None)])
    assert is_unavailable(typed_call(Harness(shop(Old)), shop(new).put, new(True, None)), "value.users")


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
    assert shape_with_defaults(Annotated[New, []]).is_record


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


def test_default_that_the_command_changes_is_still_recognized() -> None:
    new = make_dataclass("Flag", [*OLD_FIELDS, ("users", list[str], field(default_factory=list))])

    def with_admin(flag: Any) -> Any:
        flag.users.append("admin")
        return flag

    for store, is_lost in ((with_admin, False), (lambda flag: flag, True)):
        harness = Harness(shop(new, store=store))
        assert typed_call(harness, shop(new).put, new(True, ["ann"])) is None
        outcome = typed_call(harness, shop(Old).put, Old(True))
        assert is_unavailable(outcome, "users") if is_lost else outcome is None


def test_old_caller_may_add_a_record_to_one_with_a_value() -> None:
    def adding(kind: Any) -> Any:
        def add(self: Any, value: Any) -> None:
            self.data.append(value)

        add.__annotations__["value"] = kind
        return release({"data": list[kind]}, add=tercet.command(add))

    harness = Harness(adding(New))
    assert typed_call(harness, adding(New).add, New(True, ["ann"])) is None
    assert typed_call(harness, adding(Old).add, Old(True)) is None


def test_attribute_with_another_stored_name_is_not_erased() -> None:
    old, new = (msgspec.defstruct("Flag", fields, rename="upper") for fields in (OLD_FIELDS, NEW_FIELDS))
    harness = Harness(shop(new))
    assert typed_call(harness, shop(new).put, new(True, ["ann"])) is None
    assert is_unavailable(typed_call(harness, shop(old).put, old(True)), "attribute users")


@pytest.mark.parametrize("first", ["deletion", "clearing", "new row", "unreadable row", "event"])
@pytest.mark.parametrize("erases", [False, True])
def test_each_write_of_a_command_is_checked(first: str, erases: bool) -> None:
    def with_two_writes(kind: Any) -> Any:
        def put(self: Any, value: Any) -> None:
            match first:
                case "deletion":
                    del self.before[0]
                case "clearing":
                    self.before.clear()
                case "event":
                    self.emit(value)
                case _:
                    self.before[int(first == "new row")] = value
            self.data[0 if erases else 1] = value

        put.__annotations__["value"] = kind
        fields = {"before": Table[int, kind], "data": Table[int, kind]}
        return release(fields, events=(kind,), put=tercet.command(put))

    harness = Harness(with_two_writes(New))
    run(harness, lambda self: self.before.update({0: New(True, ["ann"])}))
    run(harness, lambda self: self.data.update({0: New(True, ["ann"])}))
    if first == "unreadable row":
        [key] = [key for key in harness.backend if b"shop.before" in key]
        harness.backend[key] = b"\x01"
        harness.member.custom.load(key, b"\x01")
        harness.restart()
    outcome = typed_call(harness, with_two_writes(Old).put, Old(True))
    assert is_unavailable(outcome, "users in") and "data" in outcome.message if erases else outcome is None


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


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("", ""),
        ("[]", ""),
        ('{"value": {"enabled": true, "user": 1}}', "unknown attribute value.user"),
        ('[{"enabled": true, "%s": 1}]' % ("x" * 5000), "x. Correct or remove it"),
        ("[[1, 2]]", "Expected `object"),
        ("5", "Expected `"),
        ("[", "truncated"),
    ],
    ids=range(7),
)
def test_arguments_by_name_are_checked_in_every_form(arguments: str, text: str) -> None:
    def put(self: Any, value: Any = None) -> None:
        pass

    put.__annotations__["value"] = Old | None
    [outcome] = Harness(release({}, put=tercet.command(put))).request(Calls("shop", "put", [arguments]))
    assert outcome.code == Status.INVALID_ARGUMENT and text in outcome.message if text else outcome is None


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
    assert "users is stored, but" in why_unreadable(active.shape, worker.shape, is_strict=True)
    assert not why_unreadable(worker.shape, active.shape, is_strict=True)
