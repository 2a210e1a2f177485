"""The table of everything that a run replaces, and the code that installs and restores it.

A replaced function calls its stand-in only in the thread that has the turn. Other threads, and references
that outlive the run, get the real behavior. ``sim.engine.escape_guard`` rejects the remaining system calls.

Terms: a *stand-in* is the simulated version of a function or class, and the *original* is the real one. A
*replacement* is what is installed under the original's name; it chooses between the two at each call. A *test
double* is a mock that the test itself has installed. A *command* is a program that was started with a command
line, and has its own copy of the modules. The thread with the *turn* is the one simulated thread that may
run. In the body of ``harness()``, all calls reach the real system.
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
from .isolation.rebinding import Reference, ReferenceFinder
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
_FIRST_ARGUMENT_NAMES: Final = ("fd", "file", "path")
_C_INT_LIMIT: Final = 1 << 31  # a larger integer is no descriptor
#: The first host's MAC address, which has the bit for locally administered addresses.
_FIRST_MAC_ADDRESS: Final = 0x0200_0000_0000
#: Stands for the value of an attribute or key that does not exist.
_ABSENT: Final = object()
_real_call_handlers = logging.Logger.callHandlers
_real_asctime = time.asctime
_real_load_module = vars(importlib._bootstrap)["_load_unlocked"]


class _ClassStandIn(NamedTuple):
    """A class that replaces another one. Its ``__new__`` serves the callers outside the simulation."""

    value: type


class _FreshValue(NamedTuple):
    """Module state that each run creates anew."""

    create: Callable[[], object]


class _ConditionalStandIn(NamedTuple):
    """A stand-in for the calls whose arguments satisfy ``applies``. The others are real."""

    applies: Callable[[tuple[Any, ...]], bool]
    stand_in: Callable[..., Any]


def _has_simulated_descriptor(args: tuple[Any, ...]) -> bool:
    """Return whether a call's first argument is a simulated descriptor, or an object that has one."""
    if not args:
        return False
    number = args[0].fileno() if hasattr(args[0], "fileno") else args[0]
    return isinstance(number, int) and FIRST_DESCRIPTOR <= number < _C_INT_LIMIT


def _has_simulated_path(args: tuple[Any, ...]) -> bool:
    """Return whether a call whose first argument is a path or a descriptor acts on the simulated disk."""
    if args and isinstance(args[0], int):
        return _has_simulated_descriptor(args)
    return _is_called_by_a_program()


def _has_simulated_directory(args: tuple[Any, ...]) -> bool:
    """Return whether ``os.getcwd`` reports the simulated working directory, and not the real one.

    A simulated program gets the simulated directory, while pytest and the import system get the real one. In
    a process that was started with a command line, every caller gets the simulated one, because imports must
    find modules relative to it.

    ``args`` is unused. Every such predicate receives the arguments of the call.
    """
    return current_commands().is_in_command or _is_called_by_a_program()


def _has_simulated_descriptor_or_caller(args: tuple[Any, ...]) -> bool:
    """Return whether a call has a simulated descriptor, or comes from a simulated program."""
    return _has_simulated_descriptor(args) or _is_called_by_a_program()


def _opens_code_for_a_program(args: tuple[Any, ...]) -> bool:
    """Return whether a simulated program calls ``io.open_code``, and not the import system."""
    caller = sys._getframe(2)  # above this function and ``replacement``
    return not file_objects.is_importer(caller) and _is_called_by_a_program()


def _is_called_by_a_program() -> bool:
    """Return whether a simulated program has called the replaced function, perhaps through a library.

    The result is False for the test runner and the import system, which need the real disk.
    """
    # Start at the caller of the replaced function. That skips three frames: this function, the predicate that
    # has called it, and the wrapper that ``_replacement`` has created.
    frame: Any = sys._getframe(3)
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_REAL_DISK_USERS):  # such as pytest or coverage
            return False
        if module.startswith(_IMPORT_SYSTEM) and file_objects.is_importer(frame):
            return False
        # The standard library and this package only pass calls on, so look further out for their caller.
        is_standard_library = module.partition(".")[0] in sys.stdlib_module_names
        if not is_standard_library and not module.startswith(__package__):
            return True
        frame = frame.f_back
    # The stack has only such frames, as in a thread whose target is a function of the standard library.
    return True


def _is_in_command(args: tuple[Any, ...]) -> bool:
    """Return whether the caller is a program that was started as a command, and has its own modules."""
    return current_commands().is_in_command


def _is_exit_handler_of_a_program(args: tuple[Any, ...]) -> bool:
    """Return whether the function that is passed to ``atexit`` belongs to the simulated process.

    All do, except the exit handler of ``weakref``, which also finalizes the objects of the real process.
    """
    exit_handler = args[0]
    return getattr(exit_handler, "__module__", "") != "weakref"


#: If one of these predicates is false, the caller is entitled to the real disk.
_MAY_USE_REAL_FILES: Final = (
    _has_simulated_path,
    _has_simulated_directory,
    _has_simulated_descriptor_or_caller,
    _opens_code_for_a_program,
)
_if_simulated_descriptor = partial(_ConditionalStandIn, _has_simulated_descriptor)
#: Unlike the one above, this also applies when a simulated program passes a real descriptor.
_if_program_calls = partial(_ConditionalStandIn, _has_simulated_descriptor_or_caller)
_if_simulated_path = partial(_ConditionalStandIn, _has_simulated_path)


def _rejecting(name: str, reason: str) -> Callable[..., Any]:
    """Return a stand-in for the function ``name`` that raises ``Escape`` with ``reason``."""
    return lambda *_, **__: refuse(name, reason)


def _rejecting_each(names: str, reason: str) -> dict[str, Callable[..., Any]]:
    """Return the entries of ``STAND_INS`` that reject the functions ``names``, separated by spaces."""
    return {name: _rejecting(name, reason) for name in names.split()}


