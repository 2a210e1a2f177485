"""A request with its response, as all decoders return it, and the short texts for its values."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final

import msgspec

from ..common.characters import is_text, printable


class Protocol(StrEnum):
    """The protocols that a report shows. Each value is the first word of a request's line."""

    GRPC = "gRPC"
    HTTP = "HTTP"
    SQL = "SQL"  # PostgreSQL's protocol, or calls of SQLite
    REDIS = "Redis"


class Exchange(msgspec.Struct, kw_only=True):
    """A request and its response. Positions count the bytes of the client's or the server's stream.

    Attributes:
        call: The request, for people.
        request: The positions of the request's first byte and after its last byte. None means that the
            server has sent this message by itself, as it does with a notification.
        response: The same for the response, or None if the server has sent none.
        cancellation: The position after the client's cancellation, or None.
        outcome: The response, for people.
        pattern: The request without its values, such as "SET" or "DELETE FROM jobs WHERE id = ?". It is ""
            for a step that is only part of connecting.
        subject: The key or path of the request, with "#" for its IDs, or "".
        result_form: For a script, a function or an HTTP call, its result without the values. Otherwise "".
        is_write: The request can change the server's state.
        is_empty: The request has found or changed nothing, like an idle poll.
        is_negative: Its result has only false, 0 or nil. A function that returns that may have had an effect.
        calls_function: It is a query that calls a function, which may change the server's state.
        has_unknown_effect: It runs a function or a script, or is not understood. So it may have changed the
            server's state, whatever its result is.
        is_control: It begins an SQL transaction, or concerns a savepoint.
        is_routine: A driver or a framework sends this for itself, as in a handshake or a heartbeat.
        is_subscription: It begins a series of notifications, so the client misses whatever precedes it.
        can_wait: The server may delay the response on purpose: for a lock, or in a blocking command.
        transaction: The number of the SQL transaction within its connection, from 1; 0 means none.
        ends_transaction: The request commits or rolls back that transaction, if the server executes it.
        locks: The tables in which a statement takes locks that last until the end of its transaction.
        reserves: The delivery tag and the task of a message that a Celery worker moves to ``unacked``.
        acknowledges: The delivery tags that a Celery worker removes from there.
        periods: The lengths of time in the request that may be those of leases, in seconds.
        lease: The ID of the etcd lease that it revokes or attaches a key to; 0 means none.
        times: The timestamps in the request, in seconds since 1970.
    """

    call: str
    request: tuple[int, int] | None
    response: tuple[int, int] | None = None
    cancellation: int | None = None
    outcome: str = ""
    pattern: str = ""
    subject: str = ""
    result_form: str = ""
    lease: int = 0
    has_failed: bool = False
    is_write: bool = False
    is_empty: bool = False
    is_negative: bool = False
    calls_function: bool = False
    has_unknown_effect: bool = False
    is_control: bool = False
    is_routine: bool = False
    is_subscription: bool = False
    can_wait: bool = False
    transaction: int = 0
    ends_transaction: bool = False
    locks: frozenset[str] = frozenset()
    reserves: tuple[bytes, str] | None = None
    acknowledges: tuple[bytes, ...] = ()
    periods: list[float] = []
    times: list[float] = []


_ITEMS_MAX: Final = 8
_UUID: Final = re.compile(
    r"[0-9a-f]{8}-[0-9a-f]{4}-(?P<version>[0-9a-f])[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"
)


def abbreviate(text: str, limit: int) -> str:
    """Omit the middle of a text that is longer than ``limit``. That of a statement usually lists columns."""
    return text if len(text) <= limit else f"{text[: limit // 3]} ... {text[-(limit * 2 // 3) :]}"


def describe_bytes(data: bytes, limit: int) -> str:
    """Return text on one line of about ``limit`` characters, or only the size of binary data."""
    try:
        text = " ".join(data.decode().split())
    except UnicodeDecodeError:
        return f"<{len(data):,} bytes>"
    return printable(abbreviate(text, limit)) if is_text(text) else f"<{len(data):,} bytes>"


def shorten_uuids(text: str) -> str:
    """Keep 8 digits of each UUID: the first ones, or the last if it begins with a time, as version 7 does."""

    def shorten(uuid: re.Match[str]) -> str:
        return f"{uuid[0][:8]}..." if uuid["version"] in "1345" else f"...{uuid[0][-8:]}"

    return _UUID.sub(shorten, text)


def join_some(items: list[str], separator: str = ", ") -> str:
    """Join the first items, and state how many are left out."""
    if len(items) <= _ITEMS_MAX:
        return separator.join(items)
    return separator.join([*items[:_ITEMS_MAX], f"... {len(items) - _ITEMS_MAX:,} more"])
