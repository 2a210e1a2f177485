"""Make a real server a host: relay the bytes of simulated connections to its Unix socket, and back.

The relay knows no protocol. After each change of a connection, it holds virtual time until the server is
idle. A statement that waits for a row lock thus gets its response when another client's COMMIT has arrived.
A fault of the host ends or delays the relay, and the server keeps its data. The TCP options that the
server sets, such as those of keepalive, apply to the simulated connection.

The real server runs only while the relay calls it: ``wake`` lets one of its processes react, and returns when
all of them wait again. ``harness()`` lets its body use the real system during a run.
"""

from __future__ import annotations

import _socket
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tercet.sim.common.extensions import ServerError

from ...engine.escape_guard import harness
from ...engine.seeds import stream
from ...host_os.kernel import Kernel, current_kernel, current_process, machine_of
from ...host_os.network.socket_options import tcp_settings
from ...world.clock import HostClock
from ...world.connection import CAPACITY, Endpoint
from ...world.host import Waiter
from ...world.names import ANY
from ...world.network import NetworkPort, SimListener
from . import libpq
from .lockstep import OptionChange, RealServer, Worker
from .programs import KINDS
from .storage import DataDirectory, build_library

_BACKLOG: Final = 1024
#: Fewer bytes cannot have filled the buffer of the real socket, which holds over 200 messages.
_SMALL_RESPONSE_BYTES: Final = 1000
#: While no request is pending, a periodic timer may be late by the idle time divided by this number.
_IDLE_DIVISOR: Final = 8


class _Connection:
    """A simulated connection, and the real one that continues it.

    The *endpoint* is the server's end of the simulated connection with a client. The *socket* is the real
    connection to the server.
    """

    def __init__(self, endpoint: Endpoint, server: RealServer) -> None:
        """Open the real connection to ``server`` for the client of ``endpoint``."""
        self._endpoint = endpoint
        self._server = server
        server_ip, _, _ = endpoint.address.rpartition(":")
        with harness():
            socket, worker = server.connect(server_ip)
        #: Identifies this connection in an ``OptionChange``.
        self.number = server.connection_count
        #: The real connection to the server.
        self.socket: _socket.socket = socket
        #: The process of the server that serves it.
        self.worker: Worker = worker
        #: The server has sent nothing since the client's latest bytes.
        self.awaits_response = False
        #: Both connections are closed.
        self.is_closed = False
        self._options: dict[tuple[int, int], int] = {}  # that the server has set, by level and option
        self._unsent_request = b""  # what the real socket has not accepted yet
        self._unsent_response = b""  # what the simulated one has not accepted yet
        self._has_forwarded_end_of_stream = False  # from the client to the server

    def set_option(self, change: OptionChange) -> None:
        self._options[change.level, change.option] = change.value
        self._endpoint.configure(tcp_settings(self._options))

    def forward_request(self) -> bool:
        """Pass the client's bytes, or the end of its stream, to the server.

        Return whether anything was passed on.
        """
        # Take new bytes only when the server has accepted the previous ones, so that a slow server slows down
        # the client.
        if not self._unsent_request:
            self._unsent_request = self._endpoint.receive_now(CAPACITY, peek=False)
        if self._unsent_request:
            return self._send_request()
        # All bytes are forwarded. If the client has closed its side, notify the server, once.
        if self._endpoint.peer_has_finished and not self._has_forwarded_end_of_stream:
            self._has_forwarded_end_of_stream = True
            with harness():
                self.socket.shutdown(_socket.SHUT_WR)
                self._server.wake(self.worker)
            return True
        return False

    def _send_request(self) -> bool:
        """Send pending bytes to the server, and let it process them. Return False if its socket is full."""
        with harness():
            try:
                sent = self.socket.send(self._unsent_request, _socket.MSG_NOSIGNAL)
                self._unsent_request = self._unsent_request[sent:]
            except BlockingIOError:  # the bytes stay for a later call
                return False
            except ConnectionError:
                # The server has closed the connection, which ``forward_response`` will pass on to the client.
                self._unsent_request = b""
            self._server.wake(self.worker)
        self.awaits_response = True
        return True

    def forward_response(self) -> bool:
        """Pass the server's bytes to the client. If either side has ended the connection, close both.

        Return whether any bytes were passed on, or the connection was closed.
        """
        if self._endpoint.error:  # the simulated connection has failed, for example by a reset
            self._close_both()
            return True
        # Take new bytes from the server only when the client's connection has accepted the previous ones.
        if not self._unsent_response:
            try:
                self._unsent_response = self._receive_from_server()
            except BlockingIOError:  # the server has sent nothing
                return False
            if not self._unsent_response:  # the server has closed or reset the connection
                self._close_both()
                return True
            self.awaits_response = False
            self._wake_server_if_socket_was_full(received_bytes=len(self._unsent_response))
        sent = self._endpoint.try_send(self._unsent_response)
        self._unsent_response = self._unsent_response[sent:]
        return sent > 0

    def _receive_from_server(self) -> bytes:
        """Return the server's next bytes, or b"" if it has closed or reset the connection.

        Raises:
            BlockingIOError: The server has sent nothing.
        """
        try:
            return self.socket.recv(CAPACITY)
        except ConnectionError:
            return b""

    def _wake_server_if_socket_was_full(self, received_bytes: int) -> None:
        """Wake the server if its response may have filled the real socket, so that it sends the rest."""
        if received_bytes >= _SMALL_RESPONSE_BYTES:
            with harness():
                self._server.wake(self.worker)

    def _close_both(self) -> None:
        self.is_closed = True
        self._endpoint.close()
        self.disconnect()

    def disconnect(self) -> None:
        """Close the real connection, and let the server react."""
        with harness():
            self.socket.close()
            self._server.wake(self.worker)


