"""A state machine with a field of each supported kind, for the ``machines`` workload.

It serves one iteration at a time and rejects late indeterminate calls from earlier iterations.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tercet.core.errors import Rejected
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.table import Table

__all__ = ["Account", "Ledger", "LedgerState"]


@dataclass
class Account:
    """A balance and its notes."""

    balance: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass
class LedgerState:
    """The whole state. Tables are stored as lists because their order matters."""

    iteration: int
    total: int
    accounts: list[tuple[str, Account]]
    debts: list[tuple[str, str, float]]
    marks: list[int]
    latest: tuple[str, int] | None
    log: list[str]


class Ledger(StateMachine):
    """Accounts and a log of their changes."""

    iteration: int = 0
    total: int = 0
    accounts: Table[str, Account]
    debts: Table[tuple[str, str], float]
    marks: set[int]
    latest: tuple[str, int] | None = None
    log: list[str]

    def _serve(self, iteration: int) -> None:
        if iteration != self.iteration:
            raise Rejected("that iteration has ended")

    @command
    def begin(self, iteration: int) -> int:
        """Reset the state for an iteration with a higher number. Return the previous number of accounts."""
        if iteration <= self.iteration:
            raise Rejected("a later iteration has started")
        known = len(self.accounts)
        self.accounts.clear()
        self.debts.clear()
        self.iteration, self.total, self.latest = iteration, 0, None
        self.marks.clear()
        self.log = []
        return known

    @command
    def pay(self, iteration: int, name: str, amount: int, note: str = "") -> int:
        """Add to an account, creating it if needed. Return its balance."""
        self._serve(iteration)
        account = self.accounts.setdefault(name, Account())
        account.balance += amount
        self.total += amount
        self.latest = (name, amount)
        if note:
            account.notes.append(note)
            self.log.append(note)
        if account.balance < 0:  # the changes above must be rolled back
            raise Rejected(f"{name} has {account.balance - amount}")
        return account.balance

    @command
    def lend(self, iteration: int, lender: str, borrower: str, amount: float) -> float:
        """Record a debt. Return the total of all debts."""
        self._serve(iteration)
        self.debts[lender, borrower] = self.debts.get((lender, borrower), 0.0) + amount
        return sum(self.debts.values())

    @command
    def close(self, iteration: int, name: str) -> Account:
        """Remove and return an account, with its debts. Raise ``KeyError`` if it does not exist."""
        self._serve(iteration)
        for pair in [pair for pair in self.debts if name in pair]:
            del self.debts[pair]
        gone = self.accounts.pop(name)
        self.total -= gone.balance
        return gone

    @command
    def close_last(self, iteration: int) -> str | None:
        """Remove the account with the highest name and return that name."""
        self._serve(iteration)
        if not self.accounts:
            return None
        name, account = self.accounts.popitem()
        self.total -= account.balance
        return name

    @command
    def shuffle(self, iteration: int, names: list[str]) -> int:
        """Change the accounts in order and delete every second one. Return the number of accounts."""
        self._serve(iteration)
        for number, name in enumerate(names):
            account = self.accounts.setdefault(name, Account())
            account.balance += number
            account.notes.append(str(number))
            if number % 2:
                del self.accounts[name]
        self.total = sum(account.balance for account in self.accounts.values())
        return len(self.accounts)

    @command
    def mark(self, iteration: int, number: int) -> bool:
        """Toggle a number's mark. Return whether it is now marked."""
        self._serve(iteration)
        self.marks ^= {number}
        return number in self.marks

    @command
    def rotate(self, iteration: int, numbers: list[int]) -> list[int]:
        """Mark the numbers and remove the lowest mark; return that mark, followed by the others."""
        self._serve(iteration)
        self.marks.update(numbers)
        marks = sorted(self.marks)
        self.marks.remove(marks[0])
        return marks

    @query
    def balance(self, name: str) -> int | None:
        """Return an account's balance, or None if it does not exist."""
        account = self.accounts.get(name)
        return None if account is None else account.balance

    @query
    def everything(self) -> LedgerState:
        """Return the whole state."""
        return LedgerState(
            self.iteration,
            self.total,
            list(self.accounts.items()),
            [(lender, borrower, amount) for (lender, borrower), amount in self.debts.items()],
            sorted(self.marks),
            self.latest,
            self.log,
        )
