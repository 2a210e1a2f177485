"""Run the calls of user state machines in a simulation (``World.user_code``).

Calls run inline, so that they see the simulated host and a debugger works. Some jobs take virtual time, as
slow ones do on a real member, so that entries are applied and leaders change in the middle of them.

No simulated timeout can end a call that does not return. The limit here is CPU time, which neither load nor a
breakpoint uses up. It depends on the host, so it fails the whole run and never becomes the result of a call.
"""

from __future__ import annotations

import random
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from typing import Final

from tercet.net.real.user_code import raise_in_thread
from tercet.net.world import Clock, UserCall, UserJob

__all__ = ["RunawayCall", "SimUserCode", "abort_runaway_calls"]

#: CPU seconds that one call may use in a simulation.
CPU_SECONDS = 10.0
#: The probability that a job is slow, and the virtual seconds for which it then stops.
_SLOW: Final = 0.1
_STOP_SECONDS: Final = (0.001, 0.005, 0.02, 0.1)

_running: UserCall | None = None


class RunawayCall(BaseException):
    """A state machine call did not return; the message has its name and stack.

    This is not an ``Exception``, so that a shrinker does not catch it and run the call again.
    """


class SimUserCode:
    """The ``UserCode`` of a simulated process."""

    def __init__(self, clock: Clock, rng: random.Random) -> None:
        self._clock = clock
        self._rng = rng

    async def run(self, job: UserJob, seconds: float, close: Callable[[], None]) -> None:
        """As in ``UserCode``, but ``seconds`` is ignored."""
        global _running
        is_slow, outcome = self._rng.random() < _SLOW, None
        with suppress(StopIteration):
            while True:
                call = job.send(outcome)
                if is_slow and self._rng.random() < 0.5:
                    close()
                    await self._clock.sleep(self._rng.choice(_STOP_SECONDS))
                _running = call
                outcome = call.run()
                if _running is None:
                    raise RunawayCall
                _running = None

    def has_stopped_in(self, attempt: str) -> bool | None:
        """As in ``UserCode``. A simulated process ends only between calls."""
        return False


@contextmanager
def abort_runaway_calls() -> Iterator[None]:
    """Raise ``RunawayCall`` from the body if a call in this thread uses more than ``CPU_SECONDS``."""
    thread, done, stuck = threading.get_ident(), threading.Event(), list[str]()

    def watch() -> None:
        global _running
        watched, since = None, 0.0
        while not done.wait(CPU_SECONDS / 10):
            if (call := _running) is None or call is not watched:
                watched, since = call, time.process_time()
            elif time.process_time() - since >= CPU_SECONDS:
                frames = traceback.walk_stack(sys._current_frames()[thread])
                own = takewhile(lambda one: one[0].f_code is not SimUserCode.run.__code__, frames)
                lines = ((frame, line or frame.f_code.co_firstlineno) for frame, line in own)
                stack = "".join(reversed(traceback.StackSummary.extract(lines, limit=20).format()))
                stuck.append(
                    f"{call.name} has not returned after {CPU_SECONDS:g} s of CPU time. A real member would "
                    f"interrupt and reject it:\n{stack}"
                )
                _running = None
                raise_in_thread(thread, RunawayCall)

    watcher = threading.Thread(target=watch, name="runaway calls", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()
        if stuck:
            raise RunawayCall(stuck[0]) from None
