"""Entries, and a replica to apply them, for the tests of the committer."""

from __future__ import annotations

from google.protobuf.message import Message

from tercet.core.machine import Command, encode_command
from tercet.core.raft.log import log_of
from tercet.core.raft.types import Entry
from tercet.core.wal import Identity
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.connections import channel
from tercet.net.replica.replica import Replica
from tercet.net.storage.committer import Committer
from tercet.net.world import World

from tests.support.net.idle_replica import (
    idle_replica,
    install_machine,
    set_state,
)

ME = Identity(cluster_id=0xC1, member_id=0xA1)
TERM = 1


def entry(index: int) -> Entry:
    """Return a deterministic entry: a put, delete, transaction, lease grant or compaction."""
    kind, request = Command.PUT, rpc.PutRequest(key=b"k%d" % (index % 5), value=b"%d" % index * 40)
    other: Message | None = None
    if index % 11 == 0:
        kind, other = Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k0", range_end=b"k3")
    elif index % 7 == 0:
        puts = (rpc.PutRequest(key=b"t%d" % number, value=bytes(index)) for number in range(3))
        kind, other = Command.TXN, rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])
    elif index % 9 == 0:
        kind, other = Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=index, TTL=100 + index)
    elif index % 10 == 0:
        kind, other = Command.COMPACTION, rpc.CompactionRequest(revision=index - 8)
    elif index > 9 and index % 4 == 0:
        request.lease = 9
    payload = (other if other is not None else request).SerializeToString()
    return Entry(TERM, index, encode_command(kind, 0xA1, index, payload))


def attach_replica(world: World, committer: Committer) -> Replica:
    """Return an idle replica with the machine that ``committer`` has loaded, and attach it."""
    replica = idle_replica(world, channel.Identity(ME.cluster_id, ME.member_id))
    install_machine(replica, committer.machine)
    # The log also has the entries behind the saved state. The committer reads only their terms.
    meta = committer.meta
    saved = tuple(Entry(TERM, index, b"") for index in range(meta.base_index + 1, replica.applied_index + 1))
    set_state(replica, log=log_of(saved, meta.base_index, meta.base_term))
    committer.attach(replica)
    return replica
