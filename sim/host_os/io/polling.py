"""Stand-ins for ``select``, ``poll``, ``epoll`` and the default selector.

``select`` and ``poll`` report descriptors in the caller's order. That of ``epoll`` depends on the order in
which the kernel has handled packets, so the seed chooses it.
"""

from __future__ import annotations

import errno
import math
import select as _select
import selectors
from collections.abc import Iterable
from operator import index
from typing import Any, Final

from ...engine.escape_guard import is_guarded_thread, refuse
from ..kernel import (
    FIRST_DESCRIPTOR,
    POLLERR,
    POLLHUP,
    POLLIN,
    POLLNVAL,
    POLLOUT,
    Description,
    Kernel,
    block,
    current_kernel,
    machine_of,
    os_error,
    system_call,
)
from ..ownership import Owner
from .descriptors import number_of, release, require_standard_stream

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["Epoll", "EpollSelector", "new_poll", "select"]

_POLLPRI, _POLLRDNORM, _POLLWRNORM = 2, 0x40, 0x100
_DEFAULT_EVENTS: Final = POLLIN | _POLLPRI | POLLOUT
_EPOLLONESHOT, _EPOLLET, _EPOLL_CLOEXEC = 1 << 30, 1 << 31, 0o2000000
#: The events that put a descriptor in each of the three results of ``select``.
_SELECTED: Final = (POLLIN | POLLHUP | POLLERR, POLLOUT | POLLERR, _POLLPRI)
_RealSelector = selectors.DefaultSelector
_RealEpoll: Any = getattr(_select, "epoll", None)


def _occurred(description: Description, wanted: int) -> int:
    """Return the ``wanted`` events that have occurred. Errors and hangups are always wanted."""
    events = description.events()
    if wanted & (_POLLRDNORM | _POLLWRNORM):
        events |= (events & POLLIN and _POLLRDNORM) | (events & POLLOUT and _POLLWRNORM)
    return events & (wanted | POLLERR | POLLHUP)


class _StandardStream(Description):
    """Standard output or error, which always accept data."""

    def readable(self) -> bool:
        return False


def _lookup(call: str, number: int) -> Description | None:
    """Return what a descriptor refers to, or None if it is closed. Refuse most real descriptors."""
    if number >= FIRST_DESCRIPTOR:
        description = current_kernel().lookup(number)
        if description is not None:
            description.check_owner()
        return description
    try:
        require_standard_stream(call, number)
    except OSError:
        return None
    return _StandardStream()


def _seconds(timeout: Any, per_second: int = 1) -> float | None:
    """Convert the timeout of ``poll`` or ``epoll``, for which a negative one means no limit."""
    if timeout is None or (type(timeout) is int and not timeout):
        return timeout
    if not isinstance(timeout, float) and not hasattr(timeout, "__index__"):
        raise TypeError("timeout must be an integer or None")
    if math.isnan(timeout):
        raise ValueError("Invalid value NaN (not a number)")
    if not -(1 << 31) <= timeout * 1000 / per_second < 1 << 31:
        raise OverflowError("timeout is too large")
    return None if timeout < 0 else float(timeout / per_second)


def select(
    readers: Iterable[Any], writers: Iterable[Any], others: Iterable[Any], timeout: float | None = None, /
) -> tuple[list[Any], ...]:
    """Stand in for ``select.select``."""
    if timeout is not None and timeout < 0:
        raise ValueError("timeout must be non-negative")
    groups = [[(file, number_of(file)) for file in group] for group in (readers, writers, others)]
    system_call()
    watched: dict[int, Description] = {}
    for _, number in (*groups[0], *groups[1], *groups[2]):
        if (description := _lookup("select", number)) is None:
            raise os_error(errno.EBADF)
        watched[number] = description

    def selected() -> tuple[list[Any], ...]:
        return tuple(
            [file for file, number in group if watched[number].events() & events]
            for group, events in zip(groups, _SELECTED, strict=True)
        )

    block("select", lambda: any(selected()), timeout, *(one.changed for one in watched.values()))
    if any(_lookup("select", number) is None for number in watched):  # another thread has closed one
        raise os_error(errno.EBADF)
    return selected()


