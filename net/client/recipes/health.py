"""Active health checks with thresholds, like HAProxy's ``rise`` and ``fall``.

A check runs in the process that registers the instance. It is never stored in the cluster, so no member
connects to an address or runs a command that a client supplied.
"""

from __future__ import annotations

import base64
import re
import string
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import Final, TypeAlias
from urllib.parse import SplitResult, quote, unquote, unquote_to_bytes, urljoin, urlsplit

import trio

from tercet.core.rpc_errors import RpcError
from tercet.net.common.address import read_url
from tercet.net.common.tasks import in_background
from tercet.net.common.user_errors import message_of
from tercet.net.common.user_input import mask_password
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import HttpExchange
from tercet.net.tls.context import ClientCredentials
from tercet.net.tls.settings import ClientTls, TlsError
from tercet.net.world import World

from ..rpc.connection import GrpcConnection

REDIRECTS_MAX: Final = 10
#: The time for reading a response body. Closing without reading would reset the service's connection.
BODY_SECONDS: Final = 0.25  # Fixed: the check already has its result.
BODY_BYTES_MAX: Final = 1 << 20
HEAD_BYTES_MAX: Final = 1 << 18
#: A failure message has this many bytes from both the start and the end of the output.
OUTPUT_BYTES: Final = 300
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_HEADER_NAME: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")

