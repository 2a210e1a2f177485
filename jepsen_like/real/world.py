"""The counterparts of ``sim.world.world.SimWorld`` and ``sim.cluster.Cluster`` for real processes.

``Processes`` implements ``sim.faults.hosts.Hosts``, and ``Members`` implements
``sim.faults.operator.OperatedCluster``. The nemesis, the injectors and the operator run on them.
"""

from __future__ import annotations

import shlex
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.net.client.rpc.client import RpcClient
from tercet.net.real.world import real_world
from tercet.net.world import World
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.engine.seeds import stream
from tercet.sim.recording.timeline import PanicEvent

from ..campaign.member_flags import flags_of_fields
from .disk import ProcessDisk
from .effects import NoEffect, missed_signal, responds, wait_until_closed
from .network import ProxyNetwork, RealHost, RunClock
from .port_reservation import HOST
from .processes import ClusterFailed, NeverStarted, ProcessCluster

_STATUS_SECONDS: Final = 0.3  # between two status requests
_FRESH_SECONDS: Final = 1.5  # how long a status stays valid
_JOIN_SECONDS: Final = 0.5  # between two attempts to join
_STOP_SECONDS: Final = 3.0  # SIGSTOP stops no thread until the one that receives it returns from disk I/O


class Scheduler(RunClock):
    """Calls functions at given times, like ``sim.engine.engine.Engine``."""

    def __init__(self, seed: int, nursery: trio.Nursery) -> None:
        super().__init__(seed)
        self._nursery = nursery

    def at(self, when: int, function: Callable[[Any], object], argument: Any = None) -> None:
        """Call ``function(argument)`` at ``when`` ns, unless the run ends first."""
        self._nursery.start_soon(self._call, when, function, argument)

    def after(self, delay: int, function: Callable[[Any], object], argument: Any = None) -> None:
        """Call ``function(argument)`` after ``delay`` ns."""
        self.at(self.now + delay, function, argument)

    async def _call(self, when: int, function: Callable[[Any], object], argument: Any) -> None:
        delay_ns = max(0, when - self.now)
        await trio.sleep(delay_ns / 1e9)
        function(argument)


