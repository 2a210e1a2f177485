"""The past of some keys, while members forget it by themselves.

Members compact what is older than two seconds (``--auto-compaction-retention``). A scene changes a few
keys, reads them as they were, and has a watch tell all that happened. Each answer is the whole truth, or says
that it is compacted; whether that came too early is judged afterwards (``checkers.retention``), when all
compactions are known. In the end the first revision has to be forgotten, whoever leads by then.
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
_PATIENCE_SECONDS: Final = 3 * RETENTION_SECONDS + 1  # what is a period old goes once in a period
_LONGEST_SECONDS: Final = 25.0  # then real clients are soon cut off
_POLL_SECONDS: Final = 0.2


async def play_past(feature: FeatureClient) -> None:
    """One scene."""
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
        self.gone = 0  # the highest revision that was refused

    async def finish(self) -> None:
        """All is as it was left; and once nothing is broken any more, its beginning is forgotten."""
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
        """Delete one key, if it is there."""
        key = self.keys.key(self.draw.choice(_NAMES))
        done = await self.feature.ask("delete", partial(self.client.delete, key), key=key.decode())
        self.feature.same("how many were deleted", done.deleted, int(key in self.keys.rows))
        if done.deleted:
            self.keys.delete([key], done.header.revision)

    async def look_back(self) -> None:
        """Read all keys as they were at some revision."""
        await self._is_there(self.draw.choice(self.keys.revisions))

    async def outlive(self) -> None:
        """Wait until the first revision is forgotten, which takes new ones."""
        patience = min(_PATIENCE_SECONDS * self.feature.patience, _LONGEST_SECONDS)
        with self.feature.clock.timeout(patience):
            while await self._is_there(self.keys.revisions[0]):
                await self.put()
                await self.feature.clock.sleep(_POLL_SECONDS)
            return
        raise Anomaly(f"revision {self.keys.revisions[0]} is never forgotten, though all is healed")

    async def _is_there(self, revision: int) -> bool:
        """False when it is compacted; then all before it is, too."""
        get = partial(self.client.get, self.keys.prefix, range_end=self.keys.end, revision=revision)
        found = await self.feature.answer("get", get, value=revision)
        if isinstance(found, RpcError):
            self.feature.same(f"the refusal of revision {revision}", found, rpc_errors.COMPACTED)
            self.gone = max(self.gone, revision)
            return False
        self.feature.must(revision > self.gone, f"revision {revision} is there, {self.gone} was compacted")
        self.feature.same(f"the keys at revision {revision}", found.kvs, self.keys.at(revision))
        return True
