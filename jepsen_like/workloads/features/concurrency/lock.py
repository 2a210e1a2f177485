"""Locks and elections: several clients contend, through the client library and through etcd's services.

Each holder has a fencing token. Tokens increase from holder to holder, and a fenced write is rejected once a
later holder has written. Unless clocks jump, mutual exclusion holds and the holder's writes succeed. An
observer sees leaders in order, and only values that they proclaimed.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.net.client.client import Client
from tercet.net.client.conflict import Conflict
from tercet.net.client.lease import open_lease
from tercet.net.client.recipes.election import LeaderHandle
from tercet.net.client.recipes.mutex import LockHandle
from tercet.net.client.rpc import RpcClient
from tercet.net.client.transaction import Transaction
from tercet.sim.faults.operator import LOGIN
from tercet.sim.objects import ObjectId

from ...accepted_errors import ErrorCause, cause_of
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient, Indeterminate
from .holders import Hold, check_exclusion, recording_hold
from .lock_cancel import run_lock_cancel
from .lock_eviction import run_eviction, run_waiter_eviction
from .lock_waiters import check_waiters

__all__ = ["LAST_SECONDS", "acquire", "check_hold", "run_lock"]

#: Keeps the body of a holder busy for the given seconds.
Work: TypeAlias = Callable[[float], Awaitable[None]]

_TTL: Final = 2
_TIMEOUTS: Final = (0.1, 0.3, 4.0)  # acquire timeouts in seconds; a waiter that gives up leaves the queue
LAST_SECONDS: Final = 9.0  # after healing, every client must acquire the lock within this time
_HOLD_MS: Final = 600
_KINDS: Final = ("lock", "election", "lock", "semaphore", "lock", "election", "count")
_SLOT_SECONDS: Final = 1.5  # all clients contend for the same object for this long
_OBSERVER_FRACTION: Final = 0.3  # fraction of election iterations that only observe
_EVICTION_FRACTION: Final = 0.25  # the fraction of iterations that begin with an eviction
_COUNTERS: Final = 3


class _FencedWrite(NamedTuple):
    """A successful write of a holder. These sort by revision."""

    revision: int
    token: int


class _LockState(msgspec.Struct):
    """The ground truth about one lock, shared between clients outside the cluster."""

    size: int = 1  # maximum number of holders
    inside: dict[int, Hold] = {}  # by client
    highest_token: int = 0
    writes: list[_FencedWrite] = []  # sorted
    counts: set[int] = set()  # the numbers that increments of the counter have returned
    proclaimed: dict[int, set[str]] = {}  # token -> values that this leader may have proclaimed
    acknowledged: dict[int, str] = {}  # token -> its last acknowledged proclamation


@feature_workload(
    "lock",
    checks="lock or election guarantee",
    pause_ms=400,
    summary=(
        "Locks, semaphores and elections of the client and of etcd's services. Holders never overlap,"
        " fencing tokens increase, and observers see leaders in order. An evicted holder gets "
        "`LeaseLost`, an evicted waiter does not acquire, and a cancelled waiter neither delays nor "
        "promotes another. Waiters and observers recover from lost connections and compactions."
    ),
    hosts=3,
    explanation=(
        "Fencing tokens must increase, only the current holder may write, and a waiter must "
        "eventually acquire a free lock."
    ),
)
async def run_lock(feature: FeatureClient) -> None:
    """Run one iteration: hold a lock, a semaphore or leadership, count, or observe an election.

    The first iteration of the first client checks the wait queues instead. Some iterations begin with an
    eviction. The final one also checks canceled and evicted waiters, and always contends for the lock.
    """
    rng = feature.rng
    if feature.context.number == 0 and not feature.iterations:
        await _check_wait_queues(feature, sizes=[1, rng.choice((2, 2, 3))])
        return
    if feature.is_final or rng.random() < _EVICTION_FRACTION:
        await run_eviction(feature)
    if feature.is_final and not feature.clocks_jump:
        await run_lock_cancel(feature)
        await run_waiter_eviction(feature)
    kind = "lock" if feature.is_final else _KINDS[_time_slot(feature) % len(_KINDS)]
    if kind == "election" and rng.random() < _OBSERVER_FRACTION:
        kind = "observe"
    name = f"g/lock/{'election' if kind == 'observe' else kind}"
    feature.involve(ObjectId.prefix(name))
    feature.involve_library()
    state = _state_of(feature, name, kind)
    client = feature.context.client(request_timeout=2.0, login=LOGIN)
    async with Client(client) as db:
        if kind == "observe":
            await _observe(feature, db, name, state)
        elif kind == "count":
            await _count_concurrently(feature, db, name, state)
        else:
            await _contend(feature, db, client, name, kind)


async def _contend(feature: FeatureClient, db: Client, client: RpcClient, name: str, kind: str) -> None:
    """Acquire through the library or through etcd's service, and hold. After healing, this must succeed."""
    rng = feature.rng
    timeout = LAST_SECONDS * feature.timeout_scale if feature.is_final else rng.choice(_TIMEOUTS)
    with feature.clock.timeout(timeout) as waiting:
        by_service = rng.random() < 0.4 and kind != "semaphore"  # etcd has no service for semaphores
        value = str(feature.context.number)
        if not by_service:
            scope = acquire(db, name, kind, value)
        elif kind == "lock":
            scope = _lock_by_service(client, name)
        else:
            scope = _lead_by_service(client, name, value)
        async with scope as held:
            waiting.deadline = float("inf")  # the timeout applies only to the wait
            api = "etcd's service" if by_service else "the client library"
            await check_hold(feature, db, name, kind, held, api, feature.clock.sleep)
    if waiting.cancelled_caught:
        feature.check(
            not feature.is_final,
            f"{name} could not be acquired within {LAST_SECONDS:g} s",
            objects=[ObjectId.prefix(name)],
        )
        raise Indeterminate("another client held the lock")


