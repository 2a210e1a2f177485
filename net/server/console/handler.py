"""What ``/ui`` answers: the page itself, and the few things that etcd's API does not tell it.

The page is one document; its script calls the JSON gateway as any client does, with the token that the login
gave it in a header, so the console may do what its user may do and nothing more. Pages of other sites can
neither frame it nor call what is here: that needs a header which no browser lets them send.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from importlib import resources
from typing import Any, Final

import msgspec

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.trace import write_trace
from tercet.net.auth.authenticator import Authenticator
from tercet.net.config import MemberConfig
from tercet.net.world import World

from ..gateway.errors import HTTP_STATUS, error_body
from ..http.handlers import JSON, Headers, Request, Response, plain_error
from .cluster_status import Overview
from .live_trace import Player, Recordings

__all__ = ["Console"]

SCRIPTS: Final = ("tools", "members", "keys", "value", "old_keys", "leases", "raft", "main")
#: Only the page's own script sends it.
OWN_HEADER: Final = "x-tercet-console"
HAND_OVER: Final = "console/hand-over"

_PRIVATE: Final[Headers] = [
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
    """The page without its nonce."""
    folder = resources.files(__package__) / "page"

    def text(name: str) -> str:
        return (folder / name).read_text(encoding="utf-8")

    script = "\n".join(text(f"{name}.js") for name in SCRIPTS)
    return text("console.html").replace("%%STYLE%%", text("console.css")).replace("%%SCRIPT%%", script)


class Call(msgspec.Struct):
    """As much of a call as the guard looks at."""

    metadata: dict[str, str]


class Console:
    """The console of one member. To be made once per node: what other members ask of it is registered."""

    def __init__(self, world: World, node: Any, config: MemberConfig, guard: Authenticator) -> None:
        self._node = node
        self._guard = guard
        self._served = config.enable_ui
        self._overview = Overview(node, config)
        self._recordings = Recordings(world, node)
        #: Makes what shows traces, when somebody first looks; None: there is none.
        self.player: Callable[[], Player] | None = None
        self._made: Player | None = None
        node.calls[HAND_OVER] = self._hand_over

    async def answer(self, world: World, request: Request) -> Response:
        """The response to a request under ``/ui``."""
        if not self._served:
            return plain_error(404, "404 page not found")
        if request.path in ("/ui", "/ui/"):
            return self._document(world, request)
        if OWN_HEADER not in request.headers:
            return plain_error(403, "only the console's own page may ask this: open /ui")
        if request.path == "/ui/cluster" and request.method == "GET":
            return Response(200, [JSON, *_PRIVATE], await self._overview.gather(world))
        try:
            if request.path == "/ui/lead" and request.method == "POST":
                return await self._lead(request)
            if request.path.startswith("/ui/raft/") and request.method == "GET":
                return await self._raft(world, request)
        except RpcError as error:
            status, body = HTTP_STATUS.get(int(error.code), 500), error_body(int(error.code), error.message)
            return Response(status, [JSON, *_PRIVATE], body)
        return plain_error(404, "404 page not found")

    def _document(self, world: World, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return plain_error(405, "Method Not Allowed", [("Allow", "GET")])
        nonce = f"{world.rng.stream('secret/console').getrandbits(128):032x}"
        policy = ("Content-Security-Policy", _POLICY.format(nonce))
        html = ("Content-Type", "text/html; charset=utf-8")
        return Response(200, [html, policy, *_PRIVATE], _page().replace("%%NONCE%%", nonce).encode())

    async def _lead(self, request: Request) -> Response:
        """Have the leader hand over to the member whose id (hexadecimal) is the body."""
        await self._guard.require_admin_stream(Call(metadata_of(request)))
        await self._node.call_leader(HAND_OVER, request.body)
        return Response(200, [JSON, *_PRIVATE], b"{}")

    async def _raft(self, world: World, request: Request) -> Response:
        """What the members did lately: a page, what keeps it up to date, or the trace itself.

        204 when nothing was added since the mark that the request names (``?since=``).
        """
        await self._guard.require_admin_stream(Call(metadata_of(request)))  # keys are in there
        mark, trace = await self._recordings.gather()
        if request.query.get("since") == [mark]:
            return Response(204, _PRIVATE)
        headers = [("X-Tercet-Mark", mark), ("Content-Type", "application/octet-stream"), *_PRIVATE]
        if request.path == "/ui/raft/trace":
            return Response(200, headers, await world.compute.run(partial(write_trace, trace)))
        if self._made is None and self.player is not None:
            self._made = self.player()
        if self._made is None:
            return plain_error(404, "this program brings no player: save the trace instead")
        draw = self._made.page if request.path == "/ui/raft/page" else self._made.view
        return Response(200, headers, await world.compute.run(partial(draw, trace)))

    async def _hand_over(self, payload: bytes) -> bytes:
        try:
            target = int(payload, 16)
        except ValueError:
            target = 0
        found = self._node.machine.members.get(target)
        if not self._node.is_leader:
            raise rpc_errors.NOT_LEADER.with_traceback(None)
        if found is None or found.is_learner:
            raise rpc_errors.BAD_LEADER_TRANSFEREE.with_traceback(None)
        self._node.transfer_leadership(target)
        return b""


def metadata_of(request: Request) -> dict[str, str]:
    """The token of a request, where the guard looks for it."""
    token = request.headers.get("authorization")
    return {} if token is None else {"token": token}
