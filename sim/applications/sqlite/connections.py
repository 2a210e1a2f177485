"""Stand-ins for the classes of ``sqlite3``. They run the real SQLite on the VFS in ``sqlite_vfs``.

Each method is a system call. It also holds a simulated lock of the connection: a thread can be suspended in a
callback while SQLite holds the connection's real mutex, and no other thread may wait for that mutex.

If the VFS cannot be registered, connections are "trusted": they use real files (see ``sqlite_trusted``).

A connection ends with its process. After a kill, it is closed without I/O, which releases its file locks.

The VFS is SQLite's interface to the operating system, and SQLite calls its Python callbacks for all I/O. A
callback cannot raise through C code, so it stores its exception in the thread-local ``pending.error``. Each
simulated connection has a *session*, which holds its lock and its process. A connection that was opened
outside a simulation has none, and behaves as usual.
"""

from __future__ import annotations

import ctypes
import os
import sqlite3
import sys
import threading
import weakref
from abc import ABCMeta
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial, wraps
from itertools import count
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, quote, unquote

from ...engine.escape_guard import is_guarded_thread, refuse
from ...host_os.host_thread import HostThread
from ...host_os.kernel import Kernel, block, current_kernel, current_process, system_call
from ...host_os.process.threads import sleep
from ...host_os.process_state import ExitHandler, ProcessState
from ...host_os.waiting import WaitQueue
from ...world.host import Process, ProcessDied
from . import sqlite_trusted, sqlite_vfs
from .sqlite_vfs import pending

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_RealConnection: Any = sqlite3.Connection
_RealCursor: Any = sqlite3.Cursor
#: The parameters of ``sqlite3.connect`` after the database, in their order.
_CONNECT_PARAMETERS: Final = (
    "timeout",
    "detect_types",
    "isolation_level",
    "check_same_thread",
    "factory",
    "cached_statements",
    "uri",
)
_IMMUTABLE_TYPE_FLAG: Final = 1 << 8  # the flag of a class in C; the escape guard refuses its connections
_DEFAULT_BUSY_SECONDS: Final = 5.0
_BUSY_POLL_SECONDS: Final = 0.005
_DEFAULT_BACKUP_SLEEP_SECONDS: Final = 0.25
#: The methods that a trusted connection repeats while the database is locked.
_RETRIED_METHODS: Final = ("execute", "executemany", "commit")
_WRONG_THREAD_MESSAGE: Final = (
    "SQLite objects created in a thread can only be used in that same thread. The object was created in"
    " thread id {} and this is thread id {}."
)


def _is_in_simulation() -> bool:
    return Kernel.current is not None and is_guarded_thread()


def _state_if_caller_handles_signals() -> ProcessState | None:
    """Return the state of the caller's process if the caller is its main thread, and otherwise None."""
    caller = current_kernel().running_thread  # None for a Trio task
    if caller is not None and caller.is_main:
        return caller.state
    return None


class _Mutex:
    """A reentrant simulated lock. Code that cannot wait for it leaves its work to the holder."""

    def __init__(self) -> None:
        self._holder: object = None  # the thread that holds it; None also stands for a Trio task
        self._acquisitions = 0  # how often the holder has acquired it; 0 if it is free
        self._released = WaitQueue()  # fires when it becomes free
        self._calls_before_release: list[Callable[[], object]] = []  # from ``run_when_free``

    def acquire(self) -> None:
        """Take the lock, after waiting for it if another thread holds it."""
        caller = current_kernel().running_thread
        is_held_by_other = self._acquisitions > 0 and self._holder is not caller
        if is_held_by_other:
            call = "a call of an SQLite connection in use"  # for the error if the caller cannot wait
            no_timeout = None
            block(call, lambda: self._acquisitions == 0, no_timeout, self._released, ends_step=False)
        self._holder = caller
        self._acquisitions += 1

    def release(self) -> None:
        """Undo one ``acquire``. Before the lock becomes free, call the functions of ``run_when_free``."""
        try:
            # Only the outermost ``release`` makes these calls. The lock is still held during them, and they
            # may add further functions.
            while self._acquisitions == 1 and self._calls_before_release:
                function = self._calls_before_release.pop(0)
                function()
        finally:
            self._acquisitions -= 1
            if not self._acquisitions:
                self._holder = None
                self._released.fire()

    def run_when_free(self, function: Callable[[], object]) -> None:
        """Call ``function`` under the lock: now if the lock is free, or else before its release.

        This never waits, so finalizers can use it.
        """
        self._calls_before_release.append(function)
        if self._acquisitions == 0:
            # The lock is free. Take it and release it again, because ``release`` calls the function. This
            # avoids ``acquire``, which needs a run in progress, whereas a finalizer can run later.
            kernel = Kernel.current
            self._holder = None if kernel is None else kernel.running_thread
            self._acquisitions = 1
            self.release()


