"""Planted bugs that clients observe as lost or duplicated writes, or as stale state."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from tercet.core.wire.services import PARTIAL_RESULTS
from tercet.net.client.keys.observe import Observer
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.rpc.channel import GrpcChannel
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.reads import QueryKind
from tercet.net.client.rpc.retry import RetryState
from tercet.net.client.rpc.values import Compare, GetResult

from .mutation import Mutation, replaced

_call = RpcClient.call
_send_queries = QueryKind.send
_unchanged = Transaction._unchanged


async def _call_as_idempotent(
    self: RpcClient,
    path: str,
    request: Any,
    read: Callable[[bytes], Any],
    timeout: float | None = None,
    *,
    idempotent: bool = False,
    **options: Any,
) -> Any:
    return await _call(self, path, request, read, timeout, idempotent=True, **options)


def _retry_non_idempotent() -> AbstractContextManager[None]:
    return replaced(RpcClient, "call", _call_as_idempotent)


def _rejected_retry_is_definite() -> AbstractContextManager[None]:
    return replaced(RetryState, "check_definite", lambda *_: None)


async def _call_with_serializable_gets(
    self: RpcClient, path: str, request: Any, *arguments: Any, **options: Any
) -> Any:
    # Only a batch of gets requests partial results.
    if PARTIAL_RESULTS in dict(options.get("metadata", ())):
        for operation in request.success:
            operation.request_range.serializable = True
    return await _call(self, path, request, *arguments, **options)


def _batched_gets_serializable() -> AbstractContextManager[None]:
    return replaced(RpcClient, "call", _call_with_serializable_gets)


async def _send_serializable_batch(
    self: QueryKind, client: RpcClient, items: list[str], timeout: float
) -> Any:
    kind = self._replace(serializable=True) if len(items) > 1 else self
    return await _send_queries(kind, client, items, timeout)


def _batched_queries_serializable() -> AbstractContextManager[None]:
    return replaced(QueryKind, "send", _send_serializable_batch)


def _existing_keys_unchanged(self: Transaction, span: tuple[bytes, bytes], read: GetResult) -> list[Compare]:
    return [compare for compare in _unchanged(self, span, read) if not compare.range_end]


def _transaction_ignores_phantoms() -> AbstractContextManager[None]:
    return replaced(Transaction, "_unchanged", _existing_keys_unchanged)


async def _wait_for_future_change(self: Observer[Any], revision: int, connection: GrpcChannel) -> None:
    start, end = self._span
    if connection.usable:
        async with self._client.watch(start, range_end=end, resume=False) as watch:
            await watch.receive()


def _view_watches_from_now() -> AbstractContextManager[None]:
    return replaced(Observer, "_wait_for_change", _wait_for_future_change)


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
        "rejected-retry-is-definite",
        "Jepsen jetcd 0.8.2",
        "The client reports a write as rejected if its retry is, although the first attempt was applied.",
        "a lost response to an idempotent write, and a member that rejects the retry",
        _rejected_retry_is_definite,
        world="simulated",
    ),
    Mutation(
        "stale-batched-gets",
        "Tercet's batching of calls",
        "The client sends a batch of linearizable gets as serializable ones.",
        "concurrent gets of one client, on a member that lacks a write",
        _batched_gets_serializable,
        world="simulated",
    ),
    Mutation(
        "stale-batched-queries",
        "Tercet's batching of calls",
        "The client sends a batch of linearizable queries as serializable ones.",
        "concurrent queries of one client, on a member that lacks a command",
        _batched_queries_serializable,
        world="simulated",
    ),
    Mutation(
        "transaction-ignores-phantoms",
        "Eswaran et al. 1976",
        "An optimistic transaction commits although a key was created in a range that it has read.",
        "a new key between a transaction's range read and its commit",
        _transaction_ignores_phantoms,
        world="simulated",
    ),
    Mutation(
        "view-watches-from-now",
        "Kubernetes list and watch",
        "A view watches from the current revision instead of that of its read, and so stays stale.",
        "a change between a view's read and its watch",
        _view_watches_from_now,
        world="simulated",
    ),
)
