"""v2 API TTLs: each key lives as long as its most recent TTL says, across leader changes.

The owner refreshes its keys, changes their TTLs or removes them, as a lock holder would. Meanwhile members
crash, lag, and receive a snapshot instead of the refreshes. No key may expire early. After healing, none may
outlive its TTL plus an election.
"""

from __future__ import annotations

from math import inf, isinf
from typing import Final

import msgspec

from tercet.sim.common.objects import Component, ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .client import CALL_SECONDS, AnyMember

_KEYS: Final = 5
_TTLS: Final = (1, 2, 4, 6)
_CHANGES: Final = (6, 12)
_PAUSE_SECONDS: Final = 0.5
_EARLY_SECONDS: Final = (0.001, 0.008)  # of a refresh before the deadline, to allow for the latency
_BOUND_SECONDS: Final = 3.0  # failure detection plus an election
_MAX_WAIT_SECONDS: Final = 9.0  # maximum final wait
_NOT_FOUND: Final = 100


class _Lifetime(msgspec.Struct):
    """Bounds on a key's expiry in true seconds: it exists until ``earliest`` and not after ``latest``.

    The ``*_in_doubt`` fields are the bounds from indeterminate calls, which may still take effect.
    """

    is_dir: bool
    earliest: float = 0.0
    latest: float = inf
    earliest_in_doubt: float = inf
    latest_in_doubt: float = 0.0

    def widen(self, earliest: float, latest: float) -> None:
        """Widen the bounds for an indeterminate TTL change."""
        self.earliest_in_doubt = min(self.earliest_in_doubt, earliest)
        self.latest_in_doubt = max(self.latest_in_doubt, latest)
        self.set_bounds(self.earliest, self.latest)

    def set_bounds(self, earliest: float, latest: float) -> None:
        """Set the bounds for an acknowledged TTL change."""
        self.earliest = min(earliest, self.earliest_in_doubt)
        self.latest = max(latest, self.latest_in_doubt)


@feature_workload(
    "ttls",
    checks="TTL guarantee",
    pause_ms=100,
    summary=(
        "v2 API keys and directories whose TTLs are refreshed, changed or removed expire neither "
        "early nor, after healing, late."
    ),
    gateway=False,
    weight=0.35,
    options={"enable_v2": True},
    wall_clock=True,
    explanation="A v2 key must live as long as its most recent TTL, and must expire soon after that.",
)
async def run_ttls(feature: FeatureClient) -> None:
    """Run one iteration. The final one does nothing if earlier ones have checked something."""
    if feature.is_final and feature.checked:
        return
    keys = _Keys(feature)
    async with keys.members():
        if not feature.is_final:
            await keys.race_expiry()
        for number in range(_KEYS):
            await keys.create(number)
        for _ in range(feature.rng.randrange(*_CHANGES)):
            await keys.change()
            if feature.context.stop.is_set():  # the final wait needs the remaining time
                break
            await feature.clock.sleep(feature.rng.random() * _PAUSE_SECONDS)
    feature.deferred_check = keys.finish


