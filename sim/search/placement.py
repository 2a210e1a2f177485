"""Generate the fault schedules of a simulated test from what its programs did in a run without faults.

Uniformly random faults mostly hit idle hosts and unused links. This generator starts each fault at one of the
programs' own operations instead. It classifies the operations of the baseline by role, such as "a send in the
middle of a broadcast" or "a reply that follows a write", and pairs each role with the kinds of fault that
suit it. Three more rules raise the yield:

- It picks a host before one of its operations, so that heartbeats do not crowd out the rest.
- A fault often starts during or just after the previous one, because many bugs need faults that overlap.
- Each schedule uses only one or two fault scenarios (Groce et al., "Swarm testing", ISSTA 2012). Otherwise
  crashes would keep most runs from reaching the states in which a late message matters.

All choices come from a ``Random``, which is either seeded or backed by Hypothesis.

These terms describe a ``Fault``:

- Its *kind* is a name such as "kill". ``KINDS`` gives the family, the traits and the form of the targets of
  each kind. A "pair" of targets is the source and the destination of a link.
- Its *amount* is its strength in a unit that depends on the kind, such as the ms by which it delays a
  message.
- An *armed* fault waits for ``amount`` more operations by itself, and takes effect only then.

A *scenario* is a group of kinds and roles that aim at one class of bugs.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from ..engine.seeds import stream
from ..faults.catalog import (
    KINDS,
    Fault,
    Schedule,
    Trait,
    failpoint_of,
    generate_fault,
    kinds_aimed_as,
    split_dns,
)
from ..faults.kind import Subject
from ..testbed.nemesis import HostIo
from .plan import sorted_by_time
from .runs import SimulationResult


class _FaultRule(NamedTuple):
    """A kind of fault, and the role of the operations at which it starts. See ``_operations_with_roles``."""

    kind: str  # the rule applies to each kind that has this as its ``aimed_as``
    role: str
    weight: int  # relative to the other rules of its scenario


#: The fault scenarios by name.
_SCENARIOS: Final = {
    "late messages": (
        _FaultRule("slow-sender", "broadcast", weight=6),
        _FaultRule("slow-sender", "send", weight=1),
        _FaultRule("slow-link", "send", weight=2),
        _FaultRule("delay-message", "send", weight=2),
        _FaultRule("loss-all", "send", weight=1),
    ),
    "lost messages": (
        _FaultRule("drop-message", "send", weight=3),
        _FaultRule("delay-message", "send", weight=3),
        _FaultRule("duplicate-message", "datagram", weight=3),
        _FaultRule("slow-sender", "broadcast", weight=2),
        _FaultRule("crash-at-network", "send", weight=1),
    ),
    "unreachable hosts": (
        _FaultRule("cut-link", "send", weight=3),
        _FaultRule("one-way", "send", weight=1),
        _FaultRule("isolate", "send", weight=1),
        _FaultRule("partition", "send", weight=2),
        _FaultRule("pause", "send", weight=1),
    ),
    "stale actors": (
        _FaultRule("pause", "wait", weight=3),
        _FaultRule("pause", "receive", weight=1),
        _FaultRule("delay-message", "send", weight=2),
    ),
    "crashes": (
        _FaultRule("power-cut", "send", weight=2),
        _FaultRule("kill", "send", weight=2),
        _FaultRule("kill", "receive", weight=1),
        _FaultRule("power-cut-all", "send", weight=1),
    ),
    "one process": (
        _FaultRule("kill-process", "write", weight=3),
        _FaultRule("kill-process", "sync", weight=1),
        _FaultRule("kill-process", "send", weight=2),
    ),
    "shutdowns": (
        _FaultRule("terminate", "receive", weight=2),
        _FaultRule("terminate", "send", weight=1),
        _FaultRule("terminate", "write", weight=1),
    ),
    "failed calls": (
        _FaultRule("no-space", "write", weight=2),
        _FaultRule("short-write", "write", weight=2),
        _FaultRule("io-error", "write", weight=1),
        _FaultRule("io-error", "sync", weight=3),
    ),
    "lost writes": (
        _FaultRule("power-cut", "reply", weight=4),
        _FaultRule("power-cut-all", "reply", weight=3),
        _FaultRule("power-cut", "write", weight=2),
        _FaultRule("power-cut", "sync", weight=1),
        _FaultRule("kill", "write", weight=1),
        _FaultRule("kill", "sync", weight=1),
        _FaultRule("crash-at-disk", "write", weight=1),
    ),
}
_SCHEDULE_SIZES: Final = (1, 2, 3, 4, 6, 8)
#: Ranges for durations and delays: below, around and above the timeouts of most programs.
_SHORT_MS: Final = (4, 256)
_MEDIUM_MS: Final = (256, 4096)
_LONG_MS: Final = (4096, 16384)
_LONGEST_RANGE_RATIO: Final = 4  # of the upper to the lower bound, if the test sets its longest fault
_WINDOW_FACTOR: Final = 1.5  # faults make a test run longer than its baseline
_WINDOW_MS_MIN: Final = 20
_BROADCAST_GAP_MS: Final = 10  # the largest gap between two sends of a broadcast
_REPLIES_PER_WRITE: Final = 2  # the sends after a write that count as replies
_TRIGGER_COUNT_MAX: Final = 8  # a trigger with a start time waits for at most this many operations
_ARMED_COUNT_MAX: Final = 64  # of the operations that an armed fault awaits in a test without members
#: A fault that follows another one starts at one of this many operations after it.
_FOLLOWING_OPERATIONS: Final = 4
_LAG_MS_MAX: Final = 32  # between an operation and a fault that starts shortly after it

# The probabilities of the generator's choices.
_P_LONG_FAULT: Final = 0.25  # one of a schedule's pauses or partitions outlasts the programs' leases
_P_ADD_DNS: Final = 0.15  # a schedule of other faults also gets a DNS fault
_P_DNS_WITH_OTHER_FAULT: Final = 0.5  # that fault starts together with one of the others
_P_DNS_AT_START: Final = 0.3  # a DNS fault without targets starts with the test
_P_NEAR_PREVIOUS: Final = 0.5  # a fault starts near the previous one
_P_DURING_PREVIOUS: Final = 0.3  # such a fault starts while the previous one lasts
_P_NUMBERED: Final = 0.75  # a trigger counts operations from the start of the test
_P_CRASH_AT_LAST: Final = 0.2  # a crash starts at the host's last operation
_P_LAG: Final = 0.25  # a fault starts shortly after its operation
_P_UNTRIGGERED: Final = 0.25  # such a fault has only a start time
_P_BEFORE_CALL: Final = 0.5  # a fault starts before its file call takes effect
_P_END_WITH_BROADCAST: Final = 0.7  # a fault in a broadcast ends with the broadcast
#: Each schedule takes one of these as the probability that a fault starts at a uniformly random time. It is
#: high with members, because the campaigns' kinds of fault, such as crashes at failpoints, suit them.
_P_UNIFORM_WITH_MEMBERS: Final = (0.5, 1.0, 1.0)
_P_UNIFORM_WITHOUT_MEMBERS: Final = (0.0, 0.0, 0.0, 0.2, 0.6)

_RANGE_PARTS: Final = 32  # ``DrawnRandom`` splits a large range into this many parts
_SINGLE_DRAW_MAX: Final = _RANGE_PARTS**2 // 2  # it draws from a range of up to this size in one step
_FLOAT_STEPS: Final = 20  # the number of values that ``DrawnRandom.random`` can return
_LOGARITHMIC_STEPS: Final = 32  # the number of values that ``_log_uniform`` can return


class DrawnRandom(random.Random):
    """A ``Random`` whose choices are small integers from Hypothesis.

    ``st.randoms`` draws floats, which are far from uniform and take many more runs to shrink. In a large
    range, Hypothesis prefers small integers. That suits counts, but would start most faults early, so times
    are drawn in several steps.
    """

    def __init__(self, draw_integer: Callable[[int, int], int]) -> None:
        self._draw_integer = draw_integer

    def _randbelow(self, n: int) -> int:
        """Return an integer from 0 to ``n - 1``. ``Random`` builds ``choice`` and ``randint`` on this."""
        if n <= _SINGLE_DRAW_MAX:
            return self._draw_integer(0, n - 1)
        # Hypothesis is far from uniform in a large range, so make two draws from smaller ones. Split the
        # range into equal parts, and draw first a part and then an offset in it.
        part_size = n // _RANGE_PARTS + 1
        part = self._randbelow(_RANGE_PARTS)
        offset = self._randbelow(part_size)
        # ``part_size`` is rounded up, so the sum may be too large.
        return min(part * part_size + offset, n - 1)

    def random(self) -> float:
        """Return one of a few evenly spaced values from 0 up to, but excluding, 1."""
        return self._randbelow(_FLOAT_STEPS) / _FLOAT_STEPS


def weighted_kinds(names: Sequence[str]) -> list[str]:
    """Return the kinds, each repeated as often as it should be picked."""
    weighted = []
    for name in names:
        weighted += [name] * KINDS[name].search_weight
    return weighted


class _Operation(NamedTuple):
    """An operation of the baseline, with the numbers (from 1) by which a trigger finds it again."""

    io: HostIo
    number_on_host: int  # among the host's operations with the same event
    number_on_link: int  # among those that also have the same peer
    wait_ms: int = 0  # in the role "wait", the time until the host sends again


class _ApplicableRule(NamedTuple):
    """A ``_FaultRule`` that applies to the test, with the operations at which its fault can start."""

    kind: str
    role: str
    operations_by_host: list[list[_Operation]]


class _PlacedFault(NamedTuple):
    """A fault, and the time in seconds at which it would start in the baseline."""

    fault: Fault
    at: float


def _operations_with_roles(activity: Sequence[HostIo]) -> Iterator[tuple[str, _Operation]]:
    """Yield a pair of a role and an operation for each role that each operation has.

    Every operation has the role of its event: "send", "receive", "write" or "sync". The other roles are:

    - "datagram": a send over UDP.
    - "broadcast": a send that closely follows a send to another host.
    - "reply": on a host that writes files, the first send after a receive, or the first two after a write.
    - "wait": a receive after which time passes before the host sends, so it may act on stale information.
    """
    roles = _RoleTracker(writers={io.host for io in activity if io.event == "write"})
    # These count the operations so far, by host and event, and by host, event and peer.
    host_counts: Counter[tuple[str, str]] = Counter()
    link_counts: Counter[tuple[str, str, str]] = Counter()
    for io in activity:
        host_counts[io.host, io.event] += 1
        link_counts[io.host, io.event, io.peer] += 1
        operation = _Operation(
            io,
            number_on_host=host_counts[io.host, io.event],
            number_on_link=link_counts[io.host, io.event, io.peer],
        )
        yield io.event, operation
        if io.event == "receive":
            roles.add_receive(operation)
        elif io.event == "write":
            roles.add_write(operation)
        elif io.event == "send":
            yield from roles.add_send(operation)


class _RoleTracker:
    """Remembers the latest operations of each host, on which the roles in ``_operations_with_roles`` depend.

    Args:
        writers: The hosts that write files.
    """

    def __init__(self, writers: set[str]) -> None:
        self._writing_hosts = writers
        #: By host, its latest send. A send to another host shortly afterward is part of a broadcast.
        self._last_send: dict[str, HostIo] = {}
        #: By host, its latest receive, until its next send shows how long it has waited in between.
        self._last_receive: dict[str, _Operation] = {}
        #: By host, how many of its next sends count as replies to its latest receive or file write.
        self._replies_left: Counter[str] = Counter()

    def add_receive(self, receive: _Operation) -> None:
        """Record a receive. On a host that writes files, the next send counts as a reply.

        The search aims power cuts at replies, which may acknowledge data that is not durable yet.
        """
        host = receive.io.host
        self._last_receive[host] = receive
        if host in self._writing_hosts:
            # After a write, more than one send counts as a reply. Keep that higher count.
            self._replies_left[host] = max(self._replies_left[host], 1)

    def add_write(self, write: _Operation) -> None:
        """Record a write. The host's next few sends count as replies."""
        self._replies_left[write.io.host] = _REPLIES_PER_WRITE

    def add_send(self, send: _Operation) -> list[tuple[str, _Operation]]:
        """Record a send, and return each operation that gets a role from it, as a pair (role, operation).

        A role marks an operation as a promising place for certain faults. The send may be a "datagram", part
        of a "broadcast" to several peers, or a "reply": one of the first sends of a host that writes files,
        after a receive or a write. The host's previous receive is a "wait" if this send follows it with a
        delay.
        """
        io = send.io
        roles = []
        # Only now is the wait since the last receive known, so that receive gets its role here.
        receive = self._last_receive.pop(io.host, None)
        if receive is not None:
            wait_ms = int((io.at - receive.io.at) * 1000)
            # A host that answers at once leaves no time in which a fault could start.
            if wait_ms > 1:
                roles.append(("wait", receive._replace(wait_ms=wait_ms)))
        if io.is_datagram:
            roles.append(("datagram", send))
        previous_send = self._last_send.get(io.host)
        if previous_send is not None and _continues_broadcast(previous_send, io):
            roles.append(("broadcast", send))
        self._last_send[io.host] = io
        if self._replies_left[io.host] > 0:
            self._replies_left[io.host] -= 1
            roles.append(("reply", send))
        return roles


