"""The lease of a job worker is protected by the permissions of its job table."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.machines_pb2 import CallManyRequest, CallManyResponse
from tercet.net.client.machines.calls import call_machine
from tercet.net.server.machines.leader import Leader
from tercet.net.statemachine.classes.definition import Function, definition_of
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.membership import enable_auth
from tests.support.net.statemachine.jobs import Queue, wait_for_counts
from tests.support.net.statemachine.operations import export, importing, options, send_rows
from tests.support.plugins.tiers import costly

TTL = 5
#: The prefixes that each user may read and write.
PREFIXES = {
    "worker": [b"machine/queue/jobs.", b"app/"],
    "other": [b"app/", b"machine/other/jobs.", b"machine/queue/change"],
}


class Other(Queue, name="other"):
    pass


@dataclass
class Users:
    root: tercet.Client
    worker: tercet.Client
    other: tercet.Client


@pytest.fixture(autouse=True)
def silence_workers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "tercet.work")  # a log record would read the real time


def with_users(test: Callable[[Users], Awaitable[None]]) -> None:
    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            client = db._client
            for name, prefixes in PREFIXES.items():
                await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password="p"))
                await call_unary(client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name=name))
                membership = rpc.AuthUserGrantRoleRequest(user=name, role=name)
                await call_unary(client, "Auth/UserGrantRole", membership)
                for prefix in prefixes:
                    permission: Any = {"permType": "READWRITE", "key": prefix, "range_end": prefix + b"\xff"}
                    grant = rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission)
                    await call_unary(client, "Auth/RoleGrantPermission", grant)
            await enable_auth(client)
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(env.connect(user=user, password=password))
                for user, password in (LOGIN, ("worker", "p"), ("other", "p"))
            ]
            await test(Users(*clients))

    with_cluster(main, options=options(Queue, Other))


@asynccontextmanager
async def running_job(users: Users) -> AsyncIterator[tercet.Attempt]:
    """Yield the attempt of a job, and check that it outlasts the body by several TTLs."""
    started, attempts = trio.open_memory_channel[tercet.Attempt](9)

    async def task(key: int, value: str, held: tercet.Attempt) -> None:
        started.send_nowait(held)
        await trio.sleep_forever()

    await users.root.call(Queue.add, [1])
    async with users.worker.work(Queue.jobs, task, slots=1, ttl=TTL):
        held = await attempts.receive()
        yield held
        await trio.sleep(3 * TTL)
        assert not held.lost
        assert (await users.root.call(Queue.status, 1)).attempts == 1


async def join(db: tercet.Client, machine: type[Queue], lease_id: int) -> None:
    method = definition_of(machine).job_tables["jobs"]["join"]
    await call_machine(db._client, method, (lease_id, "node", 1, []), {})


async def revoke(db: tercet.Client, lease_id: int) -> None:
    await db._client.lease_revoke(lease_id)


async def renew(db: tercet.Client, lease_id: int) -> None:
    await db._client.lease_keep_alive_once(lease_id)


async def attach(db: tercet.Client, lease_id: int) -> None:
    await db._client.put(b"app/key", b"", lease=lease_id)


async def attach_in_transaction(db: tercet.Client, lease_id: int) -> None:
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=b"app/key", lease=lease_id))
    await call_unary(db._client, "KV/Txn", rpc.TxnRequest(success=[put]))


USES = (revoke, renew, attach, attach_in_transaction)


def test_other_user_can_use_a_plain_lease_but_not_that_of_a_worker() -> None:
    async def test(users: Users) -> None:
        async with running_job(users) as held:
            for use in USES:
                with pytest.raises(tercet.Rejected, match="permission denied"):
                    await use(users.other, held.lease.id)
                await use(users.other, (await users.worker._client.lease_grant(TTL)).id)

    with_users(test)


def test_worker_can_use_its_own_lease() -> None:
    async def test(users: Users) -> None:
        for use in USES:
            lease = await users.worker._client.lease_grant(TTL)
            await join(users.worker, Queue, lease.id)
            await use(users.worker, lease.id)

    with_users(test)


def test_other_user_cannot_join_another_table_with_the_lease_of_a_worker() -> None:
    async def test(users: Users) -> None:
        async with running_job(users) as held:
            await join(users.worker, Queue, held.lease.id)  # as a retry would
            with pytest.raises(tercet.Rejected, match="needs a lease of its own"):
                await join(users.other, Other, held.lease.id)

    with_users(test)


@pytest.mark.parametrize("spoil", [revoke, attach])
def test_worker_gets_no_job_with_a_lease_that_another_user_has_used(
    spoil: Callable[[tercet.Client, int], Awaitable[None]],
) -> None:
    async def test(users: Users) -> None:
        await users.root.call(Queue.add, [1])
        lease = await users.worker._client.lease_grant(TTL)
        await spoil(users.other, lease.id)
        with pytest.raises(tercet.Rejected, match="needs a lease of its own"):
            await join(users.worker, Queue, lease.id)
        assert (await users.root.call(Queue.status, 1)).attempts == 0

    with_users(test)


async def join_other(db: tercet.Client, lease_id: int) -> None:
    await join(db, Other, lease_id)


@pytest.mark.parametrize("spoil", [revoke, attach, join_other])
def test_only_one_of_a_join_and_another_users_concurrent_request_succeeds(
    spoil: Callable[[tercet.Client, int], Awaitable[None]],
) -> None:
    async def request(send: Callable[[], Awaitable[None]], delay: float, successes: list[float]) -> None:
        await trio.sleep(delay)
        try:
            await send()
        except tercet.Rejected:
            return
        successes.append(delay)

    async def race(users: Users, delay: float) -> None:
        lease = await users.worker._client.lease_grant(600)
        successes: list[float] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, lambda: join(users.worker, Queue, lease.id), 0.01, successes)
            nursery.start_soon(request, lambda: spoil(users.other, lease.id), delay, successes)
        assert len(successes) == 1

    async def test(users: Users) -> None:
        for step in range(40):
            await race(users, step * 0.0005)

    with_users(test)


def test_joins_of_two_tables_in_one_entry_cannot_share_a_lease() -> None:
    async def test(users: Users) -> None:
        lease = await users.root._client.lease_grant(TTL)
        calls = [{"machine": name, "method": "jobs.join"} for name in ("queue", "other")]
        batch: Any = [call | {"arguments": [f'[{lease.id}, "node", 1, []]']} for call in calls]
        response = await users.root._client.call(
            "/tercetpb.Machines/CallMany", CallManyRequest(calls=batch), CallManyResponse.FromString
        )
        assert [len(group.failures) for group in response.groups] == [0, 1]

    with_users(test)


def test_join_waits_for_a_grant_that_the_leader_has_not_applied_yet() -> None:
    async def test(users: Users) -> None:
        await users.worker._client.lease_grant(TTL, lease_id=1)
        await join(users.worker, Queue, 1)  # opens the session
        async with trio.open_nursery() as nursery:
            nursery.start_soon(join, users.worker, Queue, 2)
            await trio.sleep(0.01)
            await users.worker._client.lease_grant(TTL, lease_id=2)

    with_users(test)


def test_join_with_invalid_arguments_fails_as_any_call_does() -> None:
    async def test(users: Users) -> None:
        with pytest.raises(tercet.Rejected, match="Expected `int`"):
            await users.worker.call("queue.jobs.join", "no lease", "node", 1, [])

    with_users(test)


async def send_joins(db: tercet.Client, *groups: list[str]) -> CallManyResponse:
    """Send one request, with a group of joins for each list of JSON arguments."""
    calls: Any = [{"machine": "queue", "method": "jobs.join", "arguments": group} for group in groups]
    request = CallManyRequest(calls=calls)
    return await db._client.call("/tercetpb.Machines/CallMany", request, CallManyResponse.FromString)


@pytest.mark.parametrize(
    "template",
    [
        '[LEASE, "node", 1, []]',
        '[LEASE, "node", 1, []' + " " * 100_000 + "]",
        ' \n{"labels": [], "slots": 1, "node": "node", "worker": LEASE}',
        '{"w\\u006frker": LEASE, "node": "node", "slots": 1, "labels": []}',
        '{"worker": OWN, "node": "node", "slots": 1, "labels": [], "worker": LEASE}',
    ],
    ids=["array", "padded", "object", "escaped", "repeated"],
)
def test_each_spelling_of_a_join_is_checked(template: str) -> None:
    async def test(users: Users) -> None:
        own, used = [(await users.worker._client.lease_grant(600)).id for _ in range(2)]
        await attach(users.other, used)
        good, bad = (template.replace("OWN", str(own)).replace("LEASE", str(lease)) for lease in (own, used))
        response = await send_joins(users.worker, [good, bad], [bad, good])
        assert [[failure.position for failure in group.failures] for group in response.groups] == [[1], [0]]
        assert "needs a lease of its own" in str(response)
        await wait_for_counts(users.root, 0, workers=1)

    with_users(test)


def test_join_without_a_usable_lease_is_refused_without_decoding_all_arguments(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deep, long = "[1," + "[" * 50_000, "[0" + ",0" * 50_000 + "]"

    async def test(users: Users) -> None:
        monkeypatch.setattr(Function, "decode_arguments", lambda *_: pytest.fail("decoded"))
        for arguments in ("", "[]", "{}", "[true]", '["1", "node", 1, []]', deep, long):
            response = await send_joins(users.worker, [arguments])
            assert len(response.groups[0].failures) == 1, arguments[:30]

    with_users(test)


@pytest.mark.parametrize(("padding", "count"), [(300_000, 1), costly(0, 1024)], ids=["bytes", "calls"])
def test_leader_checks_a_bounded_amount_of_joins_in_one_step(
    padding: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_requests = Leader._take_requests
    queued_and_taken: list[tuple[int, int]] = []

    def take_from_backlog(leader: Leader, *arguments: Any) -> Any:
        queued = len(leader._queue)
        result = take_requests(leader, *arguments)
        queued_and_taken.append((queued, queued - len(leader._queue)))
        return result

    async def test(users: Users) -> None:
        lease = await users.worker._client.lease_grant(600)
        await join(users.worker, Queue, lease.id)
        joins = [f'[{lease.id}, "node", 1, []{" " * padding}]'] * count
        monkeypatch.setattr(Leader, "_take_requests", take_from_backlog)
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as paused:
                paused.setattr(Leader, "_evaluate", lambda leader, _: leader._await_commit())
                for _ in range(3):
                    nursery.start_soon(send_joins, users.worker, joins)
                await trio.sleep(0.5)

    with_users(test)
    assert queued_and_taken[0] == (3, 1)


def test_imported_copy_of_a_worker_does_not_take_its_lease() -> None:
    async def test(users: Users) -> None:
        async with running_job(users):
            header, rows = await export(users.root, "queue")
            # No member has a class for the copy, so nothing removes its workers.
            await send_rows(users.root, importing(header, "copy"), rows)

    with_users(test)


def test_command_with_an_attempt_needs_permission_to_fetch_jobs() -> None:
    async def test(users: Users) -> None:
        async with running_job(users) as held:
            with pytest.raises(tercet.Rejected, match="only a command with its held"):
                await users.other.call(Queue.change, 1, "new")
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await users.other.call(Queue.change, 1, "new", held=held)
            await users.root.call(Queue.change, 1, "new", held=held)

    with_users(test)


def test_worker_revokes_its_lease_when_its_block_ends() -> None:
    async def test(users: Users) -> None:
        async with running_job(users):
            pass
        await wait_for_counts(users.root, 0, workers=0)
        assert not await users.root._client.leases()

    with_users(test)
