"""A listener that admits only this process's user and root. The kernel reports the client's user."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Final

from ..common.portable import credentials
from ..world import Listener, Probe
from .world import RealConnection, RealListener

_CHOICES: Final = (
    "To admit other users, give the nodes and those users one TERCET_SECRET from 'tercet secret', or require "
    "certificates with --tls-dir, or admit all with --trusted-network (trusted_network=True in Python)"
)
#: For a person with curl or a browser. Other clients see a protocol error.
_RESPONSE: Final = (
    "HTTP/1.1 403 Forbidden\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n"
    f"This node serves only the user who runs it, and root. {_CHOICES}.\n"
).encode()


def admit_only_own_user(probe: Probe, listener: Listener) -> Listener:
    """Implement ``World.admit_only_own_user``. Where the kernel cannot tell, the listener stays open."""
    assert isinstance(listener, RealListener)
    if listener.reports_users():
        return _OwnUserListener(probe, listener)
    probe.log(
        "warn", "every user of this host can use this port, because the system cannot identify them",
        address=listener.address, hint="run 'tercet secret', and set TERCET_SECRET",
    )  # fmt: skip
    return listener


class _OwnUserListener:
    """Implements ``Listener``."""

    def __init__(self, probe: Probe, listener: RealListener) -> None:
        self._probe = probe
        self._listener = listener

    @property
    def address(self) -> str:
        return self._listener.address

    async def accept(self) -> RealConnection:
        """Return the next connection of an admitted user, and close those before it."""
        while True:
            connection = await self._listener.accept()
            try:
                user = connection.user()
            except OSError as error:
                self._probe.log("warn", "rejected a connection whose user is unknown", error=str(error))
                user = None
            own_user, _, _ = credentials()
            if user in (0, own_user):
                return connection
            with closing(connection):
                # Without a user, the other end is usually closed already, as after a check of the port.
                if user is not None:
                    self._reject(connection, user)

    def _reject(self, connection: RealConnection, user: int) -> None:
        self._probe.log(
            "warn", "rejected a connection of another user", uid=user, address=self.address, hint=_CHOICES
        )
        with suppress(OSError):
            connection.try_send(_RESPONSE)

    def close(self) -> None:
        self._listener.close()
