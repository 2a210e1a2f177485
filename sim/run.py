"""One simulated run: start a cluster and clients, inject faults, heal, and check the result.

As in TigerBeetle's VOPR, a run has two phases. In the safety phase, faults are injected and only safety is
checked. In the liveness phase, all faults are healed, and within a bound of virtual time every member must
serve requests, finish all its work and converge on the same data. A higher layer supplies the workload and
its history checker as an ``Experiment``. This module adds the checks after healing to those of
``sim.simulation``: availability, quiescence and convergence.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.core.mvcc.record import Record
from tercet.core.raft.state import RaftState
from tercet.net.client.client import rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.embed.in_process import LocalClient
from tercet.net.replica.replica import Replica
from tercet.net.world import World

from .checkers.buffers import BufferChecker
from .checkers.change_log import ChangeLog
from .checkers.convergence import ConvergenceChecker
from .checkers.defragmentation import DefragmentationChecker
from .checkers.quiescence import QuiescenceChecker
from .checkers.raft_probes import ProbeStep
from .cluster import Cluster, SimMember, StepListener
from .common.objects import Component, ObjectId
from .common.violation import Checker, Violation
from .engine.engine import Livelock, SimulationStuck, seconds_to_ns
from .engine.escape_guard import Escape, escapes_first
from .engine.seeds import SchedulerHook
from .engine.stalls import interrupt_stalls
from .faults.catalog import Fault, Schedule
from .faults.client_faults import client_names
from .faults.divergence import alarm_drill
from .faults.health_drill import health_drill
from .faults.knobs import Knobs, member_options, override_knobs
from .faults.mixed_settings import generate_settings
from .faults.operator import LOGIN, Task
from .faults.runbooks import follow_runbook
from .recording.timeline import ElectionEvent, TimelineEvent
from .simulation import Simulation
from .world.host import CURRENT_PROCESS, LogLine, ProcessDied
from .world.user_code import RunawayCall
from .world.world import Program, SimWorld

#: CPU seconds that a member or a client may use without waiting.
STEP_CPU_SECONDS = 15.0
_HEAL_SECONDS = 30.0  # timeout for every member to serve again
_PAUSE_CLIENTS_SECONDS = 8.0  # clients are paused after this much of it; most clusters recover sooner
_FINISH_SECONDS = 30.0  # timeout for clients to finish their last operations
_HALF_OPEN_SECONDS = 0.5  # for the FINs of the stopped clients to arrive
_POLL_SECONDS = 0.25
_FAILURE_POLL_NS = 50_000_000
_CALL_SECONDS = 5.0  # the default timeout of ``tercet.member``
_AUTH_HOST = "admin"
_UNUSED_KEY = b"\0probe"


class _Stalled(BaseException):
    """Interrupts code that has exceeded ``STEP_CPU_SECONDS``."""


class ClientContext(Protocol):
    """The environment of one workload client.

    ``stop`` is set after healing, when the client should finish. ``number`` counts clients from 0. A client
    that is killed and restarted counts as a new client, and its number increases by ``count``.
    """

    number: int
    count: int
    host: str
    stop: trio.Event
    #: Factor by which a client scales its timeouts and liveness bounds.
    timeout_factor: float

    @property
    def world(self) -> World:
        """The world of the client's host."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client URLs of the current members."""

    def is_paused(self, number: int) -> bool:
        """Return whether the host of client ``number`` is paused and so cannot observe anything."""

    def running_replica(self, endpoint: str) -> Replica | None:
        """Return the replica of the member with this client URL; None unless it runs in this process."""

    def should_retry(self) -> bool:
        """Return whether the client should retry a call whose outcome is indeterminate."""

    def report_fault(self, description: str) -> None:
        """Add a fault that the client's own proxy has just injected to the faults of the run."""

    def now(self) -> int:
        """Return the run's true time in ns, for the history. The members' clocks may differ from it."""

    def client(
        self, endpoint: int | None = None, request_timeout: float = 5.0, login: tuple[str, str] | None = None
    ) -> RpcClient:
        """Return a client for ``async with``.

        Args:
            endpoint: Index of the only member to use. None uses all, in a different rotation for each client.
            login: Credentials, for clusters that may enable authentication.
        """

    async def run_embedded(
        self, program: Callable[[RpcClient], Awaitable[None]], login: tuple[str, str],
        endpoint: int | None = None, request_timeout: float = _CALL_SECONDS,
    ) -> None:  # fmt: skip
        """Run a program in a member's process, with the in-process client, until it returns.

        Faults pause and kill it together with that member. It starts again when the member does, or on
        another member after a removal. Only the simulator supports this.

        Args:
            endpoint: Index of the member. None selects it by the number of the client.
        """


