"""Read the history of a few keys while the members auto-compact it.

Members compact revisions older than 2 s (``--auto-compaction-retention``). An iteration changes a few keys,
reads them at older revisions, and replays their events with a watch. Each response must be correct or report
a compaction. ``checkers.auto_compaction`` checks afterward, when all compactions are known, that none came
too early. At the end, the first revision must get compacted, whichever member is leader.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import Compacted
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.faults.operator import LOGIN

from ..workload import feature_workload
from .base import Anomaly, FeatureClient
from .kv_model import KvModel

RETENTION_SECONDS: Final = 2.0
_STEPS: Final = (8, 20)
_PAUSE_MS: Final = 600
_NAMES: Final = "abcd"
_TIMEOUT_SECONDS: Final = 3 * RETENTION_SECONDS + 1  # each period compacts what is one period old
_MAX_TIMEOUT_SECONDS: Final = 25.0  # real clients are stopped soon after this
_POLL_SECONDS: Final = 0.5
_WATCH_SECONDS: Final = 1.0


@feature_workload(
    "auto-compaction",
    checks="retention guarantee",
    pause_ms=500,
    summary=(
        "With a retention of 2 s, historical reads are correct or report a compaction. Compaction "
        "happens, and never early."
    ),
    options={"auto_compaction_retention": RETENTION_SECONDS},
    explanation=(
        "Revisions within the retention period must stay readable, and older ones must eventually be "
        "compacted."
    ),
)
async def run_auto_compaction(feature: FeatureClient) -> None:
    """Change a few new keys with pauses, and read and watch their history in between."""
    iteration = _Iteration(feature)
    await iteration.put()
    steps = (
        iteration.put,
        iteration.put,
        iteration.delete,
        iteration.read_old_revision,
        iteration.read_old_revision,
        iteration.keys.verify_events,
        iteration.watch_before_compaction,
    )
    for _ in range(feature.rng.randrange(*_STEPS)):
        if not feature.context.stop.is_set():
            await feature.clock.sleep(feature.rng.randrange(_PAUSE_MS) / 1000)
        await feature.rng.choice(steps)()
    await iteration.watch_before_compaction()
    feature.deferred_check = iteration.finish


class _Iteration:
    """The steps of an iteration, and the model of its keys."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.client = feature.client
        self.keys = KvModel(feature, feature.name())
        feature.involve(ObjectId.component(Component.COMPACTION))
        self.serial = 0
        self.highest_compacted = 0  # of the revisions that were reported as compacted

    async def finish(self) -> None:
        """Verify the keys and their events. After healing, also require the first revision's compaction."""
        await self.keys.verify()
        await self.keys.verify_events()
        if self.feature.is_final:
            await self.wait_for_compaction()
            await self.watch_before_compaction()

    async def put(self) -> None:
        """Change one key."""
        self.serial += 1
        key = self.keys.key(self.rng.choice(_NAMES))
        value = b"%d" % self.serial
        response = await self.feature.expect_ok("put", partial(self.client.put, key, value), key=key.decode())
        self.keys.put(key, value, 0, response.header.revision)

    async def delete(self) -> None:
        """Delete one key, if it exists."""
        key = self.keys.key(self.rng.choice(_NAMES))
        response = await self.feature.expect_ok("delete", partial(self.client.delete, key), key=key.decode())
        self.feature.check_equal("deleted count", response.deleted, int(key in self.keys.rows))
        if response.deleted:
            self.keys.delete([key], response.header.revision)

    async def read_old_revision(self) -> None:
        """Read all keys at an older revision."""
        await self._try_read_at(self.rng.choice(self.keys.revisions))

    async def wait_for_compaction(self) -> None:
        """Wait until the first revision is compacted."""
        await self.put()  # a compaction keeps the latest revision
        timeout = min(_TIMEOUT_SECONDS * self.feature.timeout_scale, _MAX_TIMEOUT_SECONDS)
        with self.feature.clock.timeout(timeout):
            while await self._try_read_at(self.keys.revisions[0]):
                await self.feature.clock.sleep(_POLL_SECONDS)
            return
        raise Anomaly(
            f"revision {self.keys.revisions[0]} was never compacted, even after all faults had healed",
            objects=[ObjectId.revision(self.keys.revisions[0]), ObjectId.component(Component.COMPACTION)],
        )

    async def watch_before_compaction(self) -> None:
        """Check that a member cancels a watch that starts just before the oldest revision that it has."""
        await self.put()  # a watch that is not canceled delivers at least this
        context = self.feature.context
        with self.feature.clock.timeout(_WATCH_SECONDS), suppress(TercetError):
            async with context.client(context.number, login=LOGIN) as client:
                # A watch from revision 1 reveals the member's compaction revision, if it has compacted.
                oldest = await self._probe_compact_revision(client, 1)
                if oldest > 1:
                    reported = await self._probe_compact_revision(client, oldest - 1)
                    self.feature.check(
                        reported >= oldest,
                        f"the compact revision is {oldest}, but a watch from {oldest - 1} was accepted",
                        violates="compacted start",
                        objects=[self.keys.watch, ObjectId.revision(oldest)],
                    )

    async def _probe_compact_revision(self, client: RpcClient, start: int) -> int:
        """Return the compact revision with which a watch from ``start`` is canceled, or 0 if it delivers."""
        try:
            async with client.watch(self.keys.prefix, range_end=self.keys.end, start_revision=start) as watch:
                while not (await watch.receive()).events:  # skip progress notifications
                    pass
        except Compacted as error:
            return error.compact_revision
        return 0

    async def _try_read_at(self, revision: int) -> bool:
        """Read and verify the keys at a revision, or return False if it is compacted.

        Once a revision has been reported as compacted, neither it nor an earlier one may be readable.
        """
        get = partial(self.client.get, self.keys.prefix, range_end=self.keys.end, revision=revision)
        response = await self.feature.request("get", get, value=revision)
        if isinstance(response, RpcError):
            self.feature.check_equal(
                f"the error for revision {revision}",
                response,
                rpc_errors.COMPACTED,
                self.feature.last_call,
                objects=[ObjectId.revision(revision)],
            )
            self.highest_compacted = max(self.highest_compacted, revision)
            return False
        self.feature.check(
            revision > self.highest_compacted,
            f"revision {revision} is readable, but {self.highest_compacted} was compacted",
            self.feature.last_call,
            objects=[ObjectId.revision(revision), ObjectId.revision(self.highest_compacted)],
        )
        self.feature.check_equal(
            f"the keys at revision {revision}",
            response.kvs,
            self.keys.at(revision),
            self.feature.last_call,
            objects=[ObjectId.revision(revision)],
        )
        return True
