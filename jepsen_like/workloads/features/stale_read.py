"""Detect stale reads: once one member acknowledges revision R, a linearizable read on any other must see it.

Members are far apart and clients are close to them (the ``wan-latency`` fault), so a client can learn of a
write before a member does. One task writes consecutive numbers to one member and reads each from another.
Other tasks read from that member continuously, so that a read is usually already in flight.
"""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from tercet.core.rpc_errors import RpcError
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Get, GetResult
from tercet.sim.faults.operator import LOGIN

from ..workload import feature_workload
from .base import FeatureClient

_WRITES: Final = (4, 12)  # writes per iteration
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
    knobs={"reads.rounds_in_flight": (1, 1, 2)},
    confirmed=("get",),
)
async def run_stale_read(feature: FeatureClient) -> None:
    """Write a new key on one random member, and read it on another."""
    count = len(feature.context.endpoints)
    written_member, read_member = feature.rng.sample(range(count), 2) if count > 1 else (0, 0)
    async with _client_of(feature, written_member) as writer, _client_of(feature, read_member) as reader:
        await _Register(feature, writer, reader).run()


def _client_of(feature: FeatureClient, member: int) -> RpcClient:
    return feature.context.client(member, request_timeout=_CALL_SECONDS, login=LOGIN)


class _Observation(NamedTuple):
    """A revision of the key, and the invocation time of the call that has returned it."""

    revision: int
    call: int


class _Register:
    """One key, and the highest revision of it that any response has contained."""

    def __init__(self, feature: FeatureClient, writer: RpcClient, reader: RpcClient) -> None:
        self.feature = feature
        self.writer = writer
        self.reader = reader
        self.key = feature.name().encode()
        self.acknowledged = _Observation(revision=0, call=0)
        self.has_writer_ended = False

    async def run(self) -> None:
        """Write and read concurrently."""
        await self.feature.concurrently(self._write, *[self._read_repeatedly] * _READERS)

    async def _write(self) -> None:
        """Write consecutive numbers, and read each one immediately. The other readers end with this task."""
        try:
            for number in range(self.feature.rng.randrange(*_WRITES)):
                call = partial(self.writer.put, self.key, b"%d" % number)
                response = await self.feature.request("put", call, value=number, client=self.writer)
                if isinstance(response, RpcError):
                    raise response
                self._record_revision(response.header.revision)
                await self._read()
        finally:
            self.has_writer_ended = True

    async def _read_repeatedly(self) -> None:
        while not self.has_writer_ended:
            await self._read()
            await self.feature.clock.sleep(self.feature.rng.randrange(_PAUSE_MS) / 1000)

    async def _read(self) -> None:
        """Check that a read returns at least the revision that was acknowledged before it began."""
        required = self.acknowledged
        revision = await self._read_mod_revision()
        self.feature.check(
            revision >= required.revision,
            f"a member returned revision {revision} after {required.revision} had been acknowledged",
            required.call,
            self.feature.last_call,
            violates="fresh read",
        )
        self._record_revision(revision)

    def _record_revision(self, revision: int) -> None:
        """Record the revision in the response of the call that has just ended."""
        self.acknowledged = max(self.acknowledged, _Observation(revision, self.feature.last_call))

    async def _read_mod_revision(self) -> int:
        """Return the key's mod revision according to the reader's member, or 0 if it has no such key."""
        end = self.feature.rng.choice((b"", prefix_end(self.key)))

        async def plain_get() -> GetResult:
            return await self.reader.get(self.key, range_end=end)

        async def txn_get() -> GetResult:
            result = (await self.reader.txn((), (Get(self.key, end),))).responses[0]
            assert isinstance(result, GetResult)
            return result

        call = self.feature.rng.choice((plain_get, txn_get))
        response = await self.feature.request("get", call, key=self.key.decode(), client=self.reader)
        if isinstance(response, RpcError):
            raise response
        return response.kvs[0].mod_revision if response.kvs else 0
