"""The planner: ``draw_plan`` turns a source of choices and constraints into a complete plan.

``TABLE``, at the end, has everything that a plan can contain, as *rows* that are grouped into *factors*. The
choices select the rows: by a covering design in a campaign, and by Hypothesis's draws in a test. The plan's
seed determines times, targets and magnitudes. To add a kind of run or of fault, add a row.

The first factor is the *pattern* of the run, which draws one *phase* of faults from the other factors. Most
runs chain several phases, so that they start, heal and check their cluster once for all of them. Requests
cost far more CPU time than faults, so the phases share the requests of one run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import ne
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from tercet.sim.cluster import member_names
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import (
    KINDS,
    LEADER,
    Fault,
    Trait,
    generate_fault,
    generate_schedule,
    parse_kinds,
)
from tercet.sim.faults.client_faults import client_names, generate_client_faults, hits_members
from tercet.sim.faults.knobs import KNOBS, generate_knobs
from tercet.sim.faults.runbooks import PEERS_RUNBOOKS, RUNBOOKS, VOTERS_MIN

from ..workloads.features.remote.workload import REMOTE_CALLS
from ..workloads.fixed_rate.driver import FIXED_RATE, Loads
from ..workloads.fixed_rate.kinds import LOAD_KINDS
from ..workloads.pacing import Pacing
from ..workloads.registry import WORKLOADS, knobs_for, needed_faults
from ..workloads.user import user_faults
from .choices import Choices, CoveringChoices, block_start
from .constraints import Constraints
from .event_faults import EVENTS, faults_at, lost_response
from .lasting import LASTING_FAULTS, LASTING_WORKLOADS, MEMBERS_MIN
from .plan import FOUNDING_FAULTS, Plan, without_impossible_faults
from .scenarios import (
    FAILPOINT_FAULTS,
    LOCAL_SCENARIOS,
    SCENARIOS,
    draw_scenarios,
    knobs_for_faults,
    needs_snapshot,
    reach_failpoint,
)

PHASES: Final = 2
_CALM_MS: Final = 2400
_BURST_MS: Final = 1200
_EVENT_PHASE_MS: Final = 4500
_SCENARIO_PHASE_MS: Final = (3500, 9500)  # bounds
_RANDOM_PHASE_MS: Final = 8000
_FAILOVER_PHASE_MS: Final = 5000
_OUTAGE_MS: Final = 3500
_NOISE_MS_MAX: Final = 1200  # the duration of a random fault between faults at events
_KNOBS_PER_RUN: Final = 4  # in addition to those that the seed draws
_PAUSES_MS: Final = (500, 1500, 2500)  # of the main workload
_FINAL_FRACTION: Final = 0.1  # of the feature workloads make a final iteration
_RUNBOOK_FRACTION: Final = 0.2  # of the runs that can have one
_LIMIT_FRACTION_MAX: Final = 0.4  # of a run, so that the workloads also make progress under other faults
_LOADS_PER_RUN: Final = 3
_FEATURE_FACTORS: Final = ("machine", "spread", "feature", "bridges")
_ATTEMPTS: Final = 3  # to pick a row all of whose faults the constraints allow


class _Phase(NamedTuple):
    """Faults whose times count from the start of their phase."""

    faults: Sequence[Fault]
    duration_ms: int


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One value of a factor.

    Attributes:
        weight: How often it is picked, relative to the other rows of its factor.
        members: It needs a cluster of at least this size.
        workloads: It needs a workload whose name starts with one of these.
        is_late: Opening runs have it only if the constraints name it.
        faults: Returns its faults, which start at the given time in ms or later.
    """

    weight: float = 1
    members: int = 1
    workloads: tuple[str, ...] = ("",)
    is_late: bool = False
    faults: Callable[[_Draft, int], Sequence[Fault]] = lambda draft, at: ()


