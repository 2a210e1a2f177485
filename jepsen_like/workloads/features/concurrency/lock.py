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
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.net.client.client import Client
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.holding.lease import LeaseLost, open_lease
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.recipes.election import LeaderHandle
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ...accepted_errors import ErrorCause, cause_of
from ...workload import feature_workload
from ..base import Anomaly, FeatureClient, Indeterminate
from .holders import Hold, check_exclusion, recording_hold
from .lock_cancel import run_lock_cancel
from .lock_eviction import run_eviction, run_waiter_eviction
from .lock_waiters import check_waiters

#: Keeps the body of a holder busy for the given seconds.
Work: TypeAlias = Callable[[float], Awaitable[None]]

_TTL: Final = 2
_WAIT_SECONDS: Final = (0.1, 0.3, 4.0)  # for an acquisition; a waiter that gives up leaves the queue
LAST_SECONDS: Final = 9.0  # after healing, every client must acquire the lock within this time
_HOLD_MS_MAX: Final = 600
_SEMAPHORE_SIZE: Final = 2
_COUNT_FRACTION: Final = 0.25  # of the iterations of "lock" increment a counter without a lock
_OBSERVER_FRACTION: Final = 0.3  # fraction of election iterations that only observe
_EVICTION_FRACTION: Final = 0.25  # the fraction of iterations that begin with an eviction
_COUNTING_TASKS: Final = 3


class _FencedWrite(NamedTuple):
    """A successful write of a holder. These sort by revision."""

    revision: int
    token: int


class _Observation(NamedTuple):
    """A leader that an observer of the election has seen: its fencing token and its value."""

    token: int
    value: str


class _LockState(msgspec.Struct):
    """The ground truth about one lock, shared between clients outside the cluster."""

    size: int = 1  # maximum number of holders
    holds: list[Hold] = []  # the holders whose bodies run now
    highest_token: int = 0
    writes: list[_FencedWrite] = []  # sorted
    returned_counts: set[int] = set()  # the numbers that increments of the counter have returned
    possible_values: dict[int, set[str]] = {}  # by token, the values that a leader may have published
    last_proclaimed: dict[int, str] = {}  # by token, a leader's last value that the cluster has acknowledged


@feature_workload(
    "lock",
    checks="lock or election guarantee",
    pause_ms=400,
    needs_final=True,
    summary=(
        "Locks of the client and of etcd's service. Holders never overlap, and fencing tokens increase. An "
        "evicted holder gets `LeaseLost`, an evicted waiter does not acquire, and a cancelled waiter neither "
        "delays nor promotes another. Waiters recover from lost connections and compactions."
    ),
    hosts=3,
    explanation=(
        "Fencing tokens must increase, only the current holder may write, and a waiter must "
        "eventually acquire a free lock."
    ),
)
async def run_lock(feature: FeatureClient) -> None:
    """Run one iteration, which usually contends with the other clients for a lock."""
    if _is_first_iteration_of_run(feature):
        await _check_wait_queue(feature, size=1)
        return
    checks_all = feature.is_final and feature.context.number % feature.context.count == 0
    if checks_all or feature.rng.random() < _EVICTION_FRACTION:
        await run_eviction(feature)
    if checks_all and not feature.clocks_jump:  # these checks need leases that do not expire early
        await run_lock_cancel(feature)
        await run_waiter_eviction(feature)
    counts = not feature.is_final and feature.rng.random() < _COUNT_FRACTION
    await _use_shared_object(feature, "count" if counts else "lock")


@feature_workload(
    "election",
    checks="election guarantee",
    pause_ms=800,
    hosts=3,
    summary="Leaders of the client and of etcd's service never overlap, and observers see them in order.",
)
async def run_election(feature: FeatureClient) -> None:
    """Campaign against the other clients, or observe them."""
    only_observes = not feature.is_final and feature.rng.random() < _OBSERVER_FRACTION
    await _use_shared_object(feature, "election", only_observes=only_observes)


@feature_workload(
    "semaphore",
    checks="semaphore guarantee",
    pause_ms=800,
    hosts=3,
    summary="A semaphore never has more holders than slots, and a waiter acquires each free slot.",
)
async def run_semaphore(feature: FeatureClient) -> None:
    """Run one iteration, which usually contends with the other clients for a slot."""
    if _is_first_iteration_of_run(feature):
        await _check_wait_queue(feature, size=feature.rng.choice((2, 2, 3)))
    else:
        await _use_shared_object(feature, "semaphore")


