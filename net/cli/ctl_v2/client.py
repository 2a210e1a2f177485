"""Asking a cluster over API 2: one endpoint after the other until one answers.

Source: etcd's ``client/v2`` (``client.go``, ``keys.go``): which answers count as a failed endpoint, what may
be asked only once, and the words for both.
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

from ..ctl.output import complain
from ..goflags.go_format import quoted
from .errors import plain

if TYPE_CHECKING:
    from tercet.net.tls.settings import ClientTls

__all__ = [
    "Client",
    "ClusterError",
    "NoEndpoints",
    "Request",
    "Response",
    "Unreachable",
    "key_path",
    "reason",
]

FORM: Final = "application/x-www-form-urlencoded"
JSON: Final = "application/json"
#: What Go leaves as it is in a path, beside letters, digits and ``-_.~``.
PATH_SAFE: Final = "/$&+,:;=@"
REDIRECTS_MAX: Final = 10
#: What OpenSSL calls certificates that nobody who is trusted has signed.
_UNKNOWN_AUTHORITY: Final = (18, 19, 20, 21)


class ClusterError(Exception):
    """No endpoint gave an answer. ``report`` is the text with its details, as commands for keys print it."""

    def __init__(self, text: str, detail: str = "") -> None:
        super().__init__(text)
        self.report = f"{text}\n{detail}" if detail else text


class Unreachable(ClusterError):
    """... because there was no connection to any of them."""


class NoEndpoints(ClusterError):
    """The members publish no client URLs."""


class Response(NamedTuple):
    """One answer, whole."""

    status: int
    at: int  # the cluster's index: X-Etcd-Index
    body: bytes


class Request(NamedTuple):
    """One request; ``query`` and ``form`` are put in the order of their names."""

    method: str
    path: str  # escaped
    query: Mapping[str, str] = {}
    form: Mapping[str, str] | None = None
    json: Any = None
    waits: bool = False  # for an event, however long
    once: bool = False  # what may have been done must not be asked for again

    @property
    def target(self) -> str:
        words = urlencode(sorted(self.query.items()), errors="surrogateescape")
        return f"{self.path}?{words}" if words else self.path

    @property
    def body(self) -> bytes | None:
        if self.json is not None:
            return msgspec.json.encode(self.json)
        if self.form is None:
            return None
        return urlencode(sorted(self.form.items()), errors="surrogateescape").encode()


def key_path(key: str) -> str:
    """The path of a key or directory, tidied as Go does it: no empty parts, no dots; a last slash stays."""
    parts: list[str] = []
    for part in key.split("/"):
        if part == "..":
            parts[-1:] = []
        elif part not in ("", "."):
            parts.append(part)
    path = "/v2/keys/" + "/".join(parts) + ("/" if parts and key.endswith("/") else "")
    return quote(path, safe=PATH_SAFE, errors="surrogateescape")


class Client:
    """The members of a cluster at ``endpoints``, in an order of chance. Times in seconds."""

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
        self.endpoints = [_checked(one) for one in endpoints]
        random.shuffle(self.endpoints)
        self._tls = tls
        self._login = login
        self._request_seconds = request_seconds or total_seconds
        self._total_seconds = total_seconds
        self._debug = debug

    def sync(self) -> None:
        """Go on with the client URLs that the members publish.

        Raises:
            ClusterError: Nobody answered, or they publish none; the endpoints stay as they were.
        """
        answer = self.ask(Request("GET", "/v2/members"))
        if answer.status != 200:
            raise ClusterError(f"unexpected status code {answer.status}")
        found = [
            url for member in msgspec.json.decode(answer.body)["members"] for url in member["clientURLs"]
        ]
        if not found:
            raise NoEndpoints("client: no endpoints available")
        if sorted(found) != sorted(self.endpoints):
            random.shuffle(found)
            self.endpoints = found

    def ask(self, request: Request) -> Response:
        """The first answer that is none of a broken server.

        Raises:
            ClusterError: There was none. A change may have been made all the same.
        """
        end = time.monotonic() + self._total_seconds
        problems: list[str] = []
        unreachable = True
        for endpoint in list(self.endpoints):
            seconds = None if request.waits else min(self._request_seconds, end - time.monotonic())
            if seconds is not None and seconds <= 0:
                raise ClusterError("context deadline exceeded")
            try:
                answer = self._ask_one(endpoint, request, seconds)
            except (OSError, http.client.HTTPException) as problem:
                problems.append(self._told(problem, endpoint))
                unreachable &= isinstance(problem, OSError) and "protocol scheme" not in problems[-1]
            else:
                if answer.status < 500:
                    self.endpoints.remove(endpoint)  # it is asked first from now on
                    self.endpoints.insert(0, endpoint)
                    return answer
                problems.append(_server_problem(answer.status, endpoint))
                unreachable = False
            if request.once:
                raise ClusterError(problems[0])
        detail = "".join(f"error #{number}: {text}\n" for number, text in enumerate(problems))
        text = "client: etcd cluster is unavailable or misconfigured"
        text += "".join(f"; error #{number}: {text}\n" for number, text in enumerate(problems))
        raise (Unreachable if unreachable else ClusterError)(text, detail)

    def get(self, url: str, seconds: float) -> Response:
        """Any page of a member. Raises ``OSError`` or ``HTTPException``."""
        parts = urlsplit(url)
        return self._fetch(parts, "GET", parts.path, None, {}, seconds)

    def _told(self, problem: Exception, endpoint: str) -> str:
        if isinstance(problem, TimeoutError):
            return f"client: endpoint {endpoint} exceeded header timeout"
        return reason(problem, endpoint)

    def _ask_one(self, endpoint: str, request: Request, seconds: float | None) -> Response:
        parts, target, body = urlsplit(endpoint), request.target, request.body
        if self._debug:
            data = f" -d {quoted(body)}" if body is not None else ""
            complain(f"cURL Command: curl -X {request.method} {endpoint.rstrip('/')}{target}{data}\n")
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
        for _ in range(REDIRECTS_MAX):
            connection = self._connection(parts, seconds)
            try:
                connection.request(method, target, body, headers)
                answer = connection.getresponse()
                data = answer.read()
            finally:
                connection.close()
            location = answer.headers.get("Location")
            if answer.status // 100 != 3 or not location:
                return Response(answer.status, int(answer.headers.get("X-Etcd-Index") or 0), data)
            parts = urlsplit(urljoin(f"{parts.scheme}://{parts.netloc}{target}", location))
            target = parts.path + (f"?{parts.query}" if parts.query else "")
        raise http.client.HTTPException("client: too many redirects")

    def _connection(self, parts: SplitResult, seconds: float | None) -> http.client.HTTPConnection:
        if parts.scheme == "http":
            return http.client.HTTPConnection(parts.netloc, timeout=seconds)
        if parts.scheme != "https":
            raise OSError(f'unsupported protocol scheme "{parts.scheme}"')
        from tercet.net.tls.settings import ClientTls

        from ..ctl.tls import tls_context

        context = tls_context(self._tls or ClientTls())
        return http.client.HTTPSConnection(parts.netloc, timeout=seconds, context=context)


def reason(problem: Exception, endpoint: str) -> str:
    """Why there was no answer, as Go words it."""
    if isinstance(problem, ConnectionRefusedError):
        return f"dial tcp {urlsplit(endpoint).netloc}: connect: connection refused"
    if isinstance(problem, socket.gaierror):
        return f"dial tcp: lookup {urlsplit(endpoint).hostname}: no such host"
    if getattr(problem, "verify_code", 0) in _UNKNOWN_AUTHORITY:
        return "x509: certificate signed by unknown authority"
    if isinstance(problem, http.client.RemoteDisconnected | http.client.IncompleteRead):
        return "unexpected EOF"
    return (getattr(problem, "strerror", None) or str(problem)).lower()


def _server_problem(status: int, endpoint: str) -> str:
    if status in (500, 503):
        return f"client: etcd member {endpoint} has no leader"
    return f"client: etcd member {endpoint} returns server error [{http.client.responses.get(status, '')}]"


def _checked(endpoint: str) -> str:
    """An endpoint with a scheme. Raises ``Failure`` when it is no URL."""
    scheme, colon, _ = endpoint.partition(":")
    if colon and "/" not in scheme and not scheme[:1].isalpha():
        raise plain(f"parse {quoted(endpoint)}: first path segment in URL cannot contain colon")
    return endpoint if colon else f"http://{endpoint}"
