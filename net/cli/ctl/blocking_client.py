"""A gRPC client for sequential calls on a blocking socket, without an event loop.

Most commands make a single call, which takes less time than importing Trio. This client shares its framing,
response parsing and retry policy with the Trio client, which the long-lived and concurrent commands use.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from types import TracebackType
from typing import Any, TypeVar, cast

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import NO_LEADER, TIMEOUT, RpcError, Status
from tercet.core.wire.http2.frames import ErrorCode
from tercet.core.wire.http2.hpack import Field
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.errors import (
    ConnectionLost,
    NotProcessed,
    RequestTimedOut,
    Unreachable,
    message_too_large,
    rpc_error,
)
from tercet.net.client.rpc.framing import ClientFraming, Event, FramingError
from tercet.net.client.rpc.identity import STATUS_PATH, ClusterIdentity, cluster_id_of, identity_queries
from tercet.net.client.rpc.range_stream import RANGE_STREAM
from tercet.net.client.rpc.response import Reply, framed
from tercet.net.client.rpc.retry import RETRY_SECONDS, RetryState
from tercet.net.common import portable
from tercet.net.common.address import Address, read_url

from .calls import DEADLINE, NOWHERE, READS, check_size, dialable, login_failed
from .errors import Failure
from .settings import Settings

RECEIVE_BYTES = 64 << 10
#: Minimum socket timeout; 0 would make the socket non-blocking.
SHORTEST_SECONDS = 1e-3  # Fixed: a lower bound of the caller's timeout.
#: Stands in for "no timeout", within the range that sockets accept.
NO_TIMEOUT_SECONDS = 86_400.0  # Fixed: it is not meant to be reached.

_LEADER_QUERY_SECONDS = 0.2  # Fixed: it affects only the text of an error.
_METRICS_BYTES_MAX = 16 << 20

ResponseT = TypeVar("ResponseT")


class _DeadlineExceeded(Exception):
    """The call's deadline has passed."""


def call_once(
    settings: Settings, path: str, request: Any, response_type: type[ResponseT], *, long_running: bool = False
) -> ResponseT:
    """Make one call on a new connection. See ``BlockingClient.call`` for ``long_running``.

    Raises:
        TercetError: The call failed.
        Failure: Authentication failed.
    """
    with BlockingClient(settings) as client:
        return client.call(path, request, response_type, long_running=long_running)


def check_login(settings: Settings) -> None:
    """Validate the endpoint list and the credentials before contacting members one by one.

    Raises:
        Failure: There are no endpoints, or authentication failed.
    """
    if settings.login is not None or not settings.endpoints:
        with BlockingClient(settings):
            pass


def dial_http1(settings: Settings, url: str, seconds: float) -> socket.socket:
    """Connect to an endpoint for HTTP/1.1. Raises ``OSError``, or ``ValueError`` for an invalid URL."""
    try:
        return _dial(settings, _Resolver(), url, time.monotonic() + seconds, "http/1.1")
    except _DeadlineExceeded:
        raise TimeoutError("timed out") from None


def read_metrics(settings: Settings, url: str, seconds: float) -> bytes:
    """Return a member's ``/metrics``. ``seconds`` limits the dial and each silence.

    Raises:
        OSError: The request failed.
        ValueError: The URL is invalid.
    """
    from http.client import HTTPConnection, HTTPException  # slow to import

    with closing(HTTPConnection(read_url(url).authority)) as connection:
        connection.sock = dial_http1(settings._replace(dial_timeout=seconds), url, seconds)
        try:
            connection.request("GET", "/metrics")
            with connection.getresponse() as response:
                return response.read(_METRICS_BYTES_MAX)
        except HTTPException as problem:
            raise ConnectionError(f"invalid HTTP response: {problem!r}") from None


