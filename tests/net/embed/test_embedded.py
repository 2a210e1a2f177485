"""Embedded members: the in-process client, and how a member's failure reaches the program."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.lowlevel
import trio.testing

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.real.port_reservation import held_ports
from tercet.sim.faults.operator import LOGIN
from tercet.sim.world.host import CURRENT_PROCESS

from tests.support.net.membership import enable_auth
from tests.support.plugins.tiers import nightly


class Counter(tercet.StateMachine):
    """A counter per caller."""

    seen: dict[str, int]

    @tercet.command
    def add(self, caller: str) -> int:
        """Increment the caller's count and return the total."""
        self.seen[caller] = self.seen.get(caller, 0) + 1
        return sum(self.seen.values())

    @tercet.query
    def of(self, caller: str) -> int:
        """Return one caller's count."""
        return self.seen.get(caller, 0)


NAMES = ("c1", "c2", "c3")
CLUSTER = ",".join(f"{name}=http://{name}:2380" for name in NAMES)


def member(name: str, cluster: str = CLUSTER, **flags: Any) -> Any:
    """Return one member of a cluster, each on its own host."""
    return tercet.member(
        name, machines=[Counter], initial_cluster=cluster, listen_peer_urls="http://0.0.0.0:2380",
        listen_client_urls="http://0.0.0.0:2379", advertise_client_urls=f"http://{name}:2379", **flags,
    )  # fmt: skip


def single_member(**flags: Any) -> Any:
    """Return a single-node member."""
    return tercet.member("n1", machines=[Counter], **flags)


def run(test: Any, clients: int = 0, seed: int = 1) -> Any:
    """Run a test in a simulated world that has no cluster."""
    return tercet.SimulatedWorld(seed, clients=clients).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, nightly(2), nightly(3)])
def test_three_embedded_members_tolerate_the_crash_of_any_one(seed: int) -> None:
    acknowledged = dict.fromkeys(NAMES, 0)
    unknown = dict.fromkeys(NAMES, 0)
    is_over = trio.Event()

    async def program(name: str) -> None:
        async with member(name) as db:
            while not is_over.is_set():
                try:
                    await db.call(Counter.add, name)
                    acknowledged[name] += 1
                except tercet.OutcomeUnknown:
                    unknown[name] += 1
                except tercet.Rejected:
                    pass
                await trio.sleep(0.05)

    async def wait_for_progress() -> None:
        goal = {name: acknowledged[name] + 5 for name in NAMES}
        while True:
            await trio.sleep(0.05)
            if all(acknowledged[name] >= goal[name] for name in NAMES):
                return

    async def test(world: tercet.SimulatedWorld) -> dict[str, int]:
        programs = [host.start(program, str(host)) for host in world.clients]
        await wait_for_progress()
        for name in NAMES:
            with world.crash(name):
                unknown[name] += 1  # a call may have been in flight
                await trio.sleep(2)
            await wait_for_progress()
        async with tercet.connect("c1:2379") as db:  # external clients can connect too
            counted = {name: await db.call(Counter.of, name) for name in NAMES}
        is_over.set()
        for one in programs:
            await one.wait()
        return counted

    counted = run(test, clients=3, seed=seed)
    for name in NAMES:
        assert acknowledged[name] - 1 <= counted[name] <= acknowledged[name] + unknown[name] + 1


async def use_everything(db: tercet.Client) -> None:
    """Make every kind of call: unary, server-streaming and bidirectional."""
    revision = await db.put("a/1", "one")
    assert await db.get("a/1") == "one"
    await db.put("a/2", "two" * 100_000)
    assert len(await db.range(prefix="a/")) == 2  # uses RangeStream
    async for event in db.watch(prefix="a/", since=revision):
        assert event.key == "a/2"
        break
    key = tercet.Key("a/1")
    assert await db.txn(when=[key.value == "one"], then=[key.put("1")])
    async with db.lock("door") as held:
        await db.put("a/3", "three", held=held)
    async with db.lease(ttl=1) as lease:
        await db.put("here", "I am", lease=lease)
        await trio.sleep(2)  # kept alive
        assert await db.get("here") == "I am"
    assert await db.get("here") is None
    assert await db.call(Counter.add, "ann") == 1
    assert await db.call("counter.of", "ann") == 1
    with pytest.raises(tercet.Rejected, match="key is not provided"):
        await db.put("", "")
    with pytest.raises(tercet.Rejected, match="no command or query"):
        await db.call("counter.sub", "ann")


