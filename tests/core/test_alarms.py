"""Alarms: which commands they reject, and how they are listed and disarmed."""

from __future__ import annotations

import msgspec
import pytest
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.auth.commands import AUTH_COMMANDS, encode_authenticate
from tercet.core.machine import Alarm, ApplyResult, Command, Machine, encode_command
from tercet.core.machine_rows import GroupWrites, Writes
from tercet.core.members import MemberCommand
from tercet.core.mvcc.incremental import finish
from tercet.core.raft.types import Entry
from tercet.core.v2.values import Expiry, Write
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.auth.machine import AuthMachine

ACTIVATE, DEACTIVATE, GET = rpc.AlarmRequest.ACTIVATE, rpc.AlarmRequest.DEACTIVATE, rpc.AlarmRequest.GET
PUT = rpc.RequestOp(request_put=rpc.PutRequest(key=b"a"))
RANGE = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a"))
DELETE = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"k"))


def apply(machine: Machine, kind: int, request: Message) -> ApplyResult:
    data = encode_command(kind, 11, 22, request.SerializeToString())  # type: ignore[arg-type]
    return machine.apply(Entry(1, machine.applied_index + 1, data))


def machine_with_alarm(member: int, kind: int) -> Machine:
    """Return a machine with key k, lease 5 and the given alarm."""
    machine = Machine()
    apply(machine, Command.PUT, rpc.PutRequest(key=b"k", value=b"v"))
    apply(machine, Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=5, TTL=60))
    apply(machine, Command.ALARM, alarm(ACTIVATE, member, kind))
    return machine


def alarm(action: int, member: int = 0, kind: int = 0) -> rpc.AlarmRequest:
    return rpc.AlarmRequest(action=action, memberID=member, alarm=kind)  # type: ignore[arg-type]


def request_alarm(machine: Machine, action: int, member: int = 0, kind: int = 0) -> list[tuple[int, int]]:
    """Apply an alarm request and return the alarms in the response."""
    outcome = apply(machine, Command.ALARM, alarm(action, member, kind))
    assert outcome.error is None
    return [(one.memberID, one.alarm) for one in rpc.AlarmResponse.FromString(outcome.body).alarms]


def txn(*success: rpc.RequestOp, failure: tuple[rpc.RequestOp, ...] = ()) -> rpc.TxnRequest:
    return rpc.TxnRequest(success=success, failure=failure)


def inner(request: rpc.TxnRequest) -> rpc.RequestOp:
    return rpc.RequestOp(request_txn=request)


@pytest.mark.parametrize(("kind", "request_"), [
    (Command.PUT, rpc.PutRequest(key=b"k")),
    (Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=6, TTL=60)),
    (Command.TXN, txn(PUT)), (Command.TXN, txn(RANGE, PUT)), (Command.TXN, txn(failure=(PUT,))),
    (Command.TXN, txn(inner(txn(PUT)))), (Command.TXN, txn(inner(txn(RANGE)), inner(txn(failure=(PUT,))))),
])  # fmt: skip
def test_nospace_alarm_rejects_commands_that_need_space(kind: int, request_: Message) -> None:
    machine = machine_with_alarm(1, rpc.NOSPACE)
    assert apply(machine, kind, request_).error == rpc_errors.NO_SPACE
    assert request_alarm(machine, DEACTIVATE, 1, rpc.NOSPACE) == [(1, rpc.NOSPACE)]
    assert apply(machine, kind, request_).error is None


#: Commands that change keys or leases without needing space.
NEEDS_NO_SPACE = [
    (Command.TXN, txn(DELETE)), (Command.TXN, txn(inner(txn(DELETE)), RANGE)), (Command.TXN, txn()),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k")),
    (Command.COMPACTION, rpc.CompactionRequest(revision=2)),
    (Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=5)),
    (Command.LEASE_EXPIRE, internal.LeaseExpire(ID=5, term=1)),
]  # fmt: skip
#: Commands that affect neither keys nor leases.
UNRELATED = [
    (Command.CLUSTER_VERSION, internal.ClusterVersion(version="3.4.0")),
    (AUTH_COMMANDS["UserAdd"], rpc.AuthUserAddRequest(name="root", hashedPassword="cnB3")),
    (AUTH_COMMANDS["UserList"], rpc.AuthUserListRequest()),
]


