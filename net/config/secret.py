"""Derive a member's URLs and TLS settings from the cluster's secret."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from ..common.address import read_url
from ..tls.secret import Secret
from .goflags.parser import FlagError, Value
from .member_config import MemberConfig

#: The flags for certificates from other sources.
_REPLACED_FLAGS: Final = (
    "tls-dir", "auto-tls", "cert-file", "key-file", "trusted-ca-file", "client-cert-file", "client-key-file",
    "peer-auto-tls", "peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-file",
    "peer-client-key-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname",
)  # fmt: skip
_PLAINTEXT_SCHEME: Final = re.compile(r"^(http|unix):")
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


def reject_certificates(given: Mapping[str, Value]) -> None:
    """Raise ``FlagError`` if a member with a secret also has flags for certificates."""
    for flag in _REPLACED_FLAGS:
        if given.get(flag):
            setting = "--tls-dir (tls= in Python)" if flag == "tls-dir" else f"--{flag}"
            raise FlagError(
                f"this member has both a secret and {setting}. Omit the certificates to use the secret. "
                "Or unset TERCET_SECRET and TERCET_SECRET_FILE (secret=False in Python) to use them"
            )


def with_secret(config: MemberConfig, secret: Secret) -> MemberConfig:
    """Return the configuration with TLS on the client and peer ports. The metrics ports keep their scheme.

    The peer URLs of etcd's flags stay as they were typed, because member IDs are derived from them, and
    ``member add`` has stored them. A dialer with a secret ignores their scheme.
    """
    listening = (*config.listen_client_urls, *config.listen_client_http_urls)
    hosts = [read_url(url).server_name for url in (*config.advertised_urls, *listening)]
    # A certificate cannot hold other names. Only clients with an exported certificate would verify them.
    valid_hosts = [host for host in (*hosts, *_LOCAL_HOSTS) if host.isascii()]
    client_tls, peer_tls = secret.member_tls(config.client_tls, config.peer_tls, valid_hosts)
    return replace(
        config,
        client_tls=client_tls,
        peer_tls=peer_tls,
        listen_peer_urls=_secure(config.listen_peer_urls),
        listen_client_urls=_secure(config.listen_client_urls),
        listen_client_http_urls=_secure(config.listen_client_http_urls),
        advertise_client_urls=_secure(config.advertise_client_urls),
    )


def _secure(urls: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(_PLAINTEXT_SCHEME.sub(r"\1s:", url) for url in urls))
