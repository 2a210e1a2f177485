"""Check that a load with a fixed arrival rate recovers from faults while it continues.

In a metastable failure, a backlog raises the cost of each operation, and so outlasts the fault that caused it
(Bronson and others, "Metastable Failures in Distributed Systems", 2021). Each load has two properties:

- Recovery of goodput: soon after healing, every operation succeeds in time again (``history.load``).
- Constant cost: in no interval does an operation need many more requests than after the recovery. Simulated
  requests take no CPU time, so the goodput alone would not show this. Only successful requests count, such as
  a login or a transaction whose comparison fails, because a fault can make any number of requests fail.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from ..history.format import History, Operation
from ..history.load import (
    LATENCY_SECONDS_MAX,
    RECOVERY_SECONDS,
    Sample,
    has_recovered,
    is_recovery_due,
    last_period,
    samples_by_load,
)
from .verdict import Verdict

#: An operation may need this many times the requests that it needs after the recovery.
COST_FACTOR: Final = 1.5
#: For what a client does once after a start or a fault, such as a login or a new session.
_SPARE_REQUESTS: Final = 20
_CHECKER: Final = "load"


class _Interval(NamedTuple):
    begin: int
    end: int
    requests: int
    operations: int  # that were pending at any time within it


def check_load(history: History) -> Verdict:
    """Return the first violation of any load, or unknown if the history ends before one has recovered."""
    loads = samples_by_load(history)
    recovered = {name: samples for name, samples in loads.items() if has_recovered(samples)}
    for name, samples in loads.items():
        if name not in recovered and is_recovery_due(samples):
            return _lost_goodput(history, name, samples)
    for name, samples in recovered.items():
        if verdict := _excessive_cost(history, name, samples):
            return verdict
    if not loads or len(recovered) < len(loads):
        return Verdict(verdict="unknown", checker=_CHECKER, reason="the load ended before it could recover")
    return Verdict(verdict="valid", checker=_CHECKER, checked=len(history), total=len(history))


def _lost_goodput(history: History, name: str, samples: Sequence[Sample]) -> Verdict:
    period = last_period(samples)
    seconds = sum(sample.seconds for sample in period)
    offered = sum(sample.offered for sample in period) / seconds
    goodput = sum(sample.on_time for sample in period) / seconds
    latency = max(sample.latency for sample in period) / 1e9
    calls = [call for call in _calls(history, name, period[-1].end) if _has_missed(call, period[-1].end)]
    return Verdict(
        verdict="invalid",
        checker=_CHECKER,
        property="recovery of goodput",
        reason=f"the load '{name}' has not recovered {RECOVERY_SECONDS:g} s after healing: its goodput is "
        f"{goodput:.1f} of {offered:.1f} operations per second",
        core=tuple(calls[-1:]),
        time=period[-1].end,
        expected=f"every operation succeeds within {LATENCY_SECONDS_MAX:g} s of its scheduled time",
        seen=f"a backlog of {period[-1].backlog} operations, and latencies of up to {latency:.1f} s",
    )


def _has_missed(call: Operation, now: int) -> bool:
    latency = min(call.returned or now, now) - call.invoke
    return call.outcome == "fail" or latency > LATENCY_SECONDS_MAX * 1e9


def _excessive_cost(history: History, name: str, samples: Sequence[Sample]) -> Verdict | None:
    """Return a violation for the interval that exceeds its requests by the most, or None if none does."""
    period = last_period(samples)
    requests = sum(sample.requests for sample in period)
    operations = sum(sample.offered for sample in period)
    usual_cost = max(1.0, requests / max(1, operations))  # a retry need not be part of a batch

    def excess(interval: _Interval) -> float:
        return interval.requests - COST_FACTOR * usual_cost * interval.operations

    worst = max(_intervals(samples), key=excess)
    if excess(worst) <= _SPARE_REQUESTS:
        return None
    return Verdict(
        verdict="invalid",
        checker=_CHECKER,
        property="constant cost",
        reason=f"the load '{name}' needed {worst.requests} requests for {worst.operations} operations from "
        f"{worst.begin / 1e9:.1f} to {worst.end / 1e9:.1f} s, but {usual_cost:.1f} for each after recovering",
        core=tuple(_calls(history, name, worst.begin)[-1:]),
        time=worst.end,
        expected=f"at most {COST_FACTOR * usual_cost:.1f} requests per operation",
        seen=f"{worst.requests / max(1, worst.operations):.1f} requests per operation",
    )


def _intervals(samples: Sequence[Sample]) -> Iterator[_Interval]:
    """Yield the totals of every sequence of consecutive samples."""
    for position, first in enumerate(samples):
        requests = 0
        operations = first.backlog
        for last in samples[position:]:
            requests += last.requests
            operations += last.offered
            yield _Interval(first.begin, last.end, requests, operations)


def _calls(history: History, name: str, until: int) -> list[Operation]:
    """Return the operations of a load that began before ``until``, in that order."""
    calls = (call for call in history.operations if call.f == name and call.invoke < until)
    return sorted(calls, key=lambda call: call.invoke)
