"""The table of everything that a run replaces, and the code that installs and restores it.

A replaced function calls its stand-in only in the thread that has the turn. Other threads, and references
that outlive the run, get the real behavior. ``sim.engine.escape_guard`` rejects the remaining system calls.
"""

from __future__ import annotations

import dbm.dumb
import gc
import importlib._bootstrap
import logging
import os
import pkgutil
import random
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from functools import cache, partial, update_wrapper
from itertools import count
from types import FunctionType, MethodDescriptorType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import trio

from ..engine.escape_guard import harness, is_guarded_thread, refuse
from ..world.host import ProcessDied
from . import trio_api
from .commands import children, fork_hints, gunicorn_workers, multiprocess, subprocesses
from .commands.main import current_commands
from .databases import sqlite
from .fs import directories, file_objects, files, locks, memory_map, metadata
from .io import buffering, descriptors, polling
from .isolation import mocking
from .isolation.barrier import Barrier, supervisor_connection
from .isolation.loop_thread import LoopThread
from .isolation.real_calls import unlisted_calls
from .isolation.rebinding import References
from .isolation.watchdog import watch
from .kernel import FIRST_DESCRIPTOR, Kernel, current_kernel, current_process, end_call
from .network import sockets, tls
from .process import (
    alarms,
    environment,
    family,
    finalizers,
    hashes,
    queries,
    shutdown,
    signals,
    thread_locks,
    threads,
)
from .servers import libpq

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["STAND_INS", "installed", "prepare", "remove_leftovers"]

#: Code that uses the real disk on behalf of the test runner or of Tercet itself.
_REAL_DISK_USERS: Final = (
    "_pytest.", "hypothesis.", "coverage.", "linecache", "tercet.net.tls.load_pem",
    "zoneinfo.",  # it caches each zone, so its calls would make the first run differ from later ones
)  # fmt: skip
_IMPORT_SYSTEM: Final = ("importlib._bootstrap", "_frozen_importlib")
#: The built-in module whose functions ``os`` exports. Programs can also call them there.
_SYSTEM_MODULE: Final = sys.modules[os.name]
#: The sets in ``os`` in which programs look up whether a function supports an argument.
_CAPABILITIES: Final = (
    "supports_dir_fd",
    "supports_fd",
    "supports_follow_symlinks",
    "supports_effective_ids",
)
#: The keywords under which a call can pass its first argument.
_SUBJECTS: Final = ("fd", "file", "path")
_real_call_handlers, _real_asctime = logging.Logger.callHandlers, time.asctime
_real_load_module = vars(importlib._bootstrap)["_load_unlocked"]


class _Class(NamedTuple):
    """A class that replaces another one. Its ``__new__`` serves the callers outside the simulation."""

    value: type


class _Fresh(NamedTuple):
    """Module state that each run creates anew."""

    create: Callable[[], object]


class _When(NamedTuple):
    """A stand-in for the calls whose arguments satisfy ``applies``. The others are real."""

    applies: Callable[[tuple[Any, ...]], bool]
    stand_in: Callable[..., Any]


def _has_simulated_descriptor(args: tuple[Any, ...]) -> bool:
    number = args[0].fileno() if args and hasattr(args[0], "fileno") else args[0] if args else None
    return isinstance(number, int) and FIRST_DESCRIPTOR <= number < 1 << 31


def _has_simulated_path(args: tuple[Any, ...]) -> bool:
    if args and isinstance(args[0], int):
        return _has_simulated_descriptor(args)
    return _is_called_by_a_program()


def _has_simulated_directory(args: tuple[Any, ...]) -> bool:
    """In a command, even the import system must resolve a relative path from the command's directory."""
    return current_commands().is_in_command or _is_called_by_a_program()


def _is_call_of_a_program(args: tuple[Any, ...]) -> bool:
    return _has_simulated_descriptor(args) or _is_called_by_a_program()


def _opens_code_for_a_program(args: tuple[Any, ...]) -> bool:
    return not file_objects.is_importer(sys._getframe(2)) and _is_called_by_a_program()


def _is_called_by_a_program() -> bool:
    frame: Any = sys._getframe(3)
    while frame is not None:  # up to the first caller outside the standard library
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_REAL_DISK_USERS):
            return False
        if module.startswith(_IMPORT_SYSTEM) and file_objects.is_importer(frame):
            return False
        if module.partition(".")[0] not in sys.stdlib_module_names and not module.startswith(__package__):
            break
        frame = frame.f_back
    return True


def _is_in_command(args: tuple[Any, ...]) -> bool:
    return current_commands().is_in_command


