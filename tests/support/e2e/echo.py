"""A class with remote methods, for the tests of calls on real members."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

import pytest
import trio

import tercet

from .processes import TIMEOUT


class Echo:
    @tercet.remote
    async def echo(self, value: bytes, seconds: float = 0.0) -> bytes:
        if seconds:
            await trio.sleep(seconds)
        return value

    @tercet.remote
    async def repeat(self, size: int) -> AsyncIterator[bytes]:
        item = bytes(size)
        while True:
            yield item


async def check_call(caller_endpoints: Sequence[str], callee_endpoints: Sequence[str]) -> None:
    """Call from one new client to another."""
    async with (
        tercet.connect(callee_endpoints, timeout=TIMEOUT) as callee,
        tercet.connect(caller_endpoints, timeout=TIMEOUT) as caller,
        callee.serve(Echo(), "key", ttl=60),
    ):
        assert await caller.at("key").call(Echo.echo, b"value") == b"value"


async def check_cannot_relay(endpoint: str) -> None:
    """Assert that a call names the server that cannot relay it, and the remedy."""
    text = ""
    timeout = 0.5
    while "cannot relay calls" not in text:  # a busy host may need longer to get the server's response
        assert timeout < TIMEOUT, text
        async with tercet.connect(endpoint, timeout=timeout) as db:
            with pytest.raises(tercet.Unavailable) as caught:
                await db.at("key").call(Echo.echo, b"")
        text = str(caught.value)
        timeout *= 4
    assert endpoint in text
    assert "Connect to the members directly" in text
