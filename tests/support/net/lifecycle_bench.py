"""The life cycle of the member "a", on a real replica and a simulated disk. A test scripts the other nodes.

A run takes a few milliseconds, so a table can list every state of the others. ``deployment`` runs real ones.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from tercet.core import rpc_errors
from tercet.core.incarnation import Claim, Incarnation
from tercet.core.lifecycle import NodeReport
from tercet.core.members import MemberView
from tercet.core.raft.types import (
    AppendReply,
    AppendRequest,
    EntryKind,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    VoteReply,
    VoteRequest,
)
from tercet.core.wire.peer import Inquiry, InquiryResponse
from tercet.net.common.safeguards import VARIABLE
from tercet.net.config.member_config import MemberConfig
from tercet.net.membership.lifecycle.running import Lifecycle
from tercet.net.peers.server import serve_before_start
from tercet.net.replica.peer_calls import PeerCalls
from tercet.sim.world.world import SimWorld

from .replica_bench import Bench

CLUSTER_ID = 9
CLAIM = Claim(Incarnation(id=1), is_committed=True)
OTHER_CLAIM = Claim(Incarnation(id=2), is_committed=True)
NAMES = "abcde"
#: In seconds. It is not 1, so that a wait in seconds differs from one in peer timeouts.
PEER_TIMEOUT = 1.25


def url_of(node_id: int) -> str:
    """All nodes are on one host, and differ in their ports."""
    return f"http://node:{2380 + node_id}"


@dataclass
class Node:
    """Another node, as the member sees it."""

    report: NodeReport | None  # None: it closes each connection
    #: "stores" entries, stores them "late", is "hung" and only responds to heartbeats, or is "down".
    log: str = "stores"
    silent_seconds: float = 0  # since its last connection to the member
    problem: str = ""  # in the cluster's health
    delay_ms: int = 0  # that it reports to its leader
    inquiries: list[Inquiry] = field(default_factory=list)
    on_inquiry: Callable[[Inquiry], object] = lambda inquiry: None  # before it responds


class LifecycleBench(Bench):
    """The member has the ID 1 and no leader yet. ``nodes`` is by ID, and has the other voters."""

    def __init__(self, sim: SimWorld, nursery: trio.Nursery, voters: int) -> None:
        super().__init__(sim.adopt("node"), voters)
        self.disk = sim.host("node").disk
        self.nursery = nursery
        self._environment = sim.environment
        self.peers = {name: url_of(node_id) for node_id, name in enumerate(NAMES[:voters], 1)}
        urls = (url_of(1),)
        self.config = MemberConfig(
            name="a", data_dir="/data", peers=self.peers, initial_advertise_peer_urls=urls,
            listen_peer_urls=urls, listen_client_urls=(), election_timeout_ms=int(1000 * PEER_TIMEOUT),
        )  # fmt: skip
        self.members = self.replica.machine.members
        names = tuple(self.peers)
        views = [MemberView(n, name, (url_of(n),), peers=names) for n, name in enumerate(names, 1)]
        self.members.load(views, ())
        self.nodes = {view.id: Node(self.report_of(view.id)) for view in views[1:]}
        self.warnings: list[str] = []  # their messages and fields
        self.steps.log = self._log
        self.sent.send = self._send
        self.grants_votes = False
        self.on_entry: Callable[[], object] = lambda: None  # called when the member sends a new entry
        #: The calls to a leader, each with its method and its payload, and the function that responds.
        self.leader_calls: list[tuple[str, bytes]] = []
        self.respond_as_leader: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint
        self.calls = PeerCalls(self.world.probe, self.replica, self._call_leader)
        self.verified_for: set[int] = set()  # the members for which a scrub has passed
        self._sent_index = 0
        self.lifecycle = self.new_lifecycle()

    def new_lifecycle(self) -> Lifecycle:
        async def health() -> SimpleNamespace:
            return SimpleNamespace(problems={key: node.problem for key, node in self.nodes.items()})

        parts: Any = SimpleNamespace(replica=self.replica, peer_calls=self.calls)
        peers: Any = SimpleNamespace(silent_seconds=lambda node_id: self.nodes[node_id].silent_seconds)
        monitor: Any = SimpleNamespace(health=health)
        scrub: Any = SimpleNamespace(has_passed_for=self.verified_for.__contains__)
        return Lifecycle(self.world, self.config, parts, peers, monitor, self._is_removed, scrub)

    def _is_removed(self, member_id: int) -> bool:
        return member_id in self.members.removed

    def disable(self, safeguard: str) -> None:
        self._environment[VARIABLE] = safeguard
        self.lifecycle = self.new_lifecycle()

    def report_of(self, node_id: int, **changes: Any) -> NodeReport:
        """Return the report of a voter that runs and has a leader."""
        report = NodeReport(
            NAMES[node_id - 1], self.peers, url_of(node_id), node_id, CLUSTER_ID, CLAIM, self.members.all(),
            is_running=True, has_leader=True,
        )  # fmt: skip
        return replace(report, **changes)

    def edit_member(self, member_id: int, **changes: Any) -> None:
        """Change the applied membership without an entry."""
        views = [replace(view, **changes) if view.id == member_id else view for view in self.members.all()]
        self.members.load(views, self.members.removed)

    async def add_node(self, node_id: int, node: Node) -> None:
        """Respond to the inquiries at ``url_of(node_id)``."""
        self.nodes[node_id] = node
        listener = await self.world.net.listen("node", 2380 + node_id)

        async def respond(inquiry: Inquiry) -> InquiryResponse:
            node.inquiries.append(inquiry)
            node.on_inquiry(inquiry)
            if node.report is None:
                raise ConnectionResetError
            return InquiryResponse(msgspec.msgpack.encode(node.report))

        async def accept() -> None:
            while True:
                connection = await listener.accept()
                await serve_before_start(self.world, respond, None, 1, connection)
                connection.close()

        self.nursery.start_soon(accept)

    async def lead(self) -> None:
        """Make the member the leader, and wait until all voters have its first entry."""
        self.grants_votes = True
        await self.until(lambda: self.replica.is_leader and self.replica.applied_index)
        self.grants_votes = False
        await self.settle()

    async def follow(self) -> None:
        """Make the member a follower of "b"."""
        term = self.replica.term + 1

        async def send_heartbeats() -> None:
            while self.nodes[2].log != "down":
                self.receive(HeartbeatRequest(sender=2, to=1, term=term, leader_commit=0))
                await trio.sleep(0.5)

        self.nursery.start_soon(send_heartbeats)
        await self.settle()

    async def until(self, condition: Callable[[], object], seconds: float = 10) -> None:
        with trio.fail_after(seconds):
            while not condition():
                await self.clock.sleep(0.05)

    def has_proposed_change(self) -> bool:
        """Return whether the log has a membership change, even one that is not committed."""
        log = self.replica.state.log
        return any(entry.kind == EntryKind.CONF_CHANGE for entry in log.entries(1, log.last_index))

    def _log(self, level: str, message: str, /, **fields: object) -> None:
        if level in ("warn", "error"):
            self.warnings.append(" ".join(map(str, [message, *fields.values()])))

    async def _call_leader(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        self.leader_calls.append((method, payload))
        with trio.move_on_after(timeout):
            await self.respond_as_leader()
            return b""
        raise rpc_errors.TIMEOUT.fresh()

    def _send(self, messages: list[Message]) -> list[Message]:
        if self.replica.state.log.last_index > self._sent_index:
            self._sent_index = self.replica.state.log.last_index
            self.on_entry()
        self.sent.messages += messages
        for message in messages:
            node = self.nodes[message.to]
            head: dict[str, Any] = {"sender": message.to, "to": 1, "term": message.term}
            match message:
                case _ if node.log == "down":
                    pass
                case VoteRequest() if self.grants_votes:
                    self.receive(VoteReply(**head, vote_granted=True, pre_vote=message.pre_vote))
                case HeartbeatRequest() if not message.quiet:
                    self.receive(HeartbeatReply(**head, context=message.context, delay_ms=node.delay_ms))
                case AppendRequest() if node.log != "hung":
                    index = message.prev_log_index + len(message.entries)
                    reply = AppendReply(**head, success=True, match_index=index, session=message.session)
                    seconds = 1.5 * PEER_TIMEOUT if node.log == "late" else 0
                    self.nursery.start_soon(self._receive_after, seconds, reply)
        return []

    async def _receive_after(self, seconds: float, message: Message) -> None:
        await trio.sleep(seconds)
        self.receive(message)


def run(test: Callable[[LifecycleBench], Awaitable[None]], voters: int = 3) -> None:
    """Run ``test`` for at most 100 simulated seconds."""
    sim = SimWorld(0, ("node",))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            bench = LifecycleBench(sim, nursery, voters)
            for node_id, node in bench.nodes.items():
                await bench.add_node(node_id, node)
            nursery.start_soon(bench.loop.run)
            with trio.fail_after(100):
                await test(bench)
            nursery.cancel_scope.cancel()

    sim.run(main)


def on_bench(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn an async function into a test. It gets a bench with three voters, and then pytest's parameters."""

    def run_test(**parameters: Any) -> None:
        run(partial(test, **parameters))

    _, *parameters = inspect.signature(test).parameters.values()
    run_test.__signature__ = inspect.Signature(parameters)
    return run_test
