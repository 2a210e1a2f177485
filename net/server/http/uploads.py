"""Connects the reading of HTTP bodies and WebSocket messages to ``net.common.request_memory``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import trio

from tercet.net.common.request_memory import RequestAccount, Upload

from ..loopback_call import metadata_of

#: A larger body is not served inline. The bytes of a body or a message beyond this are charged.
SMALL_BODY_BYTES: Final = 64 << 10


class Uploads:
    """The requests of one connection, which arrive one at a time.

    The reader pays for each read before it makes the next one, so TCP holds back a client that must wait.
    """

    __slots__ = ("_account", "_granted", "_upload")

    def __init__(self, account: RequestAccount) -> None:
        self._account = account
        # The current request, once it is large.
        self._upload: Upload | None = None
        # Where the reader waits.
        self._granted = trio.lowlevel.ParkingLot()

    async def charge(self, received: int, headers: Mapping[str, str]) -> None:
        """Wait until the current request may hold ``received`` bytes. A checkpoint only if it has to wait.

        Args:
            headers: By lowercase name. They may contain the caller's token.
        """
        if received <= SMALL_BODY_BYTES:
            return
        account = self._account
        if self._upload is None:
            # The bytes so far stand in for the size of the request. The account uses that only to limit the
            # concurrent uploads of a connection, and this connection has one at a time.
            self._upload = account.begin(
                received, SMALL_BODY_BYTES, metadata_of(headers), "", self._on_granted
            )
        upload = self._upload
        account.request(upload, received)
        while upload.wanted:  # until the account has granted the request
            await self._granted.park()
        account.receive(upload, received)

    def arrive(self) -> None:
        """Record that the current request is complete. It counts until ``release``."""
        if self._upload is not None:
            self._account.arrive(self._upload)

    def release(self) -> None:
        """End the current request, if there is one. No task may be waiting in ``charge``."""
        if self._upload is not None:
            self._account.release(self._upload)
            self._upload = None

    def _on_granted(self) -> None:
        self._granted.unpark()
