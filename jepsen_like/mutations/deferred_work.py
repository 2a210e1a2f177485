"""Planted bugs that show only if computing takes time or a client stops reading."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from tercet.core.lease.lessor import Lessor
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.mvcc.record import Event
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.background import lease_expiry
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.common.call import UnaryCall
from tercet.net.common.response_memory import Account, ResponseMemory
from tercet.net.server.services.kv import KvService
from tercet.net.server.services.watcher import Watcher
from tercet.net.storage.committer import Committer
from tercet.net.storage.record_chunks import ChunkCommit

from .mutation import Mutation, replaced

_prepare_chunks = Committer._prepare_chunks
_count = Watcher._count
_size_of = Watcher._size_of
_seconds_until_sweep = LeaseExpirer._seconds_until_sweep


async def _renew_after_applying(self: LeaseExpirer, lease_ids: Sequence[int]) -> list[int | None]:
    self._require_leader()
    await self._confirm_still_leader(self._replica.requests.read_index)
    now = self._clock.monotonic()
    return [self._restart_ttl(lease_id, now, now) for lease_id in lease_ids]


def _expire_or_drop(self: LeaseExpirer) -> None:
    self._restart_renewing()
    for lease_id in self._deadlines.due(self._clock.monotonic(), lease_expiry._EXPIRED_PER_SWEEP):
        if lease_id not in self._replica.machine.lessor:
            self._deadlines.drop(lease_id)
        elif lease_id not in self._expiring:
            self._propose_expiry(lease_id)


def _wait_if_overdue(self: LeaseExpirer) -> float:
    end = self._deadlines.next_deadline()
    is_overdue = end is not None and end <= self._clock.monotonic()
    return lease_expiry._SWEEP_SECONDS if is_overdue else _seconds_until_sweep(self)


@contextmanager
def _revoked_leases_delay_expiry() -> Iterator[None]:
    with (
        replaced(Lessor, "take_removed", lambda _: []),
        replaced(LeaseExpirer, "_expire_overdue", _expire_or_drop),
        replaced(LeaseExpirer, "_seconds_until_sweep", _wait_if_overdue),
    ):
        yield


def _size_without_previous(self: Watcher, event: Event, store: Store) -> int:
    return _size_of(self, Event(event.record, None), store)


@contextmanager
def _watch_size_omits_previous() -> Iterator[None]:
    with (
        replaced(Watcher, "_count", lambda self, event, size: _count(self, Event(event.record, None), size)),
        replaced(Watcher, "_size_of", _size_without_previous),
    ):
        yield


def _reserve_regardless(self: Account, size: int) -> bool:
    self.add(size, is_stream=True)
    return True


@contextmanager
def _member_memory_unlimited() -> Iterator[None]:
    with (
        replaced(ResponseMemory, "_fits", lambda *_: True),
        replaced(ResponseMemory, "_enforce_maximum", lambda _: None),
    ):
        yield


def _read_unauthorized(
    self: KvService, call: UnaryCall, request: rpc.RangeRequest, machine: Machine
) -> Steps[tuple[int, list[bytes]]]:
    return (yield from machine.range_in_pages(request))


async def _prepare_and_clear(self: Committer, machine: Machine) -> ChunkCommit:
    chunk_commit = await _prepare_chunks(self, machine)
    machine.store.fresh.clear()
    return chunk_commit


MUTATIONS = (
    Mutation(
        "commit-forgets-new-records",
        "synthetic",
        "A commit clears the list of unsaved records only after it has yielded.",
        "a write that is applied during a yield of the commit after a compaction",
        partial(replaced, Committer, "_prepare_chunks", _prepare_and_clear),
        world="simulated",
    ),
    Mutation(
        "read-authorized-at-arrival",
        "outside test",
        "A range that waits in the queue is not authorized again in the step that fixes its revision.",
        "a queued read, a revocation of its permission, and a write",
        partial(replaced, KvService, "_timed_range", _read_unauthorized),
        world="simulated",
    ),
    Mutation(
        "renewal-counts-after-apply",
        "outside test",
        "A renewal counts only once the committed entries are applied, so a slow entry expires its lease.",
        "a renewal while the leader applies slowly",
        partial(replaced, LeaseExpirer, "renew_batch", _renew_after_applying),
        world="simulated",
    ),
    Mutation(
        "revoked-leases-delay-expiry",
        "outside test",
        "The deadlines of revoked leases count toward the expiries of a sweep.",
        "more revoked leases than one sweep expires, and a lease that is left to expire",
        _revoked_leases_delay_expiry,
        world="simulated",
    ),
    Mutation(
        "paused-leader-expires-leases",
        "etcd 15247",
        "A leader that was paused expires the leases that its clients could not renew.",
        "a pause of the leader across the deadline of a lease",
        partial(replaced, LeaseExpirer, "_extend_after_pause", lambda *_: None),
        world="simulated",
    ),
    Mutation(
        "watch-size-omits-previous",
        "outside test",
        "The size limit of a watch response ignores previous values.",
        "a watcher with prev_kv that is several revisions behind",
        _watch_size_omits_previous,
        world="simulated",
    ),
    Mutation(
        "connection-memory-unlimited",
        "outside test",
        "Nothing limits the sum of the responses of a connection's streams.",
        "a client with many watches that stops reading",
        partial(replaced, Account, "_try_reserve", _reserve_regardless),
        world="simulated",
    ),
    Mutation(
        "member-memory-unlimited",
        "outside test",
        "Nothing limits the sum of the responses of all connections.",
        "several clients that stop reading",
        _member_memory_unlimited,
        world="simulated",
    ),
)
