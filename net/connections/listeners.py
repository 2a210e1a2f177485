"""A member's listeners, with TLS where the URL scheme requires it.

All ports are bound before anything is written, so that a port in use or an unreadable certificate fails
early. URLs with the same host and port share a listener. If they mix TLS and plaintext, the first byte of
each connection selects the protocol; plaintext-only ports skip this check.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from urllib.parse import urlsplit

from ..common.address import Address, read_url
from ..config.member_config import MemberConfig
from ..tls.auto import with_certificate
from ..tls.context import ServerCredentials
from ..tls.listener import TlsListener
from ..tls.settings import TlsError, TlsSettings
from ..world import Listener, World
from .connection_limits import ConnectionLimiter, divide_descriptors
from .dial import listen


def with_auto_certificates(world: World, config: MemberConfig) -> MemberConfig:
    """Return the configuration with certificates generated for ``--auto-tls`` and ``--peer-auto-tls``.

    Raises ``TlsError`` or a disk error.
    """
    directory = posixpath.join(config.data_dir, "fixtures")
    client = with_certificate(
        world, config.client_tls, posixpath.join(directory, "client"), _hosts(config.listen_client_urls)
    )
    peer = with_certificate(
        world, config.peer_tls, posixpath.join(directory, "peer"), _hosts(config.listen_peer_urls)
    )
    return replace(config, client_tls=client, peer_tls=peer)


def _hosts(urls: Sequence[str]) -> list[str]:
    """Return the host of each URL, without the zone of an IPv6 address."""
    return [(urlsplit(url).hostname or "").partition("%")[0] for url in urls]


class Listeners:
    """A member's listeners and their connection limits.

    Raises:
        ValueError: The open file limit is too low.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        budget = divide_descriptors(world.descriptors)
        self.client_limiter = ConnectionLimiter(world, "client", budget.clients)
        self.peer_limiter = ConnectionLimiter(world, "peer", budget.peers)
        self.metrics_limiter = ConnectionLimiter(world, "metrics", budget.scrapers)
        self.client: list[Listener] = []
        self.peer: list[Listener] = []
        self.metrics: list[Listener] = []
        self.http: list[Listener] = []  # HTTP only; if empty, HTTP clients use ``client``

    async def open(self, config: MemberConfig) -> None:
        """Bind all listeners.

        Raises ``OSError`` or ``TlsError`` with a note that names the flag or files involved. The caller must
        still call ``close``.
        """
        # As in etcd, HTTP/2 is preferred: a proxy that offers both protocols may have to forward gRPC.
        client_credentials = ServerCredentials(self._world, config.client_tls, protocols=("h2", "http/1.1"))
        peer_credentials = ServerCredentials(self._world, config.peer_tls)
        for flag, urls, credentials, listeners in (
            ("listen-peer-urls", config.listen_peer_urls, peer_credentials, self.peer),
            ("listen-client-urls", config.listen_client_urls, client_credentials, self.client),
            ("listen-client-http-urls", config.listen_client_http_urls, client_credentials, self.http),
            ("listen-metrics-urls", config.listen_metrics_urls, client_credentials, self.metrics),
        ):
            origin = f"The address comes from --{flag}={','.join(urls)}"
            if config.peers and flag in ("listen-peer-urls", "listen-client-urls"):
                origin += f", which by default follows the address of {config.name} in peers"
            is_private = config.serves_only_own_user and listeners is not self.metrics
            for addresses in _group_by_port(urls):
                with _add_note_on_error(origin):
                    listeners.append(await self._bind(addresses, credentials, is_private=is_private))
        self._log_tls("client", config.client_tls)
        self._log_tls("peer", config.peer_tls)

    def _log_tls(self, name: str, settings: TlsSettings) -> None:
        """Log the TLS settings of the client or peer ports in etcd's words, if there are any."""
        if settings.empty:
            return
        if settings.from_secret:
            self._world.probe.log("info", f"starting with {name} TLS", source="the cluster's secret")
            return
        fields = {
            "cert": settings.cert_file,
            "key": settings.key_file,
            "trusted-ca": settings.trusted_ca_file,
            "client-cert-auth": settings.client_cert_auth,
            "crl-file": settings.crl_file,
        }
        self._world.probe.log("info", f"starting with {name} TLS", **fields)

    async def _bind(
        self, addresses: list[Address], credentials: ServerCredentials, *, is_private: bool
    ) -> Listener:
        """Return one listener for URLs that share a port. It accepts TLS, plaintext or both, as they do.

        With ``is_private``, it admits only this process's user and root, unless it requires a certificate.
        """
        secure = [address for address in addresses if address.secure]
        if secure:
            _require_certificate(secure[0], credentials.settings)
            with _add_note_on_error(_certificate_advice(credentials.settings)):
                credentials.context()  # fail early on invalid certificate files
        listener = await listen(self._world, addresses[0])
        if is_private and not all(map(credentials.settings.requires_certificate, addresses)):
            try:
                listener = self._world.admit_only_own_user(listener)
            except OSError:
                listener.close()
                raise
        if not secure:
            return listener
        has_plaintext_url = len(secure) < len(addresses)
        return TlsListener(self._world, listener, credentials, allow_plaintext=has_plaintext_url)

    def close(self) -> None:
        for listener in (*self.client, *self.peer, *self.metrics, *self.http):
            listener.close()


def _group_by_port(urls: Sequence[str]) -> list[list[Address]]:
    """Parse URLs, and group those that share a listener."""
    groups: dict[tuple[str, int], list[Address]] = {}
    for url in urls:
        address = read_url(url)
        groups.setdefault(address.bind_address, []).append(address)
    return list(groups.values())


def _require_certificate(address: Address, settings: TlsSettings) -> None:
    if settings.empty:
        location = address.path or address.authority
        raise TlsError(f"cannot listen on TLS for {location}: KeyFile and CertFile are not presented")


@contextmanager
def _add_note_on_error(advice: str) -> Iterator[None]:
    """Add ``advice`` as a note to any ``OSError`` or ``TlsError`` raised in the block."""
    try:
        yield
    except (OSError, TlsError) as problem:
        problem.add_note(advice)
        raise


def _certificate_advice(settings: TlsSettings) -> str:
    files = (settings.cert_file, settings.key_file, settings.trusted_ca_file)
    return (
        f"Check {', '.join(filter(None, files))}: the certificate, key and CA must be matching PEM files, "
        "such as those from tercet certs."
    )
