"""Maintenance operations that run alongside the clients: compaction and comparison of the members' hashes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import open_client
from tercet.sim.faults.operator import LOGIN, ask, logged_in

from ..history.format import Operation, Response
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.sim.run import ClientContext

__all__ = ["keep_up"]

_PAUSE_MS: Final = 1500
_CALL_SECONDS: Final = 2.0


async def keep_up(recorder: Recorder, setting: ClientContext) -> None:
    """Run maintenance operations until ``setting.stop``, then compare the hashes once more."""
    draw = setting.world.rng.stream("upkeep")
    async with setting.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        tools = _Tools(recorder, setting, client, draw)
        while not setting.stop.is_set():
            await setting.world.clock.sleep(draw.randrange(1, _PAUSE_MS) / 1000)
            await draw.choice((tools.compact, tools.hashes, tools.hashes))()
        await tools.hashes()


class _Tools:
    def __init__(self, recorder: Recorder, setting: ClientContext, client: RpcClient, draw: Any) -> None:
        self.recorder, self.setting, self.client, self.draw = recorder, setting, client, draw

    async def _revision(self) -> int:
        """Return the latest revision, or 0 if the request fails."""
        try:
            found = await logged_in(self.client, lambda: self.client.get(b"\0", limit=1))
        except TercetError:
            return 0
        return int(found.header.revision)

    async def compact(self) -> None:
        """Compact at a random revision: usually a recent one, occasionally an invalid one."""
        draw, revision = self.draw, await self._revision()
        if not revision:
            return
        at = max(revision - draw.choice((0, 1, 5, 50, 200, -1000)), 1)
        request = rpc.CompactionRequest(revision=at, physical=draw.random() < 0.5)
        asked = Operation(self.setting.number, "compact", 0, at=at)
        if await self.recorder.call(asked, partial(self._compact, request), self.setting.now):
            self.recorder.oldest = at

    async def _compact(self, request: rpc.CompactionRequest) -> Response:
        done = await ask(self.client, "KV/Compact", request)
        return Response(done.header.revision)

    async def hashes(self) -> None:
        """Request the hash of the same revision from every member."""
        at = await self._revision()
        if self.draw.random() < 0.5:
            at = max(at - self.draw.randrange(20), 0)
        for url in self.setting.endpoints if at else ():
            one = open_client(self.setting.world, (url,), request_timeout=_CALL_SECONDS, login=LOGIN)
            async with one as member:
                asked = Operation(self.setting.number, "hash", 0, at=at, member=url)
                await self.recorder.call(asked, partial(_hash, member, at), self.setting.now)


async def _hash(member: RpcClient, at: int) -> tuple[int | str | None, ...]:
    """Return the hash, its compaction revision, its revision, and the member's latest revision."""
    found = await ask(member, "Maintenance/HashKV", rpc.HashKVRequest(revision=at))
    return found.hash, found.compact_revision, found.hash_revision, found.header.revision
