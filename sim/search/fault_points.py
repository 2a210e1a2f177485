"""List the fault points of a run, so that a search can inject a fault at each one.

Between two fault points, nothing that outlives the process changes. The points come from a run's recorded
operations, and a ``Fault`` finds each one again by its number.

A *kill* ends a host's processes, and a *power cut* also loses writes that the host has not synced. Each
operation is a ``HostIo``. Its ``event`` is one of ``IO_EVENTS``, and its ``site`` identifies
the call stack of a write or sync and is None for a message.

Sources: Pillai et al., "All File Systems Are Not Created Equal" (ALICE), OSDI 2014; Mohan et al., "Finding
Crash-Consistency Bugs with Bounded Black-Box Crash Testing" (CrashMonkey), OSDI 2018.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from itertools import chain, zip_longest
from typing import Final, NamedTuple, TypeVar

from ..engine.seeds import stream
from ..faults.catalog import KINDS, Fault
from ..recording.timeline import CrashEvent
from ..testbed.nemesis import HostIo
from ..testbed.sent_requests import Effect, SentRequest
from .plan import TestPlan
from .runs import SimulationResult
from .stages import is_power_cut

T = TypeVar("T")

DOWNTIME_MS: Final = 20  # short, so that the rest of the test sees the restarted program
#: After a restart, this many operations count as the recovery, and so do all from code that only it runs.
_RECOVERY_OPERATIONS: Final = 6


class FaultPoint(NamedTuple):
    """The moment before or after the ``number``-th (from 1) operation of its host and event."""

    io: HostIo
    number: int
    is_before: bool
    position: int  # the index of the operation in the run's activity
    #: The request that this send completes. None for a file call, a response or a part of a request.
    request: SentRequest | None = None

    @property
    def key(self) -> Hashable:
        """Identifies the point across runs, whose timing may differ."""
        return self.io.host, self.io.event, self.number, self.is_before

    @property
    def is_file_call(self) -> bool:
        """Whether the operation is a write or sync."""
        return self.io.site is not None

    @property
    def location_key(self) -> Hashable:
        """A key that is equal for all points at which a host runs one call stack, or sends one request."""
        if self.request is not None:
            return self.io.host, self.request.key
        return self.io.host, self.io.event, self.io.peer, self.io.site, self.io.line, self.is_before

    @property
    def line_key(self) -> Hashable:
        """A key that is equal for all points that a host reaches from one line of the user's own code."""
        return self.io.host, self.io.line

    def fault(self, kind: str, lag: int = 0) -> Fault:
        """Return a fault of this kind that starts at this point, or ``lag`` ms later."""
        host = self.io.host
        # A fault that only fails one file call has no duration. After a crash, the host stays down briefly.
        duration = 0 if KINDS[kind].acts_on == "file call" else DOWNTIME_MS
        # The fault is started by a trigger: it waits for the ``count``-th ``event`` on ``host``. With a
        # trigger, ``at`` is the time from which those events are counted.
        return Fault(
            at=0,
            kind=kind,
            duration=duration,
            targets=(host,),
            event=self.io.event,
            host=host,
            count=self.number,
            lag=lag,
            is_before=self.is_before,
        )


#: The points at which one run crashes: a single point, or a point and a second one in the recovery from it.
CrashSequence = tuple[FaultPoint, ...]


class Priority(NamedTuple):
    """The sort key of an attempt at a request; see ``request_faults``.

    Among equal ranks, rare requests precede heartbeats, and late ones precede those of the program's start.
    """

    is_optional: bool = False  # only a search with runs to spare makes the attempt
    rank: int = 0
    is_frequent: bool = False
    negated_time: float = 0.0


class Attempt(NamedTuple):
    """A planned run with faults at points."""

    name: str  # by which the summary counts it, such as "kill" or "lost reply"
    points: CrashSequence
    faults: tuple[Fault, ...]
    #: For a fault at a request, the plan to which it is added.
    baseline: TestPlan | None = None
    #: The index and the operation up to which the run must repeat its baseline. None means the first point.
    repeats_until: tuple[int, HostIo] | None = None
    priority: Priority = Priority()
    #: Another attempt has the same fault at an equal request.
    is_repetition: bool = False
    #: Each host that sends the distinct request gets such an attempt.
    is_per_host: bool = False

    @property
    def is_at_request(self) -> bool:
        """Whether this is one of the faults that each distinct request gets."""
        return self.baseline is not None

    @property
    def is_main(self) -> bool:
        """Whether this is one of the most promising faults at a distinct write of a run without faults."""
        if self.baseline is None or self.baseline.schedule or self.is_repetition:
            return False
        return self.priority.rank <= 1

    @property
    def key(self) -> Hashable:
        """Identifies the attempt across stages."""
        request = self.points[0].request
        if request is not None and self.is_at_request and not self.is_repetition:
            return self.name, request.key, self.points[0].io.host if self.is_per_host else None
        return self.name, self.baseline, *(point.key for point in self.points)


