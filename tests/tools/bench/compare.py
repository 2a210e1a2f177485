"""An interleaved benchmark: each load runs on one target and immediately on the other, for several rounds.

The order of the targets alternates between rounds, because the second one runs on a warmer host.

On a shared, noisy host only measurements from the same minute are comparable. A row's ratio is therefore the
median, over the rounds, of this target's throughput divided by the reference's.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from tercet.net.telemetry.latencies import Latencies, merged

from .h2load import Load, LoadFailed, Measurement, run_h2load
from .payloads import OPERATIONS, V2_OPERATIONS, Operation
from .targets import Target

PERCENTILES: Final = (50.0, 90.0, 99.0, 99.9, 99.99)

_REQUESTS_PER_STREAM_MIN = 4
_REQUESTS_MAX = 2_000_000


@dataclass(frozen=True, slots=True)
class Row:
    """One result row.

    ``ratio`` is the throughput relative to the reference, or None for the reference itself. ``cpu_us`` is the
    CPU time per request, summed over all members.
    """

    target: str
    members: int
    load: str
    operation: str
    throughput: float
    latencies: Latencies  # merged over all rounds
    cpu_us: float
    ratio: float | None

    @property
    def name(self) -> str:
        """An identifier for this measurement, without spaces."""
        return f"{self.members}-{self.load}-{self.operation}-{Path(self.target.split()[0]).name}"

    def as_json(self) -> dict[str, object]:
        """Return the row as a JSON object, with latency percentiles in milliseconds."""
        fields = {name: getattr(self, name) for name in self.__slots__ if name != "latencies"}
        return fields | {
            f"p{percent:g}_ms".replace(".", ""): round(self.latencies.at(percent) * 1000, 3)
            for percent in PERCENTILES
        }


@dataclass(frozen=True, slots=True)
class _Sample:
    measured: Measurement
    cpu_us: float


#: One sample per round, by target, load and operation.
_Samples: TypeAlias = dict[tuple[str, Load, str], list[_Sample]]


def _request_count(seconds: float, load: Load, operation: Operation, speed: float) -> int:
    """Return how many requests take about ``seconds`` at ``speed`` requests per second, within limits."""
    requests_min = _REQUESTS_PER_STREAM_MIN * load.connections * load.streams
    estimate = int(seconds * speed * operation.weight)
    return max(requests_min, min(estimate, _REQUESTS_MAX))


def _measure(target: Target, operation: Operation, load: Load, requests: int) -> _Sample:
    """Run one operation. Raise ``LoadFailed`` unless every acknowledged write has taken effect."""
    current_revision = target.v2_index if operation in V2_OPERATIONS else target.revision
    revision_before = current_revision()
    cpu_before = target.cpu_seconds()
    measured = _run(target, operation, load, requests)
    cpu_seconds = target.cpu_seconds() - cpu_before
    written = current_revision() - revision_before
    if operation.writes and written != requests:
        raise LoadFailed(
            f"{target.name}: {requests} puts were acknowledged but the revision advanced by {written}"
        )
    return _Sample(measured, cpu_seconds / requests * 1e6)


def _run(target: Target, operation: Operation, load: Load, requests: int) -> Measurement:
    http1 = (operation.method, operation.content_type) if operation.http1 else None
    return run_h2load(target.url(operation.path), operation.body, load, requests, http1=http1)


def _write_key(target: Target, operations: Sequence[Operation]) -> None:
    """Write the key that the read operations use."""
    _run(target, next(operation for operation in operations if operation.writes), Load(1, 1), 1)


#: Estimated requests per second. It affects only the duration of a run.
_EXPECTED_SPEEDS = {Load(1, 1): 2_500.0}
_EXPECTED_SPEED_OF_OTHER_LOADS = 20_000.0


def compare(
    names: Sequence[str],
    members: Sequence[int],
    loads: Sequence[Load],
    *,
    seconds: float,
    rounds: int,
    progress: Callable[[str], None],
    v2: bool = False,
) -> Iterator[Row]:
    """Benchmark every target and yield rows by cluster size and load. The last of ``names`` is the reference.

    Args:
        v2: Use the v2 API instead of v3.

    Raises:
        LoadFailed, TargetFailed: A server or the load generator failed. All processes were stopped.
    """
    operations = V2_OPERATIONS if v2 else OPERATIONS
    for count in members:
        samples: _Samples = {}
        for number in range(rounds):
            for load in loads:
                order = names if number % 2 == 0 else names[::-1]
                report = partial(_report_round, progress, number + 1)
                _round(order, count, load, operations, seconds, samples, report)
        yield from _rows(names, count, loads, operations, samples)


def _report_round(progress: Callable[[str], None], number: int, text: str) -> None:
    progress(f"round {number}: {text}")


def _round(
    names: Sequence[str],
    members: int,
    load: Load,
    operations: Sequence[Operation],
    seconds: float,
    samples: _Samples,
    progress: Callable[[str], None],
) -> None:
    """Start a fresh cluster for every target, run every operation on each, and add to ``samples``."""
    with tempfile.TemporaryDirectory(prefix="tercet-bench-", dir=".") as directory, ExitStack() as stack:
        flags = ("--enable-v2",) if operations is V2_OPERATIONS else ()
        targets = [
            stack.enter_context(Target(name, members, Path(directory).resolve(), flags)) for name in names
        ]
        for target in targets:
            _write_key(target, operations)
        for operation in operations:
            speed = _EXPECTED_SPEEDS.get(load, _EXPECTED_SPEED_OF_OTHER_LOADS)
            requests = _request_count(seconds, load, operation, speed)
            for target in targets:
                progress(f"{members} member(s), {load}, {operation.name}, {target.name}")
                sample = _measure(target, operation, load, requests)
                samples.setdefault((target.name, load, operation.name), []).append(sample)


def _rows(
    names: Sequence[str],
    members: int,
    loads: Sequence[Load],
    operations: Sequence[Operation],
    samples: _Samples,
) -> Iterator[Row]:
    """Yield the medians of the rounds, by load, operation and target. The last target is the reference."""
    reference = names[-1]
    for load in loads:
        for operation in operations:
            reference_samples = samples[reference, load, operation.name]
            for name in names:
                target_samples = samples[name, load, operation.name]
                throughputs = [sample.measured.throughput for sample in target_samples]
                ratio = _median_ratio(target_samples, reference_samples)
                yield Row(
                    target=name,
                    members=members,
                    load=str(load),
                    operation=operation.name,
                    throughput=round(statistics.median(throughputs), 1),
                    latencies=merged([sample.measured.latencies for sample in target_samples]),
                    cpu_us=round(statistics.median(sample.cpu_us for sample in target_samples), 1),
                    ratio=None if name == reference else round(ratio, 2),
                )


def _median_ratio(samples: list[_Sample], reference_samples: list[_Sample]) -> float:
    """Return the median, over the rounds, of a target's throughput divided by the reference's."""
    pairs = zip(samples, reference_samples, strict=True)
    return statistics.median(ours.measured.throughput / theirs.measured.throughput for ours, theirs in pairs)
