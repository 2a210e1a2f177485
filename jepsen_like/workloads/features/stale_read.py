"""Detect stale reads: once one member acknowledges revision R, a linearizable read on any other must see it.

Members are far apart and clients are close to them (the ``wan-latency`` fault), so a client can learn of a
write before a member does. One task writes consecutive numbers to one member and reads each from another.
Other tasks read from that member continuously, so that a read is usually already in flight.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tercet.core.rpc_errors import RpcError
from tercet.net.client.rpc import Get, RpcClient
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import GetResult
from tercet.sim.faults.operator import LOGIN

from .base import FeatureClient

__all__ = ["play_hearsay"]

_NUMBERS: Final = (4, 12)  # writes per iteration
_ASKING: Final = 2
_PAUSE_MS: Final = 200
_CALL_SECONDS: Final = 2.0


async def play_hearsay(feature: FeatureClient) -> None:
    """Run one iteration."""
    count = len(feature.setting.endpoints)
    here, there = feature.draw.sample(range(count), 2) if count > 1 else (0, 0)
    async with _at(feature, here) as writer, _at(feature, there) as asker:
        await _News(feature, writer, asker).spread()


def _at(feature: FeatureClient, member: int) -> RpcClient:
    return feature.setting.client(member, request_timeout=_CALL_SECONDS, login=LOGIN)


class _News:
    """One key, and the highest revision of it that any response has contained."""

    def __init__(self, feature: FeatureClient, writer: RpcClient, asker: RpcClient) -> None:
        self.feature, self.writer, self.asker = feature, writer, asker
        self.key = feature.name().encode()
        self.told = 0
        self.over = False

    async def spread(self) -> None:
        """Write and read concurrently."""
        await self.feature.together(self._write, *[self._ask_again] * _ASKING)

    async def _write(self) -> None:
        try:
            for number in range(self.feature.draw.randrange(*_NUMBERS)):
                call = partial(self.writer.put, self.key, b"%d" % number)
                answer = await self.feature.answer("put", call, value=number, client=self.writer)
                if isinstance(answer, RpcError):
                    raise answer
                self.told = max(self.told, answer.header.revision)
                await self._ask()
        finally:
            self.over = True

    async def _ask_again(self) -> None:
        while not self.over:
            await self._ask()
            await self.feature.clock.sleep(self.feature.draw.randrange(_PAUSE_MS) / 1000)

    async def _ask(self) -> None:
        known, found = self.told, await self._newest()
        self.feature.must(
            found >= known,
            f"stale read: a member returned revision {found} after {known} had been acknowledged",
        )
        self.told = max(self.told, found)

    async def _newest(self) -> int:
        """Return the key's mod revision according to the reader's member, or 0 if it has no such key."""
        end = self.feature.draw.choice((b"", prefix_end(self.key)))

        async def alone() -> GetResult:
            return await self.asker.get(self.key, range_end=end)

        async def within() -> GetResult:
            found = (await self.asker.txn((), (Get(self.key, end),))).responses[0]
            assert isinstance(found, GetResult)
            return found

        call = self.feature.draw.choice((alone, within))
        answer = await self.feature.answer("get", call, client=self.asker)
        if isinstance(answer, RpcError):
            raise answer
        return answer.kvs[0].mod_revision if answer.kvs else 0
