"""Decode version 3 of PostgreSQL's protocol: simple and extended queries, and their transactions.

The server responds to the client's messages in order, so the decoder goes through those messages and consumes
the responses to each. Source: "Frontend/Backend Protocol" in PostgreSQL's manual.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from .exchange import Exchange, abbreviate, describe_bytes, join_some, shorten_uuids
from .sql import describe_statement, describe_value

__all__ = ["GREETING", "decode"]

#: The length of the first message, and then the version or a request for encryption.
GREETING: Final = re.compile(rb"\0\0..(\0\x03\0.|\x04\xd2\x16[\x2f\x30])", re.DOTALL)
_ENCRYPTION_REQUESTS: Final = (b"\x04\xd2\x16\x2f", b"\x04\xd2\x16\x30")
_ROWS_MAX: Final = 3
_OUTCOME_CHARS: Final = 150
_CHANGES: Final = ("INSERT", "UPDATE", "DELETE", "MERGE")
#: The commands whose completion adds nothing to the statement.
_PLAIN_TAGS: Final = ("BEGIN", "START", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE", "SET", "LISTEN")
#: NULL, false and 0, as text and in binary.
_FALSY_VALUES: Final = (None, b"f", b"0", bytes(1), bytes(4), bytes(8))
#: For each message of an extended query, the types of the response that completes it.
_LAST_RESPONSES: Final = {b"P": b"1", b"B": b"2", b"D": b"Tn", b"C": b"3", b"E": b"CIs"}


class _Message(NamedTuple):
    type: bytes
    body: bytes
    start: int  # the position of its first byte
    end: int  # the position after its last byte


class _Fields:
    """Reads the fields of a message in order. Raises ``ValueError`` or ``struct.error`` after its end."""

    def __init__(self, body: bytes) -> None:
        self._body = body  # without the type and the length
        self._position = 0  # of the next field

    def string(self) -> bytes:
        end = self._body.index(0, self._position)
        value = self._body[self._position : end]
        self._position = end + 1
        return value

    def number(self, code: str) -> int:
        """Read an integer with this format character of ``struct``."""
        value: int = struct.unpack_from(f"!{code}", self._body, self._position)[0]
        self._position += struct.calcsize(f"!{code}")
        return value

    def numbers(self, code: str) -> list[int]:
        """Read a count, and that many integers."""
        return [self.number(code) for _ in range(self.number("H"))]

    def values(self) -> list[bytes | None]:
        """Read a count, and that many values with their lengths. None is NULL."""
        values: list[bytes | None] = []
        for _ in range(self.number("H")):
            length = self.number("i")
            values.append(None if length < 0 else self._body[self._position : self._position + length])
            self._position += max(length, 0)
        return values


@dataclass
class _Statement:
    """A prepared statement, or a simple query."""

    sql: str
    parameter_types: list[int] = field(default_factory=list)  # OIDs; 0 or missing if unknown
    columns: list[tuple[str, int]] = field(default_factory=list)  # the name and the type's OID


@dataclass
class _Portal:
    """A statement with its parameters."""

    statement: _Statement
    parameters: list[str] = field(default_factory=list)  # as SQL literals
    formats: list[int] = field(default_factory=list)  # of the columns; see ``_is_binary``


def decode(requests: bytes, responses: bytes) -> Iterator[Exchange]:
    """Yield the statements and notifications. Raises ``ValueError`` and others for malformed messages."""
    request_start = 0
    response_start = 0
    # A request for TLS or GSSAPI has 8 bytes. The server declines it with the single byte N.
    while requests[request_start + 4 : request_start + 8] in _ENCRYPTION_REQUESTS:
        if responses[response_start : response_start + 1] not in (b"N", b""):
            return  # the rest is encrypted
        request_start += 8
        response_start += 1
    startup_end = request_start + int.from_bytes(requests[request_start : request_start + 4])
    session = _Session(_messages(responses, response_start))
    session.start(min(max(startup_end, request_start), len(requests)))
    for message in _messages(requests, startup_end):
        yield from session.take_exchanges()
        session.handle(message)
    session.finish()
    yield from session.take_exchanges()


def _messages(stream: bytes, start: int) -> Iterator[_Message]:
    """Yield the complete messages from ``start`` on."""
    while start + 5 <= len(stream):
        end = start + 1 + int.from_bytes(stream[start + 1 : start + 5])
        if end < start + 5 or not stream[start : start + 1].isalnum():
            raise ValueError(f"no message begins at byte {start}")
        if end > len(stream):
            return
        yield _Message(stream[start : start + 1], stream[start + 5 : end], start, end)
        start = end


class _Session:
    """The state of one connection, as the server has it.

    The types of the client's messages are Q (Query), P (Parse), B (Bind), D (Describe), E (Execute), C
    (Close), S (Sync), and c and f, which end a COPY. Those of the server include Z (ReadyForQuery), E
    (ErrorResponse), R (authentication), A (a notification) and G (CopyInResponse).
    """

    def __init__(self, responses: Iterator[_Message]) -> None:
        """Start outside a transaction. Each message of the client consumes its part of ``responses``."""
        self._responses = responses  # those that have not been consumed
        self._exchanges: list[Exchange] = []  # those that the caller has not taken
        self._statements: dict[bytes, _Statement] = {}  # by name
        self._portals: dict[bytes, _Portal] = {}  # by name
        self._transactions = 0  # how many have begun
        self._transaction = 0  # the number of the open one, or 0
        self._last: Exchange | None = None  # the last statement since the last Sync
        #: A statement that the server has not finished preparing, as long as no Execute has followed.
        self._preparing: Exchange | None = None
        self._skips_to_sync = False  # an extended query has failed
        self._is_copying = False  # the client is sending the data of COPY, during which Sync is ignored

    def take_exchanges(self) -> list[Exchange]:
        """Return the new exchanges. The last one can still fail at the next Sync."""
        exchanges = self._exchanges
        self._exchanges = []
        return exchanges

    def start(self, startup_end: int) -> None:
        """Consume the responses to the client's first messages, which end at ``startup_end``."""
        exchange = Exchange(call="connect", request=(0, startup_end), is_routine=True)
        self._exchanges.append(exchange)
        responses = self._read_until(b"ZR")
        if responses:  # further steps of the authentication follow
            exchange.response = (responses[-1].start, responses[-1].end)
            self._read_until(b"Z")

    def finish(self) -> None:
        """Consume what the server has sent after its last response."""
        if self._preparing is not None:
            self._exchanges.append(self._preparing)
        self._read_until(b"")

    def handle(self, message: _Message) -> None:
        """Process a message of the client, and consume the responses to it."""
        if message.type in b"cf":
            self._is_copying = False
        elif message.type == b"S" and not self._is_copying:
            self._sync()
        elif message.type == b"Q" and not self._skips_to_sync:
            self._query(message)
        elif message.type == b"F":  # a function call, for large objects
            self._read_until(b"Z")
        elif message.type in _LAST_RESPONSES and not self._skips_to_sync:
            self._extended_query(message)

    def _read_until(self, types: bytes) -> list[_Message]:
        """Consume responses up to one of these types, and return them. Return [] if there is none.

        Notifications and fatal errors become exchanges of their own. Empty ``types`` consume all responses.
        """
        responses = []
        for response in self._responses:
            span = (response.start, response.end)
            if response.type == b"A":
                fields = _Fields(response.body[4:])  # after the sender's process ID
                channel = describe_bytes(fields.string(), _OUTCOME_CHARS)
                payload = describe_bytes(fields.string(), _OUTCOME_CHARS)
                call = f"notification on {channel}"
                self._exchanges.append(Exchange(call=call, request=None, response=span, outcome=payload))
            elif response.type == b"E" and b"\0VERROR\0" not in response.body:
                # The server also sends a fatal error to an idle client, so it responds to no statement.
                self._exchanges.append(
                    Exchange(
                        call="the server ends the session",
                        request=None,
                        response=span,
                        outcome=_describe_error(response),
                        has_failed=True,
                        transaction=self._transaction,
                    )
                )
            elif response.type not in b"NS":  # notices and changed settings
                responses.append(response)
                if response.type in types:
                    return responses
        return []

    def _query(self, message: _Message) -> None:
        portal = _Portal(_Statement(_Fields(message.body).string().decode(errors="replace")))
        exchange = self._new_exchange(portal, message)
        self._exchanges.append(exchange)
        responses = self._read_until(b"Z")
        if responses:
            _add_result(exchange, portal, responses)
            self._set_status(responses[-1], exchange)

    def _extended_query(self, message: _Message) -> None:
        """Handle one message of an extended query. Only an Execute or a failure becomes an exchange."""
        portal = self._portal_of(message)
        responses = self._read_until(_LAST_RESPONSES[message.type] + b"E")
        self._skips_to_sync = bool(responses) and responses[-1].type == b"E"
        if message.type != b"E" and not self._skips_to_sync:
            for response in responses:
                _note_description(portal.statement, response)
            if not responses and message.type in b"PB":  # planning a statement can wait for a lock too
                self._preparing = self._new_exchange(portal, message)
                self._preparing.is_write = False
            return
        exchange = self._new_exchange(portal, message)
        self._exchanges.append(exchange)
        self._last = exchange
        self._preparing = None
        if not responses:
            return
        _add_result(exchange, portal, responses)
        self._is_copying = any(response.type == b"G" for response in responses)
        # A pipeline can hold several transactions before the server reports its status.
        if responses[-1].body.startswith((b"BEGIN", b"START")) and not self._transaction:
            self._begin_transaction(exchange)
        elif exchange.ends_transaction:
            self._transaction = 0

    def _portal_of(self, message: _Message) -> _Portal:
        """Return the subject of a message. Parse and Bind create it."""
        fields = _Fields(message.body)
        if message.type == b"P":
            name = fields.string()
            sql = fields.string().decode(errors="replace")
            self._statements[name] = _Statement(sql, fields.numbers("I"))
            return _Portal(self._statements[name])
        if message.type == b"B":
            name = fields.string()
            statement = self._statement(fields.string())
            formats = fields.numbers("h")
            types = dict(enumerate(statement.parameter_types))
            parameters = [
                describe_value(value, types.get(index, 0), _is_binary(formats, index))
                for index, value in enumerate(fields.values())
            ]
            self._portals[name] = _Portal(statement, parameters, fields.numbers("h"))
            return self._portals[name]
        # Describe and Close begin with S for a statement or P for a portal. Execute always names a portal.
        is_statement = message.type != b"E" and fields.number("B") == ord("S")
        name = fields.string()
        if is_statement or name not in self._portals:  # DECLARE also creates a portal
            return _Portal(self._statement(name))
        return self._portals[name]

    def _statement(self, name: bytes) -> _Statement:
        """Return a prepared statement. The text of one from PREPARE is not known."""
        return self._statements.get(name) or _Statement(f"EXECUTE {name.decode(errors='replace')}")

    def _sync(self) -> None:
        """Handle a Sync, which ends an extended query. Its last statement fails if the commit does."""
        responses = self._read_until(b"Z")
        last = self._last
        self._last = None
        self._skips_to_sync = False
        if not responses:
            return
        if last is not None and responses[0].type == b"E":  # the implicit commit has failed
            last.outcome = _describe_error(responses[0])
            last.has_failed = True
        self._set_status(responses[-1], last)

    def _new_exchange(self, portal: _Portal, message: _Message) -> Exchange:
        exchange = describe_statement(portal.statement.sql, portal.parameters)
        exchange.request = (message.start, message.end)
        exchange.transaction = self._transaction
        if exchange.ends_transaction and not self._transaction:  # a pool resets a connection
            exchange.is_routine = True
        return exchange

    def _set_status(self, ready: _Message, last: Exchange | None) -> None:
        """Follow the transaction status of ReadyForQuery. ``last`` is the statement before it, if any."""
        # I means idle. The other values mean an open transaction, which may have failed.
        if ready.body != b"I":
            if not self._transaction:
                self._begin_transaction(last)
            return
        if self._transaction and last is not None:
            last.ends_transaction = True
        self._transaction = 0

    def _begin_transaction(self, first: Exchange | None) -> None:
        self._transactions += 1
        self._transaction = self._transactions
        if first is not None and not first.transaction:
            first.transaction = self._transaction


