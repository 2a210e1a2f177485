"""A v2 API client that tries the endpoints in turn until one responds.

Source: etcd's ``client/v2`` (``client.go``, ``keys.go``), which defines the responses that count as endpoint
failures, the requests that must not be retried, and the error messages.
"""

from __future__ import annotations

import base64
import http.client
import random
import socket
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import SplitResult, quote, urlencode, urljoin, urlsplit

import msgspec

from ...config.goflags.go_format import quoted
from ..ctl.output import write_error
from .errors import plain

if TYPE_CHECKING:
    from tercet.net.tls.settings import ClientTls

FORM: Final = "application/x-www-form-urlencoded"
JSON: Final = "application/json"
#: Characters that Go does not escape in a path, besides letters, digits and ``-_.~``.
PATH_SAFE: Final = "/$&+,:;=@"
REDIRECTS_MAX: Final = 10
#: OpenSSL verification codes for a certificate signed by an untrusted CA.
_UNKNOWN_AUTHORITY: Final = (18, 19, 20, 21)


class ClusterError(Exception):
    """All endpoints failed. ``report`` is the detailed message that the key commands print."""

    def __init__(self, text: str, detail: str = "") -> None:
        super().__init__(text)
        self.report = f"{text}\n{detail}" if detail else text


class Unreachable(ClusterError):
    """No endpoint accepted a connection."""


class NoEndpoints(ClusterError):
    """The members publish no client URLs."""


class _UnsupportedScheme(OSError):
    """A URL has a scheme other than http or https, so no connection was attempted."""


class Response(NamedTuple):
    """A complete HTTP response."""

    status: int
    cluster_index: int  # the header X-Etcd-Index
    body: bytes


class Request(NamedTuple):
    """An HTTP request. ``query`` and ``form`` are encoded in sorted order."""

    method: str
    path: str  # escaped
    query: Mapping[str, str] = {}
    form: Mapping[str, str] | None = None
    json: Any = None
    waits: bool = False  # long poll without a timeout
    once: bool = False  # not idempotent, so never retried

    @property
    def target(self) -> str:
        encoded = urlencode(sorted(self.query.items()), errors="surrogateescape")
        return f"{self.path}?{encoded}" if encoded else self.path

    @property
    def body(self) -> bytes | None:
        if self.json is not None:
            return msgspec.json.encode(self.json)
        if self.form is None:
            return None
        return urlencode(sorted(self.form.items()), errors="surrogateescape").encode()


def key_path(key: str) -> str:
    """Return a key's URL path, cleaned as in Go: no empty or dot segments; a trailing slash stays."""
    parts: list[str] = []
    for part in key.split("/"):
        if part == "..":
            del parts[-1:]  # the last segment, if there is one
        elif part not in ("", "."):
            parts.append(part)
    path = "/v2/keys/" + "/".join(parts)
    if parts and key.endswith("/"):
        path += "/"
    return quote(path, safe=PATH_SAFE, errors="surrogateescape")


