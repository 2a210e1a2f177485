"""Failover: keep one connection to a cluster, and dial the next endpoint when it fails.

``BaseConnector`` has the rules, which a link for calls follows too. ``Connector`` applies them to gRPC.
This module knows nothing of requests, retries or tokens. Waiting calls share one dial.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Generic, NamedTuple, Protocol, TypeVar, cast

import trio

from tercet.net.common.address import read_url
from tercet.net.common.tasks import ShieldedTasks
from tercet.net.connections.backoff import Backoff
from tercet.net.connections.dial import Dialer
from tercet.net.tls.mismatch import MAY_REQUIRE_SECRET
from tercet.net.tls.settings import ClientTls
from tercet.net.world import Connection, World

from .channel import GrpcChannel
from .connection import DEFAULT_KEEPALIVE, GrpcConnection, KeepaliveParams
from .endpoints import Endpoints
from .member_check import Checked
from .retry import RETRY_SECONDS, RETRY_SECONDS_MAX
from .single_flight import SingleFlight
from .values import Member
from .window import CallWindows

#: An attempt to connect ends after this many seconds, or after the client's timeout if that is longer.
DIAL_SECONDS_MAX = 60.0  # Fixed: a lower bound for the caller's timeout.
#: What a client offers with ALPN.
PROTOCOLS = ("h2",)


class Adopted(Protocol):
    """A connection that new calls use while it is ``usable``."""

    @property
    def usable(self) -> bool: ...
    def retire(self) -> None: ...


class Dialed(Adopted, Checked, Protocol):
    """The result of a dial."""

    def close(self, reason: str = ...) -> None: ...


T = TypeVar("T")
C = TypeVar("C", bound=Adopted)


@dataclass(frozen=True, slots=True)
class DialSettings:
    """Where and how a client connects. ``open_client`` describes the fields and their errors."""

    endpoints: Sequence[str]
    request_timeout: float = 5.0  # Fixed: only the default of an argument
    tls: ClientTls | None = None
    keepalive: KeepaliveParams = DEFAULT_KEEPALIVE
    on_unreachable: Callable[[str], object] | None = None

    def __post_init__(self) -> None:
        if not self.endpoints or self.request_timeout < 0:
            raise ValueError(
                "expected at least one endpoint and a timeout >= 0, "
                f"got {self.endpoints!r} and {self.request_timeout}"
            )


class _DialKey(NamedTuple):
    """Identifies an attempt to connect. At most two run for one URL."""

    url: str
    is_second: bool  # an older attempt on that URL was still running


class _Dial(NamedTuple):
    """One attempt to connect."""

    key: _DialKey
    authority: str
    position: int  # the value of ``Endpoints.position`` that selected the endpoint
    lap: int  # how often the client had gone through all endpoints before
    scope: trio.CancelScope
    ended: trio.Event


class BaseConnector(ABC, Generic[C]):
    """Keeps one connection to any of the endpoints. A subclass opens the connections."""

    def __init__(self, world: World, settings: DialSettings) -> None:
        self.world = world
        self.settings = settings
        self.endpoints = Endpoints(settings.endpoints)
        #: The connection that was adopted last, even if it has failed since; None after ``rotate``.
        self.latest: C | None = None
        self._dial_seconds = max(DIAL_SECONDS_MAX, settings.request_timeout)
        self._dials: dict[_DialKey, trio.CancelScope] = {}
        self._dial_ended = trio.Event()  # set when the newest attempt has ended, or any has succeeded
        self._pause = trio.CancelScope()  # of the latest pause between two attempts
        self._outage_reported = False
        self._tasks: ShieldedTasks | None = None
        self._flights: SingleFlight | None = None

    def start(self, nursery: trio.Nursery) -> None:
        """Run all later dials and connections in ``nursery``."""
        self._tasks = ShieldedTasks(nursery)
        self._flights = SingleFlight(self._tasks)

    @property
    def tasks(self) -> ShieldedTasks:
        """The dials and connections. They outlast a cancelled body, whose cleanup revokes leases."""
        assert self._tasks is not None, "the client must be entered first"
        return self._tasks

    async def share(self, key: Hashable, operation: Callable[[], Awaitable[T]]) -> T:
        """Run ``operation`` once for all concurrent callers with this ``key``; see ``SingleFlight.run``."""
        assert self._flights is not None, "the client must be entered first"
        return await self._flights.run(key, operation)

    @property
    def current(self) -> C | None:
        """The connection that new calls use; None if one must be opened first."""
        current = self.latest
        return current if current is not None and current.usable else None

    async def connection(self) -> C:
        """Return the current connection, or dial the endpoints round-robin until one accepts.

        The client turns to the next endpoint when an attempt fails or has taken ``KeepaliveParams.dial``.
        A slow attempt continues, even after its caller has timed out, and the first one to succeed wins.

        Raises:
            ClusterMismatch: Every endpoint has been tried, and more than half belong to another cluster.
        """
        while (current := self.current) is None:
            await self.share("dial", self._dial_until_connected)
        return current

    def rotate(self) -> None:
        """Switch to the next endpoint for new calls. Open calls stay while their member responds."""
        if self.latest is not None:
            self.rotate_from(self.latest)

    def rotate_from(self, connection: Adopted) -> None:
        """Like ``rotate``, but only if ``connection`` is still the current one."""
        if connection is self.latest:
            self.latest = None
            self.endpoints.advance()
            connection.retire()

    async def replace(
        self, connection: object, offset: int, test: Callable[[Checked], Awaitable[None]]
    ) -> None:
        """Open a further connection, and adopt it instead of ``connection`` once ``test`` has returned.

        It is closed if ``test`` raises, or if the client already uses a third connection.

        Args:
            offset: The distance of its endpoint from the selected one, >= 1.

        Raises:
            OSError: The dial has failed, or the server has closed the new connection.
        """
        position = self.endpoints.position + offset
        lap, index = divmod(position, len(self.endpoints))
        url, authority = self.endpoints.all[index]
        channel = await self._dial(url, authority, lap)
        try:
            await test(channel)
            if not channel.usable:
                raise ConnectionError("the connection has been closed")
            if self.current in (None, connection):
                self.rotate()
                key = _DialKey(url, is_second=False)
                self._adopt(channel, _Dial(key, authority, position, lap, trio.CancelScope(), trio.Event()))
        finally:
            if channel is not cast("object", self.latest):
                channel.close()

    # Dialing.

    async def _dial_until_connected(self) -> None:
        """Dial one endpoint after another. The pause after each lap through them grows."""
        backoff = Backoff(self.world, maximum=RETRY_SECONDS_MAX)
        attempts = 0
        while self.current is None:
            if attempts >= len(self.endpoints):
                self._check_after_lap()
            await self._dial_next()
            attempts += 1
            if self.current is None:
                is_end_of_lap = attempts % len(self.endpoints) == 0
                # A slow attempt may succeed during the pause. The waiting calls must then continue at once.
                with trio.CancelScope() as self._pause:
                    await self.world.clock.sleep(backoff.next_delay() if is_end_of_lap else RETRY_SECONDS)

    async def _dial_next(self) -> None:
        """Start an attempt on the next endpoint, and wait until it is time for another one.

        That is when this attempt has ended, any attempt has succeeded, or ``KeepaliveParams.dial`` has
        passed. This also calls ``on_unreachable`` once per outage, when all endpoints have been tried.
        """
        previous_connection = self.latest
        dial = self._start_dial()
        with self.world.clock.timeout(self.settings.keepalive.dial):
            await dial.ended.wait()
        if self.current is not None:
            return
        if self.latest is not previous_connection:  # the endpoint has closed the new connection at once
            self.rotate()
        if self.endpoints.have_all_failed and not self._outage_reported:
            self._outage_reported = True
            if self.settings.on_unreachable is not None:
                self.settings.on_unreachable(f"cannot connect to {self.endpoints.describe()}")

    def _start_dial(self) -> _Dial:
        """Start an attempt on the next endpoint in a background task, and advance the rotation."""
        position = self.endpoints.position
        lap = self.endpoints.lap
        url, authority = self.endpoints.selected
        self.endpoints.advance()  # if the caller times out during the attempt, the next call starts elsewhere
        # An error message shows this cause until the attempt has a result.
        self.endpoints.errors.setdefault(url, TimeoutError("no response"))
        # An earlier attempt may be waiting for a host that is gone, so a second one runs next to it.
        is_first_running = _DialKey(url, is_second=False) in self._dials
        key = _DialKey(url, is_second=is_first_running)
        if key in self._dials:
            self._dials[key].cancel()  # both are running, so the new attempt replaces the second
        dial = _Dial(key, authority, position, lap, scope=trio.CancelScope(), ended=trio.Event())
        self._dials[key] = dial.scope
        self._dial_ended = dial.ended
        self.tasks.start_soon(self._run_dial, dial)
        return dial

    async def _run_dial(self, dial: _Dial) -> None:
        """Make one attempt to connect, and then remove it from ``_dials`` and set its ``ended``.

        A success becomes the current connection, and a failure is recorded in ``Endpoints.errors``. The
        result of an attempt that was cancelled is ignored.
        """
        url = dial.key.url
        try:
            with dial.scope, self.world.clock.timeout(self._dial_seconds):
                channel = await self._dial(url, dial.authority, dial.lap)
                if dial.scope.cancel_called:
                    channel.close("another attempt has replaced it")
                else:
                    self._adopt(channel, dial)
        except OSError as error:
            if not dial.scope.cancel_called:
                self._record_dial_error(url, error)
        finally:
            if self._dials.get(dial.key) is dial.scope:  # otherwise a newer attempt may have this key
                del self._dials[dial.key]
            dial.ended.set()

    def _adopt(self, channel: Dialed, dial: _Dial) -> None:
        """Make a new connection the current one, and cancel the other attempts."""
        self.endpoints.on_connected(dial.key.url, dial.position)
        self.latest = cast("C", channel)
        self._on_adopted(self.latest)
        self._outage_reported = False
        for scope in self._dials.values():
            scope.cancel()
        self._dials.clear()
        self._dial_ended.set()
        self._pause.cancel()

    # For a subclass to override.

    @abstractmethod
    async def _dial(self, url: str, authority: str, lap: int) -> Dialed:
        """Connect to an endpoint, or raise ``OSError``. Each ``lap`` prefers a host's next address."""

    @abstractmethod
    def _on_adopted(self, connection: C) -> None:
        """Begin to use a connection that has become the current one."""

    def _record_dial_error(self, url: str, error: OSError) -> None:
        self.endpoints.errors[url] = error

    def _check_after_lap(self) -> None:
        """Raise an error if it is useless to dial further. Every endpoint has been tried."""


