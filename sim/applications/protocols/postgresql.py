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

from ...protocols.exchange import Exchange, abbreviate, describe_bytes
from ...protocols.sql import OUTCOME_CHARS, ROWS_MAX, describe_rows, describe_statement, describe_value

#: The length of the first message, and then the version or a request for encryption.
GREETING: Final = re.compile(rb"\0\0..(\0\x03\0.|\x04\xd2\x16[\x2f\x30])", re.DOTALL)
_ENCRYPTION_REQUESTS: Final = (b"\x04\xd2\x16\x2f", b"\x04\xd2\x16\x30")
_CHANGES: Final = ("INSERT", "UPDATE", "DELETE", "MERGE")
#: The commands whose completion adds nothing to the statement.
_PLAIN_TAGS: Final = ("BEGIN", "START", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE", "SET", "LISTEN")
#: NULL, false and 0, as text and in binary.
_FALSY_VALUES: Final = (None, b"f", b"0", bytes(1), bytes(4), bytes(8))
_LENGTH_BYTES: Final = 4
_HEADER_BYTES: Final = 1 + _LENGTH_BYTES  # the type and the length of a message
_ENCRYPTION_REQUEST_BYTES: Final = 8
_PROCESS_ID_BYTES: Final = 4
_UNKNOWN_TYPE: Final = 0  # in place of the OID of a type


class _Client:
    """The types of the client's messages, named as in the manual."""

    QUERY: Final = b"Q"
    PARSE: Final = b"P"
    BIND: Final = b"B"
    DESCRIBE: Final = b"D"
    EXECUTE: Final = b"E"
    CLOSE: Final = b"C"
    SYNC: Final = b"S"
    FUNCTION_CALL: Final = b"F"
    COPY_DONE: Final = b"c"
    COPY_FAIL: Final = b"f"


class _Server:
    """The types of the server's messages, named as in the manual."""

    AUTHENTICATION: Final = b"R"
    READY_FOR_QUERY: Final = b"Z"
    PARSE_COMPLETE: Final = b"1"
    BIND_COMPLETE: Final = b"2"
    CLOSE_COMPLETE: Final = b"3"
    PARAMETER_DESCRIPTION: Final = b"t"
    ROW_DESCRIPTION: Final = b"T"
    NO_DATA: Final = b"n"
    DATA_ROW: Final = b"D"
    COMMAND_COMPLETE: Final = b"C"
    EMPTY_QUERY: Final = b"I"
    PORTAL_SUSPENDED: Final = b"s"
    COPY_IN: Final = b"G"
    COPY_BOTH: Final = b"W"
    ERROR: Final = b"E"
    NOTICE: Final = b"N"
    PARAMETER_STATUS: Final = b"S"
    NOTIFICATION: Final = b"A"


#: For each message of an extended query, the responses that complete it if it succeeds.
_LAST_RESPONSES: Final = {
    _Client.PARSE: (_Server.PARSE_COMPLETE,),
    _Client.BIND: (_Server.BIND_COMPLETE,),
    _Client.DESCRIBE: (_Server.ROW_DESCRIPTION, _Server.NO_DATA),
    _Client.CLOSE: (_Server.CLOSE_COMPLETE,),
    _Client.EXECUTE: (_Server.COMMAND_COMPLETE, _Server.EMPTY_QUERY, _Server.PORTAL_SUSPENDED),
}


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
            if length < 0:
                values.append(None)
            else:
                values.append(self._body[self._position : self._position + length])
                self._position += length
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
    # Skip the requests for TLS or GSSAPI that the server has declined, each with the single byte N.
    while _is_encryption_request(requests, request_start):
        if responses[response_start : response_start + 1] not in (b"N", b""):
            return  # the rest is encrypted
        request_start += _ENCRYPTION_REQUEST_BYTES
        response_start += 1
    # The startup message has no type, and begins with its length.
    startup_end = request_start + int.from_bytes(requests[request_start : request_start + _LENGTH_BYTES])
    session = _Session(_messages(responses, response_start))
    session.start(startup_end=min(startup_end, len(requests)))
    for message in _messages(requests, startup_end):
        yield from session.take_exchanges()
        session.handle(message)
    session.finish()
    yield from session.take_exchanges()


def _is_encryption_request(requests: bytes, start: int) -> bool:
    return requests[start + _LENGTH_BYTES : start + _ENCRYPTION_REQUEST_BYTES] in _ENCRYPTION_REQUESTS


def _messages(stream: bytes, start: int) -> Iterator[_Message]:
    """Yield the complete messages from ``start`` on. Raise ``ValueError`` if a header is invalid."""
    while start + _HEADER_BYTES <= len(stream):
        message_type = stream[start : start + 1]
        body_start = start + _HEADER_BYTES
        length = int.from_bytes(stream[start + 1 : body_start])  # it includes its own bytes
        if length < _LENGTH_BYTES or not message_type.isalnum():
            raise ValueError(f"no message begins at byte {start}")
        end = body_start + length - _LENGTH_BYTES
        if end > len(stream):
            return
        yield _Message(message_type, stream[body_start:end], start, end)
        start = end


class _Session:
    """The state of one connection, as the server has it."""

    def __init__(self, responses: Iterator[_Message]) -> None:
        """Start outside a transaction. Each message of the client consumes its part of ``responses``."""
        self._responses = responses  # those that have not been consumed
        self._exchanges: list[Exchange] = []  # those that the caller has not taken
        self._statements: dict[bytes, _Statement] = {}  # by name
        self._portals: dict[bytes, _Portal] = {}  # by name
        self._begun_transactions = 0
        self._open_transaction = 0  # its number from 1, or 0 if there is none
        self._last_since_sync: Exchange | None = None  # the last statement of an extended query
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
        responses = self._read_until(_Server.READY_FOR_QUERY, _Server.AUTHENTICATION)
        if responses:  # further steps of the authentication follow
            exchange.response = (responses[-1].start, responses[-1].end)
            self._read_until(_Server.READY_FOR_QUERY)

    def finish(self) -> None:
        """Add a statement that was never executed, and consume the rest of what the server has sent."""
        if self._preparing is not None:
            self._exchanges.append(self._preparing)
        self._read_until()

    def handle(self, message: _Message) -> None:
        """Process a message of the client, and consume the responses to it."""
        if message.type in (_Client.COPY_DONE, _Client.COPY_FAIL):
            self._is_copying = False
        elif message.type == _Client.SYNC and not self._is_copying:
            self._handle_sync()
        elif message.type == _Client.QUERY and not self._skips_to_sync:
            self._handle_simple_query(message)
        elif message.type == _Client.FUNCTION_CALL:  # drivers use it for large objects
            self._read_until(_Server.READY_FOR_QUERY)
        elif message.type in _LAST_RESPONSES and not self._skips_to_sync:
            self._handle_extended_query(message)

    def _read_until(self, *last_types: bytes) -> list[_Message]:
        """Consume responses up to one of these types, and return them. Return [] if the stream ends first.

        Notifications and fatal errors respond to no request, so they become exchanges of their own.
        """
        responses = []
        for response in self._responses:
            if response.type == _Server.NOTIFICATION:
                self._exchanges.append(_notification_exchange(response))
            elif _is_fatal_error(response):  # the server also sends one to an idle client
                self._exchanges.append(_session_end_exchange(response, self._open_transaction))
            elif response.type not in (_Server.NOTICE, _Server.PARAMETER_STATUS):
                responses.append(response)
                if response.type in last_types:
                    return responses
        return []

    def _handle_simple_query(self, message: _Message) -> None:
        """Add the exchange of a Query message, which may have several statements."""
        sql = _Fields(message.body).string().decode(errors="replace")
        portal = _Portal(_Statement(sql))
        exchange = self._new_exchange(portal, message)
        self._exchanges.append(exchange)
        responses = self._read_until(_Server.READY_FOR_QUERY, _Server.COPY_BOTH)
        if responses and responses[-1].type == _Server.COPY_BOTH:
            # START_REPLICATION has succeeded. ReadyForQuery follows only if its stream ends.
            exchange.response = (responses[0].start, responses[-1].end)
            exchange.outcome = "a stream begins (not shown)"
            # Of the stream, keep the completion or the error, and ReadyForQuery.
            responses = self._read_until(_Server.READY_FOR_QUERY)[-2:]
            if responses:
                exchange = Exchange(call="the stream ends", request=None)
                self._exchanges.append(exchange)
        if responses:
            _add_result(exchange, portal, responses)
            self._follow_transaction_status(responses[-1], exchange)

    def _handle_extended_query(self, message: _Message) -> None:
        """Handle one message of an extended query. Only an Execute or a failure becomes an exchange."""
        portal = self._portal_of(message)
        responses = self._read_until(*_LAST_RESPONSES[message.type], _Server.ERROR)
        has_failed = bool(responses) and responses[-1].type == _Server.ERROR
        self._skips_to_sync = has_failed
        if message.type == _Client.EXECUTE or has_failed:
            self._add_execution(portal, message, responses)
        elif responses:
            for response in responses:
                _note_description(portal.statement, response)
        elif message.type in (_Client.PARSE, _Client.BIND):
            # The server has not responded. Planning a statement can wait for a lock too.
            self._preparing = self._new_exchange(portal, message)
            self._preparing.is_write = False

    def _add_execution(self, portal: _Portal, message: _Message, responses: list[_Message]) -> None:
        """Add the exchange of a statement that was executed or has failed. ``responses`` may be empty."""
        exchange = self._new_exchange(portal, message)
        self._exchanges.append(exchange)
        self._last_since_sync = exchange
        self._preparing = None
        if not responses:
            return
        _add_result(exchange, portal, responses)
        self._is_copying = any(response.type == _Server.COPY_IN for response in responses)
        # A pipeline can hold several transactions before the server reports its status at the next Sync. So
        # follow them here, by the tag of the completed command.
        has_begun_transaction = responses[-1].body.startswith((b"BEGIN", b"START"))
        if has_begun_transaction and not self._open_transaction:
            self._begin_transaction(exchange)
        elif exchange.ends_transaction:
            self._open_transaction = 0

    def _portal_of(self, message: _Message) -> _Portal:
        """Return the statement that a message of an extended query concerns, with any parameters."""
        fields = _Fields(message.body)
        if message.type == _Client.PARSE:
            return _Portal(self._prepare_statement(fields))
        if message.type == _Client.BIND:
            return self._bind_portal(fields)
        # Describe and Close begin with S for a statement or P for a portal. Execute always names a portal.
        names_statement = message.type != _Client.EXECUTE and fields.number("B") == ord("S")
        name = fields.string()
        if names_statement or name not in self._portals:  # DECLARE creates a portal without a Bind
            return _Portal(self._statement(name))
        return self._portals[name]

    def _prepare_statement(self, fields: _Fields) -> _Statement:
        """Store and return the statement that the fields of a Parse message define."""
        name = fields.string()
        sql = fields.string().decode(errors="replace")
        self._statements[name] = _Statement(sql, parameter_types=fields.numbers("I"))
        return self._statements[name]

    def _bind_portal(self, fields: _Fields) -> _Portal:
        """Store and return the portal that the fields of a Bind message define."""
        portal_name = fields.string()
        statement = self._statement(fields.string())
        parameter_formats = fields.numbers("h")
        types_by_index = dict(enumerate(statement.parameter_types))
        parameters = []
        for index, value in enumerate(fields.values()):
            type_oid = types_by_index.get(index, _UNKNOWN_TYPE)
            parameters.append(describe_value(value, type_oid, is_binary=_is_binary(parameter_formats, index)))
        column_formats = fields.numbers("h")
        self._portals[portal_name] = _Portal(statement, parameters, column_formats)
        return self._portals[portal_name]

    def _statement(self, name: bytes) -> _Statement:
        """Return a prepared statement. The text of one from PREPARE is not known."""
        return self._statements.get(name) or _Statement(f"EXECUTE {name.decode(errors='replace')}")

    def _handle_sync(self) -> None:
        """Handle a Sync, which ends an extended query. Its last statement fails if the commit does."""
        responses = self._read_until(_Server.READY_FOR_QUERY)
        last = self._last_since_sync
        self._last_since_sync = None
        self._skips_to_sync = False
        if not responses:
            return
        if last is not None and responses[0].type == _Server.ERROR:  # the implicit commit has failed
            last.outcome = _describe_error(responses[0])
            last.has_failed = True
        self._follow_transaction_status(responses[-1], last)

    def _new_exchange(self, portal: _Portal, message: _Message) -> Exchange:
        exchange = describe_statement(portal.statement.sql, portal.parameters)
        exchange.request = (message.start, message.end)
        exchange.transaction = self._open_transaction
        if exchange.ends_transaction and not self._open_transaction:  # a pool resets a connection
            exchange.is_routine = True
        return exchange

    def _follow_transaction_status(self, ready: _Message, last: Exchange | None) -> None:
        """Follow the transaction status of ReadyForQuery. ``last`` is the statement before it, if any."""
        is_in_transaction = ready.body != b"I"  # I means idle, T a transaction, and E a failed one
        if is_in_transaction:
            if not self._open_transaction:
                self._begin_transaction(last)
            return
        if self._open_transaction and last is not None:
            last.ends_transaction = True
        self._open_transaction = 0

    def _begin_transaction(self, first: Exchange | None) -> None:
        self._begun_transactions += 1
        self._open_transaction = self._begun_transactions
        if first is not None and not first.transaction:
            first.transaction = self._open_transaction


def _notification_exchange(notification: _Message) -> Exchange:
    fields = _Fields(notification.body[_PROCESS_ID_BYTES:])
    channel = describe_bytes(fields.string(), OUTCOME_CHARS)
    payload = describe_bytes(fields.string(), OUTCOME_CHARS)
    span = (notification.start, notification.end)
    return Exchange(call=f"notification on {channel}", request=None, response=span, outcome=payload)


def _is_fatal_error(response: _Message) -> bool:
    """Return whether a response ends the session: its severity (the field V) is FATAL or PANIC."""
    return response.type == _Server.ERROR and b"\0VERROR\0" not in response.body


def _session_end_exchange(fatal_error: _Message, transaction: int) -> Exchange:
    """Return the exchange for a fatal error. ``transaction`` is the number of the open one, or 0."""
    return Exchange(
        call="the server ends the session",
        request=None,
        response=(fatal_error.start, fatal_error.end),
        outcome=_describe_error(fatal_error),
        has_failed=True,
        transaction=transaction,
    )


def _is_binary(formats: list[int], index: int) -> bool:
    """Return whether a value is binary. No format means text, and a single one applies to all values."""
    return bool(formats) and formats[min(index, len(formats) - 1)] == 1


def _note_description(statement: _Statement, response: _Message) -> None:
    """Store the types of a ParameterDescription or a RowDescription. Ignore other responses."""
    fields = _Fields(response.body)
    if response.type == _Server.PARAMETER_DESCRIPTION:
        statement.parameter_types = fields.numbers("I")
    elif response.type == _Server.ROW_DESCRIPTION:
        statement.columns = []
        for _ in range(fields.number("H")):
            name = describe_bytes(fields.string(), OUTCOME_CHARS)
            _table, _column, type_oid, _size, _modifier, _format = map(fields.number, "IhIhih")
            statement.columns.append((name, type_oid))


def _add_result(exchange: Exchange, portal: _Portal, responses: list[_Message]) -> None:
    """Fill in the outcome of a request. A simple query has a result for each of its statements."""
    exchange.response = (responses[0].start, responses[-1].end)
    outcomes = []
    row_counts = []  # of the rows that each statement has returned or changed
    rows: list[_Message] = []  # of the current statement
    for response in responses:
        _note_description(portal.statement, response)
        if response.type == _Server.DATA_ROW:
            rows.append(response)
        elif response.type == _Server.ERROR:
            exchange.has_failed = True
            outcomes.append(_describe_error(response))
        elif response.type in (_Server.COMMAND_COMPLETE, _Server.PORTAL_SUSPENDED):
            tag = _command_tag(response, len(rows))
            if tag == ["ROLLBACK"] and exchange.call.upper().startswith(("COMMIT", "END")):
                exchange.has_failed = True
                outcomes.append("rolled back, because a statement had failed")
            else:
                outcomes.append(_describe_result(tag, portal, rows))
            if tag[-1].isdigit():
                row_counts.append(int(tag[-1]))
            rows = []
    exchange.outcome = abbreviate("; ".join(filter(None, outcomes)), OUTCOME_CHARS)
    if row_counts:
        exchange.is_empty = not any(row_counts)
    _note_negative_result(exchange, responses)


def _command_tag(completion: _Message, row_count: int) -> list[str]:
    """Return the words with which the server reports a finished statement, such as ["UPDATE", "3"].

    PortalSuspended has none, so it counts as a SELECT of the rows so far.
    """
    words = completion.body.rstrip(b"\0").decode().split()
    return words or ["SELECT", str(row_count)]


def _note_negative_result(exchange: Exchange, responses: list[_Message]) -> None:
    """Note if a query or a function has returned one row of only false, 0 or NULL, as for a denied lock."""
    rows = [response for response in responses if response.type == _Server.DATA_ROW]
    is_query_or_function = exchange.calls_function or not exchange.is_write
    if len(rows) == 1 and is_query_or_function:
        exchange.is_negative = all(value in _FALSY_VALUES for value in _Fields(rows[0].body).values())
        if exchange.is_negative:
            exchange.result_form = "false, 0 or NULL"


def _describe_result(tag: list[str], portal: _Portal, rows: list[_Message]) -> str:
    """Return the number of changed rows and the first returned ones. ``tag`` is like ["INSERT", "0", "1"]."""
    command = tag[0]
    if rows or command in _CHANGES:
        changed_count = int(tag[-1]) if command in _CHANGES else -1
        return describe_rows(changed_count, [_columns_of(portal, row) for row in rows[:ROWS_MAX]], len(rows))
    if command in _PLAIN_TAGS:
        return ""
    return "no row" if command in ("SELECT", "FETCH") else " ".join(tag)


def _columns_of(portal: _Portal, row: _Message) -> list[tuple[str, str]]:
    columns = dict(enumerate(portal.statement.columns))
    items = []
    for index, value in enumerate(_Fields(row.body).values()):
        name, type_oid = columns.get(index, ("", _UNKNOWN_TYPE))
        items.append((name, describe_value(value, type_oid, is_binary=_is_binary(portal.formats, index))))
    return items


def _describe_error(response: _Message) -> str:
    """Return the severity, the SQLSTATE and the message. The details contain process IDs, which vary."""
    fields = {item[:1]: item[1:] for item in response.body.split(b"\0")}
    return describe_bytes(b" ".join(fields.get(code, b"") for code in (b"V", b"C", b"M")), OUTCOME_CHARS)
