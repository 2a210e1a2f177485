"""Determine what became of each recorded request: when it was sent, executed and received, if ever.

This is the same for every protocol, and for members as for other servers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from ..protocols import Exchange, Protocol
from ..protocols.decoders import decode
from ..protocols.exchange import abbreviate
from ..recording.timeline import FaultEvent, PreemptionEvent, RequestEvent
from ..recording.traffic import Author, Moment, RecordedConnection, RecordedEnd, Traffic
from ..world.connection import Ending

LATE_SECONDS: Final = 0.1  # a longer delay of a request or a response is mentioned
SAME_TIME_SECONDS: Final = 0.00001
_HIT_CHARS: Final = 100  # of a request, in the description of a fault


@dataclass(eq=False)
class Transaction:
    """An SQL transaction."""

    connection: RecordedConnection
    statements: list[Request]
    #: When the server began to commit or roll it back; None if it is still open.
    ended: Moment | None = None
    #: It ended because its connection did.
    is_abandoned: bool = False
    #: Its number in the report, from 1; 0 if it has only routine statements.
    number: int = 0

    @property
    def locks(self) -> frozenset[str]:
        """The tables in which its completed statements have taken locks."""
        completed = (request.exchange for request in self.statements if request.responded is not None)
        return frozenset().union(*(exchange.locks for exchange in completed))


@dataclass(eq=False)
class Request:
    """An exchange with its moments. A moment is None if the run never reached it.

    For a message that the server has sent by itself, ``sent`` and ``arrived`` equal ``responded``.
    """

    connection: RecordedConnection
    exchange: Exchange
    author: Author
    sent: Moment  # the client sent the first byte
    arrived: Moment | None  # the server had read it, and had responded to the request before it
    responded: Moment | None  # the server sent the last byte of the response
    received: Moment | None  # the client read that byte
    is_partly_received: bool  # the client read at least the first byte
    transaction: Transaction | None = None
    is_local: bool = False  # it is a call of SQLite, whose process is both client and server

    @property
    def left_at(self) -> float | None:
        """When the request left its host, or None if it never did. A pause can hold it there."""
        if self.is_local or self.exchange.request is None:
            return self.sent.at
        start, end = self.exchange.request
        client = self.connection.client
        first_left_at = client.left_at(start + 1)
        last_left_at = client.left_at(end)
        if first_left_at is None or last_left_at is None:
            return None
        # A request that the program writes over some time counts from its first byte.
        has_last_waited = last_left_at > client.sent_at(end).at
        return last_left_at if has_last_waited else first_left_at

    @property
    def changes_state(self) -> bool:
        """Whether it is a write, and no response says that it has changed nothing."""
        return self.exchange.is_write and not self.exchange.is_empty

    @property
    def may_change_state(self) -> bool:
        """False only if it has certainly changed nothing."""
        return self.changes_state or self.exchange.has_unknown_effect

    @property
    def takes_effect(self) -> bool:
        """Whether it makes a lasting change. In a transaction, only its COMMIT does."""
        if self.transaction is None:
            return self.changes_state
        is_commit = self.exchange.ends_transaction and self.exchange.is_write
        return is_commit and any(statement.changes_state for statement in self.transaction.statements)


def trace_requests(
    traffic: Traffic, local: Iterable[Request] = ()
) -> tuple[list[Request], list[Transaction]]:
    """Decode all connections, and add ``local``. Return the requests and transactions, in order of start."""
    requests = list(local)
    for connection in traffic.connections:
        requests += _requests_of(connection)
    transactions = _transactions_of(requests)
    requests.sort(key=lambda request: request.sent)
    transactions.sort(key=lambda transaction: transaction.statements[0].sent)
    _number_transactions(transactions)
    return requests, transactions


def _number_transactions(transactions: list[Transaction]) -> None:
    """Number the transactions that a report shows. Mark the others as routine, with BEGIN and COMMIT."""
    number = 0
    for transaction in transactions:
        if _is_routine(transaction):
            for request in transaction.statements:
                request.exchange.is_routine = True
        else:
            number += 1
            transaction.number = number


def _requests_of(connection: RecordedConnection) -> Iterator[Request]:
    """Decode a connection, and yield its requests in order. It has none if its protocol is unknown."""
    if connection.protocol is None:
        return
    previous_response: Moment | None = None
    streams = (bytes(connection.client.stream), bytes(connection.server.stream))
    for exchange in decode(connection.protocol, *streams):
        request = trace_exchange(connection, exchange)
        # In a pipeline, the server gets to a request only after it has responded to the one before. The calls
        # of gRPC do not wait for each other.
        if exchange.request is not None and connection.protocol is not Protocol.GRPC:
            if request.arrived is not None and previous_response is not None:
                request.arrived = max(request.arrived, previous_response)
            previous_response = request.responded
        yield request


def trace_exchange(connection: RecordedConnection, exchange: Exchange) -> Request:
    """Find the moments of an exchange from its positions in the streams of a connection."""
    client = connection.client
    # ``sent_at`` and ``read_at`` take a count of bytes, so ``start + 1`` selects a message's first byte, and
    # ``end`` its last.
    responded = None
    received = None
    is_partly_received = False
    if exchange.response is not None:
        response_start, response_end = exchange.response
        responded = connection.server.sent_at(response_end)
        received = client.read_at(response_end)
        is_partly_received = client.read_at(response_start + 1) is not None
    if exchange.request is not None:
        request_start, _ = exchange.request
        author = client.author_of(request_start)
        sent = client.sent_at(request_start + 1)
        arrived = _arrival(connection.server, exchange.request, sent, responded)
    else:  # the server has sent this message by itself
        assert responded is not None
        author = Author(client.process.name)
        sent = arrived = responded
    return Request(connection, exchange, author, sent, arrived, responded, received, is_partly_received)


def _arrival(
    server: RecordedEnd, span: tuple[int, int], sent: Moment, responded: Moment | None
) -> Moment | None:
    """Return when the server had read the request with the offsets ``span``, or None if it never has."""
    start, end = span
    fully_read = server.read_at(end)
    if responded is not None and (fully_read is None or fully_read > responded):
        # The server has responded without reading the whole request, so use the time of the first byte.
        return server.read_at(start + 1) or sent
    return fully_read


def _transactions_of(requests: list[Request]) -> list[Transaction]:
    """Group requests into transactions, and set the ``transaction`` of each."""
    by_number: dict[tuple[RecordedConnection, int], Transaction] = {}
    for request in requests:
        if request.exchange.transaction:
            key = (request.connection, request.exchange.transaction)
            transaction = by_number.setdefault(key, Transaction(request.connection, []))
            transaction.statements.append(request)
            request.transaction = transaction
    for transaction in by_number.values():
        statements = transaction.statements
        ends = [request for request in statements if request.exchange.ends_transaction and request.arrived]
        if ends:
            transaction.ended = ends[0].arrived
        elif statements[-1].exchange.request is None:  # the server has ended the session with an error
            transaction.ended = statements[-1].responded
            transaction.is_abandoned = True
        elif transaction.connection.server.ending is not None:
            transaction.ended = transaction.connection.server.ending.moment
            transaction.is_abandoned = True
    return list(by_number.values())


def _is_routine(transaction: Transaction) -> bool:
    """Return whether a transaction has only a driver's own statements between its start and its end."""
    exchanges = [request.exchange for request in transaction.statements]
    inner = [exchange for exchange in exchanges if exchange.can_wait and not exchange.ends_transaction]
    has_failed = any(exchange.has_failed for exchange in exchanges)
    return bool(inner) and not has_failed and all(exchange.is_routine for exchange in inner)


