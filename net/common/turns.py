"""Admit the steps of users' tasks by time, so that they cannot occupy an event loop.

A loop runs all tasks that are ready before it reads its sockets again. 200 methods of 40 ms would thus stop
renewals, pings and Raft for 8 s. So the tasks of ``serve``, ``spread`` and ``work`` are *paced*. A *step* is
the code between two suspensions. Once steps have used a slice of time, further ones wait in line while the
loop runs everything else. A *party*, such as one caller, has its own line, and the party that has used the
least time is next, as in start-time fair queueing.

To a task, that wait looks like a busy loop: it gets the same result of its ``await``, only later.

``WorkBudget`` does the same for a member's own work, which asks before each step. Users' code does not ask.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from heapq import heapify, heappop, heappush
from itertools import islice
from typing import Any, Final, Generic, Protocol, TypeVar
from weakref import WeakValueDictionary

import trio
from trio.lowlevel import Abort, current_task, enable_ki_protection, reschedule, wait_task_rescheduled

from .wakeup import NOTHING
from .work_budget import SLICE_SECONDS, STEPS_MAX

T = TypeVar("T")

#: Each step costs at least this. In a simulation, where computing takes no time, steps are thus counted.
_STEP_SECONDS_MIN: Final = SLICE_SECONDS / STEPS_MAX
_FIRST_ESTIMATE_SECONDS: Final = SLICE_SECONDS / 10
#: A renewal takes many iterations of the loop. So after a long step, the loop rests for this fraction of it.
_REST_FRACTION: Final = 0.05
_REST_SECONDS_MIN: Final = 0.001  # Fixed: the resolution of a loop's timers.
_REST_SECONDS_MAX: Final = 0.02  # Fixed: it only delays a step.
#: The tasks that are woken for one slice. Those that find it spent return to their lines.
_WOKEN_MAX: Final = 256


class Party:
    """The tasks that share one place in the turns."""

    __slots__ = ("head_start_seconds", "hurried", "line", "step_seconds", "used_seconds")

    def __init__(self) -> None:
        self.line: OrderedDict[Place, None] = OrderedDict()
        self.used_seconds = 0.0  # only the differences between the waiting parties matter
        self.step_seconds = _FIRST_ESTIMATE_SECONDS  # an estimate for its next step
        self.head_start_seconds = 0.0  # for that step only: the unused time of slices that had no room for it
        self.hurried: Party | None = None  # that of its tasks after ``Turns.hurry``


class Place:
    """The place of one task in the line of its party.

    Attributes:
        waiter: For ``Waits``: what waits there; None while nothing does.
        cancellation: The one that asyncio has thrown into the task during its wait, or None.
    """

    __slots__ = ("cancellation", "party", "waiter")

    def __init__(self, party: Party) -> None:
        self.party = party
        self.waiter: Any = None
        self.cancellation: BaseException | None = None


class Waits(Protocol):
    """The waits of one event loop. A cancellation ends none of them, and none raises it."""

    def pause(self, place: Place, seconds: float) -> Awaitable[None]:
        """Wait for some time. 0 waits for the next iteration of the loop."""

    def park(self, place: Place) -> Awaitable[None]:
        """Wait for ``wake``."""

    def wake(self, place: Place) -> None:
        """End a ``park``, if there is one."""


class _Clock(Protocol):
    def monotonic(self) -> float: ...

    async def sleep(self, seconds: float) -> None: ...


class _TrioWaits:
    """See ``Waits``."""

    def __init__(self, clock: _Clock) -> None:
        self._clock = clock

    async def pause(self, place: Place, seconds: float) -> None:
        if seconds:
            with trio.CancelScope(shield=True):
                await self._clock.sleep(seconds)
        else:
            await trio.lowlevel.cancel_shielded_checkpoint()

    async def park(self, place: Place) -> None:
        place.waiter = current_task()
        await wait_task_rescheduled(lambda _: Abort.FAILED)

    def wake(self, place: Place) -> None:
        if place.waiter is not None:
            reschedule(place.waiter, NOTHING)
            place.waiter = None


class Turns:
    """The time of one event loop. ``now`` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float], waits: Waits) -> None:
        self._now = now
        self._waits = waits
        self._used_seconds = 0.0  # of the slice. Time outside the steps is deducted.
        self._step_ended_at = now()
        self._waiting: dict[Party, None] = {}  # those whose lines are not empty
        self._virtual_seconds = 0.0  # the ``used_seconds`` of a party that always has work
        #: The waiting task that begins the slices. None: no task waits.
        self._scheduler: Place | None = None
        #: The first task of the slice. It runs even if others, which the loop has run before, have spent it.
        self._first: Place | None = None
        self._passed_over: Party | None = None  # its step has not fitted into the slice

    @property
    def is_contended(self) -> bool:
        """Whether a task waits for its turn."""
        return self._scheduler is not None

    def pace(self, coroutine: Coroutine[Any, Any, T], place: Place) -> Awaitable[T]:
        """Return an awaitable that runs each step of ``coroutine`` in a turn. Do not pace its caller too.

        On Trio, the coroutine's function needs ``disable_ki_protection``, or no step could be interrupted.
        """
        return _Paced(coroutine, self._run_steps(coroutine, place))

    def hurry(self, place: Place) -> None:
        """Let no further step of a task wait behind the other tasks of its party. Call this at most once."""
        party = place.party
        is_waiting = place in party.line
        self._leave(place)
        place.party = party.hurried = party.hurried or Party()
        if is_waiting:
            self._join(place)

    @enable_ki_protection
    def _run_steps(self, coroutine: Coroutine[Any, Any, T], place: Place) -> Generator[Any, Any, T]:
        now = self._now
        value: Any = None
        error: BaseException | None = None
        try:
            while True:
                if self._scheduler is not None or (self._used_seconds >= SLICE_SECONDS and self._is_spent()):
                    yield from self._wait_for_turn(place).__await__()
                    error = place.cancellation or error  # as for any task whose future is done
                    place.cancellation = None
                started_at = now()
                try:
                    request = coroutine.send(value) if error is None else coroutine.throw(error)
                except StopIteration as end:
                    result: T = end.value
                    return result
                finally:
                    value = error = None  # either may hold an exception whose traceback refers to this frame
                    self._charge(place.party, started_at)
                try:
                    value = yield request
                except GeneratorExit:
                    raise
                except BaseException as thrown:
                    error = thrown
        except BaseException:
            coroutine.close()  # the garbage collector may be closing the task
            raise

    def _is_spent(self) -> bool:
        return self._used_seconds - (self._now() - self._step_ended_at) >= SLICE_SECONDS

    def _charge(self, party: Party, started_at: float) -> None:
        earlier_seconds = self._used_seconds - (started_at - self._step_ended_at)
        self._step_ended_at = self._now()
        seconds = self._step_ended_at - started_at + _STEP_SECONDS_MIN
        self._used_seconds = seconds + earlier_seconds if earlier_seconds > 0 else seconds
        if self._scheduler is None:
            self._virtual_seconds += seconds
        party.used_seconds += seconds
        party.step_seconds = seconds if 2 * seconds > party.step_seconds else party.step_seconds / 2

    @enable_ki_protection
    async def _wait_for_turn(self, place: Place) -> None:
        self._join(place)
        try:
            while True:
                if place is self._scheduler:
                    await self._schedule(place)
                else:
                    await self._waits.park(place)
                if place not in place.party.line:
                    if place is self._first or not self._is_spent():
                        return
                    self._join(place)
                    place.party.line.move_to_end(place, last=False)
        finally:
            self._leave(place)
            self._pass_on_scheduling(place)

    def _join(self, place: Place) -> None:
        party = place.party
        if not party.line:
            # A party saves up at most a slice, so it precedes all that flood only with short steps.
            earliest = self._virtual_seconds - SLICE_SECONDS + party.step_seconds
            party.used_seconds = max(party.used_seconds, earliest)
            party.head_start_seconds = 0.0
            self._waiting[party] = None
        party.line[place] = None
        if self._scheduler is None:
            self._scheduler = place

    def _leave(self, place: Place) -> None:
        place.party.line.pop(place, None)
        if not place.party.line:
            self._waiting.pop(place.party, None)

    def _pass_on_scheduling(self, place: Place) -> None:
        if self._scheduler is place:
            party = next(iter(self._waiting), None)
            self._scheduler = None if party is None else next(reversed(party.line))
            if self._scheduler is not None:
                self._waits.wake(self._scheduler)

    async def _schedule(self, place: Place) -> None:
        """Let the loop run, and begin the next slice."""
        await self._waits.pause(place, 0)  # the tasks of the previous slice run
        overrun_seconds = self._used_seconds - SLICE_SECONDS
        rest_seconds = min(overrun_seconds * _REST_FRACTION, _REST_SECONDS_MAX)
        rest_seconds -= self._now() - self._step_ended_at
        await self._waits.pause(place, rest_seconds if rest_seconds >= _REST_SECONDS_MIN else 0)
        self._begin_slice()
        await self._waits.pause(place, 0)  # its own step must not precede the output of the previous slice

    def _begin_slice(self) -> None:
        """Wake the tasks whose steps probably fit into a slice, and at least one."""
        if self._passed_over is not None:
            # It gets the rest of the last slice, or a trickle of short steps would starve long ones.
            self._passed_over.head_start_seconds += max(SLICE_SECONDS - self._used_seconds, 0)
        self._used_seconds = 0.0
        self._first = self._passed_over = None
        least_seconds = min(party.used_seconds for party in self._waiting)
        self._virtual_seconds = max(self._virtual_seconds, least_seconds)
        planned_seconds = 0.0
        for party in islice(_in_order_of_turns(list(self._waiting)), _WOKEN_MAX):
            planned_seconds += party.step_seconds
            if planned_seconds > SLICE_SECONDS and self._first is not None:
                self._passed_over = party
                return
            if party.head_start_seconds:
                # It pays for the whole step, or it would keep passing other floods. The trickle catches up.
                party.head_start_seconds = 0.0
                self._virtual_seconds = max(self._virtual_seconds, party.used_seconds)
            place = next(iter(party.line))
            self._first = self._first or place
            self._leave(place)
            self._waits.wake(place)