def test_in_process_client_supports_the_whole_api() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with single_member() as db:
            await use_everything(db)

    run(test)


@pytest.mark.costly
def test_concurrent_calls_each_get_their_own_result() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        results: list[int] = []

        async def call(db: tercet.Client) -> None:
            for _ in range(3):
                results.append(await db.call(Counter.add, "ann"))

        async with single_member() as db, trio.open_nursery() as nursery:
            for _ in range(300):
                nursery.start_soon(call, db)
        assert sorted(results) == list(range(1, 901))

    run(test)


def test_synchronously_rejected_calls_yield_to_other_tasks() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        iterations = 0

        async def other() -> None:
            nonlocal iterations
            while True:
                iterations += 1
                await trio.lowlevel.checkpoint()

        async with single_member() as db, trio.open_nursery() as nursery:
            await db.call(Counter.add, "ann")
            nursery.start_soon(other)
            rejected: Any = (db.put, "", ""), (db.call, Counter.add, "too large" * 200_000)
            for call, *arguments in rejected:
                before = iterations
                for _ in range(5):
                    with pytest.raises(tercet.Rejected):
                        await call(*arguments)
                assert iterations >= before + 4
            nursery.cancel_scope.cancel()

    run(test)


@pytest.mark.costly
def test_unread_watch_does_not_block_writes() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with single_member() as db:
            begin = await db.put("log", "")
            changes = aiter(db.watch("log", since=begin))
            for number in range(40):
                await db.put("log", f"{number} " + "x" * 100_000)
            assert [(await anext(changes)).value.split()[0] for _ in range(40)] == list(map(str, range(40)))

    run(test)


@pytest.mark.costly
def test_blocked_event_loop_costs_only_the_leadership() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        resumed = trio.Event()

        async def program(name: str) -> None:
            async with member(name) as db:
                status = await db._client.status()
                if status.header.member_id == status.leader:
                    assert await db.call(Counter.add, name) == 1
                    CURRENT_PROCESS.get().host.stall(5 * 10**9)  # like time.sleep(5)
                    with suppress(tercet.OutcomeUnknown):  # it is a stale leader now
                        await db.call(Counter.add, name)
                    resumed.set()
                    assert await db.call(Counter.of, name) in (1, 2)
                    await trio.sleep(1)
                    return
                leader = status.leader
                while leader in (0, status.leader):
                    await trio.sleep(0.1)
                    leader = (await db._client.status()).leader
                assert await db.call(Counter.add, name) in (2, 3)
                assert not resumed.is_set()
                await resumed.wait()

        await world.run_clients(lambda: program(CURRENT_PROCESS.get().host.name))

    run(test, clients=3)


async def put_until_error(db: tercet.Client) -> None:
    """Write until a put fails."""
    while True:
        await db.put("a", "x" * 1_000_000)


async def put_until_error_in_tasks(db: tercet.Client) -> None:
    """Like ``put_until_error``, in several tasks whose errors form a group."""
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(put_until_error, db)


async def put_forever(db: tercet.Client) -> None:
    """Write forever and ignore errors."""
    while True:
        with suppress(tercet.TercetError):
            await db.put("a", "x" * 1_000_000)


async def raise_other_error(db: tercet.Client) -> None:
    """Write until a put fails, and raise a different exception."""
    try:
        await put_until_error(db)
    except tercet.TercetError as error:
        raise ZeroDivisionError from error


BODIES = [
    (put_until_error, tercet.MemberStopped), (put_until_error_in_tasks, tercet.MemberStopped),
    (put_forever, tercet.MemberStopped), (raise_other_error, ZeroDivisionError),
]  # fmt: skip


@pytest.mark.costly
@pytest.mark.parametrize(("body", "expected"), BODIES)
def test_full_disk_stops_the_body_with_a_recovery_hint(body: Any, expected: type[Exception]) -> None:
    async def program(world: tercet.SimulatedWorld) -> None:
        async with single_member() as db:
            await db.put("a", "1")
            world.inflict("disk-full", "c1", amount=1)
            await body(db)

    async def test(world: tercet.SimulatedWorld) -> None:
        with pytest.raises(expected) as caught:
            await world.clients[0].run(program, world)
        if expected is tercet.MemberStopped:
            assert "no space left on the disk" in str(caught.value)

    run(test, clients=1)


