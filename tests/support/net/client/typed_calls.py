"""Calls with options, which only mypy reads. It also reports a ``type: ignore`` that hides no error."""

from __future__ import annotations

from typing import assert_type

import tercet


class Fleet(tercet.StateMachine):
    @tercet.command
    def apply(self, name: str, generation: int) -> int:
        return generation

    @tercet.query
    def is_applied(self, name: str, *, generation: int) -> bool:
        return False


async def call(db: tercet.Client, held: tercet.LockHandle) -> None:
    assert_type(await db.call(Fleet.apply, "a1", 2, held=held), int)
    assert_type(await db.call(Fleet.apply, name="a1", generation=2, held=held), int)
    assert_type(await db.call(Fleet.apply, "a1", generation=2, held=held), int)
    assert_type(await db.call(Fleet.apply, "a1", generation=2, idempotency_key="k"), int)
    assert_type(await db.call(Fleet.is_applied, "a1", generation=2, serializable=True), bool)
    await db.call(Fleet.apply, "a1", generation="2")  # type: ignore[arg-type]
    await db.call(Fleet.apply, "a1", "2", held=held)  # type: ignore[arg-type, call-arg]
    await db.call(Fleet.apply, 1, generation=2, held=held)  # type: ignore[arg-type, call-arg]
    await db.call(Fleet.apply, "a1", generation=2, held="lock")  # type: ignore[call-arg]


def call_blocking(db: tercet.SyncClient, held: tercet.LockHandle) -> None:
    assert_type(db.call(Fleet.apply, "a1", generation=2, held=held), int)
    db.call(Fleet.apply, 1, generation=2, held=held)  # type: ignore[arg-type, call-arg]