def _returns(value: object) -> Callable[..., object]:
    """Return a stand-in that ignores its arguments and returns ``value``."""
    return lambda *_, **__: value


def _initialize_mime_types(files: Any = None) -> None:
    """Stand in for ``mimetypes.init``, which loads the system's tables of types and the additional ``files``.

    The system's tables come from the real disk. Only the first run in a real process loads them, so simulated
    calls would make that run differ from later ones. ``files`` are the program's, and on the simulated disk.
    """
    mimetypes = sys.modules["mimetypes"]
    needs_system_tables = files is None or not mimetypes.inited
    if needs_system_tables:
        with harness():  # in this block, each replaced function acts as the original, so this is no recursion
            mimetypes.init()
    if files is not None:
        # Call the original outside ``harness``, so that it opens ``files`` on the simulated disk.
        real_init = mimetypes.init.__wrapped__
        real_init(files)


def _in_seconds(read_ns: Callable[..., int]) -> Callable[..., float]:
    """Convert a function that reads a clock in nanoseconds into one that reads it in seconds."""
    return lambda *args: read_ns(*args) / 1e9


def _asctime(*fields: Any) -> str:
    """Stand in for ``time.asctime``, whose default is the current time of the caller's host."""
    if not fields:
        return _real_asctime(time.localtime())
    return _real_asctime(*fields)


def _process_times() -> os.times_result:
    """Stand in for ``os.times``. Both the user time and the elapsed time are the host's monotonic time."""
    now = time.monotonic()
    return os.times_result((now, 0.0, 0.0, 0.0, now))


