"""A stored attribute that equals its default keeps its value when a release changes that default."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from typing import Any

import msgspec
import pytest

from tests.support.net.pairs import diagonal
from tests.support.net.statemachine.edits import VALUE_PLACES, WRAPPERS, Store, Typed, deploy_edit
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Euros, deploy, read, release

Sparse: Any = msgspec.defstruct("Sparse", [("tries", int, 1)], omit_defaults=True)


def without_init(default: int, **members: Any) -> Typed:
    """Return a dataclass whose ``__init__`` leaves an attribute in the class, and an instance with 1."""
    fields = [("tries", int, field(default=default, init=False))]
    kind = make_dataclass("Order", fields, namespace=members)
    order = kind()
    if default != 1:
        order.tries = 1
    return Typed(kind, order)


@pytest.mark.parametrize(
    ("place", "wrapper"),
    diagonal([*VALUE_PLACES, "job"], ["nothing", "list", "model"], others=pytest.mark.nightly),
)
def test_attribute_without_init_is_stored(place: str, wrapper: str) -> None:
    wrap = WRAPPERS[wrapper]
    assert not deploy_edit(place, wrap(without_init(1)), wrap(without_init(2)))


def test_attribute_without_init_is_stored_next_to_a_derived_one() -> None:
    old = without_init(1, __post_init__=lambda self: setattr(self, "derived", 0))
    assert not deploy_edit("item", old, without_init(2))


def test_attribute_without_init_is_stored_in_the_default_of_an_added_attribute() -> None:
    def with_order(default: int) -> Any:
        order = without_init(default).kind
        kind = make_dataclass("Euros", [("price", int), ("order", order, field(default_factory=order))])
        return release({"data": kind | None}, data=None)

    harness = Harness(release({"data": Euros | None}, data=Euros(5)))
    deploy(harness, with_order(1))
    deploy(harness, with_order(2))
    assert read(harness) == {"price": 5, "order": {"tries": 1}}


def test_event_cannot_omit_its_defaults() -> None:
    with pytest.raises(TypeError, match="omit_defaults"):
        Store("event", Typed(Sparse, Sparse()))


def test_argument_of_a_timer_cannot_omit_its_defaults() -> None:
    store = Store("timer", Typed(Sparse, Sparse()))
    assert "omit_defaults" in store.write(Harness(store.machine)).message
