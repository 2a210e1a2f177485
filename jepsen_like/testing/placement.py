"""Generate the fault schedules of a simulated test from what its programs did in a run without faults.

Uniformly random faults mostly hit idle hosts and unused links. This generator starts each fault at one of the
programs' own operations instead. It classifies the operations of the baseline (the run without faults) by
role, such as "a send in the middle of a broadcast" or "a reply that follows a write", and pairs each role
with the kinds of fault that suit it. Three more rules raise the yield:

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
- A *trigger* makes it start at an operation instead of at a time: at the ``count``-th ``event`` on ``host``,
  counted from the time ``at``.
- An *armed* fault waits for ``amount`` more operations by itself, and takes effect only then.
- ``CALL_FAULTS`` are the kinds that make one file call fail.

A *scenario* is a group of kinds and roles that aim at one class of bugs. *Members* are the servers of a
Tercet cluster in the test, as opposed to the hosts of the test's own programs.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, Fault, Schedule, Trait, generate_fault, split_dns
from tercet.sim.faults.kind import CALL_FAULTS, DNS
from tercet.sim.testbed.nemesis import HostIo

from .plan import in_order
from .runs import SimulationResult

__all__ = ["DrawnRandom", "FaultPlacer", "weighted_kinds"]


class _Option(NamedTuple):
    """A kind of fault, and the role (see ``_classify``) of the operations at which it starts."""

    kind: str
    role: str
    weight: int  # relative to the other options of its scenario


#: The fault scenarios by name.
_SCENARIOS: Final = {
    "late messages": (
        _Option("slow-sender", "broadcast", weight=6),
        _Option("slow-sender", "send", weight=1),
        _Option("slow-link", "send", weight=2),
        _Option("delay-message", "send", weight=2),
        _Option("loss-all", "send", weight=1),
    ),
    "lost messages": (
        _Option("drop-message", "send", weight=3),
        _Option("delay-message", "send", weight=3),
        _Option("duplicate-message", "datagram", weight=3),
        _Option("slow-sender", "broadcast", weight=2),
        _Option("crash-at-network", "send", weight=1),
    ),
    "unreachable hosts": (
        _Option("cut-link", "send", weight=3),
        _Option("one-way", "send", weight=1),
        _Option("isolate", "send", weight=1),
        _Option("partition", "send", weight=2),
        _Option("pause", "send", weight=1),
    ),
    "stale actors": (
        _Option("pause", "wait", weight=3),
        _Option("pause", "receive", weight=1),
        _Option("delay-message", "send", weight=2),
    ),
    "crashes": (
        _Option("power-cut", "send", weight=2),
        _Option("kill", "send", weight=2),
        _Option("kill", "receive", weight=1),
        _Option("power-cut-all", "send", weight=1),
    ),
    "one process": (
        _Option("kill-process", "write", weight=3),
        _Option("kill-process", "sync", weight=1),
        _Option("kill-process", "send", weight=2),
    ),
    "shutdowns": (
        _Option("terminate", "receive", weight=2),
        _Option("terminate", "send", weight=1),
        _Option("terminate", "write", weight=1),
    ),
    "failed calls": (
        _Option("no-space", "write", weight=2),
        _Option("short-write", "write", weight=2),
        _Option("io-error", "write", weight=1),
        _Option("io-error", "sync", weight=3),
    ),
    "lost writes": (
        _Option("power-cut", "reply", weight=4),
        _Option("power-cut-all", "reply", weight=3),
        _Option("power-cut", "write", weight=2),
        _Option("power-cut", "sync", weight=1),
        _Option("kill", "write", weight=1),
        _Option("kill", "sync", weight=1),
        _Option("crash-at-disk", "write", weight=1),
    ),
}
_DISK_KINDS: Final = ("crash-at-disk", "crash-in-sync", "torn-write", "slow-disk")
_NETWORK_FAMILIES: Final = ("partition", "delay", "loss", "clog", "tcp-split", "reset", "link", "message")
#: These only delay, so they may also affect the messages of the test's own host.
_DELAYS: Final = ("slow-sender", "slow-link", "delay-message")
_SCHEDULE_SIZES: Final = (1, 2, 3, 4, 6, 8)
#: Ranges for durations and delays: below, around and above the timeouts of most programs.
_SHORT_MS: Final = (4, 256)
_MEDIUM_MS: Final = (256, 4096)
_LONG_MS: Final = (4096, 16384)
_MARGIN: Final = 1.5  # faults make a test run longer than its baseline
_WINDOW_MS_MIN: Final = 20
_BROADCAST_MS: Final = 10  # the largest gap between two sends of a broadcast
_REPLIES_PER_WRITE: Final = 2  # the sends after a write that count as replies
_COUNT_MAX: Final = 8  # a trigger with a start time waits for at most this many operations
#: The weights of fault families other than 1. Most consistency bugs need a crash, a pause or a partition.
_WEIGHTS: Final = {"crash": 6, "partition": 2, "pause": 3, "step": 8}
_ARMED_COUNT_MAX: Final = 64  # of the operations that an armed fault awaits in a test without members
#: A fault that follows another one starts at one of this many operations after it.
_FOLLOWING_OPERATIONS: Final = 4
_LAG_MS_MAX: Final = 32  # between an operation and a fault that starts shortly after it

# The probabilities of the generator's choices.
_P_ADD_DNS: Final = 0.15  # a schedule of other faults also gets a DNS fault
_P_DNS_WITH_OTHER_FAULT: Final = 0.5  # that fault starts together with one of the others
_P_DNS_AT_START: Final = 0.3  # a DNS fault without targets starts with the test
_P_FOLLOW: Final = 0.5  # a fault starts near the previous one
_P_DURING_PREVIOUS: Final = 0.3  # such a fault starts while the previous one lasts
_P_NUMBERED: Final = 0.75  # a trigger counts operations from the start of the test
_P_CRASH_AT_LAST: Final = 0.2  # a crash starts at the host's last operation
_P_LAG: Final = 0.25  # a fault starts shortly after its operation
_P_UNTRIGGERED: Final = 0.25  # such a fault has only a start time
_P_BEFORE_CALL: Final = 0.5  # a fault starts before its file call takes effect
_P_ONLY_BROADCAST: Final = 0.7  # a fault in a broadcast ends with the broadcast
#: Each schedule takes one of these as the probability that a fault starts at a uniformly random time. It is
#: high with members, because the campaigns' kinds of fault, such as crashes at failpoints, suit them.
_P_UNIFORM_WITH_MEMBERS: Final = (0.5, 1.0, 1.0)
_P_UNIFORM_WITHOUT_MEMBERS: Final = (0.0, 0.0, 0.0, 0.2, 0.6)

_DIGIT_BASE: Final = 32  # ``DrawnRandom`` draws a large integer as digits in this base
_SINGLE_DRAW_MAX: Final = _DIGIT_BASE**2 // 2  # it draws from a range of up to this size in one step
_FLOAT_STEPS: Final = 20  # the number of values that ``DrawnRandom.random`` can return
_LOGARITHMIC_STEPS: Final = 32  # the number of values that ``_logarithmic`` can return


class DrawnRandom(random.Random):
    """A ``Random`` whose choices are small integers from Hypothesis.

    ``st.randoms`` draws floats, which are far from uniform and take many more runs to shrink. In a large
    range, Hypothesis prefers small integers. That suits counts, but would start most faults early, so times
    are drawn in digits.
    """

    def __init__(self, draw_integer: Callable[[int, int], int]) -> None:
        self._draw_integer = draw_integer

    def _randbelow(self, n: int) -> int:
        """Return an integer from 0 to ``n - 1``. ``Random`` builds ``choice`` and ``randint`` on this."""
        if n <= _SINGLE_DRAW_MAX:
            return self._draw_integer(0, n - 1)
        # Hypothesis is far from uniform in a large range, so make two draws from smaller ones. Split the
        # range into equal parts, and draw first a part and then a position in it. The size of a part is
        # rounded up, so the sum may exceed the range and is clamped.
        digit_value = n // _DIGIT_BASE + 1
        leading_digit = self._randbelow(_DIGIT_BASE)
        remainder = self._randbelow(digit_value)
        return min(n - 1, leading_digit * digit_value + remainder)

    def random(self) -> float:
        return self._randbelow(_FLOAT_STEPS) / _FLOAT_STEPS


def weighted_kinds(names: Sequence[str]) -> list[str]:
    """Return the kinds, each repeated as often as it should be picked."""
    weighted = []
    for name in names:
        weight = _WEIGHTS.get(KINDS[name].family, 1)
        weighted += [name] * weight
    return weighted


class _Operation(NamedTuple):
    """An operation of the baseline, with the numbers (from 1) by which a trigger finds it again."""

    io: HostIo
    number_on_host: int  # among the host's operations with the same event
    number_on_link: int  # among those that also have the same peer
    wait_ms: int = 0  # in the role "wait", the time until the host sends again


class _Choice(NamedTuple):
    """An ``_Option`` that applies to the test, with the operations at which its fault can start."""

    kind: str
    role: str
    operations_by_host: list[list[_Operation]]


class _PlacedFault(NamedTuple):
    """A fault, and the time in seconds at which it would start in the baseline."""

    fault: Fault
    at: float


def _classify(activity: Sequence[HostIo]) -> Iterator[tuple[str, _Operation]]:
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
    """Remembers the latest operations of each host, on which the roles in ``_classify`` depend.

    Args:
        writers: The hosts that write files.
    """

    def __init__(self, writers: set[str]) -> None:
        self._writers = writers
        #: By host, its latest send.
        self._last_send: dict[str, HostIo] = {}
        #: By host, its latest receive, if it has not sent anything since.
        self._last_receive: dict[str, _Operation] = {}
        #: By host, how many of its next sends count as replies.
        self._replies_left: Counter[str] = Counter()

    def add_receive(self, receive: _Operation) -> None:
        host = receive.io.host
        self._last_receive[host] = receive
        if host in self._writers:
            # Do not lower the count that an earlier write has set.
            self._replies_left[host] = max(self._replies_left[host], 1)

    def add_write(self, write: _Operation) -> None:
        self._replies_left[write.io.host] = _REPLIES_PER_WRITE

    def add_send(self, send: _Operation) -> list[tuple[str, _Operation]]:
        """Record a send, and return each operation that gets a role from it, as a pair (role, operation).

        The send itself may get the roles "datagram", "broadcast" and "reply". The host's previous receive may
        get the role "wait".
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
    return previous_send.peer != send.peer and send.at - previous_send.at < _BROADCAST_MS / 1000


