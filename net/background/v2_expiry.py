"""When keys of API 2 end. Every member counts, by its own monotonic clock; the leader proposes what is due.

A key's time begins when its write is applied, which is at nearly the same moment everywhere, so neither
clocks that differ nor a new leader make it longer or shorter. Only what was written before this member
started, or came with a snapshot, is counted from the date at which it ends.

The entry names the date that was counted: who has got another TTL meanwhile stays, whoever leads by then.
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

_EXPIRED_AT_ONCE: Final = 500  # in one entry
#: Counted still, though they went with the directory that they were in; the leader notices when they are due.
_STALE_MAX: Final = 1000
_END_BYTES: Final = 16  # what an entry has beside each path, at most
_RETRY_SECONDS: Final = 0.1
_IDLE_SECONDS: Final = 3600.0


class V2Expiry:
    """The deadlines of one member."""

    def __init__(self, world: World, node: Node) -> None:
        self._clock = world.clock
        self._node = node
        self._deadlines = Deadlines[str]()
        self._counted: dict[str, int] = {}  # the dates that belong to the deadlines
        self._counting = False  # what was there at the start is counted, too
        self._proposed: dict[str, None] = {}
        self._refused = False  # the last proposal; the next one waits a little
        self._changed = trio.Event()
        node.subscribe_v2(self._follow)
        node.on_installed.append(lambda _: self._count_all())
        node.on_soft_state.append(lambda _: self._changed.set())

    async def run(self) -> None:
        """Propose the end of keys whose time is over; until cancelled."""
        while True:
            self._changed = trio.Event()
            with self._clock.timeout(self._pause()):
                await self._changed.wait()
            self._refused = False
            if self._leads():
                self._expire()

    def _leads(self) -> bool:
        """This member leads, and has applied all that there was before."""
        node = self._node
        if not node.is_leader or node.machine.applied_term < node.term:
            return False
        if not self._counting:
            self._count_all()
        return True

    def _pause(self) -> float:
        """Seconds until there may be something to do."""
        if not self._node.is_leader:
            return _IDLE_SECONDS
        if self._proposed or self._refused or not self._leads():
            return _RETRY_SECONDS
        end = self._deadlines.next_end()
        return _IDLE_SECONDS if end is None else max(0.0, end - self._clock.monotonic())

    def _count_all(self) -> None:
        """Count everything, by the date; what has the same date as before goes on."""
        self._counting = True
        now, date = self._clock.monotonic(), int(self._clock.wall() * SECOND)
        for path, end in self._node.machine.v2.tree.ends.items():
            if self._counted.get(path) != end:
                self._count(path, end, now + max(0.0, (end - date) / SECOND))
        self._changed.set()

    def _count(self, path: str, end: int, deadline: float) -> None:
        self._counted[path] = end
        self._deadlines.set(path, deadline)

    def _forget(self, path: str) -> None:
        self._counted.pop(path, None)
        self._deadlines.drop(path)

    def _follow(self, events: Sequence[Event], old: bool) -> None:
        ends = self._node.machine.v2.tree.ends
        if old or not (ends or self._counted):
            return
        now = self._clock.monotonic()
        last = {event.node.key: event.node for event in events}  # its TTL is the one that counts
        for path, node in last.items():
            end = ends.get(path)
            if end is None:
                if path in self._counted:
                    self._forget(path)
            elif self._counted.get(path) != end and node.expiration is not None:
                self._count(path, end, now + node.ttl)
                self._changed.set()
        if len(self._counted) > 2 * len(ends) + _STALE_MAX:
            for path in [path for path, end in self._counted.items() if ends.get(path) != end]:
                self._forget(path)
        if not self._counting:
            self._count_all()

    def _expire(self) -> None:
        ends = self._node.machine.v2.tree.ends
        due: list[tuple[str, int]] = []
        room = self._node.limits.max_request_bytes // 2
        for path in self._deadlines.due(self._clock.monotonic(), _EXPIRED_AT_ONCE):
            end = self._counted[path]
            if ends.get(path) != end:  # it went with the directory that it was in
                self._forget(path)
            elif path not in self._proposed:
                room -= len(path.encode()) + _END_BYTES
                if room < 0 and due:
                    break
                due.append((path, end))
        if due:
            self._proposed.update(dict.fromkeys(path for path, _ in due))
            expiry = Expiry(int(self._clock.wall() * SECOND), tuple(due))
            self._node.propose(Command.V2_EXPIRE, msgspec.msgpack.encode(expiry), self._done(due))

    def _done(self, due: Sequence[tuple[str, int]]) -> Callable[[ApplyResult | RpcError], None]:
        def done(outcome: ApplyResult | RpcError) -> None:
            for path, _end in due:
                self._proposed.pop(path, None)
            if isinstance(outcome, ApplyResult) and outcome.error is None:
                self._changed.set()
            else:
                self._refused = True

        return done
