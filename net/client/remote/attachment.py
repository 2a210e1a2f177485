"""Keep one endpoint linked to a member. This runs on the client's loop.

``link_connector`` chooses the member, and ``MemberCheck`` leaves it, as for the client's gRPC connection.

A shortcut goes to an address that its member advertises. If that cannot be reached, calls just take longer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

import trio

from tercet.core.errors import TercetError, Unavailable
from tercet.core.rpc_errors import Status
from tercet.net.common.address import Address, read_url
from tercet.net.common.tasks import in_background
from tercet.net.connections.backoff import Backoff
from tercet.net.connections.pipes import CannotRelay, NoWelcome

from ..rpc.client import RpcClient
from ..rpc.errors import rpc_error
from ..rpc.identity import OtherCluster
from ..rpc.member_check import MemberCheck
from ..rpc.retry import RETRY_SECONDS, RETRY_SECONDS_MAX
from ..rpc.values import Member
from .link_connector import LinkConnector, MemberLink
from .loop import ApplicationLoop

_SHORTCUT_RETRY_SECONDS: Final = 60.0
#: The checks of a link are never more frequent than for a client with this timeout.
_CHECK_TIMEOUT_MIN: Final = 0.5  # Fixed: a lower bound for the client's timeout.
#: The share of the client's timeout after which an endpoint that closes each link is tested with gRPC.
_GRPC_TEST_FRACTION: Final = 0.5
#: The links that it must close after that test. A balancer may take turns between live and dead members.
_CLOSED_LINKS_MIN: Final = 2


class Attachment:
    """The links of one endpoint.

    Args:
        check_member: On the endpoint's loop: sends a check on its newest link; see ``confirm_member``.
    """

    def __init__(
        self, client: RpcClient, secret: bytes, loop: ApplicationLoop, check_member: Callable[[], None]
    ) -> None:
        self._client = client
        self._secret = secret
        self._loop = loop
        self._clock = client.world.clock
        self._links = LinkConnector(client, secret, loop, check_member)
        self._next_shortcut_at: dict[int, float] = {}  # by member; infinity while one is open

    @property
    def problem(self) -> str:
        """Why there is no link, for a message; "" if there is one, or none was tried. Thread-safe."""
        errors = self._links.endpoints.errors.copy()
        text = "; ".join(f"{url}: {error}" for url, error in errors.items())
        if any(isinstance(error, CannotRelay) for error in errors.values()):
            text += ". Connect to the members directly or through a TCP balancer"
        return text and f"no member relays the calls of this process: {text}"

    async def run(self) -> None:
        """Open a link whenever the endpoint has none for new circuits, until cancelled."""
        backoff = Backoff(self._client.world, maximum=RETRY_SECONDS_MAX)
        async with trio.open_nursery() as nursery:
            with self._links.running(nursery):
                while True:
                    link = await self._links.connection()
                    opened_at = self._clock.monotonic()
                    await self._check_until_retired(link)
                    self._links.rotate_from(link)
                    if self._clock.monotonic() > opened_at + RETRY_SECONDS_MAX:
                        backoff.reset()
                    elif self._links.current is None:  # a member may close each link at once
                        await backoff.sleep()

    async def _check_until_retired(self, link: MemberLink) -> None:
        async with trio.open_nursery() as checks:
            if self._client.attach_locally is None:
                timeout = max(self._client.request_timeout, _CHECK_TIMEOUT_MIN)
                MemberCheck(self._links, timeout, link, checks.start_soon).keep_checking()
            await link.retired.wait()
            checks.cancel_scope.cancel()

    async def confirm_member(self) -> None:
        """Record that the member of the newest link has served a check."""
        if link := self._links.current:
            link.on_checked()

    async def wait_for_link(self) -> None:
        """Return once the endpoint has a link, so that a call can reach it.

        Raises:
            RpcRejected: No server at the client's endpoints can relay calls.
            ClusterMismatch: They belong to another cluster.
            Unavailable: There was no link within the client's timeout.
        """
        if self._links.current is not None:
            return
        timeout = self._client.request_timeout
        with self._clock.timeout(timeout) as scope:
            # After a restore, a link is refused until a gRPC connection has moved the client, or has raised.
            await self._client.connection()
            async with in_background(partial(self._reject_proxies, timeout)):
                await self._links.wait_until_linked()
        if scope.cancelled_caught:
            reason = self.problem or self._client.connector.endpoints.unreachable()
            raise Unavailable(f"cannot serve within {timeout:g} s: {reason}")

    async def _reject_proxies(self, timeout: float) -> None:
        """Raise ``RpcRejected`` once every endpoint has proved that it cannot relay."""
        test_at = self._clock.monotonic() + timeout * _GRPC_TEST_FRACTION
        for url in self._client.endpoints:
            while not await self._cannot_relay(url, may_test=self._clock.monotonic() >= test_at):
                await self._clock.sleep(RETRY_SECONDS)
        if self._links.current is None:
            raise rpc_error(
                Status.INVALID_ARGUMENT, f"cannot serve through a gRPC proxy or etcd: {self.problem}"
            )

    async def _cannot_relay(self, url: str, *, may_test: bool) -> bool:
        """Return whether an endpoint speaks another protocol, or closes each link although it speaks gRPC."""
        errors = self._links.endpoints.errors
        if not _is_unexplained(errors.get(url)):
            return isinstance(errors.get(url), CannotRelay)
        return may_test and await self._links.share(("test", url), partial(self._closes_only_links, url))

    async def _closes_only_links(self, url: str) -> bool:
        if not await self._client.connector.reaches_grpc_server(url):
            await self._links.next_error(url)  # an overloaded member gets no more tests than links
            return False
        for _ in range(_CLOSED_LINKS_MIN):  # a member may have started just before the test
            if not _is_unexplained(await self._links.next_error(url)):
                return False
        return True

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
                    pipe = await self._links.open_shortcut(url, secret)
                    await self._loop.run_link(pipe, trio.Event(), member_id)
            finally:
                client.on_restore.remove(scope.cancel)
        self._next_shortcut_at[member_id] = self._clock.monotonic() + _SHORTCUT_RETRY_SECONDS

    def _shortcut_url(self, members: Sequence[Member], member_id: int) -> str | None:
        """Return an address of a member that is as safe as those that the user has given, or None."""
        dialer = self._links.dialer
        advertised = {url: member.id for member in members for url in member.client_urls}
        addresses = {url: address for url in advertised if (address := _dialable(url))}
        own = read_url(self._links.endpoints.selected.url)
        configured = {read_url(url).authority for url in self._client.connector.endpoints.urls}
        # The user's endpoint may be a tunnel, or a member on this host, so that no plaintext leaves it.
        is_direct = any(address.authority == own.authority for address in addresses.values())
        # From this host, an address such as localhost may lead to another server, which must not get a token.
        may_use_plaintext = is_direct and not dialer.uses_tls(own) and not self._client.has_login
        for url, address in addresses.items():
            is_like_own = dialer.uses_tls(address) == dialer.uses_tls(own)
            is_given = is_like_own and address.authority in configured
            is_as_exposed = may_use_plaintext and address.is_local == own.is_local
            if advertised[url] == member_id and (dialer.verifies(url) or is_given or is_as_exposed):
                return url
        return None


def _is_unexplained(error: OSError | None) -> bool:
    """Return whether both a proxy and an outage can cause a dial error. A proxy may reject the ALPN."""
    if isinstance(error, CannotRelay):
        return isinstance(error, NoWelcome)
    return error is not None and not isinstance(error, (ConnectionRefusedError, TimeoutError, OtherCluster))


def _dialable(url: str) -> Address | None:
    """Return the address of a URL that a member advertises; None if it is invalid, or names no host."""
    try:
        address = read_url(url)
    except ValueError:
        return None
    return address if address.is_dialable and not address.path else None
