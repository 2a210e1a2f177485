"""How entries treat the lease of a job worker, and how they find it in the rows of its table."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

import tercet
from tercet.core import rpc_errors
from tercet.core.apply_version import GUARDED_WORKERS
from tercet.core.group import Group
from tercet.core.lease import workers as workers_module
from tercet.core.lease.workers import Join, guard_keys
from tercet.core.machine import Command, encode_command
from tercet.core.raft.types import Entry
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.statemachine.evolution.conversion import stamp_prefix
from tercet.net.statemachine.rows.layout import SCHEMAS

from tests.support.core.auth.machine import AuthMachine
from tests.support.core.machine_writes import next_writes, worker_rows
from tests.support.net.statemachine.harness import Harness

LIVE = 20
IMPORTED = 21
GUARD_KEY = b"machine/queue/jobs.report"


def with_workers(version: int = GUARDED_WORKERS) -> AuthMachine:
    member = AuthMachine()
    machine = member.machine
    machine.apply_version.adopt(version, "the test")
    for lease in (LIVE, IMPORTED):
        member.apply(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=60))
    payload = next_writes(machine, worker_rows(live=LIVE, imported=IMPORTED))
    machine.apply(Entry(1, machine.applied_index + 1, encode_command(Command.MACHINE_WRITES, 1, 1, payload)))
    return member


@pytest.mark.parametrize(
    ("version", "error"), [(GUARDED_WORKERS - 1, None), (GUARDED_WORKERS, rpc_errors.PERMISSION_DENIED)]
)
def test_apply_version_decides_whether_a_worker_protects_its_lease(version: int, error: object) -> None:
    member = with_workers(version)
    assert member.apply(Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=LIVE), "alice").error == error


def test_expired_lease_cannot_be_granted_again_while_its_worker_is_stored() -> None:
    member = with_workers()
    assert member.apply(Command.LEASE_EXPIRE, internal.LeaseExpire(ID=LIVE, term=1)).error is None
    grant = rpc.LeaseGrantRequest(ID=LIVE, TTL=60)
    assert member.apply(Command.LEASE_GRANT, grant).error == rpc_errors.LEASE_EXISTS
    revocation = rpc.LeaseRevokeRequest(ID=LIVE)
    assert member.apply(Command.LEASE_REVOKE, revocation, "alice").error == rpc_errors.LEASE_NOT_FOUND


@pytest.mark.parametrize(("lease", "key", "is_allowed"), [
    (LIVE, GUARD_KEY, True), (LIVE, b"other", False), (IMPORTED, b"other", True),
    (5, GUARD_KEY, False), (99, GUARD_KEY, False),  # a lease with a key, and an unknown one
])  # fmt: skip
def test_worker_joins_only_with_a_lease_that_has_no_other_use(
    lease: int, key: bytes, is_allowed: bool
) -> None:
    machine = with_workers().machine
    assert Join(lease, key).is_allowed(machine.lessor, machine.guarded_groups) == is_allowed


@pytest.mark.parametrize("row", [b"", msgspec.msgpack.encode([1])])
def test_worker_with_a_short_or_malformed_row_has_a_guard_key(row: bytes) -> None:
    groups = {name: Group(writes.put) for name, writes in worker_rows(live=LIVE, imported=IMPORTED).items()}
    groups["queue.jobs:workers"] = Group(dict.fromkeys(groups["queue.jobs:workers"], row))
    assert list(guard_keys(groups, [LIVE])) == [GUARD_KEY]


@pytest.mark.parametrize("stamp", [0, 1])
def test_only_a_worker_that_was_not_imported_has_a_guard_key(stamp: int) -> None:
    groups = {name: Group(writes.put) for name, writes in worker_rows(live=LIVE, imported=IMPORTED).items()}
    workers = groups["queue.jobs:workers"]
    for key, row in list(workers.items()):
        workers[key] = stamp_prefix(stamp) + row
    assert list(guard_keys(groups, [LIVE])) == [GUARD_KEY]
    assert not list(guard_keys(groups, [IMPORTED, 99, -1]))


@pytest.mark.parametrize(
    "schema", [b"", b"\xc1", msgspec.msgpack.encode([1]), msgspec.msgpack.encode([1] * 9)]
)
def test_malformed_schema_has_no_workers(schema: bytes) -> None:
    assert not list(guard_keys({SCHEMAS: Group({b"queue": schema})}, [LIVE]))


def test_unchanged_schemas_are_decoded_once_however_many(monkeypatch: pytest.MonkeyPatch) -> None:
    decode = Mock(wraps=workers_module._decode_array)
    monkeypatch.setattr(workers_module, "_decode_array", decode)
    schema = worker_rows(live=LIVE, imported=IMPORTED)[SCHEMAS].put[b"queue"]
    schemas = Group({b"machine%d" % number: schema for number in range(2000)})
    for _ in range(3):
        assert not list(guard_keys({SCHEMAS: schemas}, [LIVE]))
    assert decode.call_count == len(schemas)


def test_schema_that_is_loaded_after_a_lookup_is_found() -> None:
    groups = {name: Group(writes.put) for name, writes in worker_rows(live=LIVE, imported=IMPORTED).items()}
    schema = groups[SCHEMAS].pop(b"queue")
    assert not list(guard_keys(groups, [LIVE]))
    groups[SCHEMAS][b"queue"] = schema
    assert list(guard_keys(groups, [LIVE])) == [GUARD_KEY]


def test_guard_key_follows_the_renaming_of_a_job_table() -> None:
    class Before(tercet.StateMachine, name="queue"):
        jobs: tercet.JobTable[int, str]

    class After(tercet.StateMachine, name="queue"):
        tasks: tercet.JobTable[int, str] = tercet.job_options(formerly="jobs")

    leader = Harness(Before)
    leader.call("jobs.join", LIVE, "node", 1, [])
    assert list(guard_keys(leader.member.custom.groups, [LIVE])) == [GUARD_KEY]
    assert not leader.deploy(After)
    assert list(guard_keys(leader.member.custom.groups, [LIVE])) == [b"machine/queue/tasks.report"]
