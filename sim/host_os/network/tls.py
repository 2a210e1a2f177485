"""TLS on simulated sockets, with the real OpenSSL.

OpenSSL never gets a descriptor. It works on memory buffers, and ``BlockingSession`` moves their bytes to and
from the simulated socket. ``ssl.SSLSocket`` itself runs unmodified on top of that.

OpenSSL reads the real clock, which is years ahead of a host's. So ``Session`` checks the dates instead, and
accepts a certificate that is valid on either clock: a fixture creates it at one, and a program at the other.

A ``transport`` is the kernel's side of a socket, whose methods never block. In the body of ``harness()``,
calls reach the real clock and disk. ``real_path_of`` and ``find_real_node`` return None for a path that is
not on the real disk.

Source: CPython's ``Modules/_ssl.c``. ``tests/contract/test_blocking_tls.py`` compares the two.
"""

from __future__ import annotations

import _ssl
import os
import re
import ssl
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final, NamedTuple

from tercet.net.common.portable import private_file

from ...engine.escape_guard import harness
from ..fs.paths import find_real_node, real_path_of
from ..kernel import block, current_process, machine_of
from .sockets import Socket
from .transports import Transport

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "BlockingSession", "Session", "load_cert_chain", "load_dh_params", "load_verify_locations",
    "set_default_verify_paths",
]  # fmt: skip


class _VerifyError(NamedTuple):
    """OpenSSL's code and message for a certificate that it rejects."""

    code: int
    message: str


#: The base class of ``ssl.SSLContext``. Its methods stay real, because a run replaces only the subclass's.
_Context: Final[Any] = _ssl._SSLContext
_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME
_NOT_YET_VALID: Final = _VerifyError(9, "certificate is not yet valid")
_EXPIRED: Final = _VerifyError(10, "certificate has expired")
_HEADER_BYTES: Final = 5  # of a record: its type, version and length (RFC 8446, section 5.1)
_HASHED_NAME: Final = re.compile(r"[0-9a-f]{8}\.r?\d+")  # the files that OpenSSL uses in a ``capath``


class Session:
    """Stands in for the result of ``SSLContext._wrap_bio``, and checks the dates of the peer's chain."""

    def __init__(self, context: ssl.SSLContext, *args: Any, **options: Any) -> None:
        """Create OpenSSL's session. The other arguments are those of ``SSLContext._wrap_bio``."""
        # OpenSSL would check the certificates' dates on the real clock. A new session copies the flags of its
        # context, so turn the check off in the context just while the session is created. The property
        # ``context.verify_flags`` converts the flags to an enum. ``raw_flags`` is the descriptor of the C
        # base class, which reads and writes them as a plain integer.
        raw_flags = _Context.verify_flags
        original_flags = raw_flags.__get__(context)
        raw_flags.__set__(context, original_flags | _NO_CHECK_TIME)
        try:
            openssl = _Context._wrap_bio(context, *args, **options)
        finally:
            raw_flags.__set__(context, original_flags)
        self._openssl = openssl  # has all other methods and attributes
        self._clock = machine_of(current_process()).clock  # of the host that verifies
        self._has_shaken_hands = False  # the handshake is complete, and its chain was accepted
        verifies_peer = context.verify_mode != ssl.CERT_NONE
        ignores_dates = original_flags & _NO_CHECK_TIME  # the program itself has turned the check off
        #: The dates of the peer's certificates have yet to be checked. A client can still send its
        #: certificate after the handshake.
        self._must_check_dates = verifies_peer and not ignores_dates

    def __getattr__(self, name: str) -> Any:
        return getattr(self._openssl, name)

    def __setattr__(self, name: str, value: object) -> None:
        """Store private attributes in this object, and forward the others to OpenSSL's object."""
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._openssl, name, value)

    def do_handshake(self) -> None:
        self._openssl.do_handshake()
        self._check_dates()
        self._has_shaken_hands = True

    def read(self, *args: Any) -> Any:
        """Decrypt data, after the handshake if necessary. A client's certificate can arrive with the data."""
        if not self._has_shaken_hands:
            self.do_handshake()
        result = self._openssl.read(*args)
        self._check_dates()
        return result

    def write(self, data: Any) -> Any:
        if not self._has_shaken_hands:
            self.do_handshake()
        return self._openssl.write(data)

    def _check_dates(self) -> None:
        """Raise ``SSLCertVerificationError`` if one of the peer's certificates is expired or not yet valid.

        A certificate is accepted if it is valid either at the host's simulated time or at the real time. A
        program creates its certificates at the former, and a test's fixture at the latter.
        """
        if not self._must_check_dates:
            return
        chain = self._openssl.get_verified_chain()
        # The peer has sent no certificate so far. ``read`` calls this again.
        if not chain:
            return
        host_time = self._clock.wall_ns() / 1e9
        with harness():
            real_time = time.time()
        for certificate in chain:
            fields = certificate.get_info()
            begin = ssl.cert_time_to_seconds(fields["notBefore"])
            end = ssl.cert_time_to_seconds(fields["notAfter"])
            is_valid = begin <= host_time <= end or begin <= real_time <= end
            if not is_valid:
                # The two clocks can disagree about the reason. Use the real one, as OpenSSL itself would.
                reason = _EXPIRED if end < real_time else _NOT_YET_VALID
                raise _verification_error(reason.code, reason.message)
        self._must_check_dates = False


