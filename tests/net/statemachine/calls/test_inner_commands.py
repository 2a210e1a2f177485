"""A command that another one calls has no effect if it raises an exception."""

from __future__ import annotations

import json
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

import tercet
from tercet.net.statemachine.calls import inner_commands
from tercet.net.statemachine.declare import transaction_of
from tercet.net.statemachine.rows.undo_log import UndoLog

from tests.support.net.statemachine.harness import Harness


@dataclass
class Account:
    cents: int = 0
    notes: list[int] = field(default_factory=list)


@dataclass
class Noted:
    number: int


def change(account: Account, number: int) -> None:
    account.cents += number
    account.notes.append(number)


#: Each step gets the state machine, a key, and the accounts that its command has read or was passed.
STEPS: dict[str, Callable[[Any, int, list[Account]], object]] = {
    "assign": lambda m, key, _: setattr(m, "total", m.total + key),
    "append": lambda m, key, _: m.log.append(key),
    "replace list": lambda m, key, _: setattr(m, "log", [key, *m.log]),
    "toggle": lambda m, key, _: m.tags.symmetric_difference_update({key}),
    "put item": lambda m, key, _: m.by_key.update({key: Account(key)}),
    "pop item": lambda m, key, held: held.append(m.by_key.pop(key)),
    "hold item": lambda m, key, held: held.append(m.by_key[key]),
    "change item": lambda m, key, _: change(m.by_key[key], key),
    "put row": lambda m, key, _: m.rows.update({key: Account(key)}),
    "pop row": lambda m, key, held: held.append(m.rows.pop(key)),
    "hold row": lambda m, key, held: held.append(m.rows[key]),
    "change row": lambda m, key, _: change(m.rows[key], key),
    "change rows": lambda m, key, _: [change(row, key) for row in m.rows.values(start=key)],
    "clear rows": lambda m, key, _: key or m.rows.clear(),
    "replace rows": lambda m, key, _: key or setattr(m, "rows", deepcopy(m.rows)),
    "put number": lambda m, key, _: m.numbers.update({key: len(m.numbers)}),
    "pop number": lambda m, key, _: m.numbers.popitem(),
    "change held": lambda m, key, held: [change(account, key) for account in held],
    "store held": lambda m, key, held: m.rows.update({key: held[-1]}),
    "emit": lambda m, key, _: m.emit(Noted(m.last_event())),
    "set timer": lambda m, key, _: m.set_timer(str(key), 1e6 + m.total, m.run, []),
    "cancel timer": lambda m, key, _: m.log.append(int(m.cancel_timer(str(key)))),
    "add job": lambda m, key, _: m.jobs.add_or_update(key, Account(key), group=str(key % 2), priority=key),
    "change job": lambda m, key, _: change(m.jobs[key], key),
    "delete job": lambda m, key, _: m.jobs.discard(key),
    "fail job": lambda m, key, _: m.jobs.fail(key, "broken"),
    "retry job": lambda m, key, _: m.jobs.retry(key),
    "pause": lambda m, key, _: m.jobs.pause(str(key % 2)),
}


class Interpreter(tercet.StateMachine, name="interpreter"):
    """Runs a program: a list of steps, each with a key or an inner program."""

    total: int = 0
    log: list[int]
    tags: set[int]
    by_key: dict[int, Account]
    rows: tercet.Table[int, Account]
    numbers: tercet.Table[int, int]
    jobs: tercet.JobTable[int, Account] = tercet.job_options(on_failure="on_failure")
    events = (Noted,)

    @tercet.command
    def run(self, program: list[Any], passed: list[Account] | None = None) -> list[Account]:
        held = [] if passed is None else passed
        for name, argument in program:
            if name == "try":
                with suppress(tercet.Rejected):
                    held += self.call(argument, held[-1:])
            elif name == "call":
                held += self.call(argument, [])
            elif name == "reject":
                if argument or (self.total + len(self.log) + len(self.rows)) % 2:
                    raise tercet.Rejected("no")
            else:
                with suppress(LookupError):
                    STEPS[name](self, argument, held)
        return held

    def call(self, program: list[Any], passed: list[Account]) -> list[Account]:
        return self.run(program, passed=passed)

    @tercet.command
    def on_failure(self, key: int) -> None:
        pass

    @tercet.query
    def read(self) -> str:
        tables = [dict(table) for table in (self.rows, self.numbers, self.jobs)]
        return repr([self.total, self.log, sorted(self.tags), self.by_key, tables, self.last_event()])


