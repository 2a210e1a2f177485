"""A job queue whose workers may crash at any time."""

import sys
from collections.abc import Awaitable, Callable

import trio

import tercet


async def work(do: Callable[[str], Awaitable[object]]) -> None:
    """Process jobs one at a time. A failed job is redelivered, so ``do`` must be idempotent."""
    async with tercet.connect() as db:
        while True:
            try:
                async with db.queue("jobs").take(ttl=5) as job:
                    await do(job.value)
            except tercet.TercetError:  # the lease on the job expired, or the cluster was unavailable
                await trio.sleep(0.5)


async def resize(picture: str) -> None:
    """Stand in for a slow task."""
    await trio.sleep(0.1)
    print("resized", picture, flush=True)


async def main(pictures: list[str]) -> None:
    if not pictures:
        await work(resize)
    async with tercet.connect() as db:
        for picture in pictures:
            await db.queue("jobs").put(picture)


if __name__ == "__main__":
    trio.run(main, sys.argv[1:])
