"""Maintenance operations that run alongside the clients: compaction and comparison of the members' hashes."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import open_client
from tercet.sim.faults.operator import LOGIN, call_unary, with_login

from ..history.format import Operation, Response
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient
    from tercet.sim.run import ClientContext

_PAUSE_MS: Final = 1500
_CALL_SECONDS: Final = 2.0


async def run_maintenance(recorder: Recorder, context: ClientContext) -> None:
    """Run maintenance operations until ``context.stop``, then compare the hashes once more."""
    rng = context.world.rng.stream("upkeep")
    async with context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        maintenance = _Maintenance(recorder, context, client, rng)
        while not context.stop.is_set():
            await context.world.clock.sleep(rng.randrange(1, _PAUSE_MS) / 1000)
            await rng.choice((maintenance.compact, maintenance.request_hashes, maintenance.request_hashes))()
        await maintenance.request_hashes()


class _Maintenance:
    """The maintenance operations of one client, which it records in the history."""

    def __init__(self, recorder: Recorder, context: ClientContext, client: RpcClient, rng: Random) -> None:
        self.recorder = recorder
        self.context = context
        self.client = client
        self.rng = rng

    async def _latest_revision(self) -> int:
        """Return the latest revision, or 0 if the request fails."""
        try:
            response = await with_login(self.client, lambda: self.client.get(b"\0", limit=1))
        except TercetError:
            return 0
        return int(response.header.revision)

    async def compact(self) -> None:
        """Compact at a random revision: usually a recent one, occasionally an invalid one."""
        rng = self.rng
        latest = await self._latest_revision()
        if not latest:
            return
        age = rng.choice((0, 1, 5, 50, 200, -1000))  # in revisions; a negative age is a future revision
        revision = max(latest - age, 1)
        request = rpc.CompactionRequest(revision=revision, physical=rng.random() < 0.5)
        operation = Operation(self.context.number, "compact", 0, at=revision)
        if await self.recorder.call(operation, partial(self._compact, request), self.context.now):
            self.recorder.compacted_revision = revision

    async def _compact(self, request: rpc.CompactionRequest) -> Response:
        response = await call_unary(self.client, "KV/Compact", request)
        return Response(response.header.revision)

    async def request_hashes(self) -> None:
        """Request the hash of the same revision from every member. A checker compares them after the run."""
        revision = await self._latest_revision()
        if self.rng.random() < 0.5:
            age = self.rng.randrange(20)
            revision = max(revision - age, 0)
        if not revision:  # the read has failed, or the store has no revision that is so old
            return
        for url in self.context.endpoints:
            client = open_client(self.context.world, (url,), request_timeout=_CALL_SECONDS, login=LOGIN)
            async with client:
                operation = Operation(self.context.number, "hash", 0, at=revision, member=url)
                await self.recorder.call(operation, partial(_hash, client, revision), self.context.now)


async def _hash(member: RpcClient, revision: int) -> tuple[int | str | None, ...]:
    """Return the hash, its compaction revision, its revision, and the member's latest revision."""
    response = await call_unary(member, "Maintenance/HashKV", rpc.HashKVRequest(revision=revision))
    return response.hash, response.compact_revision, response.hash_revision, response.header.revision