class Processes:
    """A world in which members are real processes, and other programs are tasks in this process.

    Args:
        processes: The members' processes.
        nursery: Runs the relays and programs. Cancel it at the end of the run. A fault that has no
            effect cancels it too, and sets ``no_effect``.
        seed: The seed for the links.
    """

    def __init__(self, processes: ProcessCluster, nursery: trio.Nursery, seed: int) -> None:
        """Create the clock and the network. ``Members`` starts the relays and the processes."""
        self.engine = Scheduler(seed, nursery)
        self.network = ProxyNetwork(self.engine)
        #: Reports to the nemesis that a fault has taken effect: the member's name and the operation.
        self.on_crash_point: Callable[[str, str], None] | None = None
        self.processes = processes
        self._nursery = nursery
        self.retired: dict[str, None] = {}  # removed members, which are not restarted
        self.failures: list[Violation] = []  # unexpected exits of members
        self.panics: list[PanicEvent] = []  # of those exits whose output shows a cause
        self.no_effect: NoEffect | None = None
        self.detached: set[str] = set()  # members whose servers seem to have left their process groups
        self._paused_at: dict[str, float] = {}  # the start of each member's latest pause, on Trio's clock
        self.seed = seed
        self._power_cut_rng = stream(seed, "against/power-cuts")
        self._explained_exits: dict[str, None] = {}  # members that were killed, or whose exit is recorded
        self._programs: dict[str, trio.CancelScope] = {}

    @property
    def now(self) -> float:
        """Seconds since the start of the run."""
        return self.engine.now / 1e9

    @property
    def hosts(self) -> dict[str, RealHost]:
        return self.network.hosts

    def host(self, name: str) -> RealHost:
        return self.network.host(name)

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    # Process lifecycle.

    def start(self, name: str, program: Callable[[World], Awaitable[object]]) -> None:
        """Run a program as a task."""
        scope = self._programs[name] = trio.CancelScope()
        self._nursery.start_soon(self._run, name, program, scope)

    async def _run(
        self, name: str, program: Callable[[World], Awaitable[object]], scope: trio.CancelScope
    ) -> None:
        with scope:
            await program(real_world(name, write_log=lambda line: None))
        del self._programs[name]

    def running(self, name: str) -> bool:
        return name in self._programs or name in self.processes.running()

    def kill(self, name: str) -> bool:
        """Kill a member with SIGKILL, or cancel a program. Return False if it was not running."""
        if name in self._programs:
            self._programs[name].cancel()
            return True
        if name not in self.processes.running():
            return False
        self.processes.kill(name)
        self._reap(name)
        return True

    def crash(self, name: str, mode: str | None = None) -> bool:
        """Like ``kill``, but a volatile disk also loses power, unless ``mode`` is "keep"."""
        if mode == "keep" or name not in self.processes.running():
            return self.kill(name)
        self.processes.cut_power(name, self._power_cut_rng.getrandbits(32))
        self._reap(name)
        return True

    def _reap(self, name: str) -> None:
        self._explained_exits[name] = None
        self.processes.reap(name)
        self.host(name).paused = False
        # The child of a wrapper script may exit a little later than the script.
        if self.no_effect is None and not wait_until_closed(self.processes.client_ports[name]):
            self._abort(missed_signal("kill", name))

    def _abort(self, error: NoEffect) -> None:
        self.no_effect = error
        self._nursery.cancel_scope.cancel()

    def restart(self, name: str) -> bool:
        """Restart a member. Return False if it is running, was removed, or is out of service."""
        host = self.host(name)
        if name in self.processes.running() or name in self.retired or not host.in_service:
            return False
        self.check_exit(name)
        self.force_start(name)
        return True

    def force_start(self, name: str, flags: Sequence[str] = ()) -> None:
        """Start a stopped member unconditionally."""
        self._explained_exits.pop(name, None)
        self.host(name).disk.failed = False
        self.processes.restart(name, flags)

    def check_exit(self, name: str) -> None:
        """Record a failure if a member has exited without being killed and without a disk fault."""
        if name in self.processes.running():
            return
        if name in self._explained_exits or self.host(name).disk.failed:
            return
        self._explained_exits[name] = None  # so that this exit is recorded only once
        self._record_unexpected_exit(name)

    def _record_unexpected_exit(self, name: str) -> None:
        """Record a violation with the member's panic or, without one, its last line of output."""
        panic = self.processes.panic(name)
        if panic is None:
            exited_at = self.now
            last_line = self.processes.tail(name).rpartition("\n")[2]
            detail = f"no panic or traceback; its last output is: {last_line[:500]}"
        else:
            # This check may come many seconds after the exit, but the panic was the last write to the log.
            log_age_seconds = time.time() - self.processes.log_path(name).stat().st_mtime
            exited_at = max(0.0, self.now - log_age_seconds)
            detail = ", at ".join([panic.message, *panic.frames[:1]])
            self.panics.append(PanicEvent(at=exited_at, host=name, text=str(panic)))
        self.failures.append(Violation(Checker.CRASH, "unexpected exit", detail, name, exited_at))

    def report_full_disk(self, name: str) -> None:
        """Tell the nemesis that a member's disk has become full."""
        if self.on_crash_point is not None:
            self.on_crash_point(name, "disk-full")

    def pause(self, name: str) -> None:
        """Pause a member. If the signal may have missed its server, check that at once."""
        self.host(name).paused = True
        self.processes.kill(name, signal.SIGSTOP)
        self._paused_at[name] = trio.current_time()
        if name in self.detached and responds(self.processes.client_ports[name]):
            self._abort(missed_signal("pause", name))

    def check_response(self, name: str, sent_at: float) -> None:
        """End the run if a paused member has just answered a request from ``sent_at`` on Trio's clock."""
        if self.host(name).paused and sent_at > self._paused_at[name] + _STOP_SECONDS:
            self._abort(missed_signal("pause", name))

    def resume(self, name: str) -> None:
        """Resume a paused member. Does nothing if it was killed in the meantime."""
        if self.host(name).paused:
            self.host(name).paused = False
            self.processes.kill(name, signal.SIGCONT)


