"""Publish/subscribe with replay for subscribers that were offline."""

import sys

import trio

import tercet


async def publish(db: tercet.Client, topic: str, text: str, after: int | None = None) -> int:
    """Publish a message to current and future subscribers, and return its revision.

    Pass the previous message's revision as ``after`` to make retries safe: at most one attempt succeeds.
    """
    return await db.put(f"news/{topic}", text, if_revision=after)


def subscribe(db: tercet.Client, topic: str, since: int | None = None) -> tercet.WatchStream[str]:
    """Yield each message once, in order. To resume, pass the last processed revision as ``since``."""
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