class Model(Interpreter, name="interpreter"):
    """Tries each inner program on a deep copy, and repeats it on the state only if it succeeds."""

    def call(self, program: list[Any], passed: list[Account]) -> list[Account]:
        run = Interpreter.run.function
        call = transaction_of(self)
        fields = dict(vars(self))
        timers = call.timers
        events = call.events
        copied_fields, copied_arguments = deepcopy((fields, passed))
        vars(self).update(copied_fields)
        call.timers = timers.copy()
        call.events = events.copy()
        try:
            run(self, program, copied_arguments)
        finally:
            vars(self).clear()
            vars(self).update(fields)
            call.timers = timers
            call.events = events
        return run(self, program, passed)


def random_program(random: Random, steps: list[str], depth: int) -> list[Any]:
    program: list[Any] = []
    for _ in range(random.randint(2, 6)):
        if depth and random.random() < 0.35:
            inner = random_program(random, steps, depth - 1)
            if random.random() < 0.7:
                inner.append(["reject", random.randrange(2)])
            program.append([random.choice(["try", "try", "try", "call"]), inner])
        else:
            program.append([random.choice(steps), random.randrange(3)])
    return program


def rows_of(harness: Harness) -> dict[str, dict[bytes, bytes]]:
    rows = harness.state()
    del rows["interpreter"][b"tags"]  # a set has no order
    return {group: items for group, items in rows.items() if items}


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(30))
def test_random_programs_agree_with_a_model_that_copies_the_state(seed: int) -> None:
    random = Random(seed)
    member = Harness(Interpreter)
    model = Harness(Model)
    alone = Interpreter()
    for _ in range(10):
        subject = random.choice(["", "row", "job", "item"])
        steps = [name for name in STEPS if subject in name or "held" in name]
        program = random_program(random, steps, depth=3)
        assert member.call("run", program) == model.call("run", program), program
        assert rows_of(member) == rows_of(model), program
        with suppress(tercet.Rejected):
            alone.run(program)
        assert alone.read() == member.call("read") == model.call("read"), program


class Bank(tercet.StateMachine):
    cents: int = 100
    limits: dict[int, int]
    accounts: tercet.Table[int, Account]
    payouts: tercet.JobTable[int, int] = tercet.job_options(max_attempts=1, on_failure="pay_all_of")

    @tercet.command
    def pay(self, cents: int) -> None:
        self.cents -= cents
        if self.cents < 0:
            raise tercet.Rejected("overdrawn")

    @tercet.command
    def pay_all(self, amounts: list[int]) -> None:
        for cents in amounts:
            with suppress(tercet.Rejected):
                self.pay(cents)

    @tercet.command
    def pay_all_of(self, cents: int) -> None:
        self.pay_all([1000, cents])

    @tercet.command
    def apply(self, name: str) -> Any:
        RUNS.append(name)
        return SCRIPTS[name](self)

    @tercet.query
    def balance(self) -> int:
        return self.cents


RUNS: list[str] = []
SCRIPTS: dict[str, Callable[[Any], Any]] = {}


def script(function: Callable[[Any], Any]) -> str:
    """Register the body of a command, and return the argument with which ``Bank.apply`` runs it."""
    name = str(len(SCRIPTS))
    SCRIPTS[name] = function
    return name


def fails_after(function: Callable[[Any], object], machine: Any) -> None:
    """Call an inner command that runs ``function`` and then has a bug."""
    with pytest.raises(ZeroDivisionError):
        machine.apply(script(lambda inner: (function(inner), 1 / 0)))


@pytest.mark.parametrize(
    ("amounts", "runs", "left"), [([10, 20], 1, 70), ([10, 200], 2, 90), ([200, 60, 300], 2, 40)]
)
def test_command_runs_again_only_after_a_failure(amounts: list[int], runs: int, left: int) -> None:
    name = script(lambda bank: bank.pay_all(amounts))
    bank = Bank()
    bank.apply(name)
    assert (RUNS.count(name), bank.cents) == (runs, left)


