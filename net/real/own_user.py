"""A listener that admits only this process's user and root. The kernel reports the client's user."""

from __future__ import annotations

import socket
from contextlib import closing, suppress
from typing import Final

from ..common.portable import credentials, find_overflow_user
from ..world import Listener, Probe
from .world import RealConnection, RealListener

_CHOICES: Final = (
    "To admit other users, give the nodes and those users one TERCET_SECRET from 'tercet secret', or require "
    "certificates with --tls-dir, or admit all with --trusted-network (trusted_network=True in Python)"
)
_UNKNOWN_USER: Final = "rejected a connection whose user is unknown"
_RULE: Final = "This node serves only the user who runs it, and root"


def admit_only_own_user(probe: Probe, listener: Listener) -> Listener:
    """Implement ``World.admit_only_own_user``. Where the kernel cannot tell, the listener stays open.

    Raises:
        OSError: The kernel would report strangers as an admitted user, or resources are short.
    """
    assert isinstance(listener, RealListener)
    if listener.reports_users():
        overflow_user = find_overflow_user()
        if _is_admitted(overflow_user):
            raise OSError(
                "this node cannot tell its own user from others, because its user namespace reports every "
                f"user from outside as {overflow_user}. Run the node as another user. {_CHOICES}"
            )
        return _OwnUserListener(probe, listener, overflow_user)
    probe.log(
        "warn", "every user of this host can use this port, because the system cannot identify them",
        address=listener.address, hint="run 'tercet secret', and set TERCET_SECRET",
    )  # fmt: skip
    return listener


def _is_admitted(user: int | None) -> bool:
    own_user, _, _ = credentials()
    return user in (0, own_user)


def _is_port_check(connection: RealConnection) -> bool:
    """Return whether the other end has closed the connection without sending anything."""
    try:
        return not connection._socket.recv(1, socket.MSG_PEEK)
    except OSError as problem:
        return not isinstance(problem, BlockingIOError)


def _respond(connection: RealConnection, status: str, text: str) -> None:
    """Send a response for a person with curl or a browser. Other clients see a protocol error."""
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close"
    with suppress(OSError):
        connection.try_send(f"{head}\r\n\r\n{text}.\n".encode())


class _OwnUserListener:
    """Implements ``Listener``."""

    def __init__(self, probe: Probe, listener: RealListener, overflow_user: int | None) -> None:
        self._probe = probe
        self._listener = listener
        self._overflow_user = overflow_user

    @property
    def address(self) -> str:
        return self._listener.address

    async def accept(self) -> RealConnection:
        """Return the next connection of an admitted user, and reject those before it."""
        while True:
            connection = await self._listener.accept()
            try:
                user = connection.user()
            except OSError as error:
                with closing(connection):
                    self._warn(_UNKNOWN_USER, error=str(error))
                    _respond(connection, "503 Service Unavailable", f"Cannot identify your user: {error}")
                continue
            # The program may have switched to the overflow user since the start, to drop its privileges.
            if user != self._overflow_user and _is_admitted(user):
                return connection
            with closing(connection):
                self._reject(connection, user)

    def _reject(self, connection: RealConnection, user: int | None) -> None:
        if user is not None:
            self._warn("rejected a connection of another user", uid=user, hint=_CHOICES)
            _respond(connection, "403 Forbidden", f"{_RULE}. {_CHOICES}")
        elif not _is_port_check(connection):
            # A script has sent a request without waiting for the response, or NAT has changed the address.
            cause = "the client has closed its socket, or its address has been translated"
            self._warn(_UNKNOWN_USER, error=cause, hint=_CHOICES)
            _respond(connection, "403 Forbidden", f"{_RULE}, and cannot identify your user. {_CHOICES}")

    def _warn(self, message: str, **fields: object) -> None:
        self._probe.log("warn", message, **fields, address=self.address)

    def close(self) -> None:
        self._listener.close()
