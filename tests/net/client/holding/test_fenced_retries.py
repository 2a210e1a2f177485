"""An idempotent fenced write is retried within the client's timeout, and only its success is definite."""

from __future__ import annotations

import pytest

import tercet
from tercet.core.rpc_errors import NO_SPACE, TIMEOUT

from tests.support.net.client.proxy import Proxy, after, hang, lose_response, proxied, takes


@proxied()
async def test_retries_continue_until_a_success_a_rejection_or_the_timeout(proxy: Proxy) -> None:
    async with tercet.Client(proxy.client(request_timeout=1)) as db, db.lock("l", ttl=60) as held:
        proxy.inject("Txn", lose_response, TIMEOUT, TIMEOUT)
        assert await db.put("k", "", held=held, idempotent=True) == held.revision + 2

        for faults, seconds in [
            ([lose_response, NO_SPACE], 0),
            ([after(0.6, TIMEOUT), hang], 1),
            ([hang], 1),
        ]:
            proxy.requests.clear()
            proxy.inject("Txn", *faults)
            with takes(seconds), pytest.raises(tercet.OutcomeUnknown):
                await db.put("k", "", held=held, idempotent=True)
            assert len(proxy.requests["Txn"]) == len(faults)
