"""The snapshot driver of one member: connects the sender, the receiver and the committer.

The sender and receiver transfer opaque rows; only the committer interprets them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from tercet.core.machine import Machine
from tercet.core.raft.types import Event, HardState, Receive, SnapshotMeta, SnapshotRequest
from tercet.core.wire.peer import FrameDecoder

from ..world import Backend, BackendView, Connection, World
from .snapshot_receive import SnapshotReceiver
from .snapshot_send import PeerDialer, SnapshotSender


class _Committer(Protocol):
    """The part of ``net.storage.committer.Committer`` that the driver uses."""

    def view_for_peer(self, member_id: int) -> tuple[SnapshotMeta, BackendView]: ...

    async def receive(self) -> Backend: ...

    async def require_space(self, size: int) -> None: ...

    def discard(self, received: Backend) -> None: ...

    async def install(self, received: Backend, hard_state: HardState) -> Machine: ...


class SnapshotDriver:
    """Implements ``net.replica.interfaces.Snapshots`` for one member.

    Args:
        post_event: Posts an event to the member's core.
        connections: Opens connections to other members.
        peer_timeout: Seconds; see ``MemberConfig.peer_timeout``.
    """

    COMPONENTS = ("sender", "receiver")

    def __init__(
        self,
        world: World,
        member_id: int,
        post_event: Callable[[Event], None],
        connections: PeerDialer,
        committer: _Committer,
        peer_timeout: float,
    ) -> None:
        """Create the sender and the receiver, both of which report to the core with ``post_event``."""
        self._probe = world.probe
        self._committer = committer
        self.sender = SnapshotSender(world, connections, committer.view_for_peer, post_event, peer_timeout)
        self.receiver = SnapshotReceiver(
            world,
            member_id,
            committer.receive,
            committer.discard,
            lambda request: post_event(Receive(request)),
            committer.require_space,
            peer_timeout,
        )
        #: Serves an incoming snapshot connection.
        self.serve: Callable[[int, Connection, FrameDecoder], Awaitable[None]] = self.receiver.serve

    async def run(self) -> None:
        """Run until cancelled. Must run for the member's lifetime."""
        await self.sender.run()

    def send(self, request: SnapshotRequest) -> None:
        """Start sending a snapshot, and post ``SnapshotSent`` when the transfer ends."""
        self.sender.send(request)

    async def install(self, meta: SnapshotMeta, hard_state: HardState) -> Machine:
        """Durably replace state and log with the received snapshot; return the new state machine."""
        self._probe.gauge("etcd_server_snapshot_apply_in_progress_total", 1.0)
        machine = await self._committer.install(self.receiver.take(meta), hard_state)
        self._probe.gauge("etcd_server_snapshot_apply_in_progress_total", 0.0)
        self.receiver.forget(taken=True)
        self._probe.log("info", "applied snapshot", index=meta.index, term=meta.term)
        return machine

    def on_applied(self, index: int) -> None:
        """Delete an abandoned transfer if the member has applied the log up to its index."""
        self.receiver.on_applied(index)

    def forget(self) -> None:
        """Discard the received snapshot."""
        self.receiver.forget()
