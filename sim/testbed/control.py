"""How a search prepares a ``SimulatedWorld``, and what it reads from the world after the run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

from ..cluster import port_of
from ..engine.engine import SECOND, seconds_to_ns
from ..faults.catalog import Schedule
from ..faults.cues import Cue
from ..faults.storm import Storm
from ..host_os.fs.file_system import FileSystem, SavedFiles
from ..host_os.kernel import Kernel
from ..recording.messages import Decode
from ..recording.timeline import (
    TimelineEvent,
)
from ..recording.traffic import Moment, Traffic
from ..world.connection import Endpoint
from ..world.network import ConnectionAttempt
from .call_log import CallLog
from .nemesis import HostIo
from .sent_requests import SentRequests, list_requests
from .world import SimulatedWorld

__tracebackhide__ = True  # hide these frames in pytest tracebacks


class SavedWorld(NamedTuple):
    """The files and the time at the end of a run, without the data of its servers. It is picklable."""

    files: dict[str, SavedFiles]  # by host
    wall_ns: int  # later than every clock and timestamp of the run


class WorldControl:
    """The operations on a world that a search needs, beyond those that ``SimulatedWorld`` offers."""

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world

    def accept_generated_schedule(self) -> None:
        """Let the schedule name a host that this run does not create. Call this before ``run``."""
        self._world._is_generated = True

    def skip_member_checks(self) -> None:
        """Do not check the members' steps; a member's crash still fails the run. Call this before ``run``."""
        self._world._simulation.checkers.skip_members()

    def exempt(self, hosts: frozenset[str]) -> None:
        """Let scheduled faults affect these hosts only as their targets. Call this before ``run``."""
        self._world._nemesis.exempt_hosts = hosts
        self._world._kernel.preemptor.exempt_hosts = hosts

    def stabilize_random(self) -> None:
        """Use stable streams (``sim.engine.stable_stream``) for hosts and links. Call this before ``run``."""
        self._world._has_stable_random = True
        self._world._sim.network.has_stable_delays = True

    def add_storm(self, storm: Storm) -> None:
        """Let a storm choose further faults. Call this before ``run``."""
        self._world._nemesis.storm = storm

    def storm_faults(self) -> Schedule:
        """Return the faults that the storm has chosen, if there is one."""
        storm = self._world._nemesis.storm
        return () if storm is None else tuple(storm.faults)

    def record_cues(self) -> None:
        """Record what a storm could react to. Call this before ``run``."""
        self._world._nemesis.cues = []

    def cues(self) -> Sequence[Cue]:
        """Return the cues, if they were recorded."""
        return self._world._nemesis.cues or ()

    def skip_call_sites(self) -> None:
        """Do not record which code makes each file call. Call this before ``run``."""
        self._world._nemesis.records_sites = False

    def call_before_commands(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` just before the run starts a command. It may raise to abandon the run."""
        self._world._kernel.on_command = callback

    def use_server_directory(self, directory: Path | None, *, saves_data: bool = False) -> None:
        """Choose where the real servers keep their initial data from run to run. Call this before ``run``.

        Args:
            directory: A real directory. None uses a temporary one.
            saves_data: If the test passes, the data that it leaves becomes the servers' initial data.
        """
        self._world._server_directory = directory
        self._world._saves_servers = saves_data

    @property
    def kernel(self) -> Kernel:
        """The operating system of the world's hosts."""
        return self._world._kernel

    def standalone_members(self) -> tuple[str, ...]:
        """Return the hosts of the members that no program embeds."""
        return self._world._cluster.names

    def fault_targets(self) -> tuple[str, ...]:
        """Return the names that a fault can have as its targets."""
        return self._world._fault_targets()

    def activity(self) -> tuple[float, Sequence[HostIo]]:
        """Return for how many seconds faults could start, and the programs' operations."""
        world = self._world
        waited_at = world._nemesis.waited_at
        return world.now if waited_at is None else waited_at, world._nemesis.activity

    def has_checked_early(self) -> bool:
        """Return whether the test failed an assertion after a scheduled fault, before it awaited healing."""
        return self._world._has_checked_early

    def serving_hosts(self) -> tuple[str, ...]:
        """Return the hosts with a program that has not finished by itself."""
        return tuple(name for name, host in self._world.hosts.items() if host.is_serving)

    def invariant_checks(self) -> int:
        """Return how often the test's invariants have been called."""
        return self._world._states.check_count

    def state_digests(self) -> frozenset[int]:
        """Return a number for each distinct state of all hosts that the invariants have seen."""
        return frozenset(self._world._states.digests)

    def fired_faults(self) -> frozenset[str]:
        """Return the kinds of fault that have taken effect."""
        return frozenset(self._world._nemesis.fired)

    def set_teardowns(self, functions: list[object]) -> None:
        """Name the functions that run after the test, so that the variables which they use are not reset."""
        self._world._variables.teardowns = functions

    def kept_variables(self) -> frozenset[str]:
        """Return the changed variables of the user's modules that hosts share, or that outlive a crash."""
        return frozenset(self._world._variables.kept)

    def untested_assumptions(self) -> frozenset[str]:
        """Return what the run has used but could not simulate."""
        return frozenset(self._world._kernel.untested_assumptions)

    def save(self) -> SavedWorld:
        """Return the hosts' files and the time, after ``run``."""
        world = self._world
        hosts = world._sim.hosts
        files = {
            name: host.disk.mounted.save()
            for name, host in hosts.items()
            if isinstance(host.disk.mounted, FileSystem)
        }
        # A later run starts at the next full second after every clock of this one, so that no saved timestamp
        # lies in its future.
        latest_ns = max(host.clock.wall_ns() for host in hosts.values())
        latest_ns += world._kernel.durations.elapsed_ns
        next_second = latest_ns // SECOND + 1
        return SavedWorld(files, wall_ns=next_second * SECOND)

    def continue_from(self, saved: SavedWorld) -> None:
        """Start with the files and the time of an earlier run. Call this before ``run``."""
        world = self._world
        world._kernel.saved_files = saved.files
        world._sim.epoch_ns = saved.wall_ns

    def record_requests(self) -> Callable[[], SentRequests]:
        """Record the programs' requests. Call this before ``run``, and not together with ``record_calls``.

        Returns:
            The function that lists the requests after the run.
        """
        world = self._world
        activity = world._nemesis.activity
        world._nemesis.records_senders = True
        order = count()
        traffic = Traffic(
            # The position of a send is its index in ``activity``.
            moment=lambda: Moment(len(activity), next(order), world.now),
            author=lambda: None,
            keeps_unknown=True,
        )

        def on_connect(client: Endpoint, server: Endpoint) -> None:
            # A message within a host is no operation, and no fault can hit it.
            is_local = client.process.host is server.process.host
            if not is_local and port_of(server) not in world._cluster.peer_ports:
                traffic.watch(client, server)

        def finish() -> SentRequests:
            programs = set(world.hosts) - set(world._servers)
            # ``world.now`` counts from the test's start, which follows the election of the first leader.
            start_ns = world._sim.epoch_ns + world._sim.engine.now - seconds_to_ns(world.now)
            sent = list_requests(
                traffic, world._local_calls, world._remote_calls.tasks, activity, programs, start_ns / SECOND
            )
            return sent._replace(timers=frozenset(world._timer_delays))

        world._sim.network.on_connect = on_connect
        return finish

    def record_calls(self, decode: Decode | None = None) -> Callable[[], list[TimelineEvent]]:
        """Record the programs' calls and requests, and what the members do. Call this before ``run``.

        Args:
            decode: Turns a message of the user's own protocol into the value to show. None shows its text.

        Returns:
            The function that returns the timeline with all these events after the run.
        """
        world = self._world
        log = CallLog(world._kernel, world._timeline, decode)
        world._kernel.call_log = log
        world._timeline.keeps_whole_calls = True
        world._sim.network.packet_observer = log.messages
        world._states.recorder = log.states
        world._on_start = partial(log.causes.start, world._patches)

        def is_of_member(port: tuple[str, int]) -> bool:
            return port in world._cluster.client_ports or port in world._cluster.peer_ports

        def on_connect(client: Endpoint, server: Endpoint) -> None:
            # The ``ClusterRecorder`` has the connections to members.
            if not is_of_member(port_of(server)):
                log.traffic.watch(client, server)

        def on_unbound_address(attempt: ConnectionAttempt) -> None:
            if not is_of_member((attempt.target.name, attempt.port)):  # a member opens its ports one by one
                log.add_refusal(attempt)

        world._sim.network.on_connect = on_connect
        world._sim.network.on_unbound_address = on_unbound_address
        world._sim.network.names.on_unknown_name = log.add_unknown_name
        world._on_test_end = log.stop_traffic
        return self._record_members(log)

    def _record_members(self, log: CallLog) -> Callable[[], list[TimelineEvent]]:
        """Record what the members do, if any. Return the function that merges that with ``log``."""
        # Imported here, because a passing test does not need them.
        from ..story.recorder import ClusterRecorder
        from .cluster_events import Callers, merge_cluster_events

        world = self._world
        # What the members do before the test starts gets a negative time, and is left out. Their decisions
        # are not recorded: those explain only bugs in Tercet, and the wrappers that record them would appear
        # in the tracebacks of a test.
        recorder = ClusterRecorder(
            sender=log.sender, clock=lambda: world.now if world._has_started else -1.0, is_of_test=True
        )
        callers = Callers()

        @contextmanager
        def observing() -> Iterator[None]:
            with recorder.observing(world._cluster), callers.observing():
                yield

        world._observing = observing()

        def stop_traffic() -> None:
            log.stop_traffic()
            recorder.stop_traffic()

        world._on_test_end = stop_traffic
        # ``members`` lacks a node that has waited for its peers since its first start, but it has a port.
        return lambda: (
            merge_cluster_events(log, recorder, callers) if world._cluster.peer_ports else log.merged()
        )
