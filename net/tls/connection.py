"""TLS over a ``Connection``, using OpenSSL with memory BIOs.

``try_send`` must report immediately how many bytes were sent, but encryption cannot be undone. If the kernel
accepts only part of a record, its plaintext is not counted as sent. The caller must pass those bytes again;
``_encrypted_ahead`` holds their count so that they are not encrypted twice.

Errors caused by the peer raise ``OSError`` (``ssl.SSLError`` is a subclass), as on a plain connection.
"""

from __future__ import annotations

import contextlib
import errno
import math
import ssl
import sys
from collections.abc import Callable
from typing import Any, Final

import trio

from ..common.work_budget import WorkBudget
from ..world import Connection, DetachedConnection, detached
from .host_names import prepare_dial, verify_host
from .verify import CertificateRejected

RECEIVE_BYTES: Final = 256 * 1024
RECORD_BYTES: Final = 16 * 1024  # the most plaintext in one record, and so in one read from OpenSSL
REPLY_BYTES_MAX: Final = 1 << 20  # limit on unsent TLS-level replies, such as key updates
CHUNK_BYTES: Final = 64 * 1024  # encrypted and passed to the kernel per step
BAD_CERTIFICATE_ALERT: Final = bytes.fromhex("15 0303 0002 02 2a")  # a record: alert, fatal, number 42