class Connector(BaseConnector[GrpcChannel]):
    """The gRPC connections of one client. It accepts any server; ``ClusterConnector`` does not.

    Args:
        open_channel: Wraps a new transport connection, given its ``:authority``.
    """

    def __init__(
        self,
        world: World,
        settings: DialSettings,
        open_channel: Callable[[Connection, str], GrpcConnection],
    ) -> None:
        super().__init__(world, settings)
        self.windows = CallWindows(world.clock, self._streams_max)  # of the latest connection
        self.no_leader_at = -math.inf  # the monotonic time at which a member last reported NO_LEADER
        self._dialer = Dialer(world, settings.tls, protocols=PROTOCOLS)
        self._open_channel = open_channel
        #: All open connections, each with the attempt that opened it; None if it was never adopted.
        self._channels: dict[Dialed, _Dial | None] = {}

    def _streams_max(self) -> int:
        return 0 if self.latest is None else self.latest.streams_max

    def rotate_from(self, connection: Adopted) -> None:
        """See ``BaseConnector``."""
        latest = self.latest
        if latest is not None and connection is latest:
            if latest.lacks_leader():
                self.no_leader_at = self.world.clock.monotonic()
            super().rotate_from(latest)
            self.windows.close()

    def return_to(self, channel: GrpcConnection) -> bool:
        """Adopt a retired connection again unless another one has replaced it. Return whether it did."""
        dial = self._channels.get(channel)
        if dial is None or self.current is not None:
            return False
        self._adopt(channel, dial)
        return True

    def is_own_cluster(self, cluster_id: int, incarnation_id: int) -> bool:
        """Return whether the client may use a server of a cluster. An ``incarnation_id`` of 0 is unknown."""
        return True

    async def reaches_grpc_server(self, url: str) -> bool:
        """Return whether a new connection to an endpoint completes the handshake of HTTP/2."""
        try:
            channel = await self._connect(url, read_url(url).authority, self.endpoints.lap)
            await channel.wait_for_settings()
        except OSError:
            return False
        channel.close()
        return True

    # Endpoints from the member list.

    def use_endpoints_of(self, members: Sequence[Member]) -> None:
        """Dial the client URLs of the voters from now on, unless none of them is suitable.

        A URL must use TLS if and only if a configured one does, so that a password is not sent in plaintext.
        """
        tls_choices = {self._dialer.uses_tls(read_url(url)) for url in self.endpoints.configured}
        advertised = [url for member in members if not member.is_learner for url in member.client_urls]
        urls = []
        for url in advertised:
            with suppress(ValueError):  # another member's flags must not stop this client
                if self._dialer.uses_tls(read_url(url)) in tls_choices:
                    urls.append(url)
        if not urls:
            return
        if self.current is not None:
            # Keep the connected endpoint, which may be the only address that this host can reach.
            urls.append(self.endpoints.selected.url)
        self.set_endpoints(urls)

    def set_endpoints(self, urls: Sequence[str]) -> None:
        """Replace the endpoints, and log a change; see ``Endpoints.replace``."""
        has_changed = self.endpoints.replace(urls)
        if has_changed:
            self.world.probe.log("info", "updated the endpoints", endpoints=self.endpoints.urls)

    # Dialing.

    def _adopt(self, channel: Dialed, dial: _Dial) -> None:
        if channel in self._channels:  # the server may have closed it already
            self._channels[channel] = dial
        super()._adopt(channel, dial)

    def _on_adopted(self, connection: GrpcChannel) -> None:
        self.windows.close()

    async def _connect(self, url: str, authority: str, lap: int) -> GrpcConnection:
        """Open a connection, and run it in a background task."""
        channel = self._open_channel(await self._dialer.dial(url, first_address=lap), authority)

        async def run() -> None:
            try:
                await channel.run()
            finally:
                del self._channels[channel]

        self._channels[channel] = None
        self.tasks.start_soon(run)
        return channel

    async def _dial(self, url: str, authority: str, lap: int) -> GrpcConnection:
        channel = await self._connect(url, authority, lap)
        if self.settings.keepalive.wait_for_settings:
            try:
                await channel.wait_for_settings()
            except ConnectionError as error:
                if self._dialer.uses_tls(read_url(url)):
                    raise
                raise ConnectionError(f"{error}; {MAY_REQUIRE_SECRET}") from None
        return channel
