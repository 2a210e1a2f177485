"""Authenticate the calls that one member receives, and track what they may do.

While auth is disabled, every caller is anonymous, and only etcd 3.4's behavior rejects an invalid token.
While auth is enabled, a call's token or client certificate is resolved to an identity. A read is authorized
in the step that fixes its revision. A write is wrapped with the identity, and every member authorizes it when
it applies the entry (``core.auth``).

If the member has not yet applied the entry that issued a token, it first waits for a read index. A token that
is still unknown after that is invalid.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol, TypeAlias

from tercet.core import rpc_errors
from tercet.core.auth.commands import AS_USER, wrap
from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import ANONYMOUS, Identity
from tercet.core.rpc_errors import RpcError

from ...common.compatibility import Behavior
from ...common.wakeup import WaitList
from ...replica.future import wait_for
from ...replica.replica import Replica
from ...telemetry.request_record import RequestRecord
from ...world import Clock
from .tokens import SWEEP_SECONDS, TokenProvider

#: Returns the error for a user who lacks a permission, else None (``core.auth.authorize``).
Check: TypeAlias = Callable[[AuthStore, Identity], "RpcError | None"]
_BEARER: Final = "bearer "
_BEARER_LENGTH: Final = len(_BEARER)


class Credentials(Protocol):
    """The part of a call that identifies its caller."""

    @property
    def metadata(self) -> Mapping[str, str]: ...

    @property
    def client_common_name(self) -> str: ...


class Authenticator:
    """Resolves the credentials of one member's calls to users."""

    def __init__(
        self,
        replica: Replica,
        tokens: TokenProvider,
        clock: Clock,
        behavior: Behavior,
        *,
        client_cert_auth: bool,
        on_invalid_token: Callable[[Credentials], None],
    ) -> None:
        """Subscribe to the replica, to notice changes of the permissions.

        Args:
            client_cert_auth: Whether the certificate identifies a caller without a token.
            on_invalid_token: Called with a call whose token is rejected.
        """
        self.behavior = behavior
        self._on_invalid_token = on_invalid_token
        self._replica = replica
        self._tokens = tokens
        self._clock = clock
        self._client_cert_auth = client_cert_auth
        self._changed = WaitList()
        #: By user: its password's hash, and the auth revision at which this member has first noticed that.
        self._passwords: dict[str, tuple[bytes, int]] = {}
        self._last_version = self.permissions_version
        replica.on_applied.append(self._on_applied)
        replica.on_installed.append(lambda _: self._on_applied())

    @property
    def auth(self) -> AuthStore:
        """The users and roles, as far as this member has applied the log."""
        return self._replica.machine.auth

    @property
    def permissions_version(self) -> int:
        """A value that changes whenever permissions may have changed; 0 while auth is disabled."""
        return self._replica.machine.auth.active_revision

    def _on_applied(self) -> None:
        version = self._replica.machine.auth.active_revision
        if version != self._last_version:
            self._last_version = version
            self._changed.wake()

    async def wait_for_change(self, version: int) -> None:
        """Wait until ``permissions_version`` differs from ``version``."""
        while self.permissions_version == version:
            await self._changed.sleep()

    async def run(self) -> None:
        """Remove expired tokens periodically until canceled."""
        while True:
            await self._clock.sleep(SWEEP_SECONDS)
            self._tokens.sweep()
            while not self._replica.machine.auth.enabled:  # until then, no token is issued
                await self.wait_for_change(self.permissions_version)

    def token_is_ahead(self, call: Credentials) -> bool:
        """Return whether the caller's token names an entry that this member has not applied yet."""
        token = token_of(call.metadata)
        return token is not None and self._tokens.index_of(token) > self._replica.applied_index

    async def authenticate(self, call: Credentials) -> Identity:
        """Like ``identify``, but first wait for a read index if ``token_is_ahead``."""
        if self.token_is_ahead(call):
            await wait_for(self._replica.requests.read_index)
        return self.identify(call)

    def identify(self, call: Credentials) -> Identity:
        """Return the caller's identity by the applied state; ``ANONYMOUS`` while auth is disabled.

        If ``call`` is a ``RequestRecord``, the name of the token's user is stored in it for the logs. It
        could not be looked up later, because the request itself may invalidate the token.

        Raises:
            RpcError: INVALID_AUTH_TOKEN.
        """
        auth = self._replica.machine.auth
        token = token_of(call.metadata)
        if token is None:
            uses_certificates = auth.enabled and self._client_cert_auth
            name = call.client_common_name if uses_certificates else ""
            return Identity(name, auth.revision) if name else ANONYMOUS
        user = self._tokens.look_up(token)
        # etcd 3.4 rejects an invalid token even while auth is disabled.
        is_token_tolerated = user is not None or self.behavior.ignores_unneeded_token
        if not auth.enabled and is_token_tolerated:
            return ANONYMOUS
        if user is None:
            self._on_invalid_token(call)
            raise rpc_errors.INVALID_AUTH_TOKEN.fresh()
        if isinstance(call, RequestRecord):
            call.user = user.name
        return user

    def has_current_password(self, user: Identity) -> bool:
        """Return whether a login is known to be no older than its password. A JWT survives a new one.

        The store does not record when a password was set. So a JWT may have to be renewed once for nothing.
        """
        auth = self.auth
        account = auth.users.get(user.name)
        if account is None:
            return True  # it has no password, and no permission
        password, noticed_at = self._passwords.get(user.name, (None, 0))
        if password != account.password:
            noticed_at = auth.revision
            self._passwords[user.name] = (account.password, noticed_at)
        return user.revision >= noticed_at

    def is_known(self, metadata: Mapping[str, str], common_name: str) -> bool:
        """Return whether auth is disabled, or the applied state accepts these credentials of a request."""
        auth = self._replica.machine.auth
        if not auth.enabled:
            return True
        token = token_of(metadata)
        if token is not None:
            return self._tokens.look_up(token) is not None
        return self._client_cert_auth and common_name in auth.users

    def require(self, user: Identity, check: Check) -> None:
        """Raise the error of ``check``, if there is one."""
        if error := check(self._replica.machine.auth, user):
            raise error.fresh()

    def renew(self, user: Identity, call: Credentials) -> Identity:
        """Return the user of an open stream at the current auth revision. A stream outlives its token.

        Raises:
            RpcError: The stream was opened before auth was enabled, and its token is invalid.
        """
        return Identity(user.name, self.auth.revision) if user.name else self.identify(call)


