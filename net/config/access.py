"""Decide whom a node admits, and when it founds. That is a member that is embedded or has ``peers``.

A node is local if its peers and its client and peer ports are all on loopback or on Unix sockets. Unless
its ports require certificates, as they do with a secret, or it has ``trusted_network``:

- a node that is not local does not start;
- a local node serves only its own user and root, and only requests for its own host names.

A node with ``peers`` that is not local founds a cluster only on request (``core.start``), unless
--initial-cluster-state is set.

Other members keep etcd's defaults, on which Kubernetes relies.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from ..common.address import read_url
from ..tls.settings import TlsError
from .member_config import MemberConfig

#: Browsers always send a Host header, so a request without one ("") cannot come from a web page.
_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1", "")


class UnauthenticatedAccess(TlsError):
    """Other hosts could control this node's cluster. The message names the choices."""


def guard_node(config: MemberConfig, given: Collection[str]) -> MemberConfig:
    """Return the configuration with a node's safeguards. Raises ``UnauthenticatedAccess``.

    Args:
        given: The names of the flags that were set explicitly, and therefore stay as they are.
    """
    if "reject-cross-origin" not in given:
        config = replace(config, reject_cross_origin=True)
    client_urls = (*config.listen_client_urls, *config.listen_client_http_urls)
    urls = (*config.listen_peer_urls, *client_urls)
    is_local = all(read_url(url).is_local for url in (*urls, *config.peers.values()))
    if config.peers and not is_local and "initial-cluster-state" not in given:
        config = replace(config, founds_only_on_request=True)
    open_urls = [
        *(url for url in config.listen_peer_urls if not config.peer_tls.requires_certificate(read_url(url))),
        *(url for url in client_urls if not config.client_tls.requires_certificate(read_url(url))),
    ]
    if config.trusted_network or not open_urls:
        return config
    if not is_local:
        all_urls = (*open_urls, *urls, *config.peers.values())
        remote_url = next(url for url in all_urls if not read_url(url).is_local)
        raise UnauthenticatedAccess(_describe_choices(config, remote_url, open_urls))
    if "host-whitelist" not in given:
        own_hosts = (read_url(url).server_name for url in (*urls, *config.advertised_urls))
        config = replace(config, host_whitelist=tuple(dict.fromkeys((*_LOOPBACK_HOSTS, *own_hosts))))
    return replace(config, serves_only_own_user=True)


def _describe_choices(config: MemberConfig, remote_url: str, open_urls: list[str]) -> str:
    return (
        f"{config.name} needs a secret, because {read_url(remote_url).authority} is not a loopback address. "
        f"Anyone who reaches {' or '.join(open_urls)} could read and change all data, even with "
        "authentication enabled. Choose one:\n"
        "  - Give every node and client the cluster's secret as TERCET_SECRET. If it has none yet, run "
        "'tercet secret' once.\n"
        "  - Require certificates on both ports, with --tls-dir (tls= in Python).\n"
        "  - If you trust every host and user that can reach these ports, pass --trusted-network "
        "(trusted_network=True in Python; 'trusted-network: true' in a configuration file)."
    )