def _call_log_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Stand in for ``Logger.callHandlers``, and also add the record to the run's timeline.

    A killed process still runs its ``finally`` blocks, which a real one would not, so drop its records.
    """
    state = None
    with suppress(ProcessDied):  # raised if the caller belongs to no process
        process = current_process()
        if not process.alive:
            return
        current_kernel().on_log(process.host.name, record)
        state = current_kernel().state()
    if state is None:
        _real_call_handlers(logger, record)
        return

    # A handler may print the record. The flag keeps that output from entering the timeline a second time.
    state.is_logging = True
    try:
        _real_call_handlers(logger, record)
    finally:
        state.is_logging = False


def _load_module(spec: Any) -> object:
    """Stand in for the function with which ``import`` executes a module, and return the module.

    A package that is first imported during a run was not there when the stand-ins were installed, so it gets
    its stand-ins here.
    """
    if current_commands().is_in_command:
        # A process that was started with a command line imports its own copy of each module.
        module = _real_load_module(spec)
        _adapt_private_copy(spec.name, module)
    else:
        # All other processes, and later runs, share the module. So load it in a way that gives the objects
        # that it creates no owner. Otherwise their finalizers would end with the importing process.
        module = finalizers.load_module(spec)
        _patches().install_for_package(spec.name)
    return module


def _adapt_private_copy(name: str, module: Any) -> None:
    """Make a private copy of the module ``name`` use the simulated operating system.

    A *command* is a Python program that a simulated host runs. It imports its own copies of modules.
    """
    adapt = _ADAPTERS.get(name)  # a few modules, such as those of gunicorn, need special changes
    if adapt is not None:
        adapt(module)
    else:
        _patch_private_copy(name)


def _patch_private_copy(package: str) -> None:
    """Install the stand-ins in a command's own copy of a top-level package, which it has just imported.

    The originals are not saved, because the copy ends with the run.
    """
    for qualified_name, stand_in in _stand_ins_by_package().get(package, ()):
        owner_name, _, attribute = qualified_name.rpartition(".")
        with suppress(ImportError, AttributeError):  # this version of the package lacks the name
            owner = pkgutil.resolve_name(owner_name)  # a module or a class
            if isinstance(stand_in, _FreshValue):  # a variable, for which each run gets a new value
                value = stand_in.create()
            else:
                value = _replacement_of(getattr(owner, attribute), stand_in)
            setattr(owner, attribute, value)


@cache
def _stand_ins_by_package() -> dict[str, list[tuple[str, Any]]]:
    """Return the qualified names and stand-ins in ``STAND_INS``, grouped by top-level package."""
    packages: dict[str, list[tuple[str, Any]]] = {}
    for names, stand_in in STAND_INS.items():
        for name in names.split():
            package = name.partition(".")[0]
            packages.setdefault(package, []).append((name, stand_in))
    return packages


#: By the name of a module, the function that changes a command's copy of it, in place of ``STAND_INS``.
_ADAPTERS: Final = multiprocess.ADAPTERS | gunicorn_workers.ADAPTERS
_REASON_NEEDS_COMMAND: Final = (
    "a function shares its modules with the test; run this program as a command, such as 'python -m app'"
)
_REASON_REAL_SYSTEM: Final = "it is not simulated, and would act on the real system"
_REASON_OWN_IO: Final = "its C code does its own I/O, which cannot be simulated"

#: The stand-ins, by qualified name. Several names in one key share the stand-in. A name is skipped if the
#: platform lacks it, or if it belongs to a third-party package that has not been imported.
STAND_INS: Final[Mapping[str, Any]] = {
    # Clocks. ``environment.host_dates`` covers ``datetime`` and the other functions of ``time``.
    "time.time_ns": environment.wall_ns,
    "time.time": _in_seconds(environment.wall_ns),
    "time.monotonic_ns time.perf_counter_ns time.process_time_ns": environment.monotonic_ns,
    "time.thread_time_ns": environment.monotonic_ns,
    "time.monotonic time.perf_counter time.process_time time.thread_time": _in_seconds(
        environment.monotonic_ns
    ),
    "time.clock_gettime_ns": environment.clock_ns,
    "time.clock_gettime": _in_seconds(environment.clock_ns),
    "time.ctime": lambda seconds=None: _real_asctime(time.localtime(seconds)),
    "time.asctime": _asctime,
    "os.times": _process_times,
    "time.sleep": threads.sleep,
    # Entropy and identity
    "os.urandom os.getrandom random._urandom ssl.RAND_bytes": environment.urandom,
    "random.Random.seed": environment.seed_generator,
    "random.seed": partial(environment.seed_generator, random._inst),
    "uuid.uuid1": environment.time_based_uuid,
    "uuid.getnode": lambda: _FIRST_MAC_ADDRESS + current_process().host.index,
    "os.getpid": environment.process_id,
    "os.getppid": family.parent_id,
    "os.uname": environment.uname,
    "platform.node": lambda: current_process().host.name,
    "os.sched_yield": lambda: threads.sleep(0),
    "socket.gethostname": lambda: current_process().host.name,
    # Queries about the machine
    "platform._uname_cache platform._os_release_cache": _FreshValue(lambda: None),
    "platform._platform_cache": _FreshValue(dict),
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
        f"_pytest.monkeypatch.MonkeyPatch.{method}": mocking.undone_after_run(method)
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
    "atexit.unregister": _ConditionalStandIn(_is_exit_handler_of_a_program, shutdown.unregister),
    "weakref.finalize.__init__": finalizers.create_finalizer,
    "importlib._bootstrap._load_unlocked": _load_module,
    "warnings._showwarnmsg": finalizers.show_warning,
    "atexit.register": _ConditionalStandIn(_is_exit_handler_of_a_program, shutdown.register),
    "threading._register_atexit": _ConditionalStandIn(_is_in_command, shutdown.register_before_join),
    "threading._shutdown": shutdown.end_threads,
    # Child processes
    "subprocess.Popen._execute_child": subprocesses.execute_child,
    "subprocess._active": _FreshValue(list),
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
    # In addition, ``simulated_locks`` replaces the methods of all locks.
    "threading.Lock": _ClassStandIn(thread_locks.Lock),
    "threading._CRLock": _FreshValue(lambda: thread_locks.new_reentrant_lock),
    "threading._counter concurrent.futures.ThreadPoolExecutor._counter": _FreshValue(
        lambda: count(1).__next__
    ),
    "concurrent.futures.thread._threads_queues": _FreshValue(WeakKeyDictionary),  # Python joins these at exit
    "logging.Logger.callHandlers": _call_log_handlers,
    "logging.Logger.addHandler": environment.add_log_handler,
    # asyncio, only for the order of sets
    "asyncio.tasks.Task": _FreshValue(lambda: hashes.Task),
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
    "ssl.SSLContext.load_cert_chain": _if_program_calls(tls.load_cert_chain),
    "ssl.SSLContext.load_verify_locations": tls.load_verify_locations,
    "ssl.SSLContext.load_dh_params": tls.load_dh_params,
    "ssl.SSLContext.set_default_verify_paths": tls.set_default_verify_paths,
    # Descriptors
    "select.select": polling.select,
    "select.poll": polling.new_poll,
    "select.epoll": _ClassStandIn(polling.Epoll),
    "selectors.DefaultSelector": _ClassStandIn(polling.EpollSelector),
    "os.pipe os.pipe2": descriptors.pipe,
    "os.read": _if_simulated_descriptor(descriptors.read),
    "os.readv": _if_simulated_descriptor(descriptors.read_into),
    "os.readinto": _if_simulated_descriptor(lambda fd, buffer: descriptors.read_into(fd, [buffer])),
    "os.preadv": _if_simulated_descriptor(file_objects.read_into_at),
    "os.write": _if_program_calls(descriptors.write),
    "os.writev": _if_program_calls(descriptors.write_parts),
    "os.sendfile": descriptors.sendfile,
    "os.copy_file_range": descriptors.copy_file_range,
    "os.close socket.close": _if_program_calls(descriptors.close),
    "os.closerange": descriptors.close_range,
    "os.dup socket.dup": _if_simulated_descriptor(descriptors.dup),
    "os.dup2": _if_program_calls(descriptors.dup2),
    "os.set_blocking": _if_simulated_descriptor(descriptors.set_blocking),
    "os.get_blocking": _if_simulated_descriptor(lambda fd: descriptors.find(fd).blocking),
    "os.set_inheritable": _if_simulated_descriptor(descriptors.set_inheritable),
    "os.get_inheritable": _if_simulated_descriptor(descriptors.get_inheritable),
    "os.isatty": _if_simulated_descriptor(descriptors.isatty),
    "os.ttyname os.tcgetpgrp os.tcsetpgrp os.get_terminal_size": _if_simulated_descriptor(
        descriptors.raise_no_terminal
    ),
    "fcntl.fcntl": _if_simulated_descriptor(locks.control),
    "fcntl.ioctl": _if_simulated_descriptor(descriptors.ioctl),
    **_rejecting_each(
        "os.splice os.eventfd os.memfd_create os.timerfd_create os.pidfd_open os.openpty os.posix_openpt",
        "this kind of descriptor is not simulated",
    ),
    # Files
    "builtins.open io.open _io.open": _if_program_calls(file_objects.open_file),
    "io.open_code _io.open_code": _ConditionalStandIn(_opens_code_for_a_program, file_objects.open_code),
    "io.FileIO _io.FileIO": _ClassStandIn(file_objects.FileIO),
    **{f"io.{name} _io.{name}": _ClassStandIn(kind) for name, kind in buffering.BUFFER_CLASSES.items()},
    "os.open": _if_simulated_path(files.open_descriptor),
    "os.fsync os.fdatasync": _if_simulated_descriptor(files.fsync),
    "os.lseek": _if_simulated_descriptor(lambda fd, *where: files.begin_file_call(fd).seek(*where)),
    "os.pread": _if_simulated_descriptor(lambda fd, *where: files.begin_file_call(fd).read_at(*where)),
    "os.pwrite": _if_program_calls(file_objects.write_at),
    "os.pwritev": _if_program_calls(file_objects.write_parts_at),
    "os.posix_fadvise": _if_simulated_descriptor(file_objects.advise),
    "os.posix_fallocate": _if_program_calls(file_objects.allocate),
    "os.truncate os.ftruncate": _if_program_calls(files.truncate),
    "fcntl.flock": _if_simulated_descriptor(locks.flock),
    "fcntl.lockf": _if_simulated_descriptor(locks.lockf),
    "os.sync": files.sync_all,
    "os.stat": _if_simulated_path(metadata.status),
    "os.lstat": _if_simulated_path(
        lambda path, **at: metadata.status(os.fspath(path), **at, follow_symlinks=False)
    ),
    "os.fstat": _if_simulated_descriptor(lambda fd: metadata.status(fd)),
    "os.statvfs os.fstatvfs": _if_simulated_path(metadata.statvfs),
    "os.pathconf os.fpathconf": _if_simulated_path(metadata.pathconf),
    "os.access": _if_simulated_path(metadata.access),
    "os.chmod": _if_simulated_path(metadata.chmod),
    "os.fchmod": _if_simulated_descriptor(lambda fd, mode: metadata.chmod(fd, mode)),
    "os.chown": _if_simulated_path(metadata.chown),
    "os.fchown": _if_simulated_descriptor(lambda fd, uid, gid: metadata.chown(fd, uid, gid)),
    "os.lchown": _if_simulated_path(partial(metadata.chown, follow_symlinks=False)),
    "os.utime": _if_simulated_path(metadata.utime),
    "os.getxattr": _if_simulated_path(metadata.getxattr),
    "os.setxattr": _if_simulated_path(metadata.setxattr),
    "os.listxattr": _if_simulated_path(metadata.listxattr),
    "os.removexattr": _if_simulated_path(metadata.removexattr),
    "os.umask": metadata.set_umask,
    "os.listdir": _if_simulated_path(directories.listdir),
    "os.scandir": _if_simulated_path(directories.scandir),
    "os.mkdir": _if_simulated_path(directories.mkdir),
    "os.mknod": _if_simulated_path(directories.mknod),
    "os.mkfifo": _if_simulated_path(directories.mkfifo),
    "os.rmdir": _if_simulated_path(directories.rmdir),
    "os.remove os.unlink": _if_simulated_path(directories.remove),
    "os.rename os.replace": _if_simulated_path(directories.rename),
    "os.link": _if_simulated_path(directories.link),
    "os.symlink": _if_simulated_path(directories.symlink),
    "os.readlink": _if_simulated_path(directories.readlink),
    "os.getcwd": _ConditionalStandIn(_has_simulated_directory, directories.getcwd),
    "os.getcwdb": lambda: os.fsencode(os.getcwd()),
    "os.chdir": directories.chdir,
    "os.fchdir": lambda fd: directories.chdir(descriptors.number_of(fd)),
    "tempfile._name_sequence": _FreshValue(lambda: None),  # has a random generator
    "tempfile.tempdir": _FreshValue(lambda: "/tmp"),
    "dbm._defaultmod": _FreshValue(lambda: dbm.dumb),  # for ``shelve``; the other kinds are written in C
    "dbm._modules": _FreshValue(lambda: {"dbm.dumb": dbm.dumb}),
    "mmap.mmap": _ClassStandIn(memory_map.MemoryMap),
    "sqlite3.Connection": _ClassStandIn(sqlite.Connection),
    "sqlite3.Cursor": _ClassStandIn(sqlite.Cursor),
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
    **_rejecting_each("os.abort", "it would end the test; use sys.exit"),
    **_rejecting_each("os.posix_spawn os.posix_spawnp", "it is not simulated; use subprocess"),
    **_rejecting_each("signal.sigwaitinfo signal.sigtimedwait", "it is not simulated; use signal.sigwait"),
    **_rejecting_each(
        "os.setuid os.seteuid os.setgid os.setegid os.chroot", "it would change the test's process"
    ),
    **_rejecting_each("multiprocessing.shared_memory.SharedMemory.__init__", multiprocess.NO_SHARED_MEMORY),
    **_rejecting_each("multiprocessing.process.BaseProcess.start", _REASON_NEEDS_COMMAND),
    **_rejecting_each("concurrent.futures.process.ProcessPoolExecutor.__init__", _REASON_NEEDS_COMMAND),
    **_rejecting_each("dbm.ndbm.open", f"{_REASON_OWN_IO}; use dbm.dumb"),
    **_rejecting_each("dbm.gnu.open", f"{_REASON_OWN_IO}; use dbm.dumb"),
    **_rejecting_each("uvloop.Loop.__init__", f"{_REASON_OWN_IO}; use asyncio's own event loop"),
    **_rejecting_each("grpc._channel.Channel.__init__", _REASON_OWN_IO),
    **_rejecting_each("grpc._server._Server.__init__", _REASON_OWN_IO),
    **_rejecting_each(
        "gevent.monkey.patch_all gevent.socket.socket.__init__ eventlet.monkey_patch",
        "gevent and eventlet are not simulated; run the program with threads or asyncio",
    ),
    **_rejecting_each("zmq.Context.__init__", _REASON_OWN_IO),
    **_rejecting_each("lmdb.open", _REASON_OWN_IO),
}
#: Classes of the standard library whose instances programs keep in sets; see ``hashes``.
_STABLY_HASHED_CLASSES: Final = (
    "threading.Thread threading.Event queue.Queue concurrent.futures.Future asyncio.tasks._GatheringFuture"
    " asyncio.StreamReader asyncio.StreamWriter asyncio.Queue asyncio.Event asyncio.BaseTransport"
    " asyncio.selector_events._SelectorTransport socketserver.BaseRequestHandler"
    " tercet.sim.host_os.network.sockets.Socket tercet.sim.host_os.trio_api.TrioSocket trio.SocketStream"
)


class _BuiltinLikeFunction(staticmethod):  # type: ignore[type-arg]
    """Wraps a Python function so that it behaves like the built-in function that it replaces.

    It does not become a method when it is stored in a class, and it is pickled by name.
    """

    def __reduce__(self) -> str:
        return self.__func__.__qualname__


def _replacement(original: Any, stand_in: Any, is_method: bool) -> Any:
    """Return a function that calls ``stand_in`` in the simulation, and ``original`` elsewhere.

    Args:
        stand_in: The simulated version of ``original``. A ``_ConditionalStandIn`` gets only the calls that
            its predicate accepts, such as those on a simulated descriptor.
        is_method: The result must bind ``self`` when it is stored in a class, as ``original`` does.
    """
    if isinstance(stand_in, _ConditionalStandIn):
        replacement = _replacement_for_some_calls(original, stand_in.stand_in, stand_in.applies)
    else:
        replacement = _replacement_for_all_calls(original, stand_in)
    update_wrapper(replacement, original, updated=())  # copies the name and docstring, but no ``__dict__``
    # Unlike a built-in function, a Python function becomes a method if a program stores it in a class. The
    # wrapper ``_BuiltinLikeFunction`` prevents that.
    return replacement if is_method else _BuiltinLikeFunction(replacement)


def _replacement_for_all_calls(
    original: Callable[..., Any], stand_in: Callable[..., Any]
) -> Callable[..., Any]:
    """Return a function that passes each call in the simulation to ``stand_in``, others to ``original``."""

    def replacement(*args: Any, **options: Any) -> Any:
        # The caller is outside the simulation if no run is in progress, or if its thread is not the one that
        # is executing the run.
        if Kernel.current is None or not is_guarded_thread():
            return original(*args, **options)
        return stand_in(*args, **options)

    return replacement


def _replacement_for_some_calls(
    original: Callable[..., Any], stand_in: Callable[..., Any], applies: Callable[[tuple[Any, ...]], bool]
) -> Callable[..., Any]:
    """Return a function that passes a call in the simulation to ``stand_in`` if ``applies(args)`` is true.

    All other calls go to ``original``. This is for functions such as ``os.read`` and ``open``, which must
    still work on real descriptors, and for the test runner.
    """
    # During a run, a guard forbids access to the real disk. For the predicates in ``_MAY_USE_REAL_FILES``, a
    # false result means that the caller needs the real disk, as the import system does. ``original`` then
    # runs under ``harness``, which suspends the guard.
    real_call_context = harness if applies in _MAY_USE_REAL_FILES else nullcontext

    def replacement(*args: Any, **options: Any) -> Any:
        if Kernel.current is None or not is_guarded_thread():  # the caller is outside the simulation
            return original(*args, **options)

        if args and type(args[0]) is int:  # a command has simulated descriptors in place of 0, 1 and 2
            args = (descriptors.resolve_standard(args[0]), *args[1:])
        inspected_args = args or _path_or_descriptor_among(options)  # as in ``os.stat(path="a")``
        # The predicates find the caller by its depth in the stack, so they must be called from this frame.
        if not applies(inspected_args):
            with real_call_context():
                return original(*args, **options)

        call_log = Kernel.current.call_log  # None except in the run that a failure report shows
        # The call can trigger a fault that kills the process. ``end_call`` then raises ``ProcessDied``
        # instead of returning the result.
        if call_log is None:
            return end_call(stand_in(*args, **options))
        perform = partial(stand_in, *args, **options)
        return end_call(call_log.file_call(original.__name__, args, perform))

    return replacement


def _path_or_descriptor_among(options: dict[str, Any]) -> tuple[Any, ...]:
    """Return the path or descriptor of a call such as ``os.stat(path="a")``, as its positional arguments."""
    return tuple(options[name] for name in _FIRST_ARGUMENT_NAMES if name in options)


def _replacement_of(original: Any, stand_in: Any) -> Any:
    """Return the class or function to install in place of ``original``, given its simulated ``stand_in``.

    Callers outside the simulation must still get the original behavior. A class ensures that itself, in its
    ``__new__``. A function gets a wrapper that chooses between ``stand_in`` and ``original``.
    """
    if isinstance(stand_in, _ClassStandIn):
        return stand_in.value
    is_method = isinstance(original, FunctionType | MethodDescriptorType)
    return _replacement(original, stand_in, is_method)


class _Attribute(NamedTuple):
    """A value for the attribute ``name`` of the module or class ``owner``."""

    owner: Any
    name: str
    value: Any


def _current_attribute(owner: Any, name: str, default: Any = _ABSENT) -> _Attribute:
    """Return what ``owner`` itself stores under ``name``. If it only inherits that, return ``default``."""
    return _Attribute(owner, name, vars(owner).get(name, default))


def _restore_attributes(saved: list[_Attribute]) -> None:
    """Give each attribute the value that ``_current_attribute`` has saved."""
    for owner, name, previous_value in saved:
        if previous_value is _ABSENT:  # the owner had only inherited the attribute
            delattr(owner, name)
        else:
            setattr(owner, name, previous_value)


def _stand_ins_by_name() -> dict[str, Any]:
    """Return the stand-in of each qualified name in ``STAND_INS``, and of each unlisted system call.

    An unlisted call is neither simulated nor known to be harmless, so its stand-in fails the test.
    """
    stand_ins: dict[str, Any] = {}
    for names, stand_in in STAND_INS.items():
        for name in names.split():
            stand_ins[name] = stand_in
    rejecting = {name: _rejecting(name, _REASON_REAL_SYSTEM) for name in unlisted_calls(simulated=stand_ins)}
    return stand_ins | rejecting


class _Patches:
    """``STAND_INS`` with its names resolved to attributes, ready to be installed for a run.

    A real process has one instance, so that it recognizes a replacement that is left from an earlier run.
    """

    def __init__(self) -> None:
        #: The attributes to replace. Each value is the replacement or, for a variable that gets a new value
        #: in every run, a ``_FreshValue`` that creates that value.
        self.targets: list[_Attribute] = []
        #: The previous value of each attribute that the latest run has replaced.
        self._saved: list[_Attribute] = []
        self._replacement_by_original_id: dict[int, Any] = {}
        self._original_by_replacement_id: dict[int, Any] = {}
        self._patched_objects: dict[int, Any] = {}  # all originals and replacements, by their own ``id``
        self._reference_finder = ReferenceFinder(self._patched_objects)  # finds them in other modules
        #: The original of each replaced function and class, with the name of its top-level package.
        self._real_attributes: list[tuple[str, _Attribute]] = []
        #: The functions that the test has replaced before the run. They take precedence over the stand-ins.
        self._test_doubles: list[_Attribute] = []
        #: The length of ``sys.modules`` after the latest ``resolve``.
        self.module_count = 0

        #: The stand-ins that are not in ``targets`` yet, by qualified name.
        self._unresolved = _stand_ins_by_name()

        classes = [pkgutil.resolve_name(name) for name in _STABLY_HASHED_CLASSES.split()]
        #: The library classes whose instances get deterministic hashes.
        self._stably_hashed_classes = [kind for kind in classes if hashes.can_number(kind)]

    def resolve(self) -> None:
        """Find out what the next run has to replace, given the modules and mocks that exist now.

        No run may be in progress, because its replacements would be taken for originals.
        """
        self._test_doubles = self._find_test_doubles()
        # Resolving a name imports its module, so skip the third-party packages that are not imported yet.
        self._resolve_packages(lambda package: package in sys.stdlib_module_names or package in sys.modules)
        # Find copies of the originals, such as those of ``from time import sleep``, and the classes whose
        # instances need deterministic hashes.
        self._search_result = self._reference_finder.search()
        self.module_count = len(sys.modules)

    def _find_test_doubles(self) -> list[_Attribute]:
        """Return the mocks that the current test has put in place of functions that a run replaces."""
        doubles = []
        for package, original in self._real_attributes:
            current = _current_attribute(original.owner, original.name, default=original.value)
            if current.value is not original.value and mocking.is_test_double(current.value, package):
                doubles.append(current)
        return doubles

    def install_for_package(self, imported: str) -> None:
        """Install the stand-ins of a package that the run in progress has just imported."""
        # Resolving a package looks up the attributes to replace in it, and appends them to ``targets``.
        first_new_target = len(self.targets)
        self._resolve_packages(lambda package: package == imported)
        for owner, name, replacement in self.targets[first_new_target:]:
            self._saved.append(_current_attribute(owner, name))  # the end of the run restores it
            setattr(owner, name, _value_to_install(replacement))

    def _resolve_packages(self, is_available: Callable[[str], bool]) -> None:
        """Look up the attributes that the stand-ins are to replace, and add them to ``targets``.

        This covers the names not yet looked up, in each top-level package for which ``is_available`` is true.
        """
        for qualified_name in list(self._unresolved):
            package = qualified_name.partition(".")[0]
            if is_available(package):
                self._resolve_name(package, qualified_name)

    def _resolve_name(self, package: str, qualified_name: str) -> None:
        """Look up the target of a name such as "os.stat", and add it to the attributes that runs replace.

        Args:
            package: The first component of ``qualified_name``.
        """
        owner_name, _, name = qualified_name.rpartition(".")
        stand_in = self._unresolved.pop(qualified_name)
        try:
            owner = pkgutil.resolve_name(owner_name)  # a module or a class
            original = getattr(owner, name)
        except (ImportError, AttributeError):  # this platform, or this version of the package, lacks the name
            return

        if isinstance(stand_in, _FreshValue):
            # The target is a variable. It has no fixed replacement, because each run creates a new value.
            replacement = stand_in
        elif mocking.is_test_double(original, package):
            # The test's mock hides the real function. Keep the mock for this run, and retry before the next.
            self._test_doubles.append(_current_attribute(owner, name, default=original))
            self._unresolved[qualified_name] = stand_in
            return
        else:
            # Remember the real function, to recognize the mocks of later tests.
            self._real_attributes.append((package, _current_attribute(owner, name, default=original)))
            replacement = self._shared_replacement(owner, original, stand_in)

        self.targets.append(_Attribute(owner, name, replacement))
        # ``os.stat`` is also available as ``posix.stat``, so replace it there too.
        if owner is os and getattr(_SYSTEM_MODULE, name, None) is original:
            self.targets.append(_Attribute(_SYSTEM_MODULE, name, replacement))

    def _shared_replacement(self, owner: Any, original: Any, stand_in: Any) -> Any:
        """Return the function to install in place of ``original``, which the module or class ``owner`` has.

        A function with several names, such as ``io.open`` and ``builtins.open``, gets one replacement, so
        that the names still refer to the same object.
        """
        replacement = self._replacement_by_original_id.get(id(original))
        if replacement is not None:
            return replacement
        replacement = _replacement_of(original, stand_in)
        # Other modules may have copied a module's function with ``from ... import``. These tables serve to
        # find such copies, and to swap them in both directions. A method is replaced only in its class.
        if not isinstance(owner, type):
            self._replacement_by_original_id[id(original)] = replacement
            self._original_by_replacement_id[id(replacement)] = original
            self._patched_objects[id(original)] = original
            self._patched_objects[id(replacement)] = replacement
        return replacement

    def remove_leftovers(self) -> None:
        """Put the original back wherever a replacement is installed. No run may be in progress.

        A fixture can save a replacement during a run, and put it back in its teardown after the run.
        """
        replacement_ids = {id(target.value) for target in self.targets}
        for _, original in self._real_attributes:
            installed_value = vars(original.owner).get(original.name)
            if id(installed_value) in replacement_ids:
                setattr(original.owner, original.name, original.value)
        # Do the same for the copies that ``resolve`` has found in other modules, such as those of ``from time
        # import sleep``.
        _rebind(self._search_result.references, self._original_by_replacement_id)

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Install all replacements for the duration of the body, and then put the originals back."""
        changes = self._changes_for_run()
        saved = [_current_attribute(owner, name) for owner, name, _ in changes]
        self._saved = saved  # ``install_for_package`` appends to this list during the run
        for owner, name, value in changes:
            setattr(owner, name, value)
        # Also redirect copies of the originals, such as those of ``from time import sleep``.
        _rebind(self._search_result.references, self._replacement_by_original_id)
        try:
            yield
        finally:
            _restore_attributes(saved)
            # Search again, because a module that the body has imported may have copied a replacement.
            _rebind(self._reference_finder.search().references, self._original_by_replacement_id)

    def _changes_for_run(self) -> list[_Attribute]:
        """Return the attributes to set at the start of a run. A later entry overrides an earlier one."""
        return [
            *self._hash_changes(),
            *self._stand_in_changes(),
            *self._test_doubles,  # the test's own mocks override the stand-ins
            *self._capability_changes(),
        ]

    def _hash_changes(self) -> Iterator[_Attribute]:
        """Yield the methods that make classes hash their instances by order of creation, and not by address.

        Otherwise a set of such instances would have another order in each run.
        """
        distinct_classes = dict.fromkeys([*self._stably_hashed_classes, *self._search_result.classes])
        for kind in distinct_classes:
            yield _Attribute(kind, "__hash__", hashes.numbered_hash)
            yield _Attribute(kind, "__init__", hashes.numbering(vars(kind)["__init__"]))

    def _stand_in_changes(self) -> list[_Attribute]:
        """Return the replacement of each function and class, and a new value for each replaced variable."""
        return [_Attribute(owner, name, _value_to_install(value)) for owner, name, value in self.targets]

    def _capability_changes(self) -> Iterator[_Attribute]:
        """Yield the sets such as ``os.supports_fd``, extended by the replacements of their functions.

        Libraries test ``os.stat in os.supports_fd``, which has to stay true while ``os.stat`` is replaced.
        """
        for name in _CAPABILITIES:
            functions = getattr(os, name)
            replacements = {
                self._replacement_by_original_id.get(id(function), function) for function in functions
            }
            yield _Attribute(os, name, functions | replacements)