def _is_exit_handler_of_a_program(args: tuple[Any, ...]) -> bool:
    """The handler of ``weakref`` also serves the objects of the real process."""
    return getattr(args[0], "__module__", "") != "weakref"


_MAY_USE_REAL_FILES: Final = (
    _has_simulated_path,
    _has_simulated_directory,
    _is_call_of_a_program,
    _opens_code_for_a_program,
)
_by_descriptor = partial(_When, _has_simulated_descriptor)
_by_caller = partial(_When, _is_call_of_a_program)  # also for real descriptors
_by_path = partial(_When, _has_simulated_path)


def _rejecting(name: str, reason: str) -> Callable[..., Any]:
    return lambda *_, **__: refuse(name, reason)


def _refused(names: str, reason: str) -> dict[str, Callable[..., Any]]:
    return {name: _rejecting(name, reason) for name in names.split()}


def _returns(value: object) -> Callable[..., object]:
    return lambda *_, **__: value


def _initialize_mime_types(files: Any = None) -> None:
    """Read the system's tables without a simulated call, because only the first run needs to."""
    mimetypes = sys.modules["mimetypes"]
    if files is None or not mimetypes.inited:
        with harness():
            mimetypes.init()
    if files is not None:
        mimetypes.init.__wrapped__(files)


def _seconds(read_ns: Callable[..., int]) -> Callable[..., float]:
    return lambda *args: read_ns(*args) / 1e9


def _log_unless_dead(logger: logging.Logger, record: logging.LogRecord) -> None:
    with ExitStack() as stack:
        with suppress(ProcessDied):
            if not (process := current_process()).alive:
                return
            current_kernel().on_log(process.host.name, record)
            state = current_kernel().state()
            state.is_logging = True
            stack.callback(setattr, state, "is_logging", False)
        _real_call_handlers(logger, record)


def _load_module(spec: Any) -> object:
    if current_commands().is_in_command:
        module = _real_load_module(spec)
        if spec.name in _ADAPTERS:
            _ADAPTERS[spec.name](module)
        else:
            _patch_private_copy(spec.name)
        return module
    module = finalizers.load_module(spec)
    _patches().add_package(spec.name)
    return module


def _patch_private_copy(package: str) -> None:
    """Install the stand-ins in a command's copy of a top-level package. The copy ends with the run."""
    for name, stand_in in _stand_ins_by_package().get(package, ()):
        path, _, attribute = name.rpartition(".")
        with suppress(ImportError, AttributeError):  # this version of the package lacks it
            owner = pkgutil.resolve_name(path)
            if isinstance(stand_in, _Fresh):
                setattr(owner, attribute, stand_in.create())
            else:
                setattr(owner, attribute, _replacement_of(getattr(owner, attribute), stand_in))


@cache
def _stand_ins_by_package() -> dict[str, list[tuple[str, Any]]]:
    packages: dict[str, list[tuple[str, Any]]] = {}
    for names, stand_in in STAND_INS.items():
        for name in names.split():
            packages.setdefault(name.partition(".")[0], []).append((name, stand_in))
    return packages


#: By the name of a module, the function that changes a command's copy of it, in place of ``STAND_INS``.
_ADAPTERS: Final = multiprocess.ADAPTERS | gunicorn_workers.ADAPTERS
_NEEDS_COMMAND: Final = (
    "a function shares its modules with the test; run this program as a command, such as 'python -m app'"
)
_REAL_SYSTEM: Final = "it is not simulated, and would act on the real system"
_OWN_IO: Final = "its C code does its own I/O, which cannot be simulated"

