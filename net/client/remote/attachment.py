"""Keep one endpoint linked to a member. This runs on the client's loop.

The link follows the client's own connection, which leaves a member that has lost its quorum. A member that
cannot relay, or that starts or stops, is skipped.

A shortcut goes to an address that its member advertises. If that cannot be reached, calls just take longer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.core.remote.packets import MAGIC
from tercet.net.common.address import Address, read_url
from tercet.net.connections.backoff import Backoff
from tercet.net.connections.dial import Dialer
from tercet.net.connections.pipes import CannotRelay, ConnectionPipe, Pipe, greet

from ..rpc.client import RpcClient
from ..rpc.connector import DIAL_SECONDS_MAX
from ..rpc.values import Member

_FOLLOW_POLL_SECONDS: Final = 1.0
_SHORTCUT_RETRY_SECONDS: Final = 60.0

#: Runs a link until its pipe is closed. It sets the event once that link takes no further circuit. The last
#: argument is the member of a shortcut, or 0 for the endpoint's own link.
RunLink = Callable[[Pipe, trio.Event, int], Awaitable[None]]


class Attachment:
    """The links of one endpoint.

    Attributes:
        problem: Why there is no link, for the message of a call; "" unless the last attempt has failed.
    """

    def __init__(self, client: RpcClient, secret: bytes, run_link: RunLink) -> None:
        self.problem = ""
        self._client = client
        self._secret = secret
        self._run_link = run_link
        self._clock = client.world.clock
        # With "h2", a proxy that terminates TLS would expect HTTP/2.
        self._dialer = Dialer(client.world, client.connector.settings.tls, protocols=("http/1.1",))
        self._url = ""  # of the newest link
        self._next_shortcut_at: dict[int, float] = {}  # by member; infinity while one is open

    async def run(self) -> None:
        """Open a link whenever the endpoint has none for new circuits, until cancelled."""
        backoff = Backoff(self._client.world)
        pipe: Pipe | None = None
        async with trio.open_nursery() as nursery:
            while True:
                pipe = pipe or await self._open(backoff)
                opened_at = self._clock.monotonic()
                retired = trio.Event()
                nursery.start_soon(self._run_link, pipe, retired, 0)
                pipe = await self._wait_for_move(retired)
                if self._clock.monotonic() > opened_at + _FOLLOW_POLL_SECONDS:
                    backoff.reset()
                elif (
                    pipe is None
                ):  # a member that closes each link at once must not be dialed in a tight loop
                    await backoff.sleep()

    async def _open(self, backoff: Backoff) -> Pipe:
        """Try the endpoints in turn until one accepts. The time for each doubles with each lap."""
        client = self._client
        seconds = client.connector.settings.keepalive.dial
        while True:
            try:
                pipe = await self._open_any(seconds)
            except (OSError, TercetError) as problem:
                self.problem = str(problem)
            else:
                self.problem = ""
                return pipe
            seconds = min(2 * seconds, DIAL_SECONDS_MAX)
            await backoff.sleep()

    async def _open_any(self, seconds: float) -> Pipe:
        client = self._client
        if client.attach_locally is not None:
            return client.attach_locally(self._secret)
        await client.connection()  # this selects a member that responds
        urls = client.connector.endpoints.urls
        first = urls.index(client.connector.endpoints.selected.url)
        problems: dict[str, OSError] = {}
        for url in (*urls[first:], *urls[:first]):
            try:
                return await self._dial(url, seconds)
            except OSError as problem:
                problems[url] = problem
        text = "; ".join(f"{url}: {problem}" for url, problem in problems.items())
        if any(isinstance(problem, CannotRelay) for problem in problems.values()):
            text += ". Connect to the members directly or through a TCP balancer"
        raise ConnectionError(text)

    async def _dial(self, url: str, seconds: float) -> Pipe:
        pipe = await self._greet(url, seconds, self._secret)
        self._url = url
        return pipe

    async def _greet(self, url: str, seconds: float, secret: bytes) -> Pipe:
        """Return a greeted link to a member of the client's cluster. Raises ``OSError``."""
        connector = self._client.connector
        with self._clock.timeout(seconds):
            connection = await self._dialer.dial(url, first_address=connector.endpoints.lap)
            try:
                welcome = await greet(connection, prefix=MAGIC, secret=secret)
                if not connector.is_own_cluster(welcome.cluster_id):
                    raise ConnectionError(f"it belongs to the cluster {welcome.cluster_id:x}")
            except BaseException:
                connection.close()
                raise
            return ConnectionPipe(connection)
        raise TimeoutError("no response")

    async def _wait_for_move(self, retired: trio.Event) -> Pipe | None:
        """Return a link to the member that the client has moved to; None if the link is retired first."""
        client = self._client
        if client.attach_locally is not None:
            await retired.wait()
            return None
        restores = client.restores
        tried = None  # the client's connection, when its member last refused a link
        while not retired.is_set():
            connection = client.connector.current
            url = client.connector.endpoints.selected.url
            if connection not in (None, tried) and (url != self._url or restores != client.restores):
                tried = connection
                with suppress(OSError):
                    return await self._dial(url, client.connector.settings.keepalive.dial)
            with self._clock.timeout(_FOLLOW_POLL_SECONDS):
                await retired.wait()
        return None

    def claim_shortcut(self, member_id: int) -> bool:
        """On the endpoint's loop: return whether ``run_shortcut`` must now be called for a member."""
        is_embedded = self._client.attach_locally is not None
        if is_embedded or self._clock.monotonic() < self._next_shortcut_at.get(member_id, -inf):
            return False
        self._next_shortcut_at[member_id] = inf
        return True

    async def run_shortcut(self, member_id: int) -> None:
        """Open a shortcut to a member, if this host can, and run it until it is closed."""
        client = self._client
        # Under the endpoint's own secret, that member would send it the calls of others too.
        secret = client.world.rng.stream("secret/endpoint").randbytes(len(self._secret))
        with trio.CancelScope() as scope, suppress(OSError, TercetError):
            client.on_restore.append(scope.cancel)
            try:
                if url := self._shortcut_url(await client.members(), member_id):
                    pipe = await self._greet(url, client.connector.settings.keepalive.dial, secret)
                    await self._run_link(pipe, trio.Event(), member_id)
            finally:
                client.on_restore.remove(scope.cancel)
        self._next_shortcut_at[member_id] = self._clock.monotonic() + _SHORTCUT_RETRY_SECONDS

    def _shortcut_url(self, members: Sequence[Member], member_id: int) -> str | None:
        """Return an address of a member that is as safe as those that the user has given, or None."""
        advertised = {url: member.id for member in members for url in member.client_urls}
        addresses = {url: address for url in advertised if (address := _dialable(url))}
        own = read_url(self._url)
        configured = {read_url(url).authority for url in self._client.connector.endpoints.urls}
        # The user's endpoint may be a tunnel, or a member on this host, so that no plaintext leaves it.
        is_direct = any(address.authority == own.authority for address in addresses.values())
        # From this host, an address such as localhost may lead to another server, which must not get a token.
        may_use_plaintext = is_direct and not self._dialer.uses_tls(own) and not self._client.has_login
        for url, address in addresses.items():
            is_like_own = self._dialer.uses_tls(address) == self._dialer.uses_tls(own)
            is_given = is_like_own and address.authority in configured
            is_as_exposed = may_use_plaintext and address.is_local == own.is_local
            if advertised[url] == member_id and (self._dialer.verifies(url) or is_given or is_as_exposed):
                return url
        return None


def _dialable(url: str) -> Address | None:
    """Return the address of a URL that a member advertises; None if it is invalid, or names no host."""
    try:
        address = read_url(url)
    except ValueError:
        return None
    return address if address.is_dialable and not address.path else None
