"""The console's reads of the serving member's own state, which need no quorum.

etcd's API reports a user's permissions only through the log, and finds the locks and elections only with one
request per lease. IDs, revisions and indexes are decimal strings, because JavaScript's numbers have 53 bits.
"""

from __future__ import annotations

import heapq
import re
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import trio

from tercet.core.auth.authorize import check_admin, check_machine_state
from tercet.core.auth.store import Interval
from tercet.core.auth.values import READ, WRITE, Identity
from tercet.core.lease.workers import guard_keys
from tercet.core.mvcc.store import Store
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.future import wait_for
from tercet.net.replica.replica import Replica
from tercet.net.world import Clock

from ..report_timeout import report_timeout
from .machine_state import Worker, find_workers, machine_names

#: The most leases, and the most locks and elections, in one response.
LISTED_MAX: Final = 1000
#: The leases and keys that a scan visits before it lets other tasks run.
_VISITS_PER_STEP: Final = 1000
#: A node of a spread block has the key of a contender for this name: see ``client.recipes.spread.view``.
_SPREAD_QUEUE: Final = re.compile(rb"tercet/spread/[^/]+/nodes")


class ReadStatus(msgspec.Struct):
    """The member's position and the user's permissions, which the page loads before any data."""

    is_current: bool  # whether the state includes every write that was acknowledged before the request
    revision: str
    applied: str  # the index of the last applied entry
    has_v2: bool
    readable: list[tuple[bytes, bytes]]  # the user's ranges in order, as ``key`` and ``range_end``
    writable: list[tuple[bytes, bytes]]


class Deletion(msgspec.Struct):
    """The change after which a key was absent."""

    revision: str | None  # None: the key existed, or the member has no value from before its deletion


class ListedLease(msgspec.Struct, omit_defaults=True):
    """A lease that the user may see."""

    id: str
    key_count: int
    first_key: bytes  # empty if it has no keys
    is_revocable: bool = False  # the page offers to revoke it
    workers: list[Worker] = []  # in the state machines that the user may inspect


class LeaseSummary(msgspec.Struct, omit_defaults=True):
    """The first leases by ID, names of locks and elections, and spread blocks. The counts include all."""

    leases: list[ListedLease]
    lease_count: int
    queues: list[bytes]
    queue_count: int
    spreads: list[bytes] = []  # the prefix of each block's keys
    spread_count: int = 0
    hides_workers: bool = False  # the user may not inspect some state machine


class _ScannedLease(NamedTuple):
    """A ``ListedLease`` with a numeric ID, by which it sorts."""

    id: int
    key_count: int
    first_key: bytes
    is_revocable: bool


