"""A ``socket.socket`` replacement for servers that bind and listen before passing the socket to Trio.

hypercorn and anyio do this. Blocking methods are omitted, because only Trio may wait in a simulation.
"""

from __future__ import annotations

import socket
from typing import Any

import trio

from ..world.sockets import SimSocket

__all__ = ["PlainSocket", "from_plain_socket", "new_socket"]


class PlainSocket:
    """A simulated socket that has not been passed to Trio yet."""

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        if fileno is not None:
            raise OSError("real file descriptors are not available in a simulation")
        known = socket.AF_INET if family == -1 else family, socket.SOCK_STREAM if type == -1 else type
        made = trio.socket.socket(*known, max(proto, 0))
        assert isinstance(made, SimSocket)
        self.simulated = made
        self.family, self.type, self.proto = made.family, made.type, made.proto

    def __enter__(self) -> PlainSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def bind(self, address: Any) -> None:
        self.simulated.bind_now(address)

    def listen(self, backlog: int = 128) -> None:
        self.simulated.listen(backlog)

    def setsockopt(self, *options: Any) -> None:
        self.simulated.setsockopt(*options)

    def getsockopt(self, level: int, option: int, buffersize: int = 0) -> Any:
        return self.simulated.getsockopt(level, option, buffersize)

    def getsockname(self) -> tuple[str, int]:
        return self.simulated.getsockname()

    def fileno(self) -> int:
        return self.simulated.fileno()

    def setblocking(self, flag: bool) -> None:
        """Do nothing: the socket never blocks."""

    def set_inheritable(self, inheritable: bool) -> None:
        """Do nothing: there are no child processes."""

    def close(self) -> None:
        self.simulated.close()


def new_socket(_: type[socket.socket], *args: Any, **options: Any) -> PlainSocket:
    """Stand in for ``socket.socket.__new__``."""
    return PlainSocket(*args, **options)


def from_plain_socket(sock: PlainSocket) -> trio.socket.SocketType:
    """Stand in for ``trio.socket.from_stdlib_socket``."""
    return sock.simulated
