"""Propose a v2 write and wait for its result."""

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
        Its event (meaningless for a ``secret`` write), and the store's index immediately after it.

    Raises:
        V2Error: the write was rejected.
        RpcError: the write failed, or its outcome is unknown.
    """
    finished = trio.Event()
    done: list[tuple[Event, int]] = []
    failed: list[RpcError] = []

    def finish(outcome: ApplyResult | RpcError) -> None:
        error = outcome.error if isinstance(outcome, ApplyResult) else outcome
        if error is None:  # nothing was applied since, so the last event is this write's
            store = node.machine.v2
            done.append((store.last_event, store.index))
        else:
            failed.append(error)
        finished.set()

    node.propose(Command.V2_WRITE, msgspec.msgpack.encode(request), finish)
    await finished.wait()
    if failed:
        raise failed[0].with_traceback(None)
    return done[0]
