"""Run long computations on the member's state cooperatively.

Only the member's thread may access the state, so a computation that would take seconds is split into steps of
a few milliseconds (``core.mvcc.incremental``). Ticks, peer messages and other clients run between steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import trio

from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps

__all__ = ["restarting", "run_cooperatively"]

T = TypeVar("T")


async def run_cooperatively(steps: Steps[T]) -> T:
    """Run all steps, yielding to the scheduler between them, and return the result."""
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
    """Yield the steps of ``begin``, restarting whenever a snapshot replaces the state machine."""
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
