"""One node of the soak's service: an embedded member with a state machine, ``spread`` and a fixed-rate load.

    python -m tests.tools.soak_service GOODPUT_FILE [--FLAG VALUE]...

For each second and kind of call, it appends a CSV row to the file: the monotonic time, which all processes
share, the member, the kind, and the number of good calls.
"""

from __future__ import annotations

import itertools
import sys
import time
from math import inf
from pathlib import Path
from typing import Any, Final, TextIO

import trio

import tercet

from .bench.counter import Counter
from .fixed_rate import Second, make_call, offer_load

#: The calls per second on each node. A call of the kind "spread" checks that the task of one row is running.
RATES: Final = {"put": 10, "command": 50, "query": 50, "transaction": 5, "spread": 6}
_KEYS: Final = 100  # for each node and kind
_TASKS: Final = [f"tasks/{number}" for number in range(6)]
_HEARTBEAT_SECONDS: Final = 1.0
_WRITE_TIMEOUTS: Final = (inf, 0.001)  # in seconds, so a task cancels every second write


class Heartbeats(tercet.StateMachine):
    """Each row has a task, which writes the key of that name."""

    tasks: tercet.Table[str, bool]

    @tercet.command
    def add(self, key: str) -> None:
        self.tasks[key] = True


async def _write_heartbeats(db: tercet.Client, key: str, held: tercet.LockHandle) -> None:
    for timeout in itertools.cycle(_WRITE_TIMEOUTS):
        with trio.move_on_after(timeout):
            await db.put(key, str(time.monotonic()), held=held)
        await trio.sleep(_HEARTBEAT_SECONDS)


async def _check_heartbeat(db: tercet.Client, key: str) -> None:
    written_at = await db.get(key)
    if written_at is None:
        await db.call(Heartbeats.add, key)
    if time.monotonic() - float(written_at or "-inf") > 3 * _HEARTBEAT_SECONDS:
        raise tercet.TercetError(f"the task of {key} is not running")


async def _run_load(db: tercet.Client, name: str, kind: str, output: TextIO) -> None:
    started = time.monotonic()

    async def call(number: int) -> None:
        if kind == "spread":
            await _check_heartbeat(db, _TASKS[number % len(_TASKS)])
        else:
            await make_call(db, kind, f"{name}/{kind}/{number % _KEYS}")

    def report(second: Second) -> None:
        output.write(f"{started + second.number:.3f},{name},{kind},{second.good}\n")

    await offer_load(call, RATES[kind], itertools.count(), report)


async def _serve(flags: dict[str, Any], output: TextIO) -> None:
    async with (
        tercet.member(
            machines=[Counter, Heartbeats], log_outputs=["stderr"], log_level="info", **flags
        ) as db,
        db.spread("soak", Heartbeats.tasks, _write_heartbeats, db, ttl=5),
        trio.open_nursery() as nursery,
    ):
        for kind in RATES:
            nursery.start_soon(_run_load, db, flags["name"], kind, output)


def main() -> None:
    """Run the node until the process is killed."""
    path, *words = sys.argv[1:]
    names = [flag.removeprefix("--").replace("-", "_") for flag in words[::2]]
    with Path(path).open("a", buffering=1) as output:
        trio.run(_serve, dict(zip(names, words[1::2], strict=True)), output)


if __name__ == "__main__":
    main()
