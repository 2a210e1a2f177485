"""The methods of ``Client`` that inspect and administer the cluster."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import PurePath

import trio

from ...common.cluster_health import Health
from ...real.client_world import process_name
from ..cluster.operations import read_health, transfer_leadership
from ..rpc.values import Member, Status
from .base import ClientBase


class ClusterMethods(ClientBase):
    async def members(self) -> list[Member]:
        """Return the members, sorted by ID, as the connected member knows them. This needs no quorum."""
        return sorted(await self._client.members(), key=lambda member: member.id)

    async def add_member(self, peer_urls: str | Sequence[str], *, learner: bool = False) -> Member:
        """Add a member. Start it afterward, with ``--initial-cluster-state=existing``.

        Args:
            peer_urls: The URL or URLs at which other members will dial it, such as ``http://n4:2380``.
            learner: Add it without a vote. A voter counts toward the quorum even before it has started.

        Returns:
            The new member, which has no name and no client URLs until it has started.

        Raises:
            Rejected: A URL is invalid or in use, the limit on learners is reached, no quorum would remain, or
                the user is not an administrator. The membership is unchanged.
            OutcomeUnknown: The member may or may not have been added; look for its URL in ``members``.
        """
        urls = [peer_urls] if isinstance(peer_urls, str) else peer_urls
        return await self._client.add_member(urls, learner=learner)

    async def promote_member(self, member_id: int) -> None:
        """Make a learner a voter. A learner that was started with ``--auto-promote`` needs no such call.

        Args:
            member_id: The learner's ``Member.id``.

        Raises:
            Rejected: The member is not a learner, it has not caught up yet, or the user is not an
                administrator. The membership is unchanged.
            OutcomeUnknown: The learner may or may not have been promoted.
        """
        await self._client.promote_member(member_id)

    async def update_member(self, member_id: int, peer_urls: str | Sequence[str]) -> list[Member]:
        """Change the address at which the other members dial a member.

        Args:
            member_id: The member's ``Member.id``.
            peer_urls: Its new URL or URLs, such as ``http://n4:2380``.

        Returns:
            All members after the change, sorted by ID.

        Raises:
            Rejected: There is no such member, a URL is invalid or in use, or the user is not an
                administrator. The membership is unchanged.
            OutcomeUnknown: The URLs may or may not have been changed.
        """
        urls = [peer_urls] if isinstance(peer_urls, str) else peer_urls
        return sorted(await self._client.update_member(member_id, urls), key=lambda member: member.id)

    async def remove_member(self, member_id: int) -> None:
        """Remove a member permanently. It stops when it learns of its removal.

        Args:
            member_id: The member's ``Member.id``.

        Raises:
            Rejected: There is no such member, the remaining ones would have no quorum, or the user is not an
                administrator. The membership is unchanged.
            OutcomeUnknown: The member may or may not have been removed. Keep it running until it stops.
        """
        await self._client.remove_member(member_id)

    async def status(self) -> Status:
        """Return the status of the connected member, including its leader. This needs no quorum."""
        return await self._client.status()

    async def health(self) -> Health:
        """Return the cluster's health, as ``tercet top`` shows it. This needs no quorum.

        The connected member queries the others, which can add 8 s to the timeout. If it finds no leader, the
        client also queries its other endpoints. Through a learner, the summary has IDs instead of names.

        Raises:
            Rejected: No member is reachable, or the server is etcd, which lacks this service.
            OutcomeUnknown: The member did not respond in time.
        """
        return await read_health(self._client)

    async def metrics(self) -> str:
        """Return the metrics of this client's tasks and mirrors as Prometheus text, without a request.

        Serve the text from a route of the application. Each sample has the label ``process``, as
        ``HOST:PID``, so the counters of web workers that share a port do not mix.
        """
        await trio.lowlevel.checkpoint()
        return self._client.metrics.render(process_name(self._client.world))

    async def transfer_leadership(self, member_id: int | None = None) -> None:
        """Make a voter the Raft leader, and wait until it leads. Writes pause for up to an election timeout.

        With etcd, ``member_id`` is required, and the leader must be among the endpoints.

        Args:
            member_id: The voter's ``Member.id``. None: the most up-to-date voter other than the leader.

        Raises:
            Rejected: There is no such voter, or the user is not an administrator. No transfer has started.
            OutcomeUnknown: The voter did not take over in time. ``status`` shows the leader.
        """
        await transfer_leadership(self._client, member_id or 0)

    async def save_snapshot(self, path: str | PurePath) -> int:
        """Save a snapshot with every write acknowledged before this call, like ``tercetctl snapshot save``.

        The file is written as ``PATH.part``, verified, synced and renamed, so a failed or cancelled download
        leaves an earlier file at ``path`` intact. The download has no time limit while it makes progress.

        Args:
            path: A file on this host, in an existing directory.

        Returns:
            The revision of the snapshot.

        Raises:
            Rejected: No quorum has confirmed that the member is current, its data is corrupt, the download
                has stalled, or the user is not an administrator.
            OutcomeUnknown: The connection was lost. Nothing was saved.
            OSError: The file cannot be written, or another call is writing it.
        """
        from ..cluster.snapshot_download import save_snapshot  # lazy: etcd's file formats are slow to import

        return await save_snapshot(self._client, str(path))
