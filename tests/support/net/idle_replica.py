"""A real replica without a loop, for the tests of the components around it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from tercet.core import raft
from tercet.core.command import HEADER, ApplyResult, Command, encode_command
from tercet.core.incarnation import NO_CLAIM
from tercet.core.machine import Machine
from tercet.core.raft.log import log_of
from tercet.core.raft.types import Entry, HardState, ReadState, Role
from tercet.core.rpc_errors import RpcError
from tercet.net.common.wakeup import Waker
from tercet.net.connections.channel import Identity
from tercet.net.replica.limits import Limits
from tercet.net.replica.pending import Done
from tercet.net.replica.replica import Replica
from tercet.net.world import Connection, World

from tests.support.net.replica_bench import RecordingProbe

_FIRST_MEMBER = Identity(1, 1)


def idle_replica(
    world: World | None = None, identity: Identity = _FIRST_MEMBER, *, is_leader: bool = False
) -> Replica:
    """Return a replica with an empty log. What it is sent stays in its inbox.

    Without a ``world``, its clock stays at 0.
    """
    config = raft.Config(node_id=identity.member_id, voters=(identity.member_id,))
    replica = Replica(
        world or _stopped_world(),
        cluster_id=identity.cluster_id,
        state=raft.restart(config, HardState(), ()),
        machine=Machine(),
        claim=NO_CLAIM,
        limits=Limits(max_request_bytes=1000, request_timeout=7.0, peer_timeout=1.0),
        start_count=1,
    )
    set_leading(replica, is_leader)
    return replica


def _stopped_world() -> Any:
    clock = SimpleNamespace(monotonic=lambda: 0.0, wall=lambda: 0.0)
    return SimpleNamespace(clock=clock, probe=RecordingProbe(), new_waker=Waker, environment={})


def set_leading(replica: Replica, is_leader: bool) -> None:
    """Make the replica the leader, or a follower that knows none. No listener is called."""
    replica.role = Role.LEADER if is_leader else Role.FOLLOWER
    replica.leader_id = replica.member_id if is_leader else 0


def set_state(replica: Replica, **fields: object) -> None:
    """Replace fields of the replica's ``RaftState``."""
    replica.state = replace(replica.state, **fields)


def apply_entry(replica: Replica, entry: Entry, *, is_persisted: bool = True) -> ApplyResult:
    """Append, commit and apply the next entry. No listener is called."""
    index = entry.index
    set_state(replica, log=replica.state.log.append((entry,)), commit_index=index, applied_index=index)
    if is_persisted:
        set_state(replica, persisted_index=index)
    replica.backlog.add((entry,))
    replica.applier.applied_index = index
    return replica.machine.apply(entry)


def install_machine(replica: Replica, machine: Machine) -> None:
    """Replace the replica's machine and log, as a snapshot does. No listener is called."""
    index = machine.applied_index
    replica.machine = machine
    replica.applier.replace(machine)
    replica.backlog.restart_at(index)
    log = log_of((), index, machine.applied_term)
    set_state(replica, log=log, commit_index=index, applied_index=index, persisted_index=index)


class Responder:
    """Takes the proposals and reads of an idle replica as soon as they are queued.

    Args:
        on_proposal: Receives the command, the payload, and a function that completes the proposal. By
            default, the replica applies the proposal.
    """

    def __init__(
        self, replica: Replica, on_proposal: Callable[[int, bytes, Done], None] | None = None
    ) -> None:
        self.holds_reads = False  # until ``complete_reads``
        self.read_errors: list[RpcError | None] = []  # of the next reads that are not held
        self._replica = replica
        self._on_proposal = on_proposal or (lambda kind, payload, done: done(self.apply(kind, payload)))
        # ``Requests`` wakes the loop's task after it has queued a request.
        replica.requests._waker = SimpleNamespace(task=self, wake=self._take_requests)

    def apply(self, kind: int, payload: bytes) -> ApplyResult:
        """Apply a command as the replica's next entry."""
        replica = self._replica
        data = encode_command(Command(kind), replica.member_id, 1, payload)
        return apply_entry(replica, Entry(1, replica.applied_index + 1, data))

    def complete_reads(self, error: RpcError | None = None) -> None:
        """Fail the pending reads, or confirm them and release those whose index is applied."""
        replica = self._replica
        reads = replica.requests.reads
        assert reads.pending_count
        if error is not None:
            reads.fail_all(error)
            return
        reads.confirm((ReadState(reads.start_round(replica.requests.now), replica.commit_index),))
        reads.release(replica.applied_index)

    def _take_requests(self) -> None:
        requests = self._replica.requests
        while requests.queue.entries:
            data = requests.queue.entries.pop(0)
            kind, _, sequence = HEADER.unpack_from(data)
            self._on_proposal(kind, data[HEADER.size :], partial(requests.pending.complete, sequence))
        if requests.reads.should_start_round and not self.holds_reads:
            self.complete_reads(self.read_errors.pop(0) if self.read_errors else None)


class NoServer:
    """The ``Incoming`` of a member to which no peer is connected."""

    async def serve(self, connection: Connection) -> None:
        pass

    def is_connected(self, member_id: int) -> bool:
        return False