#: Returns the only instance of ``_Patches``.
_patches = cache(_Patches)


def _value_to_install(replacement: Any) -> Any:
    """Return a newly created value for a ``_FreshValue``, and otherwise ``replacement`` itself."""
    return replacement.create() if isinstance(replacement, _FreshValue) else replacement


def _rebind(references: list[Reference], substitutes: Mapping[int, Any]) -> None:
    """Swap the functions that other modules have copied, as with ``from time import sleep``.

    Args:
        references: The attributes that hold such copies, each as an object and the attribute's name.
        substitutes: The new functions, by the ``id`` of the functions that they replace.
    """
    for owner, name in references:
        if isinstance(owner, type):
            value = vars(owner).get(name)  # ``getattr`` would unwrap a static method
        else:
            value = getattr(owner, name, None)

        if id(value) in substitutes:
            setattr(owner, name, substitutes[id(value)])
        elif type(value) is staticmethod and id(value.__func__) in substitutes:
            setattr(owner, name, staticmethod(substitutes[id(value.__func__)]))
        elif name == "__defaults__" and value:  # as in ``def retry(sleep=time.sleep)``
            owner.__defaults__ = tuple(substitutes.get(id(default), default) for default in value)
        elif name == "__kwdefaults__" and value:  # as in ``def retry(*, sleep=time.sleep)``
            owner.__kwdefaults__ = {
                keyword: substitutes.get(id(default), default) for keyword, default in value.items()
            }


