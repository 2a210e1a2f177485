"""Commands and remote calls, which only mypy reads. It also reports an ignore that hides no error."""

from __future__ import annotations

from collections.abc import AsyncIterator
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


class Session:
    @tercet.remote
    async def resize(self, rows: int, *, is_forced: bool = False) -> str:
        return ""

    @tercet.remote
    async def reconcile(self, held: tercet.LockHandle, generation: int) -> bool:
        return True

    @tercet.remote
    async def inspect(self, lock: tercet.LockHandle) -> None:
        """Its parameter has the type of ``held``, but another name."""

    @tercet.remote
    async def run(self, command: str) -> AsyncIterator[bytes]:
        yield b""

    @tercet.remote
    async def follow(self, held: tercet.LockHandle) -> AsyncIterator[int]:
        yield 0


class DecoratedSession(Session):
    @tercet.remote
    async def resize(self, rows: int, *, is_forced: bool = False) -> str:
        return await super().resize(rows)

    @tercet.remote
    async def reconcile(self, held: tercet.LockHandle, generation: int) -> bool:
        return await super().reconcile(held, generation)


class PlainSession(Session):
    async def resize(self, rows: int, *, is_forced: bool = False) -> str:
        return await super().resize(rows)

    async def reconcile(self, held: tercet.LockHandle, generation: int) -> bool:
        return await super().reconcile(held, generation)

    async def run(self, command: str) -> AsyncIterator[bytes]:
        yield b""


async def call_remotely(db: tercet.Client, lock: tercet.LockHandle) -> None:
    target = db.at("a1")
    assert_type(await target.call(Session.resize, 24, is_forced=True), str)
    assert_type(await target.call(Session.reconcile, generation=2), bool)
    assert_type(await target.call(DecoratedSession.reconcile, 2), bool)
    await target.call(Session.inspect, lock)
    await target.call(Session.inspect)  # type: ignore[call-arg]
    await target.call(Session.resize)  # type: ignore[call-arg]
    await target.call(Session.resize, "24")  # type: ignore[arg-type]
    await target.call(Session.resize, 24, columns=80)  # type: ignore[call-arg]
    await target.call(Session.reconcile, lock, 2)  # type: ignore[arg-type, call-arg]
    await target.call(Session().resize, 24)  # type: ignore[arg-type]
    await target.call(Session.run, "ls")  # type: ignore[arg-type]
    target.stream(Session.resize, 24)  # type: ignore[arg-type]
    target.stream(Session.run, 1)  # type: ignore[arg-type]
    async with target.stream(Session.run, "ls") as lines, target.stream(Session.follow) as numbers:
        assert_type([line async for line in lines], list[bytes])
        assert_type(await anext(numbers), int)
    assert_type(await db.served(Session), list[str])


async def serve(db: tercet.Client, lock: tercet.LockHandle) -> None:
    async with db.serve(Session(), "a1", held=lock) as held, db.serve(Session(), grace=1.5) as nothing:
        assert_type(held, tercet.LockHandle)
        assert_type(nothing, None)
    db.serve(Session(), held=lock)  # type: ignore[call-overload]


async def call_in_a_unit_test(session: Session, lock: tercet.LockHandle) -> None:
    assert_type(await session.resize(24), str)
    assert_type(await session.reconcile(tercet.UNFENCED, 2), bool)
    assert_type(await session.reconcile(lock, generation=2), bool)
    assert_type(await session.reconcile(held=tercet.UNFENCED, generation=2), bool)
    assert_type([number async for number in session.follow(tercet.UNFENCED)], list[int])
    await session.reconcile(tercet.UNFENCED, "2")  # type: ignore[arg-type]
    await session.reconcile(generation=2)  # type: ignore[call-arg]
    await session.inspect(tercet.UNFENCED)  # type: ignore[arg-type]


def call_remotely_blocking(db: tercet.SyncClient) -> None:
    assert_type(db.at("a1").call(Session.reconcile, 2), bool)
    db.at("a1").call(Session.resize, "24")  # type: ignore[arg-type]
    with db.at("a1").stream(Session.run, "ls") as lines:
        assert_type(list(lines), list[bytes])
        assert_type(lines.next(timeout=1), bytes)
    assert_type(db.served(Session), list[str])
    db.serve(Session(), "a1")  # type: ignore[attr-defined]