# -- events ---------------------------------------------------------------------------------------


def event_of(request: Request, advice: str = "") -> RequestEvent:
    """Return the event of a request at the time when it was sent, without its objects and its delays."""
    exchange = request.exchange
    event = RequestEvent(
        at=request.sent.at,
        began=request.sent.at,
        end=None if request.received is None else request.received.at,
        host=request.connection.client.host,
        server=request.connection.server.host,
        thread=request.author.thread,
        line=request.author.line,
        library_line=request.author.library_line,
        call=exchange.call,
        outcome=exchange.outcome,
        pattern=f"{exchange.pattern or exchange.call} {exchange.subject} {exchange.result_form}".rstrip(),
        has_failed=exchange.has_failed,
        is_read=not request.may_change_state and not request.takes_effect,
        is_empty=(exchange.is_empty or exchange.is_negative) and not request.takes_effect,
        is_pushed=exchange.request is None,
        ends_transaction=exchange.ends_transaction,
        advice=advice,
    )
    left_at = request.left_at
    if left_at is not None and left_at - request.sent.at >= LATE_SECONDS:
        event.delays = f"sent at {left_at:.3f}"
    if left_at is None and request.responded is None:
        assert exchange.request is not None
        has_started = request.connection.client.left_at(exchange.request[0] + 1) is not None
        event.outcome = "only partly sent" if has_started else "never sent"
    elif request.responded is None:
        _describe_missing_response(request, event)
    elif request.received is None:
        _describe_lost_response(request, event)
    return event


