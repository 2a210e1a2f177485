"""Seeded task scheduling and its self-test."""

from __future__ import annotations

import random
import signal
import threading

import pytest
import trio
import trio._core._run as trio_run

from tercet.sim.engine import seeds


def _order(seed: int) -> list[int]:
    found: list[int] = []

    async def task(number: int) -> None:
        await trio.lowlevel.checkpoint()
        found.append(number)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(task, number)

    with seeds.deterministic_scheduling(seed):
        trio.run(main)
    return found


def test_seed_determines_task_order() -> None:
    assert _order(1) == _order(1)
    assert _order(1) != _order(2)


def test_trio_internals_are_restored() -> None:
    before = trio_run._ALLOW_DETERMINISTIC_SCHEDULING, trio_run._r
    _order(1)
    assert (trio_run._ALLOW_DETERMINISTIC_SCHEDULING, trio_run._r) == before


def test_self_test_rejects_trio_without_private_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeds, "_FLAG", "_GONE")
    with pytest.raises(seeds.SchedulerChanged, match="_GONE"):
        seeds._self_test()


def test_self_test_rejects_trio_that_ignores_the_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random.Random, "shuffle", lambda self, batch: None)
    with pytest.raises(seeds.SchedulerChanged, match="does not change the order"):
        seeds._self_test()


def test_streams_are_independent_and_repeatable() -> None:
    first = [seeds.stream(1, "disk", "n1").random() for _ in range(2)]
    assert first[0] == first[1]
    assert seeds.stream(1, "disk", "n2").random() != first[0]
    assert seeds.stream(2, "disk", "n1").random() != first[0]


def test_a_signal_does_not_change_the_order_in_the_self_test(monkeypatch: pytest.MonkeyPatch) -> None:
    quiet, checkpoint = seeds._sample_order("text"), trio.lowlevel.checkpoint

    async def signal_and_checkpoint() -> None:
        signal.raise_signal(signal.SIGUSR1)
        await checkpoint()

    monkeypatch.setattr(trio.lowlevel, "checkpoint", signal_and_checkpoint)
    previous = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        assert seeds._sample_order("text") == quiet
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_loop_of_another_thread_does_not_change_the_order(monkeypatch: pytest.MonkeyPatch) -> None:
    quiet = seeds._sample_order("text")
    checkpoint = trio.lowlevel.checkpoint

    async def run_two_tasks() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(checkpoint)
            nursery.start_soon(checkpoint)

    async def run_other_loop_and_checkpoint() -> None:
        thread = threading.Thread(target=trio.run, args=(run_two_tasks,))
        thread.start()
        thread.join()
        await checkpoint()

    monkeypatch.setattr(trio.lowlevel, "checkpoint", run_other_loop_and_checkpoint)
    assert seeds._sample_order("text") == quiet
