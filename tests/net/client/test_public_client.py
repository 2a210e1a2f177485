"""The key-value API of ``Client``, against unmodified members in a simulated world."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.core import rpc_errors
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import GrpcChannel
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.errors import ConnectionLost
from tercet.net.world import CURRENT_WORLD, World
from tercet.sim.cluster import SIGNED_TOKENS

from tests.support.net.client.world import ClusterEnv, with_cluster


def test_results_have_the_string_type_of_the_key() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            revision = await db.put("greeting", "hello")
            assert await db.get("greeting") == "hello"
            assert await db.get(b"greeting") == b"hello"
            assert await db.get("nothing") is None
            entry = await db.entry("greeting")
            assert entry == tercet.KeyValue("greeting", "hello", revision, revision, 1, 0)
            await db.put(b"raw", b"\xff\x00")
            strange = await db.get("raw")
            assert strange is not None
            await db.put("copy", strange)
            assert await db.get(b"copy") == b"\xff\x00"

    with_cluster(test)


def test_prefix_selects_all_keys_that_start_with_it() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for name in ("a/1", "a/2", "b/1"):
                last = await db.put(name, name.upper())
            listing = await db.range(prefix="a/")
            assert listing.as_dict() == {"a/1": "A/1", "a/2": "A/2"}
            assert (listing.revision, listing.more) == (last, False)
            assert [row.key for row in await db.range(prefix="")] == ["a/1", "a/2", "b/1"]
            assert await db.delete(prefix="a/") == 2
            assert len(await db.range(prefix=b"", limit=5)) == 1
            assert len(await db.range(prefix="", revision=last)) == 3

    with_cluster(test)


def test_watch_since_a_listing_has_no_gap_and_no_duplicate() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.put("jobs/1", "old")
            listing = await db.range(prefix="jobs/")
            await db.put("jobs/1", "new")
            await db.delete("jobs/1")
            await db.put("jobs/2", "")
            seen = []
            async for event in db.watch(prefix="jobs/", since=listing.revision):
                seen.append((event.key, event.value, event.created))
                if len(seen) == 3:
                    break
            assert seen == [("jobs/1", "new", False), ("jobs/1", None, False), ("jobs/2", "", True)]

    with_cluster(test)


def test_abandoned_watch_is_cancelled_at_the_next_change() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            async for _ in db.watch("k", since=await db.put("k", "1") - 1):
                break
            current = db._client.connector.latest
            assert current is not None and not current.idle
            await db.put("k", "2")
            await setting.sim.sleep(0.1)
            assert current.idle

    with_cluster(test)


def test_put_with_if_revision_fails_on_a_stale_revision() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            first = await db.put("k", "1", if_revision=0)
            with pytest.raises(tercet.Conflict, match="'k' is not at revision 0"):
                await db.put("k", "2", if_revision=0)
            second = await db.put("k", "2", if_revision=first)
            assert second > first
            assert await db.get("k") == "2"

    with_cluster(test)


def test_applied_conditional_put_is_never_reported_as_a_conflict() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        response_links = sim.network.links(["n1"], ["app"])

        async def drop_response(_: World) -> None:
            await sim.sleep(1.0)
            sim.network.reset_between(sim.host("app"), sim.host("n1"))
            for link in response_links:
                link.cut -= 1

        async with setting.connect() as db:
            await db.get("a")
            for link in response_links:
                link.cut += 1
            sim.start("nurse", drop_response)
            with pytest.raises(tercet.OutcomeUnknown):
                await db.put("a", "mine", if_revision=0, idempotent=True)
            assert await db.get("a") == "mine"

    with_cluster(test)


@pytest.mark.costly
def test_optimistic_transaction_retries_on_conflict() -> None:
    async def test(setting: ClusterEnv) -> None:
        runs = 0

        async def add(txn: tercet.Transaction) -> int:
            nonlocal runs
            runs += 1
            total = int(await txn.get("total") or "0") + 1
            txn.put("total", str(total))
            assert await txn.get("total") == str(total)
            return total

        async def program(db: tercet.Client) -> None:
            for _ in range(20):
                await db.transaction(add)

        hosts = ("a", "b", "c")
        for host in hosts:
            setting.start(host, program)
        await setting.wait_exited(*hosts)
        async with setting.connect() as db:
            assert await db.get("total") == "60"
        assert runs > 60

    with_cluster(test)


async def _enable_auth(setting: ClusterEnv) -> None:
    """Create the user root and enable authentication."""
    client = open_client(setting.sim.world_for("app"), setting.cluster.endpoints)
    async with client:
        for method, request, response_type in (
            ("UserAdd", rpc.AuthUserAddRequest(name="root", password="secret"), rpc.AuthUserAddResponse),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"),
             rpc.AuthUserGrantRoleResponse),
            ("AuthEnable", rpc.AuthEnableRequest(), rpc.AuthEnableResponse),
        ):  # fmt: skip
            await client.call(f"/etcdserverpb.Auth/{method}", request, response_type.FromString)


def test_client_with_credentials_works_with_auth_on_and_off() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(user="root", password="secret") as db:
            await db.put("a", "1")
        await _enable_auth(setting)
        async with setting.connect(user="root", password="secret") as db, db.lock("l", ttl=2):
            await setting.sim.sleep(5)
            assert await db.get("a") == "1"
        with pytest.raises(tercet.Rejected, match="invalid user ID or password"):
            async with setting.connect(user="root", password="wrong"):
                pass
        async with setting.connect() as db:
            with pytest.raises(tercet.Rejected, match="user name is empty"):
                await db.get("a")

    with_cluster(test)


@pytest.mark.costly
def test_locks_watches_and_reads_survive_token_expiry() -> None:
    async def test(setting: ClusterEnv) -> None:
        await _enable_auth(setting)
        sim, seen = setting.sim, list[str | None]()

        async def read(db: tercet.Client, after: float) -> None:
            await sim.sleep(after)
            seen.append(await db.get("a"))

        root = partial(setting.connect, user="root", password="secret")
        async with root() as db, db.lock("l", ttl=9) as held, root() as other, other.watch("a") as changes:
            await db.put("a", "1", held=held)
            assert (await anext(changes)).value == "1"
            await sim.sleep(20)
            async with trio.open_nursery() as nursery:
                for number in range(40):
                    nursery.start_soon(read, db, number * 0.002)
            assert seen == ["1"] * 40
            sim.network.reset_between(sim.host("app"), sim.host("n1"))
            await db.put("a", "2", held=held, idempotent=True)
            assert (await anext(changes)).value == "2"

    with_cluster(test, options={"auth_token_ttl": 1.0})


async def _add_user(setting: ClusterEnv, name: str) -> None:
    """Add a user, which invalidates all existing JWTs."""
    async with open_client(setting.sim.world_for("app"), setting.cluster.endpoints) as client:
        client.metadata = (("token", await _token_of_root(client)),)
        request = rpc.AuthUserAddRequest(name=name, password="x")
        await client.call("/etcdserverpb.Auth/UserAdd", request, rpc.AuthUserAddResponse.FromString)


async def _token_of_root(client: RpcClient) -> str:
    request = rpc.AuthenticateRequest(name="root", password="secret")
    read = rpc.AuthenticateResponse.FromString
    return str((await client.call("/etcdserverpb.Auth/Authenticate", request, read)).token)


@pytest.mark.costly
@pytest.mark.parametrize("options", [{}, {"auth_token": SIGNED_TOKENS}], ids=["simple", "signed"])
def test_watch_resumes_after_the_auth_revision_changes(options: dict[str, str]) -> None:
    async def test(setting: ClusterEnv) -> None:
        await _enable_auth(setting)
        sim, root = setting.sim, partial(setting.connect, user="root", password="secret")
        async with root() as db, root() as other, other.watch("a") as changes:
            for name in ("ann", "ben", "cat"):
                await _add_user(setting, name)
                sim.network.reset_between(sim.host("app"), sim.host("n1"))
                await db.put("a", name, idempotent=True)
                assert (await anext(changes)).value == name

    with_cluster(test, options=options)


def test_client_logs_in_when_auth_is_enabled_after_it_connects() -> None:
    async def test(setting: ClusterEnv) -> None:
        root = partial(setting.connect, user="root", password="secret")
        async with root() as db, db.lock("l", ttl=2) as held, root() as other, other.watch("a") as changes:
            await db.put("a", "1", held=held)
            assert (await anext(changes)).value == "1"
            await _enable_auth(setting)
            await db.put("a", "2", held=held)
            assert (await anext(changes)).value == "2"
            await setting.sim.sleep(5)
            await db.put("a", "3", held=held)
            assert (await anext(changes)).value == "3"

    with_cluster(test)


def test_client_reads_its_credentials_from_the_environment() -> None:
    async def test(setting: ClusterEnv) -> None:
        await _enable_auth(setting)
        environment = setting.sim.environment
        for user, password in (("root:secret", ""), ("root", "secret")):
            environment.update(ETCDCTL_USER=user, ETCDCTL_PASSWORD=password)
            async with setting.connect() as db:
                await db.put("a", user)
        with pytest.raises(tercet.Rejected, match="authentication failed"):
            async with setting.connect(password="wrong") as db:  # an argument overrides its variable
                await db.get("a")

    with_cluster(test)


def test_errors_state_the_cause_and_the_next_step() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with tercet.connect("nowhere:2379", timeout=1) as db:
            with pytest.raises(
                tercet.Unreachable, match=r"timed out connecting to nowhere:2379 \(.+\); check"
            ):
                await db.get("a")
        async with setting.connect() as db:
            await db.put("a", "1")
            for member in ("n2", "n3"):
                setting.sim.crash(member)
            with pytest.raises(tercet.OutcomeUnknown, match="Put timed out; the member has no leader"):
                await db.put("a", "2")
            with pytest.raises(TypeError, match="expected str or bytes, got 3; serialize it first"):
                await db.put("a", 3)  # type: ignore[arg-type]
            with pytest.raises(TypeError, match="pass either a key or prefix="):
                await db.range()

    with_cluster(test, members=3)


def test_client_used_outside_async_with_raises() -> None:
    async def test(setting: ClusterEnv) -> None:
        db = setting.connect()
        with pytest.raises(RuntimeError, match="async with tercet"):
            await db.put("a", "b")

    with_cluster(test)


@pytest.mark.parametrize("how", ["enter", "iterate", "views"])
def test_opening_a_watch_times_out_and_names_the_cause(how: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with tercet.connect("n1:1", timeout=1) as db:
            with trio.fail_after(2), pytest.raises(tercet.Unreachable, match=r"n1:1 \(.*refused"):
                if how == "enter":
                    await db.watch("a").__aenter__()
                await anext(db.watch("a") if how == "iterate" else db.views(prefix="a"))

    with_cluster(test)


def test_write_to_a_member_that_never_responds_fails_definitely() -> None:
    async def test(setting: ClusterEnv) -> None:
        listener = await CURRENT_WORLD.get().net.listen("0.0.0.0", 7000)  # the kernel accepts connections
        async with tercet.connect("app:7000", timeout=1) as db:
            with pytest.raises(tercet.Unreachable, match="no response"):
                await db.put("a", "1")
        async with tercet.connect(["app:7000", *setting.cluster.endpoints]) as db:
            await db.put("a", "1")
        listener.close()

    with_cluster(test)


def test_key_with_a_ttl_expires_unless_it_is_overwritten() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for key in "abc":
                await db.put(key, "", ttl=3)
            await db.put("b", "")
            await setting.sim.sleep(2)
            await db.put("c", "", ttl=3)
            assert len(await db.range(prefix="")) == 3
            await setting.sim.sleep(2)
            assert list((await db.range(prefix="")).as_dict()) == ["b", "c"]

    with_cluster(test)


@pytest.mark.costly
def test_concurrent_first_reads_of_a_transaction_use_one_revision() -> None:
    async def test(setting: ClusterEnv) -> None:
        async def read(txn: tercet.Transaction, key: str, delay: float, seen: set[str | None]) -> None:
            await setting.sim.sleep(delay)
            seen.add(await txn.get(key))

        async def read_all(txn: tercet.Transaction) -> set[str | None]:
            seen: set[str | None] = set()
            async with trio.open_nursery() as nursery:
                for number, key in enumerate(keys):
                    nursery.start_soon(read, txn, key, number * 0.0001, seen)
            return seen

        async def write(other: tercet.Client) -> None:
            for number in range(1000):
                await other.txn(then=[tercet.Key(key).put(str(number)) for key in keys])

        keys = "abcdefgh"
        setting.start("writer", write)
        async with setting.connect() as db:
            await anext(db.watch("a"))
            assert [len(await db.transaction(read_all)) for _ in range(30)] == [1] * 30

    with_cluster(test)


def test_transaction_is_not_retried_after_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [error for error in vars(rpc_errors).values() if isinstance(error, rpc_errors.RpcUnknown)]
    assert rpc_errors.TIMEOUT in errors
    unary = GrpcChannel.unary
    pending_errors: list[Exception] = []

    async def fail_after_commit(channel: GrpcChannel, path: str, *arguments: Any) -> bytes:
        response = await unary(channel, path, *arguments)
        if path.endswith("/Txn") and pending_errors:
            raise pending_errors.pop()
        return response

    async def increment(txn: tercet.Transaction) -> None:
        txn.put("count", str(int(await txn.get("count") or "0") + 1))

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for count, error in enumerate([ConnectionLost("reset"), *(error.fresh() for error in errors)], 1):
                pending_errors.append(error)
                with pytest.raises(tercet.OutcomeUnknown):
                    await db.transaction(increment)
                assert await db.get("count") == str(count)

    monkeypatch.setattr(GrpcChannel, "unary", fail_after_commit)
    with_cluster(test)


def test_txn_with_only_conditions_is_linearizable() -> None:
    """A member treats a txn without operations as serializable, as etcd does."""

    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        follower = next(name for name in setting.cluster.names if name != setting.cluster.leader())
        others = [name for name in setting.cluster.names if name != follower]
        is_missing = [tercet.Key("key").missing]
        async with (
            tercet.connect(setting.cluster.client_url(follower), timeout=1) as stale,
            tercet.connect(map(setting.cluster.client_url, others)) as db,
        ):
            result = await stale.txn(when=is_missing)
            assert result.succeeded and result.results == ()
            for name in others:
                sim.pause(name)
            with pytest.raises(tercet.TercetError):
                await stale.txn(when=is_missing)
            for name in others:
                sim.resume(name)
            await db.put("key", "", idempotent=True)
            result = await db.txn(when=is_missing)
            assert not result.succeeded and result.results == ()

    with_cluster(test, members=3)
