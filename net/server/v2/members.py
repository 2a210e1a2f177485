"""The ``/v2/members`` and ``/v2/machines`` endpoints: list and change the members.

Changes go through the Cluster service, so its checks and v3 authorization also apply here.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.members import MemberView
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.v2.responses import go_json
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.urls import check_url
from tercet.net.replica.replica import Replica

from ...common.call import Methods
from ..gateway.json_errors import json_syntax_error
from ..http.handlers import JSON, TEXT, Request, Response, plain_error
from ..loopback_call import call_unary
from .auth import Access
from .errors import error_response, no_credentials

MEMBERS_PATH: Final = "/v2/members"
MACHINES_PATH: Final = "/v2/machines"
_METHODS: Final = "GET,POST,DELETE,PUT"


class _Urls(msgspec.Struct):
    urls: list[str] | None = msgspec.field(name="peerURLs", default=None)


class _HttpError(Exception):
    """An error response with an HTTP status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class MembersHandler:
    """Handles member requests. ``methods`` holds the gRPC services; ``cluster`` is the cluster ID header."""

    def __init__(self, replica: Replica, methods: Methods, access: Access, cluster: tuple[str, str]) -> None:
        self._replica = replica
        self._methods = methods
        self._access = access
        self._cluster = cluster
        self._headers = [JSON, cluster]

    def machines(self, request: Request) -> Response:
        """Return all client URLs as one line of text."""
        if request.method not in ("GET", "HEAD"):
            return plain_error(405, "Method Not Allowed", [("Allow", "GET,HEAD")])
        urls = sorted(url for member in self._replica.members() for url in member.endpoints)
        return Response(200, [TEXT], ", ".join(urls).encode())

    async def handle(self, request: Request) -> Response:
        """Handle a request for ``MEMBERS_PATH`` or a path under it."""
        if request.method not in _METHODS.split(","):
            return plain_error(405, "Method Not Allowed", [("Allow", _METHODS)])
        if request.method != "GET" and not await self._access.is_root(request):
            return no_credentials()
        name = request.path[len(MEMBERS_PATH) + 1 :]
        try:
            if request.method == "GET":
                return self._show(name)
            if request.method == "POST":
                return await self._add(request)
            if not name:
                return plain_error(405, "Method Not Allowed", [self._cluster])
            return await self._change(request, name)
        except _HttpError as rejected:
            return error_response(rejected.status, str(rejected), self._headers)

    def _show(self, name: str) -> Response:
        """List the members if ``name`` is "", or return the leader if it is "leader"."""
        replica = self._replica
        if not name:
            return self._json_response({"members": [_member_json(member) for member in replica.members()]})
        if name != "leader":
            raise _HttpError(404, "Not found")
        leader = replica.machine.members.get(replica.leader_id)
        if leader is None:
            raise _HttpError(503, "During election")
        return self._json_response(_member_json(leader))

    def _json_response(self, value: Any, status: int = 200) -> Response:
        return Response(status, self._headers, go_json(value) + b"\n")

    async def _add(self, request: Request) -> Response:
        urls = _read_urls(request)
        response = await self._call(request, "MemberAdd", rpc.MemberAddRequest(peerURLs=urls), "")
        added = rpc.MemberAddResponse.FromString(response).member
        return self._json_response(_member_json(MemberView(added.ID, "", tuple(added.peerURLs))), 201)

    async def _change(self, request: Request, name: str) -> Response:
        """Update (PUT) or remove (DELETE) the member whose hexadecimal ID is ``name``."""
        member_id = _parse_member_id(name)
        if request.method == "PUT":
            update = rpc.MemberUpdateRequest(ID=member_id, peerURLs=_read_urls(request))
            await self._call(request, "MemberUpdate", update, name)
        else:
            if member_id in self._replica.machine.members.removed:
                raise _HttpError(410, f"Member permanently removed: {name}")
            await self._call(request, "MemberRemove", rpc.MemberRemoveRequest(ID=member_id), name)
        return Response(204, [self._cluster])

    async def _call(self, request: Request, method: str, message: Message, name: str) -> bytes:
        """Call the Cluster service and return its response; raise its error in v2 form."""
        handler = self._methods.unary[f"/etcdserverpb.Cluster/{method}"]
        try:
            call = await call_unary(handler, message.SerializeToString(), {}, remote=request.remote)
        except RpcError as error:
            raise _to_http_error(error, name) from None
        return call.response


def _parse_member_id(text: str) -> int:
    """Parse a hexadecimal 64-bit member ID. Raises ``_HttpError`` (404) for any other text."""
    not_found = f"No such member: {text}"
    try:
        member_id = int(text, 16)
    except ValueError:
        raise _HttpError(404, not_found) from None
    # ``int`` also accepts a minus sign and surrounding whitespace.
    if not 0 <= member_id < 1 << 64 or text.strip() != text:
        raise _HttpError(404, not_found)
    return member_id


def _to_http_error(error: RpcError, name: str) -> _HttpError:
    """Map client errors to 4xx statuses. etcd reports most of them as internal errors."""
    if error == rpc_errors.PEER_URL_EXISTS or error == rpc_errors.MEMBER_EXISTS:
        return _HttpError(409, "membership: peerURL exists")
    if error == rpc_errors.MEMBER_NOT_FOUND:
        return _HttpError(404, f"No such member: {name}")
    if error in (rpc_errors.NOT_ENOUGH_STARTED, rpc_errors.UNHEALTHY):
        return _HttpError(409, error.message)
    if error.code in (Status.UNAUTHENTICATED, Status.PERMISSION_DENIED) or error == rpc_errors.USER_EMPTY:
        return _HttpError(401, error.message)
    if error.code == Status.INVALID_ARGUMENT:
        return _HttpError(400, error.message)
    return _HttpError(500, "Internal Server Error")


def _read_urls(request: Request) -> list[str]:
    """Return the sorted ``peerURLs`` of a JSON body. Raises ``_HttpError`` if there is no valid list."""
    kind = request.headers.get("content-type", "").partition(";")[0]
    if kind != "application/json":
        raise _HttpError(415, f"Bad Content-Type {kind}, accept application/json")
    text = request.body.decode("utf-8", "replace")
    try:
        urls = msgspec.json.decode(text, type=_Urls).urls
    except (msgspec.MsgspecError, RecursionError) as problem:
        raise _HttpError(400, json_syntax_error(text, alone=True) or str(problem)) from None
    if not urls:
        raise _HttpError(400, "no valid URLs given")
    try:
        return sorted(check_url(url.strip()) for url in urls)
    except ValueError as problem:
        raise _HttpError(400, str(problem)) from None


def _member_json(member: MemberView) -> dict[str, Any]:
    return {
        "id": f"{member.id:x}",
        "name": member.name,
        "peerURLs": member.peer_urls,
        "clientURLs": member.endpoints,
    }
