"""A timer does not erase an attribute without a default that is newer than the timer."""

from __future__ import annotations

from typing import Any, TypedDict

import msgspec
import pytest

import tercet
from tercet.net.statemachine.calls import transaction
from tercet.net.statemachine.evolution.schema import PAST_DESCRIPTIONS_MAX
from tercet.net.statemachine.rows.layout import Timer
from tercet.net.statemachine.rows.timers import suspended_count

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, deploy, read, release


def typed_dict(*names: str) -> Any:
    return TypedDict("Flag", dict.fromkeys(names, int), total=False)  # type: ignore[operator]


def struct(*names: str) -> Any:
    return msgspec.defstruct("Flag", [(name, int | msgspec.UnsetType, msgspec.UNSET) for name in names])


def flags(kind: Any) -> Any:
    def put(shop: Any, flag: Any) -> None:
        shop.data["beta"] = flag

    def put_later(shop: Any, flag: Any) -> None:
        shop.set_timer("later", 60, shop.put, flag)

    put.__annotations__["flag"] = put_later.__annotations__["flag"] = kind
    return release({"data": Table[str, kind]}, put=tercet.command(put), put_later=tercet.command(put_later))


def flag_after_timer(harness: Harness, stored: dict[str, int]) -> tuple[dict[str, int], int]:
    """Store a flag, and fire the timer. Return the flag, and the number of suspended timers."""
    assert harness.call("put", stored) is None
    harness.time += 60
    harness.run()
    return read(harness)["beta"], suspended_count(harness.member.custom.groups, "shop")


def set_timer(harness: Harness, flag: dict[str, int], *, has_digest: bool = True) -> None:
    with pytest.MonkeyPatch.context() as patch:
        if not has_digest:  # as in 0.3
            patch.setattr(transaction, "Timer", lambda *args, types_digest, **named: Timer(*args, **named))
        assert harness.call("put_later", flag) is None


@pytest.mark.parametrize("has_digest", [True, False])
@pytest.mark.parametrize("define", [typed_dict, struct])
def test_timer_is_suspended_instead_of_erasing_a_newer_attribute(define: Any, has_digest: bool) -> None:
    harness = Harness(flags(define("on")))
    set_timer(harness, {"on": 0}, has_digest=has_digest)
    deploy(harness, flags(define("on", "user")))
    assert flag_after_timer(harness, {"on": 1, "user": 7}) == ({"on": 1, "user": 7}, 1)


def test_old_timer_runs_if_the_newer_attribute_is_unused() -> None:
    harness = Harness(flags(typed_dict("on")))
    set_timer(harness, {"on": 0})
    deploy(harness, flags(typed_dict("on", "user")))
    assert flag_after_timer(harness, {"on": 1}) == ({"on": 0}, 0)


@pytest.mark.parametrize("later_names", [(), ("region",)])
def test_timer_may_omit_an_attribute_that_its_class_has(later_names: tuple[str, ...]) -> None:
    harness = Harness(flags(typed_dict("on")))
    deploy(harness, flags(typed_dict("on", "user")))
    set_timer(harness, {"on": 0})
    deploy(harness, flags(typed_dict("on", "user", *later_names)))
    assert flag_after_timer(harness, {"on": 1, "user": 7}) == ({"on": 0}, 0)


def test_timer_without_a_digest_may_replace_an_attribute_that_it_has() -> None:
    harness = Harness(flags(typed_dict("on")))
    deploy(harness, flags(typed_dict("on", "user")))
    set_timer(harness, {"user": 8}, has_digest=False)
    assert flag_after_timer(harness, {"user": 7}) == ({"user": 8}, 0)


def test_timer_whose_class_is_forgotten_erases_nothing() -> None:
    harness = Harness(flags(typed_dict("on")))
    set_timer(harness, {"on": 0})
    names = ["on", "user"]
    for number in range(PAST_DESCRIPTIONS_MAX + 1):
        deploy(harness, flags(typed_dict(*names)))
        names.append(f"key{number}")
    assert flag_after_timer(harness, {"on": 1, "user": 7}) == ({"on": 1, "user": 7}, 1)
