"""Maintenance operations that run alongside the clients: compaction and comparison of the members' hashes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import open_client
from tercet.sim.faults.operator import LOGIN, call_unary, with_login

from ..history.format import Operation, Response
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.sim.run import ClientContext

__all__ = ["run_maintenance"]

_PAUSE_MS: Final = 1500
_CALL_SECONDS: Final = 2.0


async def run_maintenance(recorder: Recorder, context: ClientContext) -> None:
    """Run maintenance operations until ``context.stop``, then compare the hashes once more."""
    rng = context.world.rng.stream("upkeep")
    async with context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        maintenance = _Maintenance(recorder, context, client, rng)
        while not context.stop.is_set():
            await context.world.clock.sleep(rng.randrange(1, _PAUSE_MS) / 1000)
            await rng.choice((maintenance.compact, maintenance.hashes, maintenance.hashes))()
        await maintenance.hashes()


class _Maintenance:
    def __init__(self, recorder: Recorder, context: ClientContext, client: RpcClient, rng: Any) -> None:
        self.recorder = recorder
        self.context = context
        self.client = client
        self.rng = rng

    async def _revision(self) -> int:
        """Return the latest revision, or 0 if the request fails."""
        try:
            found = await with_login(self.client, lambda: self.client.get(b"\0", limit=1))
        except TercetError:
            return 0
        return int(found.header.revision)

    async def compact(self) -> None:
        """Compact at a random revision: usually a recent one, occasionally an invalid one."""
        rng = self.rng
        revision = await self._revision()
        if not revision:
            return
        at = max(revision - rng.choice((0, 1, 5, 50, 200, -1000)), 1)
        request = rpc.CompactionRequest(revision=at, physical=rng.random() < 0.5)
        operation = Operation(self.context.number, "compact", 0, at=at)
        if await self.recorder.call(operation, partial(self._compact, request), self.context.now):
            self.recorder.oldest = at

    async def _compact(self, request: rpc.CompactionRequest) -> Response:
        done = await call_unary(self.client, "KV/Compact", request)
        return Response(done.header.revision)

    async def hashes(self) -> None:
        """Request the hash of the same revision from every member."""
        at = await self._revision()
        if self.rng.random() < 0.5:
            at = max(at - self.rng.randrange(20), 0)
        for url in self.context.endpoints if at else ():
            one = open_client(self.context.world, (url,), request_timeout=_CALL_SECONDS, login=LOGIN)
            async with one as member:
                operation = Operation(self.context.number, "hash", 0, at=at, member=url)
                await self.recorder.call(operation, partial(_hash, member, at), self.context.now)


async def _hash(member: RpcClient, at: int) -> tuple[int | str | None, ...]:
    """Return the hash, its compaction revision, its revision, and the member's latest revision."""
    found = await call_unary(member, "Maintenance/HashKV", rpc.HashKVRequest(revision=at))
    return found.hash, found.compact_revision, found.hash_revision, found.header.revision
