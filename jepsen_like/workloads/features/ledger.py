"""A state machine with a field of each kind, for the feature that calls it.

It serves one scene at a time: what comes late, from a call whose outcome nobody knew, is refused.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tercet.core.errors import Rejected
from tercet.core.statemachine.declare import StateMachine, command, query

__all__ = ["Account", "Ledger", "LedgerState"]


@dataclass
class Account:
    """What somebody has."""

    balance: int = 0
    notes: list[str] = field(default_factory=list)


@dataclass
class LedgerState:
    """The whole state; dicts as lists, since their order counts."""

    scene: int
    total: int
    accounts: list[tuple[str, Account]]
    debts: list[tuple[str, str, float]]
    marks: list[int]
    latest: tuple[str, int] | None
    log: list[str]


class Ledger(StateMachine):
    """Accounts, and what was done to them."""

    scene: int = 0
    total: int = 0
    accounts: dict[str, Account]
    debts: dict[tuple[str, str], float]
    marks: set[int]
    latest: tuple[str, int] | None = None
    log: list[str]

    def _serve(self, scene: int) -> None:
        if scene != self.scene:
            raise Rejected("that scene is over")

    @command
    def begin(self, scene: int) -> int:
        """Forget everything, for a scene with a higher number; how many accounts there were."""
        if scene <= self.scene:
            raise Rejected("another scene has begun")
        known = len(self.accounts)
        self.accounts.clear()
        self.debts = {}
        self.scene, self.total, self.latest = scene, 0, None
        self.marks.clear()  # stays a sorted set in the workload's own instance, too
        self.log = []
        return known

    @command
    def pay(self, scene: int, name: str, amount: int, note: str = "") -> int:
        """Add to an account, which is made when there is none; what is on it."""
        self._serve(scene)
        account = self.accounts.setdefault(name, Account())
        account.balance += amount
        self.total += amount
        self.latest = (name, amount)
        if note:
            account.notes.append(note)
            self.log.append(note)
        if account.balance < 0:  # all of the above has not happened
            raise Rejected(f"{name} has {account.balance - amount}")
        return account.balance

    @command
    def lend(self, scene: int, lender: str, borrower: str, amount: float) -> float:
        """Note a debt; what is owed in all."""
        self._serve(scene)
        self.debts[lender, borrower] = self.debts.get((lender, borrower), 0.0) + amount
        return sum(self.debts.values())

    @command
    def close(self, scene: int, name: str) -> Account:
        """Take an account away, and the debts of its owner; fails as a dict does when there is none."""
        self._serve(scene)
        for pair in [pair for pair in self.debts if name in pair]:
            del self.debts[pair]
        gone = self.accounts.pop(name)
        self.total -= gone.balance
        return gone

    @command
    def close_last(self, scene: int) -> str | None:
        """Take away the account that was made last; its name."""
        self._serve(scene)
        if not self.accounts:
            return None
        name, account = self.accounts.popitem()
        self.total -= account.balance
        return name

    @command
    def shuffle(self, scene: int, names: list[str]) -> int:
        """Change one account after the other, and take every second away again; how many are left."""
        self._serve(scene)
        for number, name in enumerate(names):
            account = self.accounts.setdefault(name, Account())
            account.balance += number
            account.notes.append(str(number))
            if number % 2:
                del self.accounts[name]
        self.total = sum(account.balance for account in self.accounts.values())
        return len(self.accounts)

    @command
    def mark(self, scene: int, number: int) -> bool:
        """Mark a number, or take the mark away; whether it is marked."""
        self._serve(scene)
        self.marks ^= {number}
        return number in self.marks

    @command
    def rotate(self, scene: int, numbers: list[int]) -> list[int]:
        """Mark the numbers and pop one mark; return that mark, followed by the others in iteration order."""
        self._serve(scene)
        self.marks.update(numbers)
        return [self.marks.pop(), *self.marks]

    @query
    def balance(self, name: str) -> int | None:
        """What is on an account; None: there is none."""
        account = self.accounts.get(name)
        return None if account is None else account.balance

    @query
    def everything(self) -> LedgerState:
        """The whole state."""
        return LedgerState(
            self.scene,
            self.total,
            list(self.accounts.items()),
            [(lender, borrower, amount) for (lender, borrower), amount in self.debts.items()],
            sorted(self.marks),
            self.latest,
            self.log,
        )
