"""Who gives up waiting leaves the line: the next one has its turn soon after the holder lets go.

Leases live longer here than anybody waits, so that no place becomes free by a lease's end.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, TypeAlias

import trio

from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.net.client.client import Client
from tercet.net.client.rpc import RpcClient
from tercet.sim.faults.operator import LOGIN

from ..base import FeatureClient

__all__ = ["play_giving_up"]

_Turn: TypeAlias = Callable[[RpcClient, Client, str], AbstractAsyncContextManager[object]]

_TTL: Final = 30
_HOLD_SECONDS: Final = 0.5
_PATIENCE: Final = (0.02, 0.1, 0.3)  # seconds, of the one who gives up
_SOON_SECONDS: Final = 3.0


@asynccontextmanager
async def _lock_by_service(client: RpcClient, db: Client, name: str) -> AsyncIterator[None]:
    """With a lease that goes on whoever gives up."""
    lease = (await client.lease_grant(_TTL)).id
    request = lockpb.LockRequest(name=name.encode(), lease=lease)
    held = await client.call("/v3lockpb.Lock/Lock", request, lockpb.LockResponse.FromString, _TTL)
    yield
    await client.delete(held.key)


@asynccontextmanager
async def _lead_by_service(client: RpcClient, db: Client, name: str) -> AsyncIterator[None]:
    """As ``_lock_by_service``."""
    lease = (await client.lease_grant(_TTL)).id
    request = electionpb.CampaignRequest(name=name.encode(), lease=lease)
    read = electionpb.CampaignResponse.FromString
    held = await client.call("/v3electionpb.Election/Campaign", request, read, _TTL)
    yield
    await client.delete(held.leader.key)


@asynccontextmanager
async def _offer_job(client: RpcClient, db: Client, name: str) -> AsyncIterator[None]:
    """Whoever waits at a queue waits for a job."""
    yield
    await db.queue(name).put("job")


#: How the first one holds it, and how others wait for it.
_LINES: Final[tuple[tuple[_Turn, _Turn], ...]] = (
    (_lock_by_service, _lock_by_service),
    (_lead_by_service, _lead_by_service),
    (lambda _, db, name: db.lock(name, ttl=_TTL),) * 2,
    (lambda _, db, name: db.election(name).campaign("", ttl=_TTL),) * 2,
    (_offer_job, lambda _, db, name: db.queue(name).take(ttl=_TTL)),
)


async def play_giving_up(feature: FeatureClient) -> None:
    """One holds it, another gives up waiting, and a third one behind him gets it. Only when all is healed."""
    hold, wait = feature.draw.choice(_LINES)
    name, clock = feature.name(), feature.clock
    held, let_go = trio.Event(), trio.Event()

    async def enter(turn: _Turn, patience: float, stay: float = 0.0) -> bool:
        """Wait so long for a turn, and keep the connection a while longer; whether there was one."""
        client = feature.setting.client(request_timeout=2.0, login=LOGIN)
        async with Client(client) as db:
            with clock.timeout(patience) as scope:
                async with turn(client, db, name):
                    if turn is hold and not held.is_set():
                        held.set()
                        await clock.sleep(_HOLD_SECONDS)
            await clock.sleep(stay)
        return not scope.cancelled_caught

    async def first() -> None:
        try:
            if await enter(hold, _TTL):
                let_go.set()
        finally:
            held.set()

    async def second() -> None:
        await held.wait()
        stay = feature.draw.choice((0.0, _HOLD_SECONDS + _SOON_SECONDS))
        await enter(wait, feature.draw.choice(_PATIENCE), stay)

    async def third() -> None:
        await held.wait()
        await clock.sleep(feature.draw.uniform(0.0, _HOLD_SECONDS))
        inside = await enter(wait, _HOLD_SECONDS + _SOON_SECONDS * feature.patience)
        late = let_go.is_set() and not inside
        feature.must(not late, f"who waits for {name} behind one who gave up is not let in")

    await feature.together(first, second, third)