class TlsConnection:
    """One end of a TLS connection (see ``net.world.Connection``). Call ``handshake`` first.

    Args:
        transport: the underlying connection; this object takes ownership.
        context: a server or client context, matching ``server_side``.
        server_side: True for an accepted connection.
        server_name: the dialed host, for SNI and certificate verification.
        early: bytes already received from the transport.
        explain: Returns the error to raise for a TLS error of a read, such as the peer's alert.
    """

    def __init__(
        self,
        transport: Connection,
        context: ssl.SSLContext,
        *,
        server_side: bool = False,
        server_name: str | None = None,
        early: bytes = b"",
        explain: Callable[[OSError], OSError] = lambda problem: problem,
    ) -> None:
        """Connect OpenSSL to two memory buffers. Nothing is sent before ``handshake``."""
        self._transport = transport
        self._explain = explain
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        if early:
            self._incoming.write(early)
        self._dialed_host = server_name or ""
        sni_name = None if server_name is None else prepare_dial(context, server_name)
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=sni_name
        )
        self._unsent = b""  # ciphertext that the kernel has not accepted yet
        self._encrypted_ahead = 0  # plaintext bytes already encrypted but not yet reported as sent
        self._unread = b""  # plaintext that ``close_sending`` has taken from OpenSSL
        self._sending = False
        self._established = False
        self._closed = False
        #: The common name of the peer's verified certificate; "" without one.
        self.client_common_name = ""

    @property
    def remote(self) -> str:
        return self._transport.remote

    @property
    def version(self) -> str:
        """``TLSv1.2`` or ``TLSv1.3``; "" before the handshake."""
        return self._tls.version() or ""

    @property
    def server_name(self) -> str:
        """The SNI name from the client; "" if none has been received."""
        return str(getattr(self._tls, "requested_name", ""))

    def certificate(self) -> dict[str, Any]:
        """Return the peer's verified certificate in the format of ``ssl``; empty without one."""
        return self._tls.getpeercert() or {}

    def raw_certificates(self) -> list[bytes]:
        """Return the peer's certificate chain as DER, leaf first."""
        if sys.version_info >= (3, 13):
            chain = self._tls.get_unverified_chain()
        else:  # earlier versions have the method only on the private object
            objects = self._tls._sslobj.get_unverified_chain() or ()  # type: ignore[attr-defined]
            chain = [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in objects]
        leaf = self._tls.getpeercert(binary_form=True)  # a resumed session may have no chain
        return [leaf, *chain[1:]] if leaf else []

    def chain_expiry(self) -> float:
        """Return when the first certificate of the peer's chain expires, in Unix seconds. The CA counts too.

        It is infinite if this handshake has verified no chain, as in a resumed session.
        """
        # Only the private object has this method before Python 3.13, and only it decodes the certificates.
        chain = self._tls._sslobj.get_verified_chain() or ()  # type: ignore[attr-defined]
        dates = (certificate.get_info()["notAfter"] for certificate in chain)
        return min(map(ssl.cert_time_to_seconds, dates), default=math.inf)

    async def handshake(
        self, accept: Callable[[TlsConnection], None] | None = None, budget: WorkBudget | None = None
    ) -> None:
        """Perform the TLS handshake. Raises ``OSError``, after which the caller closes the connection.

        Args:
            accept: an additional client-side check of the server's certificate. If it raises
                ``CertificateRejected``, the server receives an alert.
            budget: pays for the public-key operations of a server, so that many clients cannot stall it.
        """
        while True:
            try:
                if budget is None:
                    self._tls.do_handshake()
                else:
                    await budget.call(self._tls.do_handshake)
                break
            except ssl.SSLWantReadError:
                await self._send_pending()
                self._feed(await self._transport.receive(RECEIVE_BYTES))
            except ssl.SSLError:
                with contextlib.suppress(OSError):
                    await self._send_pending()  # send the alert
                raise
        self.client_common_name = _common_name(self.certificate())
        try:
            if not self._tls.server_side:
                verify_host(self._tls, self._dialed_host)
            if accept is not None:
                accept(self)
        except (ssl.SSLCertVerificationError, CertificateRejected):
            await self._send_alert()
            raise
        await self._send_pending()
        self._established = True

    async def _send_alert(self) -> None:
        """Send a bad_certificate alert instead of the last handshake flight.

        Only TLS 1.3 lets the client verify before that flight and lets the server (with OpenSSL) read a
        plaintext alert there. With TLS 1.2 the server only sees the connection close.
        """
        if self.version == "TLSv1.3":
            with contextlib.suppress(OSError):
                await self._transport.send_all(BAD_CERTIFICATE_ALERT)

    # Sending.

    def try_send(self, data: bytes | memoryview) -> int:
        """Send without waiting, and return the number of bytes sent. The caller must pass the rest again."""
        self._check_open()
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this connection")
        if not self._try_send_pending():
            return 0
        view = memoryview(data)
        sent_bytes = self._skip_encrypted(len(view))
        while sent_bytes < len(view):
            encrypted_bytes = self._tls.write(view[sent_bytes : sent_bytes + CHUNK_BYTES])
            if not self._try_send_pending():
                # These bytes are encrypted, but not completely sent. They count when the caller passes them
                # again.
                self._encrypted_ahead = encrypted_bytes
                break
            sent_bytes += encrypted_bytes
        return sent_bytes

    async def send_all(self, data: bytes | memoryview) -> None:
        """Encrypt and send all of ``data``, except for bytes that ``try_send`` has encrypted already."""
        self._check_open()
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this connection")
        await trio.lowlevel.checkpoint()
        view = memoryview(data)
        sent_bytes = self._skip_encrypted(len(view))
        self._sending = True
        try:
            await self._send_pending()
            while sent_bytes < len(view):
                sent_bytes += self._tls.write(view[sent_bytes : sent_bytes + CHUNK_BYTES])
                await self._send_pending()
        finally:
            self._sending = False

    def _skip_encrypted(self, size: int) -> int:
        """Return how many of the next ``size`` bytes ``try_send`` has encrypted, but not reported as sent."""
        skipped = min(size, self._encrypted_ahead)
        self._encrypted_ahead -= skipped
        return skipped

    def _try_send_pending(self) -> bool:
        """Pass pending ciphertext to the kernel without blocking; return whether it accepted everything."""
        if self._outgoing.pending:
            self._unsent += self._outgoing.read()
        if self._unsent:
            sent_bytes = self._transport.try_send(self._unsent)
            self._unsent = self._unsent[sent_bytes:]
        return not self._unsent

    async def _send_pending(self) -> None:
        """Send all pending ciphertext, blocking as needed."""
        while self._unsent or self._outgoing.pending:
            data = self._unsent + self._outgoing.read()
            self._unsent = b""
            await self._transport.send_all(data)

    # Receiving.

    async def receive(self, max_bytes: int) -> bytes:
        """Return up to ``max_bytes`` of plaintext, or b"" after the peer's close_notify."""
        self._check_open()
        await trio.lowlevel.checkpoint_if_cancelled()
        data = self._decrypt(max_bytes)
        # The data was already buffered. Yield to other tasks, but a cancellation would now lose the data.
        if data is not None:
            await trio.lowlevel.cancel_shielded_checkpoint()
        while data is None:
            self._feed(await self._transport.receive(RECEIVE_BYTES))
            data = self._decrypt(max_bytes)
        return data

    async def receive_each(self, on_data: Callable[[bytes], bool], *, urgent: bool = False) -> None:
        def on_ciphertext(data: bytes) -> bool:
            self._feed(data)
            return self._deliver(on_data)

        await trio.lowlevel.checkpoint()
        if self._deliver(on_data):
            await self._transport.receive_each(on_ciphertext, urgent=urgent)

    def detach(self) -> _DetachedTls | None:
        """See ``net.world.detached``."""
        transport = detached(self._transport)
        return None if transport is None else _DetachedTls(self, transport)

    def _deliver(self, on_data: Callable[[bytes], bool]) -> bool:
        """Pass all complete records to ``on_data``. Return False at EOF, or if it returns False.

        At EOF, ``on_data`` receives b"". True means that the caller must feed more ciphertext.
        """
        while True:
            self._check_open()
            try:
                data = self._decrypt(RECEIVE_BYTES)
            except OSError as problem:
                raise trio.BrokenResourceError(str(problem)) from problem
            if data is None:
                return True
            wants_more = on_data(data)
            if not wants_more or not data:
                return False

    def _decrypt(self, max_bytes: int) -> bytes | None:
        """Like ``_read_plaintext``, but if it needs more input, send any TLS-level reply and return None."""
        if self._unread:
            data = self._unread[:max_bytes]
            self._unread = self._unread[max_bytes:]
            return data
        try:
            return self._read_plaintext(max_bytes)
        except ssl.SSLWantReadError:
            if self._outgoing.pending and not self._sending:
                self._try_send_pending()
                if len(self._unsent) > REPLY_BYTES_MAX:
                    raise ConnectionResetError(
                        errno.ECONNRESET, "the peer does not read TLS replies"
                    ) from None
            return None

    def _read_plaintext(self, max_bytes: int) -> bytes:
        """Decrypt the records received so far; return b"" after the peer's close_notify.

        Raise ``ssl.SSLWantReadError`` if no record is complete, and ``ConnectionResetError`` if the stream
        has ended without close_notify. If there is plaintext, return it first, and leave either error to the
        next call.
        """
        parts: list[bytes] = []
        size = 0
        while size < max_bytes:
            try:
                part = self._tls.read(min(max_bytes - size, RECORD_BYTES))
            except ssl.SSLZeroReturnError:  # close_notify
                break
            except ssl.SSLWantReadError:  # the next record is incomplete
                if not parts:
                    raise
                break
            except ssl.SSLError as problem:
                if not is_unexpected_eof(problem):
                    raise self._explain(problem) from None
                if parts:
                    break
                raise ConnectionResetError(
                    errno.ECONNRESET, "connection closed without close_notify"
                ) from None
            if not part:
                break
            parts.append(part)
            size += len(part)
            # No input is left, so another read would only raise an exception.
            if not self._incoming.pending and not self._tls.pending():
                break
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _feed(self, data: bytes) -> None:
        """Pass received ciphertext to OpenSSL; b"" is the end of the stream."""
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    # Closing.

    def close_sending(self) -> None:
        self._check_open()
        # OpenSSL's shutdown also reads, and fails the connection if it finds data.
        with contextlib.suppress(OSError):
            self._unread += self._read_plaintext(sys.maxsize)
        self._send_close_notify()
        self._transport.close_sending()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            if self._established and not self._sending:
                with contextlib.suppress(OSError, trio.ClosedResourceError, trio.BusyResourceError):
                    self._send_close_notify()
            self._transport.close()

    def _send_close_notify(self) -> None:
        """Send close_notify, which distinguishes a clean close from truncation."""
        with contextlib.suppress(ssl.SSLError):  # do not wait for the peer's close_notify
            self._tls.unwrap()
        if not self._sending:
            self._try_send_pending()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this connection was already closed")