#: A check fails if it returns False or raises an exception.
Check: TypeAlias = Callable[[], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """A health check with options, for ``Registry.register``, which validates it.

    Example::

        check = tercet.HealthCheck("https://127.0.0.1:8443/health", server_name="web.example.com")
        async with db.registry("services/web").register("10.0.0.1:8443", check=check):
            await trio.sleep(1)  # run the service here

    Attributes:
        target: ``http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH`` must respond with a 2xx status, after at most
            10 redirects. ``grpc[s]://HOST:PORT[/SERVICE]`` must report SERVING in gRPC's health checking
            protocol. ``tcp://HOST:PORT`` must accept a connection. ``exec:COMMAND`` must exit with status 0.
        headers: HTTP headers or gRPC metadata. ``Host`` selects a virtual host. A redirect to another host
            gets none of them.
        server_name: The name for SNI and for verifying the certificate. "": that of ``Host``, or else of
            the URL.
        skip_verify: Accept any certificate, which lets another server impersonate the service.
        cacert: The path of the trusted CA certificates. "": the system's.
        cert: The path of a client certificate. "": none.
        key: The path of its private key.
    """

    target: str
    _: KW_ONLY
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    server_name: str = ""
    skip_verify: bool = False
    cacert: str = ""
    cert: str = ""
    key: str = ""


class HealthMonitor:
    """Runs one check periodically. See ``Registry.register`` for the arguments and the ``ValueError``."""

    def __init__(
        self,
        world: World,
        check: str | HealthCheck | Check,
        interval: float,
        timeout: float,
        rise: int,
        fall: int,
    ) -> None:
        """Validate the settings and build the check, whose first run is due immediately."""
        if not (interval > 0 and timeout > 0):
            raise ValueError(
                f"the check's interval and timeout must be > 0 seconds, got {interval} and {timeout}"
            )
        if min(rise, fall) < 1:
            raise ValueError(f"rise and fall must be >= 1, got {rise} and {fall}")
        self._clock = world.clock
        self._output = bytearray()  # of the current check: a command's output or a response body
        if isinstance(check, str):
            check = HealthCheck(check)
        self._check = check if callable(check) else _build_check(world, check, self._add_output)
        self._interval = interval
        self._timeout = timeout
        self._rise = rise
        self._fall = fall
        self._next_check_at = self._clock.monotonic()
        self._problem = ""  # the result of the last check

    async def wait_healthy(self, report: Callable[[str], object]) -> None:
        """Return after ``rise`` consecutive successes. Report each new reason for a failure."""
        successes = 0
        while successes < self._rise:
            previous_problem = self._problem
            await self._run_check()
            successes = 0 if self._problem else successes + 1
            if self._problem and self._problem != previous_problem:
                report(f"waiting for the check to pass: {self._problem}")

    async def wait_unhealthy(self) -> str:
        """Return the last reason after ``fall`` consecutive failures."""
        failures = 0
        while failures < self._fall:
            await self._run_check()
            failures = failures + 1 if self._problem else 0
        return self._problem

    async def _run_check(self) -> None:
        """Wait until the check is due, and run it. Set ``_problem`` to one line, or to "" if it passed."""
        await self._clock.sleep(max(0.0, self._next_check_at - self._clock.monotonic()))
        self._next_check_at = self._clock.monotonic() + self._interval
        self._problem = f"no result within {self._timeout:g} s"  # remains if the check times out
        self._output.clear()
        with self._clock.timeout(self._timeout):
            try:
                result = await self._check()
                self._problem = "the check returned False" if result is False else ""
            except Exception as error:
                self._problem = _describe_error(error)
        if self._problem and self._output.strip():
            self._problem += f": {self._output.decode(errors='replace')}"
        self._problem = _printable_line(self._problem)

    def _add_output(self, data: bytes) -> None:
        """Record output of the check. Keep only ``OUTPUT_BYTES`` from its start and from its end."""
        self._output += data
        if len(self._output) > 2 * OUTPUT_BYTES:
            self._output[OUTPUT_BYTES:-OUTPUT_BYTES] = b" ... "


def _printable_line(text: str) -> str:
    """Replace each run of whitespace and control characters with one space, and strip the ends."""
    printable = "".join(character if character.isprintable() else " " for character in text)
    return " ".join(printable.split())


def _describe_error(error: Exception) -> str:
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return message_of(error).strip() or type(error).__name__


def _build_check(world: World, check: HealthCheck, on_output: Callable[[bytes], None]) -> Check:
    """Validate a check and return the function that runs it. Raises ``ValueError``."""
    scheme = check.target.partition(":")[0].lower()
    tls = ClientTls(check.cacert, check.cert, check.key, check.server_name, check.skip_verify)
    if scheme in ("exec", "tcp") and check.headers:
        raise ValueError("headers need an HTTP or gRPC check")
    if scheme not in ("http", "https", "grpcs") and tls != ClientTls():  # http may redirect to https
        raise ValueError("TLS options need an http://, https:// or grpcs:// check")
    if scheme == "exec":
        from tercet.net.real.exec_check import exec_check

        return exec_check(check.target.partition(":")[2], on_output)
    url = _parse_target(check.target, scheme)
    if scheme == "tcp":
        return partial(_check_tcp, world, _url_to_dial(url))
    headers = _headers(check, url)
    if "host" in headers and not tls.server_name:  # a virtual host's certificate has the name of that host
        tls = tls._replace(server_name=urlsplit(f"//{headers['host']}").hostname or "")
    if check.cacert or check.cert or check.key:
        _validate_tls_files(world, tls)
    if scheme in ("http", "https"):
        return _HttpCheck(world, url, headers, tls, on_output).run
    return partial(_check_grpc, world, Dialer(world, tls, protocols=("h2",)), url, headers)


def _parse_target(target: str, scheme: str) -> SplitResult:
    """Return the URL of a check that connects to a service. Raise ``ValueError`` if it is invalid."""
    with suppress(ValueError):  # its message would show the start of a password that has a slash
        url = urlsplit(target)
        if scheme in ("http", "https", "grpc", "grpcs", "tcp"):
            has_address = url.hostname and _port(url)
            if has_address and url.netloc.isascii() and " " not in url.netloc:
                return url
    raise ValueError(
        "a check must be http[s]://HOST[:PORT]/PATH, grpc[s]://HOST:PORT[/SERVICE], tcp://HOST:PORT or "
        f"exec:COMMAND, got {mask_password(target)!r}"
    )


def _validate_tls_files(world: World, tls: ClientTls) -> None:
    """Load the files, so that a mistake raises ``ValueError`` before the first check."""
    try:
        ClientCredentials(world, tls).context()
    except (OSError, TlsError) as problem:
        raise ValueError(f"invalid TLS files of the check: {_describe_error(problem)}") from None


def _headers(check: HealthCheck, url: SplitResult) -> dict[str, str]:
    """Return the configured headers by lowercase name, with the URL's credentials. Raises ``ValueError``."""
    headers = {}
    if url.username is not None:
        pair = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers["authorization"] = f"Basic {base64.b64encode(pair).decode()}"
    for name, value in check.headers.items():
        if not (_HEADER_NAME.fullmatch(name) and value.isascii() and value.isprintable()):
            raise ValueError(
                f"the header {name!r} needs a valid name and a value of printable ASCII characters"
            )
        headers[name.lower()] = value.strip()
    return headers


def _port(url: SplitResult) -> int | None:
    return url.port or _DEFAULT_PORTS.get(url.scheme)


def _url_to_dial(url: SplitResult) -> str:
    """Return ``http[s]://HOST:PORT``, which also stands for a gRPC or TCP address."""
    host = f"[{url.hostname}]" if ":" in (url.hostname or "") else url.hostname
    scheme = "https" if url.scheme in ("https", "grpcs") else "http"
    return f"{scheme}://{host}:{_port(url)}"


async def _check_tcp(world: World, origin: str) -> None:
    """Connect and disconnect. Raise ``OSError`` if the service does not accept the connection."""
    address = read_url(origin)
    (await world.net.connect(address.host, address.port)).close()


async def _check_grpc(world: World, dialer: Dialer, url: SplitResult, headers: Mapping[str, str]) -> None:
    """Call gRPC's standard health service. Raise ``OSError`` unless it reports SERVING."""
    from tercet.core.wire.proto.health_pb2 import HealthCheckRequest, HealthCheckResponse

    request = HealthCheckRequest(service=unquote(url.path.removeprefix("/"))).SerializeToString()
    metadata = tuple((name, value) for name, value in headers.items() if name != "host")
    with closing(await dialer.dial(_url_to_dial(url))) as connection:
        authority = headers.get("host") or read_url(_url_to_dial(url)).authority
        channel = GrpcConnection(world, connection, authority)
        async with in_background(channel.run):
            await channel.wait_for_settings()
            try:
                response = await channel.unary("/grpc.health.v1.Health/Check", request, metadata)
            except RpcError as error:
                raise OSError(f"gRPC status {error.code.name} {error.message}") from None
    status = HealthCheckResponse.FromString(response).status
    if status != HealthCheckResponse.SERVING:
        raise OSError(f"gRPC health status {HealthCheckResponse.ServingStatus.Name(status)}")


class _HttpCheck:
    """A GET request that follows redirects. Only the status decides, however long the body takes."""

    def __init__(
        self,
        world: World,
        url: SplitResult,
        headers: Mapping[str, str],
        tls: ClientTls,
        on_output: Callable[[bytes], None],
    ) -> None:
        """Prepare two dialers, so that only the checked host gets the client certificate and TLS options."""
        self._clock = world.clock
        self._user_agent = f"tercet-health-check/{world.build}"
        self._url = url
        self._headers = headers
        self._on_output = on_output
        self._dialer = Dialer(world, tls)
        self._foreign_dialer = Dialer(world, ClientTls(ca_file=tls.ca_file))
        #: The host names by which the service may refer to itself in a redirect.
        self._service_names = {
            url.hostname,
            tls.server_name.lower(),
            urlsplit(f"//{headers.get('host', '')}").hostname,
        }

    async def run(self) -> None:
        """Raise ``OSError`` unless the final status is 2xx."""
        url = self._url
        for _ in range(REDIRECTS_MAX + 1):
            try:
                location = await self._get(url)
            except OSError as error:
                if url is self._url:
                    raise
                destination = f"{_url_to_dial(url)}{url.path[:100]}"
                raise OSError(f"redirected to {destination}: {_describe_error(error)}") from None
            if not location:
                return
            url = self._redirect_target(url, location)
        raise OSError(f"more than {REDIRECTS_MAX} redirects")

    def _redirect_target(self, url: SplitResult, location: str) -> SplitResult:
        """Return the URL to request after ``url`` has redirected to ``location``. Raises ``OSError``."""
        destination = urlsplit(urljoin(url.geturl(), location))
        if destination.scheme not in _DEFAULT_PORTS or not destination.hostname:
            raise OSError(f"cannot follow the redirect to {location[:100]!r}")
        is_checked_host = destination.hostname == self._url.hostname
        is_other_service = destination.hostname not in self._service_names
        if is_checked_host or is_other_service:
            return destination
        # The service uses its public name, which would lead to a load balancer instead of this instance.
        # Replace that name with the address of the instance.
        instance = self._url
        keeps_port = destination.scheme == instance.scheme and not destination.port
        port = _port(instance) if keeps_port else _port(destination)
        address = read_url(_url_to_dial(instance))._replace(port=port or 0)
        return destination._replace(netloc=address.authority)

    async def _get(self, url: SplitResult) -> str:
        """Send one request. Return the location of a redirect, or "" after a 2xx status.

        Raise ``OSError`` for any other status.
        """
        is_checked_host = url.hostname == self._url.hostname
        fields = self._header_fields(url, is_checked_host=is_checked_host)
        target = quote(f"{url.path or '/'}?{url.query}".removesuffix("?"), safe="%/?:@!$&'()*+,;=[]")
        dialer = self._dialer if is_checked_host else self._foreign_dialer
        with closing(await dialer.dial(_url_to_dial(url))) as connection:
            exchange = HttpExchange(connection, "GET", target, fields, head_bytes_max=HEAD_BYTES_MAX)
            await exchange.send()
            try:
                await exchange.receive_head()
            except OSError:
                if not exchange.status:  # otherwise an invalid body has arrived together with the head
                    raise
            is_redirect = 300 <= exchange.status < 400
            location = exchange.headers.get(b"location", b"") if is_redirect else b""
            is_html = b"html" in exchange.headers.get(b"content-type", b"")  # too noisy for a message
            await self._read_body(exchange, keep=not (location or is_html))
        is_success = 200 <= exchange.status < 300
        if not location and not is_success:
            raise OSError(f"HTTP status {exchange.status}")
        return quote(location, safe=string.punctuation)  # the bytes need not be UTF-8

    def _header_fields(self, url: SplitResult, *, is_checked_host: bool) -> list[tuple[str, str]]:
        """Return the headers of a request. Only the checked host receives the configured ones."""
        _credentials, _, host = url.netloc.rpartition("@")
        headers = {"host": host, "user-agent": self._user_agent, "accept": "*/*", "connection": "close"}
        if is_checked_host:
            headers.update(self._headers)
        return [(name.title(), value) for name, value in headers.items()]

    async def _read_body(self, exchange: HttpExchange, *, keep: bool) -> None:
        """Read the start of the body. The check's timeout no longer applies, and neither does an error."""
        size = 0
        with trio.CancelScope(shield=True), self._clock.timeout(BODY_SECONDS), suppress(OSError):
            while size < BODY_BYTES_MAX and (chunk := await exchange.receive_chunk()):
                size += len(chunk)
                if keep:
                    self._on_output(chunk)
