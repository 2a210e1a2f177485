"""The socket options that a program may set. All others are refused."""

from __future__ import annotations

import errno
import socket
import struct
from operator import index
from typing import Any, Final

from tercet.net.common.portable import unix_family

from ...engine.escape_guard import refuse
from ..kernel import os_error
from .keepalive import KeepaliveSettings
from .transports import Transport

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["get_option", "set_option"]

#: The defaults of Linux, by level. SO_BROADCAST, SO_LINGER, SO_SNDBUF and the options of keepalive have
#: an effect. The others are only stored.
_NAMED_DEFAULTS: Final[dict[int, dict[str, int | bytes]]] = {
    socket.SOL_SOCKET: {
        "SO_BROADCAST": 0, "SO_LINGER": bytes(8), "SO_SNDBUF": 16_384, "SO_RCVBUF": 131_072,
        "SO_REUSEADDR": 0, "SO_REUSEPORT": 0, "SO_KEEPALIVE": 0, "SO_PRIORITY": 0, "SO_OOBINLINE": 0,
        "SO_EXCLUSIVEADDRUSE": 0,
    },
    socket.IPPROTO_IP: {"IP_TOS": 0, "IP_TTL": 64, "IP_MULTICAST_TTL": 1, "IP_MULTICAST_LOOP": 1},
    socket.IPPROTO_TCP: {
        "TCP_NODELAY": 0, "TCP_CORK": 0, "TCP_QUICKACK": 1, "TCP_KEEPIDLE": 7200, "TCP_KEEPALIVE": 7200,
        "TCP_KEEPINTVL": 75, "TCP_KEEPCNT": 9, "TCP_USER_TIMEOUT": 0, "TCP_NOTSENT_LOWAT": 0,
        "TCP_FASTOPEN": 0, "TCP_DEFER_ACCEPT": 0, "TCP_SYNCNT": 6,
    },
}  # fmt: skip
_NAMES: Final = {
    (level, getattr(socket, name)): name
    for level, defaults in _NAMED_DEFAULTS.items()
    for name in defaults
    if hasattr(socket, name)
}
_SWITCHES: Final = frozenset({
    "SO_BROADCAST", "SO_REUSEADDR", "SO_REUSEPORT", "SO_KEEPALIVE", "SO_OOBINLINE", "TCP_NODELAY", "TCP_CORK",
})  # fmt: skip
_BUFFER_BYTES_MIN: Final = {"SO_SNDBUF": 4608, "SO_RCVBUF": 2304}
_BUFFER_BYTES_MAX: Final = 212_992  # net.core.wmem_max and rmem_max
#: The largest value of each option of keepalive. TCP_KEEPALIVE is the name of TCP_KEEPIDLE on macOS.
_KEEPALIVE_MAX: Final = {
    "TCP_KEEPIDLE": 32_767,
    "TCP_KEEPALIVE": 32_767,
    "TCP_KEEPINTVL": 32_767,
    "TCP_KEEPCNT": 127,
}


def _name(call: str, transport: Transport, level: int, option: int) -> str:
    """Return the name of an option. Raise if the socket has no such level, or the option is not simulated."""
    has_level = level == socket.SOL_SOCKET or (
        transport.path is None
        and (
            level == socket.IPPROTO_IP
            or (level == socket.IPPROTO_TCP and transport.type == socket.SOCK_STREAM)
        )
    )
    if not has_level:
        is_unsupported = transport.path is not None or call == "getsockopt"
        raise os_error(errno.EOPNOTSUPP if is_unsupported else errno.ENOPROTOOPT)
    if (level, option) not in _NAMES:
        refuse(f"socket.{call}({level}, {option})", "this option is not simulated")
    return _NAMES[level, option]


def set_option(transport: Transport, level: int, option: int, value: Any) -> None:
    """Perform ``setsockopt``. ``value`` is an integer or a buffer."""
    name = _name("setsockopt", transport, level, option)
    if hasattr(value, "__index__"):
        value = index(value)
    elif len(value := bytes(memoryview(value))) < 4:
        raise os_error(errno.EINVAL)
    elif name != "SO_LINGER":
        value = struct.unpack_from("i", value)[0]
    if name == "SO_LINGER" and isinstance(value, int):
        raise os_error(errno.EINVAL)
    if name in _SWITCHES:
        value = int(bool(value))
    elif name in _BUFFER_BYTES_MIN:
        value = max(2 * min(value, _BUFFER_BYTES_MAX), _BUFFER_BYTES_MIN[name])
    elif name in _KEEPALIVE_MAX and not 1 <= value <= _KEEPALIVE_MAX[name]:
        raise os_error(errno.EINVAL)
    transport.options[level, option] = value
    if name == "SO_KEEPALIVE" or name in _KEEPALIVE_MAX:
        transport.set_keepalive(_keepalive_settings(transport))


def _keepalive_settings(transport: Transport) -> KeepaliveSettings | None:
    """Return the settings that a socket's options give, or None if it sends no probes."""
    values: dict[str, Any] = dict(_NAMED_DEFAULTS[socket.IPPROTO_TCP])
    for key, value in transport.options.items():
        name = _NAMES[key]
        values["TCP_KEEPIDLE" if name == "TCP_KEEPALIVE" else name] = value
    if transport.path is not None or not values.get("SO_KEEPALIVE"):
        return None
    return KeepaliveSettings(values["TCP_KEEPIDLE"], values["TCP_KEEPINTVL"], values["TCP_KEEPCNT"])


def get_option(transport: Transport, level: int, option: int) -> int | bytes:
    """Perform ``getsockopt``."""
    if level == socket.SOL_SOCKET:
        is_stream = transport.type == socket.SOCK_STREAM
        if option == socket.SO_ERROR:
            return transport.take_error()
        if option == socket.SO_TYPE:
            return int(transport.type)
        if option == socket.SO_ACCEPTCONN:
            return int(transport.is_listening())
        if option == getattr(socket, "SO_DOMAIN", None):
            return int(socket.AF_INET if transport.path is None else unix_family())
        if option == getattr(socket, "SO_PROTOCOL", None):
            return (
                0 if transport.path is not None else socket.IPPROTO_TCP if is_stream else socket.IPPROTO_UDP
            )
    name = _name("getsockopt", transport, level, option)
    value: int | bytes = transport.options.get((level, option), _NAMED_DEFAULTS[level][name])
    return value