def _describe_missing_response(request: Request, event: RequestEvent) -> None:
    """State how far a request has come to which the server has not responded.

    If the server has read a lasting change and the call has then ended, the outcome is unknown, so the event
    gets a warning.
    """
    ending = first_ending(request.connection, request.exchange.cancellation)
    if ending is None:
        is_unread = request.arrived is None
        event.outcome = (
            f"no response, {event.server} has not read it yet"
            if is_unread
            else f"still waits in {event.server}"
        )
        return
    ended_at, cause = ending
    reason = f"{cause} at {ended_at:.3f}"
    is_blocking_command = request.connection.protocol is Protocol.REDIS and request.exchange.can_wait
    if request.arrived is None:
        event.outcome = f"no response, {event.server} never read it: {reason}"
    elif request.takes_effect and not is_blocking_command:
        event.outcome = "no response"
        event.warning = f"{event.server} read this request and may have executed it: {reason}"
    else:
        event.outcome = f"no response: {reason}"


def _describe_lost_response(request: Request, event: RequestEvent) -> None:
    """State that the client has not read a response. If it never will, also state why.

    The event gets a warning if the request has made a lasting change, because the client does not know that.
    """
    client = request.connection.client
    may_be_in_flight = client.ending is None and not event.advice
    if event.is_pushed or may_be_in_flight:
        event.outcome += " (not received)"
        return
    if request.is_partly_received and client.ending is not None and client.ending.how is Ending.CLOSED:
        assert request.responded is not None
        # A client that closes its connection right after the first bytes wanted only the status.
        if client.ending.moment.at - request.responded.at < LATE_SECONDS:
            return
    reason = describe_ending(request.connection.server if client.ending is None else client)
    if request.takes_effect:
        part = "the whole response" if request.is_partly_received else "the response"
        event.warning = f"{event.server} executed this, but {event.host} never received {part}: {reason}"
    else:
        event.outcome += f" (never received: {reason})"


def first_ending(connection: RecordedConnection, cancellation: int | None) -> tuple[float, str] | None:
    """Return when and why a call was cancelled or lost its connection, or None. See ``Exchange``."""
    client = connection.client
    endings = [(end.ending.moment, end.ending_text) for end in (client, connection.server) if end.ending]
    if cancellation is not None:
        endings.append((client.sent_at(cancellation), f"{client.host} cancelled it"))
    if not endings:
        return None
    moment, cause = min(endings)
    return moment.at, cause


def describe_ending(end: RecordedEnd) -> str:
    """Return text such as "web lost power at 1.250" for an end that is closed."""
    assert end.ending is not None
    return f"{end.ending_text} at {end.ending.moment.at:.3f}"


def add_hit_requests(
    fault: FaultEvent, requests: Iterable[Request], call_of: Callable[[Request], str]
) -> list[Request]:
    """Return the requests that were sent or responded to on a fault's hosts when it began.

    At most one request for each connection counts. Its text from ``call_of`` is added to ``fault.details``.
    """
    if isinstance(fault, PreemptionEvent) or not fault.targets:
        return []
    hits: dict[RecordedConnection, Request] = {}
    for request in requests:
        connection = request.connection
        if request.is_local or not set(fault.targets) <= {connection.client.host, connection.server.host}:
            continue
        # One message can hold several requests, as a BEGIN with its first statement. Keep the first that
        # changes state, or else the last.
        if connection in hits and hits[connection].changes_state:
            continue
        hits_request = _hits_message(fault, connection.client, request.exchange.request)
        if hits_request or _hits_message(fault, connection.server, request.exchange.response):
            hits[connection] = request
    for connection, request in hits.items():
        hits_request = _hits_message(fault, connection.client, request.exchange.request)
        preposition = "at" if hits_request else "at the response to"
        fault.details += (f"{preposition} {abbreviate(call_of(request), _HIT_CHARS)}",)
    return list(hits.values())


def _hits_message(fault: FaultEvent, sender: RecordedEnd, span: tuple[int, int] | None) -> bool:
    """Return whether a fault began just when ``sender`` sent the first or the last byte of a message.

    ``span`` has the offsets of the message in the sender's stream. None: there is no such message.
    """
    # A fault on one direction of a link can hit only a message that its first target has sent.
    if span is None or (fault.is_directed and fault.targets[0] != sender.host):
        return False
    start_offset, end_offset = span
    send_times = (sender.sent_at(start_offset + 1).at, sender.sent_at(end_offset).at)
    return any(0 <= fault.at - time <= SAME_TIME_SECONDS for time in send_times)
