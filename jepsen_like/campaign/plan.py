"""One run of a campaign: execute a plan in the simulator and check the result.

A ``Plan`` holds every input of a run, and ``run_plan`` is deterministic. The verdict combines all checks: the
history (etcd's revisions, watches), Raft's invariants at every step, members that exit with an exception,
availability after healing, and convergence of the members' data.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from math import inf
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from tercet.core.suggest import unknown_name_message
from tercet.core.trace import with_planted_bug
from tercet.net.storage.quota import DEFAULT_QUOTA_BYTES
from tercet.sim.cluster import member_names
from tercet.sim.common.violation import Violation
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import (
    KINDS,
    LEADER,
    Schedule,
    Trait,
    has_trait,
    require_campaign_kinds,
)
from tercet.sim.faults.client_faults import client_names, hits_members
from tercet.sim.faults.knobs import ADMISSION_KNOBS
from tercet.sim.faults.mixed_settings import generate_layout
from tercet.sim.faults.nemesis import REJECTED
from tercet.sim.faults.runbooks import PEERS_RUNBOOKS, RUNBOOKS
from tercet.sim.faults.schedules import fault_problem, format_fault, read_faults, require_valid_schedule
from tercet.sim.faults.triggers import CAMPAIGN_EVENTS
from tercet.sim.recording.timeline import FaultEvent, TimelineEvent
from tercet.sim.run import Result, Setup, run_simulation
from tercet.sim.shrink import ObservedFaults

from ..checkers.applied_order import with_applied_changes
from ..checkers.dispatch import check_history
from ..checkers.evidence import count_outcomes
from ..checkers.inline import is_feature_operation
from ..checkers.kubernetes import normalize_to_etcd
from ..checkers.quorum_rounds import find_unconfirmed_response
from ..checkers.verdict import Limits, Outcomes, Status, Verdict
from ..checkers.watch import without_progress
from ..history.format import History
from ..workloads.accepted_errors import find_unjustified_no_space
from ..workloads.features.machines.mirrors import MIRRORS, lasting_mirrors
from ..workloads.features.remote.workload import REMOTE_CALLS, lasting_remote_calls
from ..workloads.fixed_rate.driver import FIXED_RATE, Loads
from ..workloads.fixed_rate.kinds import LOAD_KINDS, PEER_LATENCY_MS, with_full_throughput
from ..workloads.framework_progress import framework_workload
from ..workloads.kv import KvClient
from ..workloads.pacing import Pacing
from ..workloads.progress import progress_workload
from ..workloads.recorder import Activity, Idle
from ..workloads.registry import (
    ANY,
    CURRENT_FEATURE_NAME,
    WORKLOADS,
    WorkloadRun,
    features_of,
    is_limited,
    main_of,
    require_workloads,
)
from ..workloads.user import UserWorkload
from .explanations import explain_verdict
from .failure_timeline import FailureTimeline
from .lasting import Conditions, conditions_of, with_calls, with_mirrors

if TYPE_CHECKING:
    from tercet.sim.story.recorder import ClusterRecorder

NODES_MAX = 9
FOUNDING_FAULTS = ("crash-at-disk", "crash-at-network", "isolate")
_CHECK_SECONDS = 30.0
_GUIDED_STEPS = 100_000  # of the search that confirms a violation of a watch
_UNGUIDED_STEPS = 3000  # of the search, before the members' changes guide it
_CORRUPT_CHECK_SECONDS = 1.3  # several corruption checks per run, so that false alarms show
_DRILL_FRACTION = 0.25  # fraction of runs that end with ``sim.faults.divergence.alarm_drill``
#: The most that a leader change may extend a lease: the time since the last checkpoint (one interval, one
#: sweep, one commit), rounded up to seconds, plus an election timeout.
_HANDOVER_SECONDS = 3.5

#: The clients of a run, with their recorder and the member options that they need.
Clients: TypeAlias = WorkloadRun | UserWorkload


class Plan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Every input of a run except the code. Its ``repr`` is a call of ``Plan.of`` that recreates it.

    Clusters with peers:
        In most plans with ``has_peers``, nodes crash or are isolated during the founding, as
        ``founding_fault`` shows. A checker requires one founding, a new ID for each empty node, and one join
        at a time.

        With 3 or more members, a ``runbook`` can follow the checks of the history. It comes last, because the
        loss of a majority may lose acknowledged writes. There are four:

        - "stray-nodes" starts a clone and other nodes that do not belong. None may be admitted.
        - "leave-and-join" lets a member leave while others are down, and join again while it lags. The
          departure and the promotion must wait.
        - "lost-members-return" recovers one member. The others return with their data, and then empty. They
          must not elect a leader, and fencing tokens must rise.
        - "lost-disks" wipes and restores nodes. No second cluster may start.

    Other conditions:
        About half of the runs with a lasting fault also have an application, with embedded and connected
        nodes. Its commands, timers, locks and tasks must make progress within a bound.

        With the workload ``fixed-rate``, the members are 30 ms apart. A load drops new operations while the
        arrivals of 6 s are pending.

        In some runs, members' tasks sleep briefly where they yield, so that messages can arrive there. The
        programs of a test are not delayed.

    Attributes:
        seed: Determines latencies, timeouts, task order and the requests.
        nodes: The number of members.
        seconds: The duration of the faults.
        clients: The number of clients.
        workloads: One main workload and any feature workloads (``docs/faults.md``), or one Python file.
        pause_ms: A client's maximum pause between two operations.
        schedule: The faults.
        optional_faults: ``check`` accepts a run in which some of them do not fire.
    """

    seed: int
    nodes: int = 3
    seconds: float = 8.0
    clients: int = 3
    workloads: tuple[str, ...] = ("mix",)
    pause_ms: int = 500
    schedule: Schedule = ()
    optional_faults: bool = False
    has_peers: bool = False  # the members start with ``--peers`` instead of etcd's flags
    founding_fault: str = ""  # a kind of fault that hits members at their first start; "" for none
    lasting: str = ""  # the name of a fault that lasts, in addition to the schedule; "" for none
    runbook: str = ""  # the procedure that ends the run (``sim.faults.runbooks``); "" for none
    knobs: dict[str, int] = {}  # those that differ from their defaults (``sim.faults.knobs``)
    mixed_settings: bool = False  # each start of a member has its own (``sim.faults.mixed_settings``)
    mutation: str = ""  # the name of a planted bug; "" for none
    against: str = ""  # command that accepts etcd's flags, to test real processes; see ``real.runner``
    endpoints: tuple[str, ...] = ()  # URLs of an existing cluster, see ``real.external_cluster``
    ignore_progress: bool = False  # do not check watch progress notifications
    idle: tuple[Idle, ...] = ()  # operations that shrinking has removed
    until: float | None = None  # stop at this virtual time in seconds, without the remaining checks
    fail_fast: bool = False  # stop soon after the first violation
    hypothetical_checks: bool = True  # also check events that the run does not have; see ``concrete``
    pacing: Pacing = Pacing()
    loads: Loads = Loads()  # of the workload fixed-rate

    @classmethod
    def of(cls, *, schedule: str = "", **fields: object) -> Plan:
        """Return a plan from the fields of a ``plan.json``, and faults such as "kill@100+50:n1,reset@300:n2".

        Raises:
            ValueError: A field is unknown or has the wrong type, or a fault is malformed.
        """
        plan = msgspec.convert(fields, cls)
        return msgspec.structs.replace(
            plan, schedule=read_faults(schedule, CAMPAIGN_EVENTS) if schedule else ()
        )

    def __repr__(self) -> str:
        fields = msgspec.to_builtins(self) | {"schedule": ",".join(map(format_fault, self.schedule))}
        default = Plan(seed=self.seed)
        changed = [name for name in fields if getattr(self, name) != getattr(default, name)]
        arguments = ", ".join(f"{name}={fields[name]!r}" for name in ("seed", *changed))
        return f"Plan.of({arguments})"

    def _repr_pretty_(self, printer: Any, _is_cycle: bool) -> None:
        """Keep Hypothesis from printing the whole plan, before shrinking, next to the shrunk one."""
        printer.text(f"<plan with seed {self.seed} and {len(self.faults)} faults>")

    @property
    def conditions(self) -> Conditions | None:
        """Internal: the lasting fault with its bounds, or None. Raises like ``conditions_of``."""
        if not self.lasting:
            return None
        conditions = conditions_of(self.lasting, self.seed, self.nodes)
        if REMOTE_CALLS in self.workloads:
            conditions = with_calls(conditions)
        return with_mirrors(conditions) if MIRRORS in self.workloads else conditions

    @property
    def faults(self) -> Schedule:
        """Internal: the faults that last, followed by those of the schedule."""
        conditions = self.conditions
        return self.schedule if conditions is None else (*conditions.faults, *self.schedule)

    @property
    def hosts(self) -> tuple[str, ...]:
        """Internal: the names that a fault can have as its targets."""
        added = sum(has_trait(fault, Trait.ADDS_MEMBER) for fault in self.schedule)
        return (*member_names(self.nodes + added), *client_names(self.clients), LEADER)

    @property
    def main_workload(self) -> str:
        """Internal: the name or file of the main workload."""
        return main_of(self.workloads)

    @property
    def features(self) -> tuple[str, ...]:
        """Internal: the names of the feature workloads."""
        return features_of(self.workloads)

    @property
    def is_real(self) -> bool:
        """Internal: whether the members are real processes, which are nondeterministic and use wall time."""
        return bool(self.against or self.endpoints)


