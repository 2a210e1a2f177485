"""Locks and elections: several clients contend, through the client library and through etcd's services.

Each holder has a fencing token. Tokens increase from holder to holder, and a fenced write is rejected once a
later holder has written. Unless clocks jump, mutual exclusion holds and the holder's writes succeed. An
observer sees leaders in order, and only values that they proclaimed.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import msgspec
import trio

from tercet.core import rpc_errors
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

from ..base import Anomaly, FeatureClient, Indeterminate
from .lock_cancel import play_giving_up
from .lock_eviction import play_eviction

__all__ = ["play_contests"]

_TTL: Final = 2
_PATIENCE: Final = (0.1, 0.3, 4.0)  # acquire timeouts in seconds; a waiter that gives up leaves the queue
_LAST_SECONDS: Final = 9.0  # after healing, every client must acquire the lock within this time
_STAY_MS: Final = 600
_KINDS: Final = ("lock", "election", "lock", "semaphore", "lock", "election", "count")
_SLOT_SECONDS: Final = 1.5  # all clients contend for the same object for this long
_OBSERVERS: Final = 0.3  # fraction of election iterations that only observe
_EVICTIONS: Final = 0.25  # the fraction of iterations that begin with an eviction
_COUNTERS: Final = 3
#: Errors that mean that leadership was lost.
_LOST: Final = (
    rpc_errors.ELECTION_NOT_LEADER, rpc_errors.LEASE_NOT_FOUND, rpc_errors.MUTEX_SESSION_EXPIRED,
)  # fmt: skip


class _Room(msgspec.Struct):
    """The ground truth about one lock, shared between clients outside the cluster."""

    size: int = 1  # maximum number of holders
    inside: dict[int, int] = {}  # client -> token
    highest: int = 0
    writes: list[tuple[int, int]] = []  # revision, token
    counts: set[int] = set()
    proclaimed: dict[int, set[str]] = {}  # token -> values that this leader may have proclaimed
    heard: dict[int, str] = {}  # token -> its last acknowledged proclamation


async def play_contests(feature: FeatureClient) -> None:
    """Run one iteration: hold a lock, a semaphore or leadership, count, or observe an election."""
    draw = feature.draw
    if feature.last or draw.random() < _EVICTIONS:
        await play_eviction(feature)
    if feature.last and not feature.leaping:
        await play_giving_up(feature)
    kind = "lock" if feature.last else _KINDS[_slot(feature) % len(_KINDS)]
    if kind == "election" and draw.random() < _OBSERVERS:
        kind = "observe"
    name = f"g/lock/{'election' if kind == 'observe' else kind}"
    room = feature.recorder.shared.setdefault(name, _Room(size=2 if kind == "semaphore" else 1))
    client = feature.setting.client(request_timeout=2.0, login=LOGIN)
    async with Client(client) as db:
        if kind == "observe":
            await _observe(feature, db, name, room)
            return
        if kind == "count":
            await _count_together(feature, db, name, room)
            return
        with feature.clock.timeout(
            _LAST_SECONDS * feature.patience if feature.last else draw.choice(_PATIENCE)
        ) as waiting:
            by_service = draw.random() < 0.4
            async with _enter(db, client, name, kind, f"{feature.setting.number}", by_service) as held:
                waiting.deadline = float("inf")
                await _be_inside(feature, db, name, held, room)
        if waiting.cancelled_caught:
            feature.must(not feature.last, f"{name} could not be acquired within {_LAST_SECONDS:g} s")
            raise Indeterminate("another client held the lock")


def _slot(feature: FeatureClient) -> int:
    """Return the current time slot, which is the same for all clients."""
    first: int = feature.recorder.shared.setdefault("g/lock/first", feature.draw.randrange(len(_KINDS)))
    return first + int(feature.now / _SLOT_SECONDS)


def _enter(
    db: Client, client: RpcClient, name: str, kind: str, value: str, by_service: bool
) -> AbstractAsyncContextManager[LockHandle]:
    if by_service and kind != "semaphore":
        return _lock_by_service(client, name) if kind == "lock" else _lead_by_service(client, name, value)
    if kind == "lock":
        return db.lock(name, ttl=_TTL)
    if kind == "semaphore":
        return db.semaphore(name, 2, ttl=_TTL)
    return db.election(name).campaign(value, ttl=_TTL)


@asynccontextmanager
async def _lock_by_service(client: RpcClient, name: str) -> AsyncIterator[LockHandle]:
    """Acquire the lock through the Lock service, which queues on the server on the client's behalf."""
    async with open_lease(client, _TTL) as lease:
        request = lockpb.LockRequest(name=name.encode(), lease=lease.id)
        read = lockpb.LockResponse.FromString
        key = (await client.call("/v3lockpb.Lock/Lock", request, read, _LAST_SECONDS)).key
        found = await client.get(key)
        if found.kvs:
            yield LockHandle(key, found.kvs[0].create_revision, lease)
        unlock = lockpb.UnlockRequest(key=key)
        await client.call("/v3lockpb.Lock/Unlock", unlock, lockpb.UnlockResponse.FromString)


