"""Machines of users as tests need them, and a member's state that has some."""

from __future__ import annotations

import msgspec

from tercet.core.errors import Rejected
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.members import MemberView
from tercet.core.raft.types import Entry
from tercet.core.statemachine.declare import StateMachine, command, query
from tercet.core.statemachine.definition import definition_of
from tercet.core.wire.proto import machines_pb2 as rpc

__all__ = ["Account", "Bank", "BankOfVersion2", "announce", "answer", "ask", "call", "member_with"]


class Account(msgspec.Struct):
    """What somebody has."""

    balance: int = 0
    notes: list[str] = []


class Bank(StateMachine):
    """Accounts by name, and how much there is in all."""

    total: int = 0
    accounts: dict[str, Account]
    flags: set[str]

    @command
    def deposit(self, name: str, amount: int = 1) -> int:
        """Put money into an account; what it has then."""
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
        """Remember a name."""
        self.flags.add(name)
        return self.flags

    @query
    def names(self) -> list[str]:
        """Whose accounts there are, the oldest first."""
        return list(self.accounts)

    @query
    def steal(self, name: str) -> int:
        """A query that is none."""
        self.accounts[name] = Account(0)
        return 0


class BankOfVersion2(Bank, name="bank", version=2):
    """Counts in cents from now on."""

    cents: bool = False

    def upgrade(self, version: int) -> None:
        """From whole coins to cents."""
        assert version == 2
        self.cents = True
        self.total *= 100
        for account in self.accounts.values():
            account.balance *= 100

    @command
    def deposit(self, name: str, cents: int) -> int:  # type: ignore[override]
        """Put cents into an account."""
        account = self.accounts.setdefault(name, Account())
        account.balance += cents
        self.total += cents
        return account.balance

    @deposit.before(2)
    def _deposit_coins(self, name: str, amount: int = 1) -> int:
        return Bank.deposit.function(self, name, amount)


def member_with(*machines: type[StateMachine], members: int = 1) -> Machine:
    """A member's state with so many members, of which 1 has said what it has."""
    machine = Machine([definition_of(one) for one in machines])
    machine.members.load([MemberView(number, f"n{number}", ()) for number in range(1, members + 1)], [])
    announce(machine, 1)
    return machine


def apply(machine: Machine, kind: Command, payload: bytes) -> ApplyResult:
    """Apply one more entry."""
    return machine.apply(Entry(1, machine.applied_index + 1, encode_command(kind, 1, 1, payload)))


def announce(machine: Machine, member_id: int, versions: dict[str, int] | None = None) -> None:
    """Have a member say what it has; None: what this one has."""
    said = rpc.MachinesOfMember(
        member_id=member_id, versions=machine.custom.having() if versions is None else versions
    )
    assert apply(machine, Command.MACHINES_OF_MEMBER, said.SerializeToString()).error is None


def ask(name: str, arguments: str = "") -> rpc.CallRequest:
    """A call to ``machine.method``."""
    machine, _, method = name.partition(".")
    return rpc.CallRequest(machine=machine, method=method, arguments=arguments)


def many(*calls: rpc.CallRequest) -> rpc.CallManyRequest:
    """These as one request, in their order."""
    return rpc.CallManyRequest(
        calls=[
            rpc.Calls(machine=one.machine, method=one.method, arguments=[one.arguments], version=one.version)
            for one in calls
        ]
    )


def call(machine: Machine, name: str, arguments: str = "", version: int = 1) -> ApplyResult:
    """Apply a call."""
    request = ask(name, arguments)
    request.version = version
    return apply(machine, Command.MACHINE_CALL, request.SerializeToString())


def answer(outcome: ApplyResult) -> str:
    """The JSON of a call that went well."""
    assert outcome.error is None, outcome.error
    return rpc.CallResponse.FromString(outcome.body).result
