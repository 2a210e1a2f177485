"""News for everybody who listens, and for those who were away."""

import sys

import trio

import tercet


async def publish(db: tercet.Client, topic: str, text: str, after: int | None = None) -> int:
    """Tell all subscribers, now or when they come back; the message's revision.

    With the revision of the message before it, ``after``, it can be tried again until it is done once.
    """
    return await db.put(f"news/{topic}", text, if_revision=after)


def subscribe(db: tercet.Client, topic: str, since: int | None = None) -> tercet.WatchStream[str]:
    """Each message once, in order. Who keeps the last one's revision goes on from there."""
    return db.watch(f"news/{topic}", since=since)


async def main() -> None:
    topic, *texts = sys.argv[1:]
    async with tercet.connect() as db:
        for text in texts:
            await publish(db, topic, text)
        if not texts:
            async for message in subscribe(db, topic, since=1):
                print(message.value, flush=True)


if __name__ == "__main__":
    trio.run(main)