class Pattern(Row, frozen=True, kw_only=True):
    """A row that determines the structure of a run. Its ``workloads`` are the possible main workloads.

    Attributes:
        phase: Draws one phase.
        phases: Their number, except in an opening run or one of a given duration.
        excludes: The factors that the run does not have.
        avoids: By factor, a value that the run has only if the constraints leave no other.
        clients: The choices for their number.
        calls: In the whole run, counted as for ``Pacing``. None does not limit them.
    """

    phase: Callable[[_Draft], _Phase]
    phases: int = 1
    excludes: Collection[str] = ()
    avoids: Mapping[str, str] = {}
    clients: Sequence[int] = (3,)
    calls: int | None = 30


def campaign_plans(seeds: Iterable[int], constraints: Constraints) -> Iterator[Plan]:
    """Yield the plan of each seed. It depends only on that seed and on the constraints."""
    choices = None
    for seed in seeds:
        if choices is None or choices.first_seed != block_start(seed) or choices.seed > seed:
            choices = CoveringChoices(block_start(seed))
        while choices.seed <= seed:  # a range may begin within a block
            plan = draw_plan(choices, constraints)
            choices.advance()
        yield plan


def draw_plan(choices: Choices, constraints: Constraints) -> Plan:
    """Return a complete plan. Raise ``ValueError`` if its workload file or that file's faults are invalid."""
    draft = _Draft(choices, constraints)
    pattern = draft.pick_pattern()
    draft.pick_cluster_and_workloads()
    draft.update(
        clients=constraints.clients or draft.rng.choice(pattern.clients),
        pause_ms=constraints.pause_ms or draft.rng.choice(_PAUSES_MS),
        mixed_settings=draft.pick("settings") == "mixed",
        runbook=draft.pick("runbook") if draft.rng.random() < _RUNBOOK_FRACTION else "",
    )
    draft.is_noisy = draft.pick("noise") == "noisy"

    has_fixed_rate = draft.plan.main_workload == FIXED_RATE  # its requests grow with the duration
    has_one_phase = choices.is_opening or constraints.seconds is not None or has_fixed_rate
    if choices.is_opening and constraints.seconds is None and "workload faults" in draft.weights["extra"]:
        _add_calm_phase(draft)
    calm_ms = draft.total_ms
    for _ in range(1 if has_one_phase else pattern.phases):
        draft.add_phase(pattern.phase(draft))
    if has_fixed_rate and constraints.seconds is None and "scenario" not in constraints.only:
        draft.add_phase(_outage_phase(draft))
    # Only the members of ``tercet.member`` compact by size, and only near their quota.
    prefers_peers = draft.plan.main_workload == "quota" and "peers" in draft.candidates("start")
    if draft.pick("start") == "peers" or prefers_peers:
        _use_peers(draft, calm_ms)
    for name, probability in draft.candidates("extra").items():
        if draft.rng.random() < probability:
            draft.add_faults(TABLE["extra"][name].faults(draft, 0))
    draft.plan = without_impossible_faults(draft.plan)
    # The faults of a workload file come after that, so that an impossible one is reported to its author.
    if draft.plan.main_workload.endswith(".py") and constraints.kinds:
        own_faults = user_faults(draft.plan.main_workload, choices.seed, draft.members)
        draft.update(schedule=_by_time((*draft.plan.schedule, *own_faults)))

    if draft.weights["knob"]:
        draft.update(knobs=_knobs(draft))
    if pattern.calls is not None and not constraints.features:
        draft.update(pacing=_pacing(draft, pattern.calls))
    return draft.plan


