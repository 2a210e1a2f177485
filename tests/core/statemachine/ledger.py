"""Example state machines, and helpers that apply calls to them."""

from __future__ import annotations

import msgspec

from tercet.core.errors import Rejected
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.members import MemberView
from tercet.core.raft.types import Entry
from tercet.core.statemachine.declare import StateMachine, command, query
from tercet.core.statemachine.definition import definition_of
from tercet.core.wire.proto import machines_pb2 as rpc

__all__ = [
    "Account",
    "Bank",
    "BankOfVersion2",
    "announce",
    "call",
    "call_request",
    "member_with",
    "result_of",
]


class Account(msgspec.Struct):
    """A bank account."""

    balance: int = 0
    notes: list[str] = []


class Bank(StateMachine):
    """Accounts by name, and their total balance."""

    total: int = 0
    accounts: dict[str, Account]
    flags: set[str]

    @command
    def deposit(self, name: str, amount: int = 1) -> int:
        """Deposit money and return the new balance."""
        account = self.accounts.setdefault(name, Account())
        account.balance += amount
        self.total += amount
        if account.balance < 0:
            raise Rejected(f"{name} would have {account.balance}")
        return account.balance

    @command
    def close(self, name: str) -> Account:
        """Remove an account."""
        account = self.accounts.pop(name)
        self.total -= account.balance
        return account

    @command
    def flag(self, name: str) -> set[str]:
        """Add a name to the flags."""
        self.flags.add(name)
        return self.flags

    @query
    def names(self) -> list[str]:
        """Return the account names, oldest first."""
        return list(self.accounts)

    @query
    def steal(self, name: str) -> int:
        """An invalid query that modifies the state."""
        self.accounts[name] = Account(0)
        return 0


class BankOfVersion2(Bank, name="bank", version=2):
    """Version 2 counts in cents."""

    cents: bool = False

    def upgrade(self, version: int) -> None:
        """Convert balances from whole coins to cents."""
        assert version == 2
        self.cents = True
        self.total *= 100
        for account in self.accounts.values():
            account.balance *= 100

    @command
    def deposit(self, name: str, cents: int) -> int:  # type: ignore[override]
        """Deposit cents."""
        account = self.accounts.setdefault(name, Account())
        account.balance += cents
        self.total += cents
        return account.balance

    @deposit.before(2)
    def _deposit_coins(self, name: str, amount: int = 1) -> int:
        return Bank.deposit.function(self, name, amount)


def member_with(*machines: type[StateMachine], members: int = 1) -> Machine:
    """Return the state of a cluster of ``members`` members, of which member 1 has announced ``machines``."""
    machine = Machine([definition_of(one) for one in machines])
    machine.members.load([MemberView(number, f"n{number}", ()) for number in range(1, members + 1)], [])
    announce(machine, 1)
    return machine


def apply(machine: Machine, kind: Command, payload: bytes) -> ApplyResult:
    """Apply one more entry."""
    return machine.apply(Entry(1, machine.applied_index + 1, encode_command(kind, 1, 1, payload)))


def announce(machine: Machine, member_id: int, versions: dict[str, int] | None = None) -> None:
    """Apply a member's announcement; None announces the local state machines."""
    announcement = rpc.MachinesOfMember(
        member_id=member_id, versions=machine.custom.local_support() if versions is None else versions
    )
    assert apply(machine, Command.MACHINES_OF_MEMBER, announcement.SerializeToString()).error is None


def call_request(name: str, arguments: str = "") -> rpc.CallRequest:
    """Build a request for ``machine.method``."""
    machine, _, method = name.partition(".")
    return rpc.CallRequest(machine=machine, method=method, arguments=arguments)


def batch_of(*calls: rpc.CallRequest) -> rpc.CallManyRequest:
    """Combine calls into one batch request, in order."""
    return rpc.CallManyRequest(
        calls=[
            rpc.Calls(machine=one.machine, method=one.method, arguments=[one.arguments], version=one.version)
            for one in calls
        ]
    )


def call(machine: Machine, name: str, arguments: str = "", version: int = 1) -> ApplyResult:
    """Apply a call."""
    request = call_request(name, arguments)
    request.version = version
    return apply(machine, Command.MACHINE_CALL, request.SerializeToString())


def result_of(outcome: ApplyResult) -> str:
    """Return the JSON result of a successful call."""
    assert outcome.error is None, outcome.error
    return rpc.CallResponse.FromString(outcome.body).result