def _is_binary(formats: list[int], index: int) -> bool:
    """Return whether a value is binary. No format means text, and a single one applies to all values."""
    return bool(formats) and formats[min(index, len(formats) - 1)] == 1


def _note_description(statement: _Statement, response: _Message) -> None:
    """Store the types of a ParameterDescription or a RowDescription. Ignore other responses."""
    fields = _Fields(response.body)
    if response.type == b"t":
        statement.parameter_types = fields.numbers("I")
    elif response.type == b"T":
        statement.columns = []
        for _ in range(fields.number("H")):
            name = describe_bytes(fields.string(), _OUTCOME_CHARS)
            _table, _column, type_oid, _size, _modifier, _format = map(fields.number, "IhIhih")
            statement.columns.append((name, type_oid))


def _add_result(exchange: Exchange, portal: _Portal, responses: list[_Message]) -> None:
    """Fill in the outcome of a statement. A simple query can have several results.

    The response types are D (a row), E (an error), C (CommandComplete) and s (PortalSuspended). The last one
    has no tag, so it counts as a SELECT of the rows so far.
    """
    exchange.response = (responses[0].start, responses[-1].end)
    outcomes = []
    counts = []  # of the rows that each statement has returned or changed
    rows: list[_Message] = []
    for response in responses:
        _note_description(portal.statement, response)
        if response.type == b"D":
            rows.append(response)
        elif response.type == b"E":
            exchange.has_failed = True
            outcomes.append(_describe_error(response))
        elif response.type in b"Cs":
            tag = response.body.rstrip(b"\0").decode().split() or ["SELECT", str(len(rows))]
            if tag == ["ROLLBACK"] and exchange.call.upper().startswith(("COMMIT", "END")):
                exchange.has_failed = True
                outcomes.append("rolled back, because a statement had failed")
            else:
                outcomes.append(_describe_result(tag, portal, rows))
            if tag[-1].isdigit():
                counts.append(int(tag[-1]))
            rows = []
    exchange.outcome = abbreviate("; ".join(filter(None, outcomes)), _OUTCOME_CHARS)
    if counts:
        exchange.is_empty = not any(counts)
    all_rows = [response for response in responses if response.type == b"D"]
    if len(all_rows) == 1 and (exchange.calls_function or not exchange.is_write):
        exchange.is_negative = all(value in _FALSY_VALUES for value in _Fields(all_rows[0].body).values())
        if exchange.is_negative:
            exchange.result_form = "false, 0 or NULL"


