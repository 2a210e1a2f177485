"""The table of access for ``serve``, ``call``, ``stream`` and ``served``, which use no RPC of their own.

A user has a subset of four permissions. It lacks the others wholly, or only for the end of their prefix.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import AUTH_OLD_REVISION, RpcRejected, Status
from tercet.net.client.remote.directory import Directory
from tercet.net.config.command_line import parse
from tercet.net.server.services import auth as auth_service
from tercet.net.world import World

from tests.support.e2e.processes import HOST
from tests.support.net.client.remote import (
    FOREVER,
    Broken,
    Script,
    SoldOut,
    Worker,
    background,
    read_all,
    serve_forever,
    sleep,
    until,
)
from tests.support.net.server.auth.callers import Certificates
from tests.support.net.server.auth.rows import method_of
from tests.support.net.server.auth.server import member_flags, simulated_member
from tests.support.simulated_host import run_in_world

#: Each permission: its kind, and its prefix without the class.
PERMISSIONS = {
    "list": ("READ", "tercet/serve"),
    "register": ("WRITE", "tercet/serve"),
    "call": ("WRITE", "remote"),
    "debug": ("READ", "remote"),
}
TOKEN_SECONDS = 20
JWT = f"jwt,sign-method=HS256,priv-key=/keys/jwt,ttl={TOKEN_SECONDS}s"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(autouse=True)
def silent_log() -> Iterator[None]:
    """A log record would read the real time."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@dataclass
class Cluster:
    """A member with authentication, root's client, and the user "reader", whose permissions a test sets."""

    world: World
    certificates: Certificates
    root: tercet.Client

    def connect(self, user: str = "reader", **options: Any) -> tercet.Client:
        return tercet.connect(f"{HOST}:2379", user=user, password=user, world=self.world, **options)

    def connect_with_certificate(self) -> tercet.Client:
        pair = self.certificates.pairs["reader's certificate"]
        assert pair is not None
        files = {"cacert": self.certificates.authority.file, "cert": pair.cert_file, "key": pair.key_file}
        return tercet.connect(f"https://{HOST}:2381", world=self.world, **files)

    async def admin(self, name: str, /, **fields: Any) -> None:
        method = method_of(f"Auth/{name}")
        await self.root._rpc.call(method.path, method.request(**fields), bytes)

    async def allow(self, *names: str, service: str = "Worker", in_part: str = "") -> None:
        """Add permissions. ``in_part`` names one that covers only the start of its prefix."""
        for name in (*names, *in_part.split()):
            kind, prefix = PERMISSIONS[name]
            end = "/~" if name == in_part else "0"
            keys = {"key": f"{prefix}/{service}/".encode(), "range_end": f"{prefix}/{service}{end}".encode()}
            await self.admin("RoleGrantPermission", name=name, perm={"permType": kind, **keys})

    async def revoke(self, name: str) -> None:
        await self.admin("UserRevokeRole", name="reader", role=name)


def with_auth(
    certificates: Certificates,
    test: Callable[[Cluster], Awaitable[None]],
    enable: bool = True,
    tokens: str = "simple",
) -> None:
    flags = ["--name=n1", "--data-dir=/data", f"--advertise-client-urls=http://{HOST}:2379"]
    flags += [f"--auth-token-ttl={TOKEN_SECONDS}", *member_flags(certificates, 2379, 2381)]
    config = parse([*flags, f"--auth-token={tokens}"], {}).config
    files = {**certificates.files, "/keys/jwt": b"k" * 32}

    async def main(world: World) -> None:
        root = tercet.connect(f"{HOST}:2379", user="root", password="root", world=world)
        async with simulated_member(world, config, files), root:
            cluster = Cluster(world, certificates, root)
            for user, roles in (("root", ["root"]), ("reader", PERMISSIONS)):
                await cluster.admin("UserAdd", name=user, password=user)
                for role in roles:
                    await cluster.admin("RoleAdd", name=role)
                    await cluster.admin("UserGrantRole", user=user, role=role)
            if enable:
                await cluster.admin("AuthEnable")
            await test(cluster)

    run_in_world(main)


async def _serve(db: tercet.Client, key: str | None) -> None:
    async with db.serve(Worker(), key):
        await trio.sleep(0.5)


