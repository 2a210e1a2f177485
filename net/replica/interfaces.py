"""Driver interfaces that the Raft loop depends on."""

from __future__ import annotations

from typing import Protocol

from tercet.core.machine import Machine
from tercet.core.raft.types import HardState, Message, SnapshotMeta, SnapshotRequest


class Outbox(Protocol):
    """The part of ``net.peers.transport.Peers`` that the loop uses."""

    def send(self, messages: list[Message]) -> list[Message]:
        """Send on a best-effort basis (Raft retransmits). Return the messages that were not sent."""

    def announce_claim(self) -> None:
        """Send this member's new claim to all peers, ahead of the messages that depend on it."""


class Snapshots(Protocol):
    """The driver that sends, receives and installs snapshots."""

    def send(self, request: SnapshotRequest) -> None:
        """Start sending a snapshot, and post ``SnapshotSent`` when the transfer ends."""

    async def install(self, meta: SnapshotMeta, hard_state: HardState) -> Machine:
        """Durably replace state and log with the received snapshot; return the new state machine."""

    def forget(self) -> None:
        """Discard the received snapshot."""