@contextmanager
def _without_uvloop() -> Iterator[None]:
    """Make ``import uvloop`` fail in the body. Programs that can use it then fall back to asyncio's loop.

    uvloop does its I/O in C code, which cannot be simulated.
    """
    modules: dict[str, Any] = sys.modules
    imported = modules.get("uvloop", _ABSENT)
    # Python raises ``ImportError`` for a module whose entry is None.
    modules["uvloop"] = None
    try:
        yield
    finally:
        if imported is _ABSENT:
            modules.pop("uvloop", None)
        else:
            modules["uvloop"] = imported


def prepare() -> None:
    """Find the functions to replace and start the barrier, before a test's fixtures can mock any function."""
    supervisor_connection()  # starts the process that enforces the barrier
    _patches().resolve()


def remove_leftovers() -> None:
    """Remove the stand-ins that a fixture has saved during a run, and has put back in its teardown."""
    _patches().remove_leftovers()


@contextmanager
def installed(kernel: Kernel) -> Iterator[None]:
    """Make the run in the body use the simulated operating system ``kernel``. Restore everything afterwards.

    The stand-ins themselves are installed later, when the run's Trio loop has started.
    """
    _resolve_patches_unless_inherited()
    loop = _create_loop_thread(kernel)
    # The simulation enters this context on Trio, before its first program starts.
    kernel.sim.operating_system = _simulated_os(kernel, loop.barrier)
    # Move all existing objects to the oldest generation. The young generations then hold only the run's own
    # objects, so the end of the run can free them without a slow, full collection.
    gc.collect(generation=1)

    with ExitStack() as stack:
        stack.callback(_run_cleanups, kernel)
        # Programs can change settings of the real process, such as its environment and ``sys.stdout``.
        stack.enter_context(environment.restored_settings())
        # Subclasses of the file and SQLite classes that were defined before the run must be simulated too.
        restore_subclasses = file_objects.adopt_subclasses()
        stack.callback(restore_subclasses)
        stack.enter_context(sqlite.simulated_subclasses())
        # The watchdog ends a run in which a thread waits for something real, or computes forever.
        stack.enter_context(watch(kernel, loop))
        # Make ``datetime.now`` and ``time.time`` read the clock of the caller's simulated host.
        stack.enter_context(environment.host_dates())
        yield