class _Draft:
    """A plan in the making, and the rows that it can still get."""

    def __init__(self, choices: Choices, constraints: Constraints) -> None:
        self.plan = Plan(seed=choices.seed, seconds=0.0, fail_fast=True)
        self.rng = stream(choices.seed, "plan")
        self.is_noisy = False
        self.picked: defaultdict[str, list[str]] = defaultdict(list)  # by factor
        #: By factor, the values that the constraints and the pattern have left.
        self.weights: dict[str, Mapping[str, float]] = {
            factor: {name: row.weight for name, row in rows.items()} for factor, rows in TABLE.items()
        }
        self.weights |= {factor: Counter(values) for factor, values in constraints.only.items()}
        self._choices = choices
        self._constraints = constraints
        # What a row's needs are compared with: at first whatever the run may get, and then what it has.
        self._size = max(map(int, self.weights["size"]))
        self._workloads = tuple(self.weights["main"])

    @property
    def members(self) -> tuple[str, ...]:
        return member_names(self.plan.nodes)

    @property
    def total_ms(self) -> int:
        return round(self.plan.seconds * 1000)

    def phase_ms(self, default_ms: int) -> int:
        seconds = self._constraints.seconds
        return default_ms if seconds is None else round(seconds * 1000)

    def update(self, **fields: object) -> None:
        self.plan = replace(self.plan, **fields)

    def candidates(self, factor: str) -> dict[str, float]:
        """Return the weights of the rows whose needs the run meets."""
        may_be_late = not self._choices.is_opening or factor in self._constraints.only

        def fits(name: str) -> bool:
            row = TABLE[factor].get(name, Row())  # constraints may name other values, such as a file
            has_workload = any(workload.startswith(row.workloads) for workload in self._workloads)
            return has_workload and row.members <= self._size and (may_be_late or not row.is_late)

        return {name: weight for name, weight in self.weights[factor].items() if fits(name)}

    def pick(self, factor: str) -> str:
        """Return a value of the factor, or "" if none fits. A run repeats one only after it has had all."""
        candidates = self.candidates(factor)
        if not candidates:
            return ""
        unused = {name: weight for name, weight in candidates.items() if name not in self.picked[factor]}
        # Runs with fewer values to pick from must not use up the turns that those values have in other runs.
        # Many faults have no effect in a small cluster, so its picks do not count for a larger one either.
        group = (len(self.weights[factor]), self._size < 3)
        self.picked[factor].append(self._choices.pick(factor, unused or candidates, group))
        return self.picked[factor][-1]

    def pick_pattern(self) -> Pattern:
        """Pick the pattern, and narrow the other factors to what it needs."""
        if not self.weights["lasting"]:
            self._narrow("pattern", lambda name: name != "lasting")
        pattern = _PATTERNS[self.pick("pattern")]
        self._narrow("size", lambda size: int(size) >= pattern.members)
        self._narrow("main", lambda name: name.startswith(pattern.workloads))
        self.weights |= {factor: {} for factor in pattern.excludes}
        for factor, value in pattern.avoids.items():
            if len(self.weights[factor]) > 1:
                self._narrow(factor, partial(ne, value))
        return pattern

    def _narrow(self, factor: str, keeps: Callable[[str], bool]) -> None:
        self.weights[factor] = {name: weight for name, weight in self.weights[factor].items() if keeps(name)}

    def pick_cluster_and_workloads(self) -> None:
        size = self.pick("size")
        main = self.pick("main")
        if main == FIXED_RATE:
            self._pick_loads()
        factors = ("machine", "spread", *["feature"] * self._constraints.feature_count, "bridges")
        workloads = (main, *map(self.pick, factors), *self._constraints.features)
        self._size = int(size)
        self._workloads = tuple(dict.fromkeys(filter(None, workloads)))
        self.update(nodes=self._size, workloads=self._workloads)

    def _pick_loads(self) -> None:
        kinds = tuple(self.pick("load") for _ in range(_LOADS_PER_RUN))
        client = self.pick("load client")
        self.update(loads=Loads(kinds, is_embedded="embedded" in client, has_auth="auth" in client))
        # These have time limits that assume nearby members, and some lower the limits of state machines.
        self.weights |= {factor: {} for factor in (*_FEATURE_FACTORS, "runbook")}

    def pick_faults(self, factor: str, at: int) -> Sequence[Fault]:
        """Pick a row, and return its faults. Prefer one that loses none of them to the constraints."""
        for _ in range(_ATTEMPTS):
            name = self.pick(factor)
            faults = TABLE[factor][name].faults(self, at) if name else ()
            if all(self._constraints.allows(fault.kind) for fault in faults):
                break
        return faults

    def add_faults(self, faults: Iterable[Fault]) -> None:
        self.update(schedule=_by_time((*self.plan.schedule, *self._allowed(faults))))

    def _allowed(self, faults: Iterable[Fault]) -> list[Fault]:
        return [fault for fault in faults if self._constraints.allows(fault.kind)]

    def add_phase(self, phase: _Phase) -> None:
        """Append a phase. The timed faults of the previous one end, so that a quorum can form again."""
        faults = self._allowed(fault for fault in phase.faults if fault.at < phase.duration_ms)
        if "kind" in self._constraints.only and not any(map(_is_timed_on_members, faults)):
            # The rows may have none of the named kinds, or only at events that need another kind.
            faults += _independent_faults(self, phase.duration_ms)
        start_ms = self.total_ms
        ended = tuple(_shortened(fault, start_ms - fault.at) for fault in self.plan.schedule)
        self.update(schedule=ended, seconds=(start_ms + phase.duration_ms) / 1000)
        self.add_faults(replace(fault, at=start_ms + fault.at) for fault in faults)