#: Each operation, and the permissions that it needs. Root serves the key "w".
ROWS: dict[str, tuple[Callable[[tercet.Client], Awaitable[object]], set[str]]] = {
    "served": (lambda db: db.served(Worker), {"list"}),
    "call": (lambda db: db.at("w").call(Worker.work, 0), {"list", "call"}),
    "stream": (lambda db: read_all(db, "w", Worker.count, 1), {"list", "call"}),
    "serve without a key": (lambda db: _serve(db, None), {"list", "register"}),
    "serve": (lambda db: _serve(db, "w"), {"list", "register"}),
}


async def check_rows(cluster: Cluster, db: tercet.Client, granted: set[str], rows: Any = ROWS) -> None:
    worker = Worker()
    async with background() as start:
        server = start(serve_forever, cluster.root, worker, "w")
        await trio.sleep(0.2)
        for name in rows:
            run, needs = ROWS[name]
            before = (worker.started, worker.yielded, list(await cluster.root.range(prefix="")))
            outcome = await start(run, db).wait(2)
            if needs <= granted:
                assert not isinstance(outcome, Exception), name
                continue
            assert isinstance(outcome, RpcRejected), (name, outcome)
            assert outcome.code in (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED, Status.INVALID_ARGUMENT)
            assert (worker.started, worker.yielded, list(await cluster.root.range(prefix=""))) == before, name
            assert not server.has_ended


@pytest.mark.parametrize(
    "granted", ["", "list", "list call", "list register", "list debug", "register call debug"]
)
def test_each_operation_needs_exactly_its_permissions(certificates: Certificates, granted: str) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*granted.split())
        await cluster.allow(*PERMISSIONS, service="Worker2")  # those of another class give nothing
        for client in (cluster.connect(), cluster.connect_with_certificate()):
            async with client as db:
                await check_rows(cluster, db, set(granted.split()))

    with_auth(certificates, test)


@pytest.mark.parametrize("partial", ["list", "call"])
def test_permission_for_a_part_of_a_prefix_is_not_enough(certificates: Certificates, partial: str) -> None:
    async def test(cluster: Cluster) -> None:
        others = set(PERMISSIONS) - {partial}
        await cluster.allow(*sorted(others), in_part=partial)
        async with cluster.connect() as db:
            await check_rows(cluster, db, others, ["served", "call", "stream"])

    with_auth(certificates, test)


def test_client_without_a_user_can_do_nothing(certificates: Certificates) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        async with cluster.connect("") as db:
            await check_rows(cluster, db, set())

    with_auth(certificates, test)


@pytest.fixture
def stale_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep clients from noticing that they may no longer read the keys, so that only the relay stops them."""
    monkeypatch.setattr(Directory, "_watch", lambda *_: sleep(FOREVER))


@asynccontextmanager
async def open_calls(callee: tercet.Client, caller: tercet.Client) -> AsyncIterator[Worker]:
    """Open a call and a stream. Check that the body's change ends them."""
    worker = Worker()
    async with callee.serve(worker, "w", ttl=600), background() as start:
        jobs = [
            start(caller.at("w").call, Worker.work),
            start(read_all, caller, "w", Worker.count, 2, FOREVER),
        ]
        await until(lambda: worker.running == 2)
        yield worker
        assert [type(await job.wait(2)) for job in jobs] == [tercet.OutcomeUnknown] * 2
        assert (worker.started, worker.running) == (1, 0)


@pytest.mark.usefixtures("stale_directories")
@pytest.mark.parametrize("lost", ["list", "call", "user", "anonymous"])
def test_member_stops_a_caller_that_has_lost_a_permission(certificates: Certificates, lost: str) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        async with (
            cluster.connect("" if lost == "anonymous" else "reader") as db,
            open_calls(cluster.root, db),
        ):
            if lost == "anonymous":
                await cluster.admin("AuthEnable")
            elif lost == "user":
                await cluster.admin("UserDelete", name="reader")
            else:
                await cluster.revoke(lost)
            await trio.sleep(1.5)
            with pytest.raises(tercet.Rejected, match=r"permission on remote/Worker/|authentication failed"):
                await db.at("w").call(Worker.work, 0)

    with_auth(certificates, test, enable=lost != "anonymous")


