"""Subscribers receive every message once and in order, even if they crash."""

from contextlib import suppress

import trio
from news import publish, subscribe

import tercet

MESSAGES = [f"message {number}" for number in range(10)]


@tercet.simulate(members=3, clients=2, seeds=3)
async def test_no_message_is_lost_or_duplicated(world: tercet.SimulatedWorld) -> None:
    received: dict[str, list[str | None]] = {str(host): [] for host in world.clients}
    bookmarks: dict[str, int] = {}  # a real subscriber would persist its position

    async def listen(name: str) -> None:
        async with tercet.connect() as db:
            while len(received[name]) < len(MESSAGES):
                with suppress(tercet.Unavailable):  # a subscription can start only while there is a quorum
                    await receive(db, name)

    async def receive(db: tercet.Client, name: str) -> None:
        async for message in subscribe(db, "all", bookmarks.get(name, 1)):
            received[name].append(message.value)
            bookmarks[name] = message.revision
            if len(received[name]) == len(MESSAGES):
                break

    listeners = [host.start(listen, str(host)) for host in world.clients]
    async with tercet.connect() as db:
        last = 0
        for message in MESSAGES:
            last = await publish_with_retries(db, message, last)
            await trio.sleep(0.5)
    for listener in listeners:
        await listener.wait()
    assert list(received.values()) == [MESSAGES] * 2


async def publish_with_retries(db: tercet.Client, message: str, last: int) -> int:
    """Publish exactly once, retrying whenever the outcome is unknown."""
    while True:
        with suppress(tercet.TercetError):
            return await publish_or_look_up(db, message, last)
        await trio.sleep(0.1)


async def publish_or_look_up(db: tercet.Client, message: str, last: int) -> int:
    """Return the revision of the message, which this attempt or an earlier one has published."""
    try:
        return await publish(db, "all", message, after=last)
    except tercet.Conflict:
        entry = await db.entry("news/all")
        assert entry is not None
        return entry.mod_revision