class BlockingClient:
    """A client for sequential calls. Entering it as a context manager authenticates.

    Args:
        settings: The connection settings.
        endpoints: Overrides the endpoints in ``settings``.
        identity: Keeps the clients that share it with one cluster. None: use any server, as etcdctl does.
    """

    def __init__(
        self, settings: Settings, endpoints: Sequence[str] = (), identity: ClusterIdentity | None = None
    ) -> None:
        self._identity = identity
        self._settings = settings
        self._given_endpoints = endpoints or settings.endpoints
        self._endpoints = dialable(self._given_endpoints)
        self._endpoint_index = 0  # of the current endpoint, modulo the number of endpoints
        self._dial_errors: dict[str, str] = {}  # by endpoint, since the last successful dial
        self._connection: _Connection | None = None
        self._resolver = _Resolver()
        self._metadata: tuple[tuple[str, str], ...] = (("token", settings.token),) if settings.token else ()

    def __enter__(self) -> BlockingClient:
        """Log in. If that fails the command, disconnect and raise ``Failure``."""
        try:
            self._log_in()
        except TercetError as error:
            try:
                # This only warns if authentication is disabled, and the command then continues.
                login_failed(error)
            except Failure:
                self._disconnect()
                raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._disconnect()

    def call(
        self, path: str, request: Any, response_type: type[ResponseT], *, long_running: bool = False
    ) -> ResponseT:
        """Make one call within the command timeout and return the response. Raises ``TercetError``.

        Args:
            path: The gRPC method path.
            request: A protobuf message.
            response_type: The response class.
            long_running: Apply the timeout (at least the dial timeout) only to connecting. A server that
                responds to keepalive pings may then take as long as it needs.
        """
        check_size(request, self._settings.send_limit)
        deadline = time.monotonic() + self._settings.command_timeout
        if long_running:
            deadline = max(deadline, time.monotonic() + self._settings.dial_timeout)
        response_deadline = deadline + NO_TIMEOUT_SECONDS if long_running else deadline
        try:
            response = self._call(path, request, deadline, response_deadline)
        except TercetError as error:
            if not long_running and time.monotonic() >= deadline:  # report any error as a timeout
                raise RequestTimedOut(DEADLINE) from error
            raise
        return cast("ResponseT", response_type.FromString(response))  # type: ignore[attr-defined]

    def stream(
        self, path: str, request: Any, metadata: tuple[tuple[str, str], ...], silence: float, deadline: float
    ) -> Iterator[bytes]:
        """Connect within the command timeout, and return the serialized responses of a server stream.

        The call is not retried. Unless the iterator is exhausted, the client must not be used again.

        Args:
            metadata: Sent in addition to the client's token.
            silence: The longest wait for each response, in seconds.
            deadline: The time of the monotonic clock by which the stream must end; ``inf``: none.

        Raises:
            TercetError: No member is reachable. The iterator raises it if the call fails, and
                ``TimeoutError`` after ``silence`` or at the ``deadline``.
        """
        try:
            connection = self._ensure_connected(
                min(deadline, time.monotonic() + self._settings.command_timeout)
            )
        except _DeadlineExceeded:
            raise Unreachable(self._why_unreachable()) from None
        return connection.stream(
            path, request.SerializeToString(), self._metadata + metadata, silence, deadline
        )

    def _log_in(self) -> None:
        """Obtain a token for later calls, if the settings have a user."""
        if self._settings.login is None:
            return
        self._metadata = ()
        name, password = self._settings.login
        deadline = time.monotonic() + self._settings.command_timeout
        request = rpc.AuthenticateRequest(name=name, password=password)
        response = self._call("/etcdserverpb.Auth/Authenticate", request, deadline, deadline)
        self._metadata = (("token", rpc.AuthenticateResponse.FromString(response).token),)

    def _call(self, path: str, request: Any, deadline: float, response_deadline: float) -> bytes:
        """Make a call with retries, and return the serialized response. Raises ``TercetError``.

        ``deadline`` limits connecting and retrying, and ``response_deadline`` limits the wait for a response.
        Both are times of the monotonic clock.
        """
        idempotent = path in READS or path.endswith("/Authenticate")
        retry = RetryState(path, request.SerializeToString(), idempotent)
        try:
            response = self._call_with_retries(retry, deadline, response_deadline)
        except _DeadlineExceeded:
            lacks_leader = self._lacks_leader()
            self._disconnect()
            unreachable = Unreachable(self._why_unreachable())
            # Report the error of the last attempt, if there was one. Dial errors since then become its cause.
            error = retry.error_at_timeout(lacks_leader)
            if error is None:
                raise unreachable from None
            raise error from (unreachable if self._dial_errors else None)
        # The first response determines the cluster to which later connections must lead.
        if self._identity is not None and not self._identity.cluster_id:
            self._identity.cluster_id = cluster_id_of(path, response)
        return response

    def _lacks_leader(self) -> bool:
        """After a timeout, return whether the connected member promptly reports that it has no leader."""
        if self._connection is None:
            return False
        try:
            deadline = time.monotonic() + _LEADER_QUERY_SECONDS
            self._connection.unary(STATUS_PATH, b"", (("hasleader", "true"),), deadline)
        except (TercetError, _DeadlineExceeded) as error:
            return error == NO_LEADER
        return False

    def _call_with_retries(self, retry: RetryState, deadline: float, response_deadline: float) -> bytes:
        """Retry until there is a response or a non-retryable error."""
        while True:
            connection = self._ensure_connected(deadline)
            retry.begin()
            try:
                return connection.unary(retry.path, retry.message, self._metadata, response_deadline)
            except (RpcError, NotProcessed, OutcomeUnknown) as error:
                # This client cannot renew a token that the settings supply, such as --auth-jwt-token.
                has_renewable_token = bool(self._metadata) and not self._settings.token
                decision = retry.decide(error, has_token=has_renewable_token)
                if error == TIMEOUT and self._lacks_leader():
                    error.__cause__ = NO_LEADER.fresh()
                if decision.switch_endpoint:
                    self._disconnect()
                if decision.give_up:
                    raise
            if decision.log_in:
                self._log_in()
            else:
                time.sleep(min(_seconds_left_or_raise(deadline), RETRY_SECONDS))

    def _ensure_connected(self, deadline: float) -> _Connection:
        """Return the current connection, or dial the endpoints in turn until the deadline."""
        while self._connection is None or not self._connection.usable:
            url = self._endpoints[self._endpoint_index % len(self._endpoints)]
            try:
                self._connection = self._open(url, deadline)
            except OSError as problem:
                self._record_dial_error(url, problem, deadline)
                self._endpoint_index += 1
                time.sleep(min(_seconds_left_or_raise(deadline), RETRY_SECONDS))
        self._dial_errors.clear()
        return self._connection

    def _record_dial_error(self, url: str, problem: OSError, deadline: float) -> None:
        """Remember why the dial of the current endpoint has failed, under the URL that the user gave."""
        given_url = self._given_endpoints[self._endpoint_index % len(self._given_endpoints)]
        # If the deadline has cut this dial short, the error of an earlier dial is more informative.
        if time.monotonic() >= deadline and given_url in self._dial_errors:
            return
        # The system's messages are capitalized, and Go's are not.
        reason = "invalid address" if url == NOWHERE else (problem.strerror or "").lower() or str(problem)
        self._dial_errors[given_url] = reason

    def _open(self, url: str, deadline: float) -> _Connection:
        """Connect to a server of the client's cluster. Raises ``OSError`` or ``_DeadlineExceeded``."""
        connection = _Connection.open(self._settings, self._resolver, url, deadline)
        if self._identity is not None and self._identity.needs_check(url):
            try:
                self._identity.check(url, self._query_cluster_id(connection, deadline))
            except BaseException:
                connection.close()
                raise
        return connection

    def _query_cluster_id(self, connection: _Connection, deadline: float) -> int:
        """Return the cluster ID of a new connection's server. Raise ``ConnectionError`` if it sends none."""
        cause = "the response has none"
        for path, metadata in identity_queries(self._metadata):
            try:
                cluster_id = cluster_id_of(path, connection.unary(path, b"", metadata, deadline))
            except TercetError as error:
                cause = str(error)
            else:
                if cluster_id:
                    return cluster_id
        raise ConnectionError(f"cannot read the cluster ID: {cause}")

    def _why_unreachable(self) -> str:
        reasons = "; ".join(f"{url}: {why}" for url, why in self._dial_errors.items())
        return f"timed out connecting to all endpoints: {reasons}"

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
            self._endpoint_index += 1


