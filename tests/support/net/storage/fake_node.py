"""A fake node that applies entries for the tests of the committer."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

from google.protobuf.message import Message

from tercet.core.machine import Command, Machine, encode_command
from tercet.core.raft.quorum import configuration_of
from tercet.core.raft.types import Entry, Event, HardState
from tercet.core.wal import Identity
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.storage.wal import Storage

from tests.support.net.fitness import FakeFitness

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


class FakeNode:
    """A node that applies each entry as soon as it is appended."""

    def __init__(self, machine: Machine, storage: Storage, term: int = TERM) -> None:
        self.machine = machine
        self.storage = storage
        self.events: list[Event] = []
        self.inbox = SimpleNamespace(post=lambda event: self.events.append(event))
        self.on_applied: list[Callable[[], None]] = []
        self.persisted = machine.applied_index
        self.members_index = 0
        self.fitness = FakeFitness()
        self.backlog = SimpleNamespace(is_full=False)
        self.leadership: SimpleNamespace | None = None

    @property
    def state(self) -> SimpleNamespace:
        log = SimpleNamespace(base_index=0, term_at=lambda index: TERM)
        return SimpleNamespace(
            persisted_index=self.persisted, applied_index=self.machine.applied_index,
            configuration=configuration_of((0xA1,)), log=log, leadership=self.leadership, installing=None,
        )  # fmt: skip

    def set_disk_room(self, room_bytes: float, cleanup_room_bytes: float, reserve_room_bytes: float) -> None:
        pass

    def mark_saved(self, index: int) -> None:
        pass

    async def append_and_apply(self, index: int) -> None:
        await self.storage.append(HardState(TERM, 0xA1, index - 1), (entry(index),))
        self.persisted = index
        self.machine.apply(entry(index))
