"""Planted bugs that clients see as lost or doubled writes: retry-non-idempotent and log-dropped-on-restart
of the bug zoo."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from tercet.core.raft import Entry, SnapshotMeta, initial_state
from tercet.core.raft.log import Log
from tercet.net.client.rpc import RpcClient

from .mutation import Mutation, replaced

__all__ = ["MUTATIONS"]

_call = RpcClient.call
_log = initial_state._log


async def _call_again(
    self: RpcClient,
    path: str,
    request: Any,
    read: Callable[[bytes], Any],
    timeout: float | None = None,
    *,
    idempotent: bool = False,
) -> Any:
    return await _call(self, path, request, read, timeout, idempotent=True)


def _b35() -> AbstractContextManager[None]:
    return replaced(RpcClient, "call", _call_again)


def _log_up_to_the_snapshot(entries: tuple[Entry, ...], snapshot: SnapshotMeta | None, base_term: int) -> Log:
    log = _log(entries, snapshot, base_term)
    if snapshot is None or log.last_index <= snapshot.index:
        return log
    return log.truncated(snapshot.index)


def _b36() -> AbstractContextManager[None]:
    return replaced(initial_state, "_log", _log_up_to_the_snapshot)


MUTATIONS = (
    Mutation(
        "retry-non-idempotent",
        "Jepsen jetcd 0.8.2",
        "The client repeats every call whose outcome it does not know, writes and transactions, too.",
        "a connection lost between a write and its answer",
        _b35,
        world="simulated",
    ),
    Mutation(
        "log-dropped-on-restart",
        "Jepsen Redis-Raft",
        "A member that starts from the state it has applied takes the log behind it for void.",
        "writes, and a majority that falls and comes back before it has applied them durably",
        _b36,
        world="simulated",
    ),
)
