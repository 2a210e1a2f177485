"""A write of API 2 on its way through the log."""

from __future__ import annotations

import msgspec
import trio

from tercet.core.machine import ApplyResult, Command
from tercet.core.rpc_errors import RpcError
from tercet.core.v2.values import Event, Write
from tercet.net.node.node import Node

__all__ = ["write"]


async def write(node: Node, request: Write) -> tuple[Event, int]:
    """Replicate a write.

    Returns:
        What it did (nothing that means anything for a ``secret`` one), and the store's index right after it.

    Raises:
        V2Error: it cannot be done.
        RpcError: it was not done, or nobody knows.
    """
    finished = trio.Event()
    done: list[tuple[Event, int]] = []
    failed: list[RpcError] = []

    def finish(outcome: ApplyResult | RpcError) -> None:
        error = outcome.error if isinstance(outcome, ApplyResult) else outcome
        if error is None:  # called before anything else is applied: the event is the newest
            store = node.machine.v2
            done.append((store.newest, store.index))
        else:
            failed.append(error)
        finished.set()

    node.propose(Command.V2_WRITE, msgspec.msgpack.encode(request), finish)
    await finished.wait()
    if failed:
        raise failed[0].with_traceback(None)
    return done[0]
