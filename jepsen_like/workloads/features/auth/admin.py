"""The administrator of the auth workloads: manages one user, a few roles and their permissions."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.services import METHODS
from tercet.jepsen_like.workloads.clients.gateway import via_gateway
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.prefix import prefix_end
from tercet.sim.common.objects import ObjectId

from ..base import FeatureClient
from ..kv_model import KvModel
from .model import KINDS, READ, READWRITE, ROOT, WRITE, AuthStatus, Grants, Need, covered

_KEYS: Final = "bcdef"
_SUFFIXES: Final = (b"", b"", b"", b"", b"\0", b"\xff")
_ON_LEASE: Final = "bd"  # keys that are initially attached to the lease
_ROLES_MAX: Final = 4
_ROOT_FRACTION: Final = 0.06
_LEASE_SECONDS: Final = 600
_POLL_SECONDS: Final = 0.2
_POLL_BACKOFF: Final = 1.5
_POLL_SECONDS_MAX: Final = 1.5


class AuthAdmin:
    """Changes one user and a few roles, and keeps a model of their permissions."""

    def __init__(self, feature: FeatureClient) -> None:
        """Choose new names for the user and its keys. ``open`` or ``create_user`` then creates the user."""
        self.feature = feature
        self.rng = feature.rng
        name = feature.name()
        self.keys = KvModel(feature, name)
        self.user = name.replace("/", "-")
        feature.involve(ObjectId.user(self.user))
        self.password = "first"
        #: The metadata of clients whose tokens were issued for the user's previous passwords.
        self.stale_tokens: list[tuple[tuple[str, str], ...]] = []
        self.roles: dict[str, Grants] = {}
        self.user_roles: list[str] = []
        self.lease = 0  # a lease with keys attached
        self.changed_span = self.span()  # granted or revoked last, so responses should change there

    async def step(self) -> None:
        """Make a random change that keeps about half of the user's calls denied."""
        keys = [self.keys.key(letter) for letter in _KEYS]
        allowed_count = sum(self.is_allowed([(kind, key, b"")]) for key in keys for kind in (READ, WRITE))
        grants = (self.grant, self.grant_role, self.add_role)
        revocations = (self.revoke, self.revoke, self.revoke, self.revoke_role, self.delete_role)
        is_mostly_denied = allowed_count < len(keys)  # each key counts twice: for reading and for writing
        if is_mostly_denied:
            await self.rng.choice((self.grant, self.grant_related, *grants))()
        else:
            await self.rng.choice((*grants, *revocations, self.verify))()

    def user_client(self, endpoint: int | None = None) -> RpcClient:
        """Return a gRPC or gateway client that logs in as the user. ``endpoint`` pins it to one member."""
        context = self.feature.context if self.rng.random() < 0.5 else via_gateway(self.feature.context)
        return context.client(endpoint, request_timeout=2.0, login=(self.user, self.password))

    async def change_password(self, password: str) -> None:
        """Change the user's password."""
        await self.call("UserChangePassword", name=self.user, password=password)
        self.password = password

    def is_allowed(self, needs: list[Need]) -> bool:
        """Return whether the user has these permissions."""
        return ROOT in self.user_roles or covered(needs, [self.roles[role] for role in self.user_roles])

    async def call(self, method: str, expected_error: RpcError | None = None, **fields: Any) -> Any:
        """Call the Auth service. The call must succeed, or fail with ``expected_error`` if that is given."""
        path = f"/etcdserverpb.Auth/{method}"
        request = METHODS[path].request(**fields)
        parse_response = METHODS[path].response.FromString
        call = partial(self.feature.client.call, path, request, parse_response)
        if expected_error is None:
            return await self.feature.expect_ok(method, call)
        return await self.feature.expect_error(method, call, expected_error)

    async def status(self) -> AuthStatus:
        """Return the cluster's current state of authentication."""
        response = await self.call("AuthStatus")
        return AuthStatus(response.enabled, response.authRevision)

    async def wait_for_auth(self) -> None:
        """Wait until authentication is enabled or the run stops. Poll with a backoff."""
        stop = self.feature.context.stop
        pause = _POLL_SECONDS
        while not stop.is_set() and not (await self.status()).is_enabled:
            with self.feature.clock.timeout(pause):
                await stop.wait()
            pause = min(pause * _POLL_BACKOFF, _POLL_SECONDS_MAX)

    async def create_user(self) -> None:
        """Create the user with read and write access to its own keys only."""
        await self.call("UserAdd", name=self.user, password=self.password)
        await self.call("RoleAdd", name=self.user)
        permission = {"permType": READWRITE, "key": self.keys.prefix, "range_end": self.keys.end}
        await self.call("RoleGrantPermission", name=self.user, perm=permission)
        await self.call("UserGrantRole", user=self.user, role=self.user)

    async def delete_user(self) -> None:
        """Undo ``create_user``."""
        await self.call("RoleDelete", role=self.user)
        await self.call("UserDelete", name=self.user)

    async def open(self) -> None:
        """Create the user, a role for it with some permissions, a lease, and some keys."""
        await self.call("UserAdd", name=self.user, password=self.password)
        await self.call("UserAdd", rpc_errors.USER_EXISTS, name=self.user, password="second")
        await self.add_role()
        await self.grant_role()
        await self.grant()
        await self.grant_related()
        await self._create_lease_and_keys()

    async def _create_lease_and_keys(self) -> None:
        client = self.feature.client
        expect_ok = self.feature.expect_ok
        self.lease = (await expect_ok("lease", partial(client.lease_grant, _LEASE_SECONDS))).id
        for letter in _KEYS[::2]:
            key = self.keys.key(letter)
            lease = self.lease if letter in _ON_LEASE else 0
            response = await expect_ok("put", partial(client.put, key, b"0", lease=lease), key=key.decode())
            self.keys.put(key, b"0", lease, response.header.revision)

    async def close(self) -> None:
        """Remove the lease, the roles and the user."""
        await self.feature.expect_ok("revoke", partial(self.feature.client.lease_revoke, self.lease))
        for role in list(self.roles):
            await self.delete_role(role)
        await self.call("UserDelete", name=self.user)
        await self.call("UserGet", rpc_errors.USER_NOT_FOUND, name=self.user)

    # -- steps ------------------------------------------------------------------------------------

    def _random_bounds(self, count: int) -> list[bytes]:
        """Return distinct keys in ascending order. Some are the immediate successor of a letter."""
        letters = sorted(self.rng.sample(_KEYS, count))
        return [self.keys.key(letter) + self.rng.choice(_SUFFIXES) for letter in letters]

    def span(self) -> tuple[bytes, bytes]:
        """Return a random key and range end: one key, a bounded range, a prefix, or an unbounded range."""
        start, end = self._random_bounds(2)
        roll = self.rng.randrange(10)
        if roll < 4:
            return start, b""
        if roll < 7:
            return start, end
        if roll < 9:
            return start, prefix_end(start)
        return start, b"\0"

    async def add_role(self) -> None:
        """Add a role without permissions, unless there are enough. Adding an existing one must fail."""
        name = f"{self.user}-{len(self.roles)}"
        if name in self.roles:
            await self.call("RoleAdd", rpc_errors.ROLE_EXISTS, name=name)
        elif len(self.roles) < _ROLES_MAX:
            await self.call("RoleAdd", name=name)
            self.roles[name] = Grants()

    def _role_to_change(self) -> str:
        """Pick a role to change, usually one that the user has."""
        held = [role for role in self.user_roles if role != ROOT]
        return self.rng.choice(held if held and self.rng.random() < 0.8 else list(self.roles))

    async def grant(self) -> None:
        """Grant a range, possibly replacing the permission type of an existing grant."""
        await self._grant(*self.span(), self.rng.choice((*KINDS, READWRITE, READWRITE)))

    async def grant_related(self) -> None:
        """Grant ranges that nest, overlap, touch or just miss each other, which the member must merge."""
        a, b, c, d = self._random_bounds(4)
        spans = self.rng.choice((
            ((a, d), (b, c)),  # nested
            ((a, b"\0"), (b, c)),  # nested in an unbounded range
            ((a, c), (b, d)),  # overlapping
            ((a, b), (b, c), (c, d)),  # touching
            ((a, b), (b, b""), (b + b"\0", d)),  # joined by a single key
            ((a, b), (b + b"\0", d)),  # separated by a single key
        ))  # fmt: skip
        for key, end in self.rng.sample(spans, len(spans)):
            await self._grant(key, end, READWRITE)
        self.changed_span = a, d

    async def _grant(self, key: bytes, end: bytes, kind: int) -> None:
        if not self.roles:
            return
        name = self._role_to_change()
        permission = {"permType": kind, "key": key, "range_end": end}
        await self.call("RoleGrantPermission", name=name, perm=permission)
        self.roles[name].kinds[key, end] = kind
        self.changed_span = key, end

    async def revoke(self) -> None:
        """Revoke a range that may or may not be granted."""
        if not self.roles:
            return
        name = self._role_to_change()
        granted = self.roles[name].kinds
        key, end = self.rng.choice(list(granted)) if granted and self.rng.random() < 0.8 else self.span()
        expected_error = None if (key, end) in granted else rpc_errors.PERMISSION_NOT_GRANTED
        await self.call("RoleRevokePermission", expected_error, role=name, key=key, range_end=end)
        granted.pop((key, end), None)
        self.changed_span = key, end

    def _random_role(self) -> str:
        """Pick one of the workload's roles, or occasionally root."""
        return ROOT if self.rng.random() < _ROOT_FRACTION else self.rng.choice(list(self.roles))

    async def grant_role(self) -> None:
        """Grant the user a role. Granting it twice is not an error."""
        if self.roles:
            role = self._random_role()
            await self.call("UserGrantRole", user=self.user, role=role)
            self.user_roles = sorted({*self.user_roles, role})

    async def revoke_role(self) -> None:
        """Revoke a role from the user."""
        if self.roles:
            role = ROOT if ROOT in self.user_roles else self._random_role()
            expected_error = None if role in self.user_roles else rpc_errors.ROLE_NOT_GRANTED
            await self.call("UserRevokeRole", expected_error, name=self.user, role=role)
            self.user_roles = [other for other in self.user_roles if other != role]

    async def delete_role(self, role: str = "") -> None:
        """Delete a role, which also removes it from its users."""
        if self.roles:
            role = role or self.rng.choice(list(self.roles))
            await self.call("RoleDelete", role=role)
            await self.call("RoleGet", rpc_errors.ROLE_NOT_FOUND, role=role)
            del self.roles[role]
            self.user_roles = [other for other in self.user_roles if other != role]

    async def verify(self) -> None:
        """Verify the user and the roles against the model."""
        user = await self.call("UserGet", name=self.user)
        self.feature.check_equal(
            "the user's roles",
            list(user.roles),
            self.user_roles,
            objects=[ObjectId.user(self.user)],
        )
        await self._verify_permissions()
        await self._verify_role_list()

    async def _verify_permissions(self) -> None:
        """Check that each role has exactly the model's ranges and permission types."""
        for name, role in self.roles.items():
            permissions = (await self.call("RoleGet", role=name)).perm
            returned = sorted(
                (granted.key, granted.range_end, int(granted.permType)) for granted in permissions
            )
            self.feature.check_equal(
                f"the permissions of {name}",
                returned,
                sorted((*span, kind) for span, kind in role.kinds.items()),
                objects=[ObjectId.role(name)],
            )

    async def _verify_role_list(self) -> None:
        """Check that the cluster lists all roles of the model. It may also list those of other clients."""
        listed = list((await self.call("RoleList")).roles)
        self.feature.check(
            set(self.roles) <= set(listed),
            f"some of the roles {list(self.roles)} are missing from {listed}",
            objects=[ObjectId.role(role) for role in self.roles if role not in listed],
        )


def tokens_in(metadata: Iterable[tuple[str, str]]) -> list[ObjectId]:
    """Return the token in a client's metadata, if it has one."""
    return [ObjectId.token(token) for _, token in metadata]
