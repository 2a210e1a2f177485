"""Authenticate and authorize the calls that one member receives.

While auth is disabled, every caller is anonymous, and only etcd 3.4's behavior rejects an invalid token. Hot
paths check ``needs_check`` first. While auth is enabled, a call's token or client certificate is resolved to
an identity. A read is authorized atomically with its execution. A write is wrapped with the identity, and
every member authorizes it again when it applies the entry (``core.auth``).

If the member has not yet applied the entry that issued a token, it first waits for a read index. A token that
is still unknown after that is invalid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Protocol, TypeAlias

import trio

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_admin, check_keys, check_user, require_keys, require_leases
from tercet.core.auth.commands import AS_USER, wrap
from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import ANONYMOUS, READ, Identity
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.rpc_errors import RpcError, RpcRejected, Status

from ..compatibility import Behavior
from ..world import Clock
from .tokens import SWEEP_SECONDS, TokenProvider

__all__ = ["AuthNode", "Authenticator", "Call", "Credentials", "as_maintenance_error", "credentials"]

Done: TypeAlias = Callable[[Any], None]
Check: TypeAlias = Callable[[AuthStore, Identity], "RpcError | None"]


class Call(Protocol):
    """The part of a unary call that the authenticator uses."""

    @property
    def metadata(self) -> Mapping[str, str]: ...

    @property
    def deadline(self) -> float | None: ...

    def fail(self, code: int, message: str) -> None: ...


class AuthNode(Protocol):
    """The part of ``net.node.node.Node`` that the authenticator uses."""

    machine: Machine

    @property
    def applied_index(self) -> int: ...

    def propose(self, kind: int, payload: bytes, done: Done, deadline: float | None = None) -> None: ...

    def read_index(self, done: Callable[[RpcError | None], None], deadline: float | None = None) -> None: ...


class Credentials(dict[str, str]):
    """A client's metadata and certificate common name, for calls made on its behalf."""

    client_common_name: str = ""


def credentials(call: Any) -> Credentials:
    """Return the credentials of a call."""
    found = Credentials(call.metadata)
    found.client_common_name = getattr(call, "client_common_name", "")
    return found


def as_maintenance_error(error: RpcError) -> RpcError:
    """Convert an error to the form of etcd 3.4's Maintenance service: UNKNOWN, with the prefix ``auth:``."""
    return RpcRejected(Status.UNKNOWN, error.message.replace("etcdserver: ", "auth: ", 1))


