"""Keys of API 2 that end: each lives for as long as it was last told to, whoever leads by then.

Their owner renews them, gives them another time or none, as one does who holds something. Meanwhile members
fall, lag, and get a snapshot instead of what was renewed. Nothing ends early, and when all is healed nothing
stays for longer than an election on top of its time.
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
_BOUND_SECONDS: Final = 3.0  # an election and its detection
_PATIENCE_SECONDS: Final = 9.0  # in the end
_NOT_FOUND: Final = 100


class _Life(msgspec.Struct):
    """True seconds: it is there until ``early``, and not after ``late``.

    The others are what calls without an answer would make of them, which may still be carried out.
    """

    is_dir: bool
    early: float = 0.0
    late: float = inf
    early_in_doubt: float = inf
    late_in_doubt: float = 0.0

    def doubt(self, early: float, late: float) -> None:
        """It may live so long from now on, or not."""
        self.early_in_doubt = min(self.early_in_doubt, early)
        self.late_in_doubt = max(self.late_in_doubt, late)
        self.lasts(self.early, self.late)

    def lasts(self, early: float, late: float) -> None:
        """It was told to live so long."""
        self.early, self.late = min(early, self.early_in_doubt), max(late, self.late_in_doubt)


async def play_ttls(feature: FeatureClient) -> None:
    """One scene; the last one is the end of what there is."""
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
        """A file or a directory with a time to live."""
        path, is_dir = f"{self.root}/{number}", self.draw.random() < 0.3
        self.lives[path] = _Life(is_dir)
        await self._tell(path, self.draw.choice(_TTLS), {"dir": "true"} if is_dir else {"value": "made"})

    async def change(self) -> None:
        """Give one another time, or none, in one of the ways that there are."""
        path = self.draw.choice(list(self.lives))
        ttl = self.draw.choice((*_TTLS, *_TTLS, 0))
        how = {"refresh": "true"} if ttl and self.draw.random() < 0.6 else {"value": "again"}
        how = {"dir": "true"} if self.lives[path].is_dir else how
        await self._tell(path, ttl, {**how, "prevExist": "true"})

    async def _tell(self, path: str, ttl: int, fields: dict[str, str]) -> None:
        """Say how long a key is to live; 0: for good."""
        asked, life = self.feature.now, self.lives[path]
        early = asked + ttl * (1 - self.feature.fast_clocks) if ttl else inf
        late = self.feature.now + ttl + _BOUND_SECONDS if ttl else inf
        try:
            reply = await self.ask("PUT", path, **fields, **({"ttl": ttl} if ttl else {}))
        except Indeterminate:  # it may be done, or may yet be
            life.doubt(early, late + CALL_SECONDS)
            return
        if reply.body.get("errorCode") == _NOT_FOUND:
            self._may_be_gone(path)
            return
        self.feature.must(reply.status < 300, f"PUT {path} {fields} was refused: {reply.body}")
        life.lasts(early, late + self.feature.now - asked)

    def _may_be_gone(self, path: str) -> None:
        left = self.lives[path].early - self.feature.now
        self.feature.must(self.feature.leaping or left <= 0, f"{path} is gone {left:.3f} s before its time")

    async def finish(self) -> None:
        """Nothing has ended early; in the end, wait until all should have ended."""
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
                self.feature.must(late <= 0, f"{path} is there still, {late:.3f} s too long")
