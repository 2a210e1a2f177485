"""Each rule on values holds for each kind of record, with and without a Pydantic model inside."""

from __future__ import annotations

import dataclasses
from datetime import datetime
from enum import Enum
from types import GenericAlias, new_class
from typing import Annotated, Any, Final, Generic, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

import tercet
from tercet.net.values.arguments import arguments_to_stable_json, encode_arguments
from tercet.net.values.codec import Codec
from tercet.net.values.records import RecordKind, record_of
from tercet.net.values.shape import shape_of

from tests.support.net.pairs import diagonal
from tests.support.net.statemachine.edits import VALUE_PLACES, Store, Typed, deploy_edit
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import release, run
from tests.support.plugins.tiers import costly, nightly

T = TypeVar("T")
WINTER = datetime.fromisoformat("2027-01-05T09:00+00:00")
SUMMER = datetime.fromisoformat("2027-07-05T09:00+01:00")
SEASONS = {"winter": WINTER, "summer": SUMMER}
NO_DEFAULT: Any = object()
CONFIG = pydantic.ConfigDict(arbitrary_types_allowed=True)


class Address(pydantic.BaseModel, frozen=True):
    city: str = "Oslo"


@dataclasses.dataclass
class Variant:
    """Defines records of one kind. Each has the field ``part``, and possibly a model before it."""

    kind: RecordKind
    has_model: bool
    is_generic: bool = False  # the type of ``part`` is a type argument

    def __str__(self) -> str:
        return self.kind.name.lower() + "-generic" * self.is_generic + "-with-model" * self.has_model

    def define(
        self,
        part: Any,
        default: Any = NO_DEFAULT,
        *,
        init: bool = True,
        frozen: bool = False,
        name: str = "part",
    ) -> Any:
        """Return the annotation of a new record class."""
        hints = {"address": Address} if self.has_model else {}
        hints[name] = T if self.is_generic else part
        members: dict[str, Any] = {"__annotations__": hints, "__module__": __name__}
        if default is not NO_DEFAULT:
            declare: Any = attrs.field if self.kind is RecordKind.ATTRS else dataclasses.field
            members[name] = default if init else declare(default=default, init=False)

        def create(*bases: Any, **options: Any) -> Any:
            generic = (Generic[T],) if self.is_generic else ()  # type: ignore[index]
            return new_class("Order", (*bases, *generic), options, lambda scope: scope.update(members))

        match self.kind:
            case RecordKind.DATACLASS:
                cls = dataclasses.dataclass(create(), frozen=frozen)
            case RecordKind.STRUCT:
                cls = create(msgspec.Struct, frozen=frozen)
            case RecordKind.ATTRS:
                cls = attrs.define(create(), frozen=frozen, slots=False)
            case RecordKind.PYDANTIC_MODEL:
                cls = create(pydantic.BaseModel, frozen=frozen, **CONFIG)
            case RecordKind.PYDANTIC_DATACLASS:
                cls = pydantic.dataclasses.dataclass(create(), frozen=frozen, config=CONFIG)
            case RecordKind.NAMED_TUPLE:
                cls = create(NamedTuple)
            case RecordKind.TYPED_DICT:
                cls = create(TypedDict)
        return cls[part] if self.is_generic else cls

    def build(self, annotation: Any, **values: Any) -> Typed:
        """Return an instance. No validator converts its values, as after an assignment."""
        cls = getattr(annotation, "__origin__", annotation)
        if self.has_model:
            values = {"address": Address(), **values}
        if self.kind is RecordKind.PYDANTIC_MODEL:
            return Typed(annotation, cls.model_construct(**values))
        if self.kind is RecordKind.PYDANTIC_DATACLASS and "part" in values:
            instance = object.__new__(cls)
            vars(instance).update(values)
            return Typed(annotation, instance)
        return Typed(annotation, cls(**values))

    def holding(self, kind: Any, value: Any) -> Typed:
        return self.build(self.define(kind), part=value)

    @property
    def can_hold_models(self) -> bool:
        return self.kind not in (RecordKind.ATTRS, RecordKind.NAMED_TUPLE, RecordKind.TYPED_DICT)