class Authenticator:
    """One member's authenticator. With ``client_cert_auth``, the certificate identifies a caller without a
    token.
    """

    def __init__(
        self,
        member: AuthNode,
        tokens: TokenProvider,
        clock: Clock,
        behavior: Behavior,
        *,
        client_cert_auth: bool,
    ) -> None:
        self._member = member
        self._tokens = tokens
        self._clock = clock
        self.behavior = behavior
        self._client_cert_auth = client_cert_auth

    @property
    def auth_enabled(self) -> bool:
        """Whether auth is enabled."""
        return self._member.machine.auth.enabled

    def needs_check(self, call: Any) -> bool:
        """Return whether the call needs a check: auth is enabled, or the call has a token."""
        metadata = call.metadata
        return self._member.machine.auth.enabled or "token" in metadata or "authorization" in metadata

    @property
    def permissions_version(self) -> int:
        """A value that changes whenever permissions may have changed; 0 while auth is disabled."""
        return self._member.machine.auth.active_revision

    async def run(self) -> None:
        """Remove expired tokens periodically until canceled."""
        while True:
            await self._clock.sleep(SWEEP_SECONDS)
            self._tokens.sweep()

    # ---- authentication

    def identify(self, call: Call, then: Callable[[Identity], None]) -> None:
        """Call ``then`` with the caller's identity (``ANONYMOUS`` if anonymous), or fail the call.

        This happens synchronously unless the token is newer than this member's applied index.
        """
        self._find(call, call.deadline, then, partial(_fail, call))

    async def identity(self, call: Any) -> Identity:
        """Return the caller's identity; the async form of ``identify``. Raises ``RpcError``."""
        found: list[Identity] = []
        failed: list[RpcError] = []
        finished = trio.Event()

        def identified(user: Identity) -> None:
            found.append(user)
            finished.set()

        def rejected(error: RpcError) -> None:
            failed.append(error)
            finished.set()

        self._find(call, None, identified, rejected)
        await finished.wait()
        if failed:
            raise failed[0].with_traceback(None)
        return found[0]

    def _find(
        self,
        call: Any,
        deadline: float | None,
        then: Callable[[Identity], None],
        reject: Callable[[RpcError], None],
    ) -> None:
        auth = self._member.machine.auth
        token = _token_of(call.metadata)
        if token is None:
            certified = auth.enabled and self._client_cert_auth
            name = getattr(call, "client_common_name", "") if certified else ""
            then(Identity(name, auth.revision) if name else ANONYMOUS)
        elif self._tokens.index_of(token) > self._member.applied_index:
            self._member.read_index(partial(self._after_read_index, token, then, reject), deadline)
        else:
            self._resolve(token, then, reject)

    def _after_read_index(
        self,
        token: str,
        then: Callable[[Identity], None],
        reject: Callable[[RpcError], None],
        error: RpcError | None,
    ) -> None:
        if error is not None:
            reject(error)
        else:
            self._resolve(token, then, reject)

    def _resolve(
        self, token: str, then: Callable[[Identity], None], reject: Callable[[RpcError], None]
    ) -> None:
        user = self._tokens.look_up(token)
        if not self.auth_enabled and (user is not None or self.behavior.ignores_unneeded_token):
            then(ANONYMOUS)
        elif user is None:
            reject(rpc_errors.INVALID_AUTH_TOKEN)
        else:
            then(user)

    # ---- authorization

    def propose(self, call: Call, kind: int, payload: bytes, done: Done) -> None:
        """Propose a command on behalf of the caller."""
        if self.needs_check(call):
            self.identify(call, partial(self._propose_for, call, kind, payload, done))
        else:
            self._member.propose(kind, payload, done, call.deadline)

    def _propose_for(self, call: Call, kind: int, payload: bytes, done: Done, user: Identity) -> None:
        if user.revision:
            kind, payload = AS_USER, wrap(user, kind, payload)
        self._member.propose(kind, payload, done, call.deadline)

    def check(self, call: Call, check: Check, then: Callable[[], None], *, plain: bool = False) -> None:
        """Call ``then`` if ``check`` permits the caller; otherwise fail the call.

        No entry is applied between ``check`` and ``then``. With ``plain``, errors have the form of the
        Maintenance service.
        """
        reject = partial(_fail_maintenance if plain else _fail, call)
        self._find(call, call.deadline, partial(self._checked, check, then, reject), reject)

    def _checked(
        self, check: Check, then: Callable[[], None], reject: Callable[[RpcError], None], user: Identity
    ) -> None:
        error = check(self._member.machine.auth, user)
        if error is not None:
            reject(error)
        else:
            then()

    def require_admin(self, call: Call, then: Callable[[], None], *, plain: bool = False) -> None:
        """Like ``check``, requiring the root role."""
        self.check(call, check_admin, then, plain=plain)

    def require_user(self, call: Call, then: Callable[[], None], *, plain: bool = False) -> None:
        """Like ``check``, requiring an authenticated user."""
        self.check(call, check_user, then, plain=plain)

    async def require_admin_stream(self, call: Any, *, plain: bool = False) -> None:
        """The async form of ``require_admin``. Raises ``RpcError``."""
        if not self.needs_check(call):
            return
        try:
            error = check_admin(self._member.machine.auth, await self.identity(call))
        except RpcError as problem:
            error = problem
        if error is not None:
            raise (as_maintenance_error(error) if plain else error).with_traceback(None)

    def require_renewal(self, user: Identity, lease_id: int) -> Steps[None]:
        """Raise ``RpcError`` unless the user may write every key of the lease, by this member's state."""
        machine = self._member.machine
        if error := check_user(machine.auth, user):
            raise error.with_traceback(None)
        if machine.auth.enabled:
            yield from require_leases(
                machine.auth, self._at_current_revision(user), (lease_id,), machine.lessor
            )

    def require_read(self, user: Identity, keys: Iterable[bytes]) -> Steps[None]:
        """Like ``check_read`` for many keys, but raise the error."""
        return require_keys(self._member.machine.auth, self._at_current_revision(user), keys, READ)

    def check_read(self, user: Identity, key: bytes, range_end: bytes) -> RpcError | None:
        """Return an error unless the user may read the range now, regardless of the token's auth revision."""
        return check_keys(self._member.machine.auth, self._at_current_revision(user), key, range_end, READ)

    def _at_current_revision(self, user: Identity) -> Identity:
        """Return the same user at the current auth revision, because streams outlive revisions."""
        return Identity(user.name, self._member.machine.auth.revision if user.name else 0)


def _token_of(metadata: Mapping[str, str]) -> str | None:
    """Return the token without any ``Bearer`` prefix (RFC 6750), or None."""
    token = metadata.get("token")
    if token is None:
        token = metadata.get("authorization")
    return token[7:].lstrip() if token is not None and token[:7].lower() == "bearer " else token


def _fail(call: Call, error: RpcError) -> None:
    call.fail(error.code, error.message)


def _fail_maintenance(call: Call, error: RpcError) -> None:
    _fail(call, as_maintenance_error(error))