class _Viewer:
    """The permissions of one user, as of each call."""

    def __init__(self, replica: Replica, user: Identity) -> None:
        self._replica = replica
        self._user = user

    def may(self, kind: int, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether the user may READ or WRITE a key or a range."""
        auth = self._replica.machine.auth
        return not auth.enabled or auth.permits(self._user.name, key, range_end, kind)

    def may_inspect(self, machine: str) -> bool:
        return check_machine_state(self._replica.machine.auth, self._user, machine) is None

    @property
    def is_admin(self) -> bool:
        return check_admin(self._replica.machine.auth, self._user) is None


async def confirm_state(clock: Clock, replica: Replica) -> bool:
    """Wait until the replica has applied all acknowledged writes. Return False if no quorum confirms that."""
    if not replica.leader_id:
        return False
    is_confirmed = False
    with clock.timeout(report_timeout(replica)), suppress(RpcError):
        await wait_for(replica.requests.read_index)
        is_confirmed = True
    return is_confirmed


def read_status(replica: Replica, user: str, *, is_current: bool, has_v2: bool) -> ReadStatus:
    """Return the replica's position and the ranges that ``user`` may read and write."""
    auth = replica.machine.auth
    return ReadStatus(
        is_current=is_current,
        revision=str(replica.machine.revision),
        applied=str(replica.applied_index),
        has_v2=has_v2,
        readable=_as_ranges(auth.readable(user)),
        writable=_as_ranges(auth.writable(user)),
    )


def _as_ranges(intervals: list[Interval]) -> list[tuple[bytes, bytes]]:
    # A grant for the empty key ends at b"\0". It contains no key, but the API would read that as unbounded.
    intervals = [(start, end) for start, end in intervals if end != b"\0"]
    # The API writes an unbounded start or end as b"\0".
    return [(start or b"\0", end or b"\0") for start, end in intervals]


def find_deletion(store: Store, key: bytes, revision: int) -> Deletion:
    """Return the deletion because of which ``key`` was absent at ``revision``.

    etcd's API reveals a deletion only to a watch, which would have to replay all revisions.
    """
    records = store.records_up_to(key, revision)
    if not records:
        return Deletion(None)
    last = records[-1]
    is_tombstone = last.version == 0
    if is_tombstone and last.mod_revision > store.compacted:
        return Deletion(str(last.mod_revision))
    return Deletion(None)


async def summarize_leases(replica: Replica, user: Identity, limit: int) -> LeaseSummary:
    """List up to ``limit`` of the leases, locks and elections, and spread blocks that ``user`` may see."""
    viewer = _Viewer(replica, user)
    leases, names = await _scan_leases(replica, viewer)
    spreads = {name for name in names if _SPREAD_QUEUE.fullmatch(name)}
    queues = names - spreads
    first_leases = heapq.nsmallest(limit, leases)
    groups = dict(replica.machine.custom.groups)
    workers = await find_workers(groups, [lease.id for lease in first_leases], viewer.may_inspect)
    return LeaseSummary(
        leases=[
            ListedLease(
                str(lease.id), lease.key_count, lease.first_key, lease.is_revocable, workers[lease.id]
            )
            for lease in first_leases
        ],
        lease_count=len(leases),
        queues=heapq.nsmallest(limit, queues),
        queue_count=len(queues),
        spreads=[name.removesuffix(b"nodes") for name in heapq.nsmallest(limit, spreads)],
        spread_count=len(spreads),
        hides_workers=not all(map(viewer.may_inspect, machine_names(groups))),
    )


async def _scan_leases(replica: Replica, viewer: _Viewer) -> tuple[list[_ScannedLease], set[bytes]]:
    """Return the leases, and the names for which they contend.

    By the convention of etcd's recipes, a key ``NAME/ID`` that is attached to the lease with that hexadecimal
    ID is a contender for the lock or election ``NAME``. Leases can change during the scan.

    Only the leases whose keys the user may all read are included, and only the names of readable keys.
    """
    leases: list[_ScannedLease] = []
    queue_names: set[bytes] = set()
    visits_in_step = 0
    for lease in list(replica.machine.lessor):
        # Clients differ in how they format a negative ID.
        contender_suffixes = (b"/%x" % lease.id, b"/%x" % (lease.id % 2**64))
        keys = list(lease.keys)
        readable_count = 0
        are_writable = True
        for start in range(0, max(1, len(keys)), _VISITS_PER_STEP):  # a lease without keys is a visit too
            page = keys[start : start + _VISITS_PER_STEP]
            allowed = [key for key in page if viewer.may(READ, key)]
            queue_names.update(key.rpartition(b"/")[0] for key in allowed if key.endswith(contender_suffixes))
            readable_count += len(allowed)
            are_writable = are_writable and all(viewer.may(WRITE, key) for key in page)
            visits_in_step += 1 + len(page)
            if visits_in_step >= _VISITS_PER_STEP:
                visits_in_step = 0
                await trio.lowlevel.checkpoint()
        if readable_count < len(keys):
            continue
        guards = list(guard_keys(replica.machine.custom.groups, [lease.id]))  # they stand for its workers
        if keys or guards:
            is_revocable = are_writable and all(viewer.may(WRITE, key) for key in guards)
        else:
            # The API lets any user revoke it, but it may be another user's, who is about to attach a key.
            is_revocable = viewer.is_admin
        if keys or _shows_keyless_lease(viewer, guards):
            leases.append(_ScannedLease(lease.id, len(keys), min(keys, default=b""), is_revocable))
    return leases, queue_names


def _shows_keyless_lease(viewer: _Viewer, guards: list[bytes]) -> bool:
    """Return whether the user may read all keys, or the guard key of a worker that has the lease."""
    return viewer.may(READ, b"\0", b"\0") or any(viewer.may(READ, key) for key in guards)
