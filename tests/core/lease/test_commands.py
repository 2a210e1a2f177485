"""Lease commands, applied to a state machine: their results, backend rows, counters and steps."""

from __future__ import annotations

import pytest
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.mvcc.incremental import PAGE_KEYS
from tercet.core.raft import Entry
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.restart import restarted
from tests.support.core.steps import calls_per_step

TERM = 3


def entry_of(machine: Machine, command: Command, request: Message) -> Entry:
    return Entry(TERM, machine.applied_index + 1, encode_command(command, 1, 1, request.SerializeToString()))


def apply(machine: Machine, command: Command, request: Message) -> ApplyResult:
    return machine.apply(entry_of(machine, command, request))


def with_leases(*key_counts: int) -> Machine:
    """Return a machine with the leases 1, 2, ... of 60 s. Their keys are attached in descending order."""
    machine = Machine()
    for lease_id, key_count in enumerate(key_counts, 1):
        apply(machine, Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease_id, TTL=60))
        for number in reversed(range(key_count)):
            apply(machine, Command.PUT, rpc.PutRequest(key=b"%d/%04d" % (lease_id, number), lease=lease_id))
    return machine


def test_grant_is_stored_and_counted_unless_it_is_rejected() -> None:
    machine = Machine()
    granted = apply(machine, Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=-7, TTL=60))
    assert rpc.LeaseGrantResponse.FromString(granted.body) == rpc.LeaseGrantResponse(ID=-7, TTL=60)
    repeated = apply(machine, Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=-7, TTL=5))
    assert repeated.error == rpc_errors.LEASE_EXISTS
    assert (machine.counters.leases_granted, machine.counters.lease_seconds) == (1, 60)
    assert [lease.id for lease in machine.lessor.take_granted(TERM)] == [-7]
    assert [(lease.id, lease.ttl, lease.remaining) for lease in restarted(machine).lessor] == [(-7, 60, 0)]


def test_checkpoints_survive_a_restart_and_create_no_lease() -> None:
    machine = with_leases(0, 0, 0)
    request = rpc.LeaseCheckpointRequest()
    for lease_id, remaining in [(1, 20), (9, 30), (2, 40), (3, 50), (3, 0)]:
        request.checkpoints.add(ID=lease_id, remaining_TTL=remaining)
    apply(machine, Command.LEASE_CHECKPOINT, request)
    leases = [(lease.id, lease.ttl, lease.remaining) for lease in restarted(machine).lessor]
    assert leases == [(1, 60, 20), (2, 60, 40), (3, 60, 0)]


@pytest.mark.parametrize("key_count", [3, PAGE_KEYS + 1])
def test_revocation_deletes_the_lease_and_its_keys_in_one_revision(key_count: int) -> None:
    machine = with_leases(key_count, 1)
    revision = machine.revision
    result = apply(machine, Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=1))
    assert [event.record.key for event in result.events] == [b"1/%04d" % each for each in range(key_count)]
    assert machine.revision == revision + 1
    assert [record.key for record in machine.store.leased()] == [b"2/0000"]
    assert [lease.id for lease in restarted(machine).lessor] == [2]
    repeated = apply(machine, Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=1))
    assert repeated.error == rpc_errors.LEASE_NOT_FOUND


def test_revocation_counts_each_key_and_a_transaction_if_there_are_several() -> None:
    machine = with_leases(3, 1, 0)
    for lease_id in (1, 2, 3):
        apply(machine, Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease_id))
    counters = machine.counters
    assert (counters.leases_revoked, counters.deletes, counters.txns) == (3, 4, 1)


@pytest.mark.parametrize("other_term", [0, TERM - 1, TERM + 1])
def test_expiry_takes_effect_only_in_the_term_that_detected_it(other_term: int) -> None:
    machine = with_leases(1)
    result = apply(machine, Command.LEASE_EXPIRE, internal.LeaseExpire(ID=1, term=other_term))
    assert result.error == rpc_errors.NOT_LEADER
    assert 1 in machine.lessor
    result = apply(machine, Command.LEASE_EXPIRE, internal.LeaseExpire(ID=1, term=TERM))
    assert [event.record.key for event in result.events] == [b"1/0000"]
    assert 1 not in machine.lessor


def test_larger_revocation_takes_more_steps_but_no_longer_ones() -> None:
    machine = with_leases(PAGE_KEYS + 1, 4 * PAGE_KEYS)

    def calls_to_revoke(lease_id: int) -> list[int]:
        steps = machine.begin(entry_of(machine, Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease_id)))
        assert not isinstance(steps, ApplyResult)
        return calls_per_step(steps)

    small = calls_to_revoke(1)
    large = calls_to_revoke(2)
    assert len(small) < len(large) < 100
    assert max(large) < 1.5 * max(small)


def test_revocation_of_one_page_of_keys_needs_no_steps() -> None:
    machine = with_leases(PAGE_KEYS)
    result = machine.begin(entry_of(machine, Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=1)))
    assert isinstance(result, ApplyResult)