class _SimClientContext:
    """The ``ClientContext`` of a simulated client."""

    timeout_factor = 1.0

    def __init__(self, simulation: Simulation, number: int, count: int) -> None:
        self.number = number
        self.count = count
        self.host = client_names(count)[number % count]
        self.stop = trio.Event()
        self._simulation = simulation
        self._sim = simulation.sim
        self._cluster = simulation.cluster

    @property
    def world(self) -> World:
        return self._sim.world_for(self.host)

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._cluster.endpoints

    def next_process(self) -> _SimClientContext:
        """Return the context for the client's next process."""
        successor = _SimClientContext(self._simulation, self.number + self.count, self.count)
        successor.stop = self.stop
        return successor

    def is_paused(self, number: int) -> bool:
        return self._sim.host(client_names(self.count)[number % self.count]).paused

    def running_replica(self, endpoint: str) -> Replica | None:
        name = Cluster.host_at(endpoint)
        return self._cluster.replicas.get(name) if self._sim.running(name) else None

    def should_retry(self) -> bool:
        if self._sim.clients_retry:
            self._sim.host(self.host).count("tried again")
        return self._sim.clients_retry

    def report_fault(self, description: str) -> None:
        self._simulation.nemesis.add_proxy_fault(self.host, description)

    def now(self) -> int:
        return self._sim.engine.now

    def client(
        self,
        endpoint: int | None = None,
        request_timeout: float = 5.0,
        login: tuple[str, str] | None = None,
    ) -> RpcClient:
        """See ``ClientContext``."""
        urls = self._cluster.endpoints
        first = (self.number if endpoint is None else endpoint) % len(urls)
        rotated = urls[first:] + urls[:first]
        chosen = rotated if endpoint is None else rotated[:1]
        if not self._cluster.peers:
            # Like that of tercetctl, this client neither checks the identity of a member nor probes it.
            return open_client(self.world, chosen, request_timeout=request_timeout, login=login)
        user, password = login or ("", "")
        db = connect(chosen, timeout=request_timeout, user=user, password=password, world=self.world)
        return rpc_client_of(db)

    async def run_embedded(
        self, program: Callable[[RpcClient], Awaitable[None]], login: tuple[str, str],
        endpoint: int | None = None, request_timeout: float = _CALL_SECONDS,
    ) -> None:  # fmt: skip
        """See ``ClientContext``."""
        cluster = self._cluster
        has_returned = False

        def is_serving(member: SimMember) -> bool:
            return member.is_ready and member.is_running and member.name in cluster.names

        async def run_in(member: SimMember) -> None:
            """Move this task to the member's process, and run the program once."""
            nonlocal has_returned
            CURRENT_PROCESS.set(member.process)
            running = cluster.members[member.name]
            client = LocalClient(
                member.world,
                running.methods,
                member.config.advertise_client_urls,
                has_leader=lambda: running.replica.leader_id != 0,
                fail_member=running.fail,
                request_timeout=request_timeout,
                login=login,
            )
            client.attach_locally = partial(running.relay.attach_locally, "")
            try:
                await member.world.clock.sleep(0.001)  # lasts while the member is paused
                async with client:
                    await program(client)
                has_returned = True
            except* (ProcessDied, Exception):
                if member.process.alive:  # otherwise it only unwinds, like any program that was killed
                    raise

        position = self.number if endpoint is None else endpoint
        while not has_returned:
            member = cluster.registered.get(cluster.names[position % len(cluster.names)])
            if member is None or not is_serving(member):
                await self._sim.sleep(_POLL_SECONDS)
                continue
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_in, member)
                while is_serving(member) and not has_returned:
                    await self._sim.sleep(_POLL_SECONDS)
                nursery.cancel_scope.cancel()


