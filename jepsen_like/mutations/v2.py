"""Planted bugs in the v2 API."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager

from tercet.core.v2.event_history import HISTORY_BUCKET
from tercet.core.v2.store import Row, V2Store
from tercet.core.v2.values import Event
from tercet.net.background.v2_expiry import V2Expiry

from .mutation import Mutation, replaced

_follow = V2Expiry._on_events
_take_rows = V2Store.take_rows


def _ignore_refreshes(self: V2Expiry, events: Sequence[Event], old: bool) -> None:
    """Record a refreshed key's new expiry time, but keep its old timer."""
    _follow(self, [event for event in events if not event.silent], old)
    for event in events:
        if event.silent and event.node.key in self._tracked:
            self._tracked[event.node.key] = self._replica.machine.v2.tree.expirations.get(event.node.key, 0)


def _v2_refresh_keeps_deadline() -> AbstractContextManager[None]:
    return replaced(V2Expiry, "_on_events", _ignore_refreshes)


def _take_rows_without_events(self: V2Store) -> Iterator[Row]:
    return (row for row in _take_rows(self) if row[0] != HISTORY_BUCKET)


def _v2_events_not_persisted() -> AbstractContextManager[None]:
    return replaced(V2Store, "take_rows", _take_rows_without_events)


MUTATIONS = (
    Mutation(
        "v2-refresh-keeps-deadline",
        "vip-manager and similar",
        "Refreshing a v2 key stores the new expiry time, but the leader keeps the old timer.",
        "a key that is refreshed before it expires",
        _v2_refresh_keeps_deadline,
        world="simulated",
    ),
    Mutation(
        "v2-events-not-persisted",
        "etcd 2.x, snapshots",
        "The v2 event history is not persisted, so a watch that resumes after a restart misses events.",
        "a member that crashes during writes, and a watch that resumes on it",
        _v2_events_not_persisted,
        world="simulated",
    ),
)