def _continues_broadcast(previous_send: HostIo, send: HostIo) -> bool:
    """Return whether a send closely follows the host's previous one, and goes to another peer."""
    return previous_send.peer != send.peer and send.at - previous_send.at < _BROADCAST_GAP_MS / 1000


def _index_operations(baseline: SimulationResult) -> dict[str, dict[str, list[_Operation]]]:
    """Return the baseline's operations at which faults can start, by role and then by host.

    No fault starts once the test has called ``wait_until_healed``, so later operations are left out.
    """
    activity = [io for io in baseline.activity if io.at <= baseline.active_seconds]
    by_role: dict[str, dict[str, list[_Operation]]] = {}
    for role, operation in _operations_with_roles(activity):
        by_host = by_role.setdefault(role, {})
        by_host.setdefault(operation.io.host, []).append(operation)
    return by_role


class FaultPlacer:
    """Generates schedules for one test.

    Args:
        baseline: A run of the test without faults.
        kinds: The allowed kinds of fault.
        members: The number of cluster members.
        loses_writes: Whether each schedule includes the scenario "lost writes", if that applies to the test.
        longest_fault_seconds: No duration or delay exceeds this, and the longest ones reach it. With None,
            they depend on the test.
    """

    def __init__(
        self,
        baseline: SimulationResult,
        kinds: Sequence[str],
        members: int,
        *,
        loses_writes: bool = False,
        longest_fault_seconds: float | None = None,
    ) -> None:
        """Index the baseline's operations, and select the kinds and scenarios that apply to the test."""
        self._longest_fault_ms = None if longest_fault_seconds is None else int(longest_fault_seconds * 1000)
        self._exempt_hosts = baseline.exempt_hosts
        self._has_members = members > 0 or baseline.has_members
        #: The possible targets of faults.
        self._hosts = baseline.hosts
        #: Those of them that run the test's programs and servers.
        self._program_hosts = frozenset(baseline.hosts[members:])
        #: The hosts that run several programs concurrently.
        self._shared_hosts = baseline.shared_hosts
        #: The I/O operations of the baseline at which faults can start, by role and then by host. A role is a
        #: class of operations, such as "write" or "send".
        self._operations_by_role = _index_operations(baseline)
        #: The hosts that write files.
        self._writing_hosts = tuple(
            host for host in self._hosts if host in self._operations_by_role.get("write", ())
        )
        #: A fault at a uniformly random time starts within this time from the start of the test.
        self._window_ms = max(int(baseline.active_seconds * _WINDOW_FACTOR * 1000), _WINDOW_MS_MIN)

        # DNS faults matter most together with faults that make programs reconnect. So the scenarios and the
        # uniform faults below exclude them, and ``maybe_add_dns_fault`` adds one to a finished schedule.
        other_kinds, dns_kinds = split_dns(kinds)
        uses_network = self._has_members or "send" in self._operations_by_role
        #: The kinds that ``maybe_add_dns_fault`` may add.
        self._dns_kinds = dns_kinds if self._hosts and uses_network else []
        useful_kinds = self._useful_kinds(other_kinds)
        #: The kinds that may start at a uniformly random time, each repeated according to its weight.
        self._uniform_kinds = weighted_kinds(
            [kind for kind in useful_kinds if self._has_enough_hosts_for(kind)]
        )

        scenarios = {name: self._applicable_rules(rules, useful_kinds) for name, rules in _SCENARIOS.items()}
        #: The scenario that every schedule includes. Empty if there is none.
        self._required_scenario = scenarios["lost writes"] if loses_writes else []
        #: The scenarios that apply to the test, each repeated according to its weight.
        self._weighted_scenarios = self._repeat_by_weight(scenarios)

    def _useful_kinds(self, kinds: Sequence[str]) -> list[str]:
        """Return the kinds of fault that can affect the test. If none can, return all of them."""
        missing: set[Subject] = set()
        if not self._shared_hosts:
            missing.add("one program")
        if not self._writing_hosts:
            missing.update(("files", "file call"))
        if "datagram" not in self._operations_by_role:
            missing.add("datagram")
        # Combined at random, faults in file calls could fail an fsync before a power cut, which hardly any
        # program survives. So use them only if the user has requested disk errors. ``point_search`` tries
        # them in any case, but only one per run.
        if not any(KINDS[kind].for_programs for kind in kinds if not failpoint_of(kind)):
            missing.add("file call")
        has_network = self._has_members or len(self._hosts) > 1 or "send" in self._operations_by_role
        if not has_network:
            missing.update(("network", "message"))
        useful = [kind for kind in kinds if KINDS[kind].acts_on not in missing]
        return useful or list(kinds)

    def _has_enough_hosts_for(self, kind: str) -> bool:
        """Return whether the test has enough hosts for the targets of this kind of fault."""
        hosts_needed = 2 if KINDS[kind].targets == "pair" else 1
        return len(self._hosts) >= hosts_needed

    def _repeat_by_weight(self, scenarios: dict[str, list[_ApplicableRule]]) -> list[list[_ApplicableRule]]:
        """Return the scenarios that have any rules, each repeated as often as it should be picked."""
        weighted = []
        for name, rules in scenarios.items():
            if rules:
                weighted += [rules] * self._scenario_weight(name)
        return weighted

    def _scenario_weight(self, name: str) -> int:
        """Return how likely the fault scenario ``name`` is to be picked, relative to the other scenarios.

        Favor power cuts in a system with files, and late messages in one with broadcasts.
        """
        if name == "lost writes":  # mostly power cuts; it applies only to a test that writes files
            return 2
        if name == "late messages" and "broadcast" in self._operations_by_role:
            return 2
        return 1

    def _applicable_rules(
        self, rules: Sequence[_FaultRule], allowed_kinds: Sequence[str]
    ) -> list[_ApplicableRule]:
        """Return the rules of a scenario that apply to the test, each repeated according to its weight.

        The repetition lets a uniform ``rng.choice`` respect the weights. A rule applies if its kind is
        allowed and the baseline has an operation at which it can start.
        """
        applicable = []
        for rule in rules:
            for kind in kinds_aimed_as(rule.kind, allowed_kinds):
                operations_by_host = self._eligible_operations(rule._replace(kind=kind))
                if operations_by_host:
                    applicable += [_ApplicableRule(kind, rule.role, operations_by_host)] * rule.weight
        return applicable

    def _eligible_operations(self, rule: _FaultRule) -> list[list[_Operation]]:
        """Return the operations at which the rule's fault can start: a list for each host that has any.

        The rule's role names a class of operations, such as "reply" or "broadcast". The latter is meant for a
        host that sends to all its peers, such as a leader. A host that rarely broadcasts has probably just
        responded to two clients in a row, so it is left out.
        """
        by_host = []
        for operations in self._operations_by_role.get(rule.role, {}).values():
            eligible = [operation for operation in operations if self._can_start_at(rule.kind, operation.io)]
            if eligible:
                by_host.append(eligible)
        if rule.role == "broadcast":
            return _without_rare_broadcasters(by_host)
        return by_host

    def _can_start_at(self, kind: str, io: HostIo) -> bool:
        """Return whether this kind of fault can start at an operation."""
        # ``io.faults`` lists the ways in which this call can fail.
        if KINDS[kind].acts_on == "file call":
            return kind in io.faults and io.host in self._hosts
        # The test's own host is not in ``_hosts``, so no fault may break it. But its messages may be late.
        if Trait.ONLY_DELAYS in KINDS[kind].traits:
            return self._exempt_hosts.isdisjoint((io.host, io.peer))
        if KINDS[kind].acts_on == "one program":
            return io.host in self._shared_hosts
        if KINDS[kind].targets == "pair":
            return io.host in self._hosts and io.peer in self._hosts
        return io.host in self._hosts

    def generate_schedule(self, rng: random.Random) -> Schedule:
        """Return a schedule of up to 8 faults. It is empty only if no fault can apply.

        Each fault is either *uniform*, which means that it starts at a random time, or *placed* at an
        operation of the baseline as one of the schedule's scenarios prescribes.
        """
        if not self._uniform_kinds:
            return ()
        scenarios = self._pick_scenarios(rng)
        # The probability of a uniform fault is itself random, so that some schedules have no placed faults,
        # or no uniform ones.
        p_uniform = rng.choice(_P_UNIFORM_WITH_MEMBERS if self._has_members else _P_UNIFORM_WITHOUT_MEMBERS)
        size = rng.choice(_SCHEDULE_SIZES)
        faults: list[Fault] = []
        last_placed: _PlacedFault | None = None
        for _ in range(size):
            if not scenarios or rng.random() < p_uniform:
                faults.append(self._fault_at_random_time(rng))
                continue
            # Often start near the previous placed fault, because many bugs need faults that overlap.
            predecessor = None
            if last_placed is not None and rng.random() < _P_NEAR_PREVIOUS:
                predecessor = last_placed
            scenario = rng.choice(scenarios)
            rule = rng.choice(scenario)
            last_placed = self._place_fault(rng, rule, predecessor)
            faults.append(last_placed.fault)
        # The kinds for a campaign's clients choose among fixed names, such as c1, which may be exempt.
        allowed = [fault for fault in faults if self._exempt_hosts.isdisjoint(fault.targets)]
        return sorted_by_time(allowed)

    def _within_longest_fault(self, fault: Fault) -> Fault:
        """Return the fault with a duration and a delay that do not exceed the test's longest fault."""
        if self._longest_fault_ms is None:
            return fault
        fault = replace(fault, duration=min(fault.duration, self._longest_fault_ms))
        if KINDS[fault.kind].is_amount_a_delay:
            fault = replace(fault, amount=min(fault.amount, self._longest_fault_ms))
        return fault

    def _pick_scenarios(self, rng: random.Random) -> list[list[_ApplicableRule]]:
        """Return one or two scenarios for a schedule, or none if none applies to the test."""
        if not self._weighted_scenarios:
            return []
        count = rng.randint(1, 2)
        scenarios = [rng.choice(self._weighted_scenarios) for _ in range(count)]
        if self._required_scenario:
            # Only a test of power cuts has a required scenario, "lost writes". It replaces one of the picks.
            scenarios[0] = self._required_scenario
        return scenarios

    def maybe_lengthen_fault(self, schedule: Schedule, seed: int, long_ms: int) -> Schedule:
        """Return the schedule, sometimes with one pause or partition that lasts ``long_ms``.

        Only the arguments determine the result. A fault that targets only members keeps its length: the
        cluster replaces such a member within seconds, so no program would be without it for longer.
        """
        candidates = []
        for fault in schedule:
            if KINDS[fault.kind].can_outlast_lease and not self._program_hosts.isdisjoint(fault.targets):
                candidates.append(fault)
        rng = stream(seed, "long fault", repr(schedule))
        if not candidates or rng.random() >= _P_LONG_FAULT:
            return schedule
        chosen = rng.choice(candidates)
        others = [fault for fault in schedule if fault is not chosen]
        return sorted_by_time([*others, replace(chosen, duration=long_ms)])

    def maybe_add_dns_fault(self, schedule: Schedule, seed: int) -> Schedule:
        """Return the schedule, sometimes with a DNS fault added. Only the arguments determine the result."""
        # Derive a generator from both arguments. Hypothesis often repeats a seed or a schedule, so either one
        # alone would give many runs the same DNS fault.
        rng = stream(seed, "dns", repr(schedule))
        if not self._dns_kinds or rng.random() >= _P_ADD_DNS:
            return schedule
        fault = self._dns_fault(rng, rng.choice(self._dns_kinds))
        if schedule and rng.random() < _P_DNS_WITH_OTHER_FAULT:
            # Programs look up names when they reconnect after a fault, so make the two faults coincide.
            fault = _starting_together_with(fault, other=rng.choice(schedule))
        return sorted_by_time([*schedule, fault])

    def _dns_fault(self, rng: random.Random, kind: str) -> Fault:
        """Return a DNS fault that starts at a random time, or with the test."""
        fault = self._generate_in_window(rng, kind, self._hosts)
        # Many programs look up names only when they start. So sometimes move a fault that affects all hosts,
        # which is one without targets, to the start of the test.
        if not fault.targets and rng.random() < _P_DNS_AT_START:
            return replace(fault, at=0)
        return fault

    def _fault_at_random_time(self, rng: random.Random) -> Fault:
        """Return a fault of a random kind that starts at a random time, regardless of any operation."""
        kind = rng.choice(self._uniform_kinds)
        if KINDS[kind].acts_on == "dns":
            return self._dns_fault(rng, kind)
        fault = self._generate_in_window(rng, kind, self._hosts_affected_by(kind))
        if Trait.ARMED in KINDS[kind].traits and not self._has_members:
            # An armed fault takes effect only after ``amount`` operations. The generated amount suits a
            # cluster member. A test's program makes far fewer operations, and might never reach it.
            count_max = _log_uniform(rng, low=1, high=_ARMED_COUNT_MAX)
            return replace(fault, amount=min(fault.amount, count_max))
        return fault

    def _hosts_affected_by(self, kind: str) -> tuple[str, ...]:
        """Return the hosts on which this kind of fault can have an effect, or all hosts if there are none."""
        if KINDS[kind].acts_on == "files" and self._writing_hosts:
            return self._writing_hosts
        if KINDS[kind].acts_on == "one program" and self._shared_hosts:
            return self._shared_hosts
        return self._hosts

    def _generate_in_window(self, rng: random.Random, kind: str, hosts: tuple[str, ...]) -> Fault:
        """Return a random fault that starts within the first ``_window_ms`` of the test, and may end later.

        It targets some of ``hosts`` or, in a test with cluster members, possibly the leader.
        """
        fault = generate_fault(rng, kind, hosts, self._window_ms, leader=self._has_members, open_ended=True)
        return self._within_longest_fault(fault)

    def _place_fault(
        self, rng: random.Random, rule: _ApplicableRule, previous: _PlacedFault | None
    ) -> _PlacedFault:
        """Return a fault that starts at a random I/O operation of the baseline.

        Most faults get a trigger, which waits for that operation during the run and then starts the fault.

        Args:
            rule: The kind of fault, and the operations at which it can start.
            previous: If not None, the new fault starts during or soon after this one.
        """
        operations = rng.choice(rule.operations_by_host)
        # Mostly identify the operation by its number, as in "the third send", and otherwise by its time. The
        # number is a position in the protocol, which other seeds and faults rarely change.
        is_numbered = rng.random() < _P_NUMBERED
        operation = _pick_operation(rng, rule.kind, operations, previous)
        at = operation.io.at
        if previous is not None and rng.random() < _P_DURING_PREVIOUS:
            # The operations of a failover or recovery are not in the baseline, so they have no numbers. Aim
            # at them by time instead: ``operation`` then gives only the host and the event to wait for.
            is_numbered = False
            at = _random_time_during(rng, previous)
        fault = self._fault_without_trigger(rng, rule, operation.io, at)

        if Trait.ARMED in KINDS[rule.kind].traits:
            # This kind has a built-in trigger: it counts ``amount`` operations, and then takes effect.
            fault = replace(fault, amount=rng.randint(1, _TRIGGER_COUNT_MAX))
        elif KINDS[rule.kind].acts_on == "file call":
            # This kind makes one file call fail, so it must start just before that call, whatever ``at`` is.
            fault = _with_trigger_before_call(fault, operation)
            at = operation.io.at
        else:
            fault = _starting_at_operation(rng, fault, operation, is_numbered=is_numbered)
        return _PlacedFault(fault, at)

    def _fault_without_trigger(
        self, rng: random.Random, rule: _ApplicableRule, io: HostIo, at: float
    ) -> Fault:
        """Return a fault of the rule's kind, of random length, that affects the host of the operation ``io``.

        The fault starts at ``at`` seconds. The caller may add a trigger instead.
        """
        targets = self._choose_targets(rng, rule.kind, io)
        fault = Fault(at=int(at * 1000), kind=rule.kind, targets=targets)
        is_broadcast = rule.role == "broadcast"  # ``io`` is one of a series of sends to several hosts
        fault = _with_random_duration_and_amount(
            rng, fault, self._longest_range_ms(), is_broadcast=is_broadcast
        )
        fault = self._within_longest_fault(fault)
        if KINDS[rule.kind].acts_on == "one program":
            # For this kind, ``amount`` selects the process to kill. 0 selects the one that performs ``io``.
            return replace(fault, amount=0)
        return fault

    def _longest_range_ms(self) -> tuple[int, int]:
        """Return the bounds in ms from which this test's longest fault durations and delays are drawn."""
        if self._longest_fault_ms is not None:
            return max(self._longest_fault_ms // _LONGEST_RANGE_RATIO, 1), self._longest_fault_ms
        # A test with a Tercet cluster gets shorter faults, like those of Tercet's own randomized tests.
        if self._has_members:
            return _MEDIUM_MS
        low, high = _LONG_MS
        # A long test may have long timeouts, which a fault should outlast. So double the upper bound if such
        # a fault still fits into the test, whose expected length is ``_window_ms``.
        doubled_high = 2 * high
        if self._window_ms > doubled_high:
            return low, doubled_high
        return low, high

    def _choose_targets(self, rng: random.Random, kind: str, io: HostIo) -> tuple[str, ...]:
        """Return the targets of a fault that starts at the operation ``io``.

        They include the host of that operation, unless this kind of fault takes no targets.
        """
        match KINDS[kind].targets:
            case "pair":
                return io.host, io.peer
            # The operation's host and up to half of the others, such as one side of a partition.
            case "some":
                others = [host for host in self._hosts if host != io.host]
                count = rng.randint(0, len(others) // 2)
                targets = {io.host, *rng.sample(others, count)}
                return tuple(sorted(targets))
            case "one":
                return (io.host,)
            # The kind affects all hosts, so it names none.
            case _:
                return ()


def _without_rare_broadcasters(broadcasts_by_host: list[list[_Operation]]) -> list[list[_Operation]]:
    """Keep only the hosts that broadcast more than half as often as the busiest one.

    A server that responds to two clients in a row only seems to broadcast, and does so rarely.
    """
    highest_count = max(map(len, broadcasts_by_host), default=0)
    return [broadcasts for broadcasts in broadcasts_by_host if len(broadcasts) > highest_count // 2]


def _starting_together_with(fault: Fault, other: Fault) -> Fault:
    """Return a fault that does the same as ``fault``, but has the start time and the trigger of ``other``."""
    return replace(
        other,
        kind=fault.kind,
        duration=fault.duration,
        targets=fault.targets,
        amount=fault.amount,
        # ``other`` may start just before a file call in order to disrupt it. The new fault has no such need.
        is_before=False,
    )


def _pick_operation(
    rng: random.Random, kind: str, operations: list[_Operation], previous: _PlacedFault | None
) -> _Operation:
    """Return the operation at which a fault of this kind starts.

    Args:
        operations: The candidates of one host, in the order of time.
        previous: If not None, pick one of the first few operations after the start of this fault, or the last
            operation if there are too few.
    """
    if previous is not None:
        first_after = bisect_left(operations, previous.at, key=lambda operation: operation.io.at)
        index = first_after + rng.randrange(_FOLLOWING_OPERATIONS)
        return operations[min(index, len(operations) - 1)]
    crashes_host = KINDS[kind].symptom in ("kill", "power-cut") and KINDS[kind].acts_on != "one program"
    if crashes_host and rng.random() < _P_CRASH_AT_LAST:
        return operations[-1]  # no later operation repairs the damage of this crash
    return rng.choice(operations)


def _random_time_during(rng: random.Random, placed: _PlacedFault) -> float:
    """Return the time in seconds at which 25%, 50%, 75% or 100% of a fault has passed."""
    # A fault that delays a message has no ``duration``. Its ``amount`` is the delay.
    length_ms = placed.fault.duration or placed.fault.amount
    quarters = rng.randint(1, 4)
    elapsed_ms = length_ms * quarters / 4
    return placed.at + elapsed_ms / 1000


def _starting_at_operation(
    rng: random.Random, fault: Fault, operation: _Operation, *, is_numbered: bool
) -> Fault:
    """Return the fault changed to start at an operation, or shortly after it.

    The result usually has a trigger, which waits for the operation. Sometimes it has only a start time.

    Args:
        is_numbered: Identify the operation by its number since the start of the test. Otherwise the fault
            starts at one of the first few similar operations after ``fault.at``.
    """
    # The lag is the time from the operation to the fault. After a receive that the host does not answer at
    # once, the fault starts during that wait. For all other operations, this returns 0.
    lag_ms = _lag_within_wait_ms(rng, operation)
    # A fault that acts on a message as it is sent would miss that message if it had a lag.
    may_lag = Trait.ON_SEND not in KINDS[fault.kind].traits
    if lag_ms == 0 and may_lag and rng.random() < _P_LAG:
        lag_ms = _log_uniform(rng, low=1, high=_LAG_MS_MAX)  # start between two operations
        if rng.random() < _P_UNTRIGGERED:
            # Give some faults only a start time. Such a fault still happens after the test has called
            # ``wait_until_healed``, which discards all triggers that have not fired by then.
            return replace(fault, at=fault.at + lag_ms)

    fault = _with_trigger(rng, fault, operation, is_numbered=is_numbered)
    # Only a write or sync has a call site, and only there can a fault start before the call takes effect.
    is_file_call = operation.io.site is not None
    is_before = is_file_call and lag_ms == 0 and rng.random() < _P_BEFORE_CALL
    return replace(fault, lag=lag_ms, is_before=is_before)


def _lag_within_wait_ms(rng: random.Random, operation: _Operation) -> int:
    """Return 50% or 75% of the time between a receive and the host's next send. 0 outside the role "wait"."""
    quarters = rng.randint(2, 3)
    return operation.wait_ms * quarters // 4


def _with_trigger(rng: random.Random, fault: Fault, operation: _Operation, *, is_numbered: bool) -> Fault:
    """Return the fault with a trigger that waits for the operation, or for a similar one.

    If ``is_numbered``, the trigger counts from the start of the test up to this operation's number. If not,
    it waits for one of the first few operations of the same event and host after ``fault.at``.
    """
    io = operation.io
    # A fault on a link counts only the messages on that link. "" counts those of all peers.
    peer = io.peer if KINDS[fault.kind].targets == "pair" else ""
    if is_numbered:
        count_from_ms = 0
        count = operation.number_on_link if peer else operation.number_on_host
    else:
        count_from_ms = fault.at
        count = _log_uniform(rng, low=1, high=_TRIGGER_COUNT_MAX)
    return replace(fault, at=count_from_ms, event=io.event, host=io.host, peer=peer, count=count)


def _with_trigger_before_call(fault: Fault, operation: _Operation) -> Fault:
    """Return the fault with a trigger that starts it just before a file call, so that it can fail it."""
    io = operation.io
    # With a trigger, ``at`` is the time from which the host's operations are counted.
    return replace(fault, at=0, event=io.event, host=io.host, count=operation.number_on_host, is_before=True)


def _with_random_duration_and_amount(
    rng: random.Random, fault: Fault, long_ms: tuple[int, int], *, is_broadcast: bool
) -> Fault:
    """Return the fault with a random duration and amount.

    Args:
        long_ms: The range of a long duration. The fault may also get a short or a medium one.
        is_broadcast: The fault starts in the middle of a series of sends to several hosts.
    """
    kind = KINDS[fault.kind]
    low_ms, high_ms = rng.choice(_length_ranges_ms(fault.kind, long_ms))
    length_ms = _log_uniform(rng, low_ms, high_ms)

    # An instantaneous kind, such as the loss of one message, has a maximum duration of 0.
    _, duration_max = kind.durations
    duration = length_ms if duration_max > 0 else 0
    if is_broadcast and rng.random() < _P_END_WITH_BROADCAST:
        # End the fault with the broadcast. If the fault delays messages, the sender's later ones are then not
        # delayed, and may overtake the rest of the broadcast.
        duration = _BROADCAST_GAP_MS

    # A grace period keeps its own range: a few ms would act like a kill, and fail correct shutdown code.
    amount = length_ms if kind.is_amount_a_delay else rng.randint(*kind.amounts)
    return replace(fault, duration=duration, amount=amount)


def _length_ranges_ms(kind_name: str, long_ms: tuple[int, int]) -> list[tuple[int, int]]:
    """Return the ranges from which to pick the length of a fault. One that appears twice is twice as likely.

    Args:
        long_ms: The range of the longest faults.
    """
    kind = KINDS[kind_name]
    stops_programs = kind.symptom in ("kill", "power-cut") or Trait.GRACE_PERIOD in kind.traits
    if stops_programs and Trait.ARMED not in kind.traits:  # an armed fault needs time to reach its operation
        # The host is often down only briefly, so that the workload sees it again.
        return [_SHORT_MS, _SHORT_MS, _MEDIUM_MS, long_ms]
    if Trait.ON_SEND in kind.traits:  # it acts on a message as that is sent, for example by delaying it
        return [_SHORT_MS, _MEDIUM_MS, _MEDIUM_MS, long_ms]
    return [_MEDIUM_MS, long_ms]  # a short partition or pause would only be a delay


def _log_uniform(rng: random.Random, low: int, high: int) -> int:
    """Return an integer from ``low`` >= 1 to ``high`` whose logarithm is about uniform."""
    exponent = rng.randrange(_LOGARITHMIC_STEPS) / (_LOGARITHMIC_STEPS - 1)  # from 0 to 1
    factor: float = (high / low) ** exponent
    return round(low * factor)