async def _check_wait_queues(feature: FeatureClient, sizes: list[int]) -> None:
    """Check a wait queue of each size. After an interruption, the deferred check repeats it."""

    async def check(size: int) -> None:
        await check_waiters(feature, size)
        sizes.remove(size)

    feature.deferred_check = partial(_check_wait_queues, feature, sizes)
    await feature.concurrently(*(partial(check, size) for size in sizes))
    feature.deferred_check = None


def _time_slot(feature: FeatureClient) -> int:
    """Return the current time slot, which is the same for all clients."""
    first: int = feature.recorder.shared.setdefault("g/lock/first", feature.rng.randrange(len(_KINDS)))
    return first + int(feature.now / _SLOT_SECONDS)


def _state_of(feature: FeatureClient, name: str, kind: str) -> _LockState:
    new_state = _LockState(size=2 if kind == "semaphore" else 1)
    state: _LockState = feature.recorder.shared.setdefault(name, new_state)
    return state


def acquire(
    db: Client, name: str, kind: str, value: str, wait: float | None = None
) -> AbstractAsyncContextManager[LockHandle]:
    """Return the scope of a "lock", a "semaphore" or an "election". A leader proclaims ``value``."""
    if kind == "lock":
        return db.lock(name, ttl=_TTL, wait=wait)
    if kind == "semaphore":
        return db.semaphore(name, 2, ttl=_TTL, wait=wait)
    return db.election(name).campaign(value, ttl=_TTL, wait=wait)


@asynccontextmanager
async def _lock_by_service(client: RpcClient, name: str) -> AsyncIterator[LockHandle]:
    """Acquire the lock through the Lock service, which queues on the server on the client's behalf."""
    async with open_lease(client, _TTL) as lease:
        request = lockpb.LockRequest(name=name.encode(), lease=lease.id)
        parse_response = lockpb.LockResponse.FromString
        key = (await client.call("/v3lockpb.Lock/Lock", request, parse_response, LAST_SECONDS)).key
        stored = await client.get(key)
        if stored.kvs:
            yield LockHandle(key, stored.kvs[0].create_revision, lease)
        unlock = lockpb.UnlockRequest(key=key)
        await client.call("/v3lockpb.Lock/Unlock", unlock, lockpb.UnlockResponse.FromString)