@pytest.mark.costly
@pytest.mark.parametrize("puts", [False, True])
def test_removed_member_raises_member_stopped(puts: bool) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        ended: list[str] = []
        is_over = trio.Event()

        async def program(name: str) -> None:
            try:
                async with member(name) as db:
                    if name == "c1":
                        await trio.sleep(6)  # removal requires peers to have been connected for a while
                        ids = {member.name: member.id for member in await db.members()}
                        await db.remove_member(ids["c3"])
                    while puts and name == "c3":
                        await db.put("a", "1")
                    await is_over.wait()
            except tercet.MemberStopped as stopped:
                ended.append(f"{name}: {stopped}")
                is_over.set()

        await world.run_clients(lambda: program(CURRENT_PROCESS.get().host.name))
        (message,) = ended
        assert message.startswith("c3: c3 was removed from the cluster")

    run(test, clients=3)


def joining_member(**flags: Any) -> Any:
    """Return the member c2, which joins c1."""
    return member("c2", "c1=http://c1:2380,c2=http://c2:2380", initial_cluster_state="existing", **flags)


@pytest.mark.costly
def test_body_of_a_member_with_auto_promote_starts_on_a_voter() -> None:
    async def join() -> None:
        async with joining_member(auto_promote=True) as db:
            assert await db.call(Counter.add, "ann") == 1
            assert [member.is_learner for member in await db.members()] == [False, False]

    async def first(world: tercet.SimulatedWorld) -> None:
        async with member("c1", "c1=http://c1:2380") as db:
            await db.add_member("http://c2:2380", learner=True)
            await world.clients[1].run(join)

    run(lambda world: world.clients[0].run(first, world), clients=2)


@pytest.mark.costly
@pytest.mark.parametrize("login", [{}, {"user": LOGIN[0], "password": LOGIN[1]}], ids=["open", "auth"])
def test_learner_serves_serializable_reads_and_queries(login: dict[str, str]) -> None:
    async def join(world: tercet.SimulatedWorld) -> None:
        async with joining_member(**login) as db:
            for request in (
                partial(db.range, prefix="a/"),
                partial(db.put, "a/2", ""),
                partial(db.call, Counter.of, "ann"),
                partial(db.call, Counter.add, "ann"),
            ):
                with pytest.raises(tercet.Rejected, match="not supported for learner"):
                    await request()
            with pytest.raises(tercet.Rejected, match="only a query can be serializable"):
                await db.call("counter.add", "ann", serializable=True)
            with world.cut("c1", "c2"):
                assert await db.get("a/1", serializable=True) == "1"
                assert (await db.range(prefix="a/", serializable=True)).as_dict() == {"a/1": "1"}
                assert await db.call(Counter.of, "ann", serializable=True) == 1

    async def first(world: tercet.SimulatedWorld) -> None:
        async with member("c1", "c1=http://c1:2380", bcrypt_cost=4, **login) as db:
            await db.put("a/1", "1")
            await db.call(Counter.add, "ann")
            if login:
                await enable_auth(db._client)
            await db.add_member("http://c2:2380", learner=True)
            await world.clients[1].run(join, world)

    run(lambda world: world.clients[0].run(first, world), clients=2)


@pytest.mark.costly
def test_cancel_scope_around_a_member_and_its_lock_releases_the_lock() -> None:
    """The cleanup of the body takes longer than a shutdown, which must wait for it."""
    has_stopped = trio.Event()
    is_over = trio.Event()

    async def program() -> None:
        name = CURRENT_PROCESS.get().host.name
        if name == "c1":
            with trio.CancelScope() as scope:
                async with member(name) as db, db.lock("l", ttl=60):
                    scope.cancel()
                    with trio.CancelScope(shield=True):
                        await trio.sleep(3)
            has_stopped.set()
            return
        async with member(name) as db:
            if name == "c2":
                await has_stopped.wait()
                assert not await db.range(prefix="l/")
                is_over.set()
            await is_over.wait()

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(program)

    run(test, clients=3)