class RunResult(msgspec.Struct, kw_only=True):
    """The result of running a plan; one line of ``tercet campaign run --json``."""

    seed: int
    digest: str
    verdict: Status
    checker: str = ""  # of the first violation, or the checker that could not decide
    reason: str = ""  # all violations, or why the verdict is unknown; for people
    virtual_seconds: float
    began_seconds: float = 0.0  # when the clients started; the times of the schedule count from here
    cpu_seconds: float
    check_seconds: float
    faults_fired: dict[str, int]
    points: dict[str, int] = {}  # hit count for each of ``sim.recording.coverage_marks.COVERAGE_MARKS``
    operations: int
    unknown_operations: int
    outcomes: dict[str, Outcomes] = {}  # by kind of operation
    features: tuple[str, ...] = ()  # the feature workloads that have completed an iteration
    client_statistics: dict[str, int] = {}  # the batches and hedges of the main workload's public clients
    violations: list[Violation] = []  # the first one determines the headline
    plan: Plan
    version: str = ""  # the version that real members report
    write_gap_ms: float = 0.0  # with ``against``: the longest time between two acknowledged writes
    is_provisional: bool = False  # a failure that the campaign has recorded, but not yet run again

    @property
    def is_hypothetical(self) -> bool:
        """Whether the run failed, but only in checks of events that it did not have."""
        return bool(self.violations) and all(violation.is_hypothetical for violation in self.violations)