@asynccontextmanager
async def _lead_by_service(client: RpcClient, name: str, value: str) -> AsyncIterator[LockHandle]:
    async with open_lease(client, _TTL) as lease:
        request = electionpb.CampaignRequest(name=name.encode(), lease=lease.id, value=value.encode())
        read = electionpb.CampaignResponse.FromString
        leader = (await client.call("/v3electionpb.Election/Campaign", request, read, _LAST_SECONDS)).leader
        yield _OfficeByService(LockHandle(leader.key, leader.rev, lease), client, leader)
        resign = electionpb.ResignRequest(leader=leader)
        await client.call("/v3electionpb.Election/Resign", resign, electionpb.ResignResponse.FromString)


class _OfficeByService(LeaderHandle):
    """A leader handle that proclaims through the Election service and verifies the published value."""

    def __init__(self, held: LockHandle, client: RpcClient, leader: electionpb.LeaderKey) -> None:
        super().__init__(held, client)
        self._leader, self._own_client = leader, client

    async def proclaim(self, value: str | bytes) -> None:
        call, leader = self._own_client.call, self._leader
        data = value if isinstance(value, bytes) else value.encode()
        request = electionpb.ProclaimRequest(leader=leader, value=data)
        try:
            await call("/v3electionpb.Election/Proclaim", request, electionpb.ProclaimResponse.FromString)
        except RpcError as error:
            if error in _LOST:
                raise Conflict(str(error)) from None
            raise
        question = electionpb.LeaderRequest(name=leader.name)
        found = await call("/v3electionpb.Election/Leader", question, electionpb.LeaderResponse.FromString)
        if found.kv.key == leader.key and found.kv.value != data:
            raise Anomaly(f"the leader proclaimed {data!r}, but the service returned {found.kv.value!r}")


async def _be_inside(feature: FeatureClient, db: Client, name: str, held: LockHandle, room: _Room) -> None:
    """Hold the lock for a while and make fenced writes."""
    number, token = feature.setting.number, held.revision
    if not held.lease.remaining:  # this client was paused, and its lease is about to be lost
        return
    feature.tell("enter", key=name, value=token)
    if not feature.leaping:
        others = [other for other in room.inside if not feature.setting.stands_still(other)]
        feature.must(
            len(others) < room.size,
            f"mutual exclusion violated: client {number} acquired {name} while clients {others} held it",
        )
        rising = token > room.highest or room.size > 1
        feature.must(
            rising, f"fencing token {token} of {name} is not above the previous token {room.highest}"
        )
    room.inside[number] = token
    room.highest = max(room.highest, token)
    try:
        if isinstance(held, LeaderHandle):
            told = room.proclaimed.setdefault(token, {str(number)})
            told.add(value := f"{number}, busy")
            await held.proclaim(value)
            room.heard[token] = value
        if room.size == 1:
            await _write(feature, db, name, held, room)
        # In the final iteration, all clients arrive at about the same time and must wait.
        await feature.clock.sleep((_STAY_MS if feature.last else feature.draw.randrange(_STAY_MS)) / 1000)
        await _count(feature, db, name, held, room)
    except Conflict as error:
        lost = feature.leaping or not held.lease.remaining
        feature.must(lost, f"client {number} holds {name}, but its fenced write was rejected: {error}")
    finally:
        del room.inside[number]
        feature.tell("leave", key=name, value=token)


