"""The path from a call in production code to the simulated test that runs it. It imports no simulator."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

T = TypeVar("T")


class SimulationHook(Generic[T]):
    """Passes values to the simulated run that is in progress. Outside a run, it discards them."""

    def __init__(self) -> None:
        self._receiver: Callable[[T], None] | None = None

    @property
    def is_active(self) -> bool:
        """Whether a value would reach a run. A hot path checks this before it creates one."""
        return self._receiver is not None

    def send(self, value: T) -> None:
        receiver = self._receiver  # another thread may end the run between the check and the call
        if receiver is not None:
            receiver(value)

    @contextmanager
    def sending_to(self, receiver: Callable[[T], None]) -> Iterator[None]:
        """Pass each value that is sent in the body to ``receiver``."""
        previous = self._receiver
        self._receiver = receiver
        try:
            yield
        finally:
            self._receiver = previous