#: The stand-ins, by qualified name. Several names in one key share the stand-in. A name is skipped if the
#: platform lacks it, or if it belongs to a third-party package that has not been imported.
STAND_INS: Final[Mapping[str, Any]] = {
    # Clocks. ``environment.host_dates`` covers ``datetime`` and the other functions of ``time``.
    "time.time_ns": environment.wall_ns,
    "time.time": _seconds(environment.wall_ns),
    "time.monotonic_ns time.perf_counter_ns time.process_time_ns": environment.monotonic_ns,
    "time.thread_time_ns": environment.monotonic_ns,
    "time.monotonic time.perf_counter time.process_time time.thread_time": _seconds(environment.monotonic_ns),
    "time.clock_gettime_ns": environment.clock_ns,
    "time.clock_gettime": _seconds(environment.clock_ns),
    "time.ctime": lambda seconds=None: _real_asctime(time.localtime(seconds)),
    "time.asctime": lambda *fields: _real_asctime(*fields or [time.localtime()]),
    "os.times": lambda: os.times_result((now := time.monotonic(), 0.0, 0.0, 0.0, now)),
    "time.sleep": threads.sleep,
    # Entropy and identity
    "os.urandom os.getrandom random._urandom ssl.RAND_bytes": environment.urandom,
    "random.Random.seed": environment.seed_generator,
    "random.seed": partial(environment.seed_generator, random._inst),
    "uuid.uuid1": environment.time_based_uuid,
    "uuid.getnode": lambda: 0x0200_0000_0000 + current_process().host.index,
    "os.getpid": environment.process_id,
    "os.getppid": family.parent_id,
    "os.uname": environment.uname,
    "platform.node": lambda: current_process().host.name,
    "os.sched_yield": lambda: threads.sleep(0),
    "socket.gethostname": lambda: current_process().host.name,
    # Queries about the machine
    "platform._uname_cache platform._os_release_cache": _Fresh(lambda: None),
    "platform._platform_cache": _Fresh(dict),
    "platform._Processor.get": _returns(""),  # unknown, as on Debian
    "platform._syscmd_file": queries.describe_executable,
    "ctypes.util._findSoname_ldconfig": queries.find_shared_library,
    "ctypes.util._findLib_gcc ctypes.util._findLib_ld": _returns(None),  # as without a compiler
    "mimetypes.init": _initialize_mime_types,
    "os.cpu_count os.process_cpu_count": _returns(queries.CPU_COUNT),
    "os.sched_getaffinity": queries.of_process(lambda: set(range(queries.CPU_COUNT))),
    "psutil._pslinux.Process.cpu_affinity_get": lambda process: list(range(queries.CPU_COUNT)),
    "os.sched_getscheduler": queries.of_process(lambda: 0),  # SCHED_OTHER
    "os.sched_getparam": queries.of_process(lambda: _SYSTEM_MODULE.sched_param(0)),
    "os.getpriority": queries.priority,
    "os.getloadavg": _returns((0.0, 0.0, 0.0)),
    "os.sysconf": queries.configuration,
    "resource.getrusage": queries.resource_usage,
    "socket.if_nameindex": lambda: list(queries.INTERFACES),
    "socket.if_nametoindex": queries.interface_index,
    "socket.if_indextoname": queries.interface_name,
    # The tools with which a test replaces functions
    **{
        f"_pytest.monkeypatch.MonkeyPatch.{method}": mocking.recorded(method)
        for method in ("setattr", "delattr", "setitem", "delitem", "syspath_prepend")
    },
    "_pytest.monkeypatch.MonkeyPatch.chdir": mocking.change_directory,
    "_pytest.monkeypatch.MonkeyPatch.undo": mocking.undo,
    "unittest.mock._patch.start unittest.mock._patch_dict.start": mocking.start_patch,
    # Signals and exit handlers
    "signal.alarm": alarms.alarm,
    "signal.setitimer": alarms.set_timer,
    "signal.getitimer": alarms.get_timer,
    "signal.signal": signals.set_handler,
    "signal.getsignal": signals.get_handler,
    "signal.set_wakeup_fd": signals.set_wakeup_descriptor,
    "signal.siginterrupt": _returns(None),  # Python retries interrupted calls in any case
    "signal.pause": signals.pause,
    "signal.pthread_sigmask": signals.set_mask,
    "signal.sigpending": signals.pending,
    "signal.sigwait": signals.wait,
    "signal.raise_signal": signals.raise_signal,
    "os.kill": signals.kill,
    "os.killpg": lambda group, number: signals.kill(-group, number),
    "trio.open_signal_receiver": signals.open_receiver,
    "atexit.unregister": _When(_is_exit_handler_of_a_program, shutdown.unregister),
    "weakref.finalize.__init__": finalizers.create_finalizer,
    "importlib._bootstrap._load_unlocked": _load_module,
    "warnings._showwarnmsg": finalizers.show_warning,
    "atexit.register": _When(_is_exit_handler_of_a_program, shutdown.register),
    "threading._register_atexit": _When(_is_in_command, shutdown.register_before_join),
    "threading._shutdown": shutdown.end_threads,
    # Child processes
    "subprocess.Popen._execute_child": subprocesses.execute_child,
    "subprocess._active": _Fresh(list),
    "asyncio.unix_events.can_use_pidfd": _returns(False),
    "os.execv os.execve": subprocesses.execute,
    "os.system": subprocesses.system,
    "os._exit": children.exit_now,
    "os.waitpid": family.wait_for_pid,
    "os.wait": lambda: family.wait_for_pid(-1, 0),
    "os.wait3": lambda options: os.wait4(-1, options),
    "os.wait4": lambda pid, options: (*family.wait_for_pid(pid, options), queries.resource_usage(-1)),
    "os.waitid": family.wait_for_id,
    "os.getpgid os.getpgrp": signals.group_of,
    "os.getsid": signals.session_of,
    "os.setpgid": family.set_group,
    "os.setpgrp": lambda: family.set_group(0, 0),
    "os.setsid": family.start_session,
    **{name: partial(fork_hints.reject_fork, name) for name in fork_hints.FORKING_CALLS},
    # Threads
    "threading.Thread.start": threads.start,
    "threading.Thread.join": threads.join,
    "threading.Thread.is_alive": threads.is_alive,
    "concurrent.futures.ThreadPoolExecutor.submit": threads.submit,
    "_thread.start_new_thread": threads.start_new_thread,
    "_thread.interrupt_main": _rejecting("_thread.interrupt_main", "use os.kill(os.getpid(), signal.SIGINT)"),
    "ctypes.pythonapi.PyThreadState_SetAsyncExc": threads.set_pending_error,
    "threading.main_thread": threads.main_thread,
    "threading.enumerate": threads.list_threads,
    "threading.active_count": lambda: len(threads.list_threads()),
    "threading.Lock": _Class(thread_locks.Lock),  # ``simulated_locks`` replaces the methods of all locks
    "threading._CRLock": _Fresh(lambda: thread_locks.new_reentrant_lock),
    "threading._counter concurrent.futures.ThreadPoolExecutor._counter": _Fresh(lambda: count(1).__next__),
    "concurrent.futures.thread._threads_queues": _Fresh(WeakKeyDictionary),  # Python joins these at exit
    "logging.Logger.callHandlers": _log_unless_dead,
    "logging.Logger.addHandler": environment.add_log_handler,
    # asyncio, only for the order of sets
    "asyncio.tasks.Task": _Fresh(lambda: hashes.Task),
    "asyncio.BaseEventLoop.create_future": lambda loop: hashes.Future(loop=loop),
    "asyncio.as_completed": hashes.as_completed,
    # Sockets
    "socket.socket.__new__": sockets.new_socket,
    "socket.socketpair": sockets.socketpair,
    "socket.getaddrinfo": sockets.getaddrinfo,
    "asyncio.BaseEventLoop.getaddrinfo": sockets.getaddrinfo_on_loop,
    "socket.getnameinfo": sockets.getnameinfo,
    "socket.gethostbyname": sockets.gethostbyname,
    "socket.gethostbyaddr socket.gethostbyname_ex": sockets.gethostbyaddr,
    "urllib.request.getproxies": dict,  # the machine's proxies are not on the simulated network
    # TLS
    "ssl.SSLContext._wrap_socket": tls.BlockingSession,
    "ssl.SSLContext._wrap_bio": tls.Session,
    "ssl.SSLContext.load_cert_chain": _by_caller(tls.load_cert_chain),
    "ssl.SSLContext.load_verify_locations": tls.load_verify_locations,
    "ssl.SSLContext.load_dh_params": tls.load_dh_params,
    "ssl.SSLContext.set_default_verify_paths": tls.set_default_verify_paths,
    # Descriptors
    "select.select": polling.select,
    "select.poll": polling.new_poll,
    "select.epoll": _Class(polling.Epoll),
    "selectors.DefaultSelector": _Class(polling.EpollSelector),
    "os.pipe os.pipe2": descriptors.pipe,
    "os.read": _by_descriptor(descriptors.read),
    "os.readv": _by_descriptor(descriptors.read_into),
    "os.readinto": _by_descriptor(lambda fd, buffer: descriptors.read_into(fd, [buffer])),
    "os.preadv": _by_descriptor(file_objects.read_into_at),
    "os.write": _by_caller(descriptors.write),
    "os.writev": _by_caller(descriptors.write_parts),
    "os.sendfile": descriptors.sendfile,
    "os.copy_file_range": descriptors.copy_file_range,
    "os.close socket.close": _by_caller(descriptors.close),
    "os.closerange": descriptors.close_range,
    "os.dup socket.dup": _by_descriptor(descriptors.dup),
    "os.dup2": _by_caller(descriptors.dup2),
    "os.set_blocking": _by_descriptor(descriptors.set_blocking),
    "os.get_blocking": _by_descriptor(lambda fd: descriptors.find(fd).blocking),
    "os.set_inheritable": _by_descriptor(descriptors.set_inheritable),
    "os.get_inheritable": _by_descriptor(descriptors.get_inheritable),
    "os.isatty": _by_descriptor(descriptors.isatty),
    "os.ttyname os.tcgetpgrp os.tcsetpgrp os.get_terminal_size": _by_descriptor(descriptors.no_terminal),
    "fcntl.fcntl": _by_descriptor(locks.control),
    "fcntl.ioctl": _by_descriptor(descriptors.control_device),
    **_refused(
        "os.splice os.eventfd os.memfd_create os.timerfd_create os.pidfd_open os.openpty os.posix_openpt",
        "this kind of descriptor is not simulated",
    ),
    # Files
    "builtins.open io.open _io.open": _by_caller(file_objects.open_file),
    "io.open_code _io.open_code": _When(_opens_code_for_a_program, file_objects.open_code),
    "io.FileIO _io.FileIO": _Class(file_objects.FileIO),
    **{f"io.{name} _io.{name}": _Class(kind) for name, kind in buffering.BUFFER_CLASSES.items()},
    "os.open": _by_path(files.open_descriptor),
    "os.fsync os.fdatasync": _by_descriptor(files.fsync),
    "os.lseek": _by_descriptor(lambda fd, *where: files.find_file(fd).seek(*where)),
    "os.pread": _by_descriptor(lambda fd, *where: files.find_file(fd).read_at(*where)),
    "os.pwrite": _by_caller(file_objects.write_at),
    "os.pwritev": _by_caller(file_objects.write_parts_at),
    "os.posix_fadvise": _by_descriptor(file_objects.advise),
    "os.posix_fallocate": _by_caller(file_objects.allocate),
    "os.truncate os.ftruncate": _by_caller(files.truncate),
    "fcntl.flock": _by_descriptor(locks.flock),
    "fcntl.lockf": _by_descriptor(locks.lockf),
    "os.sync": files.sync_all,
    "os.stat": _by_path(metadata.status),
    "os.lstat": _by_path(lambda path, **at: metadata.status(os.fspath(path), **at, follow_symlinks=False)),
    "os.fstat": _by_descriptor(lambda fd: metadata.status(fd)),
    "os.statvfs os.fstatvfs": _by_path(metadata.space),
    "os.pathconf os.fpathconf": _by_path(metadata.limit),
    "os.access": _by_path(metadata.access),
    "os.chmod": _by_path(metadata.chmod),
    "os.fchmod": _by_descriptor(lambda fd, mode: metadata.chmod(fd, mode)),
    "os.chown": _by_path(metadata.chown),
    "os.fchown": _by_descriptor(lambda fd, uid, gid: metadata.chown(fd, uid, gid)),
    "os.lchown": _by_path(partial(metadata.chown, follow_symlinks=False)),
    "os.utime": _by_path(metadata.set_times),
    "os.getxattr": _by_path(metadata.getxattr),
    "os.setxattr": _by_path(metadata.setxattr),
    "os.listxattr": _by_path(metadata.listxattr),
    "os.removexattr": _by_path(metadata.removexattr),
    "os.umask": metadata.set_umask,
    "os.listdir": _by_path(directories.listdir),
    "os.scandir": _by_path(directories.scandir),
    "os.mkdir": _by_path(directories.mkdir),
    "os.mknod": _by_path(directories.mknod),
    "os.mkfifo": _by_path(directories.mkfifo),
    "os.rmdir": _by_path(directories.rmdir),
    "os.remove os.unlink": _by_path(directories.remove),
    "os.rename os.replace": _by_path(directories.rename),
    "os.link": _by_path(directories.link),
    "os.symlink": _by_path(directories.symlink),
    "os.readlink": _by_path(directories.readlink),
    "os.getcwd": _When(_has_simulated_directory, directories.getcwd),
    "os.getcwdb": lambda: os.fsencode(os.getcwd()),
    "os.chdir": directories.chdir,
    "os.fchdir": lambda fd: directories.chdir(descriptors.number_of(fd)),
    "tempfile._name_sequence": _Fresh(lambda: None),  # has a random generator
    "tempfile.tempdir": _Fresh(lambda: "/tmp"),
    "dbm._defaultmod": _Fresh(lambda: dbm.dumb),  # for ``shelve``; the other kinds are written in C
    "dbm._modules": _Fresh(lambda: {"dbm.dumb": dbm.dumb}),
    "mmap.mmap": _Class(memory_map.MemoryMap),
    "sqlite3.Connection": _Class(sqlite.Connection),
    "sqlite3.Cursor": _Class(sqlite.Cursor),
    "sqlite3.connect": sqlite.connect,
    # The drivers that use libpq
    **{
        name: libpq.redirecting(name)
        for name in (
            "psycopg.connection.conninfo_attempts",
            "psycopg.connection_async.conninfo_attempts_async",
            "psycopg2._connect",
        )
    },
    "psycopg.waiting.wait": libpq.in_python("wait_poll"),
    "psycopg.waiting.wait_connect": libpq.in_python("wait_connect_gen"),
    "psycopg.waiting._ready": libpq.in_python("_ready_poll"),
    # Trio
    "trio.run": trio_api.run,
    "trio.to_thread.run_sync": trio_api.to_thread,
    "trio.from_thread.run": trio_api.run,
    "trio.from_thread.run_sync": trio_api.from_thread_run_sync,
    "trio.socket.from_stdlib_socket": trio_api.TrioSocket,
    "trio.lowlevel.in_trio_run": trio_api.in_trio_run,
    "trio.lowlevel.wait_readable": trio_api.wait_readable,
    "trio.lowlevel.wait_writable": trio_api.wait_writable,
    # What cannot be simulated, and raises no audit event that ``escape_guard`` could reject
    **_refused("os.abort", "it would end the test; use sys.exit"),
    **_refused("os.posix_spawn os.posix_spawnp", "it is not simulated; use subprocess"),
    **_refused("signal.sigwaitinfo signal.sigtimedwait", "it is not simulated; use signal.sigwait"),
    **_refused("os.setuid os.seteuid os.setgid os.setegid os.chroot", "it would change the test's process"),
    **_refused("multiprocessing.shared_memory.SharedMemory.__init__", multiprocess.NO_SHARED_MEMORY),
    **_refused("multiprocessing.process.BaseProcess.start", _NEEDS_COMMAND),
    **_refused("concurrent.futures.process.ProcessPoolExecutor.__init__", _NEEDS_COMMAND),
    **_refused("dbm.ndbm.open", f"{_OWN_IO}; use dbm.dumb"),
    **_refused("dbm.gnu.open", f"{_OWN_IO}; use dbm.dumb"),
    **_refused("uvloop.Loop.__init__", f"{_OWN_IO}; use asyncio's own event loop"),
    **_refused("grpc._channel.Channel.__init__", _OWN_IO),
    **_refused("grpc._server._Server.__init__", _OWN_IO),
    **_refused(
        "gevent.monkey.patch_all gevent.socket.socket.__init__ eventlet.monkey_patch",
        "gevent and eventlet are not simulated; run the program with threads or asyncio",
    ),
    **_refused("zmq.Context.__init__", _OWN_IO),
    **_refused("lmdb.open", _OWN_IO),
}
#: Classes of the standard library whose instances programs keep in sets; see ``hashes``.
_NUMBERED: Final = (
    "threading.Thread threading.Event queue.Queue concurrent.futures.Future asyncio.tasks._GatheringFuture"
    " asyncio.StreamReader asyncio.StreamWriter asyncio.Queue asyncio.Event asyncio.BaseTransport"
    " asyncio.selector_events._SelectorTransport socketserver.BaseRequestHandler"
    " tercet.sim.host_os.network.sockets.Socket tercet.sim.host_os.trio_api.TrioSocket trio.SocketStream"
)


