"""The options of calls and reads, named subscriptions and large results, on simulated members."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, assert_type

import pytest
import trio

import tercet
from tercet.core.wire.proto import auth_pb2, machines_pb2, rpc_pb2
from tercet.core.wire.proto.machines_pb2 import CallRequest
from tercet.net.client.recipes.named_subscription import SUBSCRIPTION
from tercet.net.client.rpc.batcher import CALL, CALL_MANY
from tercet.net.replica.apply import Applier
from tercet.net.server.machines import leader, router
from tercet.net.statemachine.calls import transaction
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import RESPONSE_FULL

from tests.support.net.client.world import ClusterEnv, with_cluster


@dataclass
class Added:
    value: int


@dataclass
class Noted:
    pass


class Till(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self, n: int = 1) -> int:
        self.value += n
        self.emit(Added(self.value))
        return self.value

    @tercet.command
    def note(self) -> None:
        self.emit(Noted())

    @tercet.command
    def report(self, size: int) -> str:
        self.value += 1
        return "x" * size

    @tercet.query
    def read(self) -> int:
        return self.value


OPTIONS = {"machines": (definition_of(Till),), "bcrypt_cost": 4}
Change = machines_pb2.SubscriptionRequest


def follower_url(setting: ClusterEnv) -> str:
    leader_url = setting.cluster.client_url(setting.cluster.leader() or "")
    return next(url for url in setting.cluster.endpoints if url != leader_url)


async def subscriptions(db: tercet.Client) -> list[tuple[str, int, int]]:
    request, read = machines_pb2.InspectRequest(machine="till"), machines_pb2.InspectResponse.FromString
    found = await db._client.call("/tercetpb.Machines/Inspect", request, read)
    return [(one.name, one.position, one.lag) for one in found.subscriptions]


def test_call_after_the_loss_of_its_lock_is_a_conflict_unless_its_key_was_applied() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            async with db.lock("writer") as held:
                assert assert_type(await db.call(Till.add, held=held), int) == 1
                assert assert_type(await db.call(Till.add, n=2, held=held, idempotency_key="a"), int) == 3
            assert assert_type(await db.call(Till.add, n=2, held=held, idempotency_key="a"), int) == 3
            with pytest.raises(tercet.Conflict, match="is no longer held"):
                await db.call("till.add", held=held, idempotency_key="b")
            async with db.lock("writer") as held:
                assert await db.call("till.add", held=held, idempotency_key="b") == 4
            with pytest.raises(tercet.Rejected, match="Expected `int`"):
                await db.call(Till.add, "1", idempotency_key="c")  # type: ignore[arg-type]

    with_cluster(test, members=3, options=OPTIONS)


class KeyedPayment(tercet.StateMachine, name="bank"):
    paid: int = 0

    @tercet.command
    def pay(self, payers: set[int]) -> int:
        self.paid += len(payers)
        return self.paid


class WithoutPayment(KeyedPayment, name="bank", version=2):
    pay = None  # type: ignore[assignment]


class PaymentAsQuery(KeyedPayment, name="bank", version=2):
    @tercet.query
    def pay(self, payers: set[int]) -> int:  # type: ignore[override]
        return 0


@pytest.mark.parametrize("release", [WithoutPayment, PaymentAsQuery])
def test_restarted_caller_gets_the_result_of_its_key_from_a_release_without_the_command(release: Any) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=30) as db:
            assert await db.call(KeyedPayment.pay, {0, 8}, idempotency_key="a") == 2
        await world.deploy(release)
        for method in (KeyedPayment.pay, "bank.pay"):
            async with tercet.connect(timeout=30) as db:
                payers = {8}
                payers.add(0)  # an equal set with another order
                assert await db.call(method, payers, idempotency_key="a") == 2
                with pytest.raises(tercet.Rejected, match=r"has no command|is a query"):
                    await db.call(method, payers, idempotency_key="b")

    tercet.SimulatedWorld(1, members=1, machines=[KeyedPayment]).run(test)


def test_invalid_options_are_rejected_and_change_nothing() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.lease(60) as lease:
            cases: list[tuple[Any, dict[str, Any], str]] = [
                (Till.add, {"serializable": True}, "only a query can be serializable"),
                ("till.add", {"serializable": True}, "only a query can be serializable"),
                (Till.read, {"idempotency_key": "a"}, "only a command takes"),
                (Till.add, {"idempotency_key": "é" * 129}, "at most 256 bytes"),
                (Till.add, {"held": tercet.LockHandle(b"k" * 4097, 1, lease)}, "held needs the key"),
                (Till.add, {"held": tercet.LockHandle(b"k", 0, lease)}, "held needs the key"),
                (Till.add, {"held": tercet.LockHandle(b"k", 99, lease)}, "future revision"),
            ]
            assert await db.call(Till.add) == 1
            for method, options, message in cases:
                with pytest.raises(tercet.Rejected, match=message):
                    await db.call(method, **options)
            with pytest.raises(ValueError, match="must not be empty"):
                await db.call(Till.add, idempotency_key="")
            assert await db.call(Till.read) == 1

    with_cluster(test, options=OPTIONS)


def test_parameter_with_the_name_of_a_call_option_is_rejected_at_class_definition() -> None:
    with pytest.raises(TypeError, match=r"Seats\.take: rename the parameter held"):

        class Seats(tercet.StateMachine):
            @tercet.command
            def take(self, held: bool) -> None: ...


def test_serializable_reads_need_no_quorum() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.put("a", "1")
            await db.call(Till.add)
            await db.queue("jobs").put("x")
        await trio.sleep(1)
        url = follower_url(setting)
        for other in set(setting.cluster.endpoints) - {url}:
            setting.sim.crash(setting.cluster.host_at(other))
        async with tercet.connect(url, timeout=2) as db:
            assert await db.get("a", serializable=True) == "1"
            assert [len(page) async for page in db.pages(prefix="a", serializable=True)] == [1]
            assert (
                await db.call(Till.read, serializable=True)
                == await db.call("till.read", serializable=True)
                == 1
            )
            assert await db.queue("jobs").size(serializable=True) == 1
            assert await db.election("e").leader(serializable=True) is None
            assert await db.registry("r").instances(serializable=True) == {}
            with pytest.raises(tercet.TercetError):
                await db.get("a")

    with_cluster(test, members=3, options=OPTIONS)


@pytest.mark.costly
def test_named_subscription_has_one_consumer_and_delivers_unacknowledged_events_again() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for _ in range(3):
                await db.call(Till.add)
            async with db.subscribe(Till, Added, name="mail") as events:
                assert [await anext(events) for _ in range(2)] == [(1, Added(1)), (2, Added(2))]
                await events.acknowledge(1)
                with pytest.raises(ValueError, match="the last delivered one is 2"):
                    await events.acknowledge(3)
                with trio.move_on_after(10):
                    async with db.subscribe(Till, Added, name="mail"):
                        pytest.fail("two consumers are active")
                assert events._held is not None
                old = machines_pb2.Held(
                    key=events._held.key, create_revision=events._held.revision, lease=events._held.lease.id
                )
            assert await subscriptions(db) == [("mail", 1, 2)]
            late = Change(machine="till", name="mail", action=Change.ACKNOWLEDGE, held=old, position=3)
            with pytest.raises(tercet.Rejected, match="no longer held"):
                await db._client.call(SUBSCRIPTION, late, bytes)
            async with db.subscribe(Till, Added, name="mail", since=3) as events, db.lock("other") as other:
                late.held.CopyFrom(
                    machines_pb2.Held(key=other.key, create_revision=other.revision, lease=other.lease.id)
                )
                with pytest.raises(tercet.Rejected, match="no longer held"):
                    await db._client.call(SUBSCRIPTION, late, bytes)
                assert [await anext(events) for _ in range(2)] == [(2, Added(2)), (3, Added(3))]
                await events.acknowledge(3)
                await events.acknowledge(2)
                await db.call(Till.note, held=tercet.UNFENCED)
                with trio.move_on_after(1):
                    await anext(events)
            assert await subscriptions(db) == [("mail", 4, 0)]

    with_cluster(test, members=3, options=OPTIONS)


@pytest.mark.parametrize("is_lost", [False, True])
def test_next_turn_of_a_subscription_starts_at_the_stored_position(is_lost: bool) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for _ in range(3):
                await db.call(Till.add)
            events = db.subscribe(Till, Added, name="mail")
            with pytest.raises(tercet.LeaseLost) if is_lost else nullcontext():
                async with events:
                    assert await anext(events) == (1, Added(1))  # it has also fetched the others
                    if is_lost:
                        await db.delete(prefix="machine/till/", held=tercet.UNFENCED)
                        await trio.sleep(10)
            async with events:
                assert [(await anext(events))[0] for _ in range(3)] == [1, 2, 3]

    with_cluster(test, options=OPTIONS)


@pytest.mark.costly
def test_waiting_consumer_takes_over_when_the_active_one_is_killed() -> None:
    seen: list[tuple[str, int]] = []

    async def stalls(db: tercet.Client) -> None:
        async with db.subscribe(Till, Added, name="mail") as events:
            await events.acknowledge((await anext(events))[0])
            seen.append(("first", (await anext(events))[0]))
            await trio.sleep_forever()

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for _ in range(3):
                await db.call(Till.add)
            setting.start("consumer", stalls)
            await trio.sleep(1)
            setting.sim.kill("consumer")
            setting.sim.kill(setting.cluster.leader() or "")
            await trio.sleep(3)
            async with db.subscribe(Till, Added, name="mail") as events:
                seen.append(("second", (await anext(events))[0]))
        assert seen == [("first", 2), ("second", 2)]

    with_cluster(test, members=3, options=OPTIONS)


def test_unacknowledged_events_are_retained_until_commands_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transaction, "EVENTS_MAX", 2)
    monkeypatch.setattr(transaction, "UNACKNOWLEDGED_MAX", 5)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            async with db.subscribe(Till, Added, name="mail") as events:
                assert [await db.call(Till.add) for _ in range(5)] == [1, 2, 3, 4, 5]
                with pytest.raises(tercet.Rejected, match="subscription 'mail' has not acknowledged 5"):
                    await db.call(Till.add)
                assert await anext(events) == (1, Added(1))
                await events.acknowledge(1)
                assert await db.call(Till.add) == 6
                await db._client.call(
                    SUBSCRIPTION, Change(machine="till", name="mail", action=Change.REMOVE), bytes
                )
                with pytest.raises(tercet.Rejected, match="till has no subscription 'mail'"):
                    await events.acknowledge(1)
            assert await db.call(Till.add) == 7
            with pytest.raises(tercet.EventsLost, match="events 1 to 5 of till are no longer retained"):
                async with db.subscribe(Till, Added, name="mail", since=0):
                    pass

    with_cluster(test, options=OPTIONS)


def test_lock_and_subscription_of_a_call_need_their_own_permissions() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.lease(60) as lease:
            assert await db.call(Till.add, idempotency_key="a") == 1
            held = tercet.LockHandle(b"secret", 1, lease)
            requests: list[tuple[str, Any]] = []
            for name in ("root", "ann"):
                requests += [
                    ("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password="p")),
                    ("RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name)),
                    ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name)),
                ]
            for key in (b"machine/till/add", b"machine/till/@events"):
                permission = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=key)
                requests.append(
                    (
                        "RoleGrantPermission",
                        rpc_pb2.AuthRoleGrantPermissionRequest(name="ann", perm=permission),
                    )
                )
            for method, request in [*requests, ("AuthEnable", rpc_pb2.AuthEnableRequest())]:
                await db._client.call(f"/etcdserverpb.Auth/{method}", request, bytes)
        async with setting.connect(user="ann", password="p") as db:
            assert await db.call(Till.add, idempotency_key="a") == 2  # keys are per user
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await db.call(Till.add, held=held)
            with pytest.raises(tercet.Rejected, match="permission denied"):
                await db._client.call(
                    SUBSCRIPTION, Change(machine="till", name="a", action=Change.REMOVE), bytes
                )

    with_cluster(test, options=OPTIONS)


def test_leader_holds_few_results_for_a_follower_and_every_call_gets_its_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(router, "FORWARDED_RESULT_BYTES", 20_000)
    monkeypatch.setattr("tercet.net.statemachine.evaluator.batch.ENTRY_BYTES", 1000)
    add, totals = router._Forwarded.add, []

    def record_total(results: router._Forwarded, size: int) -> None:
        add(results, size)
        totals.append(results._held.size)

    monkeypatch.setattr(router._Forwarded, "add", record_total)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Till.add, 0)
        request = machines_pb2.CallRequest(machine="till", method="report", arguments="[10000]")
        async with tercet.connect(follower_url(setting)) as db:
            async with trio.open_nursery() as callers:
                for _ in range(40):
                    callers.start_soon(db._client.call, CALL, request, bytes)
            assert await db.call(Till.read) == 40
        assert 20_000 < max(totals) < 31_000

    with_cluster(test, members=3, options=OPTIONS)


def test_batches_end_early_when_their_results_exceed_the_leaders_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader, "PARTIAL_BYTES_MAX", 25_000)
    monkeypatch.setattr("tercet.net.statemachine.evaluator.batch.ENTRY_BYTES", 1000)

    async def test(setting: ClusterEnv) -> None:
        request = machines_pb2.CallManyRequest()
        request.calls.add(machine="till", method="report", arguments=["[10000]"] * 10)
        async with setting.connect() as db:
            await db.call(Till.add, 0)
            for applied in (3, 6):  # the first request has released its memory
                response = await db._client.call(CALL_MANY, request, machines_pb2.CallManyResponse.FromString)
                assert [one.message for one in response.groups[0].failures] == [RESPONSE_FULL.message] * 7
                assert await db.call(Till.read) == applied

    with_cluster(test, options=OPTIONS)


def test_follower_responds_only_after_it_has_applied_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(setting: ClusterEnv) -> None:
        await trio.sleep(1)
        url = follower_url(setting)
        async with tercet.connect(url) as db:
            await db.call(Till.add)
            slow = setting.cluster.replicas[setting.cluster.host_at(url)].applier
            has_work = Applier.has_work.fget
            until = trio.current_time() + 0.5
            is_due = property(lambda one: has_work(one) and (one is not slow or trio.current_time() > until))
            monkeypatch.setattr(Applier, "has_work", is_due)
            assert await db.call(Till.add) == await db.call(Till.read, serializable=True) == 2

    with_cluster(test, members=3, options=OPTIONS)


def test_new_lock_is_accepted_by_a_leader_that_applies_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(3)
        nodes, has_work = world._cluster.replicas, Applier.has_work.fget
        follower = next(name for name in nodes if name != world.leader)
        async with tercet.connect(f"http://{follower}:2379", timeout=20) as db:
            await db.call(Clicks.add)
            slow, until = nodes[world.leader].applier, trio.current_time() + 3
            is_due = property(lambda one: has_work(one) and (one is not slow or trio.current_time() > until))
            monkeypatch.setattr(Applier, "has_work", is_due)
            request = CallRequest(
                machine="clicks", method="add", held={"key": b"k", "create_revision": await db.put("k", "")}
            )
            await db._rpc.call("/tercetpb.Machines/Call", request, bytes)

    class Clicks(tercet.StateMachine):
        count: int = 0

        @tercet.command
        def add(self) -> None:
            self.count += 1

    tercet.SimulatedWorld(1, members=3, machines=[Clicks]).run(test)