class Record(msgspec.Struct, frozen=True):
    """The parts of a run that are too large for a JSON line."""

    history: History
    verdict: Verdict
    result: Result
    activity: list[Activity] = []
    #: The events of the members (``sim.story.recorder``); empty unless ``run_plan`` was to explain it.
    recorded: list[TimelineEvent] = []


def mutation_named(name: str) -> Callable[[], AbstractContextManager[object]]:
    """Return a factory for the context manager that plants the bug; "" plants none.

    Raises:
        ValueError: The name is unknown. The message lists the valid names.
    """
    if not name:
        return nullcontext
    # Planted bugs refer to private names of the product, so a run without one does not import them.
    from ..mutations import resolve_mutation

    return resolve_mutation(name).apply


def run_plan(
    plan: Plan, trace: Callable[[bytes], None] | None = None, *, explains: bool = False
) -> tuple[RunResult, Record]:
    """Run and check one plan. The same plan gives the same digest, verdict and history on every host.

    ``trace`` receives the bytes of a trace of all members after the run. That of a failing run includes the
    client operations and the violation. With ``explains``, the record has the events for a story.
    Neither affects the run.

    Raises:
        ValueError: As for ``require_valid_plan``.
    """
    require_valid_plan(plan)
    workload = workload_for(plan)
    trace_parts = list[bytes]()
    workload.recorder.idle = plan.idle
    workload.recorder.pacing = plan.pacing
    workload.recorder.has_small_limits = plan.mixed_settings or not ADMISSION_KNOBS.isdisjoint(plan.knobs)
    recorder = _cluster_recorder() if explains else None
    with redirect_stdout(sys.stderr):  # what a workload file prints must not end up in the output of --json
        result = _simulate(plan, workload, None if trace is None else trace_parts.append, recorder)
    outcome, record = check_run(plan, workload, result)
    if recorder is not None:
        record = msgspec.structs.replace(record, recorded=recorder.events())
    if trace is not None:
        recorded = with_planted_bug(b"".join(trace_parts), plan.mutation)
        trace(_annotated_if_failed(recorded, outcome, record))
    return outcome, record


