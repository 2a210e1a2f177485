"""The ``/ui`` endpoints: the console page and the data that etcd's API does not provide.

The console is a single page. Its scripts call the JSON gateway with the user's token, like any other client,
so it has exactly the user's permissions. Other sites can neither frame the page nor call these endpoints,
which require a custom header that browsers block on cross-origin requests.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from importlib import resources
from typing import Final, TypeAlias

import msgspec

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_admin, check_keys, check_machine_state, check_user
from tercet.core.auth.values import READ, Identity
from tercet.core.rpc_errors import RpcError
from tercet.core.trace import write_trace
from tercet.net.config.member_config import MemberConfig
from tercet.net.server.auth.authenticator import Authenticator, Check, Permission, token_of
from tercet.net.server.parts import MemberParts
from tercet.net.statemachine.admin.inspection import read_stored_value
from tercet.net.world import World

from ..diagnostics.recorder import RequestRecorder
from ..gateway.errors import ErrorFormat, GatewayFailure
from ..health_monitor import HealthMonitor
from ..http.handlers import JSON, Request, Response, plain_error
from ..http.protocol import Headers
from .cluster_status import Overview
from .live_trace import Player, Recordings
from .local_state import LISTED_MAX, confirm_state, find_deletion, read_status, summarize_leases
from .logout import Logouts
from .machine_state import list_rows, read_whole_value
from .open_calls import gather_open_calls
from .served_keys import KeySelection, list_served, may_list_class

#: The directory of the page's ES modules. They inherit the nonce of the script element that imports them.
SCRIPTS_PATH: Final = "/ui/scripts/"
#: Sent only by the console's script, as CSRF protection.
CONSOLE_HEADER: Final = "x-tercet-console"
TRANSFER_LEADER: Final = "console/hand-over"

#: The endpoints that change the cluster.
_CHANGES: Final = frozenset({"/ui/lead", "/ui/logout"})
_PRIVATE_HEADERS: Final[Headers] = [
    ("Cache-Control", "no-store"),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
]
_POLICY: Final = (
    "default-src 'none'; script-src 'nonce-{}'; style-src 'unsafe-inline'; connect-src 'self'; "
    "img-src data:; frame-src blob:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
)


@cache
def _page() -> str:
    """Return the page with a placeholder for the nonce."""
    directory = resources.files(__package__) / "page"
    style = (directory / "console.css").read_text(encoding="utf-8")
    return (directory / "console.html").read_text(encoding="utf-8").replace("%%STYLE%%", style)


@cache
def _scripts() -> dict[str, bytes]:
    """Return the page's modules by their paths."""
    files = (resources.files(__package__) / "page").iterdir()
    return {SCRIPTS_PATH + file.name: file.read_bytes() for file in files if file.name.endswith(".js")}


class _Credentials(msgspec.Struct):
    metadata: dict[str, str]
    remote: str = ""
    client_common_name: str = ""  # as in the gateway, only a token identifies the user


