"""The ``/v2/stats`` endpoints: statistics of the member, the leader's followers and the store."""

from __future__ import annotations

from typing import Any, Final

from tercet.core.raft.types import SoftState
from tercet.core.v2.responses import go_json
from tercet.core.v2.timestamps import SECOND, format_timestamp
from tercet.net.config.goflags.go_format import duration_text
from tercet.net.peers.v2_stats import Traffic
from tercet.net.replica.replica import Replica

from ...peers.server import PeerServer
from ...peers.transport import Peer, Peers
from ...world import World
from ..http.handlers import JSON, Request, Response, plain_error
from .errors import error_response
from .watch import Watchers

STATS_PATH: Final = "/v2/stats"
_STORE: Final = (
    "getsSuccess", "getsFail", "setsSuccess", "setsFail", "deleteSuccess", "deleteFail", "updateSuccess",
    "updateFail", "createSuccess", "createFail", "compareAndSwapSuccess", "compareAndSwapFail",
    "compareAndDeleteSuccess", "compareAndDeleteFail", "expireCount", "watchers",
)  # fmt: skip


class StatsHandler:
    """Serves the statistics of the member ``name``."""

    def __init__(
        self, world: World, replica: Replica, name: str, watchers: Watchers, peers: Peers, server: PeerServer
    ) -> None:
        """Record the start time, and follow the replica's changes of leader."""
        self._clock = world.clock
        self._replica = replica
        self._name = name
        self._watchers = watchers
        self._peers = peers
        self._server = server
        self._started = world.clock.wall()
        self._led_since = self._started  # the last change of the leader
        self._leader = 0
        replica.on_soft_state.append(self._on_soft_state)

    def _on_soft_state(self, soft_state: SoftState) -> None:
        if soft_state.leader_id != self._leader:
            self._leader = soft_state.leader_id
            self._led_since = self._clock.wall()

    def handle(self, request: Request) -> Response:
        """Handle a request under ``STATS_PATH``."""
        handlers = {"self": self._member_stats, "leader": self._leader_stats, "store": self._store_stats}
        handler = handlers.get(request.path[len(STATS_PATH) + 1 :])
        if handler is None:
            return plain_error(404, "404 page not found")
        if request.method != "GET":
            return plain_error(405, "Method Not Allowed", [("Allow", "GET")])
        if handler == self._leader_stats and not self._replica.is_leader:
            return error_response(403, "not current leader")
        return Response(200, [JSON], go_json(handler()))

    def _member_stats(self) -> dict[str, Any]:
        """Return the body of ``/v2/stats/self``: this member's role, its leader and its peer traffic."""
        replica = self._replica
        now = self._clock.wall()
        return {
            "name": self._name,
            "id": f"{replica.member_id:x}",
            "state": "StateLeader" if replica.is_leader else "StateFollower",
            "startTime": _timestamp(self._started),
            "leaderInfo": {
                "leader": f"{self._leader:x}",
                "uptime": duration_text(now - self._led_since),
                "startTime": _timestamp(self._led_since),
            },
            **self._traffic("recv", self._server.received),
            **self._traffic("send", self._peers.sent),
        }

    def _traffic(self, direction: str, traffic: Traffic) -> dict[str, Any]:
        """Return the traffic statistics of one direction, omitting zero rates."""
        batch_rate, byte_rate = traffic.rates(self._clock.monotonic())
        rates = {f"{direction}PkgRate": batch_rate, f"{direction}BandwidthRate": byte_rate}
        shown = {name: rate for name, rate in rates.items() if rate}
        return {f"{direction}AppendRequestCnt": traffic.batches} | shown

    def _leader_stats(self) -> dict[str, Any]:
        followers = {
            f"{member:x}": _follower_stats(peer) for member, peer in sorted(self._peers.peers.items())
        }
        return {"leader": f"{self._replica.member_id:x}", "followers": followers}

    def _store_stats(self) -> dict[str, int]:
        counters = self._replica.machine.v2.counters
        return {name: counters[name] for name in _STORE} | {"watchers": self._watchers.count}


def _follower_stats(peer: Peer) -> dict[str, Any]:
    """Return a follower's part of ``/v2/stats/leader``: latencies and the counts of appends."""
    latency = peer.latency
    return {
        "latency": {
            "current": latency.current,
            "average": latency.average,
            "standardDeviation": latency.standard_deviation,
            "minimum": latency.minimum,
            "maximum": latency.maximum,
        },
        "counts": {"fail": peer.lost_appends, "success": peer.sent_appends},
    }


def _timestamp(seconds: float) -> str:
    return format_timestamp(int(seconds * SECOND))
