"""The grant, the loss and the revocation of a scoped lease."""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import (
    LEASE_NOT_FOUND,
    NO_LEADER,
    PERMISSION_DENIED,
    TIMEOUT,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.holding.lease import (
    REVOKE_SECONDS,
    Lease,
    LeaseLost,
    check_ttl,
    first_write,
    open_lease,
    seconds_until_expiry,
    unrenewed_lease,
)
from tercet.net.client.holding.rejoin import hold_by_lease

from tests.support.net.client.proxy import (
    Fault,
    Proxy,
    about,
    after,
    forward,
    hang,
    overwrite,
    proxied,
    respond,
    takes,
)


def test_ttl_is_a_positive_integer() -> None:
    check_ttl(1)
    invalid: list[Any] = [0, 1.5]
    for ttl in invalid:
        with pytest.raises(ValueError, match="ttl"):
            check_ttl(ttl)


@proxied()
async def test_no_lease_is_requested_for_an_invalid_ttl_or_a_hung_application(proxy: Proxy) -> None:
    async with proxy.client() as client:
        for scope in (open_lease(client, 0), unrenewed_lease(client, 0)):
            with pytest.raises(ValueError, match="ttl"):
                await scope.__aenter__()
        client.ping_application = trio.sleep_forever
        with trio.move_on_after(0.1):
            async with open_lease(client, 5):
                pass
        assert not proxy.requests


@proxied()
async def test_lease_is_valid_from_its_first_request_until_the_exit(proxy: Proxy) -> None:
    async with proxy.client() as client:
        await trio.sleep(1)
        proxy.inject("LeaseGrant", after(0.5, TIMEOUT))
        async with open_lease(client, 10) as lease:
            lease.check()
            assert (lease.ttl, lease.remaining) == (10, about(8.5))
            await trio.sleep(2)
            assert lease.remaining == about(8.5)
        assert (lease.lost, lease.remaining) == (True, 0)
        with pytest.raises(LeaseLost):
            lease.check()
        assert await client.leases() == ()
        assert proxy.hosts("LeaseRevoke") == "b"


@proxied()
async def test_lease_without_renewals_is_lost_at_its_deadline_and_not_revoked(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.always("LeaseKeepAlive", hang)
        with takes(2.7), pytest.raises(LeaseLost):
            async with open_lease(client, 3) as lease:
                await trio.sleep(2.5)
                assert (lease.lost, lease.remaining) == (False, about(0.2))
                await trio.sleep_forever()
        assert seconds_until_expiry(lease) == 0
        assert not proxy.requests["LeaseRevoke"]


@proxied()
async def test_first_loss_of_a_key_cancels_the_body_and_is_raised(proxy: Proxy) -> None:
    async with proxy.client() as client:
        with pytest.raises(LeaseLost, match="first"):
            async with open_lease(client, 10) as lease:
                lease.lose(LeaseLost("first"))
                lease.lose(LeaseLost("second"))
                assert (lease.lost, lease.remaining, seconds_until_expiry(lease)) == (True, 0, about(9))
                await trio.sleep_forever()
        assert await client.leases() == ()


@proxied()
async def test_grant_that_outlasts_the_ttl_needs_a_renewal(proxy: Proxy) -> None:
    async with proxy.client() as client:
        proxy.inject("LeaseGrant", after(3))
        async with open_lease(client, 3) as lease:
            assert lease.remaining == about(2.7)


@proxied()
async def test_cancelled_grant_is_revoked_if_its_response_arrives_soon(proxy: Proxy) -> None:
    cases: list[tuple[str, Fault, float]] = [
        ("", after(0.5), 0.5),
        ("", hang, 0.1 + REVOKE_SECONDS),
        ("abc", forward, 0.1),
    ]
    for down, fault, seconds in cases:
        proxy.down = down
        async with proxy.client() as client:
            proxy.inject("LeaseGrant", fault)
            with takes(seconds), trio.move_on_after(0.1):
                async with open_lease(client, 10):
                    pytest.fail("the body has started")
            assert await proxy.direct.leases() == ()


@proxied()
async def test_only_a_revocation_without_a_response_is_repeated(proxy: Proxy) -> None:
    cases: list[tuple[float, list[Fault], str, float]] = [
        (5, [NO_LEADER], "a", 0),
        (5, [hang, LEASE_NOT_FOUND], "ab", REVOKE_SECONDS),
        (5, [hang, hang], "ab", 1.8),  # the lease's deadline
        (REVOKE_SECONDS, [hang], "a", REVOKE_SECONDS),
    ]
    for timeout, faults, hosts, seconds in cases:
        async with proxy.client(request_timeout=timeout) as client:
            proxy.inject("LeaseGrant", overwrite(rpc.LeaseGrantResponse(TTL=2)))
            proxy.inject("LeaseRevoke", *faults)
            with takes(seconds):
                async with open_lease(client, 2):
                    pass
            assert proxy.hosts("LeaseRevoke") == hosts


@proxied()
async def test_first_write_and_exit_report_a_revoked_lease(proxy: Proxy) -> None:
    async with proxy.client() as client:
        with pytest.raises(LeaseLost):
            async with open_lease(client, 10) as lease:
                await client.lease_revoke(lease.id)
        for key, kind in [(b"k", LeaseLost), (b"", Rejected)]:
            with pytest.raises(kind), first_write(lease):
                await client.put(key, b"", lease=lease.id)


@proxied()
async def test_unrenewed_lease_is_revoked_only_if_its_write_is_rejected(proxy: Proxy) -> None:
    async with proxy.client(request_timeout=1) as client:
        proxy.inject("LeaseGrant", hang, TIMEOUT)
        with pytest.raises(Rejected):
            await unrenewed_lease(client, 10).__aenter__()
        for error in (TIMEOUT, PERMISSION_DENIED):
            with pytest.raises(type(error)):
                async with unrenewed_lease(client, 10) as lease_id:
                    raise error.fresh()
            assert (lease_id in await client.leases()) == (error is TIMEOUT)


@proxied()
async def test_acquisition_is_repeated_with_a_new_lease_and_revokes_a_lost_one(proxy: Proxy) -> None:
    errors = [TIMEOUT, NO_LEADER, LEASE_NOT_FOUND]

    async def acquire(lease: Lease) -> int:
        if not proxy.requests["LeaseKeepAlive"]:
            await trio.sleep_forever()
        if errors:
            raise errors.pop().fresh()
        return lease.id

    async with proxy.client() as client:
        proxy.inject("LeaseKeepAlive", respond(rpc.LeaseKeepAliveResponse(TTL=0)))
        async with hold_by_lease(client, 60, acquire) as lease_id:
            assert await client.leases() == (lease_id,)
        assert len(proxy.requests["LeaseGrant"]) == 5 and await client.leases() == ()


@proxied()
async def test_acquisition_ends_with_a_final_error_its_deadline_or_the_body(proxy: Proxy) -> None:
    async def acquire(lease: Lease) -> object:
        return await client.put(b"k", b"")

    cases = [
        ("LeaseGrant", NO_LEADER, 0),
        ("Put", PERMISSION_DENIED, 0),
        ("Put", NO_LEADER, 2),
        ("Range", NO_LEADER, 0),
    ]
    for method, error, seconds in cases:
        async with proxy.client() as client:
            proxy.always(method, error)
            with takes(seconds), pytest.raises(type(error)):
                async with hold_by_lease(client, 60, acquire, until=client.world.clock.monotonic() + 2):
                    await client.get(b"k")
            assert len(proxy.requests["LeaseGrant"]) < 10