class Console:
    """The console of one member."""

    def __init__(
        self,
        world: World,
        parts: MemberParts,
        config: MemberConfig,
        authenticator: Authenticator,
        health_monitor: HealthMonitor,
        recorder: RequestRecorder,
        create_player: Callable[[], Player] | None,
    ) -> None:
        """Register the peer call handlers, even if the console is disabled. Create only one per member."""
        self._recorder = recorder
        self._replica = parts.replica
        self._peer_calls = parts.peer_calls
        self._authenticator = authenticator
        self._enabled = config.enable_ui
        self._has_v2 = config.enable_v2
        self.overview = Overview(parts.replica, health_monitor)
        self._recordings = Recordings(world, parts)
        self._logouts = Logouts(parts)
        self._create_player = create_player  # None if no player is available
        self._player_instance: Player | None = None
        parts.peer_calls.register(TRANSFER_LEADER, self._transfer_as_leader)

    async def handle(self, world: World, request: Request) -> Response:
        """Return the response to a request under ``/ui``."""
        if not self._enabled:
            return plain_error(404, "404 page not found")
        if request.path in ("/ui", "/ui/") or request.path.startswith(SCRIPTS_PATH):
            return self._static_file(world, request)
        if CONSOLE_HEADER not in request.headers:
            return plain_error(403, "this endpoint is internal to the console; open /ui")
        if (request.method, request.path) not in ENDPOINTS:
            return plain_error(404, "404 page not found")
        return await self._serve_endpoint(world, request)

    async def _serve_endpoint(self, world: World, request: Request) -> Response:
        """Authorize and serve a request for one of the ``ENDPOINTS``. An ``RpcError`` becomes the response.

        Changes and downloads of the trace, which contains values, are also recorded for the audit log.
        """
        check, serve = ENDPOINTS[request.method, request.path]
        caller = _Credentials(metadata_of(request), request.remote)
        record = None
        if request.path in _CHANGES or request.path == "/ui/raft/trace":
            record = self._recorder.begin_http("Console", request.path, request.remote)
            record.metadata = caller.metadata
        # Given the record, the authenticator stores the user in it for the audit log.
        permission = Permission(self._authenticator, record or caller)
        status: RpcError | None = rpc_errors.CANCELED  # remains if the task is cancelled
        try:
            await permission.require(check)
            response = await serve(self, world, request)
            if request.path not in _CHANGES:  # a change has taken effect by now, and returns no data
                permission.recheck()  # a trace may contain keys that were written in the meantime
            status = None
        except RpcError as error:
            status = error
            failed = ErrorFormat().response(GatewayFailure(error.code, error.message))
            return Response(failed.status, [JSON, *_PRIVATE_HEADERS], failed.body)
        finally:
            if record is not None:
                self._recorder.end(record, status)
        return response

    async def _cluster(self, world: World, request: Request) -> Response:
        return Response(200, [JSON, *_PRIVATE_HEADERS], await self.overview.gather(world))

    def _identify(self, request: Request) -> Identity:
        return self._authenticator.identify(_Credentials(metadata_of(request)))

    async def _status(self, world: World, request: Request) -> Response:
        """Return a ``ReadStatus``."""
        is_current = await confirm_state(world.clock, self._replica)
        status = read_status(
            self._replica, self._identify(request).name, is_current=is_current, has_v2=self._has_v2
        )
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(status))

    async def _leases(self, world: World, request: Request) -> Response:
        """Return a ``LeaseSummary`` with up to ``?limit=`` entries in each list."""
        limit = request.query.get("limit", [""])[0]
        if not re.fullmatch("[0-9]{1,4}", limit) or int(limit) > LISTED_MAX:
            return plain_error(400, f"limit must be a number from 0 to {LISTED_MAX}")
        summary = await summarize_leases(self._replica, self._identify(request), int(limit))
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(summary))

    async def _deletion(self, world: World, request: Request) -> Response:
        """Return the ``Deletion`` of a key as of ``?revision=``. The body is the key in base64."""
        try:
            key = b64decode(request.body, validate=True)
            revision = int(request.query["revision"][0])
        except (KeyError, ValueError):
            return plain_error(400, "the key must be in base64, and revision must be a number")
        state = self._replica.machine
        denial = check_keys(state.auth, self._identify(request), key, b"", READ)
        if denial is not None:
            raise denial.fresh()
        deletion = find_deletion(state.store, key, revision)
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(deletion))

    async def _log_out(self, world: World, request: Request) -> Response:
        """Revoke the request's token, if its kind permits that."""
        is_revoked = await self._logouts.revoke(token_of(metadata_of(request)) or "")
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode({"is_revoked": is_revoked}))

    def _require_state_access(self, request: Request, machine: str) -> None:
        denial = check_machine_state(self._replica.machine.auth, self._identify(request), machine)
        if denial is not None:
            raise denial

    async def _rows(self, world: World, request: Request) -> Response:
        """Return the ``BucketedRows`` of ``?table=MACHINE.FIELD``, with the keys that match ``&find=``."""
        table, search = _parameters(request, "table", "find")
        machine, _, field = table.rpartition(".")
        self._require_state_access(request, machine)
        rows = await list_rows(self._replica.machine.custom.groups, machine, field, search)
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(rows))

    async def _value(self, world: World, request: Request) -> Response:
        """Return the ``WholeValue`` of ``?machine=&field=&key=``, without its JSON if it has ``&digest=``."""
        machine, field, key, digest = _parameters(request, "machine", "field", "key", "digest")
        self._require_state_access(request, machine)
        data = read_stored_value(self._replica.machine.custom.groups, machine, field, key)
        value = await read_whole_value(world.compute, data, digest)
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(value))

    async def _served(self, world: World, request: Request) -> Response:
        """Return the ``ServedKeys`` that ``?class=&process=&find=`` select, on the ``&page=`` from 1."""
        service, endpoint, key_start, page = _parameters(request, "class", "process", "find", "page")
        if not re.fullmatch("[1-9][0-9]{0,8}", page):
            return plain_error(400, "page must be a number from 1")
        state = self._replica.machine
        may_list = partial(may_list_class, state.auth, self._identify(request).name)
        served = await list_served(
            state.store, may_list, KeySelection(service, endpoint, key_start, int(page) - 1)
        )
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(served))

    async def _open_calls(self, world: World, request: Request) -> Response:
        """Return the ``GatheredCalls``. The body has the endpoints of served keys, separated by spaces."""
        owners = frozenset(request.body.decode(errors="replace").split())
        may_list = partial(may_list_class, self._replica.machine.auth, self._identify(request).name)
        calls = await gather_open_calls(self._replica, self._peer_calls, may_list, owners)
        return Response(200, [JSON, *_PRIVATE_HEADERS], msgspec.json.encode(calls))

    def _static_file(self, world: World, request: Request) -> Response:
        """Serve a script, or the page with a new nonce for its content security policy."""
        if request.method not in ("GET", "HEAD"):
            return plain_error(405, "Method Not Allowed", [("Allow", "GET")])
        if request.path.startswith(SCRIPTS_PATH):
            if request.path not in _scripts():
                return plain_error(404, "404 page not found")
            javascript = ("Content-Type", "text/javascript; charset=utf-8")
            return Response(200, [javascript, *_PRIVATE_HEADERS], _scripts()[request.path])
        nonce = f"{world.rng.stream('secret/console').getrandbits(128):032x}"
        policy = ("Content-Security-Policy", _POLICY.format(nonce))
        html = ("Content-Type", "text/html; charset=utf-8")
        return Response(200, [html, policy, *_PRIVATE_HEADERS], _page().replace("%%NONCE%%", nonce).encode())

    async def _transfer_leader(self, world: World, request: Request) -> Response:
        """Transfer leadership to the member whose hexadecimal ID is the request body."""
        await self._peer_calls.call_leader(TRANSFER_LEADER, request.body)
        return Response(200, [JSON, *_PRIVATE_HEADERS], b"{}")

    async def _raft(self, world: World, request: Request) -> Response:
        """Return recent Raft activity as a player page, an update for that page, or a raw trace.

        Each response has a mark, a text that changes whenever the trace does. The page polls with its last
        mark in ``?since=``, and gets 204 if that is still current.
        """
        mark, trace = await self._recordings.gather()
        if request.query.get("since") == [mark]:
            return Response(204, _PRIVATE_HEADERS)
        headers = [("X-Tercet-Mark", mark), ("Content-Type", "application/octet-stream"), *_PRIVATE_HEADERS]
        if request.path == "/ui/raft/trace":
            return Response(200, headers, await world.compute.run(partial(write_trace, trace)))
        player = self._load_player()
        if player is None:
            return plain_error(404, "no trace player is available; download the trace instead")
        render = player.page if request.path == "/ui/raft/page" else player.view
        return Response(200, headers, await world.compute.run(partial(render, trace)))

    def _load_player(self) -> Player | None:
        """Return the trace player, which is created on first use, or None if this member has none."""
        if self._player_instance is None and self._create_player is not None:
            self._player_instance = self._create_player()
        return self._player_instance

    async def _transfer_as_leader(self, payload: bytes) -> bytes:
        """Request a transfer to the voter whose hexadecimal ID is ``payload``, without waiting for it."""
        try:
            target = int(payload, 16)
        except ValueError:
            target = 0  # no member has this ID
        transferee = self._replica.machine.members.get(target)
        if not self._replica.is_leader:
            raise rpc_errors.NOT_LEADER.fresh()
        if transferee is None or transferee.is_learner:
            raise rpc_errors.BAD_LEADER_TRANSFEREE.fresh()
        self._replica.transfer_leadership(target)
        return b""