class Experiment(Protocol):
    """The workload of a run."""

    async def client(self, context: ClientContext) -> None:
        """Run one client. Return within seconds after ``context.stop`` is set."""

    @property
    def operations(self) -> int:
        """The number of operations invoked so far."""


class Result(msgspec.Struct, kw_only=True):
    """The parameters and outcome of a run. ``violations`` is empty if all checks passed."""

    seed: int
    nodes: int
    digest: str
    virtual_seconds: float
    cpu_seconds: float
    operations: int
    events: int
    faults_fired: dict[str, int]
    points: dict[str, int]  # hit counts of the coverage marks (see ``sim.recording.coverage_marks``)
    violations: list[Violation]  # earliest first
    began: int = 0  # when the clients and the faults started, in virtual ns
    recovered: int | None = None  # when every member served again after healing, in ns; None: not observed
    schedule: Schedule
    timeline: list[TimelineEvent]  # in seconds since the start of the run
    compactions: list[tuple[int, int]]  # by the operator, or allowed by size: (virtual ns, revision)
    rounds: list[tuple[int, int]] | None = None  # ReadIndex: (requested, confirmed) in ns; None: not observed
    changes: list[Record] = []  # of all keys, as the members applied them; empty if not observed
    logs: dict[str, list[LogLine]] = {}  # the most recent log lines of each member
    failed_probe: tuple[RaftState, list[ProbeStep]] | None = None  # see ``RuleChecker``

    @property
    def elections(self) -> list[int]:
        """The times of leader elections, in ns since the start of the run."""
        return [round(event.at * 1e9) for event in self.timeline if isinstance(event, ElectionEvent)]


class Setup(msgspec.Struct, frozen=True):
    """Every input of ``run_simulation``.

    Attributes:
        seed: Determines all random choices.
        seconds: Length of the fault phase in virtual time, excluding startup and healing.
        has_peers: Start the members with ``tercet.member(peers=...)`` instead of etcd's flags, and the
            clients with ``tercet.connect``.
        founding_fault: See ``Simulation.boot``.
        listeners: Called after every step of every member.
        trace: Receives the encoded trace (``core.trace``) incrementally.
        options: ``MemberConfig`` fields for all members.
        upgrade: Fields that change in a rolling restart.
        knobs: Knob overrides (``sim.faults.knobs``).
        mixed_settings: Give each start of a member its own settings (``sim.faults.mixed_settings``), except
            for the fields in ``options``.
        drill: End a run that has no violations with ``divergence.alarm_drill``, if it has at least three
            voters. ``options`` must set ``corrupt_check_time``.
        runbook: End such a run with this key of ``faults.runbooks.RUNBOOKS`` instead; "" for none.
        checks_health: End the fault phase with ``faults.health_drill``. The schedule may have only faults
            that begin early and last until healing, and that leave the membership unchanged.
        until: Stop at this virtual time in seconds, and skip the remaining phases. None runs them all.
        has_failed: Returns whether a client has seen an anomaly. With it, the run stops soon after its first
            anomaly or violation. With None, the faults continue, so that clients can see the consequences.
        hypothetical: Also check events that the run does not have (``Violation.is_hypothetical``).
        entry_bytes: In a run with a lasting fault, the size of the largest entry that the clients write.
            It enables ``checkers.buffers`` and ``checkers.defragmentation``; None omits them.
        threads: Let the clients run threads and asyncio (``sim.host_os``), which slows the run down.
        peer_latency_ms: The delay between members in each direction, which healing does not remove. With 0,
            they are as close as all other hosts.
        has_auth: Enable authentication until the clients have finished, or until a fault ``auth`` ends.
        pauses_clients: Pause the clients during a long recovery, to save CPU time.
        observer: Returns the context manager within which the cluster runs, as ``ClusterRecorder.observing``
            does. It must not affect the run.
    """

    seed: int
    experiment: Experiment
    nodes: int = 3
    seconds: float = 15.0
    clients: int = 5
    schedule: Schedule = ()
    has_peers: bool = False
    founding_fault: str = ""
    listeners: tuple[StepListener, ...] = ()
    trace: Callable[[bytes], None] | None = None
    full_log: bool = False
    options: Mapping[str, Any] = {}
    upgrade: Mapping[str, Any] | None = None
    knobs: Knobs = {}
    mixed_settings: bool = False
    drill: bool = False
    runbook: str = ""
    checks_health: bool = False
    until: float | None = None
    has_failed: Callable[[], bool] | None = None
    hypothetical: bool = True
    entry_bytes: int | None = None
    threads: bool = False
    peer_latency_ms: int = 0
    has_auth: bool = False
    pauses_clients: bool = True
    observer: Callable[[Cluster], AbstractContextManager[None]] | None = None


