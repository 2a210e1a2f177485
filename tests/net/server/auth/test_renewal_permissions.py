"""Each renewal on a keep-alive stream is authorized by itself."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from typing import Any

import msgspec
import pytest
import trio

from tercet.core.auth.authorize import require_leases
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.services import renewals

from tests.support.net.server.auth.harness import AuthHarness, with_auth_harness
from tests.support.net.server.services.renewals import start_renewals


async def _add_foreign_lease(harness: AuthHarness) -> None:
    root = {"token": harness.tokens["root"]}
    await harness.wait("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=9, TTL=600), **root)
    put = rpc.PutRequest(key=b"z/x", value=b"secret-z", lease=9)
    await harness.wait("KV/Put", put, **root)


@pytest.mark.parametrize("few_keys", [0, 100])
def test_batch_of_renewals_ends_at_a_foreign_lease_and_does_not_renew_it(
    few_keys: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.server.services.renewals._FEW_KEYS", few_keys)

    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        forwarded: list[int] = []

        async def call_leader(method: str, payload: bytes) -> bytes:
            forwarded.extend(msgspec.msgpack.decode(payload))
            return await harness.member.calls[method](payload)

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        batch = start_renewals(harness, 5, 77, 9, 5, token=harness.tokens["alice"])
        await harness.world.clock.sleep(0.01)
        assert [rpc.LeaseKeepAliveResponse.FromString(one).TTL for one in batch.responses] == [100_000, 0]
        assert batch.error is not None and batch.error.message == "etcdserver: permission denied"
        assert 9 not in forwarded

    with_auth_harness(test)


def test_renewal_succeeds_if_a_snapshot_is_installed_during_its_permission_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        def check_and_install(*arguments: Any) -> Iterator[None]:
            yield from require_leases(*arguments)
            old = harness.member.machine
            harness.member.machine = copy(old)
            old.close()

        await _add_foreign_lease(harness)
        monkeypatch.setattr(renewals, "require_leases", check_and_install)
        batch = start_renewals(harness, 5, token=harness.tokens["alice"])
        await harness.world.clock.sleep(0.01)
        assert batch.error is None
        assert rpc.LeaseKeepAliveResponse.FromString(batch.responses[0]).TTL == 100_000

    with_auth_harness(test)


def test_lease_renewal_needs_write_permission_on_its_keys() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        stream = harness.open(nursery, "Lease/LeaseKeepAlive", token=harness.tokens["alice"])
        stream.request(rpc.LeaseKeepAliveRequest(ID=5))
        assert (await stream.response()).TTL == 100_000
        stream.request(rpc.LeaseKeepAliveRequest(ID=9))
        await stream.finished.wait()
        assert stream.status == (7, "etcdserver: permission denied")

    with_auth_harness(test)
