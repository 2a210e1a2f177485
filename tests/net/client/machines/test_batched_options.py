"""Batches in which each command has its own idempotency key and lock, on simulated members."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import trio

import tercet
from tercet.core.command import Command
from tercet.core.machine_rows import decode_writes
from tercet.core.wire.proto import auth_pb2, rpc_pb2
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.batcher import CALL_MANY
from tercet.net.replica.requests import Requests
from tercet.net.server.machines.leader import Leader
from tercet.net.statemachine.calls.requests import Request
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evaluator import ENTRY_BYTES

from tests.support.net.client.world import ClusterEnv, with_cluster


class Tickets(tercet.StateMachine):
    count: int = 0

    @tercet.command
    def take(self, n: int = 1) -> int:
        self.count += n
        return self.count

    @tercet.query
    def taken(self) -> int:
        return self.count


OPTIONS = {"machines": (definition_of(Tickets),), "bcrypt_cost": 4}


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    """The requests that have reached a leader."""
    received = []
    submit = Leader.submit

    def record(leader: Leader, request: Request, *args: Any, **named: Any) -> None:
        received.append(request)
        submit(leader, request, *args, **named)

    monkeypatch.setattr(Leader, "submit", record)
    return received


async def take_together(db: tercet.Client, calls: list[dict[str, Any]], method: Any = Tickets.take) -> Any:
    """Make a call with each set of keyword arguments, in one batch. Return each result or rejection."""
    outcomes: list[Any] = [None] * len(calls)

    async def take(position: int) -> None:
        try:
            outcomes[position] = await db.call(method, **calls[position])
        except tercet.Rejected as error:
            outcomes[position] = error

    await db.call(Tickets.take, 0)  # opens the session
    await trio.sleep(1)  # the leader activates the newest apply version
    async with trio.open_nursery() as nursery:
        nursery.start_soon(db.call, Tickets.take, 0)  # the batch forms while this call is in flight
        await trio.sleep(1e-6)
        for position in range(len(calls)):
            nursery.start_soon(take, position)
    return outcomes


async def new_lock(db: tercet.Client, lease: tercet.Lease, key: str) -> tercet.LockHandle:
    return tercet.LockHandle(key.encode(), await db.put(key, "", lease=lease), lease)


@pytest.mark.costly
@pytest.mark.parametrize("method", [Tickets.take, "tickets.take"], ids=["typed", "by name"])
def test_each_call_has_its_own_key_and_lock(method: Any, requests: list[Request]) -> None:
    async def test(setting: ClusterEnv) -> None:
        for url in setting.cluster.endpoints:
            async with tercet.connect(url) as db, db.lease(60) as lease:
                lost = await new_lock(db, lease, "lost")
                await db.delete("lost")
                before = await db.call(Tickets.take, idempotency_key=f"old {url}")
                calls: list[dict[str, Any]] = [
                    {"held": lost},
                    {"held": tercet.LockHandle(b"k", 999, lease)},
                    {"idempotency_key": f"old {url}", "n": 2},
                    {"idempotency_key": f"old {url}", "held": lost},
                    {"idempotency_key": f"twice {url}"},
                    {"idempotency_key": f"twice {url}"},
                    {"held": await new_lock(db, lease, "a")},
                    {"held": await new_lock(db, lease, "b"), "idempotency_key": url},
                    {},
                ]
                requests.clear()
                conflict, future, reused, stored, duplicate, *new = await take_together(db, calls, method)
                assert isinstance(conflict, tercet.Conflict)
                assert "future revision" in str(future)
                assert isinstance(reused, tercet.IdempotencyKeyReused)
                assert "already used with other arguments" in str(reused)
                assert (stored, duplicate) == (before, new[0])
                assert sorted(new) == [before + 1, before + 2, before + 3, before + 4]
                assert await db.call(Tickets.taken) == before + 4
                batched = max(len(group.options) for request in requests for group in request.groups)
                assert batched >= 8

    with_cluster(test, members=3, options=OPTIONS)


@pytest.mark.parametrize("key_bytes", [257, 2 << 20])
def test_invalid_key_fails_only_its_call_and_the_others_keep_their_keys(key_bytes: int) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            calls = [{"idempotency_key": key} for key in ("k" * key_bytes, "a", "a")]
            invalid, *others = await take_together(db, calls)
            assert isinstance(invalid, tercet.Rejected)
            assert others == [1, 1]

    with_cluster(test, options=OPTIONS)


@pytest.mark.costly
@pytest.mark.parametrize("entry_bytes", [ENTRY_BYTES, 1], ids=["one entry", "an entry per call"])
def test_lock_lost_between_evaluation_and_apply_fails_no_other_call_of_its_batch(
    entry_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = Requests.propose_internal

    def delete_lock_first(requests: Requests, kind: int, payload: bytes, done: Callable[[Any], None]) -> None:
        fences = decode_writes(payload).fences if kind == Command.MACHINE_WRITES else []
        for fence in fences:
            if fence.key == b"lost":
                delete = rpc_pb2.DeleteRangeRequest(key=fence.key).SerializeToString()
                propose(requests, Command.DELETE_RANGE, delete, lambda _: None)
        propose(requests, kind, payload, done)

    async def test(setting: ClusterEnv) -> None:
        results = []
        for url in setting.cluster.endpoints:
            async with tercet.connect(url) as db, db.lease(60) as lease:
                calls = [{"held": await new_lock(db, lease, key)} for key in ("lost", "a", "b", "c")]
                conflict, *others = await take_together(db, [*calls, {"idempotency_key": url}, {}])
                assert isinstance(conflict, tercet.Conflict)
                results += others
                assert await db.call(Tickets.taken) == len(results)
        assert sorted(results) == list(range(1, 16))

    monkeypatch.setattr("tercet.net.statemachine.evaluator.batch.ENTRY_BYTES", entry_bytes)
    monkeypatch.setattr(Requests, "propose_internal", delete_lock_first)
    with_cluster(test, members=3, options=OPTIONS)


def test_misplaced_options_are_rejected() -> None:
    plain = rpc.Calls(machine="tickets", method="take", arguments=[""])
    keyed = rpc.Calls(machine="tickets", method="take", arguments=[""], options=[{"idempotency_key": "a"}])
    uneven = rpc.Calls(machine="tickets", method="take", arguments=["", ""], options=keyed.options)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for request, message in [
                (rpc.CallManyRequest(calls=[keyed]), "all its calls in"),
                (rpc.CallManyRequest(calls=[plain], calls_with_options=[keyed]), "all its calls in"),
                (rpc.CallManyRequest(calls_with_options=[uneven]), "options for each call"),
            ]:
                with pytest.raises(tercet.Rejected, match=message):
                    await db._client.call(CALL_MANY, request, bytes)

    with_cluster(test, options=OPTIONS)


def test_each_call_needs_its_own_permissions() -> None:
    async def test(setting: ClusterEnv) -> None:
        write = auth_pb2.Permission(permType="WRITE", key=b"machine/", range_end=b"machine0")
        changes: list[tuple[str, Any]] = []
        for name in ("root", "ann"):
            changes += [
                ("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password="p")),
                ("RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name)),
                ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name)),
                ("RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name=name, perm=write)),
            ]
        async with setting.connect() as db:
            for method, change in [*changes, ("AuthEnable", rpc_pb2.AuthEnableRequest())]:
                await db._client.call(f"/etcdserverpb.Auth/{method}", change, bytes)

        async with setting.connect(user="ann", password="p") as db, db.lease(60) as lease:
            secret = tercet.LockHandle(b"secret", 1, lease)
            denied, allowed = await take_together(db, [{"held": secret}, {"idempotency_key": "a"}])
            assert "permission denied" in str(denied)
            assert allowed == 1

            # WRITE suffices for the first call, but the second would read the state.
            options = [rpc.CallRequest(idempotency_key="b"), rpc.CallRequest()]
            queries = rpc.Calls(machine="tickets", method="taken", arguments=["", ""], options=options)
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await db._client.call(CALL_MANY, rpc.CallManyRequest(calls_with_options=[queries]), bytes)

    with_cluster(test, options=OPTIONS)
