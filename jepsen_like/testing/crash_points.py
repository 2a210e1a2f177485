"""List the crash points of a run, so that a search can crash a program at each one.

A crash point is the moment before or after a write or a sync, or the moment after a send. Between two such
moments, nothing that outlives the process changes. The points come from a run's recorded operations, and a
``Fault`` finds each one again by its number.

Sources: Pillai et al., "All File Systems Are Not Created Equal" (ALICE), OSDI 2014; Mohan et al., "Finding
Crash-Consistency Bugs with Bounded Black-Box Crash Testing" (CrashMonkey), OSDI 2018.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from itertools import chain, count, zip_longest
from typing import Final, NamedTuple

from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.kind import CALL_FAULTS
from tercet.sim.testbed.nemesis import HostIo
from tercet.sim.timeline import CrashEvent

from .runs import SimulationResult
from .stages import POWER_CUTS

__all__ = [
    "CrashPoint",
    "PointSeeds",
    "after_last_call",
    "crash_points",
    "lines_first",
    "most_varied_first",
    "recovery_points",
]

_DOWN_MS: Final = 20  # short, so that the rest of the test sees the restarted program
#: After a restart, this many operations count as the recovery, and so do all from lines that only it runs.
_RECOVERY_OPERATIONS: Final = 6


class CrashPoint(NamedTuple):
    """The moment before or after the ``number``-th (from 1) operation of its host and event."""

    io: HostIo
    number: int
    is_before: bool

    @property
    def site(self) -> Hashable:
        """A value that is equal for the points of one place in the code."""
        return self.io.host, self.io.event, self.io.peer, self.io.site, self.io.line, self.is_before

    @property
    def line(self) -> Hashable:
        """A value that is equal for the points of one host in one line of the user's own code."""
        return self.io.host, self.io.line

    def fault(self, kind: str, lag: int = 0) -> Fault:
        """Return a fault of this kind that starts at this point, or ``lag`` ms later."""
        host = self.io.host
        duration = 0 if kind in CALL_FAULTS else _DOWN_MS
        return Fault(0, kind, duration, (host,), 0, self.io.event, host, "", self.number, lag, self.is_before)


class PointSeeds:
    """Chooses the seeds of the runs that inject faults at crash points.

    Only the baseline's seed is sure to lead to the same point again. But the seed also decides what a fault
    leaves behind, for example through the order of ``listdir``. So the first fault of a kind at each place in
    the code gets the baseline's seed, and each later one a new seed. Every power cut gets a new seed.
    """

    def __init__(self, baseline_seed: int) -> None:
        self._baseline_seed = baseline_seed
        self._new_seeds = count()  # the baseline's seed is among them, which does no harm
        self._visited: set[Hashable] = set()  # pairs of a kind and a site
        self._first_seeds: dict[CrashPoint, int] = {}  # of the first run at each point

    def choose(self, kind: str, points: Sequence[CrashPoint]) -> int:
        """Return the seed for a run with a fault at each point. A second point is in the recovery."""
        if kind in POWER_CUTS:
            return next(self._new_seeds)
        if not points:
            return self._baseline_seed
        point = points[0]
        if len(points) > 1:
            return self._first_seeds[point]
        seed = next(self._new_seeds) if (kind, point.site) in self._visited else self._baseline_seed
        self._visited.add((kind, point.site))
        self._first_seeds.setdefault(point, seed)
        return seed


def _numbered(result: SimulationResult, hosts: Collection[str]) -> Iterator[tuple[HostIo, int]]:
    counts: Counter[tuple[str, str]] = Counter()
    for io in result.activity:
        if io.host in hosts and io.event != "receive":
            counts[io.host, io.event] += 1
            yield io, counts[io.host, io.event]


def _around(operations: Iterable[tuple[HostIo, int]]) -> list[CrashPoint]:
    return [
        CrashPoint(io, number, is_before)
        for io, number in operations
        for is_before in ((False,) if io.event == "send" else (True, False))
    ]


def crash_points(result: SimulationResult, hosts: Collection[str]) -> list[CrashPoint]:
    """Return the crash points of these hosts in a run, in the order of time. A real server has none."""
    return _around(_numbered(result, set(hosts) - set(result.servers)))


def after_last_call(points: Iterable[CrashPoint]) -> list[CrashPoint]:
    """Return the last point of each host that uses files. No later point shows what the host then forgets."""
    return list({point.io.host: point for point in points if point.io.site is not None}.values())


def recovery_points(
    result: SimulationResult, host: str, usual_sites: Collection[Hashable]
) -> list[CrashPoint]:
    """Return the crash points of the recovery in a run in which ``host`` crashed once.

    Args:
        usual_sites: The sites of the points in the run without faults.
    """
    crashes = (event for event in result.timeline if isinstance(event, CrashEvent) and event.host == host)
    if (restarted := next((event.end for event in crashes), None)) is None:
        return []
    later = [(io, number) for io, number in _numbered(result, (host,)) if io.at >= restarted and io.site]
    unusual = [point for point in _around(later[_RECOVERY_OPERATIONS:]) if point.site not in usual_sites]
    return _around(later[:_RECOVERY_OPERATIONS]) + unusual


def lines_first(points: Sequence[CrashPoint]) -> tuple[list[CrashPoint], list[CrashPoint]]:
    """Return one point for each line of the user's own code, and the others in the order to try.

    One line that commits a transaction or starts a framework has dozens of points in libraries. Its first
    turn is its last point, where it has had its whole effect and the next line has had none. The lines then
    keep taking turns, each with its points in the order of ``most_varied_first``.

    Args:
        points: In the order of time.
    """
    last_points = {point.line: point for point in points}
    others: dict[Hashable, list[CrashPoint]] = {}
    for (point,) in most_varied_first((point,) for point in points):
        of_line = others.setdefault(point.line, [])
        if point is not last_points[point.line]:
            of_line.append(point)
    turns = chain.from_iterable(zip_longest(*others.values()))
    return [last_points[line] for line in others], [point for point in turns if point is not None]


def most_varied_first(sequences: Iterable[tuple[CrashPoint, ...]]) -> list[tuple[CrashPoint, ...]]:
    """Order sequences of points so that each place in the code has its turn before any has a second one.

    A rename that happens once is then tried early, even among thousands of writes from one line. Rare places
    come first, and among them late ones, at which a program has more to lose than while it creates its files.
    Within one place, the last and the first sequence precede the others, whose order is random but fixed.
    """
    by_site: dict[Hashable, list[tuple[CrashPoint, ...]]] = {}
    for sequence in sequences:
        by_site.setdefault(tuple(point.site for point in sequence), []).append(sequence)
    rng, groups = stream(0, "crash points"), []
    for group in by_site.values():
        middle = group[1:-1]
        rng.shuffle(middle)
        groups.append([group[-1], *group[:-1][:1], *middle])
    groups.sort(key=lambda group: (len(group), -group[0][0].io.at))
    return [sequence for sequence in chain.from_iterable(zip_longest(*groups)) if sequence is not None]