async def _write(feature: FeatureClient, db: Client, name: str, held: LockHandle, room: _Room) -> None:
    """Make a fenced write, and check that writes are ordered by token."""
    done = (await db.put(f"{name}.last", str(held.revision), held=held), held.revision)
    place = bisect(room.writes, done)
    before, after = room.writes[:place][-1:], room.writes[place:][:1]
    room.writes.insert(place, done)
    for earlier, later in (*((one, done) for one in before), *((done, one) for one in after)):
        feature.must(
            earlier[1] <= later[1],
            f"{name}: a write with stale token {later[1]} succeeded after one with token {earlier[1]}",
        )


async def _count_together(feature: FeatureClient, db: Client, name: str, room: _Room) -> None:
    """Increment the counter from several tasks concurrently."""
    wrong: list[Anomaly] = []

    async def count() -> None:
        try:
            await _count(feature, db, name, None, room)
        except Anomaly as error:
            wrong.append(error)
        except TercetError:
            pass  # whatever the outcome, no other task can get the same number

    async with trio.open_nursery() as nursery:
        for _ in range(_COUNTERS):
            nursery.start_soon(count)
    if wrong:
        raise wrong[0]


async def _count(feature: FeatureClient, db: Client, name: str, held: LockHandle | None, room: _Room) -> None:
    """Increment the counter in a transaction. No number may be returned twice."""

    async def one_more(txn: Transaction) -> int:
        count = int(await txn.get(f"{name}.count") or "0") + 1
        txn.put(f"{name}.count", str(count))
        feature.same("a transaction's read of its own write", await txn.get(f"{name}.count"), str(count))
        return count

    async def one_row_more(txn: Transaction) -> int:
        """Count by adding a row to a range, which detects phantoms."""
        count = -1 - len(await txn.range(prefix=f"{name}.rows/"))
        txn.put(f"{name}.rows/{count}", "")
        return count

    count = await db.transaction(feature.draw.choice((one_more, one_row_more)), held=held)
    feature.must(count not in room.counts, f"two holders of {name} got the same count {count}")
    room.counts.add(count)


async def _observe(feature: FeatureClient, db: Client, name: str, room: _Room) -> None:
    """Observe the election for a while, through the library or the service.

    The service reports all values of one leader before it reports the next leader.
    """
    by_service = feature.draw.random() < 0.5
    leaders = _told_by_service(feature, name) if by_service else _told_by_library(db, name)
    last, told = 0, ""
    with feature.clock.timeout(feature.draw.randrange(1, 4)):
        async for token, value in leaders:
            feature.must(
                token >= last, f"the leader with token {token} was observed after the one with token {last}"
            )
            if by_service and token > last:
                feature.same(f"the last observed value of leader {last}", told, room.heard.get(last, told))
            last, told = token, value
            known = room.proclaimed.get(token)  # None: it does not know yet that it was elected
            feature.must(known is None or value in known, f"leader {token} proclaimed {known}, not {value!r}")


async def _told_by_library(db: Client, name: str) -> AsyncIterator[tuple[int, str]]:
    """Yield the token and value of each leader."""
    async for leader in db.election(name).leaders():
        if leader is not None:
            yield leader.create_revision, leader.value


async def _told_by_service(feature: FeatureClient, name: str) -> AsyncIterator[tuple[int, str]]:
    """Like ``_told_by_library``, but through the Election service."""
    call = (await feature.client.connection()).start(
        "/v3electionpb.Election/Observe", feature.client.metadata
    )
    try:
        call.send(electionpb.LeaderRequest(name=name.encode()).SerializeToString(), end=False)
        while (message := await call.receive()) is not None:
            found = electionpb.LeaderResponse.FromString(message).kv
            yield found.create_revision, found.value.decode()
    finally:
        call.cancel()