def _in_order_of_turns(parties: list[Party]) -> Iterator[Party]:
    """Yield the party whose next step would finish first, until the caller has emptied their lines.

    The methods of 20 callers may begin or resume together before any estimate shows their cost. So within a
    slice of the earliest finish, a party whose steps were short is first, then the shortest line, and then
    the last of ``parties``, which has joined last.
    """
    finishes = [party.used_seconds + party.step_seconds - party.head_start_seconds for party in parties]
    tied = min(finishes) + SLICE_SECONDS

    def rank(number: int) -> tuple[float, bool, int, int]:
        party = parties[number]
        may_be_long = party.step_seconds >= _FIRST_ESTIMATE_SECONDS
        return max(finishes[number], tied), may_be_long, len(party.line), -number

    ranks = [rank(number) for number in range(len(parties))]
    heapify(ranks)
    while ranks:
        number = -heappop(ranks)[-1]
        yield parties[number]
        if parties[number].line:
            finishes[number] += parties[number].step_seconds
            heappush(ranks, rank(number))


#: By ``monotonic``. The hosts of a simulation share one run of Trio, and all real clocks share that function.
_TRIO_TURNS: Final = trio.lowlevel.RunVar[WeakValueDictionary[object, Turns]]("turns")


def trio_turns(clock: _Clock) -> Turns:
    """Return those of the current host's Trio loop, which all its clients share."""
    by_clock = _TRIO_TURNS.get(WeakValueDictionary())
    _TRIO_TURNS.set(by_clock)
    turns = by_clock.get(clock.monotonic)
    if turns is None:
        turns = by_clock[clock.monotonic] = Turns(clock.monotonic, _TrioWaits(clock))
    return turns


class _Paced(Generic[T]):
    """Awaits ``steps``, but shows the frames of ``coroutine`` to whatever inspects the stack of the task."""

    __slots__ = ("_coroutine", "close", "send", "throw")

    def __init__(self, coroutine: Any, steps: Generator[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self.send = steps.send
        self.throw = steps.throw
        self.close = steps.close

    def __await__(self) -> Generator[Any, Any, T]:
        return self  # type: ignore[return-value]

    @enable_ki_protection
    def __next__(self) -> Any:
        return self.send(None)

    @property
    def cr_frame(self) -> Any:
        return self._coroutine.cr_frame

    @property
    def cr_await(self) -> Any:
        return self._coroutine.cr_await