def _simulate(
    plan: Plan, workload: Clients, trace: Callable[[bytes], None] | None, recorder: ClusterRecorder | None
) -> Result:
    """Run a plan in the simulator, with its planted bug and its lasting fault if it has them."""
    knobs = plan.knobs
    options = {"corrupt_check_time": _CORRUPT_CHECK_SECONDS, **workload.options}
    # A member with a separate WAL directory does not repair itself, so these faults would test nothing.
    needs_repair = any(fault.kind in ("bad-row", "faulty-check") for fault in plan.faults)
    if plan.mixed_settings and not needs_repair:
        options |= generate_layout(plan.seed)
    conditions = plan.conditions
    if conditions is not None:
        knobs = {**knobs, **conditions.knobs}
        options |= conditions.options
    setup = Setup(
        plan.seed,
        workload,
        nodes=plan.nodes,
        seconds=plan.seconds,
        clients=plan.clients,
        schedule=plan.faults,
        has_peers=plan.has_peers or (conditions is not None and conditions.needs_peers),
        founding_fault=plan.founding_fault,
        trace=trace,
        options=options,
        upgrade=workload.upgrade,
        knobs=knobs,
        threads=isinstance(workload, UserWorkload)
        or any(WORKLOADS[name].needs_threads for name in plan.features),
        mixed_settings=plan.mixed_settings,
        until=plan.until,
        has_failed=(lambda: workload.recorder.has_anomaly) if plan.fail_fast else None,
        hypothetical=plan.hypothetical_checks,
        drill=stream(plan.seed, "campaign/drill").random() < _DRILL_FRACTION,
        runbook=plan.runbook,
        # The health drill needs faults that all last until healing, so the schedule must be empty.
        checks_health=conditions is not None and conditions.checks_health and not plan.schedule,
        entry_bytes=None if conditions is None else conditions.entry_bytes,
        observer=None if recorder is None else recorder.observing,
    )
    if plan.main_workload == FIXED_RATE:
        setup = msgspec.structs.replace(
            setup,
            knobs=with_full_throughput(knobs),
            peer_latency_ms=PEER_LATENCY_MS,
            has_auth=plan.loads.has_auth,
            pauses_clients=False,
        )
    plant_bug = mutation_named(plan.mutation)
    with plant_bug():
        return run_simulation(setup)