def run_simulation(setup: Setup) -> Result:
    """Run one deterministic simulation, and check the properties of Raft at every step."""
    # The simulation needs its listeners first, so this one looks it up only when it is called.
    changes = ChangeLog(lambda name: simulation.cluster.replicas.get(name))
    simulation: Simulation = Simulation(
        setup.seed,
        members=setup.nodes,
        has_peers=setup.has_peers,
        options={**member_options(setup.knobs), **setup.options},
        upgrade=setup.upgrade,
        listeners=(changes, *setup.listeners),
        trace=setup.trace,
        full_log=setup.full_log,
        hypothetical=setup.hypothetical,
        slow_checkpoints=True,
        scheduler_hook=_host_scheduler() if setup.threads else None,
    )
    if setup.entry_bytes is not None:
        _add_checkers_of_lasting_faults(simulation, setup.entry_bytes)
    if setup.mixed_settings:
        simulation.cluster.vary = partial(generate_settings, fixed=setup.options)
    if setup.peer_latency_ms:
        simulation.cluster.on_registered.append(partial(_set_peer_latency, simulation, setup.peer_latency_ms))
    run = _Run(setup, simulation, changes)

    started = time.process_time()
    observing = nullcontext() if setup.observer is None else setup.observer(simulation.cluster)
    with observing, override_knobs(setup.knobs):
        run.execute()
    return run.result(time.process_time() - started)


def _add_checkers_of_lasting_faults(simulation: Simulation, entry_bytes: int) -> None:
    simulation.cluster.listeners += (
        BufferChecker(simulation.cluster, entry_bytes, simulation.report),
        DefragmentationChecker(simulation.cluster, simulation.report),
    )


def _set_peer_latency(simulation: Simulation, latency_ms: int, _new_member: SimMember) -> None:
    names = simulation.cluster.names
    for link in simulation.sim.network.links(names, names):
        link.latency = latency_ms * 1_000_000


def _host_scheduler() -> SchedulerHook:
    """Return the hook that pauses and kills the tasks of threads together with their host."""
    from .host_os.scheduler_hook import HostScheduler  # imported lazily: most runs do not need ``host_os``

    return HostScheduler()


@contextmanager
def _operating_system(sim: SimWorld) -> Iterator[None]:
    """Give the run in the body simulated threads, which the seed preempts at their calls.

    Raises:
        SimulationStuck: A thread or a task has blocked outside the simulator, or has computed without end.
    """
    from .host_os import kernel, patches, preemption  # imported lazily, as above
    from .host_os.isolation.watchdog import ProgramHung

    def report_crash(_thread: str, error: BaseException) -> None:
        sim.failures.append((sim.engine.now, kernel.current_process().host.name, error))

    run_kernel = kernel.Kernel(sim, report_crash)
    run_kernel.preemptor.plan(preemption.Preempt.CALLS, ())
    try:
        with escapes_first(sim.engine.escapes), patches.installed(run_kernel):
            yield
    except ProgramHung as error:
        raise SimulationStuck(str(error)) from None