def _resolve_patches_unless_inherited() -> None:
    """Search all modules for what the run must replace, unless the parent process has already done so.

    A process that was forked for a single run inherits the result, which is valid until it imports another
    module. Repeating the search there would be slow, because Linux copies each inherited page that changes.
    """
    has_inherited_result = Kernel.is_single_run_process and _patches().module_count == len(sys.modules)
    if not has_inherited_result:
        _patches().resolve()


def _create_loop_thread(kernel: Kernel) -> LoopThread:
    """Make the run's Trio loop use a thread of its own, and return the object that will start that thread.

    The thread gets the barrier, a seccomp filter that keeps C code from the real system. A filter can never
    be removed, so the test's own thread must not get it.
    """
    loop = LoopThread(kernel)
    # The engine passes the function that runs Trio to ``launch``, which by default simply calls it.
    kernel.sim.engine.launch = loop.run
    kernel.allow_real = loop.barrier.allow
    return loop


def _run_cleanups(kernel: Kernel) -> None:
    """Call the functions that the run has registered for its end, newest first."""
    for cleanup in reversed(kernel.cleanups):
        cleanup()


@asynccontextmanager
async def _simulated_os(kernel: Kernel, barrier: Barrier) -> AsyncIterator[None]:
    """Install the stand-ins for the body, which runs on Trio. All processes must be dead at its end."""
    engine = kernel.sim.engine
    trio.socket.set_custom_hostname_resolver(trio_api.Resolver())
    # The engine collects garbage periodically. If it collects only generation 0, the run's objects never get
    # beyond generation 1, so the end of the run can free them without a slow, full collection.
    engine.collect = partial(gc.collect, generation=0)
    gc_stats_before = gc.get_stats()
    errors: list[BaseException] = []  # the body's exception, if any

    # These are ordinary exit stacks, except that another thread can unwind them if this one hangs forever.
    with engine.exit_stack() as outer_stack:
        _install_stand_ins(outer_stack, kernel, barrier)
        with engine.exit_stack() as inner_stack:
            inner_stack.enter_context(_without_uvloop())
            # The test's mocks have to be undone before the stand-ins are removed.
            inner_stack.enter_context(mocking.undoing_changes_at_exit())
            # Track which process creates each object, so that no finalizer is left for a later run.
            inner_stack.enter_context(finalizers.current_owners().tracking())
            async with trio.open_nursery() as kernel.nursery:
                try:
                    yield
                except BaseException as error:  # raised again outside the nursery, which would wrap it
                    errors.append(error)
        # The finalizers of the run's objects make system calls, so free those objects while the stand-ins are
        # still installed.
        _free_objects_of_run(kernel, gc_stats_before)
    if errors:
        raise errors.pop()