def _annotated_if_failed(trace: bytes, outcome: RunResult, record: Record) -> bytes:
    """Return the trace of a run. Unless the run is valid, add notes for its operations and its verdict."""
    if outcome.verdict == "valid":
        return trace
    headline, _ = explain_verdict(outcome.verdict, outcome.violations)
    verdict = f"{outcome.verdict} ({outcome.checker}): {headline}\n{outcome.reason}"
    return timeline_of(outcome, record.history, record.verdict).annotate(trace, verdict)


def _cluster_recorder() -> ClusterRecorder:
    from tercet.sim.story.recorder import ClusterRecorder  # imported lazily: a passing run does not need it

    return ClusterRecorder(CURRENT_FEATURE_NAME.get)


def timeline_of(outcome: RunResult, history: History, verdict: Verdict) -> FailureTimeline:
    """Return the timeline of a run."""
    return FailureTimeline(
        history, verdict, outcome.plan.clients, outcome.violations, outcome.virtual_seconds
    )


def unfired_faults(result: Result) -> Schedule:
    """Return the faults of a run that have not fired, or that the cluster has rejected."""
    fired = [
        event for event in result.timeline if isinstance(event, FaultEvent) and REJECTED not in event.details
    ]
    unfired = list(result.schedule)
    for fault in ObservedFaults(fired, played=result.schedule).active(result.schedule, -inf, inf):
        unfired.remove(fault)
    return tuple(unfired)


def check_run(plan: Plan, workload: Clients, result: Result) -> tuple[RunResult, Record]:
    """Check a finished run, simulated or real, and return its result and record.

    The simulator's violations are in ``result``. This adds those that need the history: responses without a
    ReadIndex round, unjustified NOSPACE errors, and the verdict of the history's checker.
    """
    history = _complete_history(plan, workload, result)
    violations = [*result.violations, *_unjustified_responses(plan, workload, history, result)]
    history = _normalized(plan, history)

    started = time.process_time()
    history, verdict = _check_with_applied_changes(history, result)
    check_seconds = time.process_time() - started
    if verdict.verdict == "valid" and not _main_workload_succeeded(history):
        reason = f"no operation of the workload {plan.main_workload} succeeded"
        verdict = Verdict(verdict="unknown", checker=verdict.checker, reason=reason, total=verdict.total)
    verdict = _with_anomaly_details(verdict, workload)
    if isinstance(workload, UserWorkload):
        verdict, violations = _without_mistakes(plan, workload, verdict, violations)

    violations = FailureTimeline(history, verdict, plan.clients).with_history_violation(violations)
    # The first violation determines the headline, so the hypothetical ones come last.
    violations.sort(key=lambda violation: violation.is_hypothetical)
    status, checker, reason = _combine_verdicts(verdict, violations)
    if status != "valid":  # only a failed run pays for the descriptions of its calls
        history = msgspec.structs.replace(history, operations=workload.recorder.described(history.operations))
        verdict = msgspec.structs.replace(verdict, core=workload.recorder.described(verdict.core))
    outcome = RunResult(
        seed=plan.seed,
        digest=result.digest,
        verdict=status,
        checker=checker,
        reason=reason,
        virtual_seconds=round(result.virtual_seconds, 3),
        began_seconds=result.began / 1e9,
        cpu_seconds=round(result.cpu_seconds, 3),
        check_seconds=round(check_seconds, 3),
        faults_fired=result.faults_fired,
        points=result.points,
        operations=result.operations,
        unknown_operations=sum(call.outcome == "info" and not call.is_note for call in history.operations),
        outcomes=count_outcomes(history.operations),
        features=tuple(sorted(workload.recorder.completed_features)),
        client_statistics=dict(workload.recorder.client_statistics),
        violations=violations,
        plan=plan,
    )
    return outcome, Record(history, verdict, result, workload.recorder.activity)


