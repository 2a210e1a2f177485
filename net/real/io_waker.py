"""The ``IoWaker`` of ``net.world`` on Linux: the Raft task waits for sockets and WAL writes itself.

The task waits for one epoll set, which contains:

- the two pollers of ``net.real.poller``, for peers and for clients;
- an eventfd that the disk thread signals when a write is durable;
- an eventfd that other tasks signal in ``wake``;
- a timer for ``sleep_until``, which costs much less than a cancel scope of Trio.

So a message or a completed fsync costs one iteration of Trio's scheduler, including the step of the core.

The pollers belong to the Trio run. If it has several members, the first one serves the sockets of all.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing
from math import inf
from typing import Any, Final

import outcome
import trio

from ..common import portable
from ..common.descriptors import close_number_on_fork
from ..world import DiskFile, OnPersisted
from .disk import RealFile
from .poller import borrow

#: Writing this to an eventfd makes it readable, until it is read.
_SIGNAL: Final = (1).to_bytes(8, sys.byteorder)


class EpollIoWaker:
    """See ``net.world.IoWaker``. It has descriptors only while ``run`` is running."""

    def __init__(self) -> None:
        """Open nothing yet, so that a waker that never runs needs no cleanup."""
        #: The task that is in ``sleep_until`` and has not been woken.
        self.task: trio.lowlevel.Task | None = None
        # Whether that task waits for the epoll set, rather than running a callback.
        self._is_blocked = False
        # The epoll set, and what to call when one of its descriptors is readable.
        self._epoll: Any = None
        self._handlers: dict[int, Callable[[], None]] = {}
        # The eventfds for ``wake`` and for the disk thread.
        self._wake_eventfd = -1
        self._write_eventfd = -1
        self._timer: portable.TimerDescriptor  # set by ``run``
        self._deadline = inf  # of the timer
        # The file and the callback of the write in flight.
        self._write_in_flight: tuple[RealFile, OnPersisted] | None = None
        # The result of that write. The disk thread sets it before it signals ``_write_eventfd``.
        self._write_result: outcome.Outcome[float] | None = None

    @trio.lowlevel.enable_ki_protection
    async def run(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Call ``loop`` with the epoll set open. Then wait for a write in flight, even if cancelled."""
        self._write_eventfd = portable.new_eventfd()
        try:
            with ExitStack() as resources:
                self._open_epoll(resources)
                await loop()
        finally:
            # The pollers are given back by now, so a hung disk does not block the other users of this run.
            await self._finish_write_and_close()

    async def _finish_write_and_close(self) -> None:
        """Wait for the write in flight, if any, and deliver its result. Then close the disk's eventfd."""
        if self._write_in_flight is not None:
            with trio.CancelScope(shield=True):
                await trio.lowlevel.wait_readable(self._write_eventfd)
        try:
            if self._write_in_flight is not None:
                self._on_written()
        finally:
            os.close(self._write_eventfd)

    def _open_epoll(self, resources: ExitStack) -> None:
        """Create the epoll set with the eventfds, the timer, and the pollers that no other member has."""
        self._epoll = resources.enter_context(closing(portable.new_epoll()))
        self._wake_eventfd = portable.new_eventfd()
        resources.callback(os.close, self._wake_eventfd)
        self._timer = resources.enter_context(closing(portable.TimerDescriptor()))
        self._deadline = inf
        self._handlers = {
            self._wake_eventfd: self._on_woken,
            self._write_eventfd: self._on_written,
            self._timer.descriptor: self._on_deadline,
        }
        resources.callback(self._handlers.clear)
        for descriptor in (self._epoll.fileno(), *self._handlers):
            resources.enter_context(close_number_on_fork(descriptor))
        for urgent in (True, False):
            poller = resources.enter_context(borrow(urgent=urgent))
            if poller is not None:
                self._handlers[poller.fileno()] = poller.serve
        for descriptor in self._handlers:
            self._epoll.register(descriptor, portable.EPOLLIN)

    @trio.lowlevel.enable_ki_protection
    def wake(self) -> None:
        """End ``sleep_until``. A callback that runs within it needs no system call for that."""
        if self.task is not None:
            self.task = None
            if self._is_blocked:
                os.write(self._wake_eventfd, _SIGNAL)

    async def sleep_until(self, deadline: float) -> None:
        """Serve the sockets and the disk until the deadline, or until a callback or a task calls ``wake``."""
        if deadline != self._deadline:
            self._deadline = deadline
            self._timer.set(deadline)
        self.task = trio.lowlevel.current_task()
        try:
            while self.task is not None:
                self._is_blocked = True
                await trio.lowlevel.wait_readable(self._epoll.fileno())
                self._is_blocked = False
                self._serve_readable()
        finally:
            self.task = None

    async def checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()
        self._serve_readable()

    def _serve_readable(self) -> None:
        """Call the handler of each descriptor that is readable now, without waiting."""
        for descriptor, _ in self._epoll.poll(0, len(self._handlers)):
            self._handlers[descriptor]()

    def _on_deadline(self) -> None:
        os.read(self._timer.descriptor, len(_SIGNAL))
        self._deadline = inf
        self.task = None

    def _on_woken(self) -> None:
        os.read(self._wake_eventfd, len(_SIGNAL))

    def start_persist(self, file: DiskFile, offset: int, data: bytes, done: OnPersisted) -> None:
        assert self._write_in_flight is None, "writes must not overlap"
        assert isinstance(file, RealFile)
        file.start_persist(offset, data, self._deliver)
        # This comes last: if no thread could be started, ``run`` must not wait for the write.
        self._write_in_flight = (file, done)

    def _deliver(self, result: outcome.Outcome[float]) -> None:
        """Pass the result of a write to the Raft task. Called in the disk thread."""
        self._write_result = result
        os.write(self._write_eventfd, _SIGNAL)

    def _on_written(self) -> None:
        """Pass the seconds or the ``OSError`` of the finished write to its callback."""
        os.read(self._write_eventfd, len(_SIGNAL))
        assert self._write_in_flight is not None and self._write_result is not None
        file, done = self._write_in_flight
        self._write_in_flight = None
        file.end_job()
        result: float | OSError
        try:
            result = self._write_result.unwrap()
        except OSError as problem:
            result = problem
        done(result)