def _voter_count(cluster: Cluster) -> int:
    return len(cluster.replicas[cluster.names[0]].machine.members.voters())


def _logs(cluster: Cluster) -> dict[str, list[LogLine]]:
    return {name: list(cluster.sim.host(name).lines) for name in cluster.names}


def _coverage_hits(sim: SimWorld) -> dict[str, int]:
    """Return the hits of each failpoint and coverage mark, summed over all hosts."""
    hits: Counter[str] = Counter()
    for host in sim.hosts.values():
        hits.update(host.points)
    return hits


class _Run:
    """The phases of one run. They report their violations to the simulation."""

    def __init__(self, setup: Setup, simulation: Simulation, changes: ChangeLog) -> None:
        self.setup = setup
        self.simulation = simulation
        self.sim = simulation.sim
        self.cluster = simulation.cluster
        self.checkers = simulation.checkers
        self.operator = simulation.operator
        self.nemesis = simulation.nemesis
        self._changes = changes
        self._contexts = [
            _SimClientContext(simulation, number, setup.clients) for number in range(setup.clients)
        ]
        # When the fsyncs that began before healing have ended, in seconds. A slow disk lasts until then.
        self._disks_idle_at = 0.0
        self._recovered: int | None = None
        self._auth_task = Task(Fault(0, "auth"))  # see ``Setup.has_auth``
        self._has_stalled = False  # the watchdog repeats its report until the run ends
        self._logs_before_drill: dict[str, list[LogLine]] = {}
        self._size_compactions: list[tuple[int, int]] = []  # see ``Result.compactions``
        self.cluster.listeners += (self._allow_compaction_by_size,)

    def _allow_compaction_by_size(self, name: str, *_step: object) -> None:
        """Record that a member may compact its history, if it does so by size and is short of space."""
        member = self.cluster.registered[name]
        if member.replica is None or not member.config.compacts_near_quota:
            return
        _, bytes_in_use = self.cluster.parts[name].database_size()
        quota = self.cluster.services[name].quota
        is_short_of_space = 0 < quota.limit < 2 * bytes_in_use or quota.has_alarm()
        revision = member.replica.machine.revision
        is_new = not self._size_compactions or revision > self._size_compactions[-1][1]
        if is_short_of_space and is_new:
            self._size_compactions.append((self.sim.engine.now, revision))

    def execute(self) -> None:
        """Run all phases. A deadlock, an endless loop or an escape ends the run, and becomes a violation."""
        report = self.simulation.report
        # The watchdog reports a step that does not end, and then raises ``_Stalled`` in it.
        watchdog = interrupt_stalls(self.progress, STEP_CPU_SECONDS, _Stalled, self.report_stall)
        # The operating system has its own watchdog, which can also interrupt the threads of the run.
        with suppress(_Stalled), nullcontext() if self.setup.threads else watchdog:
            try:
                with _operating_system(self.sim) if self.setup.threads else nullcontext():
                    self.simulation.run(self.main, self.setup.until, self.setup.has_failed)
            except Escape as error:
                report(Violation(Checker.ISOLATION, "no escape", str(error)))
            except (Livelock, SimulationStuck) as error:
                report(Violation(Checker.LIVENESS, "progress", f"{type(error).__name__}: {error}"))
            except RunawayCall as error:
                report(Violation(Checker.LIVENESS, "bounded step", str(error), "", self.sim.now))

    def progress(self) -> object:
        """Return a value that changes as long as the run, or the replay after it, makes progress."""
        return self.sim.engine.progress, self.checkers.replayed_index

    def report_stall(self, _: object, stack: str) -> None:
        """Record an endless loop, and end the run. The watchdog's thread calls this."""
        detail = f"one step has not ended after {STEP_CPU_SECONDS:g} s of CPU time:\n{stack}"
        if not self._has_stalled:
            self._has_stalled = True
            self.simulation.report(Violation(Checker.LIVENESS, "bounded step", detail, "", self.sim.now))
        # An event for the time 0 is due immediately.
        self.sim.engine.at(0, self.sim.engine.fail, _Stalled())

    def result(self, cpu_seconds: float) -> Result:
        """Collect the outcome. Call this after ``execute``."""
        return Result(
            seed=self.setup.seed,
            nodes=self.setup.nodes,
            digest=self.sim.engine.digest,
            virtual_seconds=self.sim.now,
            cpu_seconds=cpu_seconds,
            operations=self.setup.experiment.operations,
            events=self.sim.engine.events,
            faults_fired=dict(sorted(self.nemesis.fired.items())),
            points=dict(sorted(_coverage_hits(self.sim).items())),
            violations=self.simulation.violations(),
            began=self.simulation.began,
            recovered=self._recovered,
            schedule=self.setup.schedule,
            timeline=self.simulation.timeline.events,
            compactions=[*self.operator.compactions, *self._size_compactions],
            rounds=self.checkers.rounds,
            changes=self._changes.records(),
            logs=self._logs_before_drill or _logs(self.cluster),
            failed_probe=self.checkers.failed_probe,
        )

    async def main(self, until: float | None, has_failed: Callable[[], bool] | None) -> None:
        """Run the phases, and cancel them at ``until`` or, with ``has_failed``, soon after a failure."""

        def stop_if_failed(client_has_failed: Callable[[], bool]) -> bool:
            """Cancel the run, or poll again later. As an event, return whether that has woken a task."""
            self.simulation.report_crashes()
            if self.simulation.has_failed or client_has_failed():
                scope.cancel()
                return True
            self.sim.engine.after(_FAILURE_POLL_NS, stop_if_failed, client_has_failed)
            return False

        with trio.CancelScope() as scope:
            if has_failed is not None:
                stop_if_failed(has_failed)
            if until is not None:
                self.sim.engine.at(seconds_to_ns(until), lambda _: scope.cancel())
            await self._run_phases()
        self.simulation.report_crashes()

    async def _run_phases(self) -> None:
        await self._run_safety_phase()
        await self._run_liveness_phase()
        self.simulation.report_crashes()
        if not self.simulation.has_failed and not self.operator.atlas.violations:
            await self._run_final_drill()

    async def _run_safety_phase(self) -> None:
        """Start the cluster and the clients, and play the fault schedule."""
        await self.simulation.boot(self.setup.founding_fault)
        if self.setup.threads:  # as in a simulated test, ``tercet.connect()`` finds the cluster
            self.sim.environment["ETCDCTL_ENDPOINTS"] = ",".join(self.cluster.endpoints)
        if self.setup.has_auth:
            self.sim.start(_AUTH_HOST, self._keep_auth_enabled)
        for context in self._contexts:
            self.sim.start(context.host, self._client_program(context))
        self.nemesis.play(self.setup.schedule)
        await self.sim.sleep(self.setup.seconds)
        self.simulation.report_crashes()
        if self.setup.checks_health and not self.simulation.has_failed:
            await self._check_health()

    async def _run_liveness_phase(self) -> None:
        """Heal all faults, and check availability, quiescence and convergence until one of them fails."""
        self.nemesis.heal()
        self._disks_idle_at = max(self.sim.host(name).disk.busy_until for name in self.cluster.names) / 1e9
        has_recovered = (
            not self.simulation.has_failed
            and await self._wait_for_operator()
            and await self._check_availability()
        )
        if not has_recovered:  # the run has already failed; further operations would add no information
            for context in self._contexts:
                self.sim.kill(context.host)
            return
        self._recovered = self.sim.engine.now
        await self._finish_clients()
        if self.setup.has_auth:
            self._auth_task.ending = True
            await self._wait_after_healing(lambda: not self.sim.running(_AUTH_HOST))
        is_quiescent = await self._check_quiescence()
        if is_quiescent:
            await self._check_convergence()

    async def _keep_auth_enabled(self, world: World) -> None:
        async with open_client(world, self.cluster.endpoints, login=LOGIN) as client:
            await self.operator.authenticate(client, self._auth_task)

    async def _run_final_drill(self) -> None:
        """Follow the runbook or run the alarm drill, if the run has one and the replay finds no violation.

        Both contradict the members' past on purpose, so the checkers must finish first.
        """
        has_alarm_drill = self.setup.drill and _voter_count(self.cluster) >= 3
        if not self.setup.runbook and not has_alarm_drill:
            return
        has_passed = self.checkers.freeze()
        if not has_passed:
            return
        if self.setup.runbook:
            await self._follow_runbook()
        else:
            await self._run_alarm_drill()

    async def _check_health(self) -> None:
        """Run the health drill. The clients are paused, because their bounds do not allow for its faults."""
        for context in self._contexts:
            self.sim.pause(context.host)
        if violation := await health_drill(self.cluster, self.nemesis):
            self.simulation.report(violation)
        self.simulation.report_crashes()
        for context in self._contexts:
            self.sim.resume(context.host)

    async def _follow_runbook(self) -> None:
        self.checkers.detach()
        self._changes.close()  # the history of the clients has ended
        if violation := await follow_runbook(self.setup.runbook, self.cluster, self.nemesis):
            self.simulation.report(violation)

    async def _run_alarm_drill(self) -> None:
        self._logs_before_drill = _logs(self.cluster)  # the errors that it provokes would mislead the reader
        if violation := await alarm_drill(self.cluster):
            self.simulation.report(violation)
            self._logs_before_drill = {}

    def _client_program(self, first: _SimClientContext) -> Program:
        """Return the program of a client's host. Each restart runs the client with its next context."""
        processes = [first]

        async def program(_: World) -> None:
            context = processes[-1]
            processes.append(context.next_process())
            await self.setup.experiment.client(context)

        return program

    async def _finish_clients(self) -> None:
        """Tell the clients to stop. Kill and report each one that has not finished by the timeout."""
        for context in self._contexts:
            context.stop.set()
        deadline = self.sim.now + _FINISH_SECONDS
        while any(self.sim.running(context.host) for context in self._contexts) and self.sim.now < deadline:
            await self.sim.sleep(_POLL_SECONDS)
        for context in self._contexts:
            if self.sim.kill(context.host):
                self._report_timeout(
                    "client completion",
                    f"it did not finish within {_FINISH_SECONDS:g} s",
                    context.host,
                    ObjectId.client(context.host),
                    ObjectId.component(Component.CLIENT, context.host),
                )

    # -- liveness and convergence -----------------------------------------------------------------

    def _report_timeout(self, what: str, detail: str, host: str, *objects: ObjectId) -> None:
        self.simulation.report(Violation(Checker.LIVENESS, what, detail, host, objects=objects))

    async def _check_availability(self) -> bool:
        """Check that every member serves a linearizable read and a write, and return whether all do."""
        probe = _AvailabilityProbe(self.cluster)
        self.sim.start("probe", probe.program)
        has_succeeded = await self._wait_after_healing(lambda: probe.has_succeeded)
        # The probe ends only after a round without any failure. If the timeout comes first, the cluster still
        # counts as available if every member has served the probe in its current round.
        is_available = has_succeeded or not probe.errors
        if not is_available:
            members = ", ".join(f"{name} ({error})" for name, error in sorted(probe.errors.items()))
            self._report_timeout(
                "availability",
                f"{_HEAL_SECONDS:g} s after healing, unavailable: {members}",
                min(probe.errors),
                ObjectId.client("probe"),
                ObjectId.component(Component.ELECTION),
                ObjectId.component(Component.REPLICATION, min(probe.errors)),
            )
        self.sim.kill("probe")
        return is_available

    async def _wait_after_healing(self, condition: Callable[[], bool]) -> bool:
        """Wait until ``condition()`` holds or the healing timeout expires, and return whether it holds.

        A long wait may pause the clients, because their failing requests cost more CPU than a whole run.
        """
        begun = self.sim.now
        # The timeout begins only when the slow fsyncs from before the healing have ended.
        deadline = max(begun, self._disks_idle_at) + _HEAL_SECONDS
        paused: list[str] = []
        while not (holds := condition()) and self.sim.now < deadline:
            if self.setup.pauses_clients and not paused and self.sim.now >= begun + _PAUSE_CLIENTS_SECONDS:
                paused = [context.host for context in self._contexts]
                for name in paused:
                    self.sim.pause(name)
            await self.sim.sleep(_POLL_SECONDS)
        for name in paused:
            self.sim.resume(name)
        return holds

    async def _wait_for_operator(self) -> bool:
        """Wait for the operator to finish or revert its changes, and return whether it has in time."""
        settled = await self._wait_after_healing(lambda: not self.operator.busy)
        if busy := self.operator.busy:
            self._report_timeout(
                "operator completion",
                f"not finished {_HEAL_SECONDS:g} s after healing",
                busy[0],
                ObjectId.component(Component.MEMBERSHIP),
                ObjectId.component(Component.STORAGE, busy[0]),
            )
            self.operator.stop()
        return settled

    async def _check_quiescence(self) -> bool:
        """Check that the members finish all work without further requests. Return whether they do."""
        quiescence = QuiescenceChecker(self.cluster)
        began = self.sim.now
        while not quiescence.poll() and self.sim.now < began + _HEAL_SECONDS:
            await self.sim.sleep(_POLL_SECONDS)
            if self.sim.now >= began + _HALF_OPEN_SECONDS:
                quiescence.end_half_open_connections()
        # Periodic work may just have begun, so only work that has lasted for half of the timeout counts.
        violation = quiescence.violation(_HEAL_SECONDS / 2)
        if violation is not None:
            detail = f"{_HEAL_SECONDS:g} s after the last request, {violation.detail}"
            self.simulation.report(msgspec.structs.replace(violation, detail=detail))
        return violation is None

    async def _check_convergence(self) -> None:
        """Check that all members converge on the same state, in memory and on disk."""
        convergence = ConvergenceChecker(self.cluster)
        deadline = self.sim.now + _HEAL_SECONDS
        while (violation := convergence.violation()) and self.sim.now < deadline:
            await self.sim.sleep(_POLL_SECONDS)
        if violation:
            detail = f"{_HEAL_SECONDS:g} s after healing, {violation.detail}"
            self.simulation.report(msgspec.structs.replace(violation, detail=detail))


