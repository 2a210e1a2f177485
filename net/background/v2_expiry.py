"""TTL expiry of v2 keys. Every member tracks deadlines on its monotonic clock; the leader proposes expiries.

A TTL starts when its write is applied, which happens almost simultaneously on all members, so clock skew and
leader changes do not affect it. Only keys that were written before this member started, or that arrived in a
snapshot, use their wall-clock expiration time.

An expiry entry includes the expected expiration time, so a key whose TTL has since changed is not deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import msgspec
import trio

from tercet.core.lease.deadlines import Deadlines
from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import RpcError
from tercet.core.v2.timestamps import SECOND
from tercet.core.v2.values import Event, Expiry

from ..node.node import Node
from ..world import World

__all__ = ["V2Expiry"]

_EXPIRED_PER_ENTRY: Final = 500  # keys per entry
#: Tolerated number of stale deadlines (keys deleted with their directory); the leader drops them when due.
_STALE_MAX: Final = 1000
_PATH_OVERHEAD_BYTES: Final = 16  # at most, in the encoded entry
_RETRY_SECONDS: Final = 0.1  # Fixed: only a pause between attempts.
_IDLE_SECONDS: Final = 3600.0  # Fixed: only schedules background work.


class V2Expiry:
    """Tracks the v2 key deadlines of one member."""

    def __init__(self, world: World, node: Node) -> None:
        """Subscribe to the node's v2 events, snapshots and changes of role."""
        self._clock = world.clock
        self._node = node
        self._deadlines = Deadlines[str]()
        self._tracked: dict[str, int] = {}  # expiration time of each tracked key
        self._tracking = False  # whether keys that existed at startup are tracked
        self._proposed: dict[str, None] = {}  # the keys with an expiry in flight
        self._failed = False  # the last proposal failed, so delay the next one
        self._changed = trio.Event()
        node.subscribe_v2(self._on_events)
        node.on_installed.append(lambda _: self._track_all())
        node.on_soft_state.append(lambda _: self._changed.set())

    async def run(self) -> None:
        """Propose the expiry of overdue keys until cancelled."""
        while True:
            self._changed = trio.Event()
            with self._clock.timeout(self._pause()):
                await self._changed.wait()
            self._failed = False
            if self._is_ready_leader():
                self._expire()

    def _is_ready_leader(self) -> bool:
        """Return whether this member leads and has applied all entries of earlier terms.

        If so, it also starts tracking the keys that existed at startup, unless it has done that.
        """
        node = self._node
        if not node.is_leader or node.machine.applied_term < node.term:
            return False
        if not self._tracking:
            self._track_all()
        return True

    def _pause(self) -> float:
        """Return the seconds until the next check."""
        if not self._node.is_leader:
            return _IDLE_SECONDS
        if self._proposed or self._failed or not self._is_ready_leader():
            return _RETRY_SECONDS
        deadline = self._deadlines.next_deadline()
        return _IDLE_SECONDS if deadline is None else max(0.0, deadline - self._clock.monotonic())

    def _track_all(self) -> None:
        """Track all keys by wall-clock expiration time. Unchanged keys keep their deadline."""
        self._tracking = True
        now = self._clock.monotonic()
        wall_now = int(self._clock.wall() * SECOND)
        for path, expiration in self._node.machine.v2.tree.expirations.items():
            if self._tracked.get(path) != expiration:
                seconds_left = max(0.0, (expiration - wall_now) / SECOND)
                self._track(path, expiration, deadline=now + seconds_left)
        self._changed.set()

    def _track(self, path: str, expiration: int, deadline: float) -> None:
        self._tracked[path] = expiration
        self._deadlines.set(path, deadline)

    def _forget(self, path: str) -> None:
        self._tracked.pop(path, None)
        self._deadlines.drop(path)

    def _on_events(self, events: Sequence[Event], is_replayed: bool) -> None:
        """Start, restart or drop the deadlines of the keys that a batch of entries has changed."""
        expirations = self._node.machine.v2.tree.expirations
        # A replayed write is old, so its TTL must not start now. ``_track_all`` uses its expiration time.
        if is_replayed or not (expirations or self._tracked):
            return
        now = self._clock.monotonic()
        latest_nodes = {event.node.key: event.node for event in events}  # the last TTL wins
        for path, node in latest_nodes.items():
            expiration = expirations.get(path)
            if expiration is None:
                if path in self._tracked:
                    self._forget(path)
            elif self._tracked.get(path) != expiration and node.expiration is not None:
                self._track(path, expiration, now + node.ttl)
                self._changed.set()
        # Keys that were deleted with their directory have no events, so their deadlines accumulate.
        if len(self._tracked) > 2 * len(expirations) + _STALE_MAX:
            stale_paths = [
                path for path, tracked in self._tracked.items() if expirations.get(path) != tracked
            ]
            for path in stale_paths:
                self._forget(path)
        # This comes last, so that the keys above keep the deadlines that do not depend on the wall clock.
        if not self._tracking:
            self._track_all()

    def _expire(self) -> None:
        """Propose one entry that expires overdue keys, as many as fit into half of the request limit."""
        expirations = self._node.machine.v2.tree.expirations
        due: list[tuple[str, int]] = []
        room_bytes = self._node.limits.max_request_bytes // 2
        for path in self._deadlines.due(self._clock.monotonic(), _EXPIRED_PER_ENTRY):
            expiration = self._tracked[path]
            if expirations.get(path) != expiration:  # deleted with its directory
                self._forget(path)
            elif path not in self._proposed:
                room_bytes -= len(path.encode()) + _PATH_OVERHEAD_BYTES
                # The first key is always included, or a very long path would never expire.
                if room_bytes < 0 and due:
                    break
                due.append((path, expiration))
        if due:
            self._proposed.update(dict.fromkeys(path for path, _ in due))
            expiry = Expiry(int(self._clock.wall() * SECOND), tuple(due))
            # A member with a higher --max-request-bytes may have accepted a path that exceeds this one's.
            self._node.propose_internal(
                Command.V2_EXPIRE, msgspec.msgpack.encode(expiry), self._expiry_done(due)
            )

    def _expiry_done(self, due: Sequence[tuple[str, int]]) -> Callable[[ApplyResult | RpcError], None]:
        """Return the callback for the proposal that expires the ``due`` (path, expiration time) pairs.

        Success wakes ``run`` for the next overdue keys. A failure does not, so that the keys are proposed
        again only when ``run`` polls, which it does every ``_RETRY_SECONDS`` in that case.
        """

        def done(outcome: ApplyResult | RpcError) -> None:
            for path, _ in due:
                self._proposed.pop(path, None)
            if isinstance(outcome, ApplyResult) and outcome.error is None:
                self._changed.set()
            else:
                self._failed = True

        return done
