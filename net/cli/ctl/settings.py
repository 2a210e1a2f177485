"""The connection settings of a command."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from tercet.net.tls.settings import ClientTls

__all__ = ["Settings"]


class Settings(NamedTuple):
    """Connection settings. ``login`` is (name, password). Durations are in seconds; inf means never."""

    endpoints: tuple[str, ...]
    command_timeout: float
    tls: ClientTls | None
    login: tuple[str, str] | None
    dial_timeout: float = 2.0
    keepalive_time: float = 10.0
    keepalive_timeout: float = 6.0