class Relay:
    """The program of a server's host."""

    def __init__(self, server: RealServer) -> None:
        self._server = server
        #: The open connections, oldest first. After a crash, the restarted program closes them.
        self._connections: list[_Connection] = []

    async def serve(self) -> None:
        """Relay connections until the process is killed. Raises ``ServerError``.

        Each round of the loop brings the server's clocks up to date, accepts new clients, and forwards all
        pending bytes. It then sleeps until a client does something, or a timer of the server is due.
        """
        process = current_process()
        clock = machine_of(process).clock
        # The listener, every connection and the timer all wake this task through the same waiter.
        waiter = Waiter(process)
        listener = self._listen(waiter)
        self._close_connections_from_before_crash()

        last_activity_ns = clock.monotonic_ns()
        while True:
            # Without a client, nothing can observe the server, so it need not run.
            has_connected_or_waiting_client = self._connections or listener.readable
            if has_connected_or_waiting_client:
                self._sync_server_clocks()
            self._accept_clients(listener, waiter)
            has_activity = self._forward_all()
            if has_activity:
                last_activity_ns = clock.monotonic_ns()
            self._apply_socket_options()

            delay_ns = self._time_until_next_wakeup_ns(idle_ns=clock.monotonic_ns() - last_activity_ns)
            await _wait_with_timeout(waiter, clock, delay_ns)

    def _listen(self, waiter: Waiter) -> SimListener:
        """Listen on the server's port of the simulated host. A new client wakes ``waiter``."""
        network_port = NetworkPort(current_process(), current_kernel().sim.network)
        listener = network_port.listen_now(ANY, self._server.kind.port, _BACKLOG)
        listener.waiter = waiter
        # Leave the bytes of these connections out of the digest that checks whether a replay is identical,
        # because the simulator does not fully control what a real server sends.
        listener.is_opaque = True
        return listener

    def _accept_clients(self, listener: SimListener, waiter: Waiter) -> None:
        """Connect each waiting client to the real server. Its further activity wakes ``waiter``."""
        while listener.readable:
            endpoint = listener.accept_now()
            endpoint.notify(waiter)
            endpoint.reset_overtakes_data = False  # as on Linux, unless packets are lost
            self._connections.append(_Connection(endpoint, self._server))
            self._apply_socket_options()  # the server has room for only so many unread changes

    def _apply_socket_options(self) -> None:
        """Apply the options that the server has set to the simulated connections that are still open."""
        for change in self._server.take_option_changes():
            for connection in reversed(self._connections):  # it is usually the newest
                if connection.number == change.connection:
                    connection.set_option(change)
                    break

    def _close_connections_from_before_crash(self) -> None:
        """Let the server see that the clients from before a crash of its simulated host are gone.

        Such a crash ends ``serve`` and the simulated connections, but not the real server or its connections.
        """
        while self._connections:
            self._sync_server_clocks()  # the server must react to the disconnection at the current time
            oldest = self._connections.pop(0)
            oldest.disconnect()

    def close(self) -> None:
        """Close the real connections, after the run."""
        while self._connections:
            self._connections.pop().socket.close()

    def _sync_server_clocks(self) -> None:
        """Give the server the current virtual time, and let it handle the timers that are due."""
        clock = machine_of(current_process()).clock
        # File calls and process starts advance the clocks that programs read by ``elapsed_ns``, but not the
        # host's own clock. The server's wall clock must agree with the programs', so it gets the same offset.
        wall_ns = clock.wall_ns() + current_kernel().durations.elapsed_ns
        with harness():
            self._server.set_clocks(wall_ns, clock.monotonic_ns())

    def _forward_all(self) -> bool:
        """Move bytes until no connection accepts more. Return whether anything has changed.

        A request on one connection can cause a response on any other, as when a COMMIT releases a lock. So
        each round forwards all requests first, and then all responses.
        """
        has_changed = False
        while True:
            made_progress = False
            for connection in self._connections:
                if connection.forward_request():
                    made_progress = True
            for connection in self._connections:
                if connection.forward_response():
                    made_progress = True
            self._connections = [connection for connection in self._connections if not connection.is_closed]
            if not made_progress:
                return has_changed
            has_changed = True

    def _time_until_next_wakeup_ns(self, idle_ns: int) -> int | None:
        """Return the time until the server must run again without a request, or None if it need not.

        Args:
            idle_ns: The time since a connection last changed.
        """
        if not self._connections:  # no client could notice a late timer
            return None
        next_timer_ns = self._server.next_timer_ns()
        # Redis has a periodic timer, which fires several times per second even without work. Only such a
        # server's timers may be postponed.
        if next_timer_ns is None or not self._server.kind.has_periodic_timer:
            return next_timer_ns
        # A client may be waiting for a timeout in the server, as in BLPOP, so the timer must be punctual.
        if any(connection.awaits_response for connection in self._connections):
            return next_timer_ns
        # Each timer costs real time, so an idle server is woken less and less often.
        return max(next_timer_ns, idle_ns // _IDLE_DIVISOR)


async def _wait_with_timeout(waiter: Waiter, clock: HostClock, timeout_ns: int | None) -> None:
    """Wait until ``waiter`` is woken, but for at most ``timeout_ns``. None means no limit."""
    timer = None if timeout_ns is None else clock.start_timer(timeout_ns, waiter)
    try:
        await waiter.wait()
    finally:
        if timer is not None:
            clock.stop_timer(timer)


@contextmanager
def running_servers(
    kernel: Kernel, servers: Mapping[str, str], directory: Path | None, saves: bool
) -> Iterator[dict[str, Callable[[], Awaitable[None]]]]:
    """Run the real servers during the body, and yield ``Relay.serve`` by host. No run may be in progress.

    Args:
        servers: By the name of its host, the kind of each server, such as "postgresql".
        directory: Holds the servers' initial data from run to run. None uses a temporary one.
        saves: If the body succeeds, the servers' data becomes their initial data.

    Raises:
        ServerError: A program is missing, or a server has failed. No server is left running.
    """
    if not servers:
        yield {}
        return
    _require_installed(servers.values())
    with ExitStack() as stack:
        if directory is None:
            directory = Path(stack.enter_context(TemporaryDirectory(prefix="tercet-servers-")))
        directory.mkdir(parents=True, exist_ok=True)
        # Each server loads this library, which makes it take turns with the simulator on virtual time.
        library = build_library("lockstep", directory)
        started: list[RealServer] = []
        relays: dict[str, Relay] = {}
        for name, kind in servers.items():
            data = DataDirectory(directory / f"{kind}-{name}", KINDS[kind])
            server = RealServer(name, KINDS[kind], data)
            relays[name] = _start_server(kernel, server, library, stack)
            started.append(server)
        if "postgresql" in servers.values():
            # The usual drivers connect through the C library libpq, which would bypass the simulated network.
            libpq.enable(kernel, build_library("trampolines", directory))

        yield {name: relay.serve for name, relay in relays.items()}

        if saves:
            for server in started:
                relays[server.name].close()
                server.save()


def _require_installed(kinds: Iterable[str]) -> None:
    """Raise ``ServerError`` unless this machine runs Linux, and has the program of each kind of server."""
    if sys.platform != "linux":
        raise ServerError(f"simulated servers need Linux, and this is {sys.platform}")
    for kind in kinds:
        KINDS[kind].find_program()  # raises if it is missing


def _start_server(kernel: Kernel, server: RealServer, library: Path, cleanup: ExitStack) -> Relay:
    """Start a real server for the kernel's run, and return its relay.

    Args:
        library: The compiled ``lockstep.c``.
        cleanup: Receives the calls that close the relay and stop the server.
    """
    cleanup.callback(server.stop)  # it is needed even if ``start`` fails
    # The server keeps its seed in a signed 64-bit integer.
    seed = stream(kernel.sim.seed, f"server {server.name}").getrandbits(63)
    server.start(library, seed, kernel.sim.epoch_ns)
    relay = Relay(server)
    cleanup.callback(relay.close)
    # The test's summary lists these as not simulated.
    kernel.untested_assumptions.add(f"the disk and scheduler of {server.kind.title}")
    return relay
