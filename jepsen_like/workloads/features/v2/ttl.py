"""v2 API TTLs: each key lives as long as its most recent TTL says, across leader changes.

The owner refreshes its keys, changes their TTLs or removes them, as a lock holder would. Meanwhile members
crash, lag, and receive a snapshot instead of the refreshes. No key may expire early. After healing, none may
outlive its TTL plus an election.
"""

from __future__ import annotations

from math import inf
from typing import Final

import msgspec

from ..base import FeatureClient, Indeterminate
from .client import CALL_SECONDS, AnyMember

__all__ = ["play_ttls"]

_KEYS: Final = 5
_TTLS: Final = (1, 2, 4, 6)
_CHANGES: Final = (6, 12)
_PAUSE_SECONDS: Final = 0.5
_BOUND_SECONDS: Final = 3.0  # failure detection plus an election
_PATIENCE_SECONDS: Final = 9.0  # maximum final wait
_NOT_FOUND: Final = 100


class _Life(msgspec.Struct):
    """Bounds on a key's expiry in true seconds: it exists until ``early`` and not after ``late``.

    The ``*_in_doubt`` fields are the bounds from indeterminate calls, which may still take effect.
    """

    is_dir: bool
    early: float = 0.0
    late: float = inf
    early_in_doubt: float = inf
    late_in_doubt: float = 0.0

    def doubt(self, early: float, late: float) -> None:
        """Widen the bounds for an indeterminate TTL change."""
        self.early_in_doubt = min(self.early_in_doubt, early)
        self.late_in_doubt = max(self.late_in_doubt, late)
        self.lasts(self.early, self.late)

    def lasts(self, early: float, late: float) -> None:
        """Set the bounds for an acknowledged TTL change."""
        self.early, self.late = min(early, self.early_in_doubt), max(late, self.late_in_doubt)


async def play_ttls(feature: FeatureClient) -> None:
    """Run one iteration. The final one does nothing if earlier ones have checked something."""
    if feature.last and feature.judged:
        return
    keys = _Keys(feature)
    async with keys.members():
        for number in range(_KEYS):
            await keys.make(number)
        for _ in range(feature.draw.randrange(*_CHANGES)):
            await keys.change()
            await feature.clock.sleep(feature.draw.random() * _PAUSE_SECONDS)
    feature.later = keys.finish


class _Keys(AnyMember):
    def __init__(self, feature: FeatureClient) -> None:
        super().__init__(feature)
        self.root = "/" + feature.name()
        self.lives: dict[str, _Life] = {}

    async def make(self, number: int) -> None:
        """Create a file or a directory with a TTL."""
        path, is_dir = f"{self.root}/{number}", self.draw.random() < 0.3
        self.lives[path] = _Life(is_dir)
        await self._tell(path, self.draw.choice(_TTLS), {"dir": "true"} if is_dir else {"value": "made"})

    async def change(self) -> None:
        """Change or remove a key's TTL with a refresh or an update."""
        path = self.draw.choice(list(self.lives))
        ttl = self.draw.choice((*_TTLS, *_TTLS, 0))
        how = {"refresh": "true"} if ttl and self.draw.random() < 0.6 else {"value": "again"}
        how = {"dir": "true"} if self.lives[path].is_dir else how
        await self._tell(path, ttl, {**how, "prevExist": "true"})

    async def _tell(self, path: str, ttl: int, fields: dict[str, str]) -> None:
        """Set a key's TTL. 0 makes the key permanent."""
        asked, life = self.feature.now, self.lives[path]
        early = asked + ttl * (1 - self.feature.fast_clocks) if ttl else inf
        late = self.feature.now + ttl + _BOUND_SECONDS if ttl else inf
        try:
            reply = await self.ask("PUT", path, **fields, **({"ttl": ttl} if ttl else {}))
        except Indeterminate:  # it may have taken effect, or may do so later
            life.doubt(early, late + CALL_SECONDS)
            return
        if reply.body.get("errorCode") == _NOT_FOUND:
            self._may_be_gone(path)
            return
        self.feature.must(reply.status < 300, f"PUT {path} {fields} was rejected: {reply.body}")
        life.lasts(early, late + self.feature.now - asked)

    def _may_be_gone(self, path: str) -> None:
        left = self.lives[path].early - self.feature.now
        self.feature.must(self.feature.leaping or left <= 0, f"{path} expired {left:.3f} s before its TTL")

    async def finish(self) -> None:
        """Check that no key expired early. In the final iteration, also wait for all keys to expire."""
        if self.feature.last:
            ends = [life.late for life in self.lives.values() if life.late < inf]
            left = max([_BOUND_SECONDS, *(end - self.feature.now for end in ends)])
            await self.feature.clock.sleep(min(left, _PATIENCE_SECONDS))
        async with self.members():
            asked = self.feature.now
            reply = await self.ask("GET", self.root, quorum="true")
        there = {node["key"] for node in (reply.body.get("node") or {}).get("nodes", ())}
        for path, life in self.lives.items():
            late = asked - life.late
            if path not in there:
                self._may_be_gone(path)
            elif self.feature.last and not self.feature.leaping:
                self.feature.must(late <= 0, f"{path} still exists {late:.3f} s after it should have expired")
