"""Concurrent calls that each expect a different response, so that a misrouted response is visible.

Responses are matched to requests by stream IDs, proposal IDs, read contexts, the IDs of calls to the leader,
and positions in batches. An iteration creates a few keys and leases that all differ, and then sends bursts of
reads, writes, renewals and TTL queries for them to two members. Some calls are abandoned, so that their
responses arrive when other calls are waiting.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from tercet.core.rpc_errors import RpcError
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.values import Get, GetResult
from tercet.sim.faults.operator import LOGIN

from ..workload import feature_workload
from .base import FeatureClient

T = TypeVar("T")

_SLOTS: Final = 4
_BURSTS: Final = 4
_TTL: Final = 600  # seconds; longer than any run or simulated clock leap
_CALL_SECONDS: Final = 2.0
_PAUSE_MS: Final = 300


@feature_workload(
    "concurrent-calls",
    checks="response routing",
    pause_ms=1000,
    summary=(
        "Concurrent reads, writes, renewals and TTL queries each get their own response, also after "
        "others were cancelled."
    ),
    gateway=False,
    confirmed=("get", "txn", "renew", "ttl"),
)
async def run_concurrent_calls(feature: FeatureClient) -> None:
    """Create the slots, and send bursts of calls for all of them, most to one member and some to another."""
    rng = feature.rng
    name = feature.name()
    members = [rng.randrange(len(feature.context.endpoints)) for _ in range(2)]
    first, second = (feature.context.client(member, _CALL_SECONDS, login=LOGIN) for member in members)
    slots = [_Slot(feature, f"{name}/{number}".encode(), _TTL + 100 * number) for number in range(_SLOTS)]
    async with first, second:
        await feature.concurrently(*(partial(slot.create, first) for slot in slots))
        for _ in range(_BURSTS):
            calls = []
            for slot in slots:
                methods = (slot.get, slot.txn, slot.put, slot.renew, slot.ttl, slot.abandon)
                for method in rng.sample(methods, 3):
                    client = rng.choice((first, first, second))
                    calls.append(partial(method, client))
            await feature.concurrently(*calls)
            await feature.clock.sleep(rng.randrange(_PAUSE_MS) / 1000)
    for slot in slots:
        await feature.expect_ok("revoke", partial(feature.client.lease_revoke, slot.lease), value=slot.lease)


class _Slot:
    """A key whose value is its name, attached to a lease with a unique TTL."""

    def __init__(self, feature: FeatureClient, key: bytes, ttl: int) -> None:
        self._feature = feature
        self._key = key
        self._ttl = ttl
        self.lease = 0

    async def _call(self, f: str, client: RpcClient, call: Callable[[], Awaitable[T]]) -> T:
        response = await self._feature.request(f, call, key=self._key.decode(), client=client)
        if isinstance(response, RpcError):
            raise response
        return response

    def _expect(self, f: str, actual: object, expected: object) -> None:
        self._feature.check_equal(f"the response to the {f} for {self._key.decode()}", actual, expected)

    async def create(self, client: RpcClient) -> None:
        granted = await self._call("grant", client, partial(client.lease_grant, self._ttl))
        self._expect("grant", granted.ttl, self._ttl)
        self.lease = granted.id
        await self._call("put", client, partial(client.put, self._key, self._key, lease=self.lease))

    async def get(self, client: RpcClient) -> None:
        response = await self._call("get", client, partial(client.get, self._key))
        self._expect("get", [(kv.value, kv.lease) for kv in response.kvs], [(self._key, self.lease)])

    async def txn(self, client: RpcClient) -> None:
        response = await self._call("txn", client, partial(client.txn, (), (Get(self._key),)))
        values = [kv.value for part in response.responses if isinstance(part, GetResult) for kv in part.kvs]
        self._expect("txn", values, [self._key])

    async def put(self, client: RpcClient) -> None:
        call = partial(client.put, self._key, self._key, lease=self.lease, prev_kv=True)
        previous = (await self._call("put", client, call)).prev
        self._expect("put", previous.value if previous else None, self._key)

    async def renew(self, client: RpcClient) -> None:
        ttl = await self._call("renew", client, partial(client.lease_keep_alive_once, self.lease))
        self._expect("renewal", ttl, self._ttl)

    async def ttl(self, client: RpcClient) -> None:
        state = await self._call("ttl", client, partial(client.lease_time_to_live, self.lease, keys=True))
        self._expect(
            "TTL query", (state.id, state.granted_ttl, state.keys), (self.lease, self._ttl, (self._key,))
        )

    async def abandon(self, client: RpcClient) -> None:
        """Cancel a call at about the time that it reaches the member or the leader."""
        with self._feature.clock.timeout(self._feature.rng.uniform(0.0001, 0.003)):
            await self._feature.rng.choice((self.get, self.renew, self.ttl))(client)
