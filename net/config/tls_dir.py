"""Derive etcd's TLS flags from ``--tls-dir``, and reject the settings that would weaken them."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import Final

from ..common.address import read_url
from ..tls.directory import member_flags
from .goflags.parser import FlagError, Value
from .member_config import MemberConfig

_SETTING: Final = "--tls-dir (tls= in Python)"


def expand_tls_dir(given: Mapping[str, Value]) -> dict[str, Value]:
    """Return the flags with those that ``--tls-dir`` implies. Raises ``FlagError`` if one contradicts it."""
    flags = dict(given)
    for flag, value in member_flags(str(given["tls-dir"]), str(given.get("name", "default"))).items():
        if flags.setdefault(flag, value) != value:
            raise FlagError(f"{_SETTING} replaces --{flag}: omit one of them")
    if not given.get("peers"):
        for flag in ("listen-peer-urls", "initial-advertise-peer-urls"):
            flags.setdefault(flag, ("https://localhost:2380",))
        if not given.get("listen-client-urls"):
            for flag in ("listen-client-urls", "advertise-client-urls"):
                flags[flag] = given.get(flag) or ("https://localhost:2379",)
    return flags


def check_encrypted(config: MemberConfig) -> None:
    """Raise ``FlagError`` if a URL for clients or peers would bypass TLS. That for metrics may."""
    listening = (*config.listen_peer_urls, *config.listen_client_urls, *config.listen_client_http_urls)
    for url in chain(listening, config.advertised_urls, *config.initial_cluster.values()):
        if not read_url(url).secure:
            raise FlagError(f"{url} is not encrypted: with {_SETTING}, use https://")
