"""A value that lacks an attribute erases none: through a timer, under another key, or in a cleared table."""

from __future__ import annotations

from dataclasses import make_dataclass
from typing import Any, Literal, NamedTuple, TypedDict

import pydantic
import pytest

import tercet
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.rows.timers import suspended_count

from tests.support.net.statemachine.callers import typed_call
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, deploy, read, release, run

Old = make_dataclass("Flag", [("is_on", bool)])
New = make_dataclass("Flag", [("is_on", bool), ("users", str, "")])
Newer = make_dataclass("Flag", [("is_on", bool), ("users", str, ""), ("note", str, "")])


def flags(flag: Any) -> Any:
    def put(self: Any, name: str, value: Any) -> None:
        self.data[name] = value

    def later(self: Any, name: str, value: Any, steps: int = 1) -> None:
        if steps > 1:
            self.set_timer(name, 1, self.later, name, value, steps - 1)
        else:
            self.set_timer(name, 1, self.put, name, value=value)

    def later_for_bob(self: Any, name: str, value: Any) -> None:
        value.users = "bob"
        self.later(name, value)

    def move(self: Any, name: str, value: Any) -> None:
        del self.data[name]
        self.data["moved"] = value

    def replace_all(self: Any, name: str, value: Any) -> None:
        self.data.clear()
        self.data["only"] = value

    functions = (put, later, later_for_bob, move, replace_all)
    for function in functions:
        function.__annotations__["value"] = flag
    return release(
        {"data": Table[str, flag]}, **{function.__name__: tercet.command(function) for function in functions}
    )


OLD, NEW = flags(Old), flags(New)


def with_flag(users: str) -> Harness:
    harness = Harness(NEW)
    typed_call(harness, NEW.put, "a", New(True, users))
    return harness


def fire(harness: Harness) -> int:
    """Fire the timers, and return how many are suspended."""
    for _ in range(3):
        harness.time += 1
        harness.run()
    return suspended_count(harness.member.custom.groups, "shop")


@pytest.mark.parametrize("method", ["move", "replace_all"])
@pytest.mark.parametrize("users", ["ann", ""])
def test_changed_rows_of_a_table_count_together(method: str, users: str) -> None:
    harness = with_flag(users)
    outcome = typed_call(harness, getattr(OLD, method), "a", Old(False))
    assert isinstance(outcome, Failure) == bool(users)
    assert [New(**flag) for flag in read(harness).values()] == [New(bool(users), users)]


@pytest.mark.parametrize("steps", [1, 2])
@pytest.mark.parametrize("users", ["ann", ""])
@pytest.mark.parametrize("has_later_release", [False, True])
def test_timer_inherits_what_its_caller_lacked(steps: int, users: str, has_later_release: bool) -> None:
    harness = with_flag(users)
    assert typed_call(harness, OLD.later, "a", Old(False), steps) is None
    if has_later_release:
        deploy(harness, flags(Newer))
    assert fire(harness) == bool(users)
    assert read(harness)["a"].items() >= {"is_on": bool(users), "users": users}.items()


def test_timer_lacks_an_attribute_that_is_newer_than_it() -> None:
    harness = Harness(OLD)
    typed_call(harness, OLD.later, "a", Old(False))
    deploy(harness, NEW)
    typed_call(harness, NEW.put, "a", New(True, "ann"))
    assert fire(harness) == 1
    assert read(harness)["a"]["users"] == "ann"


def test_timer_may_replace_an_attribute_that_its_author_could_see() -> None:
    for set_timer, users in (
        (lambda harness: typed_call(harness, NEW.later, "a", New(False)), ""),
        (lambda harness: typed_call(harness, OLD.later_for_bob, "a", Old(False)), "bob"),
        (
            lambda harness: run(
                harness, lambda self: self.set_timer("a", 1, self.put, "a", {"is_on": False})
            ),
            "",
        ),
    ):
        harness = with_flag("ann")
        assert set_timer(harness) is None
        assert fire(harness) == 0
        assert read(harness) == {"a": {"is_on": False, "users": users}}


class Optional(TypedDict, total=False):
    is_on: bool
    users: str


def test_timer_may_omit_a_key_of_a_typed_dict() -> None:
    machine = flags(Optional)
    harness = Harness(machine)
    typed_call(harness, machine.put, "a", {"users": "ann"})
    typed_call(harness, machine.later, "a", {"is_on": True})
    assert (fire(harness), read(harness)) == (0, {"a": {"is_on": True}})


class Short(NamedTuple):
    is_on: bool


class Long(NamedTuple):
    is_on: bool
    users: str = ""


def test_timer_lacks_a_newer_attribute_of_an_array() -> None:
    old, new = flags(Short), flags(Long)
    harness = Harness(old)
    typed_call(harness, old.later, "a", Short(False))
    deploy(harness, new)
    typed_call(harness, new.put, "a", Long(True, "ann"))
    assert fire(harness) == 1


def tagged(tag: Any, **attributes: Any) -> Any:
    return pydantic.create_model("Flag", kind=(Literal[tag], tag), is_on=(bool, ...), **attributes)


@pytest.mark.parametrize("method", ["put", "later"])
@pytest.mark.parametrize("is_old_alone", [False, True])
def test_model_in_a_union_erases_no_attribute(method: str, is_old_alone: bool) -> None:
    old, new = tagged("flag"), tagged("flag", users=(str, ""))
    other = tagged("other", users=(str, ""), note=(str, ""))
    machine = flags(new | other)
    caller = flags(old if is_old_alone else old | other)
    harness = Harness(machine)
    typed_call(harness, machine.put, "a", new(is_on=True, users="ann"))
    outcome = typed_call(harness, getattr(caller, method), "a", old(is_on=False))
    if method == "later":
        assert fire(harness) == 1
    else:
        assert "would erase the attribute users" in outcome.message
    assert read(harness)["a"]["users"] == "ann"
    assert typed_call(harness, caller.put, "b", old(is_on=False)) is None


def test_model_in_a_union_may_reset_an_attribute_that_only_another_model_lacks() -> None:
    old, new = tagged("flag"), tagged("flag", users=(str, ""))
    other = tagged("other", users=(str, ""), note=(str, ""))
    machine = flags(list[new | other])  # type: ignore[valid-type]
    harness = Harness(machine)
    typed_call(harness, machine.put, "a", [other(is_on=True, users="ann")])
    caller = flags(list[old | other])  # type: ignore[valid-type]
    assert typed_call(harness, caller.put, "a", [other(is_on=True), old(is_on=True)]) is None
