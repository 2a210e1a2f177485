"""One simulated run: a cluster, clients, a schedule of faults, then healing, then judgement.

Two phases. While faults happen only safety counts. Then all faults stop, and the cluster must serve on
every member and agree on its data within a bound of virtual time: liveness. What the clients do and how
their history is checked comes from above as an ``Experiment``; the judgement here covers what needs no
history: members that ended with an exception, no service after healing, data that differ.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.net.client.rpc import RpcClient, open_client
from tercet.net.world import World

from .checkers.convergence import ConvergenceChecker
from .checkers.coverage_marks import Marks
from .checkers.suite import Checkers
from .cluster import Cluster, StepListener, member_names
from .engine.engine import Livelock, SimulationStuck
from .engine.escape_guard import Escape
from .faults.catalog import KINDS, Schedule, draw_schedule
from .faults.client_faults import client_names
from .faults.divergence import alarm_drill
from .faults.knobs import Knobs, draw_knobs, in_force, member_options
from .faults.nemesis import FaultInterval, Nemesis
from .faults.operator import Operator
from .trace_recorder import Recording
from .world.host import LogLine
from .world.world import Program, SimWorld

__all__ = ["ClientContext", "Experiment", "Result", "run_simulation"]

_BOOT_SECONDS = 10.0  # for the first leader
_HEAL_SECONDS = 30.0  # until every member serves again
_CALM_SECONDS = 8.0  # of these, until clients stand still: most clusters serve long before
_FINISH_SECONDS = 12.0  # for clients to end their last operations
_POLL_SECONDS = 0.25
_NOBODYS_KEY = b"\0judge"


class ClientContext:
    """What one client of an experiment gets.

    ``stop`` is set when the client should finish: after healing. ``number`` counts clients from 0; who was
    killed and begins anew is another client, with a number that is higher by ``count``.
    """

    #: So many times as long as it should take may anything take that a client waits for.
    patience = 1.0

    def __init__(self, sim: SimWorld, cluster: Cluster, number: int, count: int) -> None:
        self.number = number
        self.count = count
        self.host = client_names(count)[number % count]
        self.stop = trio.Event()
        self._sim = sim
        self._cluster = cluster

    @property
    def world(self) -> World:
        """The client's machine."""
        return self._sim.world_for(self.host)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client URLs of all members now."""
        return self._cluster.endpoints

    def next_life(self) -> ClientContext:
        """What the client gets when it begins anew."""
        found = ClientContext(self._sim, self._cluster, self.number + self.count, self.count)
        found.stop = self.stop
        return found

    def stands_still(self, number: int) -> bool:
        """Whether the machine of a client is paused now, so that it does not notice what becomes of it."""
        return self._sim.host(client_names(self.count)[number % self.count]).paused

    def tries_again(self) -> bool:
        """Asked when a call's outcome is unknown: whether the client does the same once more."""
        if self._sim.clients_insist:
            self._sim.host(self.host).count("tried again")
        return self._sim.clients_insist

    def now(self) -> int:
        """True virtual time in ns, for recording; the members' clocks may differ."""
        return self._sim.engine.now

    def client(
        self,
        endpoint: int | None = None,
        request_timeout: float = 5.0,
        login: tuple[str, str] | None = None,
    ) -> RpcClient:
        """A client library for ``async with``: of one member by number, or of all, beginning with another
        member for each client. ``login`` is for clusters that may turn authentication on."""
        urls = self._cluster.endpoints
        first = (self.number if endpoint is None else endpoint) % len(urls)
        chosen = (urls[first:] + urls[:first]) if endpoint is None else (urls[first],)
        return open_client(self.world, chosen, request_timeout=request_timeout, login=login)


class Experiment(Protocol):
    """What a run is about."""

    async def client(self, setting: ClientContext) -> None:
        """Be one client until ``setting.stop``; it returns then, within seconds."""

    @property
    def operations(self) -> int:
        """How many operations were asked so far."""


class Result(msgspec.Struct, kw_only=True):
    """What a run was and what it came to. ``problems`` is empty when nothing is wrong."""

    seed: int
    nodes: int
    digest: str
    virtual_seconds: float
    cpu_seconds: float
    operations: int
    events: int
    faults_fired: dict[str, int]
    points: dict[str, int]  # how often the members came by each of ``situations.LANDMARKS``
    problems: list[str]
    schedule: Schedule
    bands: list[FaultInterval]
    compactions: list[tuple[int, int]]  # that the operator asked for: virtual ns, revision
    offices: list[int]  # when leaders were elected, virtual ns
    logs: dict[str, list[LogLine]] = {}  # of each member, the newest lines


