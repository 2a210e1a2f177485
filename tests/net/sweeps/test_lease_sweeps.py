"""A lease lasts as long as its holder was told, and then ends with its keys, whatever happens at a step."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

from tercet import Client, Lease, LeaseLost, OutcomeUnknown, Rejected, TercetError
from tercet.net.client.client import rpc_client_of

from tests.support.net.disturbances import (
    CLIENT_STEPS,
    TTL,
    Disturbance,
    SweepEnv,
    cancel,
    change_leader,
    crash_leader,
    lose_request,
    lose_response,
    partition_client,
    partition_leader,
    pause_client,
    pause_leader,
    sweep_cluster,
)
from tests.support.plugins.tiers import costly, nightly

ID = 7
#: Longer than an election and the grace period after it, which would hide a lost renewal.
LONG_TTL = 6
CHECKPOINTS: dict[str, Any] = {
    "enable_lease_checkpoint": True,
    "enable_lease_checkpoint_persist": True,
    "lease_checkpoint_interval": 2.0,
}


async def keys(env: SweepEnv) -> list[bytes]:
    return [row.key for row in (await env.rpc.get(b"a", range_end=b"z", timeout=10)).kvs]


async def check_lasts_until(env: SweepEnv, deadline: float) -> None:
    await env.sim.sleep(deadline - 0.05 - env.sim.now)
    assert await keys(env) == [b"a", b"b"] or env.sim.now >= deadline


async def wait_for_expiry(env: SweepEnv) -> None:
    while remaining := await keys(env):
        assert remaining == [b"a", b"b"]
        await env.sim.sleep(0.5)
    assert await env.rpc.lease_keep_alive_once(ID) == 0
    assert (await env.rpc.lease_time_to_live(ID)).ttl == -1


async def grant_with_keys(env: SweepEnv, ttl: int) -> float:
    """Return the time until which the lease must last."""
    deadline = env.sim.now + ttl
    await env.rpc.lease_grant(ttl, lease_id=ID)
    for key in (b"a", b"b"):
        await env.rpc.put(key, b"", lease=ID)
    return deadline


@pytest.mark.costly
@pytest.mark.parametrize(
    ("members", "disturb"),
    [
        (1, crash_leader),
        (3, partition_leader),
        nightly(1, pause_leader),
        nightly(3, change_leader),
        nightly(3, crash_leader),
        nightly(3, pause_leader),
    ],
)
@pytest.mark.parametrize("has_checkpoints", [True, nightly(False)])
def test_lease_lasts_for_its_ttl_after_a_renewal_and_then_expires(
    members: int, disturb: Disturbance, has_checkpoints: bool
) -> None:
    async def script(env: SweepEnv) -> None:
        deadline = await grant_with_keys(env, LONG_TTL)
        async with env.client_of(env.leader) as client:
            await client.connection()
            await env.sim.sleep(LONG_TTL - 2.5)
            async with env.disturbing(disturb, at=[*CLIENT_STEPS, f"{env.leader} wal.append.*"]):
                await env.sim.sleep(2)
                sent = env.sim.now
                with suppress(TercetError):
                    assert await client.lease_keep_alive_once(ID) == LONG_TTL
                    deadline = sent + LONG_TTL
            with trio.fail_after(LONG_TTL + 4):
                await check_lasts_until(env, deadline)
                await wait_for_expiry(env)

    sweep_cluster(script, steps_min=2, members=members, **(CHECKPOINTS if has_checkpoints else {}))


@pytest.mark.parametrize(("members", "then"), [(1, None), costly(1, crash_leader), nightly(3, change_leader)])
def test_renewal_that_races_with_a_checkpoint_or_the_expiry_counts_if_acknowledged(
    members: int, then: Disturbance | None
) -> None:
    async def script(env: SweepEnv) -> None:
        async def renew(env: SweepEnv) -> None:
            sent = env.sim.now
            ttl = await env.rpc.lease_keep_alive_once(ID)
            if then is not None:
                await env.sim.sleep(0.2)  # the entry commits
                await then(env)
            if ttl:
                await check_lasts_until(env, sent + LONG_TTL)
            else:
                assert sent > deadline - 0.01
                assert not await keys(env)

        deadline = await grant_with_keys(env, LONG_TTL)
        for name in env.cluster.names:
            env.sim.host(name).disk.slow_factor = 30  # the renewal arrives before the entry commits
        async with env.disturbing(renew, at=[f"{env.leader} wal.append.*"]):
            await check_lasts_until(env, deadline)
            await env.sim.sleep(0.5)
        with trio.fail_after(4):
            await wait_for_expiry(env)

    sweep_cluster(script, steps_min=6, members=members, **CHECKPOINTS)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("members", "disturb"), [(1, crash_leader), nightly(3, change_leader), nightly(3, crash_leader)]
)
def test_new_leader_resumes_from_the_checkpoint_and_completes_the_expiry(
    members: int, disturb: Disturbance
) -> None:
    async def script(env: SweepEnv) -> None:
        deadline = await grant_with_keys(env, 2 * LONG_TTL)
        await env.sim.sleep(LONG_TTL + 3)
        async with env.disturbing(
            disturb, at=[f"{env.leader} wal.append.*", f"{env.leader} committer.commit.after"]
        ):
            await check_lasts_until(env, deadline)
            with trio.fail_after(LONG_TTL + 1):
                await wait_for_expiry(env)

    sweep_cluster(script, steps_min=4, members=members, **CHECKPOINTS)


async def revoke(env: SweepEnv) -> None:
    with suppress(Rejected):
        await env.rpc.lease_revoke(ID)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("members", "disturb"),
    [(1, crash_leader), (1, revoke), nightly(1, lose_response), nightly(3, crash_leader)],
)
def test_grant_attachment_and_revocation_are_atomic_and_durable(members: int, disturb: Disturbance) -> None:
    #: After each call: the keys of the lease, or None if it does not exist, and all keys.
    states = [(None, b""), (b"", b""), (b"a", b"a"), (b"ab", b"ab"), (b"b", b"ab"), (None, b"a")]

    async def script(env: SweepEnv) -> None:
        possible = states[:1]

        async def call_until_disturbed(db: Client) -> None:
            client = rpc_client_of(db)
            calls: list[Callable[[], Awaitable[object]]] = [
                lambda: client.lease_grant(60, lease_id=ID),
                lambda: client.put(b"a", b"", lease=ID),
                lambda: client.put(b"b", b"", lease=ID),
                lambda: client.put(b"a", b""),
                lambda: client.lease_revoke(ID),
            ]
            for call, state in zip(calls, states[1:], strict=True):
                try:
                    await call()
                    possible[:] = [state]
                except OutcomeUnknown:
                    possible.append(state)
                except Rejected:
                    assert env.step.event
                await env.sim.sleep(0.15)  # the backend commits
                if env.step.event:
                    return

        async with env.disturbing(
            disturb, at=["client send", f"{env.leader} wal.append.*", f"{env.leader} committer.commit.after"]
        ):
            env.start_client(call_until_disturbed)
            await env.wait_exited("client")
        stored = b"".join(await keys(env))
        lease = await env.rpc.lease_time_to_live(ID, keys=True)
        attached = None if lease.ttl == -1 else b"".join(sorted(lease.keys))
        assert (attached, stored) in possible or disturb is revoke
        await revoke(env)
        is_detached = (possible[0] if disturb is revoke else (attached, stored)) in states[4:]
        assert await keys(env) == ([b"a"] if is_detached else [])

    sweep_cluster(script, steps_min=10, members=members, snapshot_count=20)


async def delay_and_partition(env: SweepEnv) -> None:
    """Deliver one response late, and nothing after it. The holder must count from its request."""
    async with env.client_paused():
        await env.sim.sleep(TTL / 4)
    await partition_client(env)


@pytest.mark.costly
@pytest.mark.parametrize(
    "disturb",
    [
        delay_and_partition,
        lose_response,
        cancel,
        pause_client,
        *map(nightly, [crash_leader, lose_request, partition_client, pause_leader]),
    ],
)
def test_block_relies_on_its_lease_only_while_the_cluster_has_it(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        held: list[Lease] = []

        async def hold(db: Client) -> None:
            try:
                async with db.lease(TTL) as lease:
                    held.append(lease)
                    await env.sim.sleep(TTL + 0.2)
                    await env.outlast_disturbance()
            except LeaseLost:
                assert disturb not in (lose_request, lose_response, crash_leader)

        async with env.disturbing(disturb):
            env.start_client(hold)
            while env.sim.running("client"):
                if held and held[0].remaining and disturb is not crash_leader:
                    assert held[0].id in env.cluster.replicas[env.leader].machine.lessor
                await env.sim.sleep(0.05)
        if env.step.event and disturb is not cancel:
            await env.sim.sleep(2 * TTL)
        assert await env.rpc.leases() == ()

    sweep_cluster(script, steps_min=8)
