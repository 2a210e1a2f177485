"""Scatter/gather: each worker computes one part and waits for all the others."""

import sys
from collections.abc import Callable

import trio

import tercet


async def compute(part: int, parts: int, report: Callable[[str], object] = print) -> None:
    """Square a number, wait until all workers have stored their squares, and report the sum."""
    async with tercet.connect() as db:
        await db.put(f"squares/{part}", str(part * part), idempotent=True)
        async for squares in db.views(prefix="squares/"):
            if len(squares) == parts:
                report(f"part {part}: the sum is {sum(map(int, squares.values()))}")
                break


if __name__ == "__main__":
    trio.run(compute, int(sys.argv[1]), int(sys.argv[2]))