class _Function(staticmethod):  # type: ignore[type-arg]
    """Like a built-in function, it does not become a method in a class, and it is pickled by name."""

    def __reduce__(self) -> str:
        return self.__func__.__qualname__


def _replacement(original: Any, stand_in: Any, is_method: bool) -> Any:
    """Return a function that calls ``stand_in`` in the simulation, and ``original`` elsewhere."""
    applies, stand_in = stand_in if isinstance(stand_in, _When) else (None, stand_in)

    def replacement(*args: Any, **options: Any) -> Any:
        if Kernel.current is None or not is_guarded_thread():
            return original(*args, **options)
        if applies is None:
            return stand_in(*args, **options)
        if args and type(args[0]) is int:
            args = (descriptors.resolve_standard(args[0]), *args[1:])
        if applies(args or tuple(options[name] for name in _SUBJECTS if name in options)):
            if (log := Kernel.current.call_log) is not None:
                return end_call(log.file_call(original.__name__, args, partial(stand_in, *args, **options)))
            return end_call(stand_in(*args, **options))
        with harness() if applies in _MAY_USE_REAL_FILES else nullcontext():
            return original(*args, **options)

    update_wrapper(replacement, original, updated=())
    return replacement if is_method else _Function(replacement)


def _replacement_of(original: Any, stand_in: Any) -> Any:
    if isinstance(stand_in, _Class):
        return stand_in.value
    return _replacement(original, stand_in, isinstance(original, FunctionType | MethodDescriptorType))