def _verification_error(code: int, message: str) -> ssl.SSLCertVerificationError:
    """Return the exception that CPython raises when OpenSSL rejects a certificate with this code."""
    text = f"[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: {message}"
    error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, text)
    error.library = "SSL"
    error.reason = "CERTIFICATE_VERIFY_FAILED"
    error.verify_code = code
    error.verify_message = message
    return error


class BlockingSession:
    """Stands in for the result of ``SSLContext._wrap_socket``.

    As in CPython, the socket's timeout limits each whole operation, and a non-blocking socket raises
    ``SSLWantReadError`` or ``SSLWantWriteError``. One thread may read while another one writes.
    """

    def __init__(self, context: ssl.SSLContext, sock: Socket, *args: Any, **options: Any) -> None:
        self._socket = weakref.ref(sock)  # which owns this object
        self._incoming = ssl.MemoryBIO()  # received bytes that OpenSSL has not consumed
        self._outgoing = ssl.MemoryBIO()  # bytes that OpenSSL has just produced
        self._session = Session(context, self._incoming, self._outgoing, *args, **options)
        self._unsent = bytearray()  # produced bytes that the socket has not accepted yet
        self._header = b""  # the received part of the next record's header
        self._missing_body_bytes = 0  # the bytes that the current record's body still lacks
        self._unfinished_write: int | None = None  # the size of a write that the caller has to repeat

    def __getattr__(self, name: str) -> Any:
        return getattr(self._session, name)

    def __setattr__(self, name: str, value: object) -> None:
        """Store private attributes in this object, and forward the others to the ``Session``."""
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._session, name, value)

    def do_handshake(self) -> None:
        """Perform the handshake, and send its last messages."""
        call = self._begin("handshake")
        self._perform(call, self._session.do_handshake)
        # OpenSSL ignores that a client has left before the server could send its session tickets.
        with suppress(ConnectionError):
            self._flush(call)

    def read(self, *args: Any) -> Any:
        """Decrypt data as ``Session.read`` does, and receive from the socket until there is some."""
        call = self._begin("read")
        result = self._perform(call, self._session.read, *args)
        # A read can make OpenSSL produce bytes too, such as a reply to a key update.
        # Ignore a failure to send them, because raising would lose the data that was just read. The
        # connection stays broken, so a later operation reports the failure.
        with suppress(OSError):
            self._send(call.transport)
        return result

    def write(self, data: Any) -> int:
        """Encrypt and send all of ``data``, and return its size.

        If sending times out or would block, this raises although the data is already encrypted. As with
        OpenSSL, the caller must then repeat the call with the same data, and that call only sends the rest.
        """
        call = self._begin("write")
        if self._unfinished_write is None:
            size: int = self._perform(call, self._session.write, data)
        else:
            # This is such a repetition. OpenSSL rejects it if it has less data than the first call.
            size = self._unfinished_write
            if memoryview(data).nbytes < size:
                raise ssl.SSLError(ssl.SSL_ERROR_SSL, "[SSL: BAD_LENGTH] bad length")
        self._unfinished_write = size  # stays set if ``_flush`` raises
        self._flush(call)
        self._unfinished_write = None
        return size

    def shutdown(self) -> Socket:
        """Exchange the ``close_notify`` alerts with the peer, and return the plain socket."""
        call = self._begin("read")
        self._perform(call, self._session.shutdown)
        self._flush(call)
        return call.socket

    def _begin(self, operation: str) -> _Call:
        """Begin a "handshake", "read" or "write" on the socket. Raise ``SSLError`` if that has been freed."""
        sock = self._socket()
        if sock is None:
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, "Underlying socket connection gone")
        return _Call(sock, operation)

    def _perform(self, call: _Call, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function of the TLS session until it no longer needs bytes from the peer. Return its result.

        Args:
            call: The operation of the program that this is part of, with its socket and its timeout.
        """
        while True:
            try:
                return function(*args)
            except ssl.SSLWantReadError:  # OpenSSL needs more bytes from the peer
                pass
            except ssl.SSLError as error:
                self._send_alert(call.transport, error)  # reports the failure to the peer
                raise
            # Send what OpenSSL has produced so far, and receive or wait for the peer's bytes. Then retry.
            self._exchange(call)

    def _exchange(self, call: _Call) -> None:
        """Send what OpenSSL has produced. Then pass it received bytes, or wait until there may be some."""
        transport = call.transport
        try:
            self._send(transport)
        except BrokenPipeError:
            # The peer has closed the connection. If it has first sent an alert with the reason, go on to read
            # that, so that the program gets the TLS error instead of EPIPE.
            if not transport.readable():
                raise
        if transport.readable():
            self._receive(transport)
            return

        # Also wake up when more can be sent: the peer may need the unsent bytes before it can respond.
        def can_progress() -> bool:
            return transport.readable() or (bool(self._unsent) and transport.writable())

        call.wait(can_progress, ssl.SSL_ERROR_WANT_READ)

    def _send_alert(self, transport: Transport, error: ssl.SSLError) -> None:
        """Try to send the alert with which OpenSSL notifies the peer of ``error``."""
        # The dates of certificates are checked by ``Session``, after OpenSSL has produced the end of a
        # successful handshake. If they are the cause, the peer must not receive those bytes, so discard them.
        if getattr(error, "verify_code", None) in (_EXPIRED.code, _NOT_YET_VALID.code):
            self._outgoing.read()
        with suppress(OSError):  # the caller raises ``error``, which matters more
            self._send(transport)

    def _send(self, transport: Transport) -> None:
        """Send as much as the socket accepts without waiting."""
        self._unsent += self._outgoing.read()
        while self._unsent and transport.writable():
            sent = transport.write(bytes(self._unsent))
            del self._unsent[:sent]

    def _flush(self, call: _Call) -> None:
        """Send all bytes that OpenSSL has produced, and wait for the socket if necessary."""
        self._send(call.transport)
        while self._unsent:
            call.wait(call.transport.writable, ssl.SSL_ERROR_WANT_WRITE)
            self._send(call.transport)

    def _receive(self, transport: Transport) -> None:
        """Pass bytes from the socket to OpenSSL, but none beyond the end of the current TLS record.

        Later bytes must stay in the socket. ``select`` has to report the next record, and after ``unwrap``
        the program reads the plain text that follows.
        """
        # A record has a header of a fixed size, and then a body. Read only the rest of the current part.
        is_in_body = self._missing_body_bytes > 0
        if is_in_body:
            size = self._missing_body_bytes
        else:
            size = _HEADER_BYTES - len(self._header)
        data = transport.read(size)
        # The peer has closed the connection. OpenSSL decides whether that is an error.
        if not data:
            self._incoming.write_eof()
            return
        self._incoming.write(data)
        # Track the position within the record, to know how much the next call may read.
        if is_in_body:
            self._missing_body_bytes -= len(data)
            return
        self._header += data
        if len(self._header) == _HEADER_BYTES:
            # The last two bytes of the header are the length of the body.
            self._missing_body_bytes = int.from_bytes(self._header[-2:])
            self._header = b""


class _Call:
    """One operation on a TLS socket, with its deadline. Creating it begins a system call."""

    def __init__(self, sock: Socket, operation: str) -> None:
        self.socket = sock  # kept alive during the operation
        self.transport = Socket.transport(sock)  # the kernel's side of the socket
        self._operation = operation  # "handshake", "read" or "write"
        self._timeout = sock.gettimeout()  # in seconds; None: no limit
        self._clock = machine_of(self.transport.process).clock  # measures the timeout
        self._began = self._clock.monotonic_ns()  # on that clock

    def wait(self, ready: Callable[[], bool], code: int) -> None:
        """Block until ``ready()`` is true, or raise ``TimeoutError`` when the operation's time is up.

        Args:
            code: SSL_ERROR_WANT_READ or SSL_ERROR_WANT_WRITE. It selects the error that a non-blocking socket
                raises instead of waiting.
        """
        if self._timeout == 0:
            if code == ssl.SSL_ERROR_WANT_READ:
                raise ssl.SSLWantReadError(code, "The operation did not complete (read)")
            raise ssl.SSLWantWriteError(code, "The operation did not complete (write)")
        seconds_left = self._timeout
        # The timeout covers the whole operation, which can wait several times.
        if seconds_left is not None:
            seconds_left -= (self._clock.monotonic_ns() - self._began) / 1e9
        # The wait also ends if another thread closes the socket, which makes ``fileno`` return -1.
        call = f"SSLSocket.{self._operation}"
        if not block(call, lambda: self.socket.fileno() < 0 or ready(), seconds_left, self.transport.changed):
            raise TimeoutError(f"The {self._operation} operation timed out")
        Socket.transport(self.socket)  # raises EBADF if the socket was closed during the wait


# -- files ----------------------------------------------------------------------------------------


@contextmanager
def _readable_by_openssl(path: Any) -> Iterator[str | None]:
    """Yield the path of a real file with the contents that the caller's host has at ``path``.

    OpenSSL cannot read the simulated disk, so a simulated file is copied to a temporary one. If ``path`` is
    None, so is the result.
    """
    if path is None:
        yield None
        return
    real_path = real_path_of(path)
    if real_path is not None:
        yield real_path
        return
    with open(os.fspath(path), "rb") as file:
        data = file.read()
    # ``harness`` allows access to the real disk, which creating and removing the copy need. The caller's
    # ``with`` block must not have that access, so the ``yield`` is outside ``harness``.
    cleanup = ExitStack()
    with harness():
        copy_path = cleanup.enter_context(private_file(data))
    try:
        yield copy_path
    finally:
        with harness():
            cleanup.close()


def load_cert_chain(
    context: ssl.SSLContext, certfile: Any, keyfile: Any = None, password: Any = None
) -> None:
    """Stand in for ``SSLContext.load_cert_chain``."""
    with _readable_by_openssl(certfile) as certificate, _readable_by_openssl(keyfile) as key:
        _Context.load_cert_chain(context, certificate, key, password)


def load_dh_params(context: ssl.SSLContext, path: Any, /) -> None:
    """Stand in for ``SSLContext.load_dh_params``."""
    with _readable_by_openssl(path) as parameters, harness():
        _Context.load_dh_params(context, parameters)


def load_verify_locations(
    context: ssl.SSLContext, cafile: Any = None, capath: Any = None, cadata: Any = None
) -> None:
    """Stand in for ``SSLContext.load_verify_locations``, so that it can load from the simulated disk.

    OpenSSL can only read real files. It gets a temporary copy of a simulated ``cafile``, and the simulated
    files in the directory ``capath`` are loaded one by one.
    """
    # If the directory exists on the real disk, OpenSSL can search it itself.
    real_directory = None if capath is None else find_real_node(capath)
    real_capath = None if real_directory is None else real_directory.real
    with _readable_by_openssl(cafile) as real_cafile:
        has_simulated_capath = capath is not None and real_directory is None
        has_only_simulated_capath = has_simulated_capath and real_cafile is None and cadata is None
        # The real method raises ``TypeError`` if all three locations are None, so skip it if the only
        # location is a simulated directory.
        if not has_only_simulated_capath:
            _Context.load_verify_locations(context, real_cafile, real_capath, cadata)
    # Even a real directory can have further files that a program has written to the simulated disk.
    if capath is not None and os.path.isdir(capath):
        _load_simulated_certificates(context, os.fsdecode(capath))


def _load_simulated_certificates(context: ssl.SSLContext, directory: str) -> None:
    """Load the files of a ``capath`` that exist only on the simulated disk, where OpenSSL cannot see them."""
    for name in sorted(os.listdir(directory)):
        path = os.path.join(directory, name)
        if _HASHED_NAME.fullmatch(name) and real_path_of(path) is None and os.path.isfile(path):
            load_verify_locations(context, path)


def set_default_verify_paths(context: ssl.SSLContext) -> None:
    """Stand in for ``SSLContext.set_default_verify_paths``.

    The environment variables SSL_CERT_FILE and SSL_CERT_DIR may name files on the simulated disk.
    """
    # OpenSSL loads what it finds on the real disk. The rest of this function adds the simulated files, and
    # like OpenSSL ignores those that are missing or invalid.
    _Context.set_default_verify_paths(context)
    file = os.environ.get("SSL_CERT_FILE")
    directory = os.environ.get("SSL_CERT_DIR")
    with suppress(OSError):
        if file and real_path_of(file) is None:
            load_verify_locations(context, cafile=file)
    with suppress(OSError):
        if directory and find_real_node(directory) is None:
            load_verify_locations(context, capath=directory)