class _Lookup(threading.Thread):
    """One call of ``getaddrinfo``, which has no timeout. The process can exit while it runs."""

    def __init__(self, address: Address) -> None:
        super().__init__(name="lookup", daemon=True)
        self._address = address
        #: The result or the error, once the thread has ended.
        self.outcome: list[Any] | Exception = []

    def run(self) -> None:
        try:
            self.outcome = _get_addresses(self._address)
        except Exception as error:
            self.outcome = error


class _Resolver:
    """Looks up host names with a timeout. A lookup outlives its timeout, and the next dial waits for it."""

    def __init__(self) -> None:
        #: The lookups whose outcome no dial has taken yet.
        self._lookups: dict[Address, _Lookup] = {}

    def resolve(self, address: Address, timeout: float) -> list[Any]:
        """Return the rows of ``getaddrinfo``. Raise ``OSError`` on failure, or after ``timeout`` seconds."""
        if _is_numeric(address.host):
            return _get_addresses(address)
        lookup = self._lookups.get(address)
        if lookup is None:
            lookup = _Lookup(address)
            try:
                lookup.start()
            except RuntimeError:  # at the process's limit on threads, a lookup without a timeout still works
                return _get_addresses(address)
            self._lookups[address] = lookup
        lookup.join(timeout)
        if lookup.is_alive():
            raise TimeoutError(f"lookup {address.host}: no name server has responded")
        del self._lookups[address]
        if isinstance(lookup.outcome, Exception):
            raise lookup.outcome
        return lookup.outcome


