"""Validation of state machine classes, and the fixes that its errors suggest."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows.table import Table


class Bank(StateMachine):
    total: int = 0
    accounts: dict[str, int]

    @command
    def deposit(self, name: str, amount: int) -> int:
        self.total += amount
        self.accounts[name] = self.accounts.get(name, 0) + amount
        return self.accounts[name]

    @query
    def names(self) -> list[str]:
        return list(self.accounts)


def test_state_machine_works_standalone() -> None:
    bank, other = Bank(), Bank()
    assert bank.deposit("ann", 5) == 5
    assert (bank.total, bank.names(), other.total, other.names()) == (5, ["ann"], 0, [])


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated lazily since Python 3.14")
def test_field_may_name_a_class_that_is_defined_later() -> None:
    source = "class Shop(StateMachine):\n    items: Table[str, Item]\n@dataclass\nclass Item:\n    name: str"
    names: dict[str, Any] = {"StateMachine": StateMachine, "dataclass": dataclass, "__name__": __name__}
    names["Table"] = Table
    exec(compile(source, "shop.py", "exec", dont_inherit=True), names)
    assert list(definition_of(names["Shop"]).tables) == ["items"]


def test_name_defaults_to_snake_case_class_name() -> None:
    class JobQueue(StateMachine): ...

    class Other(StateMachine, name="jobs-2", version=3): ...

    assert (JobQueue.machine_name, Other.machine_name, Other.machine_version) == ("job_queue", "jobs-2", 3)


def an_async_query() -> None:
    class Slow(StateMachine):
        @query
        async def read(self) -> int: ...


def a_field_without_a_value() -> None:
    class Bare(StateMachine):
        value: int


def a_field_with_an_evaluated_annotation() -> None:
    type("Bare", (StateMachine,), {"__annotations__": {"value": int}})


def a_decorator_with_parentheses() -> None:
    command()


def a_shared_dict() -> None:
    class Shared(StateMachine):
        jobs = {}  # noqa: RUF012


def an_assigned_table() -> None:
    class Hall(StateMachine):
        seats = Table[str, int]


def an_assigned_table_without_types() -> None:
    class Hall(StateMachine):
        seats = Table


def a_name_with_a_space() -> None:
    class Odd(StateMachine, name="my jobs"): ...


def a_version_of_zero() -> None:
    class Odd(StateMachine, version=0): ...


def a_lock_in_the_state() -> None:
    class Locked(StateMachine):
        lock: Callable[[], int] = lambda: 1

    definition_of(Locked)


def any_number_of_arguments() -> None:
    class Open(StateMachine):
        @command
        def add(self, *numbers: int) -> int:
            return sum(numbers)

    definition_of(Open)


def a_result_with_pairs_as_keys() -> None:
    class Hall(StateMachine):
        @query
        def plan(self) -> list[dict[tuple[str, int], str]]:
            return []

    definition_of(Hall)


def an_argument_with_pairs_as_keys() -> None:
    class Hall(StateMachine):
        @command
        def fill(self, plan: dict[tuple[str, int], str]) -> None: ...

    definition_of(Hall)


def an_init() -> None:
    class Begun(StateMachine):
        value: int = 0

        def __init__(self) -> None:
            self.value = 0

    definition_of(Begun)


def a_dataclass() -> None:
    @dataclass
    class Record(StateMachine):
        value: int = 0

    definition_of(Record)


def the_name_of_a_class() -> None:
    definition_of("counter.py:Counter")  # type: ignore[arg-type]


@pytest.mark.parametrize(("write", "output"), [
    (an_async_query, "Slow.read: a query cannot be async or yield.* write a plain def"),
    (a_field_without_a_value, "Bare.value needs an initial value: value: int = ..."),
    (a_field_with_an_evaluated_annotation, "Bare.value needs an initial value: value: int = ..."),
    (a_decorator_with_parentheses, "write @command without parentheses above a method"),
    (a_shared_dict, r"Shared.jobs is a mutable class variable.* jobs: dict\[...\]"),
    (an_assigned_table, r"Hall.seats is not a field: write seats: tercet.Table\[...\], with a colon"),
    (an_assigned_table_without_types, "Hall.seats is not a field"),
    (a_name_with_a_space, "'my jobs' is not a valid state machine name"),
    (a_version_of_zero, "Odd: version must be a positive integer, got 0"),
    (a_lock_in_the_state, "Locked.lock cannot be replicated"),
    (a_result_with_pairs_as_keys, "Hall.plan: its result cannot be sent as JSON: .* use a list of pairs"),
    (an_argument_with_pairs_as_keys, "Hall.fill: its arguments cannot be sent as JSON: dict keys must be"),
    (any_number_of_arguments, r"Open.add: the parameter \*numbers: .* is not supported: name each argument"),
    (an_init, "Begun has an __init__ .* set initial values in the class"),
    (a_dataclass, "Record has an __init__ .*@dataclass"),
    (the_name_of_a_class, "expected a subclass of tercet.StateMachine, got 'counter.py:Counter'"),
])  # fmt: skip
def test_invalid_class_error_suggests_fix(write: Callable[[], Any], output: str) -> None:
    with pytest.raises((TypeError, ValueError), match=output):
        write()
