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

from ..workload import feature_workload
from .base import FeatureClient

__all__ = ["run_stale_read"]

_NUMBERS: Final = (4, 12)  # writes per iteration
_READERS: Final = 2
_PAUSE_MS: Final = 200
_CALL_SECONDS: Final = 2.0


@feature_workload(
    "stale-read",
    checks="fresh read",
    pause_ms=500,
    summary=(
        "Once one member acknowledges a write, a linearizable read on any other sees it. Uses `wan-latency`."
    ),
    gateway=False,
    faults={"wan-latency": 40},
    knobs={"net.node.read_index.ROUNDS_IN_FLIGHT": (1, 1, 2)},
    confirmed=("get",),
)
async def run_stale_read(feature: FeatureClient) -> None:
    """Run one iteration."""
    count = len(feature.context.endpoints)
    here, there = feature.rng.sample(range(count), 2) if count > 1 else (0, 0)
    async with _at(feature, here) as writer, _at(feature, there) as reader:
        await _Register(feature, writer, reader).run()


def _at(feature: FeatureClient, member: int) -> RpcClient:
    return feature.context.client(member, request_timeout=_CALL_SECONDS, login=LOGIN)


class _Register:
    """One key, and the highest revision of it that any response has contained."""

    def __init__(self, feature: FeatureClient, writer: RpcClient, reader: RpcClient) -> None:
        self.feature = feature
        self.writer = writer
        self.reader = reader
        self.key = feature.name().encode()
        self.acknowledged = (0, 0)  # the revision, and the call that returned it
        self.done = False

    async def run(self) -> None:
        """Write and read concurrently."""
        await self.feature.concurrently(self._write, *[self._read_repeatedly] * _READERS)

    async def _write(self) -> None:
        try:
            for number in range(self.feature.rng.randrange(*_NUMBERS)):
                call = partial(self.writer.put, self.key, b"%d" % number)
                response = await self.feature.request("put", call, value=number, client=self.writer)
                if isinstance(response, RpcError):
                    raise response
                self.acknowledged = max(self.acknowledged, (response.header.revision, self.feature.last_call))
                await self._read()
        finally:
            self.done = True

    async def _read_repeatedly(self) -> None:
        while not self.done:
            await self._read()
            await self.feature.clock.sleep(self.feature.rng.randrange(_PAUSE_MS) / 1000)

    async def _read(self) -> None:
        (known, earlier), found = self.acknowledged, await self._newest()
        self.feature.check(
            found >= known,
            f"a member returned revision {found} after {known} had been acknowledged",
            earlier,
            self.feature.last_call,
            violates="fresh read",
        )
        self.acknowledged = max(self.acknowledged, (found, self.feature.last_call))

    async def _newest(self) -> int:
        """Return the key's mod revision according to the reader's member, or 0 if it has no such key."""
        end = self.feature.rng.choice((b"", prefix_end(self.key)))

        async def plain_get() -> GetResult:
            return await self.reader.get(self.key, range_end=end)

        async def txn_get() -> GetResult:
            found = (await self.reader.txn((), (Get(self.key, end),))).responses[0]
            assert isinstance(found, GetResult)
            return found

        call = self.feature.rng.choice((plain_get, txn_get))
        response = await self.feature.request("get", call, key=self.key.decode(), client=self.reader)
        if isinstance(response, RpcError):
            raise response
        return response.kvs[0].mod_revision if response.kvs else 0