class _Keys(AnyMember):
    """The keys of an iteration, and when each of them may expire."""

    def __init__(self, feature: FeatureClient) -> None:
        super().__init__(feature)
        self.root = "/" + feature.name()
        feature.involve(ObjectId.prefix(self.root), ObjectId.component(Component.V2))
        self.lifetimes: dict[str, _Lifetime] = {}

    async def create(self, number: int) -> None:
        """Create a file or a directory with a TTL."""
        path = f"{self.root}/{number}"
        is_dir = self.rng.random() < 0.3
        self.lifetimes[path] = _Lifetime(is_dir)
        await self._set_ttl(path, self.rng.choice(_TTLS), {"dir": "true"} if is_dir else {"value": "made"})

    async def race_expiry(self) -> None:
        """Refresh a key at about its deadline. If that succeeds, an expiry in flight must not delete it."""
        path = f"{self.root}/race"
        refresh = {"refresh": "true", "prevExist": "true"}
        self.lifetimes[path] = _Lifetime(is_dir=False)
        await self._set_ttl(path, 1, {"value": "made"})
        await self.feature.clock.sleep(1 - self.rng.uniform(*_EARLY_SECONDS))
        # The first refresh races with the expiry. The second one shows whether the key has survived it.
        for _ in range(2):
            await self._set_ttl(path, 2, refresh)

    async def change(self) -> None:
        """Change or remove a key's TTL with a refresh or an update."""
        path = self.rng.choice(list(self.lifetimes))
        ttl = self.rng.choice((*_TTLS, *_TTLS, 0))
        is_refresh = ttl and self.rng.random() < 0.6
        if self.lifetimes[path].is_dir:
            fields = {"dir": "true"}
        elif is_refresh:
            fields = {"refresh": "true"}
        else:
            fields = {"value": "again"}
        await self._set_ttl(path, ttl, {**fields, "prevExist": "true"})

    async def _set_ttl(self, path: str, ttl: int, fields: dict[str, str]) -> None:
        """Set a key's TTL. 0 makes the key permanent.

        Update the bounds on its expiry. If the key is already gone, check that it has not expired early.
        """
        sent_at = self.feature.now
        lifetime = self.lifetimes[path]
        if ttl:
            earliest = sent_at + ttl * (1 - self.feature.fast_clocks)
            latest = self.feature.now + ttl + _BOUND_SECONDS
            ttl_field = {"ttl": ttl}
        else:
            earliest = inf
            latest = inf
            ttl_field = {}
        try:
            reply = await self.request("PUT", path, **fields, **ttl_field)
        except Indeterminate:  # it may have taken effect, or may do so later
            lifetime.widen(earliest, latest + CALL_SECONDS)
            return
        if reply.body.get("errorCode") == _NOT_FOUND:
            self._check_not_early(path)
            return
        self.feature.check(
            reply.status < 300,
            f"PUT {path} {fields} was rejected: {reply.body}",
            objects=[ObjectId.key(path)],
        )
        # The TTL may have started as late as the response, so the upper bound moves by the call's duration.
        lifetime.set_bounds(earliest, latest + self.feature.now - sent_at)

    def _check_not_early(self, path: str) -> None:
        """Check that a key that no longer exists had reached the end of its TTL."""
        seconds_left = self.lifetimes[path].earliest - self.feature.now
        if isinf(seconds_left):
            text = f"{path} expired without a TTL"
        else:
            text = f"{path} expired {seconds_left:.3f} s before its TTL"
        may_have_expired = self.feature.clocks_jump or seconds_left <= 0
        self.feature.check(may_have_expired, text, objects=[ObjectId.key(path)])

    async def finish(self) -> None:
        """Check that no key expired early. In the final iteration, also wait for all keys to expire."""
        if self.feature.is_final:
            await self._wait_for_expiries()
        async with self.members():
            sent_at = self.feature.now
            reply = await self.request("GET", self.root, quorum="true")
        directory = reply.body.get("node") or {}
        existing = {node["key"] for node in directory.get("nodes", ())}
        for path, lifetime in self.lifetimes.items():
            overdue_seconds = sent_at - lifetime.latest
            if path not in existing:
                self._check_not_early(path)
            elif self.feature.is_final and not self.feature.clocks_jump:
                self.feature.check(
                    overdue_seconds <= 0,
                    f"{path} still exists {overdue_seconds:.3f} s after it should have expired",
                    objects=[ObjectId.key(path)],
                )

    async def _wait_for_expiries(self) -> None:
        """Sleep until every key with a TTL must have expired, but at most ``_MAX_WAIT_SECONDS``."""
        deadlines = [lifetime.latest for lifetime in self.lifetimes.values() if lifetime.latest < inf]
        seconds_left = max([_BOUND_SECONDS, *(deadline - self.feature.now for deadline in deadlines)])
        await self.feature.clock.sleep(min(seconds_left, _MAX_WAIT_SECONDS))
