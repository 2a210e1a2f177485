"""Leader election: several schedulers run, but each tick is emitted only once."""

import sys
from collections.abc import Callable

import trio

import tercet


async def run_scheduler(name: str, ticks: int, report: Callable[[str], object] = print) -> None:
    """Campaign for leadership, emit ``ticks`` ticks at 1 per second, and then resign."""
    async with tercet.connect() as db:
        while ticks:
            try:
                async with db.election("scheduler").campaign(name, ttl=5) as leader:
                    while ticks:
                        tick = int(await db.get("ticks") or "0") + 1
                        await db.put("ticks", str(tick), held=leader)  # fails if leadership was lost
                        report(f"{name}: tick {tick}")
                        ticks -= 1
                        await trio.sleep(1)
            except tercet.TercetError:
                await trio.sleep(0.5)


if __name__ == "__main__":
    trio.run(run_scheduler, sys.argv[1], int(sys.argv[2]))
