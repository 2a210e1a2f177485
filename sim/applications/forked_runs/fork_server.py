"""A fork server, as in AFL: each run of a test happens in a forked child of a second pytest process.

The private modules of a command cannot be unloaded, so only the end of a process frees them. Tercet does not
fork the user's process. The search stays there, and ``ForkServer`` sends each plan to the second process,
which has set up the test's fixtures and calls ``serve``.

The server has a session of its own, so Ctrl-C does not reach it. It exits when its connection closes, however
the user's process has ended. It then kills the run in progress and removes its directory.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import pickle
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, NoReturn

from tercet.net.common.portable import adopt_orphans, die_with_parent, require_unix

from ...search.budget import OtherProcesses

__tracebackhide__ = True  # pytest shows only the test's frames

#: Real seconds in which the server must tear down its fixtures and exit. After that, it is killed.
_EXIT_TIMEOUT_SECONDS: Final = 30.0
STATUS_FILE: Final = "status"  # in the server's directory; its first line describes the run in progress
_POLL_SECONDS: Final = 0.2
_OUTPUT_BYTES_MAX: Final = 1 << 20  # of each stream of a run; the end is kept
_LOG_BYTES_MAX: Final = 8000  # of the server's own output
_STDOUT_DESCRIPTOR: Final = 1
_STDERR_DESCRIPTOR: Final = 2
#: With these variables, coverage.py would measure the server and write its data file.
_COVERAGE_VARIABLES: Final = ("COV_CORE_", "COVERAGE_PROCESS_")


class ForkServerFailed(BaseException):
    """The fork server or one of its children has died. Hypothesis would retry after an ``Exception``."""


class Response(NamedTuple):
    """The result of one request: the response of the forked child, its exit code and its output."""

    pickled_value: bytes  # the response of the child, or b"" if the child has died
    exit_code: int  # negative for a signal
    stdout: str
    stderr: str
    cpu_seconds: float  # including that of the processes that it has started, and of the server


class ForkServer:
    """The user's end of a fork server. The first request starts it.

    Args:
        command: Runs pytest with only this test.
        directory: The working directory of that command.
        environment: Its variables.
    """

    def __init__(self, command: Sequence[str], directory: Path, environment: Mapping[str, str]) -> None:
        """Choose the server's environment and hash seed, without starting it."""
        self._command = command
        self._working_directory = directory
        # Leave out the variables that would make coverage.py measure the server and write a data file.
        self._environment = {
            name: value for name, value in environment.items() if not name.startswith(_COVERAGE_VARIABLES)
        }
        # Always give the server a fixed hash seed, so that the command to replay a failure can name it.
        own_seed = environment.get("PYTHONHASHSEED", "")
        #: The server's PYTHONHASHSEED.
        self.hash_seed = int(own_seed) if own_seed.isdigit() else 0
        self._environment["PYTHONHASHSEED"] = str(self.hash_seed)
        #: The test has commands, servers or a set-up, so its runs must happen in the server.
        self.is_needed = False
        #: The running server holds the result of the test's set-up.
        self.is_set_up = False
        #: None unless the server runs.
        self._connection: Connection | None = None
        #: Stops the server and removes its files.
        self._resources = ExitStack()
        #: The output of the server itself, while it runs.
        self._log: IO[bytes]

    def request(self, request: object, on_wait: Callable[[str], None]) -> Response:
        """Let a new child handle a picklable request, and return its response. An error stops the server.

        Args:
            on_wait: Called several times a second until the response arrives, with the run's status.

        Raises:
            ForkServerFailed: The server has exited, for example because a fixture has failed there.
        """
        try:
            self.send(request)
            while not wait_for_responses([self]):
                on_wait(self.status())
            response = self.receive()
        except BaseException:
            # If Ctrl-C interrupts the wait, the server still sends its response, and the next request would
            # receive that instead of its own. So stop the server; the next request starts a new one.
            self.close()
            raise
        # The budget of a search is in CPU time, which must include the work of the other processes.
        OtherProcesses.cpu_seconds += response.cpu_seconds
        return response

    def send(self, request: object) -> None:
        """Start the server unless it runs, and send it a request. It must have responded to the last one."""
        connection = self._connection or self._start()
        with suppress(ConnectionError, FileNotFoundError):  # ``receive`` reports that it has exited
            self._status_file.write_bytes(b"")
            connection.send(request)

    def status(self) -> str:
        """Return the description of the run in progress, or ""."""
        with suppress(FileNotFoundError):  # the server is exiting
            return self._status_file.read_text("utf-8", "replace").partition("\n")[0]
        return ""

    def receive(self) -> Response:
        """Wait for the response. Raise ``ForkServerFailed`` if the server has exited."""
        assert self._connection is not None
        try:
            response: Response = self._connection.recv()
        except (EOFError, OSError):
            raise self._server_exited_error() from None
        return response

    def disconnect(self) -> None:
        """Make the server exit, without waiting for that. Call ``close`` afterward."""
        if self._connection is not None:
            self._connection.close()

    def close(self) -> None:
        """Stop the server if it runs, and wait until its processes and files are gone."""
        self._connection = None
        self.is_set_up = False
        self._resources.close()

    def _start(self) -> Connection:
        """Start the server process and return the connection to it. ``close`` undoes every step."""
        require_unix("a simulated test with commands, servers or a set-up")
        resources = self._resources
        self._log = resources.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        directory = tempfile.mkdtemp(prefix="tercet-")
        resources.callback(shutil.rmtree, directory, ignore_errors=True)
        self._status_file = Path(directory, STATUS_FILE)
        connection, server_end = Pipe()
        resources.callback(connection.close)
        # Close our copy of the server's end afterward. Otherwise we would see no EOF if the server died.
        with server_end:
            process = subprocess.Popen(
                [*self._command, *_server_options(server_end.fileno(), directory)],
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=subprocess.STDOUT,
                cwd=self._working_directory,
                env=self._environment,
                pass_fds=[server_end.fileno()],
                # Keep Ctrl-C in the user's terminal from reaching the server.
                start_new_session=True,
            )
        resources.callback(_stop_server, process, connection)
        self._connection = connection
        return connection

    def _server_exited_error(self) -> ForkServerFailed:
        """Return the error for a server that has exited unexpectedly, with the end of its output."""
        output = _read_tail(self._log, _LOG_BYTES_MAX)
        return ForkServerFailed(
            "the second pytest process, which makes the runs of this test, has exited. It must be able to"
            f" collect the test under the same ID, and to set up its fixtures. Its last output:\n{output}"
        )


