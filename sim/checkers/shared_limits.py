"""Check that a limit which clients share does not end the stream of a client that stays within its share.

Clients retry an ended stream, and faults end streams too, so a history does not show these failures. This
checker sees why a member ends a stream:

- A keep-alive stream ends with "too many requests" only if the member's pending renewals are at their limit.
  The load of the leader, or of the connection to it, only delays a renewal.
- A compaction cancels an existing watcher only after its client has had time to receive the events.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Any, Final
from unittest.mock import patch

from tercet.core import rpc_errors
from tercet.core.mvcc.store import Store
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.replica import Replica
from tercet.net.server.services.renewals import Renewals, _Progress
from tercet.net.server.services.watch import _Stream
from tercet.net.server.services.watcher import Watcher
from tercet.net.world import Clock

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.host import CURRENT_PROCESS
from ..world.world import SimWorld
from .components import watch_of

_MARGIN_SECONDS: Final = 0.06  # a member counts the wait in checks, of which the first is immediate


class _Compactions:
    """The compactions that one process of a member has applied."""

    def __init__(self, replica: Replica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock
        self._store = replica.machine.store
        # Ascending revisions, with times on the member's clock. The first is that of the start.
        self._times = [(self._store.compacted, -inf)]
        replica.on_applied.append(self._observe)

    def _observe(self) -> None:
        store = self._replica.machine.store
        if store is not self._store:  # a snapshot has no older history
            self._store = store
            self._times = [(store.compacted, -inf)]
        elif store.compacted != self._times[-1][0]:
            self._times.append((store.compacted, self._clock.monotonic()))

    def seconds_since(self, revision: int) -> float:
        """Return the seconds since the compaction that has removed ``revision``, or 0 if none has.

        The result is infinity if the member has started, or installed a snapshot, without that revision.
        """
        self._observe()
        now = self._clock.monotonic()
        for compacted, compacted_at in self._times:
            if compacted > revision:
                return now - compacted_at
        return 0.0


class SharedLimitsChecker:
    """``violation`` is the first stream that a member has ended without cause, or None."""

    def __init__(self, sim: SimWorld) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        # Of the latest process, by host.
        self._compactions: dict[str, _Compactions] = {}
        # Whether a member is rejecting renewals at its own limit right now.
        self._is_at_limit = False
        # The watchers that a member has waited for long enough, and that have not caught up since.
        self._overdue: set[Watcher] = set()

    def attach(self, name: str, replica: Replica) -> None:
        """Observe the member that has just started on a host."""
        self._compactions[name] = _Compactions(replica, replica.requests._clock)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe all members of this process while the body runs."""
        enqueue = Renewals._enqueue
        record_error = _Progress.record_error
        cancel = _Stream._cancel_compacted
        read_history = _Stream._read_history

        def observed_enqueue(renewals: Renewals, progress: _Progress, positions: Sequence[int]) -> None:
            self._is_at_limit = renewals._pending.total >= renewals._pending_max
            enqueue(renewals, progress, positions)
            self._is_at_limit = False

        def observed_error(progress: _Progress, position: int, error: RpcError) -> None:
            if error == rpc_errors.TOO_MANY_REQUESTS and not self._is_at_limit:
                detail = f'it ended a keep-alive stream with "{error.message}" below its limit on renewals'
                self._report(
                    "load only delays renewals",
                    detail,
                    ObjectId.component(Component.LEASES),
                    ObjectId.component(Component.PEERS),
                )
            record_error(progress, position, error)

        def observed_cancel(stream: _Stream, watcher: Watcher, store: Store) -> None:
            self._check_cancellation(stream, watcher)
            cancel(stream, watcher, store)

        def observed_read(stream: _Stream, watcher: Watcher, *args: Any) -> Any:
            self._observe_read(stream, watcher)
            return read_history(stream, watcher, *args)

        with (
            patch.object(_Stream, "_read_history", observed_read),
            patch.object(Renewals, "_enqueue", observed_enqueue),
            patch.object(_Progress, "record_error", observed_error),
            patch.object(_Stream, "_cancel_compacted", observed_cancel),
        ):
            yield

    def _seconds_waited(self, stream: _Stream, watcher: Watcher) -> float | None:
        """Return the seconds since the watcher's next revision was compacted; None if no wait is required."""
        replica = stream._service.member
        compactions = next((item for item in self._compactions.values() if item._replica is replica), None)
        oldest = watcher.oldest_unsent
        if compactions is None or oldest is None:
            return None
        if oldest < watcher._compacted:  # it asked for a revision that was already compacted at its creation
            return None
        return compactions.seconds_since(oldest)

    def _observe_read(self, stream: _Stream, watcher: Watcher) -> None:
        """Record whether a watcher that reads the history is overdue.

        Such a watcher can get further revisions before they are purged. It is then canceled at one that a
        later compaction has removed, and for which the member need not wait again.
        """
        waited = self._seconds_waited(stream, watcher)
        if not waited:
            self._overdue.discard(watcher)
        elif waited >= _required_seconds(stream) - _MARGIN_SECONDS:
            self._overdue.add(watcher)

    def _check_cancellation(self, stream: _Stream, watcher: Watcher) -> None:
        """Check that a member has waited long enough after a compaction before it cancels ``watcher``."""
        oldest = watcher.oldest_unsent
        waited = self._seconds_waited(stream, watcher)
        if oldest is None or waited is None or watcher in self._overdue:
            return
        required = _required_seconds(stream)
        if waited < required - _MARGIN_SECONDS:
            client = "had unread responses" if stream.waits_for_client else "had read everything"
            self._report(
                "compaction cancels only slow watchers",
                f"it canceled a watcher at revision {oldest} only {waited:.3f} s after the compaction, "
                f"instead of waiting for {required:g} s; the client {client}",
                watch_of(watcher),
                ObjectId.revision(oldest),
                ObjectId.component(Component.COMPACTION),
            )

    def _report(self, rule: str, detail: str, *objects: ObjectId) -> None:
        process = CURRENT_PROCESS.get(None)
        if process is not None and process.alive and not self.violation:
            discrepancy = Discrepancy(detail, objects)
            self.violation = discrepancy.violation(Checker.DRIVER, rule, process.host.name, self._sim.now)


def _required_seconds(stream: _Stream) -> float:
    """Return how long a member must retain the history for a watcher: until either limit has passed."""
    limits = stream._service.limits
    return min(limits.watch_stall_ms, limits.watch_retention_ms) / 1000