def _without_mistakes(
    plan: Plan, workload: UserWorkload, verdict: Verdict, violations: list[Violation]
) -> tuple[Verdict, list[Violation]]:
    """Replace the violations that a workload file may have caused itself with the verdict unknown."""
    hosts = client_names(plan.clients)
    mistakes = [violation for violation in violations if workload.may_have_caused(violation, hosts)]
    if not mistakes:
        return verdict, violations
    reason = f"the workload has failed: {mistakes[0]}"
    if verdict.verdict == "invalid":
        reason += f"; that may explain why {verdict.reason}"
    unknown = Verdict(verdict="unknown", checker=verdict.checker, reason=reason, total=verdict.total)
    return unknown, [violation for violation in violations if violation not in mistakes]


def _complete_history(plan: Plan, workload: Clients, result: Result) -> History:
    """Add the run's compactions and leader changes to what the clients have recorded, and return all."""
    workload.recorder.add_compactions(result.compactions)
    # The leader changes give the lease checker a tighter bound, which holds only under gentle faults.
    if workload.options.get("enable_lease_checkpoint") and _is_gentle(plan.schedule):
        workload.recorder.add_leader_changes(result.elections, _HANDOVER_SECONDS)
    return workload.history()


def _unjustified_responses(
    plan: Plan, workload: Clients, history: History, result: Result
) -> Iterator[Violation]:
    """Yield a violation for a response without a ReadIndex round, and one for a needless NOSPACE error."""
    if result.rounds is not None:
        calls_needing_round = (
            f"{name}.{call}" for name in plan.features for call in WORKLOADS[name].confirmed
        )
        if unconfirmed := find_unconfirmed_response(history, result.rounds, calls_needing_round):
            yield unconfirmed
    if _has_ample_quota(plan, workload) and (no_space := find_unjustified_no_space(history, result)):
        yield no_space


def _normalized(plan: Plan, history: History) -> History:
    """Return the history as its checker needs it: in etcd's terms, and without what the plan ignores."""
    if is_limited(plan.main_workload):
        history = normalize_to_etcd(history)
    if plan.ignore_progress:
        history = without_progress(history)
    return history


def _with_anomaly_details(verdict: Verdict, workload: Clients) -> Verdict:
    """If the verdict is about a feature workload's anomaly, add its objects and its expected and seen values.

    The history has only the text of such an anomaly. The workload's recorder has the rest.
    """
    if not verdict.core:
        return verdict
    anomaly = workload.recorder.discrepancies.get(verdict.core[-1].invoke)
    if not anomaly:
        return verdict
    return msgspec.structs.replace(
        verdict, objects=anomaly.objects, expected=anomaly.expected, seen=anomaly.seen
    )


def _has_ample_quota(plan: Plan, workload: Clients) -> bool:
    """Return whether only a fault can fill the database. Real members and workload files have any quota."""
    if plan.is_real or plan.lasting or not isinstance(workload, WorkloadRun):
        return False
    settings = {**plan.knobs, **workload.options}
    quota_bytes: int = settings.get("quota_backend_bytes", 0)  # 0 selects the default
    is_reduced = 0 < quota_bytes < DEFAULT_QUOTA_BYTES
    return not is_reduced


