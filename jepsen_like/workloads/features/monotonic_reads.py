"""Monotonic reads per member: a serializable read never returns a revision below one that the same member
has returned before, across restarts.

For each member, one task writes and another one reads, retrying until the member responds. After a crash, a
read is therefore among the first requests that the restarted member receives.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from tercet.core.rpc_errors import RpcError
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.faults.operator import LOGIN

from ..workload import feature_workload
from .base import FeatureClient, Indeterminate

_READS: Final = 25  # per member and iteration
_READ_PAUSE_MS: Final = 300
_WRITE_PAUSE_MS: Final = 600
_FAILURES_MAX: Final = 10  # failed reads in one iteration
_CALL_SECONDS: Final = 1.0


@feature_workload(
    "monotonic-reads",
    checks="monotonic reads",
    pause_ms=20,
    summary=(
        "A serializable read never returns a revision below one that the same member has returned, "
        "across restarts."
    ),
    explanation=(
        "A member must never return a revision below one that it returned before, even after a restart."
    ),
)
async def run_monotonic_reads(feature: FeatureClient) -> None:
    """Run one iteration on all members concurrently."""

    async def check(member: int) -> None:
        async with feature.context.client(member, request_timeout=_CALL_SECONDS, login=LOGIN) as client:
            session = _Session(feature, client)
            await feature.concurrently(session.write, session.read)

    await feature.concurrently(*(partial(check, member) for member in range(len(feature.context.endpoints))))


class _Session:
    """The requests to one endpoint, and the highest revisions in its responses."""

    def __init__(self, feature: FeatureClient, client: RpcClient) -> None:
        self._feature = feature
        self._client = client
        self._key = feature.name().encode()
        self._highest_revisions: dict[int, int] = {}  # by member ID: a new member may take the endpoint
        self._has_read_ended = False

    async def write(self) -> None:
        """Write until ``read`` has ended."""
        feature = self._feature
        client = self._client
        while not self._has_read_ended:
            with suppress(Indeterminate):
                put = await feature.request("put", partial(client.put, self._key, b"v"), client=client)
                if not isinstance(put, RpcError):
                    self._record_revision(put.header.member_id, put.header.revision)
            await feature.clock.sleep(feature.rng.randint(1, _WRITE_PAUSE_MS) / 1000)

    async def read(self) -> None:
        """Read repeatedly. Raises ``Anomaly`` for a stale read, and ``Indeterminate`` if many fail."""
        feature = self._feature
        failures = 0
        try:
            for _ in range(_READS):
                try:
                    await self._read_once()
                except Indeterminate:
                    failures += 1
                    if failures == _FAILURES_MAX or feature.context.stop.is_set():
                        raise
                if feature.context.stop.is_set():
                    return
                await feature.clock.sleep(feature.rng.randint(1, _READ_PAUSE_MS) / 1000)
        finally:
            self._has_read_ended = True

    async def _read_once(self) -> None:
        """Read serializably, and compare with the revisions that the member had returned before this read."""
        feature = self._feature
        client = self._client
        # Take a copy, because a write that ends during the read does not count.
        highest_before_read = dict(self._highest_revisions)
        read = await feature.request("get", partial(client.get, self._key, serializable=True), client=client)
        if isinstance(read, RpcError):
            raise read
        revision = read.header.revision
        required = highest_before_read.get(read.header.member_id, 0)
        feature.check(
            revision >= required,
            f"a serializable read returned revision {revision} from a member that had returned {required}",
            feature.last_call,
            objects=[ObjectId.revision(required), ObjectId.component(Component.STORAGE)],
        )
        self._record_revision(read.header.member_id, revision)

    def _record_revision(self, member_id: int, revision: int) -> None:
        self._highest_revisions[member_id] = max(revision, self._highest_revisions.get(member_id, 0))
