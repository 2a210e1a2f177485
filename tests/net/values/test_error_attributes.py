"""The attributes of a declared error reach a caller with their names and types, or not at all."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from math import nan
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pytest

import tercet
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine import errors
from tercet.net.statemachine.errors import encode_rejection, typed_error_of
from tercet.net.values.error_args import describe_args, read_args
from tercet.net.values.error_attributes import declared_types, read_attributes

from tests.support.net.statemachine.edits import enum
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import release

REASON = enum("RETRY FRAUD")


def declined(base: type = tercet.Rejected, name: str = "Declined", **annotations: Any) -> Any:
    return type(name, (base,), {"__annotations__": annotations})


def error_of(kind: Any, **attributes: Any) -> Any:
    error = kind.__new__(kind)
    vars(error).update(attributes)
    return error


def receive(sent: Any, own_class: type) -> Any:
    """Return an error as a caller gets it whose only error class is ``own_class``."""
    text = sent if isinstance(sent, str) else encode_rejection(sent)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(errors, "error_classes", lambda: [own_class])
        return typed_error_of(rpc.CallFailure(message="declined", exception=text), module="")


def raising(error: Any) -> Any:
    def pay(self: Any) -> None:
        raise error

    return release({}, pay=tercet.command(pay))


@pytest.mark.parametrize(("kind", "value"), [
    (Decimal, Decimal("1.10")), (REASON, REASON.FRAUD), (bytes, b"abc"), (dict[int, int], {7: 1}),
    (tuple[int, ...], (1,)),
])  # fmt: skip
def test_attribute_that_is_not_plain_json_needs_an_annotation_also_in_a_unit_test(
    kind: Any, value: Any
) -> None:
    annotated = declined(value=kind)
    assert vars(receive(error_of(annotated, value=value), annotated)) == {"value": value}
    with pytest.raises(annotated):
        raising(error_of(annotated, value=value))().pay()

    machine = raising(error_of(declined(), value=value))
    assert Harness(machine).call("pay").cause == rpc.CallFailure.UNEXPECTED
    with pytest.raises(TypeError, match=r"Declined cannot reach a caller.*the attribute value"):
        machine().pay()


@pytest.mark.parametrize(("kind", "value"), [(bytes, "abcd"), (float, nan), (str, b"abc")])
def test_annotation_does_not_excuse_another_value(kind: Any, value: Any) -> None:
    with pytest.raises(TypeError, match="the attribute value"):
        encode_rejection(error_of(declined(value=kind), value=value))


@pytest.mark.parametrize("declare", [dataclass(slots=True), attrs.define, attrs.frozen])
def test_attribute_in_a_slot_arrives(declare: Any) -> None:
    kind = declare(declined(owed=Decimal))
    received = receive(kind(owed=Decimal("1.10")), kind)
    assert (type(received), received.owed) == (kind, Decimal("1.10"))
    assert not hasattr(receive(kind.__new__(kind), kind), "owed")


class Short(tercet.Rejected):
    hint: Undefined  # noqa: F821
    missing: Decimal

    def __init__(self, text: str, account: list[int], price: int = 0) -> None: ...


def test_annotation_that_is_undefined_or_does_not_fit_is_ignored() -> None:
    attributes = {"hint": "wait", "missing": Decimal(1), "account": "ann"}
    assert vars(receive(error_of(Short, **attributes), Short)) == attributes


def test_renamed_attribute_is_refused_but_not_another_renamed_parameter_of_init() -> None:
    def short(initializer: Any) -> Any:
        return type("Short", (tercet.Rejected,), {"__init__": initializer})

    def other_text(self: Any, message: str, price: int) -> None: ...
    def other_price(self: Any, text: str, cents: int) -> None: ...

    assert receive(error_of(short(other_text), price=5), Short).price == 5
    refused = receive(error_of(short(other_price), cents=5), Short)
    assert (
        type(refused) is tercet.Rejected and "declined (" in str(refused) and "has cents for" in str(refused)
    )


@pytest.mark.parametrize(
    ("own", "value"), [(enum("LIMIT RETRY FRAUD"), "FRAUD"), (enum("RETRY"), "FRAUD"), (int, "RETRY")]
)
def test_attribute_that_the_caller_would_misread_gives_a_plain_rejection(own: Any, value: str) -> None:
    sent = error_of(declined(reason=REASON), reason=REASON[value])
    assert type(receive(sent, declined(reason=own))) is tercet.Rejected


def test_caller_without_an_annotation_keeps_only_plain_attributes_also_with_a_base_class() -> None:
    base = declined(name="Failed", code=int)
    sent = error_of(declined(base, reason=REASON, text=str), reason=REASON.FRAUD, text="no")
    for own in (declined(), declined(name="Failed", other=int)):
        error = receive(sent, own)
        assert (type(error), vars(error)) == (own, {"text": "no"})


def test_outcome_of_an_earlier_build_has_no_types() -> None:
    own = declined(reason=REASON)
    sent = msgspec.json.decode(encode_rejection(error_of(own, reason=REASON.FRAUD, count=1)))
    del sent["types"]
    assert vars(receive(msgspec.json.encode(sent).decode(), own)) == {"reason": REASON.FRAUD, "count": 1}
    assert receive(msgspec.json.encode(sent).decode(), declined(reason=str)).reason == REASON.FRAUD.value


class Cause(Enum):
    EXPIRED = 1


@dataclass
class Card:
    limit: Decimal


@pytest.mark.parametrize("value", [
    Cause.EXPIRED, Decimal("1.10"), UUID(int=7), b"abc", datetime(2030, 1, 2, tzinfo=UTC), timedelta(3), 1.5,
    ("a", 1), {"causes": [{Cause.EXPIRED}, None]}, Card(Decimal(5)), [Card(Decimal(5))],
], ids=repr)  # fmt: skip
def test_args_keep_their_types(value: Any) -> None:
    kind = declined(card=Card)
    assert repr(receive(kind("text", value), kind).args) == repr(("text", value))


@pytest.mark.parametrize("args", [(Cause.EXPIRED, Decimal("1.10")), ("text", 5), (7,)], ids=repr)
def test_args_of_a_plain_rejection_keep_their_types(args: tuple[Any, ...]) -> None:
    error = receive(tercet.Rejected(*args), declined())
    assert (type(error), repr(error.args)) == (tercet.Rejected, repr(args))


@pytest.mark.parametrize("args", [(), ("text",), (ValueError("text"),)], ids=repr)
def test_plain_rejection_with_a_text_or_an_unsendable_arg_has_only_its_message(args: tuple[Any, ...]) -> None:
    assert encode_rejection(tercet.Rejected(*args)) == ""


@pytest.mark.parametrize("value", [Card(Decimal(5)), nan, {7: 1}], ids=repr)
def test_arg_that_would_change_is_a_bug(value: Any) -> None:
    with pytest.raises(TypeError, match=r"args\[0\]"):
        encode_rejection(declined()(value))


def test_caller_that_lacks_the_type_of_an_arg_gets_the_class_and_the_message() -> None:
    own = declined()
    without_enum = encode_rejection(own(Cause.EXPIRED)).replace('"Cause"', '"Unknown"')
    for sent in (declined(card=Card)(Card(Decimal(5))), without_enum):
        error = receive(sent, own)
        assert (type(error), error.args) == (own, ("declined",))


@pytest.mark.parametrize("kind", [declined(), declined(cause=Cause)])
def test_arg_that_the_caller_would_misread_gives_a_plain_rejection(kind: Any) -> None:
    renamed = encode_rejection(kind(Cause.EXPIRED)).replace("EXPIRED", "STOLEN")
    assert type(receive(renamed, kind)) is tercet.Rejected


def test_default_that_an_error_omits_does_not_become_another_value() -> None:
    def full(default: int, *, omit_defaults: bool) -> Any:
        limit = msgspec.defstruct("Limit", [("count", int, default)], omit_defaults=omit_defaults)
        return type("Full", (tercet.Rejected,), {"__annotations__": {"limit": limit}})

    sender = full(1, omit_defaults=True)
    limit = declared_types(sender)["limit"]
    types = describe_args(sender(limit.decode(b"{}")))
    receiver = full(2, omit_defaults=False)
    with pytest.raises(ValueError, match="the receiver has another default"):
        read_attributes(receiver, {"limit": {}}, {"limit": limit.shape}, is_base=False)
    with pytest.raises(ValueError, match="the receiver has another default"):
        read_args(receiver, [{}], types)