class _Patches:
    """The resolved table. A process has one, so that a replacement from an earlier run is recognized."""

    def __init__(self) -> None:
        self.rows: list[tuple[Any, str, Any]] = []  # the owner, the attribute and its replacement
        self._saved: list[tuple[Any, str, Any]] = []  # the same with the originals, for the latest run
        self._replacements: dict[int, Any] = {}  # by the ``id`` of the original
        self._originals: dict[int, Any] = {}  # by the ``id`` of the replacement
        self._known: dict[int, Any] = {}  # both
        self._references = References(self._known)
        self._genuine: list[tuple[str, Any, str, Any]] = []  # the package, owner, attribute and original
        #: The owner, the attribute and the value of each function that the test has replaced before the run.
        self._doubles: list[tuple[Any, str, Any]] = []
        #: The length of ``sys.modules`` after the latest ``resolve``.
        self.module_count = 0
        self._unresolved = {name: stand_in for names, stand_in in STAND_INS.items() for name in names.split()}
        self._unresolved |= _refused(" ".join(unlisted_calls(self._unresolved)), _REAL_SYSTEM)
        self._numbered = [
            kind for kind in map(pkgutil.resolve_name, _NUMBERED.split()) if hashes.can_number(kind)
        ]

    def resolve(self) -> None:
        """Add the rows whose packages are available, and search new modules. Nothing may be replaced yet."""
        self._doubles = []
        for package, owner, attribute, original in self._genuine:
            value = vars(owner).get(attribute, original)
            if value is not original and mocking.is_test_double(value, package):
                self._doubles.append((owner, attribute, value))
        self._add_rows(lambda package: package in sys.stdlib_module_names or package in sys.modules)
        self._found = self._references.search()
        self.module_count = len(sys.modules)

    def add_package(self, imported: str) -> None:
        """Add and apply the rows of a package that the run in progress has just imported."""
        known = len(self.rows)
        self._add_rows(lambda package: package == imported)
        for owner, name, replacement in self.rows[known:]:
            self._saved.append((owner, name, vars(owner).get(name, _INHERITED)))
            setattr(owner, name, _value(replacement))

    def _add_rows(self, is_available: Callable[[str], bool]) -> None:
        for name in list(self._unresolved):
            package = name.partition(".")[0]
            if not is_available(package):
                continue
            path, _, attribute = name.rpartition(".")
            stand_in = self._unresolved.pop(name)
            try:
                owner = pkgutil.resolve_name(path)
                original = getattr(owner, attribute)
            except (ImportError, AttributeError):
                continue
            if not isinstance(stand_in, _Fresh):
                if mocking.is_test_double(original, package):  # a later run will see the real function
                    self._doubles.append((owner, attribute, vars(owner).get(attribute, original)))
                    self._unresolved[name] = stand_in
                    continue
                self._genuine.append((package, owner, attribute, vars(owner).get(attribute, original)))
                stand_in = self._replacements.get(id(original)) or self._pair(owner, original, stand_in)
            self.rows.append((owner, attribute, stand_in))
            if owner is os and getattr(_SYSTEM_MODULE, attribute, None) is original:
                self.rows.append((_SYSTEM_MODULE, attribute, stand_in))

    def _pair(self, owner: Any, original: Any, stand_in: Any) -> Any:
        replacement = _replacement_of(original, stand_in)
        if not isinstance(owner, type):
            self._replacements[id(original)], self._originals[id(replacement)] = replacement, original
            self._known |= {id(original): original, id(replacement): replacement}
        return replacement

    def remove_leftovers(self) -> None:
        """Put the original back wherever a replacement is installed. No run may be in progress."""
        replacements = {id(replacement) for _, _, replacement in self.rows}
        for _, owner, attribute, original in self._genuine:
            if id(vars(owner).get(attribute)) in replacements:
                setattr(owner, attribute, original)
        _rebind(self._found[0], self._originals)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Replace everything in the body. Afterwards, also restore the modules that the body has imported."""
        references, classes = self._found
        rows: list[tuple[Any, str, Any]] = []
        for kind in dict.fromkeys([*self._numbered, *classes]):
            rows += [
                (kind, "__hash__", hashes.numbered_hash),
                (kind, "__init__", hashes.numbering(vars(kind)["__init__"])),
            ]
        rows += [(owner, name, _value(replacement)) for owner, name, replacement in self.rows]
        rows += self._doubles
        for name in _CAPABILITIES:
            functions = getattr(os, name)
            rows.append((os, name, functions | {self._replacements.get(id(one), one) for one in functions}))
        self._saved = saved = [(owner, name, vars(owner).get(name, _INHERITED)) for owner, name, _ in rows]
        for owner, name, value in rows:
            setattr(owner, name, value)
        _rebind(references, self._replacements)
        try:
            yield
        finally:
            for owner, name, value in saved:
                delattr(owner, name) if value is _INHERITED else setattr(owner, name, value)
            _rebind(self._references.search()[0], self._originals)


_INHERITED: Final = object()
_patches = cache(_Patches)


def _value(replacement: Any) -> Any:
    return replacement.create() if isinstance(replacement, _Fresh) else replacement


def _rebind(references: list[Any], new: Mapping[int, Any]) -> None:
    """Replace each referenced object whose ``id`` is in ``new``."""
    for owner, name in references:
        value = vars(owner).get(name) if isinstance(owner, type) else getattr(owner, name, None)
        if id(value) in new:
            setattr(owner, name, new[id(value)])
        elif type(value) is staticmethod and id(value.__func__) in new:
            setattr(owner, name, staticmethod(new[id(value.__func__)]))
        elif name == "__defaults__" and value:
            owner.__defaults__ = tuple(new.get(id(one), one) for one in value)
        elif name == "__kwdefaults__" and value:
            owner.__kwdefaults__ = {key: new.get(id(one), one) for key, one in value.items()}


@contextmanager
def _without_uvloop() -> Iterator[None]:
    """Make ``import uvloop`` fail in the body. Programs that can use it then fall back to asyncio's loop."""
    modules: dict[str, Any] = sys.modules
    imported = modules.get("uvloop", _INHERITED)
    modules["uvloop"] = None
    try:
        yield
    finally:
        if imported is _INHERITED:
            modules.pop("uvloop", None)
        else:
            modules["uvloop"] = imported


