"""Plan the faults that a search aims at the calls between processes, and at the awaits of their methods.

Members relay a call, and its packets share connections with those of others. So no fault aims at a packet.
Each starts when the remote task starts, waits or ends, and hits the whole caller or the whole callee.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from ..faults.catalog import KINDS, Fault
from ..testbed.sent_requests import Effect
from .fault_lengths import FaultLengths
from .fault_points import Attempt, FaultPoint, fault_points
from .runs import SimulationResult

# The names by which the summary counts the faults.
LOST_REPLY: Final = "lost reply"
SILENT_DEATH: Final = "silent death"
CANCELLATION: Final = "cancellation"
_CALLEE_CRASH: Final = "crash of the callee"
_CALLER_CRASH: Final = "crash of the caller"
_CALLEE_PAUSE: Final = "long pause of the callee"
_CALLER_PAUSE: Final = "long pause of the caller"
_CALLEE_PARTITION: Final = "long partition of the callee"
_CALLER_PARTITION: Final = "long partition of the caller"

#: See ``request_faults``. A method may change anything, so each call ranks like a write.
RANK_AT_CALL: Final = {
    LOST_REPLY: 0,
    SILENT_DEATH: 0,
    _CALLEE_CRASH: 1,
    _CALLER_CRASH: 1,
    _CALLEE_PAUSE: 2,
    _CALLER_PAUSE: 2,
    _CALLEE_PARTITION: 3,
    _CALLER_PARTITION: 3,
}
_WORK_MS: Final = 250  # the caller of a longer task dies this far into it
_RESET: Final = "reset"


def calls_to_spared_hosts(run: SimulationResult) -> list[FaultPoint]:
    """Return the points of the calls that the test or an exempt host serves. Their callers may fail."""
    calls = {request for request in run.sent.requests if request.effect is Effect.CALL}
    spared = {run.activity[call.last_send].host for call in calls} - set(run.hosts)
    return [point for point in fault_points(run, spared) if point.request in calls] if spared else []


class CallFaults:
    """Plans the attempts at the calls of one baseline. The point of a call is the start of its task.

    The arguments are those of ``RequestFaults``.
    """

    def __init__(
        self, baseline: SimulationResult, kinds: Collection[str], lengths: FaultLengths, power_cut: str | None
    ) -> None:
        self._baseline = baseline
        self._may_reset = _RESET in kinds
        self._kinds = {KINDS[name].aimed_as: name for name in kinds}
        self._lengths = lengths
        self._power_cut = power_cut
        ends = [(index, io.host) for index, io in enumerate(baseline.activity) if io.event == "remote-end"]
        counts = dict.fromkeys((host for _, host in ends), 0)
        #: By its index, the number of each task's end on its host, as a trigger counts it.
        self._end_numbers: dict[int, int] = {}
        for index, host in ends:
            counts[host] += 1
            self._end_numbers[index] = counts[host]

    def attempts_at(self, point: FaultPoint) -> Iterator[Attempt]:
        """Yield an attempt for each allowed fault at a call, apart from the silent death."""
        callee = point.io.host
        caller = point.io.peer
        if caller == callee:  # no fault can separate them
            return
        targets = [host for host in (caller, callee) if host in self._baseline.hosts]
        if self._may_reset and targets:  # that of the caller leaves the callee's other calls alone
            yield from self._before_reply(LOST_REPLY, point, _RESET, targets[0])
        crash = self._kinds.get("kill") or self._kinds.get("power-cut")
        if crash and callee in targets:
            yield from self._before_reply(_CALLEE_CRASH, point, crash, callee)
        if crash and caller in targets:
            yield self._attempt(_CALLER_CRASH, point, replace(point.fault(crash), targets=(caller,)))
        for name, aimed_as, host in (
            (_CALLEE_PAUSE, "pause", callee),
            (_CALLER_PAUSE, "pause", caller),
            (_CALLEE_PARTITION, "isolate", callee),
            (_CALLER_PARTITION, "isolate", caller),
        ):
            if aimed_as in self._kinds and host in targets:
                fault = point.fault(self._kinds[aimed_as])
                yield self._attempt(name, point, replace(fault, targets=(host,), duration=self._lengths.long))

    def silent_death(self, point: FaultPoint) -> Attempt | None:
        """Return the attempt that cuts the caller's power while its call is open, or None."""
        caller = point.io.peer
        if self._power_cut is None or caller == point.io.host or caller not in self._baseline.hosts:
            return None
        end = self._end_of(point)
        open_until = self._baseline.active_seconds if end is None else self._baseline.activity[end].at
        lag = min(_WORK_MS, int((open_until - point.io.at) * 1000 / 2))
        cut = replace(point.fault(self._power_cut, lag), targets=(caller,))
        return self._attempt(SILENT_DEATH, point, cut)._replace(is_per_host=True)

    def cancellations(self, point: FaultPoint) -> Iterator[Attempt]:
        """Yield the attempt that cancels a remote task at an await, while its instance goes on.

        The cancellation of a caller would arrive too late for a short wait. A reset acts at once.
        """
        sender = point.io.sender
        if self._may_reset and sender is not None and sender.is_remote_task:
            yield self._attempt(CANCELLATION, point, replace(point.fault(_RESET), duration=0))

    def _end_of(self, point: FaultPoint) -> int | None:
        """Return the index of a task's end, unless that follows ``wait_until_healed`` or a cancellation."""
        assert point.request is not None
        end = point.request.reply
        return None if end is None or self._baseline.activity[end].at > self._baseline.active_seconds else end

    def _before_reply(self, name: str, point: FaultPoint, kind: str, host: str) -> Iterator[Attempt]:
        end = self._end_of(point)
        if end is not None:
            fault = replace(
                point.fault(kind), targets=(host,), event="remote-end", count=self._end_numbers[end]
            )
            yield self._attempt(name, point, replace(fault, duration=0) if kind == _RESET else fault)

    def _attempt(self, name: str, point: FaultPoint, fault: Fault) -> Attempt:
        return Attempt(name, (point,), (fault,), self._baseline.plan)
