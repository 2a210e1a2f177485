"""Recognize the well-known waits that outlast a test, and name the settings that end them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..protocols import Protocol
from ..recording.traffic import RecordedConnection
from ..story.request_fates import Request, Transaction, describe_ending
from ..world.connection import Ending

_WAIT_SECONDS: Final = 1.0  # a younger request is merely in flight
_IDLE_SECONDS: Final = 5.0  # a transaction with a later statement is merely in progress
_UNACKED_SECONDS: Final = 30.0  # a live worker may need this long for a task
_CLIENT_TIMEOUTS: Final = {
    Protocol.GRPC: "Give the call a deadline.",
    Protocol.HTTP: "Give the request a timeout: requests and urllib have none by default.",
    Protocol.SQL: (
        "Give the client a timeout, such as asyncpg's `command_timeout` or pg8000's `timeout`; the server's"
        " `statement_timeout` cannot end this wait. With psycopg, use TCP keepalive (`keepalives_idle`)."
    ),
    Protocol.REDIS: "Give the client a `socket_timeout` that is longer than its blocking commands.",
}


def explain_waits(
    requests: list[Request],
    transactions: list[Transaction],
    now: float,
    is_cut: Callable[[RecordedConnection], bool],
) -> dict[Request, str]:
    """Return a cause and a remedy for each request that is part of a known wait at ``now``, in seconds.

    The known waits are a Celery message that stays unacknowledged, a request on a dead connection, a
    statement that waits for a lock, and an idle transaction that holds locks. ``is_cut`` returns whether a
    connection's link is blocked.
    """
    advice = _explain_unacked(requests, now)
    open_transactions = [transaction for transaction in transactions if transaction.ended is None]
    explained: set[RecordedConnection] = set()  # the rest of a pipeline waits for the same reason
    for request in requests:
        connection = request.connection
        is_pending = request.received is None and request.exchange.request is not None
        if not is_pending or now - request.sent.at < _WAIT_SECONDS or connection in explained:
            continue
        explained.add(connection)
        if connection.server.ending is not None:
            text = _explain_dead_connection(connection)
        else:
            text = _explain_lock_wait(request, open_transactions, is_cut)
        if text:
            advice[request] = text
    # An idle transaction has no pending request, so its advice goes to its last statement that took a lock.
    for transaction in open_transactions:
        locking_statements = [
            request for request in transaction.statements if request.exchange.locks and request.responded
        ]
        if locking_statements and _is_idle(transaction, now):
            advice.setdefault(locking_statements[-1], _explain_open_transaction(transaction))
    return advice


def _is_idle(transaction: Transaction, now: float) -> bool:
    """Return whether a transaction's last statement has completed at least ``_IDLE_SECONDS`` ago."""
    responded = transaction.statements[-1].responded
    return responded is not None and now - responded.at >= _IDLE_SECONDS


def _explain_open_transaction(transaction: Transaction) -> str:
    """Describe an idle transaction that holds locks.

    A worker with ``SKIP LOCKED`` does not wait for such a transaction, but never gets its rows.
    """
    connection = transaction.connection
    tables = ", ".join(sorted(transaction.locks))
    text = f"Tx {transaction.number} is still open on {connection.server.host}, and holds locks in {tables}"
    if connection.client.ending is None:
        return f"{text}."
    return f"{text}: {describe_ending(connection.client)}, and the server has not noticed."


def _explain_dead_connection(connection: RecordedConnection) -> str:
    """Return advice for a client that waits although the server's end is gone, or ""."""
    assert connection.protocol is not None
    assert connection.server.ending is not None
    # An orderly close notifies the client, which has merely not read that notification yet.
    if connection.client.ending is not None or connection.server.ending.how is Ending.CLOSED:
        return ""
    return (
        f"The client waits on a dead connection: {describe_ending(connection.server)}, and TCP does not"
        f" notify a client that only receives. {_CLIENT_TIMEOUTS[connection.protocol]}"
    )


def _explain_lock_wait(
    request: Request, open_transactions: list[Transaction], is_cut: Callable[[RecordedConnection], bool]
) -> str:
    """Name the transaction for whose lock a PostgreSQL statement probably waits, or return ""."""
    connection = request.connection
    is_executing = request.arrived is not None and request.responded is None
    if connection.protocol is not Protocol.SQL or not is_executing:
        return ""
    holders = [
        transaction
        for transaction in open_transactions
        if transaction.connection is not connection
        and transaction.connection.server.host == connection.server.host
        and _may_block(transaction, request)
    ]
    if not holders:
        return ""
    # A holder that waits itself is a victim too, so the idle ones come first.
    holders.sort(key=lambda transaction: transaction.statements[-1].responded is None)
    # Prefer a holder whose client is gone or cut off, because that transaction will not end by itself.
    abandoned = [holder for holder in holders if holder.connection.client.ending or is_cut(holder.connection)]
    holder = (abandoned or holders)[0]
    client = holder.connection.client
    cause = f"It probably waits for a lock of tx {holder.number}, which {client.host} has left open"
    if not abandoned:
        return f"{cause}. End that transaction sooner, or limit the wait with `lock_timeout`."
    reason = f"{client.host} is cut off" if client.ending is None else describe_ending(client)
    return (
        f"{cause}: {reason}, and the server has not noticed. Set `idle_in_transaction_session_timeout` to"
        " roll such a transaction back, and `lock_timeout` to limit the wait. TCP keepalive also ends the"
        " session, but only after 2 hours unless you set `tcp_keepalives_idle`."
    )


def _may_block(transaction: Transaction, request: Request) -> bool:
    """Return whether a transaction has locks in a table that the request locks or mentions."""
    locks = transaction.locks
    statement = request.exchange.call.lower()
    return bool(locks & request.exchange.locks) or any(table in statement for table in locks)


def _explain_unacked(requests: list[Request], now: float) -> dict[Request, str]:
    """Return advice for each request that has reserved a Celery message which is stuck in ``unacked``."""
    reserved: dict[bytes, Request] = {}  # by delivery tag
    for request in requests:
        if request.responded is None:
            continue
        for tag in request.exchange.acknowledges:
            reserved.pop(tag, None)
        if request.exchange.reserves is not None:
            tag, _task = request.exchange.reserves
            reserved[tag] = request
    advice = {}
    for request in reserved.values():
        client = request.connection.client
        has_died = client.ending is not None and client.ending.how in (Ending.PROCESS_ENDED, Ending.POWER_CUT)
        if has_died or now - request.sent.at >= _UNACKED_SECONDS:
            assert request.exchange.reserves is not None
            _tag, task = request.exchange.reserves
            reason = describe_ending(client) if has_died else "the worker has not acknowledged it"
            advice[request] = (
                f"Celery's message {task} is still in `unacked`: {reason}. Another"
                " worker gets it only after `visibility_timeout` in `broker_transport_options`, which is 1"
                " hour by default. Lower that setting, or let the test wait longer."
            )
    return advice