def _add_calm_phase(draft: _Draft) -> None:
    """If workloads need it, let a short TTL pass without faults. Then add the first burst of each."""
    planned = [workload for workload in WORKLOADS.values() if workload.name in draft.plan.workloads]
    workloads = [workload for workload in planned if workload.needs_calm]
    if not workloads:
        return
    kinds = [workload.bursts[0] for workload in workloads if workload.bursts]
    duration_ms = _CALM_MS
    if kinds:
        duration_ms += _BURST_MS
    draft.update(seconds=duration_ms / 1000)
    for kind in kinds:
        # A burst hits every member, so that no other member replaces the leader.
        draft.add_faults(Fault(_CALM_MS, kind, _BURST_MS, (name,)) for name in draft.members)


def _use_peers(draft: _Draft, calm_ms: int) -> None:
    """Let the nodes found their cluster. Add the faults of its life cycle, if the run may have any."""
    draft.update(has_peers=True)
    if draft.weights["extra"]:
        draft.update(founding_fault=draft.pick("founding"))
        at = calm_ms + draft.rng.randrange((draft.total_ms - calm_ms) // 3)
        draft.add_faults(draft.pick_faults("membership", at))
    if draft.weights["runbook"] and not draft.plan.runbook:
        draft.update(runbook=draft.pick("peers runbook"))


def _by_time(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    return tuple(sorted(faults, key=lambda fault: fault.at))


def _is_timed_on_members(fault: Fault) -> bool:
    return hits_members(fault) and not fault.event


def _shortened(fault: Fault, duration_ms: int) -> Fault:
    """Limit the duration of a timed fault of members. Return any other fault unchanged."""
    return replace(fault, duration=min(fault.duration, duration_ms)) if _is_timed_on_members(fault) else fault


def _knobs(draft: _Draft) -> dict[str, int]:
    """Return random knobs, overridden by those that the pattern, the faults and the workloads need."""
    plan = draft.plan
    knobs = generate_knobs(plan.seed)
    for _ in range(_KNOBS_PER_RUN):
        name = draft.pick("knob")
        knobs[name] = draft.rng.choice(KNOBS[name].values)
    knobs |= plan.knobs | knobs_for_faults(plan.schedule, draft.picked["scenario"])
    return knobs_for(plan.workloads, knobs, plan.seed)


def _pacing(draft: _Draft, calls: int) -> Pacing:
    """Spread the calls over the run, and draw the feature workloads that skip their final iteration."""
    plan = draft.plan
    optional = [name for name in plan.features if not WORKLOADS[name].needs_final]
    if any(KINDS[fault.kind].acts_on == "quota" for fault in plan.schedule):
        # Timers wait while the database is full, and only a final iteration checks that all of them fire.
        optional = [name for name in optional if name not in TABLE["machine"]]
    brief = tuple(name for name in optional if draft.rng.random() > _FINAL_FRACTION)
    return Pacing(round(calls / plan.seconds, 1), plan.seconds, brief)


# -- the phases of the patterns ---------------------------------------------------------------------


def _event_phase(draft: _Draft) -> _Phase:
    """Faults at three events and two failpoints, evenly spaced with 2% to 7% of jitter."""
    total_ms = draft.phase_ms(_EVENT_PHASE_MS)
    faults = [_shortened(fault, _NOISE_MS_MAX) for fault in _noise(draft, total_ms, count=1)]
    factors = ["event", "event", "event", "failpoint", "failpoint"]
    draft.rng.shuffle(factors)
    for slot, factor in enumerate(factors):
        jitter_ms = draft.rng.randrange(total_ms // 50, total_ms // 15)
        faults += draft.pick_faults(factor, total_ms * slot // (len(factors) + 1) + jitter_ms)
    # The durations of the reactions in ``event_faults`` assume this short election timeout.
    draft.update(knobs={"election_timeout_ms": KNOBS["election_timeout_ms"].values[0]})
    return _Phase(faults, total_ms)


def _scenario_phase(draft: _Draft) -> _Phase:
    """One scenario, until 1.5 s after the start of its last fault."""
    if not draft.candidates("scenario"):  # the user has named only scenarios for larger clusters
        return _overlapping_phase(draft)
    faults = draft.pick_faults("scenario", draft.rng.randrange(200, 800))
    shortest_ms, longest_ms = _SCENARIO_PHASE_MS
    last_start_ms = max(fault.at for fault in faults)
    total_ms = draft.phase_ms(min(max(shortest_ms, last_start_ms + 1500), longest_ms))
    return _Phase([*faults, *_noise(draft, total_ms, count=3)], total_ms)


def _own_scenario_phase(draft: _Draft) -> _Phase:
    """Only a scenario that the bugs of the main workload need."""
    main = WORKLOADS[draft.plan.main_workload]
    faults = _scenario(draft.rng.choice(main.scenarios), draft, draft.rng.randrange(1500))
    return _Phase(faults, draft.phase_ms(main.seconds * 1000))


def _lasting_phase(draft: _Draft) -> _Phase:
    """Only a lasting fault. The plan has its name, so that shrinking cannot separate it from its bounds."""
    draft.update(lasting=draft.pick("lasting"))
    conditions = draft.plan.conditions
    assert conditions is not None
    return _Phase((), round(conditions.seconds * 1000))


def _outage_phase(draft: _Draft) -> _Phase:
    """One outage that lasts until healing, so that a load at a fixed rate has a backlog by then."""
    return _Phase(draft.pick_faults("outage", 0), _OUTAGE_MS)


def _failover_phase(draft: _Draft) -> _Phase:
    """The leader is killed, isolated or paused for longer than a short TTL, and then returns."""
    total_ms = draft.phase_ms(_FAILOVER_PHASE_MS)
    return _Phase(draft.pick_faults("failover", draft.rng.randrange(total_ms // 10, total_ms // 4)), total_ms)


def _overlapping_phase(draft: _Draft) -> _Phase:
    """Several scenarios at random times."""
    total_ms = draft.phase_ms(_RANDOM_PHASE_MS)
    names = tuple(draft.weights["scenario"])
    names = tuple(draft.rng.sample(names, min(3, len(names))))
    draft.picked["scenario"] += names
    faults = draw_scenarios(draft.plan.seed, draft.members, total_ms / 1000, names)
    return _Phase([*faults, *_noise(draft, total_ms, count=0)], total_ms)


def _random_phase(draft: _Draft) -> _Phase:
    """Independent faults at random times."""
    total_ms = draft.phase_ms(_RANDOM_PHASE_MS)
    return _Phase([*_independent_faults(draft, total_ms), *_noise(draft, total_ms, count=0)], total_ms)


def _independent_faults(draft: _Draft, total_ms: int) -> Sequence[Fault]:
    kinds = tuple(draft.weights["kind"])
    return generate_schedule(draft.rng.getrandbits(32), draft.members, total_ms / 1000, kinds)


def _noise(draft: _Draft, total_ms: int, count: int) -> list[Fault]:
    """Return ``count`` faults of any kind, faults of clients and lost responses, if the run is noisy."""
    if not draft.is_noisy:
        return []
    kinds = [draft.pick("kind") for _ in range(count)]
    return [
        *(generate_fault(draft.rng, kind, draft.members, total_ms) for kind in kinds if kind),
        *generate_client_faults(draft.rng.getrandbits(32), draft.plan.clients, total_ms / 1000),
        *(lost_response(draft.rng, draft.rng.randrange(total_ms)) for _ in range(draft.plan.clients)),
    ]


# -- the faults of the rows -----------------------------------------------------------------------


def _scenario(name: str, draft: _Draft, at: int) -> list[Fault]:
    return SCENARIOS[name](draft.rng, draft.members, at)


def _event(name: str, draft: _Draft, at: int) -> list[Fault]:
    return faults_at(draft.rng, name, at)


def _failpoint(kind: str, draft: _Draft, at: int) -> list[Fault]:
    return reach_failpoint(draft.rng, kind, draft.members, draft.rng.choice(draft.members), at)


def _leader_outage(kind: str, _draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, kind, _OUTAGE_MS, (LEADER,))]


def _member_outage(kind: str, draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, kind, _OUTAGE_MS, (draft.rng.choice(draft.members),))]


def _cluster_outage(kind: str, draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, kind, _OUTAGE_MS, (name,)) for name in draft.members]


def _workload_faults(draft: _Draft, _at: int) -> Sequence[Fault]:
    return needed_faults(draft.plan.workloads, draft.plan.schedule, draft.total_ms)


def _client_outages(draft: _Draft, at: int) -> list[Fault]:
    """Isolate one client, and pause or kill another, for longer than the TTL of their locks."""
    kinds = ("isolate", draft.rng.choice(("pause", "kill")))
    clients = draft.rng.sample(client_names(draft.plan.clients), draft.plan.clients)
    faults = []
    for kind, client in zip(kinds, clients, strict=False):
        start_ms = draft.rng.randint(at, draft.total_ms // 2)
        duration_ms = min(draft.rng.randint(2200, 3200), draft.total_ms - start_ms)
        faults.append(Fault(start_ms, kind, duration_ms, (client,)))
    return faults


def _crashes(draft: _Draft, at: int) -> list[Fault]:
    """Kill some members, and cut the power of all."""
    rng = draft.rng
    targets = rng.choices((LEADER, *draft.members), k=rng.randint(1, 4))
    kills = [
        Fault(rng.randrange(at, draft.total_ms), "kill", rng.randint(100, 1000), (name,)) for name in targets
    ]
    # Replication hides the writes that a minority loses. In the second half, there are writes to lose.
    cut_ms = round(draft.total_ms * rng.uniform(0.5, 0.9))
    return [*kills, Fault(cut_ms, "power-cut-all", rng.randint(100, 1000))]


def _limit(kind: str, draft: _Draft, at: int, end_ms: int | None = None) -> list[Fault]:
    """Let the cluster reach a limit, if possible only until ``end_ms``. None is the end of the run."""
    duration_ms = min(draft.rng.randint(*KINDS[kind].durations), int(draft.total_ms * _LIMIT_FRACTION_MAX))
    latest_ms = (end_ms or draft.total_ms) - duration_ms - 1
    fault = generate_fault(draft.rng, kind, draft.members, draft.total_ms)
    return [replace(fault, at=draft.rng.randint(at, max(at, latest_ms)), duration=duration_ms)]


def _until_healing(kind: str, draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, kind, draft.total_ms - at)]


def _auth_limit(kind: str, draft: _Draft, at: int) -> list[Fault]:
    """Like ``_limit``, while the run has authentication. The operator needs some time to enable it."""
    if draft.plan.loads.has_auth:  # for the whole run
        return _limit(kind, draft, at)
    auth = next((fault for fault in draft.plan.schedule if fault.kind == "auth"), None)
    if auth is None:
        return []
    return _limit(kind, draft, auth.at + auth.duration // 4, min(auth.at + auth.duration, draft.total_ms))


def _membership_change(kind: str, count: int, draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, kind, targets=tuple(draft.rng.sample(draft.members, count)))]


def _join(draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, "grow", draft.total_ms // 3, amount=1)]


def _leave_in_outage(draft: _Draft, at: int) -> list[Fault]:
    leaver, other = draft.rng.sample(draft.members, 2)
    kind = draft.rng.choice(("kill", "power-cut", "pause"))
    return [Fault(at, kind, min(_OUTAGE_MS, draft.total_ms - at), (other,)), Fault(at, "leave", 0, (leaver,))]


def _damage_row(draft: _Draft, at: int) -> list[Fault]:
    return [Fault(at, "bad-row", draft.total_ms - at, (draft.rng.choice(draft.members),))]


def _damage_row_in_outage(draft: _Draft, at: int) -> list[Fault]:
    """The outage starts first, so that its member lacks entries at the time of the damage."""
    damaged, other = draft.rng.sample(draft.members, 2)
    kind = draft.rng.choice(("kill", "isolate", "pause"))
    damaged_at = at + (draft.total_ms - at) // 10
    return [
        Fault(at, kind, draft.total_ms - at, (other,)),
        Fault(damaged_at, "bad-row", draft.total_ms - damaged_at, (damaged,)),
    ]


# -- the table ------------------------------------------------------------------------------------

_DRAWN: Final = {
    name: Row(weight=workload.weight, is_late=workload.weight < 1)
    for name, workload in WORKLOADS.items()
    if workload.drawn
}
_SPREAD: Final = [name for name in _DRAWN if name.startswith("spread")]
_FEATURES: Final = [name for name in _DRAWN if WORKLOADS[name].is_feature and name not in _SPREAD]
#: Each run has one of these. The class of ``remote-calls`` has only a presence table, and does not count.
_MACHINES: Final = [
    name for name in _FEATURES if "machines" in WORKLOADS[name].options and name != REMOTE_CALLS
]
#: After most failpoints, the next disk operation is a WAL write. Only these lead to a write of a backend.
_BACKEND_ERRORS: Final = (
    "disk-errors:committer.commit.before",
    "disk-errors:snapshot.receive.begun",
    "disk-errors:snapshot.receive.written",
)

_PATTERNS: Final[Mapping[str, Pattern]] = {
    "events": Pattern(weight=46, phase=_event_phase, phases=PHASES),
    "scenario": Pattern(weight=20, phase=_scenario_phase, phases=PHASES),
    # What the README recommends, under the faults that every service meets.
    "failover": Pattern(
        weight=18,
        phase=_failover_phase,
        members=3,
        avoids={"start": "flags", "spread": "", "main": FIXED_RATE},
    ),
    "lasting": Pattern(
        weight=20,
        phase=_lasting_phase,
        members=MEMBERS_MIN,
        workloads=LASTING_WORKLOADS,
        is_late=True,
        # Its bounds hold only without other faults, and for its own load, timers and knobs.
        excludes=(*_FEATURE_FACTORS, "settings", "runbook", "noise", "extra", "knob"),
        clients=(2,),
    ),
    "own scenario": Pattern(
        weight=2,
        phase=_own_scenario_phase,
        members=3,
        workloads=tuple(name for name, workload in WORKLOADS.items() if workload.scenarios),
        is_late=True,
        excludes=(*_FEATURE_FACTORS, "noise"),
    ),
    # These are costly, because their calls have no limit. A block has one run of each.
    "random": Pattern(weight=0.6, phase=_random_phase, is_late=True, clients=range(3, 8), calls=None),
    "overlapping": Pattern(
        weight=0.6, phase=_overlapping_phase, is_late=True, clients=range(3, 8), calls=None
    ),
}

#: The rows by factor and name.
TABLE: Final[Mapping[str, Mapping[str, Row]]] = {
    "pattern": _PATTERNS,
    "size": {"3": Row(weight=10), "1": Row(weight=2), "5": Row(), "2": Row()},
    "main": {name: row for name, row in _DRAWN.items() if not WORKLOADS[name].is_feature},
    "machine": {name: _DRAWN[name] for name in _MACHINES},
    "spread": {"": Row(weight=len(_SPREAD)), **dict.fromkeys(_SPREAD, Row())},
    "feature": {name: _DRAWN[name] for name in _FEATURES if name not in _MACHINES},
    # This workload needs simulated threads, which about double the CPU time of a run.
    "bridges": {"": Row(weight=30), "client-bridges": Row()},
    "load": {name: Row(weight=2 if name in ("commands", "timers", "events") else 1) for name in LOAD_KINDS},
    "load client": dict.fromkeys(("remote", "remote with auth", "embedded", "embedded with auth"), Row()),
    "outage": {
        "leader loses power": Row(faults=partial(_leader_outage, "power-cut")),
        "leader freezes": Row(faults=partial(_leader_outage, "pause")),
        "member loses power": Row(faults=partial(_member_outage, "power-cut")),
        "cluster freezes": Row(faults=partial(_cluster_outage, "pause")),
        "cluster is killed": Row(faults=partial(_cluster_outage, "kill")),
    },
    "failover": {kind: Row(faults=partial(_leader_outage, kind)) for kind in ("kill", "isolate", "pause")},
    "settings": {"mixed": Row(weight=4), "uniform": Row()},
    "runbook": {
        name: Row(members=VOTERS_MIN, is_late=True) for name in RUNBOOKS if name not in PEERS_RUNBOOKS
    },
    "start": {"peers": Row(), "flags": Row()},
    # Only runs with peers have the next three factors.
    "founding": dict.fromkeys(("", *FOUNDING_FAULTS), Row()),
    "membership": {
        "": Row(weight=2),
        "node joins": Row(members=2, faults=_join),
        "node leaves": Row(members=2, faults=partial(_membership_change, "leave", 1)),
        "node leaves in an outage": Row(members=3, faults=_leave_in_outage),
        "two nodes leave": Row(members=3, faults=partial(_membership_change, "leave", 2)),
        "node is wiped": Row(members=3, faults=partial(_membership_change, "wipe", 1)),
        "node moves": Row(members=3, faults=partial(_membership_change, "replace", 1)),
        "WAL is damaged": Row(members=3, faults=partial(_membership_change, "rot", 1)),
        "WAL is truncated": Row(members=3, faults=partial(_membership_change, "cut-tail", 1)),
        "row is damaged": Row(members=3, faults=_damage_row),
        "row is damaged in an outage": Row(members=3, faults=_damage_row_in_outage),
        "check is faulty": Row(members=3, faults=partial(_until_healing, "faulty-check")),
    },
    "peers runbook": dict.fromkeys(PEERS_RUNBOOKS, Row(members=VOTERS_MIN)),
    # Random faults may prevent the effect of the others, so some runs have none.
    "noise": {"noisy": Row(weight=3), "calm": Row()},
    "kind": {name: Row(members=1 if Trait.LOCAL in KINDS[name].traits else 3) for name in parse_kinds("all")},
    "lasting": dict.fromkeys(LASTING_FAULTS, Row()),
    "scenario": {
        name: Row(members=1 if name in LOCAL_SCENARIOS else 2, faults=partial(_scenario, name))
        for name in SCENARIOS
    },
    "event": {
        name: Row(
            weight=event.weight,
            members=event.members,
            workloads=event.workloads,
            faults=partial(_event, name),
        )
        for name, event in EVENTS.items()
    },
    "failpoint": {
        kind: Row(
            weight=3 if kind in _BACKEND_ERRORS else 1,
            members=3 if needs_snapshot(kind) else 1,
            faults=partial(_failpoint, kind),
        )
        for kind in FAILPOINT_FAULTS
    },
    # A run gets each of these rows independently, in this order. Here the weight is a probability.
    "extra": {
        "workload faults": Row(faults=_workload_faults),
        "client outages": Row(workloads=("client-bridges",), faults=_client_outages),
        "crashes": Row(weight=0, faults=_crashes),  # for real processes, which have no faults at events
        "reject-own-work": Row(weight=0.5, faults=partial(_until_healing, "reject-own-work")),
        "database-full": Row(weight=0.3, is_late=True, faults=partial(_limit, "database-full")),
        "overload": Row(weight=0.15, is_late=True, faults=partial(_limit, "overload")),
        "expire-tokens": Row(weight=0.75, is_late=True, faults=partial(_auth_limit, "expire-tokens")),
        "revoke-permission": Row(weight=0.5, is_late=True, faults=partial(_auth_limit, "revoke-permission")),
    },
    "knob": dict.fromkeys(KNOBS, Row()),
}