class PointSeeds:
    """Chooses the seeds of the runs that inject faults at fault points.

    Only the baseline's seed is sure to lead to the same point again. But the seed also decides what a fault
    leaves behind, for example through the order of ``listdir``. So the first fault of a kind at each place in
    the code gets the baseline's seed, and each later one a new seed. Every power cut gets a new seed.
    """

    def __init__(self, baseline_seed: int) -> None:
        self._baseline_seed = baseline_seed  # of the run without faults, in which the points were found
        self._last_new_seed = -1  # a new seed may equal the baseline's, which does no harm
        #: The pairs of a kind of fault and a ``FaultPoint.location_key`` that have had a run.
        self._tried_locations: set[Hashable] = set()
        #: The seed of the first run by kind and point. A run that crashes again in the recovery reuses it.
        self._first_seed_at: dict[tuple[str, FaultPoint], int] = {}

    def copy(self) -> PointSeeds:
        """Return an independent object that makes the same choices from now on."""
        other = PointSeeds(self._baseline_seed)
        other._last_new_seed = self._last_new_seed
        other._tried_locations = self._tried_locations.copy()
        other._first_seed_at = self._first_seed_at.copy()
        return other

    def _new_seed(self) -> int:
        self._last_new_seed += 1
        return self._last_new_seed

    def choose(self, kind: str, points: Sequence[FaultPoint]) -> int:
        """Return the seed for a run that has a fault of this kind at each of ``points``.

        Args:
            points: One point, or a point and a second one in the recovery from the crash at the first.
        """
        # The seed decides which unsynced writes a power cut loses, so each seed tests something new.
        if is_power_cut(kind):
            return self._new_seed()
        first_point = points[0]
        if len(points) == 1:
            return self._choose_for_single_fault(kind, first_point)
        # The second point was observed in the first run that crashed at ``first_point``. Only that run's seed
        # is sure to reach it again.
        return self._first_seed_at[kind, first_point]

    def _choose_for_single_fault(self, kind: str, point: FaultPoint) -> int:
        """Return the baseline's seed for the first such fault at a code location, and later a new seed.

        Only the baseline's seed is sure to reach the point again, but a new seed varies what the fault leaves
        behind. This also remembers the first seed of each point, which a run needs to repeat that crash and
        then crash again in the recovery.
        """
        kind_and_location = (kind, point.location_key)
        if kind_and_location in self._tried_locations:
            seed = self._new_seed()
        else:
            seed = self._baseline_seed
            self._tried_locations.add(kind_and_location)
        self._first_seed_at.setdefault((kind, point), seed)
        return seed

    def choose_for_lagged_fault(self, kind: str) -> int:
        """Return the seed for a run in which a fault starts a few ms after a fault point.

        The point comes from the baseline. Another seed may not reach it.
        """
        # A power cut is worth that risk, because the seed also decides which unsynced writes it loses.
        if is_power_cut(kind):
            return self._new_seed()
        return self._baseline_seed


def _points_after_operations(result: SimulationResult, hosts: Collection[str]) -> Iterator[FaultPoint]:
    """Yield the point after each write, sync and send of these hosts."""
    request_by_send = {request.last_send: request for request in result.sent.requests}
    counts: Counter[tuple[str, str]] = Counter()
    for position, io in enumerate(result.activity):
        # A receive changes nothing that outlives the process, so it has no point.
        if io.host in hosts and io.event != "receive":
            counts[io.host, io.event] += 1
            if io.is_of_member:  # Tercet's own tests cover these points
                continue
            yield FaultPoint(
                io,
                number=counts[io.host, io.event],
                is_before=False,
                position=position,
                request=request_by_send.get(position),
            )


def _with_points_before(points: Iterable[FaultPoint]) -> list[FaultPoint]:
    """Add the point before each write or sync to the points after operations."""
    all_points = []
    for point in points:
        # A crash before a send leaves the same state as a crash after the previous operation.
        if point.io.event in ("write", "sync"):
            all_points.append(point._replace(is_before=True))
        all_points.append(point)
    return all_points


def fault_points(result: SimulationResult, hosts: Collection[str]) -> list[FaultPoint]:
    """Return the fault points of these hosts in a run, in the order of time. A real server has none."""
    simulated_hosts = set(hosts) - set(result.servers)
    return _with_points_before(_points_after_operations(result, simulated_hosts))


def last_file_point_of_each_host(points: Iterable[FaultPoint]) -> list[FaultPoint]:
    """Return the last point of each host that belongs to a write or sync.

    The points are in the order of time. A crash after a host's last write or sync reveals data that the host
    never syncs.
    """
    last_by_host = {}
    for point in points:
        if point.is_file_call:
            last_by_host[point.io.host] = point
    return list(last_by_host.values())