ALL_VARIANTS = [
    Variant(kind, has_model, is_generic)
    for kind in RecordKind
    for has_model in (False, True)
    for is_generic in (False, True)
]
SUPPORTED = [variant for variant in ALL_VARIANTS if variant.can_hold_models or not variant.has_model]


def for_variants(*kinds: RecordKind, excluded: tuple[RecordKind, ...] = ()) -> Any:
    """Run a test for the supported variants of some kinds, by default all."""
    chosen = set(kinds or RecordKind) - set(excluded)
    return pytest.mark.parametrize("variant", [one for one in SUPPORTED if one.kind in chosen], ids=str)


def for_variants_in_each_place(*kinds: RecordKind) -> Any:
    """Like ``for_variants``, with each place. A class with a job table is slow to define."""
    variants = [variant for variant in SUPPORTED if variant.kind in kinds]
    cases = diagonal(VALUE_PLACES, variants, others=pytest.mark.nightly)
    cases += [(nightly if variant.is_generic else costly)("job", variant) for variant in variants]
    return pytest.mark.parametrize(("place", "variant"), cases, ids=str)


KINDS_WITH_INIT = (RecordKind.DATACLASS, RecordKind.ATTRS, RecordKind.PYDANTIC_DATACLASS)
for_each_variant = for_variants()
for_variants_with_init = for_variants(*KINDS_WITH_INIT)


def store(typed: Typed, place: str = "item") -> str:
    """Store a value. Return why that is rejected; "" after checking that it is read back unchanged."""
    release = Store(place, typed)
    harness = Harness(release.machine)
    failure = release.write(harness)
    if failure is not None:
        return str(failure.message)
    assert repr(release.read(harness, release)) == repr([typed.value])
    return ""


def returning(typed: Typed) -> Any:
    """Return the result of a command that returns a value, as plain JSON data; or its ``Failure``."""

    def give(self: Any) -> Any:
        return typed.value

    give.__annotations__ = {"return": typed.kind}
    return Harness(release({}, give=tercet.command(give))).call("give")


def taking(kind: Any) -> Any:
    def take(self: Any, value: Any) -> None: ...

    take.__annotations__ = {"value": kind, "return": None}
    return take


@pytest.mark.parametrize("variant", ALL_VARIANTS, ids=str)
def test_description_has_the_kind_and_the_fields(variant: Variant) -> None:
    has_default = variant.kind is not RecordKind.TYPED_DICT
    record = record_of(variant.define(int, 19 if has_default else NO_DEFAULT))
    assert record is not None
    assert record.kind is variant.kind
    assert record.names == ("address", "part")[not variant.has_model :]
    field = record.fields[-1]
    assert field.type in (int, T)
    assert field.default == (19 if has_default else msgspec.NODEFAULT)
    assert field.init


@pytest.mark.parametrize("variant", [one for one in ALL_VARIANTS if one not in SUPPORTED], ids=str)
def test_model_in_a_record_that_cannot_hold_one_is_rejected(variant: Variant) -> None:
    with pytest.raises(TypeError, match="the model Address cannot be in a"):
        Store("item", Typed(variant.define(int), None))


@for_variants_in_each_place(*RecordKind)
def test_value_is_read_back_unchanged(variant: Variant, place: str) -> None:
    assert store(variant.holding(list[int], [1]), place) == ""


@for_each_variant
def test_value_that_would_change_is_rejected(variant: Variant) -> None:
    assert "would be read back as [1] (list)" in store(variant.holding(Any, (1,)))
    assert "does not have its declared type" in store(variant.holding(int, "1"))
    assert "would be read back as [1] (list)" in returning(variant.holding(Any, (1,))).message
    kind, value = variant.holding(Any, (1,))
    with pytest.raises(TypeError, match="would be read back"):
        encode_arguments(taking(kind), [value], {})