@pytest.mark.parametrize(("kind", "request_"), NEEDS_NO_SPACE + UNRELATED)
def test_nospace_alarm_allows_all_other_commands(kind: int, request_: Message) -> None:
    assert apply(machine_with_alarm(1, rpc.NOSPACE), kind, request_).error is None


@pytest.mark.parametrize(("kind", "request_"), [
    *NEEDS_NO_SPACE, (Command.PUT, rpc.PutRequest(key=b"k")),
    (Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=6, TTL=60)),
])  # fmt: skip
def test_corrupt_alarm_rejects_key_and_lease_changes(kind: int, request_: Message) -> None:
    machine = machine_with_alarm(1, rpc.CORRUPT)
    assert apply(machine, kind, request_).error == rpc_errors.CORRUPT
    assert machine.revision == 2
    assert request_alarm(machine, DEACTIVATE, 1, rpc.CORRUPT) == [(1, rpc.CORRUPT)]
    assert apply(machine, kind, request_).error is None


@pytest.mark.parametrize(("kind", "request_"), [
    (Command.V2_WRITE, Write("PUT", "/k", 1)), (Command.V2_EXPIRE, Expiry(1, ())),
    (Command.MACHINE_WRITES, Writes((1, 1), (0, 0), 0, {"stock": GroupWrites(put={b"total": b"1"})})),
])  # fmt: skip
def test_only_the_corrupt_alarm_rejects_v2_and_state_machine_writes(kind: Command, request_: object) -> None:
    """Their quotas are checked before the log."""
    data = encode_command(kind, 11, 22, msgspec.msgpack.encode(request_))
    for raised, error in ((rpc.NOSPACE, None), (rpc.CORRUPT, rpc_errors.CORRUPT)):
        machine = machine_with_alarm(1, raised)
        assert machine.apply(Entry(1, machine.applied_index + 1, data)).error == error


def test_every_command_is_classified_for_the_corrupt_alarm() -> None:
    """A new command that changes keys must be added to the commands that CORRUPT rejects."""
    rejected = {Command.PUT, Command.LEASE_GRANT, *(kind for kind, _ in NEEDS_NO_SPACE)}
    rejected |= {Command.V2_WRITE, Command.V2_EXPIRE, Command.MACHINE_WRITES}
    versions = {Command.CLUSTER_VERSION, Command.DOWNGRADE}
    unrelated = {
        Command.ALARM, Command.AS_USER, Command.LEASE_CHECKPOINT, Command.LOG_OUT, *versions,
        Command.CAPTURE_STATE, Command.APPLY_VERSION, Command.INCARNATION, Command.RAISE_REVISION,
    }  # fmt: skip
    assert {int(kind) for kind in Command} == {*map(int, rejected | unrelated), *map(int, MemberCommand)}


def test_corrupt_alarm_allows_reads() -> None:
    """As in etcd, because most members still have correct data."""
    machine = machine_with_alarm(1, rpc.CORRUPT)
    assert machine.range(rpc.RangeRequest(key=b"k"))[0] == machine.revision
    assert finish(machine.range_in_pages(rpc.RangeRequest(key=b"k")))[0] == machine.revision
    assert finish(machine.read_txn(txn(RANGE)))[0] == machine.revision


@pytest.mark.parametrize(("kind", "request_"), UNRELATED)
def test_corrupt_alarm_allows_auth_and_version_commands(kind: int, request_: Message) -> None:
    assert apply(machine_with_alarm(1, rpc.CORRUPT), kind, request_).error is None