def new_poll() -> _Poll:
    """Stand in for ``select.poll``."""
    poll = object.__new__(_Poll)
    poll._wanted = {}
    return poll


class _Poll:
    _wanted: dict[int, int]
    _is_polling = False

    def __new__(cls) -> _Poll:
        raise TypeError(f"cannot create '{cls.__module__}.{cls.__name__}' instances")

    def register(self, fd: Any, eventmask: int = _DEFAULT_EVENTS, /) -> None:
        if index(eventmask) < 0:
            raise ValueError("value must be positive")
        if eventmask > 0xFFFF:
            raise OverflowError("Python int too large for C unsigned short")
        self._wanted[number_of(fd)] = eventmask

    def modify(self, fd: Any, eventmask: int, /) -> None:
        if 0 <= index(eventmask) <= 0xFFFF and number_of(fd) not in self._wanted:
            raise os_error(errno.ENOENT)
        self.register(fd, eventmask)

    def unregister(self, fd: Any, /) -> None:
        del self._wanted[number_of(fd)]

    def poll(self, timeout: float | None = None, /) -> list[tuple[int, int]]:
        seconds = _seconds(timeout, 1000)
        system_call()
        if self._is_polling:
            raise RuntimeError("concurrent poll() invocation")
        wanted = dict(self._wanted)
        queues = [one.changed for number in wanted if (one := _lookup("poll", number)) is not None]
        found: list[tuple[int, int]] = []

        def ready() -> bool:
            for number, events in wanted.items():
                one = _lookup("poll", number)
                if mask := POLLNVAL if one is None else _occurred(one, events):
                    found.append((number, mask))
            return bool(found)

        self._is_polling = True
        try:
            block("select", ready, seconds, *queues)
        finally:
            self._is_polling = False
        return found


class _Interests(Description):
    """An epoll instance. As on Linux, an entry lasts until all descriptors of its object are closed."""

    def __init__(self) -> None:
        super().__init__()
        self.wanted: dict[tuple[int, Description], int | None] = {}  # None: EPOLLONESHOT has disabled it
        self.version = 0  # counts the additions, whose queues a waiting thread does not watch yet

    def events(self) -> int:
        refuse("select", "waiting for an epoll descriptor is not simulated; call its poll method")

    def readable(self) -> bool:
        return bool(self.events())

    def read(self, size: int) -> bytes:
        raise os_error(errno.EINVAL)

    def write(self, data: bytes) -> int:
        raise os_error(errno.EINVAL)

    def wait(self, seconds: float | None) -> list[tuple[tuple[int, Description], int]]:
        """Return the entries that have events, after at most ``seconds``."""
        found: list[tuple[tuple[int, Description], int]] = []
        clock = machine_of(self.process).clock

        def ready() -> bool:
            for key, events in self.wanted.items():
                if events is None or (events == POLLIN and not key[1].readable()):  # the common case
                    continue
                if key[1].references and (mask := _occurred(key[1], events)):
                    found.append((key, mask))
            return bool(found) or self.version != version

        while True:
            version, start, queues = self.version, clock.monotonic_ns() if seconds else 0, [self.changed]
            for key in list(self.wanted):
                if key[1].references:
                    queues.append(key[1].changed)
                else:
                    del self.wanted[key]
            if not block("select", ready, seconds, *queues) or found:
                return found
            if seconds:
                seconds -= (clock.monotonic_ns() - start) / 1e9


