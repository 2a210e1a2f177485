"""Run campaign workloads and checkers against real processes: etcd, or any server with etcd's flags.

``sim.faults.nemesis`` plays the same schedule as in a simulated run, on real connections and processes
(``world.py``). Real runs are not deterministic: the same seed gives the same faults, but not the same
history.
"""

from __future__ import annotations

import shlex
import shutil
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from tercet.net.common import portable
from tercet.sim.cluster import member_names
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.faults.catalog import KINDS, Fault, Trait, parse_kinds
from tercet.sim.faults.operator import Operator
from tercet.sim.run import Result

from ..campaign.constraints import Constraints
from ..campaign.member_flags import entries_retained, flags_of_fields, format_flags, generate_flags
from ..campaign.plan import (
    Clients,
    Plan,
    Record,
    RunResult,
    check_run,
    workload_for,
)
from ..campaign.planner import campaign_plans
from ..campaign.store import save_run
from ..workloads.fixed_rate.driver import FIXED_RATE
from ..workloads.registry import WORKLOADS, is_limited
from .effects import NoEffect, require_relayed_peers
from .fault_atlas import ProcessFaultAtlas
from .load import RealClientContext, longest_write_gap_ms
from .logs import member_events, parse_log
from .nemesis import ObservingNemesis
from .processes import ClusterFailed, Diverged, NeverStarted, ProcessCluster, require_whole_api
from .volatile_disk import why_no_power_cuts
from .world import Members, Processes

#: The kinds in ``sim.faults.catalog.KINDS`` that can be injected into processes on one host.
SUPPORTED_FAULTS: Final = tuple(name for name, kind in KINDS.items() if Trait.REAL in kind.traits)
_POWER_CUTS: Final = frozenset(name for name in SUPPORTED_FAULTS if KINDS[name].symptom == "power-cut")
_BACKGROUND_WORKLOAD: Final = "heavy-writes"  # keeps members busy while they are killed
#: ``MemberConfig`` fields for which every etcd has a flag. Feature workloads may need only these.
_ETCD_OPTIONS: Final = frozenset({"auto_compaction_retention", "auth_token_ttl"})
_FINISH_SECONDS: Final = 30.0  # for clients to finish their last operations
_SETTLE_SECONDS: Final = 90.0  # for the operator to undo its changes; adding a member can be slow
_POLL_SECONDS: Final = 0.1


class RealRun(NamedTuple):
    """The result of one run. ``logs`` has each member's log."""

    outcome: RunResult
    record: Record
    logs: dict[str, bytes]


def _ignore_progress(message: str) -> None:
    """Discard a progress message."""


def parse_program(text: str) -> list[str]:
    """Split a command line into arguments. Raise ``ValueError`` if the program does not exist."""
    portable.require_unix()
    args = shlex.split(text)
    if not args or shutil.which(args[0]) is None:
        raise ValueError(f"program {text!r} not found; expected a command that accepts etcd's flags")
    return args


def process_plans(seeds: Iterable[int], constraints: Constraints, against: str) -> Iterator[Plan]:
    """Yield the plan of each seed, with only what real processes of the command ``against`` support.

    Raises:
        ValueError: The program does not exist, or the constraints name only faults of the simulator.
    """
    program = parse_program(against)
    wanted = constraints.only.get("kind", parse_kinds("all"))
    kinds = [kind for kind in wanted if kind in SUPPORTED_FAULTS]  # a family may have other kinds too
    if (wanted and not kinds) or constraints.only.get("scenario") or constraints.only.get("lasting"):
        raise ValueError(f"--faults: real processes support {', '.join(SUPPORTED_FAULTS)}, all and none")
    has_chosen_workloads = "feature" in constraints.only
    constraints = msgspec.structs.replace(
        constraints.outside_simulator(),
        kinds=constraints.kinds.intersection(SUPPORTED_FAULTS),
        features=constraints.features if has_chosen_workloads else (_BACKGROUND_WORKLOAD,),
        feature_count=1,
    )
    constraints = constraints.with_only(kind=kinds, extra=("workload faults", "crashes"))
    constraints = constraints.with_defaults(
        size=("3", "5"), main=("mix",), feature=_supported_features(program)
    )
    for plan in campaign_plans(seeds, constraints):
        yield msgspec.structs.replace(plan, against=against, knobs=generate_flags(plan.seed, program))


def require_supported(plan: Plan) -> None:
    """Raise ``ValueError`` if the plan cannot run on real processes of ``plan.against``."""
    parse_program(plan.against)
    if plan.mutation:
        raise ValueError("--mutation: bugs can be planted only in the simulator")
    for name in plan.workloads:
        if name == FIXED_RATE or (name in plan.features and WORKLOADS[name].needs_threads):
            raise ValueError(f"--workload {name} runs only in the simulator: omit --against")
    options = workload_for(plan).options
    names = ",".join(plan.workloads)
    unsupported_options = options.keys() - _ETCD_OPTIONS - {"machines"}
    if unsupported_options:
        raise ValueError(f"--workload {names} needs member options that --against does not support")
    if not _supports_options(parse_program(plan.against), options):
        flags = ", ".join(f"--{name.replace('_', '-')}" for name in options)
        raise ValueError(f"--workload {names} needs members with {flags}")