class _SharedCache:
    """The in-memory databases that the connections of one process share by name."""

    by_process: Final = weakref.WeakKeyDictionary[Process, "_SharedCache"]()
    _numbers = count()

    def __init__(self) -> None:
        #: Precedes the names of the databases, because SQLite has one namespace for the real process.
        self.prefix = f"{next(self._numbers)}-"
        self.mutex = _Mutex()  # the connections share a real mutex, too


class _OpeningThread(NamedTuple):
    """The thread that has opened a connection."""

    thread: HostThread | None  # None stands for a Trio task
    ident: int  # its ``threading.get_ident()``, for the error message


class _Session:
    """The simulation's state of one connection.

    It checks the thread itself, because real thread IDs are reused unpredictably, and because it closes the
    connection from any thread.
    """

    def __init__(self, connection: Any, process: Process, mutex: _Mutex, checks_thread: bool) -> None:
        """Register the connection with ``process``, so that it is closed when the process ends."""
        self.process = process  # the process that has opened the connection
        self.mutex = mutex  # held during each call of SQLite
        #: The connection's cursors, by their ``id``.
        self.cursors: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        #: How long ``call_with_busy_retries`` retries while the database is locked. It is 0 with the
        #: simulated VFS, where SQLite itself waits in virtual time.
        self.busy_retry_seconds = 0.0
        self._connection = weakref.ref(connection)
        #: With ``check_same_thread``, the only thread that may use the connection. Otherwise None.
        self._required_thread: _OpeningThread | None = None
        if checks_thread:
            self._required_thread = _OpeningThread(current_kernel().running_thread, threading.get_ident())
        # When the process ends, ``cut`` closes the connection without I/O.
        self._handle = process.next_handle()
        process.resources[self._handle] = self
        # If the process exits normally, an exit handler closes its connections in the usual way before that.
        _register_exit_handler()
        if sys.version_info >= (3, 13):  # a connection that outlives the run would warn in a later test
            current_kernel().cleanups.append(self.cut)

    def check_caller(self, process: Process) -> None:
        """Raise an error unless the calling thread of ``process`` may use the connection."""
        # If the process that opened the connection has ended, that has closed the connection. ``sqlite3``
        # then rejects the call itself.
        if process is not self.process and self.process.alive:
            refuse("an SQLite connection of another process", "let each program open its own")
        required = self._required_thread  # None unless the connection has ``check_same_thread``
        if required is not None and required.thread is not current_kernel().running_thread:
            message = _WRONG_THREAD_MESSAGE.format(required.ident, threading.get_ident())
            raise sqlite3.ProgrammingError(message)

    def call(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a function of the C module ``_sqlite3`` under the connection's lock, and return its result.

        SQLite calls back into Python for its I/O, but no exception can pass through its C code. So three
        things wait until the function has returned: the exception of a callback, which the VFS stores in
        ``pending.error``; the ``ProcessDied`` of a kill; and signal handlers. Their exceptions replace
        SQLite's own result or error.
        """
        self.mutex.acquire()
        # Let the callbacks store an exception. Calls can nest, so the previous value is restored afterward.
        outer_will_be_raised = pending.will_be_raised
        pending.will_be_raised = True
        was_alive = self.process.alive
        # As CPython does in C code, hold back the signal handlers.
        main_thread_state = _state_if_caller_handles_signals()
        if main_thread_state is not None:
            was_deferring = main_thread_state.defers_handlers
            main_thread_state.defers_handlers = True
        try:
            return function(*args, **options)
        finally:
            # Undo the preparations first, because each of the steps after them can raise.
            callback_error = pending.error
            pending.error = None
            pending.will_be_raised = outer_will_be_raised
            self.mutex.release()
            if main_thread_state is not None:
                main_thread_state.defers_handlers = was_deferring

            if callback_error is not None:
                raise callback_error from None
            # The C module swallows a ``ProcessDied`` from a function that the program has registered with
            # SQLite, as with ``create_function``. So raise it again.
            if was_alive and not self.process.alive:
                raise ProcessDied(self.process.host.name) from None
            if main_thread_state is not None:
                main_thread_state.run_signal_handlers()

    def call_with_busy_retries(self, function: Callable[..., Any], /, *args: Any) -> Any:
        """Like ``call``, but retry for ``busy_retry_seconds`` of virtual time while the database is locked.

        Connections that use real files need this, because SQLite's own wait would take real time.
        """
        retries = int(self.busy_retry_seconds / _BUSY_POLL_SECONDS)
        for _ in range(retries):
            try:
                return self.call(function, *args)
            except sqlite3.OperationalError as error:
                if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_BUSY:
                    raise
            sleep(_BUSY_POLL_SECONDS)
        # The time is up. If the database is still locked, the program gets the error of this last attempt.
        return self.call(function, *args)

    @property
    def retries_when_locked(self) -> bool:
        """Whether the session waits for a locked database in SQLite's place, as it does with a real file."""
        return bool(self.busy_retry_seconds)

    def unregister(self) -> None:
        """Unregister from the process, whose end need not close a connection that the program has closed."""
        self.process.resources.pop(self._handle, None)

    def cut(self, reset: bool = False, silent: bool = False) -> None:
        """Close the connection without I/O, because the process that has opened it is ending.

        A thread of that process may be suspended inside a call of SQLite. When that thread unwinds, SQLite
        rolls its transaction back and changes the WAL index, which other processes use, so the thread still
        needs its file locks. In that case, the connection is closed only after the call has returned, at the
        same virtual time.

        ``reset`` and ``silent`` are unused. The process passes them because it ends its sockets by the same
        method.
        """
        self._required_thread = None  # turns off the check of the calling thread
        self.mutex.run_when_free(self._close_without_io)

    def _close_without_io(self) -> None:
        """Close the connection of a process that has ended, and leave its files as a crash would."""
        # SQLite does its I/O through the callbacks of our VFS, which do none while ``pending.error`` is set.
        previous_error = pending.error
        pending.error = ProcessDied()
        try:
            self.close()
        finally:
            pending.error = previous_error

    def close(self) -> None:
        """Close the connection and its cursors. The caller holds the lock."""
        for cursor in list(self.cursors.values()):  # an unfinished statement would keep the files open
            _close_cursor(cursor)
            # If the program has already closed the connection, closing the cursor fails and leaves its
            # statement open until Python collects the cursor, perhaps after the run. ``Cursor.__init__``
            # drops the cursor's statement even on a closed connection, so call that too.
            with suppress(sqlite3.Error):
                _RealCursor.__init__(cursor, cursor.connection)
        connection = self._connection()  # the reference is weak, so this is None once it has been collected
        if connection is not None:
            with suppress(sqlite3.Error):
                _RealConnection.close(connection)


def _close_at_exit() -> None:
    """Close the connections of a program that ends normally, as CPython does. That checkpoints a WAL."""
    # The non-daemon threads have been joined, so any thread besides the caller is a daemon.
    has_daemon_thread = len(current_kernel().state().threads) > 1
    if has_daemon_thread:  # it may still use the connections
        return
    for resource in list(current_process().resources.values()):
        if isinstance(resource, _Session):
            resource.call(resource.close)


_EXIT_HANDLER: Final = ExitHandler(function=_close_at_exit, call=_close_at_exit)


def _register_exit_handler() -> None:
    """Have the calling process close all of its connections when it exits normally."""
    handlers = current_kernel().state().exit_handlers
    if _EXIT_HANDLER not in handlers:
        # The first entry runs last, after the program's own handlers, which may still use the connections.
        handlers.insert(0, _EXIT_HANDLER)


def _close_cursor(cursor: Any) -> None:
    with suppress(sqlite3.Error):
        _RealCursor.close(cursor)


def _session_of(subject: Any) -> _Session | None:
    """Return the session of a connection, cursor or blob, or None outside the simulation."""
    return subject._tercet_session if _is_in_simulation() else None


def _as_system_call(real_method: Any, *, checks_caller: bool = True) -> Any:
    """Return a wrapper for the method ``real_method`` of a connection, cursor or blob.

    In a simulation, the wrapper is a system call, at which the caller can be preempted or killed, and it
    holds the connection's lock. Outside a simulation, it only calls ``real_method``.

    Args:
        checks_caller: The wrapper rejects threads and processes that may not use the connection.
    """
    can_be_retried = real_method.__name__ in _RETRIED_METHODS

    @wraps(real_method)
    def method(self: Any, /, *args: Any, **options: Any) -> Any:
        """Call ``real_method`` through the connection's session, or directly if it has none."""
        session = _session_of(self)
        if session is None:
            return real_method(self, *args, **options)
        process = system_call()
        if checks_caller:
            session.check_caller(process)
        if can_be_retried and session.retries_when_locked:
            call = session.call_with_busy_retries
        else:
            call = session.call
        log = current_kernel().call_log  # None, except in the run that a failure report shows
        if log is None:
            return call(real_method, self, *args, **options)
        perform = partial(call, real_method, self, *args, **options)
        return log.sql_call(real_method.__name__, (self, *args), perform)

    return method


def _with_setter_as_system_call(attribute: Any) -> property:
    """Return a property for an attribute of a real class, whose setter is a system call.

    Reading an attribute does no I/O, but setting one such as ``autocommit`` can commit.
    """
    # Unlike the real methods, the real setters normally accept a call from any thread.
    setter = _as_system_call(attribute.__set__, checks_caller=False)
    return property(attribute.__get__, setter, attribute.__delete__)


def _with_system_calls(real_class: type, names: str) -> Callable[[type], Any]:
    """Return a class decorator that copies members of ``real_class``, each wrapped by ``_as_system_call``.

    Args:
        names: The names of the methods and attributes to copy, separated by spaces.
    """

    def decorate(mixin: type) -> type:
        for name in names.split():
            member = vars(real_class).get(name)
            if member is None:  # this version of Python lacks it
                continue
            if callable(member):
                setattr(mixin, name, _as_system_call(member))
            else:  # an attribute such as ``autocommit``, whose assignment can do I/O
                setattr(mixin, name, _with_setter_as_system_call(member))
        return mixin

    return decorate


# -- cursors and blobs ----------------------------------------------------------------------------


@_with_system_calls(
    _RealCursor, "execute executemany executescript fetchone fetchmany fetchall __next__ close"
)
class _CursorMethods:
    """A mixin with the simulated methods of a cursor."""

    __slots__ = ()
    _tercet_session: _Session | None = None

    def __init__(self, connection: Any, /) -> None:
        """Initialize the cursor. For a simulated connection, do so under the lock and join its session."""
        session = _session_of(connection) if isinstance(connection, _ConnectionMethods) else None
        if session is None:
            _RealCursor.__init__(self, connection)
            return
        session.check_caller(current_process())  # raises if this thread may not use the connection
        session.call(_RealCursor.__init__, self, connection)
        # A program's subclass may define a ``__setattr__``, which must not see or reject this attribute.
        vars(self)["_tercet_session"] = session
        # The session closes its cursors when the process ends.
        session.cursors[id(self)] = self

    def __del__(self) -> None:
        """Reset the statement under the simulated lock. The C module would wait for the real mutex."""
        session = self._tercet_session
        if session is not None:
            session.mutex.run_when_free(partial(_close_cursor, self))


def _blob_method(name: str) -> Any:
    """Return a method of ``_Blob`` that calls the real blob's method as a system call."""
    return _as_system_call(lambda self, *args: getattr(self._blob, name)(*args))


class _Blob:
    """Wraps an ``sqlite3.Blob``, which cannot be subclassed."""

    __class__ = sqlite3.Blob  # type: ignore[assignment]  # for ``isinstance``
    __iter__ = None  # or Python would derive it from ``__getitem__``

    def __init__(self, session: _Session, blob: sqlite3.Blob) -> None:
        self._tercet_session = session
        self._blob = blob

    read = _blob_method("read")
    write = _blob_method("write")
    seek = _blob_method("seek")
    tell = _blob_method("tell")
    close = _blob_method("close")
    __len__ = _blob_method("__len__")
    __getitem__ = _blob_method("__getitem__")
    __setitem__ = _blob_method("__setitem__")
    __delitem__ = _blob_method("__delitem__")
    _enter = _blob_method("__enter__")
    __exit__ = _blob_method("__exit__")

    def __contains__(self, item: object) -> bool:
        """Raise the real blob's ``TypeError``. Without this, Python would search with ``__getitem__``."""
        return item in self._blob  # type: ignore[operator]

    def __enter__(self) -> _Blob:
        self._enter()
        return self

    def __del__(self) -> None:
        """Close the real blob under the simulated lock. Python closes it when its last reference goes."""
        # Move that reference into a list, which the lock's holder then clears.
        last_reference = [vars(self).pop("_blob")]
        self._tercet_session.mutex.run_when_free(last_reference.clear)


# -- connections ----------------------------------------------------------------------------------


def _split_uri(name: bytes, is_uri: bool, library: ctypes.CDLL | None) -> tuple[str, str]:
    """Return the path and the query of the URI for a database, whose ``name`` is a file name or a URI.

    The path is percent-encoded. A plain file name has an empty query.

    Args:
        is_uri: The program has passed ``uri=True`` to ``connect``.
        library: The SQLite library, or None if this build of Python does not let ``ctypes`` call it.
    """
    if not _is_treated_as_uri(name, is_uri, library):
        return quote(name, safe=""), ""
    uri = os.fsdecode(name).removeprefix("file:")
    without_fragment, _, _ = uri.partition("#")
    path, _, query = without_fragment.partition("?")
    return path, query


def _is_treated_as_uri(name: bytes, is_uri: bool, library: ctypes.CDLL | None) -> bool:
    """Return whether SQLite parses a database's name as a URI. ``is_uri`` is the program's ``uri``."""
    if not name.startswith(b"file:"):
        return False
    if is_uri:
        return True
    # A library that is compiled with USE_URI accepts URIs even without ``uri=True``.
    return library is not None and bool(library.sqlite3_compileoption_used(b"USE_URI"))


def _uri_and_mutex(database: Any, is_uri: bool, process: Process) -> tuple[str, _Mutex]:
    """Translate the program's name of a database into the URI that the real SQLite must open.

    Args:
        database: The program's first argument of ``connect``.
        is_uri: The program has passed ``uri=True``.
        process: The process that opens the database.

    Returns:
        The URI, and the simulated lock that the new connection must hold while it calls SQLite.
    """
    name = os.fsencode(database)
    library = sqlite_vfs.load_library()  # None if the interpreter does not let the VFS be registered
    if b"\0" in name:
        raise ValueError("embedded null byte")
    path, query = _split_uri(name, is_uri, library)
    parameters = dict(parse_qsl(query))
    if parameters.get("vfs", "unix") != "unix":
        refuse(f"SQLite's VFS {parameters['vfs']!r}", "only the default VFS is simulated")
    # An empty path requests a private temporary database, which has no file name either.
    is_in_memory = unquote(path) in ("", ":memory:") or parameters.get("mode") == "memory"

    is_shared_by_name = path != "" and parameters.get("cache") == "shared"
    if is_in_memory and is_shared_by_name:
        # Only the connections of one simulated process may share this database, so its name gets a prefix.
        cache = _SharedCache.by_process.setdefault(process, _SharedCache())
        path = cache.prefix + path
        query = f"{query}&mode=memory"  # or SQLite would take a prefixed ":memory:" for a file name
        # Inside SQLite, these connections share a real mutex. A thread must wait for a simulated one instead.
        mutex = cache.mutex
    else:
        mutex = _Mutex()

    if library is not None:
        sqlite_vfs.activate(library)
        return f"file:{path}?{query}&vfs={sqlite_vfs.NAME}", mutex
    # Without the simulated VFS, a real temporary file holds the database.
    if not is_in_memory:
        simulated_path = unquote(path, errors="surrogateescape")
        path = quote(sqlite_trusted.backing_file_path(simulated_path))
    return f"file:{path}?{query}", mutex


def _are_arguments_malformed(args: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether ``connect`` has too many arguments, or has one both by position and by name."""
    if len(args) > len(_CONNECT_PARAMETERS):
        return True
    passed_by_position = _CONNECT_PARAMETERS[: len(args)]
    return any(name in options for name in passed_by_position)


def _disable_syncs_and_attach(connection: Any) -> None:
    """Turn off syncs, which take real time, and ``ATTACH``, which would write other real files.

    This is for a connection whose database is a real temporary file, and not on the simulated disk.
    """
    # The file is temporary, so it need not be synced. The pragma fails if a transaction is already open,
    # which is harmless.
    with suppress(sqlite3.OperationalError):
        _RealCursor(connection).execute("PRAGMA synchronous = OFF")
    # The authorizer denies ``ATTACH``, and ignores a pragma that would turn the syncs on again.
    _RealConnection.set_authorizer(connection, sqlite_trusted.authorize)


def _after_backup_step(
    progress: Callable[..., object] | None, retry_seconds: float, status: int, remaining: int, total: int
) -> None:
    """Call the program's ``progress`` function, and sleep in virtual time if a database was locked.

    ``Connection.backup`` passes the last three arguments: SQLite's result code, and two counts of pages.
    """
    system_call()  # the caller can be preempted or killed between two steps
    if progress is not None:
        progress(status, remaining, total)
    if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        sleep(retry_seconds)


@_with_system_calls(
    _RealConnection,
    "__call__ commit rollback create_function create_aggregate create_window_function create_collation"
    " set_authorizer set_progress_handler set_trace_callback serialize deserialize getlimit setlimit"
    " getconfig setconfig isolation_level autocommit",
)
class _ConnectionMethods:
    """A mixin with the simulated methods of a connection.

    They call each other through the class, because the C module does not call a subclass's overrides either.
    """

    __slots__ = ()
    _tercet_session: _Session | None = None
    _close = _as_system_call(_RealConnection.close)
    _exit = _as_system_call(_RealConnection.__exit__)
    _cursor = _as_system_call(_RealConnection.cursor)
    _open_blob = _as_system_call(_RealConnection.blobopen)

    def __init__(self, database: Any, *args: Any, **options: Any) -> None:
        """Open a database. In a simulation, open it on the caller's simulated disk.

        A simulated connection gets a ``_Session``, through which all its calls of SQLite go. The session
        holds a mutex during each call, and closes the connection when the process ends.
        """
        # For malformed arguments, the real constructor raises the usual ``TypeError``.
        if not _is_in_simulation() or _are_arguments_malformed(args, options):
            _RealConnection.__init__(self, database, *args, **options)
            return
        # Name all arguments, so that some can be replaced below.
        options |= dict(zip(_CONNECT_PARAMETERS, args, strict=False))
        process = system_call()
        # If the simulated VFS is unavailable, SQLite keeps the data in a real file, which faults cannot
        # affect.
        uses_real_file = sqlite_vfs.load_library() is None
        uri, mutex = _uri_and_mutex(database, is_uri=options.get("uri", False), process=process)
        session = _Session(self, process, mutex, checks_thread=options.get("check_same_thread", True))
        # A program's subclass may define a ``__setattr__``, which must not see or reject this attribute.
        vars(self)["_tercet_session"] = session
        # SQLite gets the path as a URI. The session checks the thread, because real thread IDs are reused.
        options.update(uri=True, check_same_thread=False)
        if uses_real_file:
            # The test's summary then tells the user that SQLite was not simulated.
            current_kernel().untested_assumptions.add("SQLite")
            # SQLite would wait for a locked database in real time. The session waits instead.
            session.busy_retry_seconds = options.get("timeout", _DEFAULT_BUSY_SECONDS)
            options["timeout"] = 0

        open_database = partial(session.call, _RealConnection.__init__, self, uri, **options)
        log = current_kernel().call_log  # None, except in the run that a failure report shows
        if log is None:
            open_database()
        else:
            log.sql_call("connect", (self, database), open_database)
        if uses_real_file:
            _disable_syncs_and_attach(self)

    def cursor(self, factory: Any = _RealCursor) -> Any:
        """Return a new cursor. In a simulation, its default class is the stand-in."""
        if factory is _RealCursor and _session_of(self) is not None:
            factory = Cursor
        return _ConnectionMethods._cursor(self, factory)

    def execute(self, /, *args: Any) -> Any:
        return _ConnectionMethods.cursor(self).execute(*args)

    def executemany(self, /, *args: Any) -> Any:
        return _ConnectionMethods.cursor(self).executemany(*args)

    def executescript(self, /, *args: Any) -> Any:
        return _ConnectionMethods.cursor(self).executescript(*args)

    def blobopen(self, /, *args: Any, **options: Any) -> Any:
        blob = _ConnectionMethods._open_blob(self, *args, **options)
        session = _session_of(self)
        return blob if session is None else _Blob(session, blob)

    def backup(self, target: Any, **options: Any) -> None:
        """Copy the database to the connection ``target``. In a simulation, waits take virtual time."""
        session = _session_of(self)
        progress = options.get("progress")
        is_progress_invalid = progress is not None and not callable(progress)
        # A connection has no session if it is not simulated. For an invalid ``progress``, the real method
        # raises the usual ``TypeError``.
        if session is None or is_progress_invalid:
            _RealConnection.backup(self, target, **options)
            return
        retry_seconds = max(options.get("sleep", _DEFAULT_BACKUP_SLEEP_SECONDS), 0)
        target_session = _session_of(target) if isinstance(target, _ConnectionMethods) else None
        process = system_call()
        session.check_caller(process)
        is_unsimulated_target = target_session is None and isinstance(target, _RealConnection)
        if is_unsimulated_target:
            refuse("a backup to an SQLite connection from before the run", "it could change a real file")

        # While a database is locked, the real method sleeps in real time between its steps. Turn that off,
        # and sleep in the callback that follows each step instead.
        options.update(sleep=0, progress=partial(_after_backup_step, progress, retry_seconds))
        # SQLite uses both connections, so nest two ``call``s, each of which holds the lock of its session. If
        # ``target`` is no connection at all, it has no session, and the real method raises ``TypeError``.
        copy_under_own_lock = partial(session.call, _RealConnection.backup, self, target, **options)
        outer_session = session if target_session is None else target_session
        outer_session.call(copy_under_own_lock)

    def close(self) -> None:
        """Close the connection, and cancel the cleanup that would close it when its process ends."""
        _ConnectionMethods._close(self)
        session = _session_of(self)
        # The session performs that cleanup. A remaining cursor still needs it, as it can keep files open.
        if session is not None and not session.cursors:
            session.unregister()

    def __exit__(self, exception_type: Any, *details: Any) -> Any:
        """Commit or roll back at the end of a ``with`` statement."""
        session = _session_of(self)
        # If the session does the waiting, the commit in the real ``__exit__`` would fail at once on a locked
        # database. So first commit through our own method, which retries in virtual time.
        if exception_type is None and session is not None and session.retries_when_locked:
            with suppress(sqlite3.Error):  # the C module will retry, roll back and raise
                _ConnectionMethods.commit(self)  # type: ignore[attr-defined]
        return _ConnectionMethods._exit(self, exception_type, *details)


class _StandInType(ABCMeta):
    """Makes ``isinstance`` and ``issubclass`` treat a stand-in as the real class.

    It derives from ``ABCMeta`` so that a user's class can have both a stand-in and an ABC as bases.
    """

    def __instancecheck__(cls, instance: object) -> bool:
        return cls.__subclasscheck__(type(instance))

    def __subclasscheck__(cls, subclass: type) -> bool:
        if cls in (Connection, Cursor):  # a stand-in itself, and not a program's subclass of one
            real_class = cls.__bases__[-1]
            return type.__subclasscheck__(real_class, subclass)
        return type.__subclasscheck__(cls, subclass)


class Connection(_ConnectionMethods, sqlite3.Connection, metaclass=_StandInType):
    """Stands in for ``sqlite3.Connection``."""

    __module__ = "sqlite3"


class Cursor(_CursorMethods, sqlite3.Cursor, metaclass=_StandInType):
    """Stands in for ``sqlite3.Cursor``."""

    __module__ = "sqlite3"


def connect(database: Any, *args: Any, **options: Any) -> Any:
    """Stand in for ``sqlite3.connect``."""
    arguments = dict(zip(_CONNECT_PARAMETERS, args, strict=False)) | options
    factory = arguments.get("factory", Connection)
    # A program may have imported the real class before the run replaced it.
    if factory is _RealConnection:
        factory = Connection
    return factory(database, *args, **options)


@contextmanager
def simulated_subclasses() -> Iterator[None]:
    """In the body, give the simulated methods to the subclasses that were defined before the run.

    They inherit from the real ``Connection`` or ``Cursor``, and would bypass the simulation. So the mixin is
    inserted before the real class in their bases, and removed again at the end.
    """
    original_bases: dict[type, tuple[type, ...]] = {}
    for real_class, mixin in ((_RealConnection, _ConnectionMethods), (_RealCursor, _CursorMethods)):
        for subclass in real_class.__subclasses__():
            is_written_in_c = subclass.__flags__ & _IMMUTABLE_TYPE_FLAG  # its bases cannot be changed
            if issubclass(subclass, mixin) or is_written_in_c:
                continue
            original_bases[subclass] = subclass.__bases__
            bases = list(subclass.__bases__)
            bases.insert(bases.index(real_class), mixin)
            subclass.__bases__ = tuple(bases)
    try:
        yield
    finally:
        for subclass, original in original_bases.items():
            subclass.__bases__ = original