class _DetachedTls:
    """The ``DetachedConnection`` of a ``TlsConnection``."""

    def __init__(self, tls: TlsConnection, transport: DetachedConnection) -> None:
        self.descriptor = transport.descriptor
        self.try_send = tls.try_send
        self.close = tls.close
        self._tls = tls
        self._transport = transport

    def receive_ready(self, on_data: Callable[[bytes], bool]) -> bool:
        self._transport.receive_ready(self._feed)
        return self._tls._deliver(on_data)

    def _feed(self, data: bytes) -> bool:
        self._tls._feed(data)
        return True


def _common_name(certificate: dict[str, Any]) -> str:
    """Return the common name of a certificate's subject, or "". As in Go, the last of several counts."""
    names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    return names[-1] if names else ""


def is_unexpected_eof(problem: ssl.SSLError) -> bool:
    """Return whether close_notify was missing. Python 3.11.2 (Debian 12) signals this only in ``reason``."""
    return isinstance(problem, ssl.SSLEOFError) or problem.reason == "UNEXPECTED_EOF_WHILE_READING"


def client_common_name(connection: Connection) -> str:
    """Return the common name of the client's verified certificate; "" without one.

    On an accepted connection, the name is available after the first receive.
    """
    return str(getattr(connection, "client_common_name", ""))