class Client:
    """A client for the members at ``endpoints``, tried in random order. Durations are in seconds."""

    def __init__(
        self,
        endpoints: Iterable[str],
        tls: ClientTls | None,
        login: tuple[str, str] | None,
        *,
        request_seconds: float,
        total_seconds: float,
        debug: bool,
    ) -> None:
        self.endpoints = [_checked(endpoint) for endpoint in endpoints]
        random.shuffle(self.endpoints)
        self._tls = tls
        self._login = login
        self._request_seconds = request_seconds or total_seconds
        self._total_seconds = total_seconds
        self._debug = debug

    def sync(self) -> None:
        """Replace the endpoints with the client URLs that the members publish.

        Raises:
            ClusterError: No endpoint responded, or no URLs are published. The endpoints are unchanged.
        """
        response = self.send(Request("GET", "/v2/members"))
        if response.status != 200:
            raise ClusterError(f"unexpected status code {response.status}")
        members = msgspec.json.decode(response.body)["members"]
        urls = [url for member in members for url in member["clientURLs"]]
        if not urls:
            raise NoEndpoints("client: no endpoints available")
        if sorted(urls) != sorted(self.endpoints):
            random.shuffle(urls)
            self.endpoints = urls

    def send(self, request: Request) -> Response:
        """Return the first response that is not a server error.

        Try the endpoints in order. A request with ``once`` is not sent to a second endpoint.

        Raises:
            ClusterError: All endpoints failed. A write may still have taken effect.
        """
        deadline = time.monotonic() + self._total_seconds
        problems: list[str] = []
        are_all_unreachable = True
        for endpoint in list(self.endpoints):
            seconds = None if request.waits else self._attempt_seconds(deadline)
            try:
                response = self._send_to(endpoint, request, seconds)
            except (OSError, http.client.HTTPException) as problem:
                problems.append(self._describe(problem, endpoint))
                if not _is_network_error(problem):
                    are_all_unreachable = False
            else:
                if response.status < 500:
                    self._prefer(endpoint)
                    return response
                problems.append(_server_problem(response.status, endpoint))
                are_all_unreachable = False
            if request.once:
                raise ClusterError(problems[0])
        detail = "".join(f"error #{number}: {text}\n" for number, text in enumerate(problems))
        message = "client: etcd cluster is unavailable or misconfigured"
        message += "".join(f"; error #{number}: {text}\n" for number, text in enumerate(problems))
        error_type = Unreachable if are_all_unreachable else ClusterError
        raise error_type(message, detail)

    def _attempt_seconds(self, deadline: float) -> float:
        """Return the timeout for one endpoint. Raise ``ClusterError`` if no time is left."""
        seconds = min(self._request_seconds, deadline - time.monotonic())
        if seconds <= 0:
            raise ClusterError("context deadline exceeded")
        return seconds

    def _prefer(self, endpoint: str) -> None:
        """Make later requests try this endpoint first."""
        self.endpoints.remove(endpoint)
        self.endpoints.insert(0, endpoint)

    def get(self, url: str, seconds: float) -> Response:
        """Fetch a URL. Raises ``OSError`` or ``HTTPException``."""
        parts = urlsplit(url)
        return self._fetch(parts, "GET", parts.path, None, {}, seconds)

    def _describe(self, problem: Exception, endpoint: str) -> str:
        if isinstance(problem, TimeoutError):
            return f"client: endpoint {endpoint} exceeded header timeout"
        from tercet.net.tls.mismatch import MAY_REQUIRE_SECRET, read_error

        if self._tls is not None and self._tls.from_secret and isinstance(problem, OSError):
            return reason(read_error(problem), endpoint)
        is_closed = isinstance(problem, ConnectionResetError | BrokenPipeError)
        if is_closed and urlsplit(endpoint).scheme == "http":
            return f"{reason(problem, endpoint)}; {MAY_REQUIRE_SECRET}"
        return reason(problem, endpoint)

    def _send_to(self, endpoint: str, request: Request, seconds: float | None) -> Response:
        """Send a request to one endpoint, with the login. With ``--debug``, print it as a curl command."""
        parts = urlsplit(endpoint)
        target = request.target
        body = request.body
        if self._debug:
            data = f" -d {quoted(body)}" if body is not None else ""
            write_error(f"cURL Command: curl -X {request.method} {endpoint.rstrip('/')}{target}{data}\n")
        headers = {}
        if request.json is not None:
            headers["Content-Type"] = JSON
        elif request.method != "GET":
            headers["Content-Type"] = FORM
        if self._login is not None:
            pair = ":".join(self._login).encode("utf-8", "surrogateescape")
            headers["Authorization"] = "Basic " + base64.b64encode(pair).decode()
        return self._fetch(parts, request.method, parts.path.rstrip("/") + target, body, headers, seconds)

    def _fetch(
        self,
        parts: SplitResult,
        method: str,
        target: str,
        body: bytes | None,
        headers: dict[str, str],
        seconds: float | None,
    ) -> Response:
        """Send a request and follow redirects. ``seconds`` limits each socket operation; None: no limit."""
        for _ in range(REDIRECTS_MAX):
            connection = self._connection(parts, seconds)
            try:
                connection.request(method, target, body, headers)
                response = connection.getresponse()
                data = response.read()
            finally:
                connection.close()
            location = response.headers.get("Location")
            is_redirect = 300 <= response.status < 400
            if not is_redirect or not location:
                return Response(response.status, int(response.headers.get("X-Etcd-Index") or 0), data)
            parts = urlsplit(urljoin(f"{parts.scheme}://{parts.netloc}{target}", location))
            target = parts.path + (f"?{parts.query}" if parts.query else "")
        raise http.client.HTTPException("client: too many redirects")

    def _connection(self, parts: SplitResult, seconds: float | None) -> http.client.HTTPConnection:
        """Return a connection. Raise ``OSError`` for a scheme other than http or https."""
        if parts.scheme not in ("http", "https"):
            raise _UnsupportedScheme(f'unsupported protocol scheme "{parts.scheme}"')
        if parts.scheme == "https" or (self._tls is not None and self._tls.from_secret):
            return self._dial_with_tls(parts, seconds)
        authority = parts.netloc.replace("%25", "%", 1)  # an IPv6 zone
        return http.client.HTTPConnection(authority, timeout=seconds)

    def _dial_with_tls(self, parts: SplitResult, seconds: float | None) -> http.client.HTTPConnection:
        """Return an open connection. ``HTTPSConnection`` would verify the host by OpenSSL's rules."""
        from ..ctl.blocking_client import NO_TIMEOUT_SECONDS, dial_http1
        from ..ctl.settings import Settings

        connection = http.client.HTTPConnection(parts.netloc)
        default_port = ":443" if parts.scheme == "https" and parts.port is None else ""
        url = f"{parts.scheme}://{parts.netloc}{default_port}"
        dial_seconds = seconds or NO_TIMEOUT_SECONDS
        settings = Settings((url,), dial_seconds, self._tls, login=None)
        connection.sock = dial_http1(settings, url, dial_seconds)
        connection.sock.settimeout(seconds)
        return connection