class Permission:
    """The permissions that one call relies on. A handler must call ``recheck`` after each wait."""

    __slots__ = ("_authenticator", "_call", "_checked_version", "_checks", "_is_stream", "user")

    def __init__(self, authenticator: Authenticator, call: Credentials, *, is_stream: bool = False) -> None:
        #: The caller as of the last check; ``ANONYMOUS`` before the first.
        self.user = ANONYMOUS
        self._authenticator = authenticator
        self._call = call
        self._is_stream = is_stream
        self._checks: tuple[Check, ...] = ()
        self._checked_version = 0

    async def require(self, check: Check) -> None:
        """Authenticate the caller, and require ``check`` from now on. Raises ``RpcError``."""
        self.user = await self._authenticator.authenticate(self._call)
        self._checks += (check,)
        self._check_all()

    def recheck(self) -> None:
        """Raise ``RpcError`` if the caller has lost a required permission since the last check."""
        authenticator = self._authenticator
        if self._checks and self._checked_version != authenticator.permissions_version:
            if self._is_stream:
                self.user = authenticator.renew(self.user, self._call)
            else:  # deleting the user or changing the password invalidates a simple token
                self.user = authenticator.identify(self._call)
            self._check_all()

    async def monitor(self) -> None:
        """Raise ``RpcError`` as soon as the caller loses a required permission. Never returns."""
        while True:
            self.recheck()
            await self._authenticator.wait_for_change(self._authenticator.permissions_version)

    def _check_all(self) -> None:
        for check in self._checks:
            self._authenticator.require(self.user, check)
        self._checked_version = self._authenticator.permissions_version


def as_user(user: Identity, kind: int, payload: bytes) -> tuple[int, bytes]:
    """Return the kind and payload of a command that every member authorizes for ``user``."""
    if not user.revision:  # an anonymous caller
        return kind, payload
    return AS_USER, wrap(user, kind, payload)


def display_name(tokens: TokenProvider, metadata: Mapping[str, str], common_name: str) -> str:
    """Return the user of a request's token, or else ``common_name``.

    Unlike ``Authenticator.identify``, it checks nothing, and does not extend the life of the token.
    """
    token = token_of(metadata)
    if token is None:
        return common_name
    return tokens.owner(token) or common_name


def token_of(metadata: Mapping[str, str]) -> str | None:
    """Return the token without any ``Bearer`` prefix (RFC 6750), or None."""
    token = metadata.get("token")
    if token is None:
        token = metadata.get("authorization")
    if token is not None and token[:_BEARER_LENGTH].lower() == _BEARER:
        return token[_BEARER_LENGTH:].lstrip()
    return token