def run_simulation(
    seed: int,
    experiment: Experiment,
    *,
    nodes: int = 3,
    seconds: float = 15.0,
    clients: int = 5,
    schedule: Schedule | None = None,
    kinds: tuple[str, ...] | None = None,
    listeners: tuple[StepListener, ...] = (),
    trace: Callable[[bytes], None] | None = None,
    full_log: bool = False,
    options: Mapping[str, Any] | None = None,
    upgrade: Mapping[str, Any] | None = None,
    sizes: Knobs | None = None,
    drill: bool = False,
) -> Result:
    """Run one simulation; a function of its arguments. Raft's figure 3 is watched at every step.

    Args:
        seed: of everything that is drawn.
        seconds: length of the fault phase in virtual time; starting and healing come on top.
        schedule: the faults; None draws them from the seed.
        kinds: what may be drawn; None: everything that destroys nothing.
        listeners: are told every step of every member.
        trace: gets the bytes of a trace (``core.trace``) as they come.
        options: fields of ``MemberConfig`` that every member has.
        upgrade: fields that members have otherwise after a rolling restart.
        sizes: what is small (``sim.faults.knobs``); None draws them from the seed.
        drill: end a run that has no problems with ``divergence.alarm_drill``, if it has at least three
            voters. ``options`` must set ``corrupt_check_time``.
    """
    sizes = draw_knobs(seed) if sizes is None else sizes
    sim = SimWorld(seed, full_log=full_log)
    recording = None if trace is None else Recording(sim, member_names(nodes), trace)
    settings = {"bcrypt_cost": 4, **member_options(sizes), **(options or {})}
    machines = {**settings, **(upgrade or {})}.get("machines", ())
    judges = Checkers(sim, lambda name: cluster.nodes.get(name), machines)
    situations = Marks()
    listeners = (*judges.listeners, situations, *listeners)
    cluster = Cluster(sim, nodes, listeners=listeners, recorder=recording, options=settings, upgrade=upgrade)
    plan = draw_schedule(seed, cluster.names, seconds, kinds) if schedule is None else schedule
    run = _Run(sim, cluster, experiment, plan, seconds, clients)
    if recording is not None:
        recording.begin(cluster)
        run.chaos.on_change = recording.note
    logs: dict[str, list[LogLine]] = {}

    async def main() -> None:
        await run.main()
        if drill and not run.problems and _voters(cluster) >= 3 and judges.freeze():
            logs.update(_logs(cluster))  # the errors that a drill provokes would mislead the reader
            if problem := await alarm_drill(cluster):
                run.problems.append(problem)
                logs.clear()

    started = time.process_time()
    try:
        with in_force(sizes):
            sim.run(main)
    except (Escape, Livelock, SimulationStuck) as error:
        run.problems.append(f"{type(error).__name__}: {error}")
    run.problems[:0] = judges.problems()
    return Result(
        seed=seed,
        nodes=nodes,
        digest=sim.engine.digest,
        virtual_seconds=sim.now,
        cpu_seconds=time.process_time() - started,
        operations=experiment.operations,
        events=sim.engine.events,
        faults_fired=dict(sorted(run.chaos.fired.items())),
        points=dict(sorted({**situations.counts, **_points(sim)}.items())),
        problems=run.problems,
        schedule=plan,
        bands=run.chaos.bands,
        compactions=run.operator.compactions,
        offices=cluster.offices,
        logs=logs or _logs(cluster),
    )


def _voters(cluster: Cluster) -> int:
    return len(cluster.nodes[cluster.names[0]].machine.members.voters())


def _logs(cluster: Cluster) -> dict[str, list[LogLine]]:
    return {name: list(cluster.sim.host(name).lines) for name in cluster.names}


def _points(sim: SimWorld) -> dict[str, int]:
    found: dict[str, int] = {}
    for host in sim.hosts.values():
        for name, count in host.points.items():
            found[name] = found.get(name, 0) + count
    return found