@for_variants(excluded=(RecordKind.TYPED_DICT,))
def test_stored_default_outlives_a_change_of_the_default(variant: Variant) -> None:
    old = variant.build(variant.define(int, 19))
    new = variant.build(variant.define(int, 21), part=19)
    assert deploy_edit("item", old, new) == ""


@for_variants_in_each_place(*KINDS_WITH_INIT)
def test_default_without_init_outlives_a_change_of_the_default(variant: Variant, place: str) -> None:
    old = variant.build(variant.define(int, 19, init=False))
    new = variant.build(variant.define(int, 21, init=False))
    new.value.part = 19
    assert deploy_edit(place, old, new) == ""


@for_variants_with_init
def test_default_without_init_is_part_of_a_result_a_timer_and_an_added_attribute(
    variant: Variant,
) -> None:
    kind = variant.define(int, 19, init=False)
    assert returning(variant.build(kind))["part"] == 19
    assert '"part":19' in encode_arguments(taking(kind), [variant.build(kind).value], {}, for_timer=True)
    default = dataclasses.field(default_factory=lambda: variant.build(kind).value)
    shape = shape_of(dataclasses.make_dataclass("Cart", [("order", kind, default)]), defaults=True)
    assert msgspec.msgpack.decode(shape.parts["order"].default or b"")["part"] == 19


@for_variants_with_init
def test_assigned_attribute_without_init_is_never_lost(variant: Variant) -> None:
    typed = variant.build(variant.define(int, 19, init=False))
    typed.value.part = 7
    if variant.kind is RecordKind.PYDANTIC_DATACLASS:  # its validator accepts no value for such a field
        assert "holds 7, which a validator changes to 19" in store(typed)
    else:
        assert store(typed) == ""


@for_variants_with_init
def test_attribute_that_is_not_a_field_is_rejected(variant: Variant) -> None:
    typed = variant.holding(int, 1)
    typed.value.typo = 2
    with pytest.raises(TypeError, match="would lose the attribute typo"):
        Codec(typed.kind, "the order").encode(typed.value)


@pytest.mark.parametrize(
    ("season", "variant"), diagonal(SEASONS, SUPPORTED, others=pytest.mark.nightly), ids=str
)
def test_time_is_judged_by_its_type_and_its_zone(variant: Variant, season: str) -> None:
    when = SEASONS[season]
    assert store(variant.holding(datetime, when)) == ""
    local = variant.holding(datetime, when.astimezone(ZoneInfo("Europe/London")))
    assert "without its time zone" in store(local)
    assert "without its time zone" in returning(local).message
    with pytest.raises(TypeError, match="without its time zone"):
        encode_arguments(taking(local.kind), [local.value], {})
    for kind, value in [(Any, when), (object, when), (dict, {"at": when}), (set[Any], {when})]:
        assert "where no datetime is declared" in store(variant.holding(kind, value))


@for_each_variant
def test_declared_time_next_to_an_untyped_part_is_stored(variant: Variant) -> None:
    assert store(variant.holding(tuple[datetime, datetime, Any], (WINTER, SUMMER, "text"))) == ""


def test_untyped_time_of_an_earlier_build_does_not_block_changes_of_its_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness(release({"data": dict[str, Any]}, data={}))
    with monkeypatch.context() as earlier_build:
        earlier_build.setattr(Codec, "has_untyped_datetime", lambda self, value: False)
        assert run(harness, lambda self: self.data.update(at=WINTER)) is None
    assert run(harness, lambda self: self.data.update(user="ann")) is None
    assert run(harness, lambda self: self.data == {"at": WINTER, "user": "ann"}) is True