@pytest.mark.usefixtures("stale_directories")
@pytest.mark.parametrize("lost", ["list", "register"])
def test_member_passes_no_call_to_a_callee_that_has_lost_a_permission(
    certificates: Certificates, lost: str
) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        with pytest.raises(tercet.LeaseLost, match="could not confirm") if lost == "list" else nullcontext():
            async with cluster.connect() as db, open_calls(db, cluster.root):
                await cluster.revoke(lost)
                await trio.sleep(1.5)
                with pytest.raises(tercet.Unavailable, match="read and write permission on tercet/serve/"):
                    await cluster.root.at("w").call(Worker.work, 0)

    with_auth(certificates, test)


@pytest.mark.parametrize("key", ["w", None])
def test_block_ends_if_it_could_no_longer_notice_a_takeover(
    certificates: Certificates, key: str | None
) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        async with cluster.connect() as db, background() as start:
            server = start(serve_forever, db, Worker(), key)
            await trio.sleep(1)
            await cluster.revoke("list")
            assert isinstance(await server.wait(3), tercet.Rejected)
            assert "permission denied" in str(server.outcome)
            assert await cluster.root.served(Worker) == []

    with_auth(certificates, test)


def test_permission_for_one_class_reaches_no_instance_of_another(certificates: Certificates) -> None:
    class Permitted:
        @tercet.remote
        async def work(self) -> str: ...

    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS, service="Permitted")
        worker = Worker()
        async with cluster.root.serve(worker, "w"), cluster.connect(timeout=1) as db, db.lease() as lease:
            # The user may write this row, which names the endpoint and the number of the other instance.
            [row] = await cluster.root.range(prefix="tercet/serve/")
            await db.put(row.key.replace("Worker", "Permitted"), row.value, lease=lease, held=tercet.UNFENCED)
            with trio.fail_after(3), pytest.raises(tercet.Unavailable):
                await db.at("w").call(Permitted.work)
        assert not worker.started

    with_auth(certificates, test)


def test_details_of_an_error_need_read_permission(certificates: Certificates) -> None:
    def check_name(_: object) -> None:
        raise Broken("the secret is 42")

    def form(validator: Any) -> Any:
        async def submit(self: Any, name: Any) -> None: ...

        kind = make_dataclass("Name", [], namespace={"__post_init__": validator})
        submit.__annotations__ = {"name": kind, "return": None}
        return type("Form", (), {"submit": tercet.remote(submit), "Name": kind})

    async def nested() -> None:
        await trio.sleep(2)
        raise SoldOut("the secret is 42")

    async def test(cluster: Cluster) -> None:
        async def reveals(call: Awaitable[object]) -> bool:
            with pytest.raises(tercet.TercetError) as raised:
                await call
            error = raised.value
            has_text = "42" in f"{error} {error.__cause__}"
            assert has_text or (not hasattr(error, "__notes__") and "need read permission" in str(error))
            return has_text

        async def check(may_read: bool) -> None:
            await trio.sleep(1.5)
            assert await reveals(db.at("w").call(Worker.fail, False)) == may_read
            assert await reveals(db.at("w").call(Script.run)) == may_read
            assert await reveals(db.at("w").call(lax.submit, lax.Name())) == may_read
            with pytest.raises(SoldOut, match="tea"):  # the method has chosen to tell this
                await db.at("w").call(Worker.fail, True)

        root = cluster.root
        lax = form(lambda _: None)
        escape = Script(lambda: root.at("nested").call(Script.run))
        services = ("Worker", "Script", "Form")
        async with (
            cluster.connect() as db,
            root.serve(Worker(), "w"),
            root.serve(escape, "w"),
            root.serve(Script(nested), "nested"),
            root.serve(form(check_name)(), "w"),
            background() as start,
        ):
            for service in services:
                await cluster.allow("list", "call", service=service, in_part="debug")
            await check(may_read=False)
            for service in services:
                await cluster.allow("debug", service=service)
            await check(may_read=True)
            running = start(reveals, db.at("w").call(Script.run))
            await trio.sleep(0.2)
            await cluster.revoke("debug")
            assert await running.wait() is False

    with_auth(certificates, test)


