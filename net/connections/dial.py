"""Dial and listen on URLs over TCP or Unix sockets, with or without TLS. All members dial through here."""

from __future__ import annotations

import errno
import math

from ..common.address import Address, read_url
from ..tls import mismatch
from ..tls.connection import TlsConnection
from ..tls.context import ClientCredentials
from ..tls.revocation import check_revoked
from ..tls.settings import ClientTls, TlsError, uses_tls
from ..tls.verify import CertificateRejected, check_allowed
from ..world import Connection, Listener, World


async def listen(world: World, address: Address) -> Listener:
    """Bind an address, without TLS; see ``net.world.Network``."""
    if address.path:
        return await world.net.listen_unix(address.path)
    return await world.net.listen(address.host, address.port)


def log_unexpected_tls(world: World, connection: Connection, first_bytes: bytes) -> None:
    """Log a warning if an accepted connection, after any TLS of its own port, starts a TLS handshake."""
    if first_bytes.startswith(mismatch.HANDSHAKE_RECORD):
        fields = {"remote-addr": connection.remote, "error": mismatch.UNEXPECTED_TLS}
        world.probe.log("warn", "rejected connection", **fields)


class Dialer:
    """Opens connections for one client or member.

    Args:
        world: Provides the network and the disk.
        tls: If None, TLS URLs are verified against the system CAs.
        protocols: ALPN protocols to offer, e.g. ``("h2",)``.
        proxy: URL of an HTTP proxy for TLS connections, or "" for none.
    """

    def __init__(
        self,
        world: World,
        tls: ClientTls | None = None,
        *,
        protocols: tuple[str, ...] = (),
        proxy: str = "",
    ) -> None:
        self._world = world
        self._proxy = proxy
        self._tls = tls
        self._credentials = ClientCredentials(
            world, tls or ClientTls(), protocols=protocols, cached=world.cached
        )

    async def dial(self, url: str, *, first_address: int = 0, timeout: float = math.inf) -> Connection:
        """Connect, with a TLS handshake if the URL requires one.

        Raises ``OSError`` on any failure, including a malformed URL, because URLs may come from other
        members. See ``Network.connect`` for ``first_address`` and ``timeout``. The TLS handshake may take
        another ``timeout`` seconds.
        """
        try:
            return await self._dial(read_url(url), first_address, timeout)
        except OSError:  # some TLS errors are also ValueErrors
            raise
        except (ValueError, OverflowError) as problem:  # invalid host name or port
            raise OSError(f"cannot dial {url!r}: {problem}") from None

    def uses_tls(self, address: Address) -> bool:
        """Return whether ``dial`` uses TLS for an address."""
        return uses_tls(self._tls, address)

    def verifies(self, url: str) -> bool:
        """Return whether ``dial`` verifies the certificate of the server at a URL. False if it is invalid."""
        try:
            address = read_url(url)
        except ValueError:
            return False
        return self.uses_tls(address) and not self._credentials.settings.insecure_skip_verify

    async def _dial(self, address: Address, first_address: int, timeout: float) -> Connection:
        """Connect to a parsed URL, through the proxy if there is one. A failed handshake closes it again."""
        world = self._world
        if address.path:
            transport = await world.net.connect_unix(address.path)
        else:
            # Only TLS is tunneled. For a plaintext request, ``http_request`` dials the proxy itself.
            target = read_url(self._proxy) if self._proxy and address.secure else address
            transport = await world.net.connect(
                target.host, target.port, first_address=first_address, timeout=timeout
            )
        if not self.uses_tls(address):
            return transport
        try:
            with world.clock.timeout(timeout):
                if self._proxy:
                    from .http_client import open_tunnel  # lazy: clients have no proxy, and need no h11

                    await open_tunnel(transport, address.authority)
                return await self._handshake(transport, address)
            raise TimeoutError(errno.ETIMEDOUT, "timed out")
        except BaseException:
            transport.close()
            raise

    async def _handshake(self, transport: Connection, address: Address) -> Connection:
        """Return a TLS connection over ``transport``, once the server has passed all checks."""
        settings = self._credentials.settings
        try:
            context = self._credentials.context()
        except TlsError as problem:
            raise ConnectionAbortedError(str(problem)) from None
        name = settings.server_name or address.server_name
        if not settings.from_secret:
            tls = TlsConnection(transport, context, server_name=name)
            await tls.handshake(self._check_certificate)
            return tls
        tls = TlsConnection(transport, context, server_name=name, explain=mismatch.read_error)
        try:
            await tls.handshake(self._check_certificate)
        except OSError as problem:
            raise mismatch.dial_error(problem) from None
        return tls

    def _check_certificate(self, tls: TlsConnection) -> None:
        """Verify the server's certificate against the revocation list and the allowed names, if any."""
        settings = self._credentials.settings
        if settings.crl_file:
            check_revoked(self._world, settings.crl_file, tls.raw_certificates())
        if settings.allowed_cn or settings.allowed_hostname:
            certificate = tls.certificate()
            if not certificate:
                raise CertificateRejected("client certificate authentication failed")
            check_allowed(certificate, tls.client_common_name, settings.allowed_cn, settings.allowed_hostname)