_Serve: TypeAlias = Callable[[Console, World, Request], Awaitable[Response]]

#: The access rule and the handler of each endpoint, by method and path. Only static files have no rule.
ENDPOINTS: Final[Mapping[tuple[str, str], tuple[Check, _Serve]]] = {
    ("GET", "/ui/cluster"): (check_user, Console._cluster),
    ("GET", "/ui/status"): (check_user, Console._status),
    ("GET", "/ui/leases"): (check_user, Console._leases),
    ("GET", "/ui/rows"): (check_user, Console._rows),
    ("POST", "/ui/deletion"): (check_user, Console._deletion),  # a key may be too long for a URL
    ("GET", "/ui/value"): (check_user, Console._value),
    ("GET", "/ui/served"): (check_user, Console._served),
    ("POST", "/ui/open-calls"): (check_user, Console._open_calls),
    ("POST", "/ui/logout"): (check_user, Console._log_out),
    ("POST", "/ui/lead"): (check_admin, Console._transfer_leader),
    ("GET", "/ui/raft/page"): (check_admin, Console._raft),
    ("GET", "/ui/raft/view"): (check_admin, Console._raft),
    ("GET", "/ui/raft/trace"): (check_admin, Console._raft),
}


def _parameters(request: Request, *names: str) -> list[str]:
    """Return the values of query parameters; "" for an absent one."""
    return [request.query.get(name, [""])[0] for name in names]


def metadata_of(request: Request) -> dict[str, str]:
    """Return the request's token as gRPC metadata."""
    token = request.headers.get("authorization")
    return {} if token is None else {"token": token}
