"""Long calculations on the member's state, one step to a turn of the scheduler.

The state may only be looked at in the member's own thread, so a calculation that would take seconds is cut
into steps of a few milliseconds (``core.mvcc.incremental``). Between two of them everything else has its
turn: ticks, peers' messages, other clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import trio

from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps

__all__ = ["in_turns", "restarting"]

T = TypeVar("T")


async def in_turns(steps: Steps[T]) -> T:
    """Do all steps, a turn between each two; raises what they raise."""
    try:
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            await trio.lowlevel.checkpoint()
    finally:
        steps.close()


def restarting(current: Callable[[], Machine], begin: Callable[[Machine], Steps[T]]) -> Steps[T]:
    """The steps of ``begin``, begun anew when a snapshot has replaced the machine meanwhile."""
    machine = current()
    steps = begin(machine)
    try:
        while True:
            if current() is not machine:
                steps.close()
                machine = current()
                steps = begin(machine)
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            yield
    finally:
        steps.close()