@asynccontextmanager
async def _lead_by_service(client: RpcClient, name: str, value: str) -> AsyncIterator[LockHandle]:
    """Campaign with ``value`` through the Election service, and resign after the body."""
    async with open_lease(client, _TTL) as lease:
        request = electionpb.CampaignRequest(name=name.encode(), lease=lease.id, value=value.encode())
        parse_response = electionpb.CampaignResponse.FromString
        leader = (
            await client.call("/v3electionpb.Election/Campaign", request, parse_response, LAST_SECONDS)
        ).leader
        yield _ServiceLeaderHandle(LockHandle(leader.key, leader.rev, lease), client, leader)
        resign = electionpb.ResignRequest(leader=leader)
        await client.call("/v3electionpb.Election/Resign", resign, electionpb.ResignResponse.FromString)


class _ServiceLeaderHandle(LeaderHandle):
    """A leader handle that proclaims through the Election service and verifies the published value."""

    def __init__(self, held: LockHandle, client: RpcClient, leader: electionpb.LeaderKey) -> None:
        super().__init__(held, client)
        self._leader = leader
        self._service_client = client

    async def proclaim(self, value: str | bytes) -> None:
        """Publish a value, and read it back. Raises ``Conflict`` if this is no longer the leader."""
        call = self._service_client.call
        leader = self._leader
        data = value if isinstance(value, bytes) else value.encode()
        request = electionpb.ProclaimRequest(leader=leader, value=data)
        try:
            await call("/v3electionpb.Election/Proclaim", request, electionpb.ProclaimResponse.FromString)
        except RpcError as error:
            if cause_of(error) is ErrorCause.LEASE_EXPIRED:
                raise Conflict(str(error)) from None
            raise
        leader_request = electionpb.LeaderRequest(name=leader.name)
        current = await call(
            "/v3electionpb.Election/Leader", leader_request, electionpb.LeaderResponse.FromString
        )
        if current.kv.key == leader.key and current.kv.value != data:
            raise Anomaly(f"the leader proclaimed {data!r}, but the service returned {current.kv.value!r}")


async def check_hold(
    feature: FeatureClient, db: Client, name: str, kind: str, held: LockHandle, api: str, work: Work
) -> None:
    """Hold the lock for a while and make fenced writes. ``api`` names the API that acquired it.

    It awaits only ``db``, ``held`` and ``work``, so it also runs on asyncio and in a blocking thread.
    """
    state = _state_of(feature, name, kind)
    number = feature.context.number
    token = held.revision
    if not held.lease.remaining:  # this client was paused, and its lease is about to be lost
        return
    with recording_hold(feature, name, held, api) as hold:
        state.inside[number] = hold
        try:
            if not feature.clocks_jump:
                _check_acquisition(feature, name, token, state)
            state.highest_token = max(state.highest_token, token)
            await _work_as_holder(feature, db, name, held, state, work)
        finally:
            del state.inside[number]


def _check_acquisition(feature: FeatureClient, name: str, token: int, state: _LockState) -> None:
    """Check the holders of a lock that has just been acquired with ``token``."""
    # A paused client cannot notice that its lease has expired, so it does not count as a holder.
    holds = [hold for hold in state.inside.values() if not feature.context.is_paused(hold.client)]
    check_exclusion(feature, name, state.size, holds)
    feature.check(
        token > state.highest_token or state.size > 1,
        f"fencing token {token} of {name} is not above the previous token {state.highest_token}",
        objects=[ObjectId.prefix(name)],
    )


async def _work_as_holder(
    feature: FeatureClient, db: Client, name: str, held: LockHandle, state: _LockState, work: Work
) -> None:
    """Proclaim, write, work and count. A fenced write may fail only if the lease may have expired."""
    number = feature.context.number
    token = held.revision
    try:
        if hasattr(held, "proclaim"):  # a ``LeaderHandle``, or the proxy of a bridge for one
            values = state.proclaimed.setdefault(token, {str(number)})
            value = f"{number}, busy"
            values.add(value)
            await held.proclaim(value)
            state.acknowledged[token] = value
        if state.size == 1:
            await _write_fenced(feature, db, name, held, state)
        # In the final iteration, all clients arrive at about the same time and must wait.
        hold_ms = _HOLD_MS if feature.is_final else feature.rng.randrange(_HOLD_MS)
        await work(hold_ms / 1000)
        await _count(feature, db, name, held, state)
    except Conflict as error:
        may_have_expired = feature.clocks_jump or not held.lease.remaining
        feature.check(
            may_have_expired,
            f"client {number} holds {name}, but its fenced write was rejected: {error}",
            objects=[ObjectId.key(held.key), ObjectId.lease(held.lease.id)],
        )


