"""Tests for v2 deadline tracking on a follower."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec

from tercet.core.v2.values import Write
from tercet.net.background.v2_expiry import V2Expiry

from tests.support.net.idle_replica import (
    idle_replica,
)


def test_follower_drops_deadlines_of_keys_deleted_with_their_directory() -> None:
    replica = idle_replica()
    store = replica.machine.v2
    clock = SimpleNamespace(monotonic=lambda: 5.0, wall=lambda: 5.0)
    expiry = V2Expiry(SimpleNamespace(clock=clock), replica)  # type: ignore[arg-type]

    def write(request: Write) -> None:
        store.write(msgspec.msgpack.encode(request))
        replica.applier.v2_subscribers[0]((store.last_event,), False)

    for number in range(3000):
        write(Write("PUT", f"/{number}/session", 0, ttl=3600))
        write(Write("DELETE", f"/{number}", 0, recursive=True))
    write(Write("PUT", "/stays", 0, ttl=3600))
    assert not expiry._tracked.keys().isdisjoint(store.tree.expirations)
    assert len(expiry._tracked) <= 1001
