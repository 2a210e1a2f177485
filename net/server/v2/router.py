"""Route requests under ``/v2/``, and run the v2 background tasks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from http import HTTPStatus
from typing import Final

import trio

from tercet.core.rpc_errors import CANCELED, RpcError, Status
from tercet.core.v2.store import V2Store
from tercet.net.background.v2_expiry import V2Expiry
from tercet.net.config.member_config import MemberConfig
from tercet.net.peers.server import PeerServer
from tercet.net.peers.transport import Peers
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.passwords import Passwords
from tercet.net.storage.quota import Quota
from tercet.net.telemetry.metrics import Sample
from tercet.net.world import World

from ...common.call import Methods
from ..diagnostics.recorder import RequestRecorder
from ..http.handlers import Request, Response, plain_error
from ..http.parser import Head
from ..http.protocol import HttpProtocol, InlineHandler
from ..services.write_queue import WriteQueue
from .auth import Access
from .auth_handler import AUTH_PATH, AuthHandler
from .keys import KEYS_PATH, KeysHandler
from .members import MACHINES_PATH, MEMBERS_PATH, MembersHandler
from .stats import STATS_PATH, StatsHandler
from .watch import Watchers


class V2Router:
    """One member's v2 API. ``run`` must run on every member, even if the API is disabled."""

    COMPONENTS = ("_expiry", "_keys")

    def __init__(
        self,
        world: World,
        replica: Replica,
        config: MemberConfig,
        methods: Methods,
        quota: Quota,
        write_queue: WriteQueue,
        recorder: RequestRecorder,
        peers: Peers,
        server: PeerServer,
    ) -> None:
        """Create the handlers. The watchers follow the replica only if the v2 API is enabled."""
        self._expiry = V2Expiry(world, replica)
        self._recorder = recorder
        access = Access(replica, Passwords(world, config.bcrypt_cost), recorder)
        cluster = ("X-Etcd-Cluster-Id", f"{replica.cluster_id:x}")
        self._keys = KeysHandler(world, replica, access, quota, write_queue, cluster)
        self._users = AuthHandler(access, cluster, world.probe)
        self._members = MembersHandler(replica, methods, access, cluster)
        self._stats = StatsHandler(world, replica, config.name, self._keys.watchers, peers, server)
        world.probe.add_source(
            lambda: v2_samples(replica.machine.v2, self._keys.watchers, self._keys.received)
        )
        if config.enable_v2:
            replica.subscribe_v2(lambda events, _: self._keys.watchers.dispatch(events))
            replica.on_applied.append(self._keys.watchers.on_applied)
            replica.on_installed.append(lambda _: self._keys.watchers.catch_up())

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler | None:
        """Return the inline handler for a request under ``/v2/keys/``, or None if it needs the task."""
        if self._recorder.is_auditing and head.method != "GET":  # only ``handle`` creates records
            return None
        return self._keys.bind(head, http) if head.target.startswith("/v2/keys/") else None

    async def handle(self, world: World, request: Request) -> Response:
        """Handle a request under ``/v2/``."""
        if not (self._recorder.is_auditing and request.method in ("PUT", "POST", "DELETE")):
            return await self._route(request)
        record = self._recorder.begin_http(f"V2{request.method.title()}", request.path, request.remote)
        request.record = record
        status: RpcError | None = CANCELED
        try:
            response = await self._route(request)
            status = _error_of(response)
            return response
        finally:
            self._recorder.end(record, status)

    async def _route(self, request: Request) -> Response:
        """Pass a request to the handler of its path, or return 404."""
        path = request.path
        if _is_under(path, KEYS_PATH):
            return await self._keys.handle(request)
        if _is_under(path, MEMBERS_PATH):
            return await self._members.handle(request)
        if path.startswith(f"{AUTH_PATH}/"):
            return await self._users.handle(request)
        if path.startswith(f"{STATS_PATH}/"):
            return self._stats.handle(request)
        if path == MACHINES_PATH:
            return self._members.machines(request)
        return plain_error(404, "404 page not found")

    async def run(self) -> None:
        """Expire keys and notify watchers until canceled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keys.watchers.run)
            await self._expiry.run()

    def shut(self) -> None:
        """End all pending watch responses."""
        self._keys.watchers.end_all()


def _error_of(response: Response) -> RpcError | None:
    """Return the status of a failure. Its body can quote values."""
    if response.status < HTTPStatus.BAD_REQUEST:
        return None
    is_rejected = response.status < HTTPStatus.INTERNAL_SERVER_ERROR
    code = Status.FAILED_PRECONDITION if is_rejected else Status.UNKNOWN
    return RpcError(code, f"{response.status} {HTTPStatus(response.status).phrase}")


def _is_under(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(f"{prefix}/")


#: The action label of each write counter.
_WRITES: Final = {
    "sets": "set", "create": "create", "update": "update", "delete": "delete",
    "compareAndSwap": "compareAndSwap", "compareAndDelete": "compareAndDelete",
}  # fmt: skip


def v2_samples(store: V2Store, watchers: Watchers, received: Mapping[str, int]) -> Iterator[Sample]:
    """Yield one member's current samples. ``received`` counts requests by method."""
    counters = store.counters
    prefix = "etcd_debugging_store_"
    recursive = counters["recursive"]
    for action, reads in (("get", counters["getsSuccess"] - recursive), ("getRecursive", recursive)):
        yield Sample(f"{prefix}reads_total", float(reads), (("action", action),))
    for counter, action in _WRITES.items():
        yield Sample(f"{prefix}writes_total", float(counters[f"{counter}Success"]), (("action", action),))
    yield Sample(f"{prefix}expires_total", float(counters["expireCount"]))
    yield Sample(f"{prefix}watch_requests_total", float(watchers.registered_total))
    yield Sample(f"{prefix}watchers", float(watchers.count))
    for method, requests in received.items():
        yield Sample("etcd_http_received_total", float(requests), (("method", method),))