def test_failure_that_only_the_second_run_reaches_is_rolled_back() -> None:
    def pay(bank: Bank) -> None:
        bank.pay_all([200])
        if bank.cents == 100:
            bank.pay_all([300, 1])

    bank = Bank()
    bank.apply(script(pay))
    assert bank.cents == 99


def test_unhandled_rejection_needs_no_second_run() -> None:
    inner = script(lambda bank: bank.pay(200))
    outer = script(lambda bank: bank.apply(inner))
    assert Harness(Bank).call("apply", outer).message == "overdrawn"
    assert RUNS.count(outer) == 1


@pytest.mark.parametrize("is_same_exception", [False, True])
def test_handler_that_raises_sees_the_restored_state(is_same_exception: bool) -> None:
    def pay(bank: Bank) -> None:
        try:
            bank.pay(200)
        except tercet.Rejected as error:
            error.args = (f"{bank.cents} left",)
            if is_same_exception:
                raise
            raise tercet.Rejected(*error.args) from None

    assert Harness(Bank).call("apply", script(pay)).message == "100 left"


def test_error_that_the_failed_changes_have_caused_is_dropped() -> None:
    bank = Bank()
    assert bank.apply(script(lambda bank: bank.pay_all([200]) or 1 // (bank.cents + 100))) == 0


def test_loop_that_the_failed_changes_keep_from_ending_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    tried = []

    def pay_most(bank: Bank) -> None:
        for cents in range(102, 0, -1):
            tried.append(cents)
            with suppress(Exception):
                return bank.pay(cents)

    monkeypatch.setattr(inner_commands, "FAILURES_MAX", 4)
    bank = Bank()
    bank.apply(script(pay_most))
    assert bank.cents == 0
    assert tried == [102, 101, 100, 99, 98, 102, 101, 100]


def test_only_the_inner_commands_that_fail_get_a_savepoint(monkeypatch: pytest.MonkeyPatch) -> None:
    savepoints = []
    savepoint = UndoLog.savepoint
    monkeypatch.setattr(UndoLog, "savepoint", lambda *args: savepoints.append(1) or savepoint(*args))
    Bank().pay_all([1] * 50 + [200])
    assert len(savepoints) == 1


def test_loops_of_the_outer_command_continue() -> None:
    def visit(bank: Bank) -> list[int]:
        bank.limits = dict.fromkeys(range(6), 0)
        del bank.limits[0], bank.limits[1]  # a dict that is filled again would close this gap
        bank.accounts.update({key: Account() for key in range(3)})
        visited = []
        for key in bank.limits:
            fails_after(lambda inner: inner.limits.update({2: 1}), bank)
            visited.append(key)
        for key in bank.accounts:
            fails_after(lambda inner: inner.accounts.pop(2, None), bank)
            fails_after(lambda inner: inner.accounts.clear(), bank)
            visited.append(key)
        return visited

    assert Bank().apply(script(visit)) == [2, 3, 4, 5, 0, 1, 2]


def test_arguments_are_restored() -> None:
    class Notes(tercet.StateMachine):
        @tercet.command
        def inner(self, first: list[int], second: list[int]) -> None:
            first.append(1)
            second.append(2)
            raise tercet.Rejected("no")

        @tercet.command
        def outer(self, first: list[int], second: list[int]) -> list[int]:
            with suppress(tercet.Rejected):
                self.inner(first, second=second)
            return first + second

    assert Notes().outer([7], [8]) == [7, 8]


def test_copy_of_a_table_after_a_rollback_is_independent() -> None:
    def change_copy(bank: Bank) -> None:
        bank.accounts[1] = Account()
        bank.pay_all([200])
        deepcopy(bank.accounts)[1].cents = 5

    bank = Bank()
    bank.apply(script(change_copy))
    assert bank.accounts[1] == Account()


def test_timer_rolls_back_its_inner_command() -> None:
    member = Harness(Bank)
    member.call("apply", script(lambda bank: bank.set_timer("pay", 0, bank.pay_all, [200, 1])))
    member.rewrite()
    assert member.call("balance") == 99


def test_on_failure_rolls_back_its_inner_command() -> None:
    bank = Bank()
    bank.payouts.add(7, 0)
    bank.payouts.start_attempt()
    bank.payouts.fail_attempt(7, "broken")
    bank.advance_time(1)
    assert bank.cents == 93


def test_attempt_that_an_inner_command_has_ended_is_still_running() -> None:
    def postpone(bank: Bank) -> int:
        fails_after(lambda inner: inner.payouts.postpone(7, 10), bank)
        bank.payouts[7] += 1
        return bank.payouts[7]

    def delete(bank: Bank) -> int:
        bank.payouts.postpone(7, 10)
        fails_after(lambda inner: inner.payouts.discard(7), bank)
        return bank.payouts[7]

    bank = Bank()
    bank.payouts.add(7, 10)
    bank.payouts.start_attempt()
    bank.payouts.add_or_update(7, 20)
    with bank.payouts.holding(7):
        assert bank.apply(script(postpone)) == 11
        assert bank.payouts.status(7).state == "running"
        assert bank.apply(script(delete)) == 11
    assert bank.payouts[7] == 20


@pytest.mark.parametrize("raises_on_failed_changes", [False, True])
def test_upgrade_rolls_back_its_inner_command(raises_on_failed_changes: bool) -> None:
    class Upgraded(Bank, name="bank", version=2):
        def upgrade(self, version: int) -> None:
            self.pay_all([200, 1])
            assert self.cents > 0 or not raises_on_failed_changes

    member = Harness(Bank)
    assert member.deploy(Upgraded) == ""
    assert member.call("balance") == 99


def test_command_of_a_base_class_is_rolled_back() -> None:
    class Lenient(Bank):
        @tercet.command
        def pay(self, cents: int) -> None:
            with suppress(tercet.Rejected):
                super().pay(cents)

    bank = Lenient()
    bank.pay(200)
    assert bank.cents == 100


def test_changes_of_a_plain_method_survive_its_exception() -> None:
    def pay(bank: Bank) -> None:
        with suppress(tercet.Rejected):
            Bank.pay.function(bank, 200)

    bank = Bank()
    bank.apply(script(pay))
    assert bank.cents == -100


@dataclass(slots=True)
class Slotted:
    cents: int
    notes: list[int]


@dataclass(frozen=True)
class Frozen:
    cents: int
    notes: list[int]


class Struct(msgspec.Struct):
    cents: int
    notes: list[int]


class FrozenStruct(msgspec.Struct, frozen=True):
    cents: int
    notes: list[int]


@attrs.define
class Attrs:
    cents: int
    notes: list[int]


class Validated(pydantic.BaseModel, validate_assignment=True):
    cents: int = 0
    notes: list[int]


@pytest.mark.parametrize("kind", [Account, Slotted, Frozen, Struct, FrozenStruct, Attrs, Validated])
def test_savepoint_restores_a_record_in_place(kind: Any) -> None:
    record = kind(cents=1, notes=[1])
    notes = record.notes
    with suppress(KeyError), UndoLog().savepoint((record,)):
        notes.append(2)
        with suppress(AttributeError, ValueError):  # it is frozen, or accepts only its fields
            record.cents = 2
            record.notes = []
            record.typo = 1
        raise KeyError
    assert record == kind(cents=1, notes=[1])
    assert record.notes is notes
    assert not hasattr(record, "typo")


def test_savepoint_restores_which_attributes_are_set() -> None:
    model = Validated(notes=[])
    slotted = Slotted(1, [])
    del slotted.cents
    with suppress(KeyError), UndoLog().savepoint(model, slotted):
        model.cents = slotted.cents = 2
        raise KeyError
    assert model.model_fields_set == {"notes"}
    assert not hasattr(slotted, "cents")


@pytest.mark.parametrize("kind", [dict, Counter, OrderedDict])
def test_savepoint_restores_the_order_of_a_dict(kind: Any) -> None:
    items = kind({"a": 1, "b": 2})
    data = bytearray(b"a")
    with suppress(KeyError), UndoLog().savepoint(items, data):
        items["a"] = items.pop("a")
        data += b"b"
        raise KeyError
    with suppress(KeyError), UndoLog().savepoint(items):
        items["a"] = True
        items["c"] = 3
        raise KeyError
    assert json.dumps(items) == '{"a": 1, "b": 2}'
    assert data == b"a"