def _describe_result(tag: list[str], portal: _Portal, rows: list[_Message]) -> str:
    """Return the first rows, or the number of changed ones. ``tag`` is like ["INSERT", "0", "1"]."""
    shown = [_describe_row(portal, row) for row in rows[:_ROWS_MAX]]
    if len(rows) > _ROWS_MAX:
        shown.append(f"... {len(rows):,} rows in all")
    if tag[0] in _CHANGES:
        shown.insert(0, f"{tag[-1]} {'row' if tag[-1] == '1' else 'rows'} changed")
    if shown or tag[0] in _PLAIN_TAGS:
        return ", ".join(shown)
    return "no row" if tag[0] in ("SELECT", "FETCH") else " ".join(tag)


def _describe_row(portal: _Portal, row: _Message) -> str:
    columns = dict(enumerate(portal.statement.columns))
    items = []
    for index, value in enumerate(_Fields(row.body).values()):
        name, type_oid = columns.get(index, ("", 0))
        text = describe_value(value, type_oid, _is_binary(portal.formats, index))
        items.append(f"{name}={text}" if name.isidentifier() else text)
    return shorten_uuids(f"({join_some(items)})")


def _describe_error(response: _Message) -> str:
    """Return the severity, the SQLSTATE and the message. The details contain process IDs, which vary."""
    fields = {item[:1]: item[1:] for item in response.body.split(b"\0")}
    return describe_bytes(b" ".join(fields.get(code, b"") for code in (b"V", b"C", b"M")), _OUTCOME_CHARS)
