"""Keep a long computation on the member's state valid while other work runs between its steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps

T = TypeVar("T")


def restarting(current: Callable[[], Machine], begin: Callable[[Machine], Steps[T]]) -> Steps[T]:
    """Run the steps of a computation, and restart it whenever a snapshot replaces the state machine.

    Args:
        current: Returns the member's state machine.
        begin: Starts the computation on a state machine.
    """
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