def wait_for_responses(servers: Iterable[ForkServer], seconds: float = _POLL_SECONDS) -> list[ForkServer]:
    """Wait until some of the servers have responded or exited, and return those. Empty after a timeout."""
    connections = {server: server._connection for server in servers if server._connection is not None}
    ready = wait(list(connections.values()), seconds)
    return [server for server, connection in connections.items() if connection in ready]


def _server_options(descriptor: int, directory: str) -> list[str]:
    """Return the options that turn a pytest process into a fork server.

    Args:
        descriptor: The file descriptor of the server's end of the connection.
        directory: A temporary directory for all files of the server.
    """
    return [
        f"--tercet-fork-server={descriptor}:{directory}",
        # With several shards, pytest collects a copy of the test for each share of the search. The search
        # stays in the user's process, so the server needs only one copy.
        "--tercet-shards=1",
        # Each child redirects its own output, which pytest's capture would intercept.
        "--capture=no",
        # Give the server its own temporary and cache directories. If it shared those of the user's session,
        # pytest would clear them.
        f"--basetemp={directory}/tmp",
        f"--override-ini=cache_dir={directory}/cache",
    ]


def _stop_server(process: subprocess.Popen[bytes], connection: Connection) -> None:
    """Close the connection, which makes the server exit. Kill it if it does not exit in time."""
    connection.close()
    try:
        process.wait(_EXIT_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        # The server leads its own process group, so this also kills what its fixtures have started.
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _read_tail(file: IO[bytes], size: int) -> str:
    """Return the last ``size`` bytes of a file as text, without moving the offset that its writer shares."""
    length = os.fstat(file.fileno()).st_size
    start = max(length - size, 0)
    return os.pread(file.fileno(), size, start).decode(errors="replace")


# -- in the server --------------------------------------------------------------------------------

#: Called in the child with a request. Returns the response, and a value for the server.
Handler = Callable[[Any], tuple[object, object]]


def serve(connection: Connection, handle: Handler, inherit: Callable[[Any], None]) -> None:
    """Fork a child for each request, until the connection closes.

    A child's memory is lost when it exits, so it writes two pickled values to files: the response for the
    user's process, and state that later children should start with, such as the modules to import in advance.

    Args:
        connection: Leads to the user's process.
        handle: Called in the child with the request. Returns those two values.
        inherit: Called in the server with the second value. Later children are forked from the server, so
            they see whatever this function changes.
    """
    # Turn SIGTERM into KeyboardInterrupt, so that the child is killed and the fixtures are torn down.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    adopt_orphans()  # so that the server can kill the processes that a run leaves behind
    _hide_objects_from_gc()
    # Each response reports the CPU time that has been used since the previous one.
    cpu_reported = _cpu_seconds_with_children()
    # These errors mean that the user's process has closed the connection, which is the normal way to stop.
    with suppress(EOFError, ConnectionError):
        while True:
            request = connection.recv_bytes()
            with _temporary_child_files() as files:
                exit_code = _run_child(connection, handle, request, files)
                child = _read_child_files(files, exit_code)
            cpu_used = _cpu_seconds_with_children() - cpu_reported
            cpu_reported += cpu_used
            connection.send(Response(child.pickled_response, exit_code, child.stdout, child.stderr, cpu_used))
            # Do this after responding, so that the user's process does not wait for it.
            if child.pickled_state:
                inherit(pickle.loads(child.pickled_state))
                _hide_objects_from_gc()  # also those that ``inherit`` has just created


class _ChildFiles(NamedTuple):
    """The files without a name to which a child writes. A pipe would block it when it is full."""

    response: IO[bytes]
    inherited: IO[bytes]
    stdout: IO[bytes]
    stderr: IO[bytes]


@contextmanager
def _temporary_child_files() -> Iterator[_ChildFiles]:
    with (
        tempfile.TemporaryFile() as response,
        tempfile.TemporaryFile() as inherited,
        tempfile.TemporaryFile() as stdout,
        tempfile.TemporaryFile() as stderr,
    ):
        yield _ChildFiles(response, inherited, stdout, stderr)


class _ChildResults(NamedTuple):
    """The contents of a child's files. The pickled values are empty if the child has died."""

    pickled_response: bytes
    pickled_state: bytes  # for later children to inherit
    stdout: str
    stderr: str


def _read_child_files(files: _ChildFiles, exit_code: int) -> _ChildResults:
    """Return the two values that a child has written, and the end of its output."""
    # A child that has died may have written only a part of its values, so they are ignored.
    pickled_response = _read_all(files.response) if exit_code == 0 else b""
    pickled_state = _read_all(files.inherited) if pickled_response else b""
    stdout = _read_tail(files.stdout, _OUTPUT_BYTES_MAX)
    stderr = _read_tail(files.stderr, _OUTPUT_BYTES_MAX)
    return _ChildResults(pickled_response, pickled_state, stdout, stderr)


def _read_all(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()


def _hide_objects_from_gc() -> None:
    """Make the garbage collector ignore the server's existing objects.

    It would write to their memory in each child, which makes the operating system copy those pages.
    """
    gc.collect(generation=1)  # so that recent garbage is not kept forever
    gc.freeze()


def _cpu_seconds_with_children() -> float:
    """Return the CPU time of this process, plus that of its children that have been waited for."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _run_child(connection: Connection, handle: Handler, request: bytes, files: _ChildFiles) -> int:
    """Fork a child that handles the request. Return its exit code, after all of its processes have ended.

    Raises:
        EOFError: The connection has closed meanwhile.
    """
    # The child would inherit buffered output, and print it as its own.
    sys.stdout.flush()
    sys.stderr.flush()
    # Fixtures may have started processes. Those must survive the cleanup after this run.
    older_child_pids = _child_pids()
    # Only the child keeps the write end open, so ``exit_pipe`` becomes readable when the child exits.
    with _pipe() as (exit_pipe, write_end):
        pid = _fork_without_warning()
        if pid == 0:
            # If the server dies, the user's process must see EOF, which the child's copy would prevent.
            connection.close()
            _child_main(handle, request, files)  # never returns
        try:
            write_end.close()
            # Give the child its own process group, so that one signal kills all that it starts. Both
            # processes make this call, because either may run first. It may fail if the child has exited.
            with suppress(OSError):
                os.setpgid(pid, pid)
            return _wait_for_child(pid, connection, exit_pipe)
        finally:
            _kill_descendants(pid, older_child_pids)


def _fork_without_warning() -> int:
    """Call ``os.fork`` without Python's warning about threads, which a fixture may have started."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


@contextmanager
def _pipe() -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    """Yield the read end and the write end of a new pipe, and close both afterward."""
    read_end, write_end = os.pipe()
    with open(read_end, "rb") as reader, open(write_end, "wb") as writer:
        yield reader, writer


def _wait_for_child(pid: int, connection: Connection, exit_pipe: IO[bytes]) -> int:
    """Wait until the child exits, and return its exit code.

    Args:
        exit_pipe: The read end of a pipe whose write end the child holds.

    Raises:
        EOFError: The user's process has closed the connection.
    """
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    poller.register(exit_pipe, select.POLLIN)
    while True:
        ready = dict(poller.poll(_POLL_SECONDS * 1000))
        # The user's process sends nothing while it awaits a response, so this can only be EOF.
        if connection.fileno() in ready:
            raise EOFError
        # If the pipe has closed, the child is exiting, so a blocking wait is short. Otherwise check without
        # blocking: the child may be dead while a process that it forked keeps the pipe open.
        is_exiting = exit_pipe.fileno() in ready
        exited_pid, status = os.waitpid(pid, 0 if is_exiting else os.WNOHANG)
        if exited_pid:
            return os.waitstatus_to_exitcode(status)


def _child_pids() -> set[int]:
    """Return the IDs of this process's children, including adopted orphans. Empty outside Linux."""
    # Linux lists the children by thread. The main thread adopts the orphans, and has the process's ID.
    try:
        listing = Path(f"/proc/self/task/{os.getpid()}/children").read_bytes()
    except OSError:
        return set()
    return {int(pid) for pid in listing.split()}


def _kill_descendants(pid: int, older_child_pids: set[int]) -> None:
    """Kill a child's process group, and then the processes that have left it, as those of PostgreSQL do.

    Args:
        pid: The child, whose ID is also that of its process group.
        older_child_pids: The server's children from before the run, which stay alive.
    """
    # The group may be empty by now. macOS reports a group of zombies as a ``PermissionError``.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    # The child has already been reaped, unless the wait for it was interrupted.
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)
    # ``adopt_orphans`` has made Linux turn every orphaned descendant into a child of the server. Killing one
    # orphans its own children in turn, so repeat until none is left.
    while orphans := _child_pids() - older_child_pids:
        for orphan in orphans:
            os.kill(orphan, signal.SIGKILL)
            os.waitpid(orphan, 0)


def _redirect_output(files: _ChildFiles) -> None:
    """Send this process's output to the files, including the Python stack if the interpreter crashes."""
    os.dup2(files.stdout.fileno(), _STDOUT_DESCRIPTOR)
    os.dup2(files.stderr.fileno(), _STDERR_DESCRIPTOR)
    faulthandler.enable(_STDERR_DESCRIPTOR)


def _child_main(handle: Handler, request: bytes, files: _ChildFiles) -> NoReturn:
    """In the forked child, handle the request, write the results and all output to ``files``, and exit."""
    exit_code = 1
    try:
        # Lead a new process group, which the server kills as a whole after the run.
        os.setpgid(0, 0)
        die_with_parent()  # a server that is killed cannot do that
        # Undo the server's handler, which raises KeyboardInterrupt.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _redirect_output(files)
        # The response goes to the user's process. The server keeps ``inherited`` for later children.
        response, inherited = handle(pickle.loads(request))
        pickle.dump(response, files.response, pickle.HIGHEST_PROTOCOL)
        pickle.dump(inherited, files.inherited, pickle.HIGHEST_PROTOCOL)
        files.response.flush()
        files.inherited.flush()
        exit_code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        # ``os._exit`` does not flush the streams, so do that first. Suppress every error, because a child
        # that did not reach ``os._exit`` would return into the server's code and act as a second server.
        with suppress(BaseException):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(exit_code)  # no fixture is torn down, and no object is finalized