def power_cut_warning(plan: Plan) -> str | None:
    """Return a warning if the plan may have real power cuts that this host cannot inject, or else None."""
    if not plan.against or not _may_cut_power(plan) or why_no_power_cuts() is None:
        return None
    return (
        f"warning: members are only killed, and lose no unsynced writes: {why_no_power_cuts()}. "
        "Power cuts need Linux, root, libfuse and mkfs.ext4."
    )


def _may_cut_power(plan: Plan) -> bool:
    return any(fault.kind in _POWER_CUTS for fault in plan.schedule)


def _with_kills_for_power_cuts(plan: Plan) -> Plan:
    """Replace each power cut with kills, so that no result claims a fault that did not happen."""
    schedule = []
    for fault in plan.schedule:
        if fault.kind in _POWER_CUTS:
            for name in fault.targets or member_names(plan.nodes):
                schedule.append(Fault(fault.at, "kill", fault.duration, (name,)))
        else:
            schedule.append(fault)
    return msgspec.structs.replace(plan, schedule=tuple(schedule))


def run_against(
    plans: Iterable[Plan], directory: Path, progress: Callable[[str], None] = _ignore_progress
) -> Generator[RunResult, None, None]:
    """Run the plans in order, and save every run that is not valid in ``directory``.

    ``progress`` receives short progress messages.

    Raises:
        NeverStarted: The program did not start serving before any fault was injected.
        NoEffect: A fault did not reach a server. That run has no result.
    """
    for plan in plans:
        outcome, record, logs = run_plan_on_processes(plan, progress)
        if outcome.verdict != "valid":
            save_run(directory / f"seed-{plan.seed}", outcome, record, logs=logs)
        yield outcome


def _supported_features(program: Sequence[str]) -> list[str]:
    """Return the feature workloads that need only flags that both etcd and this program have."""
    return [
        name
        for name, workload in WORKLOADS.items()
        if workload.is_feature
        and workload.drawn
        and workload.options.keys() <= _ETCD_OPTIONS
        and not workload.faults
        and _supports_options(program, workload.options)
    ]


def _supports_options(program: Sequence[str], options: Mapping[str, object]) -> bool:
    """Return whether the program has a flag for each of these fields."""
    return all(flags_of_fields({field: value}, program) for field, value in options.items())


def _member_flags(plan: Plan, workload: Clients) -> tuple[str, ...]:
    """Return the plan's randomized flags and the flags that its workloads need."""
    return (*format_flags(plan.knobs), *flags_of_fields(workload.options, parse_program(plan.against)))


def run_plan_on_processes(plan: Plan, progress: Callable[[str], None] = _ignore_progress) -> RealRun:
    """Run and check a plan. Raises like ``run_against``."""
    if _may_cut_power(plan) and why_no_power_cuts():
        plan = _with_kills_for_power_cuts(plan)
    workload = workload_for(plan)
    began_seconds = time.monotonic()
    began_cpu_seconds = time.process_time()
    run = _Run(plan, workload, progress)
    with (
        tempfile.TemporaryDirectory(prefix="tercet-") as directory,
        ProcessCluster(
            Path(directory),
            plan.nodes,
            _member_flags(plan, workload),
            parse_program(plan.against),
            volatile=_may_cut_power(plan),
        ) as cluster,
    ):
        trio.run(run.main, cluster)
        if run.start_error is not None:
            raise run.start_error
        if run.world.no_effect is not None:
            raise run.world.no_effect
        logs = {name: cluster.log(name) for name in cluster.names}
    log_lines = {name: parse_log(text, run.began_unix_ns) for name, text in logs.items()}
    events = [*run.nemesis.timeline.events, *member_events(log_lines), *run.world.panics]
    result = Result(
        seed=plan.seed,
        nodes=plan.nodes,
        digest="",
        virtual_seconds=time.monotonic() - began_seconds,
        cpu_seconds=time.process_time() - began_cpu_seconds,
        operations=workload.operations,
        events=0,
        faults_fired=run.nemesis.observed(),
        points={},
        violations=run.violations,
        schedule=plan.schedule,
        timeline=sorted(events, key=lambda event: event.at),
        compactions=run.operator.compactions,
        logs=log_lines,
    )
    progress("checking the history")
    outcome, record = check_run(plan, workload, result)
    outcome.version = run.members.version
    outcome.write_gap_ms = longest_write_gap_ms(record.history)
    return RealRun(outcome, record, logs)


