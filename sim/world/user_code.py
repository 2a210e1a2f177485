"""Run the calls of user state machines in a simulation (``World.user_code``).

Calls run inline, so that they see the simulated host and a debugger works. Some jobs take virtual time, as
slow ones do on a real member, so that entries are applied and leaders change in the middle of them.

No simulated timeout can end a call that does not return. The limit here is CPU time, which neither load nor a
breakpoint uses up. It depends on the host, so it fails the whole run and never becomes the result of a call.
The state machines of campaigns request an interruption or the end of their member with ``simulate_harm``.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from tercet.net.world import Interrupted, UserCall, UserJob

from ..engine.engine import Engine
from ..engine.stalls import interrupt_stalls
from .host import CURRENT_PROCESS, Process

#: CPU seconds that one call may use in a simulation.
CPU_SECONDS = 10.0
#: The probability that a job is slow, and the virtual seconds for which it then stops.
_SLOW_RATE: Final = 0.1
_STOP_SECONDS: Final = (0.001, 0.005, 0.02, 0.1)

#: The call exceeds its time limit, ends the process, or does not run because no thread can be started.
HARMS: Final = ("timeout", "exit", "no thread")

_running_call: UserCall | None = None


class RunawayCall(BaseException):
    """A state machine call did not return; the message has its name and stack.

    This is not an ``Exception``, so that a shrinker does not catch it and run the call again.
    """


class HarmfulCalls:
    """The state of the fault ``harmful-calls`` in one world.

    Args:
        end_process: Kills a process, and has its program started again.
    """

    def __init__(self, end_process: Callable[[Process], None]) -> None:
        self.end_process = end_process
        self.is_active = False
        #: How often each call has ended a process, by its host, its name and the number that it has given.
        self.exits: Counter[tuple[str, str, int]] = Counter()


def simulate_harm(harm: str, number: int) -> bool:
    """Discard the outcome of the running call once it returns, as a real member would in a worse case.

    Args:
        harm: One of ``HARMS``.
        number: The same in all attempts of this call, and different in other calls.

    Returns:
        False if nothing happens, because the member is real or the fault ``harmful-calls`` is not active.
    """
    process = CURRENT_PROCESS.get(None)
    if process is None:
        return False
    user_code = process.world.user_code
    if not isinstance(user_code, SimUserCode) or not user_code.harmful_calls.is_active:
        return False
    if user_code.harm is None:  # only the first request of a call counts
        user_code.harm = (harm, number)
    return True


class SimUserCode:
    """The ``UserCode`` of a simulated process. For ``on_unawaited_error``, see ``SimWorld``."""

    def __init__(
        self,
        process: Process,
        records: dict[str, bytes],
        rng: random.Random,
        harmful_calls: HarmfulCalls,
        on_unawaited_error: Callable[[str, BaseException], None] | None,
    ) -> None:
        self._on_unawaited_error = on_unawaited_error
        self.harmful_calls = harmful_calls
        self.harm: tuple[str, int] | None = None  # what the running call has passed to ``simulate_harm``
        self._process = process
        self._records = records
        self._rng = rng

    async def run(self, job: UserJob, seconds: float, close: Callable[[], None]) -> None:
        """Run each call that ``job`` yields, and send the call's outcome back to it.

        A slow job stops before about half of its calls, and calls ``close`` before other tasks run. The time
        limit ``seconds`` is ignored, because a call takes no virtual time.
        """
        global _running_call
        is_slow = self._rng.random() < _SLOW_RATE
        outcome = None
        clock = self._process.world.clock
        with suppress(StopIteration):
            while True:
                call = job.send(outcome)
                if is_slow and self._rng.random() < 0.5:
                    close()
                    await clock.sleep(self._rng.choice(_STOP_SECONDS))
                call.on_unawaited_error = self.report_bug
                _running_call = call
                outcome = call.run()
                # The watchdog clears the variable when it interrupts a call. This call has caught that
                # interruption and returned, but the run must fail nevertheless.
                if _running_call is None:
                    raise RunawayCall
                _running_call = None
                if self.harm is not None:
                    outcome = await self._inject_harm(call, close)
        if is_slow:  # a real member polls for the end of a slow job
            await clock.sleep(min(_STOP_SECONDS))

    async def _inject_harm(self, call: UserCall, close: Callable[[], None]) -> Interrupted:
        """Carry out what a call has passed to ``simulate_harm``, and return the call's new outcome."""
        assert self.harm is not None
        harm, number = self.harm
        self.harm = None
        if harm == "exit":
            self._exit_in(call, number)
        close()
        await self._process.world.clock.sleep(max(_STOP_SECONDS))
        return Interrupted(f"has failed: {harm}", has_run=harm == "timeout")

    def report_bug(self, source: str, error: BaseException) -> None:
        """Implement ``World.report_bug``."""
        # A killed member still unwinds, but nothing that it does takes effect. ``RunawayCall`` ends the run.
        is_bug = self._process.alive and not isinstance(error, RunawayCall)
        if is_bug and self._on_unawaited_error is not None:
            self._on_unawaited_error(f"{source} on {self._process.host.name}", error)

    def _exit_in(self, call: UserCall, number: int) -> None:
        """End the process, and raise ``ProcessDied``."""
        if self._process.alive:
            self.harmful_calls.exits[self._process.host.name, call.name, number] += 1
            self.harmful_calls.end_process(self._process)
        self._process.check()

    def read_record(self, name: str, size: int) -> bytes:
        """As in ``UserCode``."""
        return self._records.get(name, b"")[:size]

    def write_record(self, name: str, data: bytes) -> None:
        """As in ``UserCode``."""
        # After a conversion has requested an exit, a real process would not reach the rest of its batch.
        has_exited = self.harm is not None and self.harm[0] == "exit"
        if self._process.alive and not has_exited:
            self._records[name] = data

    def close_records(self) -> None:
        """As in ``UserCode``. A simulated record has no file."""


@contextmanager
def abort_runaway_calls(engine: Engine) -> Iterator[None]:
    """Raise ``RunawayCall`` from the body if a call on ``engine`` uses more than ``CPU_SECONDS``."""
    reports: list[str] = []

    def running() -> tuple[int, UserCall] | None:
        """Return a value that changes with each call. It has the ID, because two calls can be equal."""
        call = _running_call
        return None if call is None else (id(call), call)

    def report(progress: tuple[int, UserCall], stack: str) -> None:
        global _running_call
        _, call = progress
        reports.append(
            f"{call.name} has not returned after {CPU_SECONDS:g} s of CPU time. A real member would "
            f"interrupt and reject it:\n{stack}"
        )
        _running_call = None

    try:
        with interrupt_stalls(running, CPU_SECONDS, RunawayCall, report, lambda: engine.loop_thread):
            yield
    finally:
        if reports:
            raise RunawayCall(reports[0]) from None