class Epoll:
    """Stands in for ``select.epoll``. It is level-triggered, and refuses EPOLLET."""

    _fd = -1

    def __new__(cls, *args: Any, **options: Any) -> Any:
        if Kernel.current is None or not is_guarded_thread():
            return _RealEpoll(*args, **options)
        return super().__new__(cls)

    def __init__(self, sizehint: int = -1, flags: int = 0) -> None:
        if index(sizehint) <= 0 and sizehint != -1:
            raise ValueError("negative sizehint")
        if index(flags) not in (0, _EPOLL_CLOEXEC):
            raise OSError("invalid flags")
        self._process, self._kernel = system_call(), current_kernel()
        self._owner = Owner(self._process)
        self._fd = self._kernel.add(_Interests())

    @classmethod
    def fromfd(cls, fd: int, /) -> Any:
        if fd < FIRST_DESCRIPTOR:
            return _RealEpoll.fromfd(fd)
        epoll = object.__new__(cls)
        epoll._process, epoll._kernel, epoll._fd = system_call(), current_kernel(), fd
        epoll._owner = Owner(epoll._process)
        return epoll

    def __enter__(self) -> Epoll:
        self.fileno()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if self._fd >= 0:
            self._kernel.close(self._fd)

    @property
    def closed(self) -> bool:
        return self._fd < 0

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd in self._kernel.descriptors:
            release(self._kernel, self._process, fd)

    def fileno(self) -> int:
        if self._fd < 0:
            raise ValueError("I/O operation on closed epoll object")
        return self._fd

    def _interests(self) -> _Interests:
        """Begin a system call on this object."""
        fd = self.fileno()
        self._owner.check(system_call(), "an epoll object")
        if not isinstance(interests := self._kernel.find(fd), _Interests):
            raise os_error(errno.EINVAL)
        return interests

    def _control(self, fd: Any, eventmask: int | None, *, must_exist: bool) -> None:
        """Perform ``epoll_ctl``. A mask of None removes the entry."""
        number, interests = number_of(fd), self._interests()
        if (description := _lookup("epoll", number)) is None:
            raise os_error(errno.EBADF)
        if not (description.file_type or isinstance(description, _Interests)):  # a file is always ready
            raise os_error(errno.EPERM)
        if ((number, description) in interests.wanted) != must_exist:
            raise os_error(errno.ENOENT if must_exist else errno.EEXIST)
        if eventmask is None:
            del interests.wanted[number, description]
            return
        if eventmask & _EPOLLET:
            refuse("select.epoll", "EPOLLET is not simulated; use level-triggered events")
        interests.wanted[number, description] = eventmask
        interests.version += 1
        interests.changed.fire()

    def register(self, fd: Any, eventmask: int = _DEFAULT_EVENTS) -> None:
        self._control(fd, index(eventmask), must_exist=False)

    def modify(self, fd: Any, eventmask: int) -> None:
        self._control(fd, index(eventmask), must_exist=True)

    def unregister(self, fd: Any) -> None:
        self._control(fd, None, must_exist=True)

    def poll(self, timeout: float | None = None, maxevents: int = -1) -> list[tuple[int, int]]:
        if index(maxevents) < 1 and maxevents != -1:
            raise ValueError(f"maxevents must be greater than 0, got {maxevents}")
        seconds, interests = _seconds(timeout), self._interests()
        found = interests.wait(seconds)
        if len(found) > 1:
            self._kernel.io_choices.shuffle(found)
            if maxevents > 0:
                del found[maxevents:]
        for key, _ in found:
            if (interests.wanted.get(key) or 0) & _EPOLLONESHOT:
                interests.wanted[key] = None
        return [(key[0], mask) for key, mask in found]


class EpollSelector(selectors._PollLikeSelector):
    """Stands in for the platform's best selector. Unlike that, it does not round timeouts to milliseconds."""

    _selector_cls, _EVENT_READ, _EVENT_WRITE = Epoll, POLLIN, POLLOUT
    _selector: Epoll

    def __new__(cls) -> Any:
        return super().__new__(cls) if is_guarded_thread() else _RealSelector()

    def fileno(self) -> int:
        return self._selector.fileno()

    def close(self) -> None:
        self._selector.close()
        super().close()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        keys, ready = self.get_map(), []
        for fd, mask in self._selector.poll(timeout and max(timeout, 0)):
            if (key := keys.get(fd)) is not None:  # another thread may have unregistered it
                events = (mask & ~POLLOUT and selectors.EVENT_READ) | (
                    mask & ~POLLIN and selectors.EVENT_WRITE
                )
                ready.append((key, events & key.events))
        return ready