class _Run:
    """One run, with the phases of ``sim.run`` in real time."""

    nemesis: ObservingNemesis
    operator: Operator[Processes, Members]
    world: Processes
    members: Members

    def __init__(self, plan: Plan, workload: Clients, progress: Callable[[str], None]) -> None:
        self.plan = plan
        self.workload = workload
        self.progress = progress
        self.violations: list[Violation] = []
        self.start_error: NeverStarted | NoEffect | None = None
        self.began_unix_ns = 0  # the start of the fault phase

    async def main(self, cluster: ProcessCluster) -> None:
        """Run the clients under faults, heal all faults, and check the final state."""
        async with trio.open_nursery() as nursery:
            self.world = world = Processes(cluster, nursery, self.plan.seed)
            self.members = members = Members(world, nursery, entries_retained(self.plan.knobs))
            self.operator = Operator(world, members, ProcessFaultAtlas(world, members))
            self.nemesis = ObservingNemesis(
                world, members.names, members.leader, self.operator, members.left_behind
            )
            try:
                self.progress(f"starting {self.plan.nodes} members")
                await members.start()
                await self._probe_server(cluster)
                has_partition = any(KINDS[fault.kind].symptom == "partition" for fault in self.plan.schedule)
                if has_partition and self.plan.nodes > 1:
                    await require_relayed_peers(world.network, members.names)
                # Otherwise a server that never syncs would lose its first start, and the run
                # would report unreadable files instead of the clients' lost writes.
                await cluster.sync_disks()
                await self._run_faults()
                await self._check_final_state(cluster)
            except (NeverStarted, NoEffect) as error:
                self.start_error = error  # raising it here would wrap it in an exception group
            except ClusterFailed as error:
                self._record_failure(error)
            self._record_unexpected_exits()
            nursery.cancel_scope.cancel()

    async def _probe_server(self, cluster: ProcessCluster) -> None:
        """Raise ``NeverStarted`` if the server lacks an RPC that the workload needs.

        A server with only Kubernetes' API subset may write its own keys. The history of such a workload is
        therefore not closed, and starts at the current revision.
        """
        async with cluster.client() as client:
            await require_whole_api(client, self.plan.main_workload)
            if is_limited(self.plan.main_workload):
                revision = (await client.get(b"\0")).header.revision
                recorder = self.workload.recorder
                recorder.header = msgspec.structs.replace(
                    recorder.header, closed=False, start_revision=revision
                )

    async def _run_faults(self) -> None:
        """Run the clients during the faults and until all faults are healed."""
        stop = trio.Event()
        began_ns = self.world.engine.begin()
        self.began_unix_ns = time.time_ns()
        async with trio.open_nursery() as clients:
            for number in range(self.plan.clients):
                clients.start_soon(self.workload.client, self._client_context(number, stop, began_ns))
            self.progress(f"{len(self.plan.schedule)} faults in {self.plan.seconds:g} s")
            self.nemesis.play(self.plan.schedule)
            await trio.sleep(self.plan.seconds)
            self._record_unexpected_exits()
            self.progress("healing all faults")
            self.nemesis.heal()
            await self._restart_after_late_exits()
            await self._wait_for_operator()
            stop.set()
            clients.cancel_scope.deadline = trio.current_time() + _FINISH_SECONDS

    async def _check_final_state(self, cluster: ProcessCluster) -> None:
        """Check that all members have the same data and serve requests."""
        self.progress("waiting for members to converge")
        try:
            await cluster.wait_converged(self.members.names)
        except ClusterFailed as error:
            self._record_failure(error)
        for name in self.members.names:
            await cluster.healthy(name)

    def _record_failure(self, error: ClusterFailed) -> None:
        """Record the error's first line. The members' logs are saved with the run."""
        detail = str(error).partition("\n")[0]
        if isinstance(error, Diverged):  # first, because it may be the cause of the other violations
            self.violations.insert(0, Violation(Checker.DIVERGENCE, "convergence", detail))
        else:
            self._record_unexpected_exits()
            self.violations.append(Violation(Checker.LIVENESS, "availability", detail))

    def _client_context(self, number: int, stop: trio.Event, began_ns: int) -> RealClientContext:
        return RealClientContext(
            lambda: self.members.endpoints, number, self.plan.clients, stop, began_ns, self.nemesis
        )

    def _record_unexpected_exits(self) -> None:
        """Record a violation for each member that has exited unexpectedly."""
        for name in self.members.names:
            self.world.check_exit(name)
        self.violations += self.world.failures
        self.world.failures.clear()

    async def _restart_after_late_exits(self) -> None:
        """Restart the members that a disk fault has stopped, but that were still exiting during healing."""

        async def restart_if_it_exits(name: str) -> None:
            try:
                await self.world.processes.healthy(name)
            except ClusterFailed:
                self.world.restart(name)  # if it still runs, the final check reports it

        async with trio.open_nursery() as nursery:
            for name in self.members.names:
                if self.world.host(name).disk.failed:
                    nursery.start_soon(restart_if_it_exits, name)

    async def _wait_for_operator(self) -> None:
        """Wait for the operator to undo its changes. After a timeout, record a violation and stop it."""
        with trio.move_on_after(_SETTLE_SECONDS):
            while self.operator.busy:  # noqa: ASYNC110 - jobs have no event
                await trio.sleep(_POLL_SECONDS)
        busy_hosts = self.operator.busy
        if busy_hosts:
            detail = f"not finished {_SETTLE_SECONDS:g} s after healing"
            self.violations.append(Violation(Checker.LIVENESS, "operator completion", detail, busy_hosts[0]))
            self.operator.stop()
