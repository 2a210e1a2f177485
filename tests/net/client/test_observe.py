"""When an ``Observer`` reads its state again."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import (
    NO_LEADER,
    PERMISSION_DENIED,
)
from tercet.net.client.observe import Observer
from tercet.net.client.rpc import RpcClient
from tercet.net.client.rpc.errors import (
    Unreachable,
)

from tests.support.net.client.proxy import (
    Proxy,
    disconnect,
    hang,
    proxied,
    takes,
)


def observe(client: RpcClient, **options: bool) -> Observer[bytes | None]:
    async def load() -> tuple[bytes | None, int]:
        result = await client.get(b"k")
        return result.kvs[0].value if result.kvs else None, result.header.revision

    return Observer(client, (b"k", b""), load, **options)


async def assert_no_new_state(states: Observer[bytes | None], seconds: float = 0.2) -> None:
    with pytest.raises(trio.TooSlowError), trio.fail_after(seconds):
        await anext(states)


@proxied()
async def test_observer_reads_once_per_change_and_yields_only_new_states(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=1) as client:
        states = observe(client)
        assert await anext(states) is None
        await client.put(b"k", b"1")
        assert await anext(states) == b"1"
        await client.put(b"k", b"1")
        await assert_no_new_state(states, seconds=1.5)
        assert len(proxy.requests["Range"]) == 3


@proxied()
async def test_first_state_has_a_timeout_unless_the_observer_waits(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=1) as client:
        proxy.always("Range", NO_LEADER)
        with takes(1), pytest.raises(Unreachable):
            await anext(observe(client))
        await assert_no_new_state(observe(client, wait=True), seconds=1.5)
        assert len(proxy.requests["Range"]) < 15
        proxy.always("Range", PERMISSION_DENIED)
        with takes(0), pytest.raises(Rejected):
            await anext(observe(client))


@proxied()
async def test_observer_reads_again_after_each_lost_stream_or_connection(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        await anext(states)
        proxy.inject("Watch", *[disconnect] * 5)
        await assert_no_new_state(states, seconds=0.4)
        assert proxy.hosts("Range") == "abcabc"
        client.rotate()
        await assert_no_new_state(states)
        assert proxy.hosts("Range") == "abcabca"


@proxied()
async def test_cancelled_read_is_repeated_without_a_watch(proxy: Proxy) -> None:
    async with proxy.client() as client:
        states = observe(client)
        await anext(states)
        await client.put(b"k", b"1")
        proxy.inject("Range", hang)
        await assert_no_new_state(states)
        assert await anext(states) == b"1"
        assert proxy.hosts("Watch") == "a"
