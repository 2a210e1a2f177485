"""Textbook bugs of threads. Each program is correct if its argument is true."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import nullcontext

MODULE_LOCK = threading.Lock()


def in_threads(*functions: Callable[[], object]) -> None:
    threads = [threading.Thread(target=one) for one in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def lock_order(is_correct: bool) -> None:
    own = threading.Lock()

    def forward() -> None:
        with own, MODULE_LOCK:
            pass

    def backward() -> None:
        with MODULE_LOCK, own:
            pass

    in_threads(forward, forward if is_correct else backward)


def split_update(is_correct: bool) -> None:
    lock, balance = threading.RLock(), [0]

    def deposit() -> None:
        with lock if is_correct else nullcontext():
            with lock:
                seen = balance[0]
            with lock:
                balance[0] = seen + 1

    in_threads(deposit, deposit)
    assert balance == [2]


class Client:
    def __init__(self) -> None:
        self.requests: list[str] = []


def lazy_singleton(is_correct: bool) -> None:
    shared: Client | None = None
    used = []

    def use() -> None:
        nonlocal shared
        with MODULE_LOCK if is_correct else nullcontext():
            if shared is None:
                shared = Client()
        used.append(shared)

    in_threads(use, use)
    assert used[0] is used[1]


def missed_notify(is_correct: bool) -> None:
    changed, ready = threading.Condition(), list[bool]()

    def wait() -> None:
        if not ready:
            with changed:
                assert (is_correct and ready) or changed.wait(60)

    def notify() -> None:
        with changed:
            ready.append(True)
            changed.notify()

    in_threads(wait, notify)


def two_preemptions(is_correct: bool) -> None:
    """The reader fails only if it sees both intermediate values."""
    lock, value = threading.RLock(), [0]

    def write() -> None:
        with lock if is_correct else nullcontext():
            for step in (1, 2, 3):
                with lock:
                    value[0] = step

    def read() -> None:
        with lock:
            first = value[0]
        with lock:
            second = value[0]
        assert (first, second) != (1, 2)

    in_threads(write, read)


def change_during_iteration(is_correct: bool) -> None:
    """The reader's loop makes no call."""
    balances = {"a": 1, "b": 0}

    def read() -> None:
        seen, total = balances.copy() if is_correct else balances, 0
        for name in seen:
            total += seen[name]
        assert total == 1

    in_threads(read, lambda: balances.update(a=0, b=1))


BUGS = (lock_order, split_update, lazy_singleton, missed_notify, two_preemptions, change_during_iteration)
