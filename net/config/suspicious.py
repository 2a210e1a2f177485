"""Warn about values that probably do not mean what their writer intended.

etcd accepts each of them, so they keep etcd's meaning and are not rejected.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Final

from ..common.address import read_url
from ..telemetry.log_rotation import Rotation
from .flag_table import FLAGS, PASSWORD_FLAGS, Kind
from .goflags.go_format import quoted
from .goflags.parser import Value
from .member_config import MemberConfig

#: Signs that a text was not meant literally, each with the end of its warning.
_ODDITIES: Final = {
    re.compile(r"^\s|\s$|[\x00-\x1f\x7f\ufeff]"): "with its white space or control characters",
    re.compile(r"""^(["']).*\1$"""): "with its quotes",
    re.compile(r"^~/|\$[{(]\w"): "without expanding ~ or variables",
    re.compile(r"^--[a-z]"): "although it looks like the next flag",
    re.compile(r"^(true|false)$", re.IGNORECASE): "although it looks like a boolean",
}
_UNCHECKED: Final = (*PASSWORD_FLAGS, "log-rotation-config-json")
#: The forms in which requests carry an origin and a host.
_ORIGIN: Final = re.compile(r"\*|null|[a-z][a-z0-9+.-]*://[^\s/*A-Z]+")
_HOST: Final = re.compile(r"\*|[\w.-]+|[0-9a-fA-F.]*:[0-9a-fA-F.]*:[\w:.%]*")
_BCRYPT_COSTS: Final = range(4, 32)


def suspicious_values(given: Mapping[str, Value], config: MemberConfig) -> Iterator[str]:
    """Yield warnings about the explicit settings ``given``, from which ``config`` was built."""
    yield from _literal_texts(given)
    yield from _ineffective_values(given, config)
    if len(config.initial_cluster) > 1:
        yield from _unreachable_members(config)


def _literal_texts(given: Mapping[str, Value]) -> Iterator[str]:
    for name, value in given.items():
        if name in _UNCHECKED or FLAGS[name].kind not in (Kind.TEXT, Kind.PATH, Kind.LIST):
            continue
        for text in value if isinstance(value, tuple) else (str(value),):
            for pattern, oddity in _ODDITIES.items():
                if pattern.search(text):
                    yield f"--{name} takes {quoted(text)} literally, {oddity}"


def _ineffective_values(given: Mapping[str, Value], config: MemberConfig) -> Iterator[str]:
    """Yield a warning for each value that is replaced by a default, or that can never apply."""
    if config.metrics not in ("", "basic", "extensive"):
        yield f"--metrics {quoted(config.metrics)} means basic: write basic or extensive"
    if config.bcrypt_cost not in _BCRYPT_COSTS:
        yield f"--bcrypt-cost {config.bcrypt_cost} selects the default: write a number from 4 to 31"
    for origin in config.cors:
        if not _ORIGIN.fullmatch(origin):
            yield f"--cors {quoted(origin)} matches no origin: write scheme://host[:port] in lower case"
    for host in config.host_whitelist:
        if not _HOST.fullmatch(host):
            yield f"--host-whitelist {quoted(host)} matches no host: write each without a scheme or a port"
    retention = str(given.get("auto-compaction-retention", ""))
    if config.auto_compaction_retention < 0:
        yield f"--auto-compaction-retention {retention} is negative, and disables the periodic compaction"
    elif config.auto_compaction_mode == "revision" and retention[-1:].isalpha():
        yield (
            f"--auto-compaction-retention {retention} means {config.auto_compaction_retention:.0f} revisions:"
            " write a number, or use --auto-compaction-mode periodic"
        )
    if given.get("discovery-password") and config.discovery_login is None:
        yield "--discovery-password has no effect without --discovery-user"
    if rotation := str(given.get("log-rotation-config-json", "")):
        if config.log_rotation is None and not config.audit_log:
            yield "--log-rotation-config-json has no effect without --enable-log-rotation or --audit-log"
            return
        for key in json.loads(rotation):
            if key.lower() not in Rotation.__struct_fields__:
                known = ", ".join(Rotation.__struct_fields__)
                yield f"--log-rotation-config-json ignores {quoted(key)}: its keys are {known}"


def _unreachable_members(config: MemberConfig) -> Iterator[str]:
    """Yield a warning for each member whose peer URLs work only on its own host."""
    flag = "--peers" if config.peers else "--initial-cluster"
    addresses = {name: list(map(read_url, urls)) for name, urls in config.initial_cluster.items()}
    remote_names = [name for name, own in addresses.items() if any(not url.is_local for url in own)]
    for name, own in addresses.items():
        listed = f"{flag} has {name} at {','.join(config.initial_cluster[name])}"
        if not any(address.is_dialable for address in own):
            yield f"{listed}, which other hosts cannot dial: write the address at which they reach {name}"
        elif remote_names and name not in remote_names:
            yield (
                f"{listed}, a loopback address. Unless {remote_names[0]} runs on the same host, it cannot "
                f"reach {name} there: write the address at which the other hosts reach {name}"
            )