def workload_for(plan: Plan) -> Clients:
    """Return the clients of a plan."""
    if plan.main_workload.endswith(".py"):
        return UserWorkload(plan.seed, plan.main_workload, plan.pause_ms)
    main = msgspec.structs.replace(WORKLOADS[plan.main_workload], pause_ms=plan.pause_ms)
    if plan.main_workload == FIXED_RATE:
        main = msgspec.structs.replace(main, client=plan.loads)
    if plan.endpoints and isinstance(main.client, KvClient):
        # The clients reach an existing cluster through gRPC proxies, which have no JSON gateway.
        main = msgspec.structs.replace(main, client=msgspec.structs.replace(main.client, gateway=False))
    features = [WORKLOADS[name] for name in plan.features]
    conditions = plan.conditions
    if conditions is not None:
        # The bounds do not allow for other faults, such as the power cut that ``concrete`` adds. They apply
        # only until the first of those starts.
        fault_starts = [fault.at / 1000 for fault in plan.schedule]
        bounded_seconds = min(plan.seconds, conditions.seconds, *fault_starts)
        period = (conditions.start_seconds, bounded_seconds)
        if conditions.mirrors is not None:
            features[plan.features.index(MIRRORS)] = lasting_mirrors(conditions.mirrors, *period)
        if conditions.calls is not None:
            features[plan.features.index(REMOTE_CALLS)] = lasting_remote_calls(conditions.calls, *period)
        features.append(progress_workload(conditions.bounds, conditions.load, *period))
        if conditions.framework is not None:
            features.append(framework_workload(conditions.framework, *period))
    wall_clock = any(WORKLOADS[name].wall_clock for name in plan.workloads)
    fast_clocks = _max_clock_speedup(plan.schedule, wall_clock=wall_clock)
    return WorkloadRun(plan.seed, main, *features, fast_clocks=fast_clocks)


def require_valid_plan(plan: Plan) -> None:
    """Raise ``ValueError`` for an unknown name, a number out of range, or a fault that cannot fire."""
    require_workloads(plan.workloads)
    if not plan.main_workload or ANY in plan.workloads:
        raise ValueError(f"a plan must name its main workload, got {list(plan.workloads)}")
    if not 1 <= plan.nodes <= NODES_MAX:
        raise ValueError(f"need 1 to {NODES_MAX} nodes, got {plan.nodes}")
    if plan.clients < 1 or plan.pause_ms < 1:
        raise ValueError(f"need clients >= 1 and pause_ms >= 1, got {plan.clients} and {plan.pause_ms}")
    if plan.runbook and plan.runbook not in RUNBOOKS:
        raise ValueError(unknown_name_message("runbook", plan.runbook, tuple(RUNBOOKS)))
    if plan.runbook in PEERS_RUNBOOKS and not plan.has_peers:
        raise ValueError(f"the runbook {plan.runbook} needs has_peers=True")
    if plan.founding_fault not in ("", *FOUNDING_FAULTS):
        raise ValueError(unknown_name_message("founding fault", plan.founding_fault, FOUNDING_FAULTS))
    for kind in plan.loads.kinds:
        if kind not in LOAD_KINDS:
            raise ValueError(unknown_name_message("load", kind, LOAD_KINDS))
    if plan.lasting:
        conditions_of(plan.lasting, plan.seed, plan.nodes)  # validates a stored plan
    require_valid_schedule(plan.schedule, plan.hosts, plan.seconds, CAMPAIGN_EVENTS)
    require_campaign_kinds(fault.kind for fault in plan.schedule)
    for fault in plan.schedule:
        if fault.is_before or (fault.event and plan.is_real):
            needed = "a simulated test" if fault.is_before else "the simulator"
            raise ValueError(f"the fault {format_fault(fault)} is invalid: its trigger needs {needed}")


def without_impossible_faults(plan: Plan) -> Plan:
    """Return a generated plan without the faults that need another host or a longer run."""
    # Repeat until nothing changes: removing a "grow" fault makes the faults of its new member impossible too.
    while True:
        hosts = plan.hosts
        schedule = tuple(
            fault
            for fault in plan.schedule
            # A misspelled kind in a generator stays, so that ``require_valid_plan`` reports it.
            if fault.kind not in KINDS or not fault_problem(fault, hosts, plan.seconds)
        )
        if schedule == plan.schedule:
            return plan
        plan = msgspec.structs.replace(plan, schedule=schedule)


