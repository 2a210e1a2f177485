"""Run the rows of the table of access against one member, which is simulated, real, or etcd."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from tercet.core import rpc_errors
from tercet.core.rpc_errors import Status
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import run_member
from tercet.net.server.gateway.gateway import PREFIXES, ROUTES
from tercet.net.world import World

from .callers import (
    BAD_CERTIFICATES,
    BAD_TOKENS,
    CALLERS,
    CERTIFIED,
    GRANTS,
    PART,
    WHOLE,
    Certificates,
    client_context,
)
from .rows import Difference, Fields, Lookup, Row, Step, method_of
from .table import DATA, EVERYTHING, Section
from .transports import CLOSED, Port, Result
from tests.support.e2e.processes import HOST

#: The cases in ``docs/reference/etcd-differences.md`` that concern every row.
ANONYMOUS_AT_GATEWAY = "Plaintext gateway request without a token, if another port has `--client-cert-auth`"
CERTIFICATE_AT_GATEWAY = "Gateway request with a client certificate that has a common name"
_NAME_IS_IGNORED = "CommonName of client sending a request against gateway will be ignored"
_GRPC = "gRPC"
_HTTP = "HTTP"
_WEBSOCKET = "WebSocket "


def member_flags(certificates: Certificates, port: int, tls_port: int) -> list[str]:
    """Return the flags, for Tercet or etcd, of a member that a ``Server`` can use."""
    urls = f"--listen-client-urls=http://{HOST}:{port},https://{HOST}:{tls_port}"
    return [urls, "--bcrypt-cost=4", "--client-cert-auth", *certificates.flags()]


@asynccontextmanager
async def simulated_member(
    world: World, config: MemberConfig, files: Mapping[str, bytes]
) -> AsyncIterator[None]:
    """Copy ``files`` to the simulated host's disk, and run a member on it."""
    for path, content in files.items():
        world.disk.make_dirs(str(Path(path).parent))
        world.disk.write_atomic(path, content)
    async with trio.open_nursery() as nursery:
        running = await nursery.start(run_member, world, config)
        await running.ready.wait()
        await world.clock.sleep(1)  # it then has its versions and classes
        yield
        nursery.cancel_scope.cancel()


