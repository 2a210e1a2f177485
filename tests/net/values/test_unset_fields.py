"""A stored Pydantic model keeps its unset fields, and only a reader with a model sees which they are."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import make_dataclass
from itertools import count
from types import GenericAlias
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest

import tercet
from tercet.core.mvcc.incremental import finish
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.server.services.machine_events import _read_events
from tercet.net.statemachine.admin.inspection import inspect
from tercet.net.values.codec import Codec, encode, to_json
from tercet.net.values.models import create_decoder
from tercet.net.values.unset_fields import UNSET_KEY, json_without_marks

from tests.support.net.statemachine.callers import typed_call
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, conversion, deploy, release, run


def patch(*names: str) -> Any:
    fields: Any = dict.fromkeys(names, (str | None, None))
    return pydantic.create_model("Patch", **fields)


Patch = patch("name", "email")


class Users(tercet.StateMachine):
    drafts: tercet.Table[int, Patch]  # type: ignore[valid-type]
    events = (Patch,)

    @tercet.command
    def keep(self, draft: Patch) -> Patch:  # type: ignore[valid-type]
        self.drafts[1] = draft
        self.emit(draft)
        self.set_timer("again", 3600, self.keep, draft)
        return draft

    @tercet.query
    def get(self) -> Patch:  # type: ignore[valid-type]
        return self.drafts[1]


def with_draft(draft: Any) -> Harness:
    harness = Harness(release({"data": Table[int, type(draft)]}))
    assert run(harness, lambda shop: shop.data.update({1: draft})) is None
    return harness


def changes(harness: Harness) -> Any:
    return run(harness, lambda shop: shop.data[1].model_dump(exclude_unset=True))


def test_model_is_encoded_with_every_field_and_then_names_the_unset_ones() -> None:
    assert to_json(Patch(name="ann")) == b'{"name":"ann","email":null,"tercet:unset":{"email":true}}'
    assert to_json(Patch(name="ann", email=None)) == b'{"name":"ann","email":null}'


def test_assigning_the_default_sets_a_stored_field() -> None:
    harness = with_draft(Patch(name="ann"))
    run(harness, lambda shop: setattr(shop.data[1], "email", None))
    assert changes(harness) == {"name": "ann", "email": None}


def test_added_field_is_unset_in_a_stored_model() -> None:
    harness = with_draft(Patch(name="ann", email=None))
    deploy(harness, release({"data": Table[int, patch("name", "email", "phone")]}))
    assert changes(harness) == {"name": "ann", "email": None}
    harness.rewrite()
    assert changes(harness) == {"name": "ann", "email": None}


@pytest.mark.parametrize("given", [{}, {"email": None}])
def test_hidden_field_stays_set_or_unset_while_an_earlier_class_writes(given: dict[str, Any]) -> None:
    harness = with_draft(Patch(name="ann", **given))
    deploy(harness, release({"data": Table[int, patch("name")]}))
    run(harness, lambda shop: setattr(shop.data[1], "name", "bob"))
    deploy(harness, release({"data": Table[int, Patch]}))
    assert changes(harness) == {"name": "bob", **given}


@pytest.mark.parametrize(("given", "expected"), [({}, {}), ({"email": None}, {"mail": None})])
def test_conversion_keeps_the_unset_fields_without_seeing_them(given: Any, expected: Any) -> None:
    def rename(old: dict[str, Any]) -> dict[str, Any]:
        assert old == {"name": None, "email": None}
        return {"name": old["name"], "mail": old["email"]}

    renamed = patch("name", "mail")
    harness = with_draft(Patch(**given))
    deploy(harness, release({"data": Table[int, renamed]}, 2, rename=conversion(renamed, 2, rename)))
    assert changes(harness) == expected


def test_upgrade_gets_only_the_fields() -> None:
    former = []
    harness = with_draft(Patch())
    deploy(harness, release({}, 2, upgrade=lambda shop, version: former.append(shop.former_value("data"))))
    assert former == [{1: {"name": None, "email": None}}]


def test_validating_decoder_keeps_the_unset_fields() -> None:
    decode = create_decoder(msgspec.json.Decoder, Patch, validate=True)
    assert decode(to_json(Patch(name="ann"))).model_fields_set == {"name"}


def test_reader_without_a_type_gets_only_the_fields() -> None:
    plain = {"name": None, "email": None}
    assert create_decoder(msgspec.json.Decoder, Any)(to_json(Patch()).decode()) == plain
    assert Codec(Any, "draft").decode(encode(Patch())) == plain


def test_text_that_looks_like_a_mark_is_kept() -> None:
    name = f',"{UNSET_KEY}":{{}}'
    text = to_json(Patch(name=name)).decode()
    assert msgspec.json.decode(json_without_marks(text)) == {"name": name, "email": None}


def test_model_with_unset_fields_can_be_in_a_set() -> None:
    frozen = pydantic.create_model("Patch", __config__={"frozen": True}, name=(str, ""))
    [decoded] = Codec(GenericAlias(set, frozen), "drafts").decode(encode({frozen()}))
    assert not decoded.model_fields_set


def echo(kind: Any) -> Any:
    def put(shop: Any, value: Any) -> Any:
        return [value.id, sorted(getattr(value, "model_fields_set", ()))]

    put.__annotations__["value"] = kind
    return release({}, put=tercet.command(put))


def test_argument_keeps_an_unset_field_from_a_factory_and_repeats_one_without_the_mark() -> None:
    kind = pydantic.create_model("Order", id=(int, pydantic.Field(default_factory=count().__next__)))
    machine = echo(kind)
    harness = Harness(machine)
    order: Any = kind()
    assert typed_call(harness, machine.put, order, idempotency_key="a") == [order.id, []]
    assert typed_call(harness, machine.put, kind(id=order.id), idempotency_key="a") == [order.id, []]


@pytest.mark.parametrize("default", [2, pydantic.Field(default_factory=lambda: 2)])
def test_unset_field_of_an_argument_has_the_default_of_the_caller_also_in_a_repeat(default: Any) -> None:
    old = pydantic.create_model("Order", id=(int, 1))
    harness = Harness(echo(pydantic.create_model("Order", id=(int, default))))
    for _ in range(2):
        assert typed_call(harness, echo(old).put, old(), idempotency_key="a") == [1, []]


def test_argument_may_not_grow_without_limit_by_the_defaults_of_its_caller() -> None:
    def orders(default: str) -> Any:
        return GenericAlias(list, pydantic.create_model("Order", note=(str, default)))

    old = orders("x" * (64 << 10))
    outcome = typed_call(Harness(echo(orders(""))), echo(old).put, [{}] * 65)
    assert "bytes of other defaults" in outcome.message


def test_argument_has_no_mark_for_a_class_that_is_no_model() -> None:
    old = pydantic.create_model("Order", id=(int, pydantic.Field(default_factory=lambda: 1)))
    strict = msgspec.defstruct("Order", [("id", int, 2)], forbid_unknown_fields=True)
    assert typed_call(Harness(echo(strict)), echo(old).put, old()) == [1, []]


def test_unset_in_an_argument_cannot_become_a_default() -> None:
    old = msgspec.defstruct("Order", [("id", int | msgspec.UnsetType, msgspec.UNSET)])
    harness = Harness(echo(msgspec.defstruct("Order", [("id", int, 2)])))
    assert "has UNSET for id" in typed_call(harness, echo(old).put, old()).message
    assert typed_call(harness, echo(old).put, old(1)) == [1, []]


def test_operator_sees_only_the_fields() -> None:
    harness = Harness(Users)
    assert harness.call("keep", {"name": "ann"}) == {"name": "ann", "email": None}
    for part in {"field": "drafts"}, {"part": "TIMERS"}, {"part": "EVENTS"}:
        request = rpc.InspectRequest(machine="users", **part)
        shown = str(finish(inspect(harness.member.custom.groups, request)))
        assert "email" in shown and UNSET_KEY not in shown


def test_subscriber_without_classes_gets_only_the_fields() -> None:
    harness = Harness(Users)
    harness.call("keep", {"name": "ann"})
    reply = finish(_read_events(rpc.EventsRequest(machine="users"), harness.member))
    [event] = rpc.EventsResponse.FromString(b"".join(reply.parts)).events
    assert event.data == '{"name":"ann","email":null}'


def test_query_by_name_gets_only_the_fields() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            await db.call(Users.keep, Patch(name="ann"))
            assert await db.call("users.get") == {"name": "ann", "email": None}

    tercet.SimulatedWorld(1, members=1, machines=[Users]).run(test)


@pytest.mark.parametrize("value", [1, "text", {}, {"a": 1}, {"a": False}, {"a": True, "b": 2}, [True]])
def test_key_of_a_user_that_is_spelled_like_the_mark_is_kept(value: Any) -> None:
    data = {"a": 1, UNSET_KEY: value}
    assert Codec(dict[str, Any], "data").decode(encode(data)) == data
    assert msgspec.json.decode(json_without_marks(to_json(data).decode())) == data


def holder(name: str, kind: Any) -> Any:
    return make_dataclass("Holder", [(name, kind)])


def converted(old: Any, kind: Any, function: Any) -> Harness:
    harness = with_draft(old)
    deploy(harness, release({"data": Table[int, kind]}, 2, change=conversion(kind, 2, function)))
    return harness


@pytest.mark.parametrize(
    ("name", "function"),
    [
        ("drafts", lambda old: {"drafts": old["drafts"][::-1]}),
        ("moved", lambda old: {"moved": (old["drafts"].pop(), old["drafts"].pop())}),
    ],
)
def test_model_that_a_conversion_moves_keeps_its_own_unset_fields(name: str, function: Any) -> None:
    drafts = GenericAlias(list, Patch)
    old = holder("drafts", drafts)([Patch(email=None), Patch(name=None, email=None)])
    harness = converted(old, holder(name, drafts), function)
    given = run(harness, lambda shop: [sorted(each.model_fields_set) for each in getattr(shop.data[1], name)])
    assert given == [["email", "name"], ["email"]]


@pytest.mark.parametrize("kind", [dict[str, str | None], tuple[Any, Patch | None]])
def test_model_that_a_conversion_turns_into_a_dict_has_no_mark(kind: Any) -> None:
    is_pair = kind.__origin__ is tuple
    old = holder("draft", Patch)(Patch(name="ann"))
    harness = converted(
        old, holder("draft", kind), lambda old: {"draft": [old["draft"], None]} if is_pair else old
    )
    plain = {"name": "ann", "email": None}
    assert run(harness, lambda shop: repr(shop.data[1].draft)) == repr((plain, None) if is_pair else plain)


@pytest.mark.parametrize(("phone", "expected"), [(None, {}), ("110", {"phone": "110"})])
def test_field_that_a_conversion_adds_with_its_default_is_unset(phone: Any, expected: Any) -> None:
    given = {"name": "ann", "email": None}
    harness = converted(Patch(**given), patch("name", "email", "phone"), lambda old: {**old, "phone": phone})
    assert changes(harness) == given | expected


def test_model_keeps_its_unset_fields_through_two_conversions_of_one_release() -> None:
    kind = holder("drafts", GenericAlias(list, Patch))
    harness = with_draft(holder("draft", Patch)(Patch(name="ann")))
    rename = conversion(kind, 2, lambda old: {"drafts": old["draft"]})
    wrap = conversion(kind, 3, lambda old: {"drafts": [old["drafts"]]})
    deploy(harness, release({"data": Table[int, kind]}, 3, rename=rename, wrap=wrap))
    assert run(harness, lambda shop: list(shop.data[1].drafts[0].model_fields_set)) == ["name"]


def test_model_keeps_its_unset_fields_until_the_conversion_of_an_inner_class() -> None:
    inner = holder("drafts", GenericAlias(list, Patch))
    outer = holder("moved", inner)
    former = holder("drafts", Patch)
    harness = with_draft(holder("inner", former)(former(Patch(name="ann"))))
    move = conversion(outer, 2, lambda old: {"moved": old["inner"]})
    wrap = conversion(inner, 2, lambda old: {"drafts": [old["drafts"]]})
    deploy(harness, release({"data": Table[int, outer]}, 2, move=move, wrap=wrap))
    assert run(harness, lambda shop: list(shop.data[1].moved.drafts[0].model_fields_set)) == ["name"]


def test_model_that_a_conversion_copies_keeps_its_unset_fields() -> None:
    kind = holder("drafts", GenericAlias(list, Patch))
    harness = converted(kind([Patch(name="ann")]), kind, deepcopy)
    assert run(harness, lambda shop: list(shop.data[1].drafts[0].model_fields_set)) == ["name"]


def test_conversion_marks_no_attribute_that_it_adds_to_a_struct() -> None:
    kind = msgspec.defstruct("Holder", [("draft", Patch), ("tries", int, 0)], forbid_unknown_fields=True)
    harness = converted(holder("draft", Patch)(Patch()), kind, lambda old: {**old, "tries": 0})
    assert run(harness, lambda shop: shop.data[1].tries) == 0


STRICT: Any = msgspec.defstruct("Patch", [("name", str | None, None)], forbid_unknown_fields=True)


def test_struct_that_forbids_unknown_fields_reads_a_stored_model() -> None:
    assert Codec(STRICT, "draft").decode(encode(patch("name")())) == STRICT()


def test_such_a_struct_reads_a_stored_model_inside_a_model_that_keeps_its_unset_fields() -> None:
    def draft(part: Any) -> Any:
        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        return pydantic.create_model("Draft", __config__=config, parts=(list[part], ...), note=(str, ""))

    old = patch("name")
    read = Codec(draft(STRICT), "draft").decode(encode(draft(old)(parts=[old()])))
    assert (read.parts, read.model_fields_set) == ([STRICT()], {"parts"})


def test_timer_has_no_mark_for_a_class_that_is_no_model() -> None:
    def shop(kind: Any) -> Any:
        def put(shop: Any, value: Any) -> None:
            shop.data = repr(value)

        put.__annotations__["value"] = kind
        return release({"data": str}, data="", put=tercet.command(put))

    old = patch("name")
    harness = Harness(shop(old))
    run(harness, lambda shop: shop.set_timer("later", 60, shop.put, old()))
    deploy(harness, shop(STRICT))
    harness.time += 61
    harness.run()
    assert run(harness, lambda shop: shop.data) == repr(STRICT())


def show(kind: Any) -> Any:
    def put(shop: Any, value: Any) -> str:
        return repr(value)

    put.__annotations__["value"] = kind
    return release({}, put=tercet.command(put))


def test_argument_of_another_release_keeps_a_key_that_is_spelled_like_the_mark() -> None:
    value = {UNSET_KEY: 1}
    assert typed_call(Harness(show(dict[str, int | None])), show(dict[str, int]).put, value) == repr(value)


def test_unset_field_of_an_argument_stays_absent_from_a_typed_dict() -> None:
    class Keys(TypedDict, total=False):
        name: str | None

    old = patch("name")
    assert typed_call(Harness(show(Keys)), show(old).put, old()) == "{}"