def _max_clock_speedup(schedule: Schedule, *, wall_clock: bool) -> float:
    """Return the fraction by which a member's clock may run fast under a schedule, or 1 if it may jump.

    With ``wall_clock``, its faults count too: after a restart or a snapshot, v2 keys expire by wall time.
    """
    member_faults = [fault for fault in schedule if hits_members(fault)]
    leaps = Trait.CLOCK_LEAP | (Trait.WALL_CLOCK if wall_clock else Trait.NONE)
    if any(has_trait(fault, leaps) for fault in member_faults):
        return 1.0
    rates_ppm = [fault.amount for fault in member_faults if has_trait(fault, Trait.CLOCK_RATE)]
    return max([0, *rates_ppm]) / 1_000_000


def _is_gentle(schedule: Schedule) -> bool:
    """Return whether leader changes leave no interval in which leases are not timed or checkpointed."""
    return all(has_trait(fault, Trait.GENTLE) for fault in schedule)


def _check_with_applied_changes(history: History, result: Result) -> tuple[History, Verdict]:
    """Check the history. Return it, with the applied changes if the verdict used them, and the verdict.

    A short search decides most histories. If the checker "etcd" or "watch" does not pass the history, the
    changes that the members applied may settle the order of the indeterminate writes. The verdict of any
    other checker is final. If nothing is decided by then, the history is checked alone with the full limits.
    """
    limits = Limits(seconds=_CHECK_SECONDS, clock=time.process_time)
    if result.changes and history.header.model == "etcd":
        short_verdict = check_history(history, limits=msgspec.structs.replace(limits, steps=_UNGUIDED_STEPS))
        if _is_final(short_verdict):
            return history, short_verdict
        end_ns = round(result.virtual_seconds * 1e9) + 1
        guided_history = with_applied_changes(history, result.changes, end_ns)
        if short_verdict.checker == "watch":
            decided = _decide_watch_failure(history, short_verdict, guided_history, limits)
            if decided is not None:
                return decided
        elif short_verdict.verdict == "unknown":
            guided_verdict = check_history(guided_history, limits=limits)
            # After a contradiction, the changes may be at fault, so the history is checked alone.
            if _is_final(guided_verdict):
                return guided_history, guided_verdict
    return history, check_history(history, limits=limits)


def _is_final(verdict: Verdict) -> bool:
    """Return whether a verdict needs no further check: only one of "etcd" or "watch" can be revised."""
    return verdict.verdict == "valid" or verdict.checker not in ("etcd", "watch")


def _decide_watch_failure(
    history: History, short_verdict: Verdict, guided_history: History, limits: Limits
) -> tuple[History, Verdict] | None:
    """Check again with the applied changes, after the watch checker has not passed the short search.

    A search that has reached its step limit cannot decide a watch, but the applied order can.

    Returns:
        The history that decides, with its verdict; or None if neither of the two does.
    """
    guided_limits = msgspec.structs.replace(limits, steps=_GUIDED_STEPS)
    guided_verdict = check_history(guided_history, limits=guided_limits)
    if _is_final(guided_verdict):
        return guided_history, guided_verdict
    # The changes have not cleared the watch. Prefer the verdict that does not depend on them.
    if short_verdict.verdict == "invalid":
        return history, short_verdict
    if guided_verdict.verdict == "invalid" and guided_verdict.checker == "watch":
        return guided_history, guided_verdict
    return None


def _main_workload_succeeded(history: History) -> bool:
    """Return whether an operation of the main workload has succeeded. Otherwise the checks prove nothing."""
    succeeded = [
        operation
        for operation in history.operations
        if operation.outcome == "ok" and not is_feature_operation(operation)
    ]
    if history.header.model == "user":  # the history of a workload file also has the calls of its checks
        return any(operation.f == "client" for operation in succeeded)
    return bool(succeeded)


def _combine_verdicts(verdict: Verdict, violations: list[Violation]) -> tuple[Status, str, str]:
    """Return a run's status, checker and reason."""
    if violations:
        return "invalid", violations[0].checker, "; ".join(map(str, violations))
    if verdict.verdict == "unknown":
        return "unknown", verdict.checker, verdict.reason
    return "valid", "", ""