def _index_operations(baseline: SimulationResult) -> dict[str, dict[str, list[_Operation]]]:
    """Return the baseline's operations at which faults can start, by role and then by host.

    No fault starts once the test has called ``wait_until_healed``, so later operations are left out.
    """
    activity = [io for io in baseline.activity if io.at <= baseline.active_seconds]
    by_role: dict[str, dict[str, list[_Operation]]] = {}
    for role, operation in _classify(activity):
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
    """

    def __init__(
        self, baseline: SimulationResult, kinds: Sequence[str], members: int, *, loses_writes: bool = False
    ) -> None:
        self._has_members = members > 0
        #: The possible targets of faults.
        self._hosts = baseline.hosts
        #: The hosts that run several programs concurrently.
        self._shared_hosts = baseline.shared_hosts
        #: The operations at which faults can start, by role and then by host.
        self._operations = _index_operations(baseline)
        #: The hosts that write files.
        self._writers = tuple(host for host in self._hosts if host in self._operations.get("write", ()))
        #: A fault at a uniformly random time starts within this time from the start of the test.
        self._window_ms = max(int(baseline.active_seconds * _MARGIN * 1000), _WINDOW_MS_MIN)

        # DNS faults matter most together with faults that make programs reconnect, so they are added to
        # finished schedules.
        other_kinds, dns_kinds = split_dns(kinds)
        uses_network = self._has_members or "send" in self._operations
        #: The kinds that ``with_dns_fault`` may add.
        self._dns_kinds = dns_kinds if self._hosts and uses_network else []
        useful_kinds = self._useful_kinds(other_kinds)
        #: The kinds that may start at a uniformly random time, each repeated according to its weight.
        self._uniform_kinds = weighted_kinds([kind for kind in useful_kinds if self._has_hosts_for(kind)])

        choices = {name: self._choices_for(options, useful_kinds) for name, options in _SCENARIOS.items()}
        #: The scenario that every schedule includes. Empty if there is none.
        self._required_scenario = choices["lost writes"] if loses_writes else []
        #: The scenarios that apply to the test, each repeated according to its weight.
        self._scenarios: list[list[_Choice]] = []
        for name, scenario in choices.items():
            if scenario:
                self._scenarios += [scenario] * self._scenario_weight(name)

    def _useful_kinds(self, kinds: Sequence[str]) -> list[str]:
        """Return the kinds of fault that can affect the test. If none can, return all of them."""
        useless: set[str] = set()
        # This kind kills one program of a host and spares the others, so it needs a host with several.
        if not self._shared_hosts:
            useless.add("kill-process")
        if not self._writers:
            useless.update(_DISK_KINDS)
        # Only UDP can deliver a message twice.
        if "datagram" not in self._operations:
            useless.add("duplicate-message")
        # A random schedule combines faults, so it could fail an fsync and then cut the power, which hardly
        # any program survives. It therefore makes file calls fail only if the user has requested
        # "disk-errors" or "disk-full". The search still tests failed calls without that, one at a time and in
        # runs without other faults.
        has_requested_disk_errors = "disk-errors" in kinds or "disk-full" in kinds
        if not self._writers or not has_requested_disk_errors:
            useless.update(CALL_FAULTS)
        has_network = self._has_members or len(self._hosts) > 1 or "send" in self._operations
        if not has_network:
            useless.update(kind for kind in kinds if KINDS[kind].family in _NETWORK_FAMILIES)
        useful = [kind for kind in kinds if kind not in useless]
        return useful or list(kinds)

    def _has_hosts_for(self, kind: str) -> bool:
        """Return whether the test has enough hosts for the targets of this kind of fault."""
        hosts_needed = 2 if KINDS[kind].targets == "pair" else 1
        return len(self._hosts) >= hosts_needed

    def _scenario_weight(self, name: str) -> int:
        """Favor power cuts in a system with files, and late messages in one with broadcasts."""
        if name == "lost writes":
            return 2
        if name == "late messages" and "broadcast" in self._operations:
            return 2
        return 1

    def _choices_for(self, options: Sequence[_Option], allowed_kinds: Sequence[str]) -> list[_Choice]:
        """Return the options of a scenario that apply to the test, each repeated according to its weight.

        The repetition lets a uniform ``rng.choice`` respect the weights. An option applies if its kind is
        allowed and the baseline has an operation at which it can start.
        """
        choices = []
        for option in options:
            if option.kind not in allowed_kinds:
                continue
            operations_by_host = self._operations_for(option)
            if operations_by_host:
                choices += [_Choice(option.kind, option.role, operations_by_host)] * option.weight
        return choices

    def _operations_for(self, option: _Option) -> list[list[_Operation]]:
        """Return the operations at which the option's fault can start: a list for each host that has any.

        For the role "broadcast", hosts that rarely broadcast are left out.
        """
        by_host = []
        for operations in self._operations.get(option.role, {}).values():
            eligible = [operation for operation in operations if self._can_start(option.kind, operation.io)]
            if eligible:
                by_host.append(eligible)
        if option.role != "broadcast":
            return by_host
        # A server that responds to two clients in a row only seems to broadcast, and does so rarely. So keep
        # only the hosts that broadcast more than half as often as the busiest one.
        highest_count = max(map(len, by_host), default=0)
        return [operations for operations in by_host if len(operations) > highest_count // 2]

    def _can_start(self, kind: str, io: HostIo) -> bool:
        """Return whether this kind of fault can start at an operation."""
        # ``io.faults`` lists the ways in which this call can fail.
        if kind in CALL_FAULTS:
            return kind in io.faults and io.host in self._hosts
        # The test's own host is not in ``_hosts``, so no fault may break it. But its messages may be late.
        if kind in _DELAYS:
            return True
        if kind == "kill-process":
            # This kind kills one program and spares the others, so the host must run several.
            return io.host in self._shared_hosts
        if KINDS[kind].targets == "pair":
            return io.host in self._hosts and io.peer in self._hosts
        return io.host in self._hosts

    def schedule(self, rng: random.Random) -> Schedule:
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
                faults.append(self._uniform_fault(rng))
                continue
            # Often start near the previous placed fault, because many bugs need faults that overlap.
            predecessor = None
            if last_placed is not None and rng.random() < _P_FOLLOW:
                predecessor = last_placed
            scenario = rng.choice(scenarios)
            choice = rng.choice(scenario)
            last_placed = self._place_fault(rng, choice, predecessor)
            faults.append(last_placed.fault)
        return in_order(faults)

    def _pick_scenarios(self, rng: random.Random) -> list[list[_Choice]]:
        """Return one or two scenarios for a schedule, or none if none applies to the test."""
        if not self._scenarios:
            return []
        count = rng.randint(1, 2)
        scenarios = [rng.choice(self._scenarios) for _ in range(count)]
        if self._required_scenario:
            # Only a test of power cuts has a required scenario, "lost writes". It replaces one of the picks.
            scenarios[0] = self._required_scenario
        return scenarios

    def with_dns_fault(self, schedule: Schedule, seed: int) -> Schedule:
        """Return the schedule, sometimes with a DNS fault added. Only the arguments determine the result."""
        # Derive a generator from both arguments. Hypothesis often repeats a seed or a schedule, so either one
        # alone would give many runs the same DNS fault.
        rng = stream(seed, "dns", repr(schedule))
        if not self._dns_kinds or rng.random() >= _P_ADD_DNS:
            return schedule
        fault = self._dns_fault(rng, rng.choice(self._dns_kinds))
        if schedule and rng.random() < _P_DNS_WITH_OTHER_FAULT:
            # Programs look up names when they reconnect after a fault. So start the DNS fault together with
            # another one: copy that fault's time and trigger, and replace what it does. ``is_before`` would
            # start it just before a file call takes effect, which matters only for the original fault.
            other_fault = rng.choice(schedule)
            fault = replace(
                other_fault,
                kind=fault.kind,
                duration=fault.duration,
                targets=fault.targets,
                amount=fault.amount,
                is_before=False,
            )
        return in_order([*schedule, fault])

    def _dns_fault(self, rng: random.Random, kind: str) -> Fault:
        """Return a DNS fault that starts at a random time, or with the test."""
        # With cluster members, the target may be whichever is the leader. ``open_ended`` lets the fault start
        # within the window but end after it.
        fault = generate_fault(
            rng, kind, self._hosts, self._window_ms, leader=self._has_members, open_ended=True
        )
        # Many programs look up names only when they start. So sometimes move a fault that affects all hosts,
        # which is one without targets, to the start of the test.
        if not fault.targets and rng.random() < _P_DNS_AT_START:
            return replace(fault, at=0)
        return fault

    def _uniform_fault(self, rng: random.Random) -> Fault:
        """Return a fault of a random kind that starts at a random time, regardless of any operation."""
        kind = rng.choice(self._uniform_kinds)
        if KINDS[kind].family == DNS:
            return self._dns_fault(rng, kind)
        # Aim at the hosts on which this kind can have an effect, if there are any.
        if kind in _DISK_KINDS and self._writers:
            hosts = self._writers
        elif kind == "kill-process" and self._shared_hosts:
            hosts = self._shared_hosts
        else:
            hosts = self._hosts
        # With members, the target may be whichever is the leader. ``open_ended`` lets the fault start within
        # the window but end after it.
        fault = generate_fault(rng, kind, hosts, self._window_ms, leader=self._has_members, open_ended=True)
        if Trait.ARMED in KINDS[kind].traits and not self._has_members:
            # An armed fault takes effect only after ``amount`` operations. The generated amount suits a
            # cluster member, but a test's program makes far fewer operations and might never reach it. So
            # lower it.
            count_max = _logarithmic(rng, low=1, high=_ARMED_COUNT_MAX)
            return replace(fault, amount=min(fault.amount, count_max))
        return fault

    def _place_fault(
        self, rng: random.Random, choice: _Choice, previous: _PlacedFault | None
    ) -> _PlacedFault:
        """Return a fault that starts at one of the choice's operations.

        Args:
            choice: The kind of fault, and the operations of the baseline at which it can start.
            previous: If not None, the new fault starts during or soon after this one.
        """
        operations = rng.choice(choice.operations_by_host)
        # Mostly identify the operation by its number, as in "the third send", and otherwise by its time. The
        # number is a position in the protocol, which other seeds and faults rarely change.
        is_numbered = rng.random() < _P_NUMBERED
        operation = _pick_operation(rng, choice.kind, operations, previous)
        at = operation.io.at
        if previous is not None and rng.random() < _P_DURING_PREVIOUS:
            # The operations of a failover or recovery are not in the baseline, so they have no numbers. Aim
            # at them by time instead: ``operation`` then gives only the host and the event to wait for.
            is_numbered = False
            at = _time_during(rng, previous)
        fault = self._fault_without_trigger(rng, choice, operation.io, at)

        if Trait.ARMED in KINDS[choice.kind].traits:
            # This kind needs no trigger, because it waits for ``amount`` operations by itself.
            return _PlacedFault(replace(fault, amount=rng.randint(1, _COUNT_MAX)), at)
        if choice.kind in CALL_FAULTS:
            # This kind makes one file call fail, so it must start just before that call, whatever ``at`` is.
            return _PlacedFault(_just_before(fault, operation), operation.io.at)
        return _PlacedFault(_with_trigger(rng, fault, operation, is_numbered=is_numbered), at)

    def _fault_without_trigger(self, rng: random.Random, choice: _Choice, io: HostIo, at: float) -> Fault:
        """Return a fault of random length that affects the host of ``io``, and starts at ``at`` seconds."""
        targets = self._targets(rng, choice.kind, io)
        fault = Fault(at=int(at * 1000), kind=choice.kind, targets=targets)
        # A fault that starts in the middle of a broadcast may be made to end with that broadcast.
        fault = _with_length(rng, fault, self._longest_range_ms(), is_broadcast=choice.role == "broadcast")
        if choice.kind == "kill-process":
            # The amount of this kind selects a process of the host, and 0 is the one that makes the call.
            return replace(fault, amount=0)
        return fault

    def _longest_range_ms(self) -> tuple[int, int]:
        """Return the range of the longest durations and delays for this test."""
        # In a test with a Tercet cluster, use the shorter range, which matches the faults of Tercet's own
        # randomized tests (the campaigns).
        if self._has_members:
            return _MEDIUM_MS
        low, high = _LONG_MS
        if self._window_ms > 2 * high:
            return low, 2 * high  # a long test may have long timeouts
        return low, high

    def _targets(self, rng: random.Random, kind: str, io: HostIo) -> tuple[str, ...]:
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
    if KINDS[kind].family == "crash" and rng.random() < _P_CRASH_AT_LAST:
        return operations[-1]  # no later operation repairs the damage of this crash
    return rng.choice(operations)


def _time_during(rng: random.Random, placed: _PlacedFault) -> float:
    """Return the time in seconds at which 25%, 50%, 75% or 100% of a fault has passed."""
    length_ms = placed.fault.duration or placed.fault.amount  # a delayed message has only an amount
    quarters = rng.randint(1, 4)
    elapsed_ms = length_ms * quarters / 4
    return placed.at + elapsed_ms / 1000


def _with_trigger(rng: random.Random, fault: Fault, operation: _Operation, *, is_numbered: bool) -> Fault:
    """Return the fault changed to start at an operation, or shortly after it.

    The result usually has a trigger, which waits for the operation. Sometimes it has only a start time.

    Args:
        is_numbered: Identify the operation by its number since the start of the test. Otherwise the fault
            starts at one of the first few similar operations after ``fault.at``.
    """
    kind = KINDS[fault.kind]
    # The lag is the time from the operation to the fault. If the host waits after a receive before it acts,
    # start 50% or 75% into that wait. For any other operation, ``wait_ms`` is 0.
    quarters = rng.randint(2, 3)
    lag_ms = operation.wait_ms * quarters // 4
    # A fault that acts on a message as it is sent would miss that message if it had a lag.
    if lag_ms == 0 and Trait.ON_SEND not in kind.traits and rng.random() < _P_LAG:
        lag_ms = _logarithmic(rng, low=1, high=_LAG_MS_MAX)  # start between two operations
        if rng.random() < _P_UNTRIGGERED:
            # ``wait_until_healed`` discards the triggers that have not fired, but lets a fault with only a
            # start time happen. So leave some faults without a trigger.
            return replace(fault, at=fault.at + lag_ms)

    fault = _with_awaited_operation(rng, fault, operation, is_numbered=is_numbered)
    # Only a write or sync has a call site, and only there can a fault start before the call takes effect.
    is_file_call = operation.io.site is not None
    is_before = is_file_call and lag_ms == 0 and rng.random() < _P_BEFORE_CALL
    return replace(fault, lag=lag_ms, is_before=is_before)


def _with_awaited_operation(
    rng: random.Random, fault: Fault, operation: _Operation, *, is_numbered: bool
) -> Fault:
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
        count = _logarithmic(rng, low=1, high=_COUNT_MAX)
    return replace(fault, at=count_from_ms, event=io.event, host=io.host, peer=peer, count=count)


def _just_before(fault: Fault, operation: _Operation) -> Fault:
    """Return the fault with a trigger that starts it just before a file call, so that it can fail it."""
    io = operation.io
    # With a trigger, ``at`` is the time from which the host's operations are counted.
    return replace(fault, at=0, event=io.event, host=io.host, count=operation.number_on_host, is_before=True)


def _with_length(rng: random.Random, fault: Fault, long_ms: tuple[int, int], *, is_broadcast: bool) -> Fault:
    """Return the fault with a random duration and amount.

    Args:
        long_ms: The lowest and the highest value of the longest class of durations.
        is_broadcast: The fault starts in the middle of a series of sends to several hosts.
    """
    kind = KINDS[fault.kind]
    low_ms, high_ms = rng.choice(_length_ranges_ms(fault.kind, long_ms))
    length_ms = _logarithmic(rng, low_ms, high_ms)

    # An instantaneous kind, such as the loss of one message, has a maximum duration of 0.
    _, duration_max = kind.durations
    duration = length_ms if duration_max > 0 else 0
    if is_broadcast and rng.random() < _P_ONLY_BROADCAST:
        # End the fault with the broadcast. If the fault delays messages, the sender's later ones are then not
        # delayed, and may overtake the rest of the broadcast.
        duration = _BROADCAST_MS

    # If the amount is a delay, it is the length that was just drawn. The amount of "terminate" is in ms too,
    # but it is a grace period: a few ms would amount to a kill, and fail correct shutdown code.
    is_delay = kind.unit == "ms" and fault.kind != "terminate"
    amount = length_ms if is_delay else rng.randint(*kind.amounts)
    return replace(fault, duration=duration, amount=amount)


def _length_ranges_ms(kind_name: str, long_ms: tuple[int, int]) -> list[tuple[int, int]]:
    """Return the ranges from which to pick the length of a fault. One that appears twice is twice as likely.

    Args:
        long_ms: The range of the longest faults.
    """
    kind = KINDS[kind_name]
    if kind.family in ("crash", "process") and Trait.ARMED not in kind.traits:
        # The host is often down only briefly, so that the workload sees it again.
        return [_SHORT_MS, _SHORT_MS, _MEDIUM_MS, long_ms]
    if Trait.ON_SEND in kind.traits:  # it acts on a message as that is sent, for example by delaying it
        return [_SHORT_MS, _MEDIUM_MS, _MEDIUM_MS, long_ms]
    return [_MEDIUM_MS, long_ms]  # a short partition or pause would only be a delay


def _logarithmic(rng: random.Random, low: int, high: int) -> int:
    """Return an integer from ``low`` >= 1 to ``high`` whose logarithm is about uniform."""
    exponent = rng.randrange(_LOGARITHMIC_STEPS) / (_LOGARITHMIC_STEPS - 1)  # from 0 to 1
    factor: float = (high / low) ** exponent
    return round(low * factor)