async def _write_fenced(
    feature: FeatureClient, db: Client, name: str, held: LockHandle, state: _LockState
) -> None:
    """Make a fenced write, and check that writes are ordered by token."""
    revision = await db.put(f"{name}.last", str(held.revision), held=held)
    write = _FencedWrite(revision, token=held.revision)
    position = bisect(state.writes, write)
    state.writes.insert(position, write)
    with_neighbors = state.writes[max(position - 1, 0) : position + 2]
    for earlier, later in pairwise(with_neighbors):
        feature.check(
            earlier.token <= later.token,
            f"{name}: a write with stale token {later.token} succeeded after one with token {earlier.token}",
            objects=[ObjectId.prefix(name)],
        )


async def _count_concurrently(feature: FeatureClient, db: Client, name: str, state: _LockState) -> None:
    """Increment the counter from several tasks concurrently."""
    anomalies: list[Anomaly] = []

    async def count() -> None:
        try:
            await _count(feature, db, name, None, state)
        except Anomaly as error:
            anomalies.append(error)
        except TercetError:
            pass  # whatever the outcome, no other task can get the same number

    async with trio.open_nursery() as nursery:
        for _ in range(_COUNTERS):
            nursery.start_soon(count)
    if anomalies:
        raise anomalies[0]


async def _count(
    feature: FeatureClient, db: Client, name: str, held: LockHandle | None, state: _LockState
) -> None:
    """Increment the counter in a transaction. No number may be returned twice."""

    async def increment_key(txn: Transaction) -> int:
        count = int(await txn.get(f"{name}.count") or "0") + 1
        txn.put(f"{name}.count", str(count))
        return count

    async def add_row(txn: Transaction) -> int:
        """Count by adding a row to a range, which detects phantoms."""
        rows = await txn.range(prefix=f"{name}.rows/")
        count = -1 - len(rows)  # negative, so that it differs from the counts of ``increment_key``
        txn.put(f"{name}.rows/{count}", "")
        return count

    count = await db.transaction(feature.rng.choice((increment_key, add_row)), held=held)
    feature.check(count not in state.counts, f"two holders of {name} got the same count {count}")
    state.counts.add(count)


async def _observe(feature: FeatureClient, db: Client, name: str, state: _LockState) -> None:
    """Observe the election for a while, through the library or the service.

    The service reports all values of one leader before it reports the next leader.
    """
    by_service = feature.rng.random() < 0.5
    leaders = _leaders_by_service(feature, name) if by_service else _leaders_by_library(db, name)
    last_token = 0
    last_value = ""
    with feature.clock.timeout(feature.rng.randrange(1, 4)):
        async for token, value in leaders:
            feature.check(
                token >= last_token,
                f"the leader with token {token} was observed after the one with token {last_token}",
            )
            if by_service and token > last_token:
                feature.check_equal(
                    f"the last observed value of leader {last_token}",
                    last_value,
                    state.acknowledged.get(last_token, last_value),
                )
            last_token = token
            last_value = value
            proclaimed = state.proclaimed.get(token)  # None: it does not know yet that it was elected
            feature.check(
                proclaimed is None or value in proclaimed,
                f"leader {token} proclaimed {proclaimed}, not {value!r}",
            )


async def _leaders_by_library(db: Client, name: str) -> AsyncIterator[tuple[int, str]]:
    """Yield the token and value of each leader."""
    async for leader in db.election(name).leaders():
        if leader is not None:
            yield leader.create_revision, leader.value


async def _leaders_by_service(feature: FeatureClient, name: str) -> AsyncIterator[tuple[int, str]]:
    """Like ``_leaders_by_library``, but through the Election service."""
    connection = await feature.client.connection()
    call = connection.start("/v3electionpb.Election/Observe", feature.client.metadata)
    try:
        call.send(electionpb.LeaderRequest(name=name.encode()).SerializeToString(), end=False)
        while (message := await call.receive()) is not None:
            leader = electionpb.LeaderResponse.FromString(message).kv
            yield leader.create_revision, leader.value.decode()
    finally:
        call.cancel()
