"""Ctrl-C ends a search, even if it arrives where ``KeyboardInterrupt`` is discarded."""

from __future__ import annotations

import gc
import signal
from collections.abc import Callable
from contextlib import suppress

import pytest

import tercet
from tercet.sim.search.summary import Summary

pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

RUNS = 4  # the one without faults, and three seeds


def in_finalizer(number: int) -> None:
    class Resource:
        def __del__(self) -> None:
            signal.raise_signal(number)

    Resource()


def in_callback_of_collector(number: int) -> None:
    """Hypothesis has such a callback, which is the first Python code after a signal during a collection."""
    gc.callbacks.append(lambda phase, _: signal.raise_signal(number) if phase == "stop" else None)
    try:
        gc.collect(0)
    finally:
        gc.callbacks.pop()


def in_handler_of_all_errors(number: int) -> None:
    with suppress(BaseException):
        signal.raise_signal(number)


@pytest.mark.costly
@pytest.mark.parametrize("interrupt", [in_finalizer, in_callback_of_collector, in_handler_of_all_errors])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
@pytest.mark.parametrize("after_runs", [2, RUNS])
def test_discarded_interrupt_between_runs_ends_the_search(
    interrupt: Callable[[int], None], number: int, after_runs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs: list[None] = []
    add_run = Summary.add_run

    def add_run_and_interrupt(*args: object) -> None:
        add_run(*args)  # type: ignore[arg-type]
        if len(runs) == after_runs:
            interrupt(number)

    @tercet.simulate(seeds=RUNS - 1)
    async def test(world: tercet.SimulatedWorld) -> None:
        runs.append(None)

    monkeypatch.setattr(Summary, "add_run", add_run_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        test()
    assert len(runs) == after_runs
    assert signal.getsignal(number) is signal.default_int_handler
