"""Fingerprints change with a command's behavior, but not with its formatting."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from tercet.core.errors import CannotApply
from tercet.core.machine import Machine
from tercet.core.members import MemberView
from tercet.core.serialize import unpack_into
from tercet.core.statemachine.declare import StateMachine, command
from tercet.core.statemachine.definition import definition_of
from tercet.core.statemachine.fingerprint import fingerprints_of
from tercet.net.startup.state_machine_loader import import_file

from .ledger import Bank, BankOfVersion2, announce, call, member_with, result_of

SOURCE = """
import functools
import tercet

MOST = 3
PRICES = {"tea": 2, "milk": 1}
KINDS = {"many", "more", "most"}

class Bill:
    total = 0

def fits(n):
    return n in KINDS or n < MOST

def audited(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments) or 0
    return wrapper

class Shop(tercet.StateMachine):
    FEE = 1
    left: int = 7
    sold: dict[str, int]

    @tercet.command
    def sell(self, name: str, n: int = 1) -> int:
        if fits(n) and (self.left > 2 or self.left < 0):
            self.left -= n * PRICES[name] + self.FEE
        return self._total(Bill())

    @sell.before(1)
    def _sell(self, name: str) -> int:
        return 1

    @tercet.command
    @audited
    def buy(self) -> int:
        self.left += 5
        return self.left

    def _total(self, bill):
        return bill.total

    @tercet.query
    def look(self) -> int:
        return self.left
"""


@pytest.fixture
def codes(tmp_path: Path) -> Callable[[str], list[str]]:
    """Return a function that computes the fingerprints of the ``KvMachine`` class in a source text."""
    numbers = count()

    def read(source: str) -> list[str]:
        path = tmp_path / f"shop_{next(numbers)}_{id(tmp_path)}.py"
        path.write_text(source)
        return fingerprints_of(import_file(str(path)).Shop)

    return read


Codes = Callable[[str], list[str]]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("self.left -= n", "self.left -= 2 * n"),
        ("MOST = 3", "MOST = 4"),
        ("n < MOST", "n <= MOST"),
        ('"many"', '"a few"'),
        ('"tea": 2', '"tea": 3'),
        ("FEE = 1", "FEE = 2"),
        ("total = 0", "total = 1"),
        ("return bill.total", "return -bill.total"),
        ("left: int = 7", "left: int = 8"),
        ("n: int = 1", "n: int = 2"),
        ("return 1", "return 2"),
        ("self.left += 5", "self.left += 6"),
        ("or 0", "or 1"),
    ],
)
def test_fingerprint_changes_with_command_behavior(codes: Codes, old: str, new: str) -> None:
    assert SOURCE.count(old) == 1
    assert codes(SOURCE.replace(old, new)) != codes(SOURCE)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("MOST = 3", "MOST = 3  # at once\n"),
        ("            self.left -= n", "            # less\n            self.left -= n"),
        ("-> int:\n        if", '-> int:\n        "Sell some."\n        if'),
        ("(self.left > 2 or self.left < 0)", "(\n self.left > 2\n or\n self.left < 0\n )"),
        ("PRICES[name] + self.FEE", "(\n PRICES[\n name\n ]\n ) + self.FEE"),
        ('"many", "more", "most"', '"most", "more", "many"'),
        ("-> int:\n        return self.left", "-> int:\n        return 2 * self.left"),
    ],
)
def test_fingerprint_ignores_formatting_and_queries(codes: Codes, old: str, new: str) -> None:
    assert SOURCE.count(old) == 1
    assert codes(SOURCE.replace(old, new)) == codes(SOURCE)


def test_new_command_keeps_other_fingerprints(codes: Codes) -> None:
    new = "    @tercet.command\n    def stop(self) -> None:\n        self.left = 0\n"
    assert set(codes(SOURCE)) < set(codes(SOURCE + new))


def test_fingerprint_is_independent_of_process_and_module_name(codes: Codes, tmp_path: Path) -> None:
    footer = "\nfrom tercet.core.statemachine.fingerprint import fingerprints_of as f; print(*f(Shop))"
    (tmp_path / "program.py").write_text(SOURCE + footer)
    for seed in "123":
        command, variables = [sys.executable, "program.py"], {"PYTHONHASHSEED": seed}
        result = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True)
        assert result.stdout.split() == codes(SOURCE), result.stderr


def test_fingerprints_are_stable_within_a_scheme(codes: Codes) -> None:
    """An algorithm change needs a new scheme number, or Tercet releases would reject each other."""
    known = {
        "3.11-1": ["c339ccd5fd09afa6", "1dfb9fa4e905736e"],
        "3.12-1": ["ec2462c345d426d2", "9f3b5ebafca45d5a"],
        "3.14-1": ["0ee967737ad97d0d", "3f62c4b09221d7cb"],
    }
    [scheme] = {code[code.index("/") + 1 : code.index("=")] for code in codes(SOURCE)}
    found = [code.partition("=")[2] for code in codes(SOURCE)]
    assert scheme[-2:] == "-1"
    assert known.get(scheme, found) == found


def test_densely_connected_class_is_parsed_once(codes: Codes) -> None:
    """Parsing once per use took minutes."""
    uses = " + ".join(f"self.add_{number}()" for number in range(60))
    lines = [f"    @tercet.command\n    def add_{number}(self): return {uses}" for number in range(60)]
    assert len(codes("import tercet\nclass Shop(tercet.StateMachine):\n" + "\n".join(lines))) == 60


def test_class_without_source_has_no_fingerprints() -> None:
    names: dict[str, type[StateMachine]] = {"__name__": "nowhere"}  # type: ignore[dict-item]
    exec(SOURCE, names)
    assert fingerprints_of(names["Shop"]) == []


class ChangedBank(Bank, name="bank"):
    """Charges a fee without a version bump."""

    @command
    def deposit(self, name: str, amount: int = 1) -> int:
        return Bank.deposit.function(self, name, amount - 1)


CHANGED = r"ChangedBank.deposit has changed and ChangedBank is still version 1.*version=2"


def test_changed_code_without_version_bump_fails_at_startup() -> None:
    machine = member_with(Bank)
    for owner in (Bank, BankOfVersion2, ChangedBank):
        again = Machine([definition_of(owner)])
        if owner is ChangedBank:
            with pytest.raises(CannotApply, match=CHANGED):
                unpack_into(again, machine.snapshot())
        else:
            unpack_into(again, machine.snapshot())


def test_new_member_with_changed_code_stops_and_others_continue() -> None:
    ours, newcomer = member_with(Bank, members=2), Machine([definition_of(ChangedBank)])
    with pytest.raises(CannotApply, match=CHANGED):
        announce(newcomer, 1, ours.custom.local_support())
    announce(ours, 2, newcomer.custom.local_support())
    announce(ours, 1)
    assert result_of(call(ours, "bank.deposit", '["ann"]')) == "1"


def test_new_version_replays_log_of_old_version() -> None:
    old, new = member_with(Bank), Machine([definition_of(BankOfVersion2)])
    new.members.load([MemberView(1, "n1", ())], [])
    announce(new, 1, old.custom.local_support())
    for machine in (old, new):
        assert result_of(call(machine, "bank.deposit", '["ann"]')) == "1"
    assert old.custom.rows() == new.custom.rows()
    assert not old.custom.can_activate()