def recovery_points(
    result: SimulationResult, host: str, baseline_locations: Collection[Hashable]
) -> list[FaultPoint]:
    """Return the fault points of the recovery in a run in which ``host`` crashed once.

    The recovery consists of the first few writes and syncs after the restart, and of all later ones from code
    that the run without faults never reached.

    Args:
        baseline_locations: The ``FaultPoint.location_key`` of each point in the run without faults.
    """
    restarted_at = _restart_time(result, host)
    if restarted_at is None:
        return []
    points = _points_after_operations(result, (host,))
    file_calls = [point for point in points if point.io.at >= restarted_at and point.is_file_call]
    early_points = _with_points_before(file_calls[:_RECOVERY_OPERATIONS])
    later_points = _with_points_before(file_calls[_RECOVERY_OPERATIONS:])
    points_in_recovery_code = [
        point for point in later_points if point.location_key not in baseline_locations
    ]
    return early_points + points_in_recovery_code


def _restart_time(result: SimulationResult, host: str) -> float | None:
    """Return when a host restarted after its first crash, or None if it did not."""
    for event in result.timeline:
        if isinstance(event, CrashEvent) and event.host == host:
            return event.end
    return None


def split_one_per_line(points: Sequence[FaultPoint]) -> tuple[list[FaultPoint], list[FaultPoint]]:
    """Split fault points into two lists, so that a short search crashes at every line of the user's code.

    A single line, such as ``db.commit()``, may have dozens of points inside libraries. The first list gets
    only the last of them, at which the line has had its whole effect and the next line has had none.

    Args:
        points: In the order of time.

    Returns:
        One point for each line, and all other points, taken from the lines in turn. Both lists are in the
        order in which to try them.
    """
    # Later points overwrite earlier ones, so this keeps the last point of each line.
    last_by_line = {point.line_key: point for point in points}
    # Prefer the last point that changes something, if the line has one. For example, the last request of a
    # line that runs a worker is only an idle poll.
    for point in points:
        if point.request is None or point.request.effect is Effect.CHANGE:
            last_by_line[point.line_key] = point
    # Group the points by line. The order of this loop, which has rare call stacks first, becomes the order of
    # the lines and of the points within each line.
    points_by_line: dict[Hashable, list[FaultPoint]] = {}
    for point in _most_varied_points_first(points):
        points_by_line.setdefault(point.line_key, []).append(point)

    one_per_line = []
    others_by_line = []
    for line, line_points in points_by_line.items():
        last_point = last_by_line[line]
        one_per_line.append(last_point)
        others_by_line.append([point for point in line_points if point is not last_point])
    return one_per_line, interleaved(others_by_line)


def _most_varied_points_first(points: Iterable[FaultPoint]) -> list[FaultPoint]:
    """Order single fault points as ``most_varied_first`` orders sequences of them."""
    sequences = most_varied_first((point,) for point in points)
    return [sequence[0] for sequence in sequences]


def most_varied_first(sequences: Iterable[CrashSequence]) -> list[CrashSequence]:
    """Order sequences of fault points so that every code location is tried once before any is tried twice.

    A rename that happens once is then tried early, even among thousands of writes from one line.

    Args:
        sequences: The crashes of one run each: a single point, or a point and one in the recovery from it.
    """
    by_location: dict[Hashable, list[CrashSequence]] = {}
    for sequence in sequences:
        location = tuple(point.location_key for point in sequence)
        by_location.setdefault(location, []).append(sequence)

    # A search may be split among several processes (shards). The fixed seed makes them agree on the order.
    rng = stream(0, "crash points")
    # One location, such as a write in a loop, may occur many times.
    groups = [_last_and_first_then_shuffled(group, rng) for group in by_location.values()]
    groups.sort(key=_rare_and_late_first)
    # Take the first sequence of each location, then the second of each, and so on.
    return interleaved(groups)


def _last_and_first_then_shuffled(items: list[T], rng: random.Random) -> list[T]:
    """Return the last item, then the first, and then the others in random order."""
    if len(items) == 1:
        return items
    first, *middle, last = items
    rng.shuffle(middle)
    return [last, first, *middle]


def _rare_and_late_first(sequences_at_location: list[CrashSequence]) -> tuple[int, float]:
    """Return a sort key that puts rare code locations first, and among equally rare ones, late ones.

    Late locations come first because a program has more to lose then than while it starts.

    Args:
        sequences_at_location: All sequences that crash at one code location. The latest one comes first.
    """
    occurrences = len(sequences_at_location)
    latest_sequence = sequences_at_location[0]
    crash_time = latest_sequence[0].io.at
    return occurrences, -crash_time


def interleaved(lists: Iterable[list[T]]) -> list[T]:
    """Return the first item of each list, then the second of each, and so on. No item may be None."""
    padded = chain.from_iterable(zip_longest(*lists))
    return [item for item in padded if item is not None]
