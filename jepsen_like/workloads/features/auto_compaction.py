"""Read the history of a few keys while the members auto-compact it.

Members compact revisions older than 2 s (``--auto-compaction-retention``). An iteration changes a few keys,
reads them at older revisions, and replays their events with a watch. Each response must be correct or report
a compaction. ``checkers.auto_compaction`` checks afterward, when all compactions are known, that none came
too early. At the end, the first revision must get compacted, whichever member is leader.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError

from .base import Anomaly, FeatureClient
from .kv_model import KvModel

__all__ = ["RETENTION_SECONDS", "play_past"]

RETENTION_SECONDS: Final = 2.0
_STEPS: Final = (8, 20)
_PAUSE_MS: Final = 600
_NAMES: Final = "abcd"
_PATIENCE_SECONDS: Final = 3 * RETENTION_SECONDS + 1  # each period compacts what is one period old
_LONGEST_SECONDS: Final = 25.0  # real clients are stopped soon after this
_POLL_SECONDS: Final = 0.2


async def play_past(feature: FeatureClient) -> None:
    """Run one iteration."""
    scene = _Scene(feature)
    await scene.put()
    steps = (scene.put, scene.put, scene.delete, scene.look_back, scene.look_back, scene.keys.watch_again)
    for _ in range(feature.draw.randrange(*_STEPS)):
        if not feature.setting.stop.is_set():
            await feature.clock.sleep(feature.draw.randrange(_PAUSE_MS) / 1000)
        await feature.draw.choice(steps)()
    feature.later = scene.finish


class _Scene:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw, self.client = feature, feature.draw, feature.client
        self.keys = KvModel(feature, feature.name())
        self.serial = 0
        self.gone = 0  # the highest revision that was reported as compacted

    async def finish(self) -> None:
        """Verify the keys and their events. After healing, also wait for the first revision to be
        compacted.
        """
        await self.keys.look()
        await self.keys.watch_again()
        if self.feature.last:
            await self.outlive()

    async def put(self) -> None:
        """Change one key."""
        self.serial += 1
        key, value = self.keys.key(self.draw.choice(_NAMES)), b"%d" % self.serial
        done = await self.feature.ask("put", partial(self.client.put, key, value), key=key.decode())
        self.keys.put(key, value, 0, done.header.revision)

    async def delete(self) -> None:
        """Delete one key, if it exists."""
        key = self.keys.key(self.draw.choice(_NAMES))
        done = await self.feature.ask("delete", partial(self.client.delete, key), key=key.decode())
        self.feature.same("deleted count", done.deleted, int(key in self.keys.rows))
        if done.deleted:
            self.keys.delete([key], done.header.revision)

    async def look_back(self) -> None:
        """Read all keys at an older revision."""
        await self._is_there(self.draw.choice(self.keys.revisions))

    async def outlive(self) -> None:
        """Write new revisions until the first one is compacted."""
        patience = min(_PATIENCE_SECONDS * self.feature.patience, _LONGEST_SECONDS)
        with self.feature.clock.timeout(patience):
            while await self._is_there(self.keys.revisions[0]):
                await self.put()
                await self.feature.clock.sleep(_POLL_SECONDS)
            return
        raise Anomaly(
            f"revision {self.keys.revisions[0]} was never compacted, even after all faults had healed"
        )

    async def _is_there(self, revision: int) -> bool:
        """Verify a revision. Return False if it is compacted, which implies that all earlier ones are."""
        get = partial(self.client.get, self.keys.prefix, range_end=self.keys.end, revision=revision)
        found = await self.feature.answer("get", get, value=revision)
        if isinstance(found, RpcError):
            self.feature.same(f"the error for revision {revision}", found, rpc_errors.COMPACTED)
            self.gone = max(self.gone, revision)
            return False
        self.feature.must(
            revision > self.gone, f"revision {revision} is readable, but {self.gone} was compacted"
        )
        self.feature.same(f"the keys at revision {revision}", found.kvs, self.keys.at(revision))
        return True
