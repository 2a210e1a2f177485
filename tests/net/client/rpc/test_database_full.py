"""A full database is recognized by the class of an error or of its cause, and never by a text."""

from __future__ import annotations

import pytest

import tercet
from tercet.core.rpc_errors import NO_SPACE, TIMEOUT, RpcRejected
from tercet.jepsen_like.workloads.features.base import OpenClient
from tercet.net.client.rpc.errors import is_caused_by_full_database

from tests.support.net.client.proxy import Proxy, proxied


def test_handlers_of_rejections_catch_it() -> None:
    assert issubclass(tercet.DatabaseFull, RpcRejected)
    assert not issubclass(tercet.DatabaseFull, tercet.Unavailable)


def test_error_that_only_quotes_the_message_is_not_a_full_database() -> None:
    error = tercet.Rejected(f"no product is called {NO_SPACE.message!r}")
    error.__cause__ = error
    assert not is_caused_by_full_database(error)


@proxied()
async def test_rejected_retry_is_indefinite_but_has_the_full_database_as_its_cause(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("Put", TIMEOUT, NO_SPACE)
        with pytest.raises(tercet.OutcomeUnknown) as raised:
            await client.put(b"key", b"", idempotent=True)
        assert is_caused_by_full_database(raised.value)


@proxied()
async def test_put_with_a_ttl_raises_it_after_a_retry_of_the_grant(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("LeaseGrant", TIMEOUT, NO_SPACE)
        with pytest.raises(tercet.DatabaseFull):
            await OpenClient(client).put("key", "", ttl=5)
