"""Stand-ins for the parts of Trio that reach the operating system: sockets, descriptors and threads.

Trio's own socket class rejects subclasses of ``socket.socket`` and calls the C methods directly. So
``TrioSocket`` does what it does: it retries the calls of a non-blocking ``Socket``.

``current_kernel().running_thread`` is the calling simulated thread, or None if the caller is a Trio task.
"""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, Literal, TypeVar

import trio

from ..engine.escape_guard import refuse
from .io.descriptors import find, number_of
from .kernel import current_kernel, os_error
from .network import sockets
from .network.resolver import lookup_seconds, reverse_lookup_seconds
from .network.sockets import Socket
from .process import signals
from .process.threads import run_in_thread
from .waiting import until

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")

#: The descriptor and the condition of each wait in progress. Trio allows only one task to wait for each.
_WAITS_IN_PROGRESS: trio.lowlevel.RunVar[set[tuple[int, str]]] = trio.lowlevel.RunVar("awaited descriptors")


async def _wait_until_ready(file: Any, condition: Literal["readable", "writable"]) -> None:
    """Wait until a descriptor, or an object that has one, is readable or writable.

    Raises:
        trio.BusyResourceError: Another task already waits for the same condition of this descriptor.
        trio.ClosedResourceError: The descriptor was closed during the wait.
    """
    number = number_of(file)
    description = find(file)  # the socket or pipe to which the descriptor refers
    is_ready = getattr(description, condition)
    open_descriptors = current_kernel().descriptors

    def is_closed_or_ready() -> object:
        return number not in open_descriptors or is_ready()

    with _as_only_waiter(number, condition):
        # ``until`` does not yield if its condition is already true, but Trio's waits are always checkpoints.
        if is_ready():
            await trio.lowlevel.checkpoint()
        await until(is_closed_or_ready, seconds=None, queues=[description.changed])
    if number not in open_descriptors:
        raise trio.ClosedResourceError("another task closed this fd")


@contextmanager
def _as_only_waiter(descriptor: int, condition: str) -> Iterator[None]:
    """Enforce Trio's rule that only one task at a time waits for each condition of a descriptor."""
    waits_in_progress = _WAITS_IN_PROGRESS.get(set())
    _WAITS_IN_PROGRESS.set(waits_in_progress)  # stores the new set at the first wait of a run
    this_wait = (descriptor, condition)
    if this_wait in waits_in_progress:
        raise trio.BusyResourceError("another task is already reading / writing this fd")
    waits_in_progress.add(this_wait)
    try:
        yield
    finally:
        waits_in_progress.remove(this_wait)


async def wait_readable(file: Any) -> None:
    """Stand in for ``trio.lowlevel.wait_readable``."""
    await _wait_until_ready(file, "readable")


async def wait_writable(file: Any) -> None:
    """Stand in for ``trio.lowlevel.wait_writable``."""
    await _wait_until_ready(file, "writable")


def _forwarded(name: str) -> Any:
    """Return a property that reads the attribute ``name`` of a ``TrioSocket``'s underlying socket."""
    return property(lambda self: getattr(self._sock, name))


def _retried(name: str, wait: Callable[[Any], Awaitable[None]]) -> Any:
    """Return an async method that calls the non-blocking socket method ``name`` until it does not block.

    Args:
        wait: Waits until another attempt can succeed; ``wait_readable`` or ``wait_writable``.
    """

    async def method(self: TrioSocket, *args: Any, **options: Any) -> Any:
        """Return the result of the socket's method. Wait with ``wait`` whenever it would block."""
        call = partial(getattr(self._sock, name), *args, **options)
        # As in Trio, a call that succeeds is a checkpoint, and is not cancelled after it has taken effect.
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            result = call()
        except BlockingIOError:
            pass
        else:
            await trio.lowlevel.cancel_shielded_checkpoint()
            return result
        # The call would block. Another task can get in first after each wakeup, so keep trying.
        while True:
            await wait(self._sock)
            try:
                return call()
            except BlockingIOError:
                pass

    return method