def _is_first_iteration_of_run(feature: FeatureClient) -> bool:
    return feature.context.number == 0 and feature.iterations == 0


async def _use_shared_object(feature: FeatureClient, kind: str, *, only_observes: bool = False) -> None:
    """Open a new client, and use the run's one "lock", "election", "semaphore" or "count".

    Args:
        only_observes: Observe the election instead of campaigning in it.
    """
    name = f"g/lock/{kind}"
    feature.involve(ObjectId.prefix(name))
    feature.involve_library()
    state = _shared_state(feature, name, kind)
    client = feature.context.client(request_timeout=2.0, login=LOGIN)
    async with Client(client) as db:
        if only_observes:
            await _observe(feature, db, name, state)
        elif kind == "count":
            await _count_concurrently(feature, db, name, state)
        else:
            await _contend(feature, db, client, name, kind)


async def _contend(feature: FeatureClient, db: Client, client: RpcClient, name: str, kind: str) -> None:
    """Acquire a lock, a semaphore or leadership through the library or etcd's service, and hold it.

    Raises:
        Indeterminate: The wait has timed out. After healing, that is an ``Anomaly`` instead.
    """
    rng = feature.rng
    timeout = LAST_SECONDS * feature.timeout_scale if feature.is_final else rng.choice(_WAIT_SECONDS)
    with feature.clock.timeout(timeout) as waiting:
        by_service = rng.random() < 0.4 and kind != "semaphore"  # etcd has no service for semaphores
        value = str(feature.context.number)  # a leader publishes it
        if not by_service:
            scope = acquire(db, name, kind, value)
        elif kind == "lock":
            scope = _lock_by_service(client, name)
        else:
            scope = _lead_by_service(client, name, value)
        async with scope as held:
            waiting.deadline = float("inf")  # the timeout applies only to the wait
            api = "etcd's service" if by_service else "the client library"
            await check_hold(feature, db, name, kind, held, api, work=feature.clock.sleep)
    if waiting.cancelled_caught:
        feature.check(
            not feature.is_final,
            f"{name} could not be acquired within {LAST_SECONDS:g} s",
            objects=[ObjectId.prefix(name)],
        )
        raise Indeterminate("another client held the lock")


async def _check_wait_queue(feature: FeatureClient, size: int) -> None:
    """Check the waiters for ``size`` slots. If a fault ends that early, the next iteration repeats it."""
    feature.deferred_check = partial(_check_wait_queue, feature, size)
    await check_waiters(feature, size)
    feature.deferred_check = None


def _shared_state(feature: FeatureClient, name: str, kind: str) -> _LockState:
    """Return the state of ``name`` that all clients share. The first call creates it."""
    new_state = _LockState(size=_SEMAPHORE_SIZE if kind == "semaphore" else 1)
    state: _LockState = feature.recorder.shared.setdefault(name, new_state)
    return state


def acquire(
    db: Client, name: str, kind: str, value: str, wait: float | None = None
) -> AbstractAsyncContextManager[LockHandle]:
    """Return the scope of a "lock", a "semaphore" or an "election". A leader proclaims ``value``."""
    if kind == "lock":
        return db.lock(name, ttl=_TTL, wait=wait)
    if kind == "semaphore":
        return db.semaphore(name, _SEMAPHORE_SIZE, ttl=_TTL, wait=wait)
    return db.election(name).campaign(value, ttl=_TTL, wait=wait)


@asynccontextmanager
async def _lock_by_service(client: RpcClient, name: str) -> AsyncIterator[LockHandle]:
    """Acquire the lock through the Lock service, which queues on the server on the client's behalf."""
    async with open_lease(client, _TTL) as lease:
        request = lockpb.LockRequest(name=name.encode(), lease=lease.id)
        parse_response = lockpb.LockResponse.FromString
        response = await client.call("/v3lockpb.Lock/Lock", request, parse_response, LAST_SECONDS)
        key = response.key
        # The response lacks the fencing token, which is the creation revision of the key.
        stored = await client.get(key)
        if not stored.kvs:  # a fault has delayed the response until the lease expired
            raise LeaseLost(f"the key of lock {name} was deleted before its token could be read")
        yield LockHandle(key, stored.kvs[0].create_revision, lease)
        unlock = lockpb.UnlockRequest(key=key)
        await client.call("/v3lockpb.Lock/Unlock", unlock, lockpb.UnlockResponse.FromString)