class MemberStatus(msgspec.Struct, frozen=True):
    """A member's latest reported status."""

    persisted_index: int  # approximated by its applied index
    leader_term: int  # its term if it is the leader, and otherwise 0
    received_at: float  # on Trio's clock


class _PeerPorts(NamedTuple):
    """The ports of a member's two peer relays. It advertises ``current``, and ``spare`` after a move."""

    current: int
    spare: int


class Members:
    """A cluster behind relays, whose membership the operator changes.

    Args:
        retained: The minimum number of entries that a leader retains in its log.
    """

    def __init__(self, world: Processes, nursery: trio.Nursery, retained: int) -> None:
        """Start each member's relays and status polling in ``nursery``. ``start`` starts the processes."""
        self._world = world
        self._processes = world.processes
        self._nursery = nursery
        self._retained_entries = retained
        self.names = self._processes.names
        self.states: dict[str, MemberStatus] = {}
        self.replicas: dict[str, int] = {}  # the process ID of each member that has responded
        self.version = ""  # as reported by the members
        self.upgrading = False  # only simulated members can be upgraded
        #: ``MemberConfig`` fields that apply to one member from its next start.
        self.options_of: dict[str, Mapping[str, object]] = {}
        self._client_ports: dict[str, int] = {}
        self._peer_ports: dict[str, _PeerPorts] = {}
        for name in self.names:
            self._set_up_host(name)

    def reconfigure(self, name: str, **fields: object) -> None:
        """Change ``MemberConfig`` fields of a member from its next start."""
        self.options_of[name] = {**self.options_of.get(name, {}), **fields}

    async def start(self) -> None:
        """Start every member and wait until all serve. Raise ``NeverStarted`` if one does not."""
        for name in self.names:
            self._processes.start(name, self.names)
        try:
            for name in self.names:
                await self._processes.healthy(name)
                if name not in self._processes.running():
                    raise ClusterFailed(f"The command of {name} has exited, but its server still responds.")
        except ClusterFailed as error:
            program = shlex.join(self._processes.program)
            raise NeverStarted(
                f"{program} failed to serve in a cluster of {len(self.names)} before any fault was "
                f"injected. It must accept etcd's flags, and stay in the foreground. {error}"
            ) from error
        finally:
            for name in self.names:
                if self._processes.adopt_if_detached(name):
                    self._world.detached.add(name)

    def _set_up_host(self, name: str) -> None:
        """Put relays in front of a member's ports, give its host a disk, and start polling its status."""
        network = self._world.network
        peer_port = self._processes.peer_ports[name]
        peer_relay = network.peer_relay(name, peer_port)
        spare_peer_relay = network.peer_relay(name, peer_port)
        client_relay = network.client_relay(name, self._processes.client_ports[name])
        self._peer_ports[name] = _PeerPorts(current=peer_relay.port, spare=spare_peer_relay.port)
        self._processes.advertised[name] = peer_relay.port
        self._client_ports[name] = client_relay.port
        self._world.host(name).disk = ProcessDisk(
            self._processes, name, on_full=lambda: self._world.report_full_disk(name)
        )
        for relay in (peer_relay, spare_peer_relay, client_relay):
            self._nursery.start_soon(relay.run)
        self._nursery.start_soon(self._poll_status, name)

    # Addresses.

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client URLs of all members."""
        return tuple(self.client_url(name) for name in self.names)

    def client_url(self, name: str) -> str:
        """Return a member's client URL, which goes through the fault-injecting relay."""
        return f"http://{HOST}:{self._client_ports[name]}"

    def peer_url(self, name: str, *, moved: bool = False) -> str:
        """Return a member's peer URL, reserving ports if the name is new.

        With ``moved``, return the URL after its next move.
        """
        if name not in self._processes.names:
            self._processes.add(name)
            self._set_up_host(name)
        ports = self._peer_ports[name]
        port = ports.spare if moved else ports.current
        return f"http://{HOST}:{port}"

    def move(self, name: str) -> None:
        """Switch a member to its other peer URL after a MemberUpdate. Both URLs keep working."""
        ports = self._peer_ports[name]
        self._peer_ports[name] = _PeerPorts(current=ports.spare, spare=ports.current)
        self._processes.advertised[name] = ports.spare

    def host_at(self, url: str) -> str:
        """Return the member that has or had this peer URL, or the URL itself if there is none."""
        port = int(url.rpartition(":")[2])
        return next((name for name, ports in self._peer_ports.items() if port in ports), url)

    # Membership.

    def start_one(self, name: str) -> None:
        """Start a stopped member with its own options."""
        self._world.force_start(name, flags_of_fields(self.options_of.get(name, {}), self._processes.program))

    def join(self, name: str, peers: Sequence[str]) -> None:
        """Start a new member after a client has added it to the cluster."""
        self.names = (*self.names, name)
        self._world.retired.pop(name, None)
        self.states.pop(name, None)
        others = [peer for peer in peers if peer != name]
        self._processes.start(name, (*others, name), existing=True)
        self._nursery.start_soon(self._restart_until_joined, name)

    async def _restart_until_joined(self, name: str) -> None:
        """Restart a joining member until it responds. It exits if its peers do not know of it yet."""
        while name in self.names and name not in self.states:
            if name not in self._processes.running():
                self.start_one(name)
            await trio.sleep(_JOIN_SECONDS)

    def leave(self, name: str) -> None:
        """Record that a member was removed. Its process exits on its own."""
        self._world.retired[name] = None
        self.names = tuple(other for other in self.names if other != name)

    def leader(self) -> str | None:
        """Return the member that recently reported leadership in the highest term, or None."""
        fresh_after = trio.current_time() - _FRESH_SECONDS
        leaders = [
            name
            for name, status in self.states.items()
            if status.leader_term and status.received_at > fresh_after
        ]
        return max(leaders, key=lambda name: (self.states[name].leader_term, name), default=None)

    def left_behind(self, name: str) -> bool:
        """Return whether the leader may have compacted log entries that the member lacks."""
        leader = self.leader()
        status = self.states.get(name)
        if leader is None or status is None:
            return False
        return self.states[leader].persisted_index - status.persisted_index > self._retained_entries

    async def _poll_status(self, name: str) -> None:
        """Poll a member's status until cancelled, bypassing its relay."""
        while True:
            if name in self._processes.running():
                async with self._processes.client(name, request_timeout=1.0) as client:
                    await self._poll_while_reachable(name, client)
            await trio.sleep(_STATUS_SECONDS)

    async def _poll_while_reachable(self, name: str, client: RpcClient) -> None:
        """Record a member's status at intervals, until it exits or a request fails."""
        while name in self._processes.running():
            sent_at = trio.current_time()
            try:
                status = await client.status(timeout=1)
            except TercetError:
                return
            self._world.check_response(name, sent_at)
            self.version = status.version
            is_leader = status.leader == status.header.member_id
            leader_term = status.raft_term if is_leader else 0
            self.states[name] = MemberStatus(status.raft_applied_index, leader_term, trio.current_time())
            self.replicas[name] = self._processes.pid(name)
            await trio.sleep(_STATUS_SECONDS)