def _get_addresses(address: Address) -> list[Any]:
    return socket.getaddrinfo(_encoded_host(address.host), address.port, type=socket.SOCK_STREAM)


def _is_numeric(host: str) -> bool:
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    except OSError:
        return False
    return True


class _Connection:
    """One HTTP/2 connection with one call at a time."""

    def __init__(self, connection: socket.socket, authority: str, settings: Settings) -> None:
        self._connection = connection
        self._tls = settings.tls
        self._framing = ClientFraming(authority)
        self._keepalive_time = max(settings.keepalive_time, SHORTEST_SECONDS)
        self._keepalive_timeout = max(settings.keepalive_timeout, SHORTEST_SECONDS)
        self._receive_limit = settings.receive_limit
        self.usable = True

    @classmethod
    def open(cls, settings: Settings, resolver: _Resolver, url: str, deadline: float) -> _Connection:
        """Connect and wait for the server's SETTINGS frame. Raises ``OSError`` or ``_DeadlineExceeded``.

        With TLS 1.3, a server rejects a client certificate only after the client's handshake has finished.
        The wait makes that, or a wrong protocol, a dial error instead of a call with an unknown outcome.
        """
        connection = cls(_dial(settings, resolver, url, deadline), read_url(url).authority, settings)
        try:
            connection._wait_for_settings(min(deadline, time.monotonic() + _dial_timeout(settings)))
        except OSError:
            connection.close()
            raise
        return connection

    def _wait_for_settings(self, deadline: float) -> None:
        """Send the HTTP/2 preface, and read until the server's SETTINGS arrive. Raises ``OSError``."""
        with suppress(OSError):  # a TLS alert with the reason may still be readable
            self._connection.sendall(self._framing.take_output())
        try:
            while not self._framing.has_settings:
                self._connection.settimeout(_seconds_left_or_raise(deadline))
                data = self._connection.recv(RECEIVE_BYTES)
                if not data:
                    raise ConnectionError("connection closed by the server")
                if any(kind == "goaway" for kind, _, _ in self._framing.receive(data)):
                    raise ConnectionError("the server is going away")
        except (TimeoutError, _DeadlineExceeded):
            raise TimeoutError("no response") from None
        except (OSError, FramingError) as problem:
            raise ConnectionError(f"no HTTP/2 handshake: {self._explain(problem)}") from None

    def _explain(self, problem: Exception) -> str:
        """Return why the server has sent no SETTINGS, with a secret as the cause if it may be one."""
        from tercet.net.tls.mismatch import MAY_REQUIRE_SECRET, read_error

        is_plaintext = type(self._connection) is socket.socket
        if is_plaintext:
            return f"{problem}; {MAY_REQUIRE_SECRET}"
        has_secret = self._tls is not None and self._tls.from_secret
        return str(read_error(problem) if has_secret and isinstance(problem, OSError) else problem)

    def unary(
        self, path: str, message: bytes, metadata: tuple[tuple[str, str], ...], deadline: float
    ) -> bytes:
        """Make a unary call, and return the serialized response.

        Raise ``RpcError``, ``ConnectionLost``, ``NotProcessed`` or ``_DeadlineExceeded``.
        """
        try:
            stream = self._framing.open(path, metadata)
            reply = self._exchange(stream, framed(message), deadline)
        except (OSError, FramingError) as error:
            raise ConnectionLost(str(error) or type(error).__name__) from error
        failure = reply.outcome()
        if failure is not None:
            raise failure
        self._check_sizes(reply)
        if path == RANGE_STREAM:
            return b"".join(reply.messages)  # protobuf merges concatenated messages
        if len(reply.messages) != 1:
            raise rpc_error(Status.INTERNAL, "expected exactly one response message for a unary call")
        return reply.messages[0]

    def stream(
        self,
        path: str,
        message: bytes,
        metadata: tuple[tuple[str, str], ...],
        silence: float,
        deadline: float,
    ) -> Iterator[bytes]:
        """Yield the serialized responses of a server stream. See ``BlockingClient.stream``."""
        reply = Reply()
        unsent = framed(message)
        has_ended = False
        try:
            stream = self._framing.open(path, metadata)
            while not has_ended:
                response_deadline = min(deadline, time.monotonic() + silence)
                while not (reply.messages or has_ended):
                    unsent, has_ended = self._advance(stream, unsent, reply, response_deadline)
                self._check_sizes(reply)
                while reply.messages:
                    yield reply.take()
        except _DeadlineExceeded:
            raise TimeoutError("timed out") from None
        except (OSError, FramingError) as error:
            raise ConnectionLost(str(error) or type(error).__name__) from error
        if (failure := reply.outcome()) is not None:
            raise failure

    def _check_sizes(self, reply: Reply) -> None:
        largest_size = max(map(len, reply.messages), default=0)
        if largest_size > self._receive_limit:
            raise message_too_large(largest_size, self._receive_limit)

    def close(self) -> None:
        """Close the socket."""
        self._connection.close()

    def _exchange(self, stream: int, data: bytes, deadline: float) -> Reply:
        """Send within the flow-control windows and receive until the server ends the stream."""
        reply = Reply()
        has_ended = False
        while not has_ended:
            data, has_ended = self._advance(stream, data, reply, deadline)
        # The last frames may have produced output of their own, such as the acknowledgment of a ping.
        self._flush_output(deadline)
        return reply

    def _advance(self, stream: int, unsent: bytes, reply: Reply, deadline: float) -> tuple[bytes, bool]:
        """Send what the windows allow and receive once. Return the rest, and whether the call ended."""
        if unsent:
            unsent = unsent[self._framing.send(stream, unsent, end=True) :]
        self._flush_output(deadline)
        has_ended = False
        for event in self._framing.receive(self._receive(deadline)):
            has_ended |= self._handle_event(event, stream, reply)
        return unsent, has_ended

    def _handle_event(self, event: Event, stream: int, reply: Reply) -> bool:
        """Handle an event and return whether it ends the call."""
        kind, stream_id, value = event
        if kind == "goaway":  # ``stream_id`` is the last stream that the server processes
            self.usable = False
            if stream > stream_id:
                raise NotProcessed("the server is going away")
            return False
        if stream_id != stream:
            return False
        if kind == "data":
            reply.feed(cast("bytes", value))
            self._framing.replenish_window(stream, 0)
        elif kind == "headers":
            reply.read_fields(cast("list[Field]", value))
        elif kind == "reset":
            raise _reset_error(cast("int", value))
        return kind == "end"

    def _flush_output(self, deadline: float) -> None:
        output = self._framing.take_output()
        if output:
            self._connection.settimeout(_seconds_left_or_raise(deadline))
            try:
                self._connection.sendall(output)
            except TimeoutError:
                raise _DeadlineExceeded from None

    def _receive(self, deadline: float) -> bytes:
        """Receive data. Ping an idle server, and fail if the ping times out."""
        last_received = time.monotonic()
        ping_sent = False
        while True:
            # The time at which a ping is due, or once it is sent, at which it has timed out.
            expires_at = last_received + self._keepalive_time
            if ping_sent:
                expires_at += self._keepalive_timeout
            keepalive_wait = max(expires_at - time.monotonic(), SHORTEST_SECONDS)
            self._connection.settimeout(min(_seconds_left_or_raise(deadline), keepalive_wait))
            try:
                data = self._connection.recv(RECEIVE_BYTES)
            except TimeoutError:
                # If the deadline of the call has ended the wait, the next iteration raises.
                if time.monotonic() < expires_at:
                    continue
                if ping_sent:
                    raise ConnectionLost("keepalive ping timed out") from None
                ping_sent = True
                self._framing.ping()
                self._flush_output(deadline)
                continue
            if not data:
                raise ConnectionLost("connection closed by the server")
            return data