class _Run:
    def __init__(
        self,
        sim: SimWorld,
        cluster: Cluster,
        experiment: Experiment,
        plan: Schedule,
        seconds: float,
        clients: int,
    ) -> None:
        self.sim = sim
        self.cluster = cluster
        self.experiment = experiment
        self.plan = plan
        self.seconds = seconds
        self.problems: list[str] = []
        self.operator = Operator(sim, cluster)
        self.chaos = Nemesis(sim, cluster.names, cluster.leader, self.operator, cluster.left_behind)
        self._settings = [ClientContext(sim, cluster, number, clients) for number in range(clients)]
        self._may_lose = any(KINDS[fault.kind].destructive for fault in plan)
        self._disks_done = 0.0  # when syncs end that were begun before healing; so long a slow disk lasts

    async def main(self) -> None:
        sim = self.sim
        self.cluster.start()
        await self._wait_for_leader()
        for setting in self._settings:
            sim.start(setting.host, self._client_program(setting))
        self.chaos.play(self.plan)
        await sim.sleep(self.seconds)
        self._judge_failures()
        self.chaos.heal()
        self._disks_done = max(sim.host(name).disk.busy_until for name in self.cluster.names) / 1e9
        if not self.problems and await self._settle() and await self._converge():
            await self._finish_clients()
            await self._compare()
        else:  # what is known suffices; what clients would still ask tells no more
            for setting in self._settings:
                self.sim.kill(setting.host)
        self._judge_failures()
        self.problems += self.operator.ward.problems

    def _client_program(self, first: ClientContext) -> Program:
        lives = [first]

        async def program(_: World) -> None:
            setting = lives[-1]
            lives.append(setting.next_life())
            await self.experiment.client(setting)

        return program

    async def _wait_for_leader(self) -> None:
        deadline = self.sim.now + _BOOT_SECONDS
        while self.cluster.leader() is None:
            if self.sim.now > deadline or self.sim.failures:
                self.problems.append(f"no leader within {_BOOT_SECONDS:g} s of starting")
                return
            await self.sim.sleep(_POLL_SECONDS / 5)

    def _judge_failures(self) -> None:
        """A program that ended with an exception is a bug, unless a fault of its disk had to stop it."""
        for when, name, error in self.sim.failures:
            if not (
                (self._may_lose and name in self.cluster.names)
                or self.chaos.expects(when, name, error)
                or self.operator.ward.expects(when, name, error)
            ):
                self.problems.append(f"{name} ended at {when / 1e9:.3f} s: {_describe(error)}")
        self.sim.failures.clear()

    async def _finish_clients(self) -> None:
        for setting in self._settings:
            setting.stop.set()
        deadline = self.sim.now + _FINISH_SECONDS
        while any(self.sim.running(s.host) for s in self._settings) and self.sim.now < deadline:
            await self.sim.sleep(_POLL_SECONDS)
        for setting in self._settings:
            if self.sim.kill(setting.host):
                self.problems.append(f"client {setting.host} did not end within {_FINISH_SECONDS:g} s")

    # -- liveness and agreement -------------------------------------------------------------------

    async def _converge(self) -> bool:
        """After healing every member must answer a linearizable read, and a write."""
        return await self._until(
            lambda answers: all(answer is not None for answer in answers),
            lambda answers: (
                "does not serve: "
                + ", ".join(
                    name for name, answer in zip(self.cluster.names, answers, strict=True) if answer is None
                )
            ),
        )

    async def _wait(self, good: Callable[[], bool]) -> bool:
        """Wait until it is so, or the time to heal is over. Clients stand still for most of a long wait: what
        they ask in vain costs more than a whole run."""
        begun = self.sim.now
        deadline = max(begun, self._disks_done) + _HEAL_SECONDS
        paused: list[str] = []
        while not (found := good()) and self.sim.now < deadline:
            if not paused and self.sim.now >= begun + _CALM_SECONDS:
                paused = [setting.host for setting in self._settings]
                for name in paused:
                    self.sim.pause(name)
            await self.sim.sleep(_POLL_SECONDS)
        for name in paused:
            self.sim.resume(name)
        return found

    async def _settle(self) -> bool:
        """The operator puts right what it has changed."""
        settled = await self._wait(lambda: not self.operator.busy)
        if busy := self.operator.busy:
            self.problems.append(f"{_HEAL_SECONDS:g} s after healing: {', '.join(busy)} gets no answer")
            self.operator.stop()
        return settled

    async def _compare(self) -> None:
        """All members must hold the same state, and have it on their disks."""
        agreement = ConvergenceChecker(self.cluster)
        deadline = self.sim.now + _HEAL_SECONDS
        while (found := agreement.problem()) and self.sim.now < deadline:
            await self.sim.sleep(_POLL_SECONDS)
        if found:
            self.problems.append(f"{_HEAL_SECONDS:g} s after healing: {found}")

    async def _until(
        self,
        good: Callable[[list[str | None]], bool],
        explain: Callable[[list[str | None]], str],
    ) -> bool:
        judge = _Judge(self.cluster)
        self.sim.start("judge", judge.program)
        if not (found := await self._wait(lambda: good(judge.answers))):
            self.problems.append(f"{_HEAL_SECONDS:g} s after healing: {explain(judge.answers)}")
        self.sim.kill("judge")
        return found


class _Judge:
    """Asks every member for a read and a write, again and again; ``answers`` holds their last answers.

    What is written changes nothing: a key is deleted that nobody ever puts.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.answers: list[str | None] = [None] * len(cluster.names)
        self._cluster = cluster

    async def program(self, world: World) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(len(self.answers)):
                nursery.start_soon(self._ask, number, world)

    async def _ask(self, number: int, world: World) -> None:
        url = self._cluster.endpoints[number]
        async with self._cluster.client("judge", (url,), 2.0) as client:
            while True:
                try:
                    await client.get(b"\0", limit=1)
                    await client.delete(_NOBODYS_KEY)
                    self.answers[number] = "serves"
                except TercetError:
                    self.answers[number] = None
                await world.clock.sleep(_POLL_SECONDS)


def _describe(error: BaseException) -> str:
    """The innermost errors with their types, on one line."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(_describe(inner) for inner in error.exceptions)
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    where = "" if frame is None else f" at {frame.tb_frame.f_globals.get('__name__')}:{frame.tb_lineno}"
    return f"{type(error).__name__}: {error}{where}"
