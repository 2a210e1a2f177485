"""The measurements of a load with a fixed arrival rate, which a history stores as notes.

Latency counts from the time for which an operation was scheduled, so a stalled client cannot hide a delay
(coordinated omission). An operation counts as goodput if it succeeds within ``LATENCY_SECONDS_MAX``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from .format import History

#: The ``f`` of the notes. Their key names the load, and their value is a ``Sample``.
SAMPLE: Final = "load-sample"
LATENCY_SECONDS_MAX: Final = 2.0
#: A load has recovered once no operation has failed or been late for this long, after healing.
STEADY_SECONDS: Final = 3.0
#: That period must have ended this long after every member serves again.
RECOVERY_SECONDS: Final = 20.0


class Sample(NamedTuple):
    """The counts of one load during one interval. Times are in ns, on the history's clock."""

    begin: int
    end: int
    is_healed: int  # 1 if all faults had healed and every member served at ``begin``, otherwise 0
    offered: int  # the operations that were scheduled
    on_time: int  # those that have ended, and count as goodput
    missed: int  # those that have failed, have ended late, or were dropped
    backlog: int  # those that were pending at ``begin``, including the call of each worker or subscriber
    requests: int  # the RPCs that have succeeded, except the polls of subscriptions
    latency: int  # the highest among the operations that have ended or are still pending

    @property
    def seconds(self) -> float:
        return (self.end - self.begin) / 1e9

    @property
    def is_steady(self) -> bool:
        """Whether the whole load was served, after healing."""
        return bool(self.is_healed) and not self.missed and self.latency <= LATENCY_SECONDS_MAX * 1e9


def samples_by_load(history: History) -> dict[str, list[Sample]]:
    """Return the samples of each load in time order. Raise ``ValueError`` if one is malformed."""
    loads: dict[str, list[Sample]] = {}
    for operation in history.operations:
        if operation.is_note and operation.f == SAMPLE:
            loads.setdefault(operation.key, []).append(msgspec.convert(operation.value, Sample))
    return {name: sorted(loads[name]) for name in sorted(loads)}


def last_period(samples: Sequence[Sample]) -> list[Sample]:
    """Return the samples that overlap the last ``STEADY_SECONDS``."""
    return [sample for sample in samples if sample.end > samples[-1].end - STEADY_SECONDS * 1e9]


def has_recovered(samples: Sequence[Sample]) -> bool:
    is_long_enough = _healed_seconds(samples) >= STEADY_SECONDS
    return is_long_enough and all(sample.is_steady for sample in last_period(samples))


def is_recovery_due(samples: Sequence[Sample]) -> bool:
    return _healed_seconds(samples) >= RECOVERY_SECONDS


def _healed_seconds(samples: Sequence[Sample]) -> float:
    return sum(sample.end - sample.begin for sample in samples if sample.is_healed) / 1e9