def _reset_error(code: int) -> TercetError:
    if code == ErrorCode.REFUSED_STREAM:
        return NotProcessed("the server refused the stream")
    return ConnectionLost(f"the server reset the stream with code {code}")


def _seconds_left_or_raise(deadline: float) -> float:
    """Return the seconds until the deadline. Raises ``_DeadlineExceeded`` if it has passed."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise _DeadlineExceeded
    return left


def _dial_timeout(settings: Settings) -> float:
    return max(settings.dial_timeout, SHORTEST_SECONDS)


def _dial(
    settings: Settings, resolver: _Resolver, url: str, deadline: float, alpn: str = "h2"
) -> socket.socket:
    """Connect, with a TLS handshake if required. Raises ``OSError`` on failure or timeout."""
    address = read_url(url)
    timeout = min(_dial_timeout(settings), _seconds_left_or_raise(deadline))
    if address.path:
        connection = _connect_socket(portable.unix_family(), address.path, timeout)
    else:
        rows = resolver.resolve(address, timeout)
        connection = _connect_host(address, rows, _dial_timeout(settings), deadline)
    if settings.tls is None and not address.secure:  # without the slow import of ``ssl``
        return connection
    from tercet.net.tls.settings import uses_tls

    return _wrap_tls(settings, connection, address, alpn) if uses_tls(settings.tls, address) else connection


def _connect_socket(family: int, location: Any, timeout: float) -> socket.socket:
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        connection.settimeout(timeout)
        connection.connect(location)
    except OSError:
        connection.close()
        raise
    return connection


def _connect_host(address: Address, rows: list[Any], timeout: float, deadline: float) -> socket.socket:
    """Connect to the first of the host's addresses that accepts within ``timeout`` and the deadline."""
    failure: OSError | None = None
    for family, _, _, _, location in rows:
        left = max(deadline - time.monotonic(), SHORTEST_SECONDS)
        try:
            connection = _connect_socket(family, location, min(timeout, left))
        except OSError as error:
            failure = error
            continue
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection
    raise failure or ConnectionAbortedError(f"{address.host} has no address")


def _encoded_host(name: str) -> str | bytes:
    """Encode an ASCII host name as bytes, which avoids the slow import of the IDNA codec."""
    return name.encode() if name.isascii() else name


def _wrap_tls(settings: Settings, connection: socket.socket, address: Address, alpn: str) -> socket.socket:
    """Perform the TLS handshake. On failure, close the socket and raise ``OSError``."""
    from tercet.net.tls.host_names import prepare_dial, verify_host
    from tercet.net.tls.mismatch import dial_error
    from tercet.net.tls.settings import ClientTls, TlsError

    from .tls import tls_context

    tls = settings.tls or ClientTls()
    try:
        host = tls.server_name or address.server_name
        context = tls_context(tls, (alpn,))
        sni_name = _encoded_host(prepare_dial(context, host))
        connection = context.wrap_socket(connection, server_hostname=sni_name)
        verify_host(connection, host)
        return connection
    except TlsError as problem:
        connection.close()
        raise ConnectionAbortedError(str(problem)) from None
    except OSError as problem:
        connection.close()
        if tls.from_secret:
            raise dial_error(problem) from None
        raise