def _install_stand_ins(stack: ExitStack, kernel: Kernel, barrier: Barrier) -> None:
    """Cut off the real operating system, and put ``kernel`` in its place. Closing ``stack`` undoes that."""
    # This keeps C code from changing real files and from using real sockets.
    stack.enter_context(barrier.blocking_calls())

    Kernel.current = kernel
    stack.callback(setattr, Kernel, "current", None)

    # Python reports the exceptions of finalizers to this hook. Hide those that occur only because a simulated
    # process has ended.
    previous_hook = sys.unraisablehook
    sys.unraisablehook = partial(_report_unless_dead, previous_hook)
    stack.callback(setattr, sys, "unraisablehook", previous_hook)

    stack.enter_context(_patches().applied())
    stack.enter_context(thread_locks.simulated_locks(kernel))
    stack.enter_context(thread_locks.without_coverage_lock())
    # If the run starts a command, the import system is patched to give it its own modules. Undo that too.
    stack.callback(current_commands().close)


def _report_unless_dead(report: Callable[[Any], object], unraisable: Any) -> None:
    """Pass the error of a finalizer to ``report``, unless it only results from the end of its process."""
    if not finalizers.is_silenced(unraisable.exc_value):
        report(unraisable)


def _free_objects_of_run(kernel: Kernel, gc_stats_before: list[dict[str, Any]]) -> None:
    """Drop the run's descriptors, and collect its garbage with the cheapest collection that finds it all.

    Args:
        gc_stats_before: The result of ``gc.get_stats`` at the start of the run, with an item per generation.
    """
    kernel.descriptors.clear()
    kernel.holders.clear()
    if Kernel.is_single_run_process:  # the real process is about to exit
        return
    # The simulator collects only generation 0 during a run, and the survivors move to generation 1. So
    # collecting up to generation 1 normally finds all of the run's garbage. But if the statistics of an older
    # generation have changed, a program has called ``gc.collect``, which has moved objects to generation 2.
    has_program_collected = gc.get_stats()[1:] != gc_stats_before[1:]
    gc.collect(generation=2 if has_program_collected else 1)