class _AvailabilityProbe:
    """Polls every member with a read and a write, until all of them succeed in the same round.

    The write has no effect: it deletes a key that is never created.
    """

    def __init__(self, cluster: Cluster) -> None:
        #: Why the latest poll failed, by member. A member that serves requests is absent.
        self.errors = dict.fromkeys(cluster.names, "no response")
        self.has_succeeded = False
        self._cluster = cluster
        self._failures = 0  # in this round

    async def program(self, world: World) -> None:
        while not self.has_succeeded:
            self.errors = dict.fromkeys(self._cluster.names, "no response")
            self._failures = 0
            async with trio.open_nursery() as nursery:
                for name, url in zip(self._cluster.names, self._cluster.endpoints, strict=True):
                    nursery.start_soon(self._poll, name, url, world)
            self.has_succeeded = not self._failures

    async def _poll(self, name: str, url: str, world: World) -> None:
        """Repeat the read and the write on one member until both succeed, and count the failures."""
        async with open_client(world, (url,), request_timeout=2.0, login=LOGIN) as client:
            while name in self.errors:
                try:
                    await client.get(b"\0", limit=1)
                    await client.delete(_UNUSED_KEY)
                    del self.errors[name]
                except TercetError as error:
                    self.errors[name] = str(error)
                    self._failures += 1
                    await world.clock.sleep(_POLL_SECONDS)