class Server:
    """A member, and all kinds of callers.

    Args:
        ports: The numbers of its plaintext port and its TLS port.
        unused_url: Returns a new peer URL, at which nothing listens.
    """

    def __init__(
        self, world: World, ports: tuple[int, int], certificates: Certificates, unused_url: Callable[[], str],
        *, is_etcd: bool = False,
    ) -> None:  # fmt: skip
        self.unused_url = unused_url
        self.remembered: dict[Lookup, Any] = {}
        self._is_etcd = is_etcd
        self._api = ""
        self._plain = Port(world, ports[0])  # shared, so that an identity must not outlast its request
        self._tls = {
            caller: Port(world, ports[1], client_context(pair)) for caller, pair in certificates.pairs.items()
        }
        self._tokens: dict[str, str] = {}

    async def check(self, section: Section) -> list[str]:
        """Create the users and the data, run the rows of a section, and return their violations."""
        self._api = section.api
        try:
            await self._run([*DATA, *section.data])
            await self._run(_v2_users() if section.api == "v2" else _users())
            violations = []
            for position, row in enumerate(section.rows):
                attempts = list(_attempts(row, section.rows[:position]))
                violations += [f"{row}: {text}" async for text in self._check_row(row, attempts)]
            return violations
        finally:
            for port in (self._plain, *self._tls.values()):
                port.close()

    async def as_root(self, name: str, request: Fields | bytes) -> Any:
        """Send a request that must succeed, and return its response."""
        row = Row(name, request, frozenset())
        result = await self._send(row, await self._build(row), "root", _GRPC if row.is_rpc else _HTTP)
        assert not result.code, (name, request, result)
        return result.responses[-1]

    async def _run(self, steps: Sequence[Step]) -> None:
        for name, request in steps:
            await self.as_root(name, request)
            if name == "Auth/AuthEnable":
                await self._log_in()

    async def _log_in(self) -> None:
        self._tokens.clear()
        for user in (*GRANTS, "former", "root"):
            response = await self.as_root("Auth/Authenticate", {"name": user, "password": user})
            self._tokens[user] = response.token
        self._tokens["wrong secret"] = f"{'x' * 16}.{self._tokens['root'].partition('.')[2]}"
        self._tokens["revoked token"] = self._tokens.pop("former")
        await self.as_root("Auth/UserChangePassword", {"name": "former", "password": "former"})

    async def _check_row(self, row: Row, attempts: list[tuple[str, str]]) -> AsyncIterator[str]:
        """Send a row as all callers that it denies, and then as those that it allows."""
        variant = row.in_etcd if self._is_etcd and row.in_etcd else Difference(row.allowed, "")
        if self._is_etcd:  # see ANONYMOUS_AT_GATEWAY; ``test_etcd_differential.py`` has these, without TLS
            attempts = [attempt for attempt in attempts if attempt[0] != "anonymous" or "/" not in attempt[1]]
        successes = [attempt for attempt in attempts if self._identity(row, *attempt) in variant.allowed]
        await self._run(row.before)
        request = await self._build(row)
        state = await self._state(row)
        for caller, channel in attempts:
            if (caller, channel) not in successes:
                result = await self._send(row, request, caller, channel)
                is_silent = variant.is_silent and result == Result(0, "", [])
                if not is_silent and not self._is_denial(row, self._identity(row, caller, channel), result):
                    yield f"{caller} is not denied over {channel}: {result}"
        if (new_state := await self._state(row)) != state and not variant.leaves_key:
            yield f"denied callers have changed {state} to {new_state}"
        for position, (caller, channel) in enumerate(successes):
            if position:
                await self._run(row.before)
            result = await self._send(row, await self._build(row), caller, channel)
            if not _is_success(row, self._identity(row, caller, channel), result):
                yield f"{caller} gets the wrong result over {channel}: {result}"
            if not result.code or row.fails_later:
                await self._run(row.after)

    def _identity(self, row: Row, caller: str, channel: str) -> str:
        """Return the kind of caller as which the member must treat a caller."""
        if caller not in CERTIFIED:
            return caller
        if channel == _GRPC:
            return CERTIFIED[caller]
        return CERTIFICATE_AT_GATEWAY if self._is_etcd and row.is_rpc else "anonymous"

    def _is_denial(self, row: Row, identity: str, result: Result) -> bool:
        """Return whether a result is the error for this kind of caller, and has nothing else."""
        if identity in BAD_CERTIFICATES:
            return result == CLOSED
        if result.responses or result.code <= 0 or "secret" in result.error:
            return False
        if identity == CERTIFICATE_AT_GATEWAY:
            return _NAME_IS_IGNORED in result.error
        if row.denial and row.denial in result.error:
            return True
        if self._api == "v2":
            return result.code == 401
        error = rpc_errors.PERMISSION_DENIED
        if identity == "anonymous":
            error = rpc_errors.USER_EMPTY
        elif identity in BAD_TOKENS:
            error = rpc_errors.INVALID_AUTH_TOKEN
        if not row.is_rpc:
            return error.message in result.error
        code = Status.UNKNOWN if row.name.startswith(("Lock/", "Election/")) else error.code
        return (result.code, result.error) == (code, error.message)

    async def _state(self, row: Row) -> list[Any]:
        """Return all that a denied caller must not change, as root reads it."""
        if self._api == "v2":
            paths = ("keys?recursive=true", "members", "auth/users", "auth/roles", "auth/enable")
            return [await self.as_root(f"GET /v2/{path}", b"") for path in paths]
        # This fails if the first revision has been compacted.
        first = method_of("KV/Range").request(**EVERYTHING, revision=2, count_only=True)
        compacted = await self._plain.grpc(method_of("KV/Range"), first, self._tokens["root"])
        keys = await self.as_root("KV/Range", EVERYTHING)
        state = [compacted.error, keys.header.revision, list(keys.kvs)]
        if not row.grants_lease:
            leases = (await self.as_root("Lease/LeaseLeases", {})).leases
            state.append(sorted(lease.ID for lease in leases))
        service = row.name.partition("/")[0]
        if service == "Auth":
            state.append((await self.as_root("Auth/AuthStatus", {})).authRevision)
        elif service == "Cluster":
            state.append(list((await self.as_root("Cluster/MemberList", {})).members))
        elif service == "Maintenance":
            status = await self.as_root("Maintenance/Status", {})
            state += [list(status.errors), status.downgradeInfo]
        elif service == "Machines":
            export = method_of("Machines/Export")
            for machine in (await self.as_root("Machines/List", {})).machines:
                request = export.request(machine=machine.name)
                state.append(await self._plain.grpc(export, request, self._tokens["root"]))
        return state

    async def _build(self, row: Row) -> Any:
        request = await self._resolve(row.request)
        return method_of(row.name).request(**request) if row.is_rpc else request

    async def _resolve(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: await self._resolve(item) for name, item in value.items()}
        if isinstance(value, list):
            return [await self._resolve(item) for item in value]
        return await value(self) if callable(value) else value

    async def _send(self, row: Row, request: Any, caller: str, channel: str) -> Result:
        port = self._tls.get(caller, self._plain)
        token = self._tokens.get(caller, "")
        if channel == _HTTP:
            verb, path = row.name.split()
            headers = ["X-Tercet-Console: 1", "Content-Type: application/x-www-form-urlencoded"]
            if authorization := _basic_authorization(caller) if self._api == "v2" else token:
                headers.append(f"Authorization: {authorization}")
            return await port.http(verb, path, request, headers)
        method = method_of(row.name)
        if channel == _GRPC:
            return await port.grpc(method, request, token, row.count)
        if channel.startswith(_WEBSOCKET):
            return await port.websocket(channel.removeprefix(_WEBSOCKET), method, request, token)
        return await port.gateway(channel, method, request, token, row.count)


