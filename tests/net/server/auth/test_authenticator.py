"""The authenticator resolves each kind of credentials, and notices each change of the permissions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_admin, check_user
from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import ANONYMOUS, Identity
from tercet.core.rpc_errors import RpcError
from tercet.net.common.compatibility import behavior_of
from tercet.net.common.tasks import in_background
from tercet.net.server.auth.authenticator import Authenticator, Credentials, Permission, display_name
from tercet.net.server.auth.tokens import SWEEP_SECONDS, open_tokens
from tercet.net.telemetry.request_record import RequestRecord
from tercet.net.world import World

from tests.support.net.idle_replica import idle_replica
from tests.support.simulated_host import run_in_world

_TTL = 10


class Bench:
    """The authenticator of a replica with the users root and alice. Auth is enabled."""

    def __init__(self, world: World, kind: str, version: str, trusts_names: bool) -> None:
        self.clock = world.clock
        self.replica = idle_replica(world)
        self.tokens = open_tokens(world, lambda: self.auth, kind, _TTL)
        self.rejected: list[Credentials] = []
        self.authenticator = Authenticator(
            self.replica, self.tokens, world.clock, behavior_of(version),
            client_cert_auth=trusts_names, on_invalid_token=self.rejected.append,
        )  # fmt: skip
        for name in ("root", "alice"):
            self.auth.add_user(name, b"hash", no_password=False)
        self.auth.grant_role("root", "root")
        self.auth.enable()

    @property
    def auth(self) -> AuthStore:
        return self.replica.machine.auth

    def log_in(self, name: str, index: int = 0) -> str:
        secret, digest = self.tokens.generate_secret()
        self.auth.authenticate(name, self.auth.revision, digest, index)
        return self.tokens.issue(secret, str(index), name, self.auth.revision)

    def notify(self) -> None:
        for listener in self.replica.on_applied:
            listener()


def with_bench(
    test: Callable[[Bench], Awaitable[None]], kind: str = "simple", version: str = "3.7.5",
    *, trusts_names: bool = True,
) -> None:  # fmt: skip
    run_in_world(lambda world: test(Bench(world, kind, version, trusts_names)))


def call_with(token: str | None = None, common_name: str = "") -> RequestRecord:
    return RequestRecord("/path", b"", {} if token is None else {"token": token}, common_name, "host:1", 0.0)


@pytest.mark.parametrize("trusts_names", [True, False])
@pytest.mark.parametrize(("token", "common_name", "user", "is_known", "shown"), [
    (None, "", "", False, ""),
    (None, "alice", "alice", True, "alice"),
    (None, "mallory", "mallory", False, "mallory"),
    ("valid", "", "alice", True, "alice"),
    ("valid", "root", "alice", True, "alice"),
    ("wrong.0", "root", None, False, "root"),  # the certificate does not replace an invalid token
    ("malformed", "root", None, False, "root"),
    ("", "root", None, False, "root"),
])  # fmt: skip
def test_token_or_else_a_trusted_certificate_identifies_the_caller(
    token: str | None, common_name: str, user: str | None, is_known: bool, shown: str, trusts_names: bool
) -> None:
    async def test(bench: Bench) -> None:
        authenticator = bench.authenticator
        call = call_with(bench.log_in("alice") if token == "valid" else token, common_name)
        counts = token is not None or trusts_names
        if user is None:
            with pytest.raises(RpcError, match="invalid auth token"):
                authenticator.identify(call)
        else:
            expected = Identity(user, bench.auth.revision) if user and counts else ANONYMOUS
            assert authenticator.identify(call) == expected
        assert bench.rejected == ([call] if user is None else [])
        assert call.user == ("alice" if token == "valid" else "")
        assert authenticator.is_known(call.metadata, common_name) == (is_known and counts)
        assert display_name(bench.tokens, call.metadata, common_name) == shown
        bench.auth.disable()
        assert authenticator.identify(call) == ANONYMOUS
        assert authenticator.is_known(call.metadata, common_name)

    with_bench(test, trusts_names=trusts_names)


def test_member_without_a_token_type_rejects_a_token_of_another_member() -> None:
    async def test(bench: Bench) -> None:
        with pytest.raises(RpcError, match="invalid auth token"):
            bench.authenticator.identify(call_with(bench.log_in("alice")))

    with_bench(test, kind="")


def test_unknown_token_type_is_rejected() -> None:
    async def test(world: World) -> None:
        with pytest.raises(ValueError, match="paseto"):
            open_tokens(world, AuthStore, "paseto", _TTL)

    run_in_world(test)


def test_etcd_3_4_accepts_a_valid_signed_token_while_auth_is_disabled() -> None:
    async def test(world: World) -> None:
        world.disk.write_atomic("/key", b"k" * 32)
        bench = Bench(world, "jwt,sign-method=HS256,priv-key=/key", "3.4.35", trusts_names=True)
        call = call_with(bench.log_in("alice"))
        assert not bench.authenticator.token_is_ahead(call)
        bench.auth.disable()
        assert bench.authenticator.identify(call) == ANONYMOUS

    run_in_world(test)


def test_only_a_token_of_an_entry_that_is_not_applied_is_ahead() -> None:
    async def test(bench: Bench) -> None:
        applied = bench.replica.applied_index
        tokens = (None, "malformed", f"secret.{applied}", f"secret.{applied + 1}")
        assert [bench.authenticator.token_is_ahead(call_with(token)) for token in tokens] == [0, 0, 0, 1]

    with_bench(test)


def test_idle_token_is_forgotten_also_after_auth_was_disabled() -> None:
    async def test(bench: Bench) -> None:
        async with in_background(bench.authenticator.run):
            for _ in range(2):
                metadata = {"token": bench.log_in("alice")}
                await bench.clock.sleep(_TTL - SWEEP_SECONDS / 2)
                assert display_name(bench.tokens, metadata, "") == "alice"  # this does not extend its life
                await bench.clock.sleep(3 * SWEEP_SECONDS)
                assert display_name(bench.tokens, metadata, "") == ""
                for change in (bench.auth.disable, bench.auth.enable):
                    change()
                    bench.notify()
                    await bench.clock.sleep(2 * SWEEP_SECONDS)

    with_bench(test)


@pytest.mark.parametrize("is_stream", [True, False])
def test_only_a_stream_outlives_its_token(is_stream: bool) -> None:
    async def test(bench: Bench) -> None:
        permission = Permission(bench.authenticator, call_with(bench.log_in("alice")), is_stream=is_stream)
        assert permission.user == ANONYMOUS
        await permission.require(check_user)
        await bench.clock.sleep(2 * _TTL)
        permission.recheck()  # no permission has changed
        bench.auth.add_role("new")
        if is_stream:
            permission.recheck()
            assert permission.user == Identity("alice", bench.auth.revision)
        else:
            with pytest.raises(RpcError, match="invalid auth token"):
                permission.recheck()

    with_bench(test)


def test_call_without_a_requirement_needs_no_valid_token() -> None:
    async def test(bench: Bench) -> None:
        Permission(bench.authenticator, call_with("wrong.0")).recheck()
        assert not bench.rejected

    with_bench(test)


@pytest.mark.parametrize("cause", ["entry", "snapshot"])
@pytest.mark.parametrize("checks", [(check_admin, check_user), (check_user, check_admin)])
def test_monitor_fails_when_any_requirement_is_lost(cause: str, checks: tuple[Callable, ...]) -> None:
    async def test(bench: Bench) -> None:
        errors: list[RpcError] = []

        async def monitor() -> None:
            with pytest.raises(RpcError) as caught:
                await permission.monitor()
            errors.append(caught.value)

        bench.auth.grant_role("alice", "root")
        permission = Permission(bench.authenticator, call_with(common_name="alice"), is_stream=True)
        for check in checks:
            await permission.require(check)
        async with in_background(monitor):
            for change in (
                partial(bench.auth.add_role, "new"),
                partial(bench.auth.revoke_role, "alice", "root"),
            ):
                await bench.clock.sleep(1)
                assert not errors
                change()
                if cause == "entry":
                    bench.notify()
                else:
                    for listener in bench.replica.on_installed:
                        listener(None)
            await bench.clock.sleep(1)
        assert errors == [rpc_errors.PERMISSION_DENIED]

    with_bench(test)