def prepare() -> None:
    """Find the functions to replace and start the barrier, before a test's fixtures can mock any function."""
    supervisor_connection()
    _patches().resolve()


def remove_leftovers() -> None:
    """Remove the stand-ins that a fixture has saved during a run, and has put back in its teardown."""
    _patches().remove_leftovers()


@contextmanager
def installed(kernel: Kernel) -> Iterator[None]:
    """Simulate the operating system for the run in the body, and watch it. Restore everything afterwards."""
    # The fork server has resolved them. In its child, the search would copy many pages.
    if not Kernel.is_disposable or _patches().module_count != len(sys.modules):
        _patches().resolve()
    loop = LoopThread(kernel)
    kernel.sim.engine.launch = loop.run
    kernel.allow_real = loop.barrier.allow
    kernel.sim.operating_system = _running(kernel, loop.barrier)
    gc.collect(1)  # so that the young generations hold only the objects of this run
    with ExitStack() as stack:
        stack.callback(lambda: [cleanup() for cleanup in reversed(kernel.cleanups)])
        stack.enter_context(environment.restored_settings())
        stack.callback(file_objects.adopt_subclasses())
        stack.enter_context(sqlite.simulated_subclasses())
        stack.enter_context(watch(kernel, loop))
        stack.enter_context(environment.host_dates())
        yield