def test_body_exception_propagates_and_stops_the_member() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        with pytest.raises(ZeroDivisionError):
            async with single_member():
                _ = 1 // 0
        async with single_member():  # the first member released its resources
            pass

    run(test)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ({"dta_dir": "x"}, "did you mean data-dir"),
        ({"election_timeout": 10}, "at least as 5 times"),
        ({"initial_cluster": "n2=http://127.0.0.1:2380"}, "n1"),
        ({"proxy": "on"}, "do not start a member"),
        ({"help": True}, "do not start a member"),
        ({"auto_compaction_mode": "revision"}, "needs auto_compaction_retention"),
        ({"tls": ""}, "tls= would have no effect"),
        ({"tls": "missing", "peers": {"n1": "n1"}}, "missing"),
        ({"peers": {}}, "peers must include"),
        ({"peers": {"n1": "n1", "n2": "n2"}, "listen_peer_urls": []}, "runs alone"),
        ({"initial_cluster": "n1=http://n1:1,n2=http://n2:1", "listen_peer_urls": []}, "runs alone"),
        ({"timeout": 0}, "timeout must be > 0"),
    ],
)
def test_invalid_flags_are_rejected(flags: dict[str, Any], text: str) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        with pytest.raises((ValueError, tercet.MemberStopped), match=text):
            async with single_member(**flags):
                pass

    run(test)


def test_proxy_flag_is_rejected_although_the_directory_has_a_members_data() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with single_member():
            pass
        with pytest.raises(ValueError, match="do not start a member"):  # it would ignore its secret
            async with single_member(proxy="on"):
                pass

    run(test)


# On the real host.


@pytest.fixture
def options(tmp_path: Path) -> Iterator[dict[str, Any]]:
    """Arguments for a member on free ports, with a timeout that allows for a slow disk."""
    with ExitStack() as held:
        client, peer = (f"http://127.0.0.1:{port}" for port in held_ports(2, held))
        yield {
            "data_dir": str(tmp_path / "n1"),
            "initial_cluster": f"n1={peer}",
            "listen_client_urls": client,
            "timeout": 60,
        }


@pytest.mark.costly
async def test_real_member_keeps_its_state_across_restarts(options: dict[str, Any]) -> None:
    for times in (1, 2):
        async with single_member(**options) as db:
            assert await db.call(Counter.add, "ann") == times
            async with tercet.connect(options["listen_client_urls"], timeout=60) as other:
                assert await other.call(Counter.of, "ann") == times


async def test_member_keeps_its_relative_data_directory_after_chdir(
    options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with single_member(**options | {"data_dir": "n1"}) as db:
        monkeypatch.chdir("n1")
        await db._client.call("/etcdserverpb.Maintenance/Defragment", rpc.DefragmentRequest(), bytes)
        assert await db.call(Counter.add, "ann") == 1


@pytest.mark.costly
def test_member_runs_on_asyncio_and_stops_with_its_body(options: dict[str, Any]) -> None:
    async def add() -> None:
        async with single_member(**options) as db, db.lock("l") as held:
            await db.put("count", str(await db.call(Counter.add, "ann", held=held)), held=held)
            with pytest.raises(tercet.MemberStopped, match=r"in use|address already"):
                async with single_member(**options):
                    pass
            raise KeyError(await db.get("count"))

    for count in ("1", "2"):
        with pytest.raises(KeyError, match=count):
            asyncio.run(add())


async def test_second_member_with_the_same_ports_fails_to_start(options: dict[str, Any]) -> None:
    async with single_member(**options):
        with pytest.raises(tercet.MemberStopped, match=r"in use|address already"):
            async with single_member(**options):
                pass


async def test_a_member_with_machines_runs_outside_the_main_thread(options: dict[str, Any]) -> None:
    async def add() -> int:
        async with single_member(**options) as db:
            total: int = await db.call(Counter.add, "ann")
            return total

    assert await trio.to_thread.run_sync(trio.run, add) == 1


async def test_write_whose_fsync_failed_is_never_visible(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the writer nor a watcher in the member's own process sees an entry whose fsync failed."""
    observed: list[object] = []

    def fail(descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    async def watch(db: tercet.Client) -> None:
        async with db.watch("a") as events:
            async for event in events:
                observed.append(event)

    with pytest.raises((BaseExceptionGroup, tercet.TercetError)):
        async with single_member(**options, enable_v2=True) as db, trio.open_nursery() as nursery:
            await db.put("b", "0")
            nursery.start_soon(watch, db)
            await trio.testing.wait_all_tasks_blocked()
            monkeypatch.setattr(os, "fdatasync", fail)
            observed.append(await db.put("a", "1"))
    assert not observed
