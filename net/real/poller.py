"""Poll all idle connections from one task (epoll) and pass received bytes to callbacks.

This avoids one task wake-up per request and lets requests that arrive together share an fsync. Callbacks only
queue work for the Raft task. Peer connections are urgent: they have a separate poller, so that a heartbeat
does not wait behind thousands of clients.

The polling task runs in a nursery that one of the callers of ``receive_each`` opens. When that caller
returns, the longest-waiting caller takes over; epoll is level-triggered, so no data is missed in between.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import outcome
import trio

from ..common import portable

__all__ = ["notify_closing", "receive_each"]

#: Connections per poll, and seconds before yielding to other tasks. Each may carry hundreds of requests.
BATCH_SIZE: Final = 64
YIELD_SECONDS: Final = 0.01
#: Keep polling for this long to pick up requests that arrive during a batch. Another poll costs about 10% of
#: a scheduler iteration.
LINGER_SECONDS: Final = 0.001
#: Extra polls (about 1 us each) for clients that just got a response. They usually send again immediately,
#: and a group commit that misses them costs another fsync.
SPIN_POLLS: Final = 50
RECEIVE_BYTES: Final = 64 * 1024

ReceiveCallback: TypeAlias = Callable[[bytes], bool]


class _Reader:
    """One call of ``receive_each``."""

    __slots__ = ("on_data", "result", "sock", "task")

    def __init__(self, sock: socket.socket, on_data: ReceiveCallback) -> None:
        self.sock = sock
        self.on_data = on_data
        self.task: trio.lowlevel.Task | None = None  # set while the caller waits
        self.result: outcome.Outcome[None] | None = None  # set when the call is over

    def wake(self) -> None:
        """Wake the caller, if it waits."""
        task, self.task = self.task, None
        if task is not None:
            trio.lowlevel.reschedule(task)


class _Poller:
    """An epoll set and its readers, by descriptor. Closed when the last reader leaves."""

    def __init__(self, spin_polls: int) -> None:
        self.closed = False
        self._spin_polls = spin_polls
        self._served = 0  # receives in the previous batch
        self._epoll = portable.new_epoll()
        self._readers: dict[int, _Reader] = {}
        self._host: _Reader | None = None  # its caller has the nursery of the polling task

    @trio.lowlevel.enable_ki_protection
    async def _poll(self) -> None:
        """Serve readable sockets until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._epoll.fileno())
            more_until = time.monotonic() + LINGER_SECONDS
            until = time.monotonic() + YIELD_SECONDS
            served = 0
            ready = self._epoll.poll(0, BATCH_SIZE)
            while ready:
                for descriptor, _ in ready:
                    self._receive(descriptor)
                    now = time.monotonic()
                    if now > until:
                        await trio.lowlevel.checkpoint()
                        until = time.monotonic() + YIELD_SECONDS
                served += len(ready)
                ready = self._poll_again(served) if now < more_until else []
            self._served = served

    def _poll_again(self, served: int) -> list[tuple[int, int]]:
        """Return the readable sockets; poll a few more times if the previous batch was larger."""
        ready: list[tuple[int, int]] = self._epoll.poll(0, BATCH_SIZE)
        spin_polls = self._spin_polls if served < self._served else 0
        while spin_polls and not ready:
            spin_polls -= 1
            ready = self._epoll.poll(0, BATCH_SIZE)
        return ready

    @trio.lowlevel.enable_ki_protection
    async def receive_each(self, sock: socket.socket, on_data: ReceiveCallback) -> None:
        descriptor, reader = sock.fileno(), _Reader(sock, on_data)
        if descriptor in self._readers:
            raise trio.BusyResourceError("another task is receiving on this connection")
        if self._host is None:
            self._host = reader
        try:
            try:
                self._epoll.register(descriptor, portable.EPOLLIN)
            except OSError as problem:  # the kernel is out of resources
                raise trio.BrokenResourceError(str(problem)) from problem
            self._readers[descriptor] = reader
            if self._host is not reader:
                await self._wait(descriptor, reader)
            if reader.result is None:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._poll)
                    await self._wait(descriptor, reader)
                    nursery.cancel_scope.cancel()
        finally:
            if self._readers.get(descriptor) is reader:
                self._leave(descriptor)
            if self._host is reader:
                self._hand_over()
        assert reader.result is not None
        try:
            reader.result.unwrap()
        finally:
            reader.result = None  # the traceback of an error refers to ``reader``, which would be a cycle

    async def _wait(self, descriptor: int, reader: _Reader) -> None:
        """Wait until the call is over or becomes the host. Cancellation stops the callbacks immediately."""

        def abort(_: Any) -> trio.lowlevel.Abort:
            reader.task = None
            self._leave(descriptor)
            return trio.lowlevel.Abort.SUCCEEDED

        reader.task = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    def _hand_over(self) -> None:
        """Make the longest-waiting reader the host, or close the epoll set if there is none."""
        self._host = next(iter(self._readers.values()), None)
        if self._host is not None:
            self._host.wake()
        else:
            self.closed = True
            trio.lowlevel.notify_closing(self._epoll.fileno())
            self._epoll.close()

    def _receive(self, descriptor: int) -> None:
        reader = self._readers.get(descriptor)
        if reader is None:
            return  # removed since the last poll
        try:
            data = reader.sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError as problem:
            self.end(descriptor, outcome.Error(trio.BrokenResourceError(str(problem))))
            return
        try:
            if reader.on_data(data) and data:
                return
            end: outcome.Outcome[None] = outcome.Value(None)
        except BaseException as problem:  # raised in the caller of ``receive_each``, not in the polling task
            end = outcome.Error(problem)
        if self._readers.get(descriptor) is reader:
            self.end(descriptor, end)

    def end(self, descriptor: int, result: outcome.Outcome[None]) -> None:
        """Finish the call of ``receive_each`` for this socket with ``result``, if there is one."""
        if descriptor in self._readers:
            reader = self._leave(descriptor)
            reader.result = result
            reader.wake()

    def _leave(self, descriptor: int) -> _Reader:
        self._epoll.unregister(descriptor)
        return self._readers.pop(descriptor)


#: The pollers of the current Trio run, by urgency.
_pollers: trio.lowlevel.RunVar[dict[bool, _Poller]] = trio.lowlevel.RunVar("pollers")


async def receive_each(sock: socket.socket, on_data: ReceiveCallback, *, urgent: bool) -> None:
    """See ``net.world.Connection.receive_each``."""
    pollers = _pollers.get({})
    if urgent not in pollers or pollers[urgent].closed:
        try:
            pollers[urgent] = _Poller(spin_polls=0 if urgent else SPIN_POLLS)
        except OSError as problem:  # out of file descriptors
            raise trio.BrokenResourceError(str(problem)) from problem
        _pollers.set(pollers)
    await pollers[urgent].receive_each(sock, on_data)


def notify_closing(descriptor: int) -> None:
    """Call before closing a polled socket: its ``receive_each`` raises ``trio.ClosedResourceError``."""
    for poller in _pollers.get({}).values():
        poller.end(descriptor, outcome.Error(trio.ClosedResourceError("this connection was closed")))