def _attempts(row: Row, earlier: Sequence[Row]) -> Iterator[tuple[str, str]]:
    """Yield each caller with each channel: gRPC, plain HTTP, or a path of the gateway.

    The gateway passes every request to the handlers of gRPC, so only the first row of a name has all
    combinations. A bad certificate ends the connection before any request, so only a section's first RPC
    and its first HTTP request have those callers.
    """
    is_first = all(other.name != row.name for other in earlier)
    omitted = BAD_CERTIFICATES if any(other.is_rpc == row.is_rpc for other in earlier) else ()
    channels = [_HTTP]
    if row.is_rpc:
        method = method_of(row.name)
        suffixes = [suffix for suffix, path in ROUTES.items() if path == method.path]
        paths = [prefix + suffix for suffix in suffixes for prefix in PREFIXES]
        if method.client_streaming:
            paths += [_WEBSOCKET + path for path in paths[:1]]
        channels = [_GRPC, *(paths if is_first else paths[:1])]
    for position, channel in enumerate(channels):
        if position >= (2 if is_first else 1):
            callers = ["anonymous", "partial-reader", "root"]
        else:
            callers = [caller for caller in CALLERS if caller not in omitted]
        yield from ((caller, channel) for caller in callers)


def _is_success(row: Row, identity: str, result: Result) -> bool:
    if row.fails_later:
        return row.fails_later in result.error
    data = b"".join(one if isinstance(one, bytes) else one.SerializeToString() for one in result.responses)
    must_see = row.only_to is None or identity in row.only_to
    return not result.code and bool(result.responses) and (row.shows in data) == must_see


def _users() -> list[Step]:
    """Return the steps that create the users and enable authentication. A user's password is the name."""
    steps: list[Step] = []
    for name in ("root", *GRANTS):
        steps.append(("Auth/RoleAdd", {"name": name}))
    for name in ("root", "former", *GRANTS):
        steps.append(("Auth/UserAdd", {"name": name, "password": name}))
        steps.append(("Auth/UserGrantRole", {"user": name, "role": name if name in GRANTS else "root"}))
    for name, (readable, writable) in GRANTS.items():
        for keys in dict.fromkeys([*readable, *writable]):
            kind = ("READ" if keys in readable else "") + ("WRITE" if keys in writable else "")
            permission = {"permType": kind, "key": keys[0], "range_end": keys[1]}
            steps.append(("Auth/RoleGrantPermission", {"name": name, "perm": permission}))
    return [*steps, ("Auth/AuthEnable", {})]


def _v2_users() -> list[Step]:
    """Like ``_users``. The role of callers without a password has no permissions."""

    def put(path: str, **fields: Any) -> Step:
        return f"PUT /v2/auth/{path}", json.dumps(fields).encode()

    def patterns(ranges: list[tuple[bytes, bytes]]) -> list[str]:
        return ["/k*"] if ranges == WHOLE else ["/k/a"] if ranges == PART else []

    steps = [put("roles/guest", role="guest"), put("users/root", user="root", password="root")]
    for name, (readable, writable) in GRANTS.items():
        permissions = {"kv": {"read": patterns(readable), "write": patterns(writable)}}
        steps.append(put(f"roles/{name}", role=name, permissions=permissions))
        steps.append(put(f"users/{name}", user=name, password=name, roles=[name]))
    return [*steps, ("PUT /v2/auth/enable", b"")]


def _basic_authorization(caller: str) -> str:
    if caller in BAD_TOKENS:
        login = "root:reader" if caller == "wrong secret" else "former:former"
    elif caller == "root" or caller in GRANTS:
        login = f"{caller}:{caller}"
    else:
        return ""
    return f"Basic {b64encode(login.encode()).decode()}"
