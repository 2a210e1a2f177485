"""Paxos for a few independent slots, on asyncio and TCP, with a choice of mistakes.

The acceptors do not talk to each other. Each proposer asks them from one task per acceptor, so all of its
requests have the same call stack.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import tercet

ACCEPTORS = ("a", "b", "c")
MISTAKES = {
    "accepts-old-ballots": "an acceptor accepts a value although it has promised a higher ballot",
    "takes-first-value": "a proposer adopts the first accepted value that it hears of, and not the newest",
    "no-second-quorum": "a proposer decides a value that it has only seen in one promise",
    "forgets-promises": "an acceptor stores its accepted values, but not its promises",
    "no-sync": "an acceptor replies before its log is durable",
}
_SLOTS = 3
_TIMEOUT_SECONDS = 0.5


async def acceptor(mistake: str | None) -> None:
    slots: dict[int, list[Any]] = {}  # the promised ballot, the accepted ballot and its value
    with Path("log").open("a+") as log:  # noqa: ASYNC230
        log.seek(0)
        lines = log.readlines()
        for position, line in enumerate(lines):
            try:
                slot, state = json.loads(line[: line.index("\n")])
            except ValueError:  # a power cut has torn the last record
                log.truncate(sum(map(len, lines[:position])))
                break
            slots[slot] = state
        os.fsync(log.fileno())
        directory = os.open(".", os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)

        def handle(slot: int, ballot: int, value: str | None) -> list[Any] | None:
            promised, *accepted = slots.get(slot, [0, 0, None])
            if ballot < promised and (value is None or mistake != "accepts-old-ballots"):
                return None
            slots[slot] = [max(ballot, promised), *(accepted if value is None else (ballot, value))]
            if value is not None or mistake != "forgets-promises":
                log.write(json.dumps([slot, slots[slot]]) + "\n")
                log.flush()
                if mistake != "no-sync":
                    os.fsync(log.fileno())
            return accepted

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError, ValueError):
                writer.write(json.dumps(handle(*json.loads(await reader.readline()))).encode() + b"\n")
            writer.close()

        await (await asyncio.start_server(serve, "0.0.0.0", 80)).serve_forever()


async def _ask(name: str, request: list[Any]) -> Any:
    """Return an acceptor's reply, or None after a rejection or a failure."""
    with suppress(OSError, ValueError):
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(name, 80)
            try:
                writer.write(json.dumps(request).encode() + b"\n")
                return json.loads(await reader.readline())
            finally:
                writer.close()
    return None


async def _ask_majority(tasks: asyncio.TaskGroup, *request: Any) -> list[Any]:
    """Return the first positive replies of a majority, or an empty list."""
    replies = []
    for call in asyncio.as_completed([tasks.create_task(_ask(name, list(request))) for name in ACCEPTORS]):
        if (reply := await call) is not None:
            replies.append(reply)
        if 2 * len(replies) > len(ACCEPTORS):
            return replies
    return []


async def proposer(name: str, decisions: dict[int, set[str]], mistake: str | None) -> None:
    async with asyncio.TaskGroup() as tasks:
        for slot in range(_SLOTS):
            await asyncio.sleep(random.uniform(0.02, 0.2))
            for _ in range(2):
                ballot = int(time.time() * 1000) << 40 | random.getrandbits(40)
                promises = await _ask_majority(tasks, slot, ballot, None)
                if not promises:
                    continue
                accepted = [promise for promise in promises if promise[1] is not None] or [[0, name]]
                _, value = accepted[0] if mistake == "takes-first-value" else max(accepted)
                skips_quorum = mistake == "no-second-quorum" and value != name
                if skips_quorum or await _ask_majority(tasks, slot, ballot, value):
                    decisions.setdefault(slot, set()).add(value)
                    break


async def agree(world: tercet.SimulatedWorld, mistake: str | None) -> None:
    """Let three proposers compete for each slot. They must all decide the same value."""
    decisions: dict[int, set[str]] = {}
    for name in ACCEPTORS:
        world.host(name, lambda: asyncio.run(acceptor(mistake)))

    def propose(name: str) -> None:
        asyncio.run(proposer(name, decisions, mistake))

    for program in [world.host(name).start(propose, name) for name in ("p1", "p2", "p3")]:
        await program.wait()
    assert all(len(values) == 1 for values in decisions.values()), "a slot has two values"