class TrioSocket(trio.socket.SocketType):
    """Stands in for the result of ``trio.socket.from_stdlib_socket``, which creates all of Trio's sockets."""

    def __init__(self, sock: socket.socket) -> None:
        if not isinstance(sock, Socket):
            refuse("trio.socket.from_stdlib_socket", "the socket is real; open it inside the simulation")
        sock.setblocking(False)
        self._sock = sock  # the underlying non-blocking socket
        self._did_shutdown = False  # its sending side has been shut down

    family = _forwarded("family")
    type = _forwarded("type")
    proto = _forwarded("proto")
    fileno = _forwarded("fileno")
    detach = _forwarded("detach")
    close = _forwarded("close")
    listen = _forwarded("listen")
    getsockname = _forwarded("getsockname")
    getpeername = _forwarded("getpeername")
    getsockopt = _forwarded("getsockopt")
    setsockopt = _forwarded("setsockopt")
    get_inheritable = _forwarded("get_inheritable")
    set_inheritable = _forwarded("set_inheritable")

    recv = _retried("recv", wait_readable)
    recv_into = _retried("recv_into", wait_readable)
    recvfrom = _retried("recvfrom", wait_readable)
    recvfrom_into = _retried("recvfrom_into", wait_readable)
    recvmsg = _retried("recvmsg", wait_readable)
    _accept = _retried("accept", wait_readable)
    send = _retried("send", wait_writable)
    sendto = _retried("sendto", wait_writable)
    sendmsg = _retried("sendmsg", wait_writable)
    bind = _retried("bind", wait_writable)

    def __repr__(self) -> str:
        return repr(self._sock)

    def __enter__(self) -> TrioSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self._sock.close()

    @property
    def did_shutdown_SHUT_WR(self) -> bool:
        return self._did_shutdown

    def shutdown(self, flag: int) -> None:
        self._sock.shutdown(flag)
        if flag != socket.SHUT_RD:
            self._did_shutdown = True

    def dup(self) -> TrioSocket:
        return TrioSocket(self._sock.dup())

    def is_readable(self) -> bool:
        return self._sock.begin_call().readable()

    async def wait_writable(self) -> None:
        await wait_writable(self._sock)

    async def accept(self) -> tuple[TrioSocket, Any]:
        accepted, address = await self._accept()
        return TrioSocket(accepted), address

    async def connect(self, address: Any) -> None:
        """Connect to ``address``, or raise ``OSError``. A cancellation closes the socket."""
        try:
            # A simulated name lookup takes virtual time. ``connect_ex`` performs the lookup, but a
            # synchronous call cannot suspend a Trio task. So the task sleeps for that time here.
            is_inet = isinstance(address, tuple)  # otherwise it is the path of a Unix socket
            await trio.sleep(lookup_seconds(address[0]) if is_inet else 0)
            error_code = self._sock.connect_ex(address)
            if error_code == errno.EINPROGRESS:
                # The socket becomes writable when the attempt has ended. Its result is then in SO_ERROR.
                await self.wait_writable()
                error_code = self._sock.begin_call().take_error()
        except trio.Cancelled:
            self._sock.close()  # as Trio does, because a real connect cannot be cancelled
            raise
        if error_code:
            raise os_error(error_code)


class Resolver(trio.abc.HostnameResolver):
    """Resolves the names of simulated hosts without the thread that Trio would start."""

    async def getaddrinfo(self, host: Any, *args: Any, **options: Any) -> Any:
        await trio.sleep(lookup_seconds(host))
        return sockets.getaddrinfo(host, *args, **options)

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        seconds = 0 if flags & socket.NI_NUMERICHOST else reverse_lookup_seconds(sockaddr[0])
        await trio.sleep(seconds)
        return sockets.getnameinfo(sockaddr, flags)


def in_trio_run() -> bool:
    """Stand in for ``trio.lowlevel.in_trio_run``: return True in a Trio task, and False in a thread."""
    return current_kernel().running_thread is None


def run(function: Callable[..., Awaitable[T]], *args: Any, **_: object) -> T:
    """Stand in for ``trio.run`` and ``trio.from_thread.run``. Keyword arguments are ignored.

    The function runs in the simulation's own Trio loop, while the calling thread blocks.
    """
    thread = current_kernel().running_thread
    if thread is None:  # the caller is a Trio task
        raise RuntimeError("this is a blocking function; call it from a thread")
    # The main thread is about to block, so a task has to run its signal handlers meanwhile.
    if thread.is_main:
        function = partial(signals.run_as_main, function)
    return thread.wait_between_steps("trio.run", function, *args)


def from_thread_run_sync(function: Callable[..., T], *args: Any, **_: object) -> T:
    """Stand in for ``trio.from_thread.run_sync``."""

    async def call() -> T:
        return function(*args)

    return run(call)


async def to_thread(
    function: Callable[..., T],
    *args: Any,
    thread_name: str | None = None,
    abandon_on_cancel: bool = False,
    limiter: trio.CapacityLimiter | None = None,
) -> T:
    """Stand in for ``trio.to_thread.run_sync``."""
    # ``run_in_thread`` would make a thread that is not a daemon the main thread of a program.
    worker = threading.Thread(name=thread_name, daemon=True)
    async with limiter or trio.to_thread.current_default_thread_limiter():
        # As in Trio, a cancellation waits for the function, unless the caller allows abandoning the thread.
        with trio.CancelScope(shield=not abandon_on_cancel):
            call_in_context = partial(copy_context().run, function, *args)
            return await run_in_thread(call_in_context, worker)
    # Nothing cancels the scope above, but the type checker assumes that it could swallow an exception.
    raise AssertionError("unreachable")
