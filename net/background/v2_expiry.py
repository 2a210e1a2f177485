"""TTL expiry of v2 keys. Every member tracks deadlines on its monotonic clock; the leader proposes expiries.

A TTL starts when its write is applied, which happens almost simultaneously on all members, so clock skew and
leader changes do not affect it. Only keys that were written before this member started, or that arrived in a
snapshot, use their wall-clock expiration time.

An expiry entry includes the expected expiration time, so a key whose TTL has since changed is not deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
import trio

from tercet.core.lease.deadlines import Deadlines
from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import RpcError
from tercet.core.v2.timestamps import SECOND
from tercet.core.v2.values import Event, Expiry

from ..common.work import WorkReport
from ..replica.replica import Replica
from ..world import World

_EXPIRED_PER_ENTRY: Final = 500  # keys per entry
#: Tolerated number of stale deadlines (keys deleted with their directory); the leader drops them when due.
_STALE_MAX: Final = 1000
_PATH_OVERHEAD_BYTES: Final = 16  # at most, in the encoded entry
_RETRY_SECONDS: Final = 0.1
_IDLE_POLL_SECONDS: Final = 3600.0


class V2Expiry:
    """Tracks the v2 key deadlines of one member."""

    PENDING_WORK = ("_expiring",)

    def __init__(self, world: World, replica: Replica) -> None:
        """Subscribe to the replica's v2 events, snapshots and changes of role."""
        self._clock = world.clock
        self._replica = replica
        self._deadlines = Deadlines[str]()
        self._tracked: dict[str, int] = {}  # expiration time of each tracked key
        self._tracks_old_keys = False  # whether keys that existed at startup are tracked
        self._expiring: dict[str, None] = {}  # the keys with an expiry in flight
        self._has_last_expiry_failed = False  # if so, the next one is delayed
        self._check_now = trio.Event()
        replica.subscribe_v2(self._on_events)
        replica.on_installed.append(lambda _: self._track_by_wall_clock())
        replica.on_soft_state.append(lambda _: self._check_now.set())

    async def run(self) -> None:
        """Propose the expiry of overdue keys until cancelled."""
        while True:
            self._check_now = trio.Event()
            with self._clock.timeout(self._seconds_until_check()):
                await self._check_now.wait()
            self._has_last_expiry_failed = False
            if self._is_ready_leader():
                self._ensure_old_keys_tracked()
                self._expire_overdue()

    def _is_ready_leader(self) -> bool:
        """Return whether this member leads and has applied all entries of earlier terms."""
        replica = self._replica
        return replica.is_leader and replica.machine.applied_term >= replica.term

    def _ensure_old_keys_tracked(self) -> None:
        """Start tracking the keys that existed at startup, unless that has been done."""
        if not self._tracks_old_keys:
            self._track_by_wall_clock()

    def _seconds_until_check(self) -> float:
        """Return how long ``run`` waits if nothing changes. Only a leader waits for the next deadline."""
        if not self._replica.is_leader:
            return _IDLE_POLL_SECONDS
        if self._expiring or self._has_last_expiry_failed or not self._is_ready_leader():
            return _RETRY_SECONDS
        self._ensure_old_keys_tracked()
        deadline = self._deadlines.next_deadline()
        if deadline is None:
            return _IDLE_POLL_SECONDS
        return max(0.0, deadline - self._clock.monotonic())

    def _track_by_wall_clock(self) -> None:
        """Track all keys by wall-clock expiration time. Unchanged keys keep their deadline."""
        self._tracks_old_keys = True
        now = self._clock.monotonic()
        wall_now = int(self._clock.wall() * SECOND)
        for path, expiration in self._replica.machine.v2.tree.expirations.items():
            if self._tracked.get(path) != expiration:
                seconds_left = max(0.0, (expiration - wall_now) / SECOND)
                self._track(path, expiration, deadline=now + seconds_left)
        self._check_now.set()

    def _track(self, path: str, expiration: int, deadline: float) -> None:
        self._tracked[path] = expiration
        self._deadlines.set(path, deadline)

    def _forget(self, path: str) -> None:
        self._tracked.pop(path, None)
        self._deadlines.drop(path)

    def _on_events(self, events: Sequence[Event], is_replayed: bool) -> None:
        """Start, restart or drop the deadlines of the keys that a batch of entries has changed."""
        expirations = self._replica.machine.v2.tree.expirations
        # A replayed write is old, so its TTL must not start now. It is tracked by the wall clock instead.
        if is_replayed or not (expirations or self._tracked):
            return
        now = self._clock.monotonic()
        latest_nodes = {event.node.key: event.node for event in events}  # the last TTL wins
        for path, node in latest_nodes.items():
            expiration = expirations.get(path)
            if expiration is None:
                if path in self._tracked:
                    self._forget(path)
                continue
            has_new_expiration = self._tracked.get(path) != expiration
            if has_new_expiration and node.expiration is not None:
                self._track(path, expiration, now + node.ttl)
                self._check_now.set()
        self._forget_stale_if_many()
        # This comes last, so that the keys above keep the deadlines that do not depend on the wall clock.
        self._ensure_old_keys_tracked()

    def _forget_stale_if_many(self) -> None:
        """Drop the deadlines of the keys that were deleted with their directory, once there are many.

        Such keys have no events of their own, so their deadlines accumulate.
        """
        expirations = self._replica.machine.v2.tree.expirations
        if len(self._tracked) <= 2 * len(expirations) + _STALE_MAX:
            return
        stale_paths = [path for path, tracked in self._tracked.items() if expirations.get(path) != tracked]
        for path in stale_paths:
            self._forget(path)

    def _expire_overdue(self) -> None:
        """Propose one entry that expires overdue keys, if there are any."""
        overdue = self._select_overdue()
        if not overdue:
            return
        paths = list(overdue)
        self._expiring.update(dict.fromkeys(paths))
        expiry = Expiry(int(self._clock.wall() * SECOND), tuple(overdue.items()))
        # A member with a higher --max-request-bytes may have accepted a path that exceeds this one's.
        self._replica.requests.propose_internal(
            Command.V2_EXPIRE, msgspec.msgpack.encode(expiry), partial(self._on_expiry_outcome, paths)
        )

    def _select_overdue(self) -> dict[str, int]:
        """Return the expiration times of as many overdue keys as fit into half of the request limit.

        Keys with an expiry in flight are skipped, and keys that no longer exist are forgotten.
        """
        expirations = self._replica.machine.v2.tree.expirations
        overdue: dict[str, int] = {}
        room_bytes = self._replica.limits.max_request_bytes // 2
        for path in self._deadlines.due(self._clock.monotonic(), _EXPIRED_PER_ENTRY):
            expiration = self._tracked[path]
            if expirations.get(path) != expiration:  # deleted with its directory
                self._forget(path)
            elif path not in self._expiring:
                room_bytes -= len(path.encode()) + _PATH_OVERHEAD_BYTES
                # The first key is always included, or a very long path would never expire.
                if room_bytes < 0 and overdue:
                    break
                overdue[path] = expiration
        return overdue

    def _on_expiry_outcome(self, paths: list[str], outcome: ApplyResult | RpcError) -> None:
        """Record that the proposal to expire ``paths`` has ended, so that they may be proposed again."""
        for path in paths:
            self._expiring.pop(path, None)
        if isinstance(outcome, ApplyResult) and outcome.error is None:
            self._check_now.set()  # more keys may be overdue
        else:
            self._has_last_expiry_failed = True  # ``run`` retries after ``_RETRY_SECONDS``, not immediately

    def report_work(self, report: WorkReport) -> None:
        """Report the keys that should have expired, or never would."""
        if report.expects_idle and self._replica.is_leader:
            now = self._clock.monotonic()
            keys = self._replica.machine.v2.tree.expirations
            overdue = [key for key in keys if (self._deadlines.get(key) or now) <= now]
            if overdue:
                what = "the list of v2 keys that are overdue or have no deadline"
                report.leftover(self, what, overdue, about=overdue[0])