@asynccontextmanager
async def _lead_by_service(client: RpcClient, name: str, value: str) -> AsyncIterator[LockHandle]:
    """Campaign with ``value`` through the Election service, and resign after the body."""
    async with open_lease(client, _TTL) as lease:
        request = electionpb.CampaignRequest(name=name.encode(), lease=lease.id, value=value.encode())
        parse_response = electionpb.CampaignResponse.FromString
        response = await client.call("/v3electionpb.Election/Campaign", request, parse_response, LAST_SECONDS)
        leader = response.leader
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
        encoded = value if isinstance(value, bytes) else value.encode()
        request = electionpb.ProclaimRequest(leader=self._leader, value=encoded)
        parse_response = electionpb.ProclaimResponse.FromString
        try:
            await self._service_client.call("/v3electionpb.Election/Proclaim", request, parse_response)
        except RpcError as error:
            if cause_of(error) is ErrorCause.LEASE_EXPIRED:
                raise Conflict(str(error)) from None
            raise
        await self._check_service_returns(encoded)

    async def _check_service_returns(self, value: bytes) -> None:
        """Check that the Election service returns this leader's value, unless another one leads by now."""
        request = electionpb.LeaderRequest(name=self._leader.name)
        parse_response = electionpb.LeaderResponse.FromString
        current = await self._service_client.call("/v3electionpb.Election/Leader", request, parse_response)
        is_still_leader = current.kv.key == self._leader.key
        if is_still_leader and current.kv.value != value:
            raise Anomaly(f"the leader proclaimed {value!r}, but the service returned {current.kv.value!r}")


async def check_hold(
    feature: FeatureClient, db: Client, name: str, kind: str, held: LockHandle, api: str, work: Work
) -> None:
    """As the body of a holder, check the acquisition, and then work and make fenced writes for a while.

    It awaits only ``db``, ``held`` and ``work``, so it also runs on asyncio and in a blocking thread.

    Args:
        kind: "lock", "semaphore" or "election".
        api: Names the API that has acquired ``name``, for the history.
        work: Keeps the holder busy for the given seconds.
    """
    state = _shared_state(feature, name, kind)
    token = held.revision
    if not held.lease.remaining:  # this client was paused, and its lease is about to be lost
        return
    with recording_hold(feature, name, held, api) as hold:
        state.holds.append(hold)
        try:
            if not feature.clocks_jump:  # otherwise a lease can expire while its holder relies on it
                _check_acquisition(feature, name, token, state)
            state.highest_token = max(state.highest_token, token)
            await _work_as_holder(feature, db, name, held, state, work)
        finally:
            state.holds.remove(hold)


def _check_acquisition(feature: FeatureClient, name: str, token: int, state: _LockState) -> None:
    """Check that a new holder has found a free slot, and that its fencing token is the highest so far."""
    # A paused client cannot notice that its lease has expired, so it does not count as a holder.
    holds = [hold for hold in state.holds if not feature.context.is_paused(hold.client)]
    check_exclusion(feature, name, state.size, holds)
    is_semaphore = state.size > 1  # its concurrent holders may begin in any order
    feature.check(
        is_semaphore or token > state.highest_token,
        f"fencing token {token} of {name} is not above the previous token {state.highest_token}",
        objects=[ObjectId.prefix(name)],
    )


async def _work_as_holder(
    feature: FeatureClient, db: Client, name: str, held: LockHandle, state: _LockState, work: Work
) -> None:
    """Make fenced writes before and after some work. They may fail only if the lease may have expired."""
    number = feature.context.number
    try:
        if hasattr(held, "proclaim"):  # a ``LeaderHandle``, or the proxy of a bridge for one
            await _proclaim(held, number, state)
        if state.size == 1:  # the concurrent holders of a semaphore write in any order of their tokens
            await _write_fenced(feature, db, name, held, state)
        # In the final iteration, all clients arrive at about the same time and must wait.
        hold_ms = _HOLD_MS_MAX if feature.is_final else feature.rng.randrange(_HOLD_MS_MAX)
        await work(hold_ms / 1000)
        await _increment_counter(feature, db, name, held, state)
    except Conflict as error:
        may_have_expired = feature.clocks_jump or not held.lease.remaining
        feature.check(
            may_have_expired,
            f"client {number} holds {name}, but its fenced write was rejected: {error}",
            objects=[ObjectId.key(held.key), ObjectId.lease(held.lease.id)],
        )


