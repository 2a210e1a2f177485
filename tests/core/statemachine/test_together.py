"""Several calls in one entry: each done or refused in its turn, or none of them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.command import Command
from tercet.core.errors import CannotApply, Rejected
from tercet.core.machine import ApplyResult, Machine
from tercet.core.rpc_errors import MACHINE_CHANGED, RpcError, Status
from tercet.core.statemachine.batch import CALLS_MAX, TOGETHER
from tercet.core.statemachine.declare import StateMachine, command
from tercet.core.wire.proto import machines_pb2 as rpc

from .ledger import Bank, BankOfVersion2, announce, answer, apply, ask, call, many, member_with


def call_together(machine: Machine, *calls: rpc.CallRequest) -> ApplyResult:
    """Apply these as one entry, as a member proposes them."""
    entry = machine.custom.together(many(*calls))
    return apply(machine, Command.MACHINE_CALL, entry.SerializeToString())


def outcomes(outcome: ApplyResult) -> list[tuple[str, int, str]]:
    """The result of each call, or the code and the message of its refusal."""
    assert outcome.error is None
    found: list[tuple[str, int, str]] = []
    for answers in rpc.CallManyResponse.FromString(outcome.body).answers:
        refused = {one.place: (one.code, one.message) for one in answers.refusals}
        found += [(one, *refused.get(place, (0, ""))) for place, one in enumerate(answers.results)]
    return found


def alone(machine: Machine, calls: Sequence[rpc.CallRequest]) -> list[tuple[str, int, str]]:
    """The same of calls that each are an entry."""
    found = [call(machine, f"{one.machine}.{one.method}", one.arguments) for one in calls]
    return [
        ("", one.error.code, one.error.message) if one.error is not None else (answer(one), 0, "")
        for one in found
    ]


def test_each_call_is_done_or_refused_in_its_turn() -> None:
    machine, one_by_one = member_with(Bank), member_with(Bank)
    calls = [
        ask("bank.deposit", '["ann", 5]'), ask("bank.deposit", '["ann", -6]'), ask("bank.deposit", '["bob"]'),
        ask("bank.close", '["ann"]'), ask("bank.close", '["ann"]'), ask("bank.deposit", "[]"),
        ask("bank.deposit", '{"name": "ann"}'),
    ]  # fmt: skip
    found = outcomes(call_together(machine, *calls))
    assert found == alone(one_by_one, calls)
    assert [code for _, code, _ in found] == [0, 9, 0, 0, 9, 3, 0]
    assert machine.query_custom(ask("bank.names")) == one_by_one.query_custom(ask("bank.names"))


class Till(StateMachine):
    """Fields that stay from one call of an entry to the next, and such that must not."""

    cents: int = 0
    rate: float = 1.5
    notes: list[int]

    @command
    def take(self, cents: int) -> int:
        """Take money, unless it is too much."""
        self.cents += cents
        if cents > 8:
            raise Rejected("too much")
        return self.cents

    @command
    def note(self, cents: int) -> tuple[int, float, list[int]]:
        """Take money, and remember it."""
        found = self.cents, self.rate, self.notes
        self.rate = cents  # read again it is a float
        self.notes = [*self.notes, cents]
        self.take(cents)
        return found

    @command
    def look_again(self, cents: int) -> int:
        """Drop what was looked at, which changes nothing."""
        self.cents += cents
        del self.cents
        return self.cents


@given(st.lists(st.tuples(
    st.sampled_from(["take", "note", "look_again"]), st.sampled_from([1, 2, 9, 1 << 62, 1 << 63])
), min_size=1, max_size=12))  # fmt: skip
def test_a_call_sees_what_it_would_see_in_an_entry_of_its_own(steps: list[tuple[str, int]]) -> None:
    machine, one_by_one = member_with(Till), member_with(Till)
    calls = [ask(f"till.{name}", f"[{cents}]") for name, cents in steps]
    one_run = rpc.CallManyRequest()
    for name, several in groupby(calls, key=lambda one: one.method):
        one_run.calls.add(machine="till", method=name, arguments=[one.arguments for one in several])
    entry = machine.custom.together(one_run).SerializeToString()
    assert outcomes(apply(machine, Command.MACHINE_CALL, entry)) == alone(one_by_one, calls)
    assert machine.custom.rows() == one_by_one.custom.rows()


def test_of_an_older_version_none_is_done() -> None:
    machine = member_with(BankOfVersion2)
    before = machine.custom.rows()
    calls = [ask("bank.deposit", '["ann", 1]'), ask("bank.deposit", '["ann", 1]')]
    calls[0].version, calls[1].version = 2, 1
    entry = rpc.CallRequest(machine=TOGETHER, version=1, together=many(*calls)).SerializeToString()
    assert apply(machine, Command.MACHINE_CALL, entry).error == MACHINE_CHANGED
    assert machine.custom.rows() == before


@pytest.mark.parametrize(("names", "code", "said"), [
    ([], Status.INVALID_ARGUMENT, "need 1 to 1024 calls at once, got 0"),
    (["bank.deposit"] * (CALLS_MAX + 1), Status.INVALID_ARGUMENT, "got 1025"),
    (["bank.deposit", "bank.names"], Status.INVALID_ARGUMENT, "bank.names is a query: call it by itself"),
    (["bank.deposit", "bank.rob"], Status.NOT_FOUND, "bank has no command or query 'rob'"),
])  # fmt: skip
def test_what_cannot_be_in_one_entry_is_refused(names: list[str], code: Status, said: str) -> None:
    with pytest.raises(RpcError) as raised:
        member_with(Bank).custom.together(many(*map(ask, names)))
    assert raised.value.code == code and said in raised.value.message


def test_there_are_no_such_entries_before_every_member_can_read_them() -> None:
    """A member of an older version has the same machines, and would go on with another state."""
    machine = member_with(Bank, members=2)
    older = {name: version for name, version in machine.custom.having().items() if name != TOGETHER}
    announce(machine, 2, older)
    assert machine.custom.version_for(ask("bank.deposit", '["ann"]')) == 1
    with pytest.raises(RpcError, match="some member cannot carry out several calls at once yet"):
        machine.custom.together(many(ask("bank.deposit", '["ann"]')))
    announce(machine, 2)
    assert call_together(machine, ask("bank.deposit", '["ann"]')).error is None


def test_of_a_request_in_the_older_form_nothing_is_done() -> None:
    """Its sender makes each call by itself then, and so does who asks an older member in today's form."""
    older = rpc.CallManyRequest.FromString(b'\n\x18\n\x04bank\x12\x07deposit\x1a\x07["ann"]')
    with pytest.raises(RpcError, match="got 0"):
        member_with(Bank).custom.together(older)
    assert many(ask("bank.deposit")).SerializeToString()[0] >> 3 != 1, "where older members look for calls"


def test_a_member_without_the_machine_stops() -> None:
    machine = member_with(Bank)
    entry = machine.custom.together(many(ask("bank.deposit", '["ann"]'))).SerializeToString()
    machine.custom.definitions.clear()
    with pytest.raises(CannotApply, match=r"entry 2 calls bank\.deposit of version 1"):
        apply(machine, Command.MACHINE_CALL, entry)
