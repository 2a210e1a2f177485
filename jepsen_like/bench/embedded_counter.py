"""A program that is one of three members, with the replicated counter; the leader calls it and says how fast.

    python -m tercet.jepsen_like.bench.embedded_counter NUMBER PORT,PORT,PORT IN_FLIGHT SECONDS FOLDER

What ``pysyncobj_counter`` is for PySyncObj, and it says the same: the leader writes 0 when it begins and,
when it has ended, calls a second or a line that says what went wrong. The ports are for the members alone.
"""

from __future__ import annotations

import sys
import time

import trio

import tercet
from tercet.net.client.client import Client

from .counter import Counter

__all__ = ["main"]

#: Who has led for so long is the one that is measured.
STEADY_SECONDS = 1.0


async def _until_it_leads(db: Client) -> None:
    """Wait until this member has led for a while; for ever, if it never does."""
    since = time.monotonic()
    while time.monotonic() - since < STEADY_SECONDS:
        await trio.sleep(0.05)
        status = await db._client.status()
        if status.leader != status.header.member_id:
            since = time.monotonic()


async def _drive(db: Client, in_flight: int, seconds: float) -> None:
    """Keep so many calls under way for so long."""
    answered, before = 0, await db.call(Counter.read)

    async def call() -> None:
        nonlocal answered
        while True:
            await db.call(Counter.add, 1)
            answered += 1

    print(0.0, flush=True)  # it begins
    began = time.perf_counter()
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as callers:
            for _ in range(in_flight):
                callers.start_soon(call)
    took = time.perf_counter() - began
    counted = await db.call(Counter.read) - before
    is_right = answered <= counted <= answered + in_flight  # the last ones were given up
    print(answered / took if is_right else f"{answered} answers, but {counted} were counted", flush=True)


async def _run(number: int, ports: list[str], in_flight: int, seconds: float, folder: str) -> None:
    cluster = [f"m{one}=http://127.0.0.1:{port}" for one, port in enumerate(ports)]
    async with tercet.member(
        f"m{number}", data_dir=f"{folder}/m{number}", machines=[Counter], initial_cluster=cluster,
        listen_client_urls=f"unix://{folder}/m{number}.sock",
    ) as db:  # fmt: skip
        await _until_it_leads(db)
        await _drive(db, in_flight, seconds)
        await trio.sleep_forever()


def main() -> None:
    """Be a member until killed."""
    number, ports, in_flight, seconds, folder = sys.argv[1:]
    trio.run(_run, int(number), ports.split(","), int(in_flight), float(seconds), folder)


if __name__ == "__main__":
    main()
