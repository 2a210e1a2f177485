"""Follow a takeover with further ones, until the work returns to a host that has had it before.

A process that gets its work back may continue from what it remembers, although another one has worked
meanwhile. Its ``held`` is valid, so no fence stops it. A single task or lock never returns by itself, so one
fault cannot show this mistake.

The *work* is a task of ``spread`` or ``work``. Other code, such as the body of a lock, reports no start or
end. There, the work is a distinct write that one host repeats. A *tenure* is a period in which a host has it.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from ..faults.catalog import Fault
from ..recording.timeline import TaskLogEvent
from ..testbed.sent_requests import Effect
from .fault_points import Attempt, FaultPoint, Priority
from .request_faults import LONG_PAUSE
from .runs import SimulationResult

TAKEOVER_AND_RETURN: Final = "takeover and return"

#: A successor works for this long before it is paused, so that its predecessor's memory is outdated.
_TENURE_SECONDS: Final = 6
#: With n hosts, the work returns after n pauses at the latest.
_PAUSES_MAX: Final = 5
_PRIORITY: Final = Priority(rank=2)  # it is no main fault


class _Tenure(NamedTuple):
    """A period in which a host has the work, in seconds. ``ended_at`` is inf if no end is known."""

    host: str
    began_at: float
    ended_at: float = inf


class _Work(NamedTuple):
    """The tenures at some work, beginning with the one that an attempt's first pause has interrupted."""

    name: str  # of the block, or of the program that makes the write
    tenures: list[_Tenure]

    @property
    def returned_at(self) -> float | None:
        """When a host has last got the work back, or None if none has."""
        hosts = [tenure.host for tenure in self.tenures]
        returns = [
            tenure.began_at for index, tenure in enumerate(self.tenures) if tenure.host in hosts[:index]
        ]
        return max(returns, default=None)


def _tasks_at(point: FaultPoint, run: SimulationResult) -> list[_Work]:
    """Return the tasks that a point's host runs at that time, with their later tenures."""
    tenures_by_task: dict[tuple[str, str], list[_Tenure]] = {}
    for event in run.timeline:
        if not isinstance(event, TaskLogEvent):
            continue
        tenures = tenures_by_task.setdefault((event.task.block, event.task.key), [])
        is_of_last_host = bool(tenures) and tenures[-1].host == event.host
        if event.task.kind == "end" and is_of_last_host:
            tenures[-1] = tenures[-1]._replace(ended_at=event.at)
        elif event.task.kind == "start":
            if is_of_last_host:  # the task is retried there
                tenures[-1] = tenures[-1]._replace(ended_at=inf)
            else:
                tenures.append(_Tenure(event.host, event.at))
    tasks = []
    for (block, _), tenures in tenures_by_task.items():
        current = [tenure for tenure in tenures if tenure.began_at <= point.io.at][-1:]
        if current and current[0].host == point.io.host and current[0].ended_at >= point.io.at:
            tasks.append(_Work(block, tenures[tenures.index(current[0]) :]))
    return tasks


def _write_at(point: FaultPoint, run: SimulationResult) -> list[_Work]:
    """Return the write at a point with its later tenures, or nothing if no host repeats it afterward."""
    write = point.request
    assert write is not None
    tenures = [_Tenure(point.io.host, point.io.at)]
    is_repeated = False
    for request in run.sent.requests:
        is_later = request.last_send > point.position
        if is_later and request.key == write.key and request.reply is not None:
            io = run.activity[request.last_send]
            if io.host == tenures[-1].host:
                is_repeated = True
            else:
                tenures.append(_Tenure(io.host, io.at))
    return [_Work(write.key.program, tenures)] if is_repeated else []


def _interrupted_work(attempt: Attempt, run: SimulationResult) -> list[_Work]:
    point = attempt.points[0]
    if point.io.sender is not None and point.io.sender.is_task:
        return _tasks_at(point, run)
    is_write = point.request is not None and point.request.effect is Effect.CHANGE
    return _write_at(point, run) if is_write else []


def has_returned(attempt: Attempt, run: SimulationResult) -> bool:
    """Return whether the last pause of a "takeover and return" has sent work back in its ``run``."""
    last_pause = run.fired_events().get(attempt.faults[-1])
    if last_pause is None:
        return False
    returns = (work.returned_at for work in _interrupted_work(attempt, run))
    return any(returned_at is not None and returned_at >= last_pause.at for returned_at in returns)


class Returns:
    """Plans the attempts that send work back. Each further pause lasts for ``pause_ms``."""

    def __init__(self, pause_ms: int) -> None:
        self._pause_ms = pause_ms
        #: The takeovers that have been followed. Of those that are alike, one suffices.
        self._followed: set[Hashable] = set()

    def plan_after(self, attempt: Attempt, run: SimulationResult) -> Attempt | None:
        """Return an attempt that also pauses the latest successor in the ``run`` of ``attempt``, or None.

        Only a pause begins such a sequence, because its host keeps its memory, and is back when it ends.
        """
        is_first = attempt.name == LONG_PAUSE and run.plan.schedule == attempt.faults and run.has_members
        is_unfinished = attempt.name == TAKEOVER_AND_RETURN and not has_returned(attempt, run)
        if not (is_first or is_unfinished) or len(attempt.faults) == _PAUSES_MAX or run.unfired_faults():
            return None
        for work in _interrupted_work(attempt, run):
            has_moved_at_each_pause = len(work.tenures) > len(attempt.faults)
            if not has_moved_at_each_pause or work.returned_at is not None:
                continue
            # A task may remember something only after its first write, so a repeated request is another case.
            takeover = (work.name, attempt.points[0].io.event, attempt.is_repetition)
            if work.tenures[-1].host not in run.hosts or (is_first and takeover in self._followed):
                continue
            self._followed.add(takeover)
            faults = self._with_pause_in(work.tenures[-1], attempt.faults, run)
            return attempt._replace(
                name=TAKEOVER_AND_RETURN, faults=faults, priority=_PRIORITY, is_repetition=False
            )
        return None

    def _with_pause_in(
        self, tenure: _Tenure, pauses: tuple[Fault, ...], run: SimulationResult
    ) -> tuple[Fault, ...]:
        """Return the pauses of ``run``, and one that interrupts a tenure before its work is done."""
        seconds_of_work = min(_TENURE_SECONDS, (tenure.ended_at - tenure.began_at) / 2)
        at_ms = int((tenure.began_at + seconds_of_work) * 1000)
        *earlier, previous = pauses
        # The previous host must be there to take the work, and embedded members need it for their quorum.
        elapsed_ms = at_ms - int(run.fired_events()[previous].at * 1000)
        shortened = replace(previous, duration=min(previous.duration, elapsed_ms))
        return *earlier, shortened, Fault(at_ms, previous.kind, self._pause_ms, targets=(tenure.host,))