@for_each_variant
def test_renumbered_enum_is_rejected(variant: Variant) -> None:
    old: Any = Enum("State", ["NEW", "PAID"])
    new: Any = Enum("State", ["NEW", "CANCELLED", "PAID"])
    problem = deploy_edit("item", variant.holding(old, old.PAID), variant.holding(new, new.PAID))
    assert "stores the enum member PAID as 2" in problem


@for_each_variant
def test_set_in_an_argument_is_sorted_for_an_idempotency_key(variant: Variant) -> None:
    assert b"[1,8]" in arguments_to_stable_json(variant.holding(set[int], {8, 1}).value)


REJECTED_PARTS = {
    "omit_defaults": msgspec.defstruct("Sparse", [("tries", int, 1)], omit_defaults=True),
    "is not supported": complex,
    "the type parameter U|the generic class Order": GenericAlias(list, TypeVar("U")),
    "InitVar Login.password would be lost": dataclasses.make_dataclass(
        "Login", [("address", Address), ("password", dataclasses.InitVar[str])]
    ),
    "_total would be lost": Variant(RecordKind.ATTRS, False, is_generic=True).define(int, name="_total"),
}


@for_each_variant
@pytest.mark.parametrize("text", REJECTED_PARTS)
def test_type_that_cannot_be_stored_is_rejected_with_the_class(variant: Variant, text: str) -> None:
    with pytest.raises(TypeError, match=f"{text}|the model Address cannot be in a"):
        Harness(Store("item", Typed(variant.define(REJECTED_PARTS[text]), None)).machine)


@for_variants(excluded=(RecordKind.PYDANTIC_MODEL, RecordKind.PYDANTIC_DATACLASS))
def test_constraint_of_pydantic_outside_a_model_is_rejected(variant: Variant) -> None:
    with pytest.raises(TypeError, match="only in a model"):
        Store("item", Typed(variant.define(Annotated[int, pydantic.Field(gt=0)]), None))


@for_each_variant
def test_dict_key_that_json_lacks_is_rejected_with_the_class(variant: Variant) -> None:
    with pytest.raises(TypeError, match="dict keys must be strings or numbers"):
        release({}, take=tercet.command(taking(variant.define(dict[tuple[int, int], str]))))


@for_variants(excluded=(RecordKind.TYPED_DICT,))
def test_constant_must_be_frozen_at_every_level(variant: Variant) -> None:
    frozen = variant.define(Any, frozen=True)
    release({}, LIMITS=variant.build(frozen, part=1).value)
    with pytest.raises(TypeError, match="mutable class variable"):
        release({}, LIMITS=variant.build(frozen, part=[]).value)


@pytest.mark.parametrize("variant", [one for one in SUPPORTED if one.is_generic], ids=str)
def test_inherited_type_argument_is_known_to_the_rules(variant: Variant) -> None:
    base = variant.define(datetime)
    subclass = new_class("Booking", (base,), exec_body=lambda scope: scope.update(__module__=__name__))
    if variant.kind is RecordKind.ATTRS:
        subclass = attrs.define(subclass, slots=False)
    elif variant.kind is RecordKind.PYDANTIC_DATACLASS:
        subclass = pydantic.dataclasses.dataclass(subclass)
    typed = variant.build(subclass, part=SUMMER)
    assert store(typed) == ""


@pytest.mark.parametrize("kind", [RecordKind.DATACLASS, RecordKind.STRUCT])
def test_final_field_may_hold_a_model(kind: RecordKind) -> None:
    assert store(Variant(kind, has_model=False).holding(Final[Address], Address())) == ""


def test_plain_dataclass_may_derive_from_one_of_pydantic() -> None:
    base = Variant(RecordKind.PYDANTIC_DATACLASS, has_model=True).define(int)
    subclass = dataclasses.make_dataclass("Invoice", [("total", int)], bases=(base,))
    assert store(Typed(subclass, subclass(Address(), 1, 2))) == ""
