"""The columns of the table of fences: each kind of holder, and each way in which it can lose its hold."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from logging import CRITICAL, Logger
from typing import Any, NamedTuple

import trio

import tercet
from tercet.net.client.client import rpc_client_of
from tercet.net.client.recipes.spread import runner
from tercet.net.client.recipes.spread.claim import Run
from tercet.net.client.recipes.work import tasks
from tercet.net.client.remote.instance_handle import InstanceHandle

from .fenced_calls import Ledger, Opened, Room

TTL = 600  # seconds; long, so that no expiry explains a loss

Body = Callable[[Any], Awaitable[None]]


class Holder:
    """One hold under a unique name. Its body ignores a cancellation, like one that learns of a loss late."""

    def __init__(self, kind: str, name: str) -> None:
        self.kind = kind
        self.name = name
        self.held: Any = None
        self.acquired = trio.Event()
        self.released = trio.Event()

    async def hold(self, db: tercet.Client) -> None:
        for logger in (runner.LOGGER, tasks.LOGGER):  # a log record would read the real time
            logger.set(Logger("silent", CRITICAL))
        with suppress(tercet.LeaseLost):
            await KINDS[self.kind].hold(db, self.name, self._body)

    async def _body(self, held: Any) -> None:
        if self.acquired.is_set():  # a later task of the same key or job
            await trio.sleep_forever()
        assert type(held) is KINDS[self.kind].handle
        self.held = held
        self.acquired.set()
        with trio.CancelScope(shield=True):
            await self.released.wait()

    @property
    def lock(self) -> tercet.LockHandle:
        """The handle with the key and the lease of the hold."""
        return self.held._held if self.kind == "subscription" else self.held  # type: ignore[no-any-return]


async def _lock(db: tercet.Client, name: str, body: Body) -> None:
    async with db.lock(name, ttl=TTL) as held:
        await body(held)


async def _semaphore(db: tercet.Client, name: str, body: Body) -> None:
    async with db.semaphore(name, 2, ttl=TTL) as held:
        await body(held)


async def _leadership(db: tercet.Client, name: str, body: Body) -> None:
    async with db.election(name).campaign("", ttl=TTL) as held:
        await body(held)


async def _queue_item(db: tercet.Client, name: str, body: Body) -> None:
    await db.queue(name).put("")
    async with db.queue(name).take(ttl=TTL) as held:
        await body(held)


async def _spread(db: tercet.Client, name: str, body: Body) -> None:
    async with db.spread(name, ["key"], lambda key, held: body(held), ttl=TTL, node=name):
        await trio.sleep_forever()


async def _instance(db: tercet.Client, name: str, body: Body) -> None:
    async with db.serve(Room(), name, ttl=TTL) as held:
        await body(held)


async def _job(db: tercet.Client, name: str, body: Body) -> None:
    await db.call(Ledger.submit, name)
    async with db.work(
        Ledger.jobs, lambda key, value, held: body(held), slots=2, labels=[name], ttl=TTL, node=name
    ):
        await trio.sleep_forever()


async def _subscription(db: tercet.Client, name: str, body: Body) -> None:
    await db.call(Ledger.announce, "unfenced")
    async with db.subscribe(Ledger, Opened, name=name, ttl=TTL) as events:
        await anext(events)
        await body(events)


async def do_nothing(*_: object) -> None:
    pass


async def _delete_key(db: tercet.Client, holder: Holder) -> None:
    await db.delete(holder.lock.key)


async def _detach_key(db: tercet.Client, holder: Holder) -> None:
    await db.put(holder.lock.key, "no lease")


async def _recreate_key(db: tercet.Client, holder: Holder) -> None:
    await db.delete(holder.lock.key)
    await db.put(holder.lock.key, "", lease=holder.lock.lease)


async def _revoke_lease(db: tercet.Client, holder: Holder) -> None:
    await rpc_client_of(db).lease_revoke(holder.lock.lease.id)


async def _take_over(db: tercet.Client, holder: Holder) -> None:
    async with db.serve(Room(), holder.name):
        pass


async def _end_body(db: tercet.Client, holder: Holder) -> None:
    holder.released.set()


async def _delete_job(db: tercet.Client, holder: Holder) -> None:
    await db.call(Ledger.withdraw, holder.name)


async def _replace_job(db: tercet.Client, holder: Holder) -> None:
    await db.call(Ledger.withdraw, holder.name)
    await db.call(Ledger.submit, holder.name)


async def _fail_job(db: tercet.Client, holder: Holder) -> None:
    await db.call(Ledger.fail, holder.name)


#: Each gets the client of an operator. "none" is the control.
LOSSES: dict[str, Callable[[tercet.Client, Holder], Awaitable[None]]] = {
    "none": do_nothing,
    "key deleted": _delete_key,
    "key detached": _detach_key,
    "key recreated": _recreate_key,
    "lease revoked": _revoke_lease,
    "body ended": _end_body,
    "taken over": _take_over,
    "job deleted": _delete_job,
    "job replaced": _replace_job,
    "job failed": _fail_job,
}
_OF_KEYS = ("key deleted", "key detached", "key recreated", "lease revoked")


class Kind(NamedTuple):
    """One column. Each moment is tried with the first of the ``losses``."""

    handle: type
    hold: Callable[[tercet.Client, str, Body], Awaitable[None]]
    losses: tuple[str, ...]


def _first(loss: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys((loss, *_OF_KEYS, "body ended")))


KINDS = {
    "lock": Kind(tercet.LockHandle, _lock, _first("key deleted")),
    "semaphore": Kind(tercet.LockHandle, _semaphore, _first("lease revoked")),
    "leadership": Kind(tercet.LeaderHandle, _leadership, _first("key detached")),
    "queue item": Kind(tercet.QueueItem, _queue_item, _first("key recreated")),
    "spread": Kind(Run, _spread, _first("key deleted")),
    "instance": Kind(InstanceHandle, _instance, _first("taken over")),
    "job": Kind(
        tercet.Attempt, _job, ("job replaced", "job deleted", "job failed", "lease revoked", "body ended")
    ),
    "subscription": Kind(tercet.NamedSubscription, _subscription, _OF_KEYS),
}
