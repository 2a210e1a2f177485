"""The declaration of a presence table, and the table in a unit test."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from typing import Any

import pytest

import tercet
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.statemachine.presence import Fleet, Session


def declare(annotation: Any, assigned: Any, **members: Any) -> Any:
    namespace = {"__annotations__": {"online": annotation}, "online": assigned, **members}
    return type(tercet.StateMachine)("Agents", (tercet.StateMachine,), namespace)


def test_class_and_its_name_mean_the_same_keys() -> None:
    for kind in (Session, "Session"):
        machine = declare(tercet.Table[str, int], tercet.presence(kind))
        assert definition_of(machine).schema.presence == {"online": "Session"}


@pytest.mark.parametrize("kind", [int, Session(), "hub.Session", "", None])
def test_anything_but_a_remote_class_or_its_name_is_rejected(kind: Any) -> None:
    with pytest.raises(TypeError, match=r"remote|plain name"):
        tercet.presence(kind)


@pytest.mark.parametrize(
    "annotation", [dict[str, int], tercet.Table[int, int], tercet.Table, tercet.JobTable[str, int], int]
)
def test_field_of_another_type_is_rejected(annotation: Any) -> None:
    with pytest.raises(TypeError, match=r"declare it as tercet.Table\[str, int\]"):
        declare(annotation, tercet.presence(Session))


def test_field_without_an_annotation_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"Agents\.online"):

        class Agents(tercet.StateMachine):
            online = tercet.presence(Session)


def takes_int(self: Any, key: int) -> None: ...
def takes_two(self: Any, key: str, token: int) -> None: ...
def takes_str(self: Any, key: str) -> None: ...


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({}, "must name a method with @tercet.command"),
        ({"refresh": takes_str}, "must name a method with @tercet.command"),
        ({"refresh": tercet.query(takes_str)}, "must name a method with @tercet.command"),
        ({"refresh": tercet.command(takes_int)}, "key is declared as int"),
        ({"refresh": tercet.command(takes_two)}, "missing a required argument"),
    ],
)
def test_on_change_is_checked_with_the_class(members: dict[str, Any], message: str) -> None:
    with pytest.raises(TypeError, match=f"Agents.online: on_change='refresh' .*{message}"):
        declare(tercet.Table[str, int], tercet.presence(Session, on_change="refresh"), **members)


def test_on_change_must_be_a_name() -> None:
    with pytest.raises(TypeError, match="the name of a command"):
        tercet.presence(Session, on_change=takes_str)  # type: ignore[arg-type]


CHANGES: dict[str, Callable[[Any], object]] = {
    "set": lambda fleet: fleet.online.__setitem__("b", 2),
    "delete": lambda fleet: fleet.online.__delitem__("a"),
    "pop": lambda fleet: fleet.online.pop("absent", None),
    "popitem": lambda fleet: fleet.online.popitem(),
    "clear": lambda fleet: fleet.online.clear(),
    "update": lambda fleet: fleet.online.update(b=2),
    "setdefault": lambda fleet: fleet.online.setdefault("b", 2),
    "assign": lambda fleet: setattr(fleet, "online", {}),
    "assign another table": lambda fleet: setattr(fleet, "online", fleet.other),
}


class Changing(Fleet):
    other: tercet.Table[str, int] = tercet.presence("Hub")

    @tercet.command
    def change(self, how: str) -> None:
        CHANGES[how](self)

    @tercet.command
    def try_change(self) -> int:
        with suppress(TypeError):
            self.change("set")
        return self.online["a"]


@pytest.mark.parametrize("how", CHANGES)
def test_command_cannot_change_the_table(how: str) -> None:
    fleet = Changing()
    fleet.set_presence(fleet.online, "a", 1)
    with pytest.raises(TypeError, match=r"Changing\.online is a presence table"):
        fleet.change(how)
    assert fleet.tokens() == {"a": 1}


def test_rollback_of_an_inner_command_keeps_the_table() -> None:
    fleet = Changing()
    fleet.set_presence(fleet.online, "a", 1)
    assert fleet.try_change() == 1


def test_unit_test_makes_a_key_come_and_go() -> None:
    fleet = Fleet()
    online = fleet.online
    for token in (3, 4):
        fleet.set_presence(online, "a", token)
    copy = deepcopy(fleet)
    fleet.set_presence(online, "a", None)
    copy.set_presence(copy.online, "b", 5)
    assert (dict(online), fleet.runs()) == ({}, {"a": [3, 4, None]})
    assert copy.tokens() == {"a": 4, "b": 5}


def test_failing_on_change_fails_the_unit_test_and_is_retried() -> None:
    fleet = Fleet()
    fleet.fails = True
    with pytest.raises(RuntimeError, match="a bug"):
        fleet.set_presence(fleet.online, "a", 3)
    fleet.fails = False
    fleet.advance_time(1)
    assert fleet.runs() == {"a": [3]}


def test_set_presence_rejects_what_a_cluster_cannot_have() -> None:
    fleet: Any = Fleet()
    for table in (fleet.seen, Fleet.online, Fleet().online, None):
        with pytest.raises(TypeError, match=r"declared with tercet\.presence"):
            fleet.set_presence(table, "a", 1)
    for key, token in (("", 1), ("a" * 199, 1), ("a", 0), ("a", True), ("a", 2**63)):
        with pytest.raises(ValueError, match=r"key|token"):
            fleet.set_presence(fleet.online, key, token)
    assert fleet.tokens() == {}


def test_presence_without_an_annotation_is_rejected_with_the_right_one() -> None:
    with pytest.raises(TypeError, match=r"write online: tercet\.Table\[str, int\] = tercet\.presence"):

        class Fleet(tercet.StateMachine):
            online = tercet.presence("Session")