def reason(problem: Exception, endpoint: str) -> str:
    """Describe a connection error as Go does."""
    if isinstance(problem, ConnectionRefusedError):
        return f"dial tcp {urlsplit(endpoint).netloc}: connect: connection refused"
    if isinstance(problem, socket.gaierror):
        return f"dial tcp: lookup {urlsplit(endpoint).hostname}: no such host"
    if getattr(problem, "verify_code", 0) in _UNKNOWN_AUTHORITY:
        return "x509: certificate signed by unknown authority"
    if isinstance(problem, http.client.RemoteDisconnected | http.client.IncompleteRead):
        return "unexpected EOF"
    return (getattr(problem, "strerror", None) or "").lower() or str(problem)


def _is_network_error(problem: Exception) -> bool:
    return isinstance(problem, OSError) and not isinstance(problem, _UnsupportedScheme)


def _server_problem(status: int, endpoint: str) -> str:
    if status in (500, 503):
        return f"client: etcd member {endpoint} has no leader"
    return f"client: etcd member {endpoint} returns server error [{http.client.responses.get(status, '')}]"


def _checked(endpoint: str) -> str:
    """Return the endpoint with a scheme. Raises ``Failure`` if it is not a valid URL."""
    scheme, colon, _ = endpoint.partition(":")
    if colon and "/" not in scheme and not scheme[:1].isalpha():
        raise plain(f"parse {quoted(endpoint)}: first path segment in URL cannot contain colon")
    return endpoint if colon else f"http://{endpoint}"