def test_both_ends_log_in_again_after_their_tokens_have_expired(certificates: Certificates) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        async with (
            cluster.connect() as db,
            cluster.connect() as callee,
            callee.serve(Worker("w"), "w", ttl=600),
        ):
            assert await db.at("w").call(Worker.whose) == "w"
            for end in ("expiry", "new password"):
                tokens = [db._rpc.metadata, callee._rpc.metadata]
                if end == "new password":  # the callee keeps using its token, which thus never expires
                    await cluster.admin("UserChangePassword", name="reader", password="reader")
                await trio.sleep(2 * TOKEN_SECONDS)
                assert await db.at("w").call(Worker.work, 2 * TOKEN_SECONDS) == "w"
                assert db._rpc.metadata not in tokens
            assert callee._rpc.metadata not in tokens

    with_auth(certificates, test)


@pytest.mark.parametrize("tokens", ["simple", JWT], ids=["simple", "jwt"])
@pytest.mark.parametrize("end", ["caller", "callee"])
def test_old_password_starts_no_further_call(certificates: Certificates, end: str, tokens: str) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        worker = Worker("w")
        async with cluster.connect() as db, background() as start:
            caller, callee = (db, cluster.root) if end == "caller" else (cluster.root, db)
            start(serve_forever, callee, worker, "w")
            running = start(caller.at("w").call, Worker.work, 3)
            await until(lambda: worker.running)
            await cluster.admin("UserChangePassword", name="reader", password="new")
            await trio.sleep(1.5)
            with pytest.raises(tercet.Rejected, match=r"login|authentication failed|no process serves"):
                await caller.at("w").call(Worker.work, 0)
            assert worker.started == 1
            assert await running.wait() == "w"

    with_auth(certificates, test, tokens=tokens)


@pytest.mark.parametrize("tokens", ["simple", JWT], ids=["simple", "jwt"])
def test_calls_continue_while_both_ends_can_log_in_again(certificates: Certificates, tokens: str) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        worker = Worker("w")
        async with cluster.connect() as db, cluster.connect() as callee, callee.serve(worker, "w", ttl=600):
            for second in range(2 * TOKEN_SECONDS):
                if second == 5:
                    await cluster.admin("UserChangePassword", name="reader", password="reader")
                assert await db.at("w").call(Worker.work, 1) == "w"
        assert worker.started == 2 * TOKEN_SECONDS

    with_auth(certificates, test, tokens=tokens)


def test_changes_to_other_users_and_roles_end_no_login(certificates: Certificates) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        worker = Worker("w")
        async with cluster.connect() as db, cluster.connect() as callee, callee.serve(worker, "w", ttl=600):
            await db.at("w").call(Worker.work, 0)
            tokens = (db._rpc.metadata, callee._rpc.metadata)
            await cluster.admin("RoleAdd", name="other")
            await cluster.admin("UserChangePassword", name="root", password="root")
            await trio.sleep(1.5)
            await db.at("w").call(Worker.work, 0)
            assert (db._rpc.metadata, callee._rpc.metadata) == tokens

    with_auth(certificates, test, tokens=JWT)


def test_call_repeats_a_login_that_has_crossed_a_change(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.allow(*PERMISSIONS)
        async with cluster.connect() as db, cluster.root.serve(Worker("w"), "w", ttl=600):
            await db.at("w").call(Worker.work, 0)
            await cluster.admin("UserChangePassword", name="reader", password="reader")
            await trio.sleep(1.5)
            clock = cluster.world.clock
            changes_end_at = clock.monotonic() + 1
            log_in = db._rpc.log_in

            async def log_in_during_changes() -> None:
                if clock.monotonic() < changes_end_at:
                    raise AUTH_OLD_REVISION.fresh()
                await log_in()

            monkeypatch.setattr(db._rpc, "log_in", log_in_during_changes)
            assert await db.at("w").call(Worker.work, 0) == "w"

    with_auth(certificates, test)


def test_login_that_the_member_rejects_for_a_change_is_repeated_at_once(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(cluster: Cluster) -> None:
        propose = auth_service.AuthService._propose_login
        rejections = [AUTH_OLD_REVISION.fresh() for _ in range(auth_service._ATTEMPTS)]

        async def propose_during_changes(*arguments: Any) -> Any:
            if rejections:
                raise rejections.pop()
            return await propose(*arguments)

        async with cluster.connect() as db:
            monkeypatch.setattr(auth_service.AuthService, "_propose_login", propose_during_changes)
            db._rpc.metadata = ()  # as before the first login
            with trio.fail_after(2):
                await db._rpc.renew_token()
            assert not rejections

    with_auth(certificates, test)