@asynccontextmanager
async def _running(kernel: Kernel, barrier: Barrier) -> AsyncIterator[None]:
    """Simulate the operating system in the body, at whose end all processes must be dead."""
    trio.socket.set_custom_hostname_resolver(trio_api.Resolver())
    report, errors = sys.unraisablehook, list[BaseException]()

    def report_unless_dead(unraisable: Any) -> None:
        if not finalizers.is_silenced(unraisable.exc_value):
            report(unraisable)

    kernel.sim.engine.collect, older_generations = partial(gc.collect, 0), gc.get_stats()[1:]
    with kernel.sim.engine.exit_stack() as stack:
        stack.enter_context(barrier.closed())
        stack.callback(setattr, Kernel, "current", None)
        stack.callback(setattr, sys, "unraisablehook", report)
        Kernel.current, sys.unraisablehook = kernel, report_unless_dead
        stack.enter_context(_patches().applied())
        stack.enter_context(thread_locks.simulated_locks(kernel))
        stack.callback(current_commands().close)
        with kernel.sim.engine.exit_stack() as tracking:
            tracking.enter_context(_without_uvloop())
            tracking.enter_context(mocking.undone_afterwards())
            tracking.enter_context(finalizers.current_owners().tracking())
            async with trio.open_nursery() as kernel.nursery:
                try:
                    yield
                except BaseException as error:  # raised again outside the nursery, which would wrap it
                    errors.append(error)
        kernel.descriptors.clear()
        kernel.holders.clear()
        if not Kernel.is_disposable:
            # A program that calls ``gc.collect`` moves its objects to the oldest generation.
            gc.collect(1 if gc.get_stats()[1:] == older_generations else 2)
    if errors:
        raise errors.pop()