async def _proclaim(leader: Any, client_number: int, state: _LockState) -> None:
    """Publish a new value as the leader, and record in ``state`` which values observers may see."""
    token = leader.revision
    campaign_value = str(client_number)
    new_value = f"{client_number}, busy"
    # An observer may see the new value before the call returns, or even if it fails.
    state.possible_values.setdefault(token, {campaign_value}).add(new_value)
    await leader.proclaim(new_value)
    state.last_proclaimed[token] = new_value


async def _write_fenced(
    feature: FeatureClient, db: Client, name: str, held: LockHandle, state: _LockState
) -> None:
    """Make a fenced write. Check that the tokens of all such writes never decrease as the revisions grow."""
    revision = await db.put(f"{name}.last", str(held.revision), held=held)
    write = _FencedWrite(revision, token=held.revision)
    # Responses can arrive out of order, so insert the write by its revision. Only its neighbors need a check.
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
    """Increment the counter from concurrent tasks without a lock, and raise the first anomaly afterward."""
    anomalies: list[Anomaly] = []

    async def count() -> None:
        try:
            await _increment_counter(feature, db, name, held=None, state=state)
        except Anomaly as error:
            anomalies.append(error)
        except TercetError:
            pass  # whatever the outcome, no other task can get the same number

    async with trio.open_nursery() as nursery:
        for _ in range(_COUNTING_TASKS):
            nursery.start_soon(count)
    if anomalies:
        raise anomalies[0]


async def _increment_counter(
    feature: FeatureClient, db: Client, name: str, held: LockHandle | None, state: _LockState
) -> None:
    """Take the next number of a counter in a transaction, fenced by ``held``, and check that it is new."""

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
    feature.check(count not in state.returned_counts, f"two holders of {name} got the same count {count}")
    state.returned_counts.add(count)


async def _observe(feature: FeatureClient, db: Client, name: str, state: _LockState) -> None:
    """Observe the election for 1 to 3 s, through the library or the service, and check each observation."""
    by_service = feature.rng.random() < 0.5
    observations = _leaders_by_service(feature, name) if by_service else _leaders_by_library(db, name)
    previous = _Observation(token=0, value="")  # precedes every leader
    with feature.clock.timeout(feature.rng.randint(1, 3)):
        async for current in observations:
            feature.check(
                current.token >= previous.token,
                f"the leader with token {current.token} was observed after the one with token "
                f"{previous.token}",
            )
            # Unlike the library, the service reports all values of a leader before it reports the next one.
            if by_service and current.token > previous.token:
                _check_is_last_value(feature, previous, state)
            _check_value_was_published(feature, current, state)
            previous = current


def _check_is_last_value(feature: FeatureClient, observed: _Observation, state: _LockState) -> None:
    """Check that an observation has the last value that its leader has successfully proclaimed, if any."""
    last_value = state.last_proclaimed.get(observed.token, observed.value)
    feature.check_equal(f"the last observed value of leader {observed.token}", observed.value, last_value)


def _check_value_was_published(feature: FeatureClient, observed: _Observation, state: _LockState) -> None:
    """Check that the observed leader has campaigned with the observed value, or has proclaimed it."""
    possible_values = state.possible_values.get(observed.token)  # None: it does not know yet that it leads
    feature.check(
        possible_values is None or observed.value in possible_values,
        f"leader {observed.token} proclaimed {possible_values}, not {observed.value!r}",
    )


async def _leaders_by_library(db: Client, name: str) -> AsyncIterator[_Observation]:
    """Yield the token and value of each leader."""
    async for leader in db.election(name).leaders():
        if leader is not None:
            yield _Observation(leader.create_revision, leader.value)


async def _leaders_by_service(feature: FeatureClient, name: str) -> AsyncIterator[_Observation]:
    """Like ``_leaders_by_library``, but through the Election service."""
    connection = await feature.client.connection()
    call = connection.start("/v3electionpb.Election/Observe", feature.client.metadata)
    try:
        call.send(electionpb.LeaderRequest(name=name.encode()).SerializeToString(), end=False)
        while (message := await call.receive()) is not None:
            leader = electionpb.LeaderResponse.FromString(message).kv
            yield _Observation(leader.create_revision, leader.value.decode())
    finally:
        call.cancel()
