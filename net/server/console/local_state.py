"""The console's reads of the serving member's own state, which need no quorum.

etcd's API reports a user's permissions only through the log, and finds the locks and elections only with one
request per lease. IDs, revisions and indexes are decimal strings, because JavaScript's numbers have 53 bits.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
import trio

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


class ListedLease(msgspec.Struct, omit_defaults=True):
    """A lease whose keys the user may all read."""

    id: str
    key_count: int
    first_key: bytes  # empty if it has no keys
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
    """Return the replica's position and the ranges that ``user`` may read."""
    # A grant for the empty key ends at b"\0". It contains no key, but the API would read that as unbounded.
    intervals = [(start, end) for start, end in replica.machine.auth.readable(user) if end != b"\0"]
    # The API writes an unbounded start or end as b"\0".
    ranges = [(start or b"\0", end or b"\0") for start, end in intervals]
    return ReadStatus(is_current, str(replica.machine.revision), str(replica.applied_index), has_v2, ranges)


async def summarize_leases(
    replica: Replica, may_read: Callable[[bytes], bool], may_inspect: Callable[[str], bool], limit: int
) -> LeaseSummary:
    """List up to ``limit`` leases, locks and elections, and spread blocks.

    Args:
        may_read: Returns whether the user may read a key.
        may_inspect: Returns whether the user may inspect the state machine with a name.
    """
    leases, names = await _scan_leases(replica, may_read)
    spreads = {name for name in names if _SPREAD_QUEUE.fullmatch(name)}
    queues = names - spreads
    first_leases = heapq.nsmallest(limit, leases)
    groups = dict(replica.machine.custom.groups)
    workers = await find_workers(groups, [lease.id for lease in first_leases], may_inspect)
    return LeaseSummary(
        leases=[ListedLease(str(lease), count, key, workers[lease]) for lease, count, key in first_leases],
        lease_count=len(leases),
        queues=heapq.nsmallest(limit, queues),
        queue_count=len(queues),
        spreads=[name.removesuffix(b"nodes") for name in heapq.nsmallest(limit, spreads)],
        spread_count=len(spreads),
        hides_workers=not all(map(may_inspect, machine_names(groups))),
    )


async def _scan_leases(
    replica: Replica, may_read: Callable[[bytes], bool]
) -> tuple[list[_ScannedLease], set[bytes]]:
    """Return the leases, and the names for which they contend.

    By the convention of etcd's recipes, a key ``NAME/ID`` that is attached to the lease with that hexadecimal
    ID is a contender for the lock or election ``NAME``. Leases can change during the scan.

    Only the leases whose keys all pass ``may_read`` are included, and only the names of keys that pass it.
    """
    leases: list[_ScannedLease] = []
    queue_names: set[bytes] = set()
    visits_in_step = 0
    for lease in list(replica.machine.lessor):
        # Clients differ in how they format a negative ID.
        contender_suffixes = (b"/%x" % lease.id, b"/%x" % (lease.id % 2**64))
        keys = list(lease.keys)
        readable_keys: list[bytes] = []
        for start in range(0, max(1, len(keys)), _VISITS_PER_STEP):  # a lease without keys is a visit too
            page = keys[start : start + _VISITS_PER_STEP]
            allowed = [key for key in page if may_read(key)]
            queue_names.update(key.rpartition(b"/")[0] for key in allowed if key.endswith(contender_suffixes))
            readable_keys += allowed
            visits_in_step += 1 + len(page)
            if visits_in_step >= _VISITS_PER_STEP:
                visits_in_step = 0
                await trio.lowlevel.checkpoint()
        if len(readable_keys) == len(keys):
            leases.append(_ScannedLease(lease.id, len(keys), min(keys, default=b"")))
    return leases, queue_names
