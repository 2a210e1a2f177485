"""Make Trio's scheduler a function of a seed: the only module that touches Trio's private names.

Trio shuffles each batch of runnable tasks. Two private names of ``trio._core._run`` decide how: the flag
``_ALLOW_DETERMINISTIC_SCHEDULING`` (sort the batch by birth before shuffling) and the generator ``_r``.
Both are needed: without the flag, the order within a batch follows sets of objects, that is, memory
addresses. ``deterministic_scheduling`` sets both and puts them back; the first use in a process runs a
self-test, so that a Trio that has changed stops us loudly instead of making runs differ silently.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterator, MutableSequence
from contextlib import contextmanager
from importlib.metadata import version
from threading import get_ident
from typing import Any, Protocol, TypeAlias

import trio
import trio._core._run as _trio_run

__all__ = ["SchedulerChanged", "SchedulerHook", "Shuffle", "deterministic_scheduling", "stream", "strike"]

_FLAG = "_ALLOW_DETERMINISTIC_SCHEDULING"
_RANDOM = "_r"
_NURSERY_END = "_nested_child_finished"

Shuffle: TypeAlias = Callable[[MutableSequence[Any]], None]
_checked = False


class SchedulerChanged(RuntimeError):
    """This Trio does not take its order from our seed; no simulation on it can be trusted."""


def stream(seed: int, purpose: str, node: str = "") -> random.Random:
    """The named random stream of one purpose and node; independent of every other stream.

    Text seeds draw alike across hash seeds and Python versions.
    """
    return random.Random(f"{seed}/{purpose}/{node}")


class SchedulerHook(Protocol):
    """Stands between Trio and the tasks that could run now."""

    @property
    def ready(self) -> bool:
        """Tasks that were taken out of a batch wait for the next one: time must not pass before."""

    def __call__(self, batch: list[trio.lowlevel.Task], shuffle: Shuffle) -> None:
        """Put the batch in order, with ``shuffle`` or otherwise; the last one runs first.

        Tasks may be taken out; they do not run before they are put into a later batch.
        """


@contextmanager
def deterministic_scheduling(seed: int, gate: SchedulerHook | None = None) -> Iterator[None]:
    """Let ``trio.run`` inside the body order its tasks by ``seed`` alone.

    Args:
        gate: sees every batch of tasks that could run.

    Raises:
        SchedulerChanged: Trio lacks the names or does not obey them. Nothing is left changed.
    """
    global _checked
    if not _checked:
        _self_test()
        _checked = True
    order = _Order(f"{seed}/scheduler/")
    with _seeded(order if gate is None else _Gated(order, gate)):
        yield


def strike(task: trio.lowlevel.Task, error: BaseException) -> None:
    """Let a task that could run raise ``error`` where it waits, whatever it waited for.

    Nothing happens before its first step, nor at the end of a nursery: Trio must see that one out.
    """
    if inspect.getcoroutinestate(task.coro) == inspect.CORO_CREATED:
        return
    frames = [frame.f_code.co_name for frame, _ in task.iter_await_frames()]
    if _NURSERY_END not in frames[-3:]:
        task._next_send_fn, task._next_send = task.coro.throw, error


class _Order(random.Random):
    """Most batches hold one task: they need no shuffling (nor any draw). Loops in other threads get none."""

    def __init__(self, seed: str) -> None:
        super().__init__(seed)
        self.thread = get_ident()

    def shuffle(self, x: MutableSequence[Any]) -> None:
        if len(x) > 1 and get_ident() == self.thread:
            super().shuffle(x)


class _Gated(random.Random):
    def __init__(self, order: _Order, gate: SchedulerHook) -> None:
        super().__init__(0)
        self._order, self._gate = order, gate

    def shuffle(self, x: MutableSequence[Any]) -> None:
        if get_ident() == self._order.thread:
            assert isinstance(x, list)
            self._gate(x, self._order.shuffle)


@contextmanager
def _seeded(generator: random.Random) -> Iterator[None]:
    module: Any = _trio_run
    saved = getattr(module, _FLAG), getattr(module, _RANDOM)
    setattr(module, _FLAG, True)
    setattr(module, _RANDOM, generator)
    try:
        yield
    finally:
        setattr(module, _FLAG, saved[0])
        setattr(module, _RANDOM, saved[1])


def _self_test() -> None:
    module: Any = _trio_run
    generator = getattr(module, _RANDOM, None)
    if not isinstance(getattr(module, _FLAG, None), bool) or not hasattr(generator, "shuffle"):
        raise SchedulerChanged(f"{_trio()} has no {_FLAG} and {_RANDOM} in trio._core._run")
    first, again, other = (_sample_order(text) for text in ("self-test", "self-test", "another"))
    if first != again:
        raise SchedulerChanged(f"{_trio()}: one seed gave two orders, {first} and {again}")
    if first == other:
        raise SchedulerChanged(f"{_trio()}: the seed does not change the order {first}")


def _trio() -> str:
    return f"trio {version('trio')}"


def _sample_order(text: str) -> list[int]:
    """The order in which forty tasks run that one event wakes (a set of tasks inside Trio)."""
    order: list[int] = []

    async def wait(number: int, event: trio.Event) -> None:
        await event.wait()
        order.append(number)

    async def main() -> None:
        event = trio.Event()
        async with trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(wait, number, event)
            await trio.lowlevel.checkpoint()
            event.set()

    with _seeded(random.Random(text)):
        trio.run(main)
    return order