def test_corrupt_alarm_allows_membership_commands() -> None:
    """The operator must be able to replace the corrupt member."""
    unknown = rpc.MemberUpdateRequest(ID=7, peerURLs=["http://far:2380"])
    assert (
        apply(machine_with_alarm(1, rpc.CORRUPT), MemberCommand.UPDATE, unknown).error
        == rpc_errors.MEMBER_NOT_FOUND
    )


def test_root_can_authenticate_and_disarm_the_corrupt_alarm() -> None:
    """As in etcd, because an administrator may have only a password."""
    one = AuthMachine()
    put, off = rpc.PutRequest(key=b"a"), alarm(DEACTIVATE, 1, rpc.CORRUPT)
    one.apply(Command.ALARM, alarm(ACTIVATE, 1, rpc.CORRUPT), "root")
    assert one.apply(Command.PUT, put, "root").error == rpc_errors.CORRUPT
    machine = one.machine
    login = encode_authenticate("root", machine.auth.revision, b"digest")
    data = encode_command(AUTH_COMMANDS["Authenticate"], 1, 1, login)  # type: ignore[arg-type]
    assert machine.apply(Entry(1, machine.applied_index + 1, data)).error is None
    assert one.apply(Command.ALARM, off, "root").error is None
    assert one.apply(Command.PUT, put, "root").error is None


def test_alarms_are_listed_by_type_and_disarmed_individually() -> None:
    machine = machine_with_alarm(2, rpc.NOSPACE)
    assert request_alarm(machine, ACTIVATE, 1, rpc.NOSPACE) == [(1, rpc.NOSPACE)]
    assert request_alarm(machine, ACTIVATE, 1, rpc.NOSPACE) == [(1, rpc.NOSPACE)]
    assert request_alarm(machine, ACTIVATE, 1, rpc.CORRUPT) == [(1, rpc.CORRUPT)]
    assert machine.alarms == (Alarm(1, rpc.NOSPACE), Alarm(1, rpc.CORRUPT), Alarm(2, rpc.NOSPACE))
    assert request_alarm(machine, GET) == [(1, rpc.NOSPACE), (1, rpc.CORRUPT), (2, rpc.NOSPACE)]
    assert request_alarm(machine, GET, kind=rpc.NOSPACE) == [(1, rpc.NOSPACE), (2, rpc.NOSPACE)]
    assert request_alarm(machine, DEACTIVATE) == []
    assert request_alarm(machine, DEACTIVATE, 3, rpc.NOSPACE) == []
    assert len(machine.alarms) == 3
    assert request_alarm(machine, DEACTIVATE, 1, rpc.NOSPACE) == [(1, rpc.NOSPACE)]
    assert machine.alarms == (Alarm(1, rpc.CORRUPT), Alarm(2, rpc.NOSPACE))


def test_alarm_of_unknown_type_rejects_nothing() -> None:
    machine = machine_with_alarm(1, 7)
    assert apply(machine, Command.PUT, rpc.PutRequest(key=b"k")).error is None
    assert machine.range(rpc.RangeRequest(key=b"k"))[1]


def test_empty_alarm_and_unknown_action_are_ignored() -> None:
    machine = Machine()
    assert request_alarm(machine, ACTIVATE) == request_alarm(machine, 3, 5, rpc.NOSPACE) == []
    assert machine.alarms == ()


@pytest.mark.parametrize(("member", "kind"), [(5, 0), (0, 7), (2**64 - 1, -1), (5, 2**31 - 1), (5, -(2**31))])
def test_unknown_alarms_are_stored_unchanged(member: int, kind: int) -> None:
    machine = Machine()
    assert request_alarm(machine, ACTIVATE, member, kind) == [(member, kind)]
    assert machine.alarms == (Alarm(member, kind),)
    assert request_alarm(machine, DEACTIVATE, member, kind) == [(member, kind)]
    assert machine.alarms == ()
