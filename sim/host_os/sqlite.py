"""Stand-ins for ``sqlite3``, whose C code would do its own I/O."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
import weakref
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from ..engine.escape_guard import harness, is_guarded_thread
from .files import find_file, open_descriptor
from .kernel import current_kernel, system_call
from .threads import sleep

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["Connection", "connect"]

_RealConnection, _RealCursor = sqlite3.Connection, sqlite3.Cursor
_BUSY_POLL_SECONDS = 0.005
#: Those of ``sqlite3.connect`` after the timeout.
_PARAMETERS = ("detect_types", "isolation_level", "check_same_thread", "factory", "cached_statements", "uri")


def _wait_while_busy(name: str) -> Any:
    """Return a method that retries the inherited one while the database is locked, in virtual time."""

    def method(self: Any, *args: Any) -> Any:
        inherited = getattr(_RealCursor if isinstance(self, _RealCursor) else _RealConnection, name)
        seconds_left = getattr(self, "connection", self).busy_seconds
        while True:
            try:
                return inherited(self, *args)
            except sqlite3.OperationalError as error:
                can_wait = seconds_left > 0 and is_guarded_thread() and current_kernel().thread is not None
                if not can_wait or getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_BUSY:
                    raise
            sleep(_BUSY_POLL_SECONDS)
            seconds_left -= _BUSY_POLL_SECONDS

    return method


class _Cursor(sqlite3.Cursor):
    execute, executemany = _wait_while_busy("execute"), _wait_while_busy("executemany")


class Connection(sqlite3.Connection):
    """Stands in for ``sqlite3.Connection``.

    SQLite is trusted: a commit is durable immediately, and a crash rolls back the rest. The data is in a
    real temporary file. The simulated disk has an empty file in its place, so that the database can be found,
    renamed and removed.
    """

    busy_seconds = 0.0  # SQLite itself would wait in real time

    def __init__(self, database: Any, timeout: float = 5.0, *args: Any, **options: Any) -> None:
        options |= dict(zip(_PARAMETERS, args, strict=False))
        if not is_guarded_thread():
            _RealConnection.__init__(self, database, timeout=timeout, **options)
            return
        process, name = system_call(), os.fsdecode(database)
        if name.startswith("file:") and options.get("uri"):
            url = urlsplit(name)
            is_memory = url.path == ":memory:" or parse_qs(url.query).get("mode") == ["memory"]
            name = name if is_memory else f"file:{_real_file(unquote(url.path))}?{url.query}"
        elif name not in ("", ":memory:"):
            name = _real_file(name)
        options.update(timeout=0, check_same_thread=False)
        with harness():
            _RealConnection.__init__(self, name, **options)
        self.busy_seconds = timeout
        _Cursor(self).execute("PRAGMA synchronous = OFF")
        self.set_authorizer(_restrict)
        process.sockets[process.next_handle()] = handle = _Handle(self)
        current_kernel().cleanups.append(handle.cut)

    def cursor(self, factory: Any = _Cursor) -> Any:
        return super().cursor(factory)

    def execute(self, *args: Any) -> Any:
        return self.cursor().execute(*args)

    def executemany(self, *args: Any) -> Any:
        return self.cursor().executemany(*args)

    commit = _wait_while_busy("commit")

    def __exit__(self, kind: Any, *error: Any) -> Any:
        if kind is None:
            with suppress(sqlite3.Error):  # the base class retries, rolls back and raises
                self.commit()
        return super().__exit__(kind, *error)


class _Handle:
    """Closes a connection when its process ends, which rolls back the open transaction."""

    def __init__(self, connection: Connection) -> None:
        self._connection = weakref.ref(connection)

    def cut(self, reset: bool = False, silent: bool = False) -> None:
        if (connection := self._connection()) is not None:
            _RealConnection.close(connection)


def connect(database: Any, *args: Any, factory: Any = None, **options: Any) -> Any:
    """Stand in for ``sqlite3.connect``."""
    if factory in (None, _RealConnection):
        factory = Connection
    elif not issubclass(factory, Connection):
        factory = type(factory.__name__, (factory, Connection), {})
    return factory(database, *args, **options)


def _real_file(path: str) -> str:
    """Return the real file that holds the database at a simulated path. Create both if necessary."""
    kernel = current_kernel()
    try:
        descriptor = open_descriptor(path, os.O_RDWR | os.O_CREAT)
    except OSError as error:
        raise sqlite3.OperationalError("unable to open database file") from error
    file = find_file(descriptor)
    kernel.close(descriptor)
    assert file.inode is not None
    file.system.persist_path(file.node)
    with harness():
        if kernel.scratch is None:
            kernel.scratch = tempfile.mkdtemp(prefix="tercet-sqlite-")
            kernel.cleanups.append(partial(shutil.rmtree, kernel.scratch, ignore_errors=True))
        real = os.path.join(kernel.scratch, f"{file.process.host.index}-{file.inode.number}")
        if not os.path.exists(real):
            with open(real, "wb") as copy:  # of a real database, if the path names one
                copy.write(file.inode.read(0, file.inode.size))
    return real


def _restrict(action: int, name: str | None, value: str | None, *_: object) -> int:
    """Deny ``ATTACH`` and ``VACUUM INTO``, which would write real files, and ignore pragmas that wait."""
    if action == sqlite3.SQLITE_ATTACH and name not in ("", ":memory:"):
        return sqlite3.SQLITE_DENY
    is_ignored = action == sqlite3.SQLITE_PRAGMA and str(name).lower() in ("busy_timeout", "synchronous")
    return sqlite3.SQLITE_IGNORE if is_ignored and value is not None else sqlite3.SQLITE_OK
