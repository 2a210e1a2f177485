"""Planted bugs that clients observe as lost or duplicated writes."""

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


async def _call_as_idempotent(
    self: RpcClient,
    path: str,
    request: Any,
    read: Callable[[bytes], Any],
    timeout: float | None = None,
    *,
    idempotent: bool = False,
) -> Any:
    return await _call(self, path, request, read, timeout, idempotent=True)


def _retry_non_idempotent() -> AbstractContextManager[None]:
    return replaced(RpcClient, "call", _call_as_idempotent)


def _log_up_to_the_snapshot(entries: tuple[Entry, ...], snapshot: SnapshotMeta | None, base_term: int) -> Log:
    log = _log(entries, snapshot, base_term)
    if snapshot is None or log.last_index <= snapshot.index:
        return log
    return log.truncated(snapshot.index)


def _log_dropped_on_restart() -> AbstractContextManager[None]:
    return replaced(initial_state, "_log", _log_up_to_the_snapshot)


MUTATIONS = (
    Mutation(
        "retry-non-idempotent",
        "Jepsen jetcd 0.8.2",
        "The client retries every request with an unknown outcome, including non-idempotent writes.",
        "a connection lost between a write and its response",
        _retry_non_idempotent,
        world="simulated",
    ),
    Mutation(
        "log-dropped-on-restart",
        "Jepsen Redis-Raft",
        "A restarted member discards the log entries after its persisted applied state.",
        "writes, and a majority that crashes and restarts before it has durably applied them",
        _log_dropped_on_restart,
        world="simulated",
    ),
)
