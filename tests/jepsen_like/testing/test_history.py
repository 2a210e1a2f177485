"""``tercet.History`` checks recorded calls against a model, and failure reports show client calls."""

from __future__ import annotations

import random
import re
from contextlib import suppress
from typing import Any

import pytest
import trio
from hypothesis.errors import Unsatisfiable

import tercet


class Counter(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self, n: int) -> int:
        self.value += n
        return self.value


class Stack:
    def __init__(self) -> None:
        self.items: list[int] = []

    def push(self, item: int) -> None:
        self.items.append(item)

    def pop(self) -> int:
        return self.items.pop()


class Pool:
    def __init__(self) -> None:
        self.free = {1, 2, 3}

    def take(self) -> int:
        address = tercet.History.choose(self.free)
        self.free.remove(address)
        return address

    def lose_two(self) -> None:
        self.take()
        self.take()

    def count(self) -> int:
        return len(self.free)

    def pop(self) -> int:
        return self.free.pop()

    def peek(self) -> int:
        return random.choice(list(self.free))


def sequential(*calls: tuple[Any, ...]) -> tercet.History:
    """Record calls, each given as a name, arguments, and a result or an exception."""
    history = tercet.History()
    for name, *args, result in calls:

        async def function(*_: object, result: object = result) -> object:
            if isinstance(result, Exception):
                raise result
            return result

        function.__name__ = name
        with suppress(tercet.TercetError):
            trio.run(history.record, function, *args)
    return history


UNKNOWN, REJECTED = tercet.OutcomeUnknown(), tercet.Rejected()


@pytest.mark.parametrize(
    ("model", "calls", "wrong"),
    [
        (Stack, [("push", 1, None), ("push", 2, None), ("pop", 2)], 1),
        (Stack, [("push", 1, UNKNOWN), ("pop", 1)], 2),
        (Stack, [("push", 1, None), ("push", 2, REJECTED), ("pop", 1)], 2),
        (Counter, [("add", 1, UNKNOWN), ("add", 1, 1), ("add", 1, 3)], 4),
        (Pool, [("take", 3), ("take", 1)], 3),
        (Pool, [("lose_two", None), ("take", 2), ("count", 0)], 1),
        (Pool, [("take", UNKNOWN), ("take", 1), ("take", 3), ("count", 0)], 2),
        ("counter", [("add", 2, None), ("add", 3, UNKNOWN), ("read", 5)], 3),
        (dict, [("setdefault", "a", 1, 1), ("setdefault", "a", 2, 1)], 2),
        ("kv", [("put", "a", "1", 2), ("put", "b", "2", 3), ("delete", "a", 1), ("get", "a", None)], "1"),
        ("cas-register", [("write", 1, None), ("cas", 1, 2, True), ("read", 2)], 1),
        ("cas-register", [("write", False, None), ("cas", False, True, True), ("read", True)], False),
        ("cas-register", [("write", True, None), ("cas", True, False, True)], False),
        ("cas-register", [("write", [1], None), ("cas", [1], {"a": 2}, True), ("read", {"a": 2})], [1]),
    ],
)
def test_model_accepts_a_history_and_rejects_a_wrong_last_result(
    model: Any, calls: list[tuple[Any, ...]], wrong: object
) -> None:
    sequential(*calls).check(model)
    with pytest.raises(
        tercet.PropertyViolation, match=rf"(?s)linearizability.*\) -> {re.escape(repr(wrong))}"
    ):
        sequential(*calls[:-1], (*calls[-1][:-1], wrong)).check(model)


@pytest.mark.parametrize(
    ("model", "calls", "message"),
    [
        (Stack, [], "history is empty"),
        (Stack, [("pop", UNKNOWN), ("pop", REJECTED)], "none of the 2 recorded calls has succeeded"),
        (Stack, [("push", 1, None), ("pop", REJECTED)], "pop: 0 succeeded, 1 failed, 0 unknown"),
        (Pool, [("take", REJECTED), ("count", 3)], "nothing to check"),
        ("register", [("write", 1, None), ("read", UNKNOWN)], "no read has succeeded"),
        ("kv", [("put", "a", "1", REJECTED), ("get", "a", None)], "no write is known"),
        (Pool, [("pop", 2)], "pop is not deterministic.*History.choose"),
        (Pool, [("peek", 4)], "peek is not deterministic"),
        (Stack, [("peek", 1)], "no method 'peek'"),
        (trio.Lock, [("acquire", None)], "Lock.acquire is async"),
        ("register", [("write", "key", 1, None)], r"does not support write\('key', 1\)"),
        ("kv", [("txn", "a", 1)], "no operation 'txn'"),
        ("queue", [("pop", 1)], "unknown model"),
    ],
)
def test_history_that_cannot_be_checked_is_an_error(model: Any, calls: list[Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        sequential(*calls).check(model)


def test_lost_update_names_the_property_and_shows_the_calls() -> None:
    @tercet.simulate(members=1, clients=2, faults="none", seeds=5)
    async def test(world: tercet.SimulatedWorld) -> None:
        history = tercet.History()

        async def add(n: int) -> int:
            async with tercet.connect() as db:
                value = int(await db.get("visits") or 0) + n
                await db.put("visits", str(value))
                return value

        await world.run_clients(history.record, add, 1)
        history.check(Counter)

    with pytest.raises(tercet.PropertyViolation, match="Violated property: linearizability") as caught:
        test()
    for client in ("c1", "c2"):
        assert f"{client}  add(1) -> 1" in str(caught.value)
        assert f"{client}  get('visits') -> None at" in caught.value.__notes__[-1]
    assert "range(" not in caught.value.__notes__[-1]


def test_timeline_and_trace_show_machine_calls_errors_and_locks() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.lock("jobs", ttl=9):
            await db.call(Counter.add, n=3, held=tercet.UNFENCED)
            with suppress(tercet.Rejected):
                await db.put("", "x", held=tercet.UNFENCED)

    trace: list[bytes] = []
    world = tercet.SimulatedWorld(1, members=1, machines=[Counter], trace=trace.append)
    world.run(test)
    assert [re.sub(r"(: .*)? at [\d.]+$", "", event.text) for event in world.timeline] == [
        "lock('jobs', ttl=9) acquired",
        "counter.add(n=3, held=tercet.UNFENCED) -> 3",
        "put('', 'x', held=tercet.UNFENCED) raised RpcRejected",
        "end of lock('jobs', ttl=9) released",
    ]
    assert b"test counter.add(n=3, held=tercet.UNFENCED) -> 3" in b"".join(trace)


@pytest.mark.costly
def test_simulated_test_fails_if_no_call_succeeds_in_any_run() -> None:
    history = sequential(("pop", UNKNOWN))

    @tercet.simulate(members=0, faults="none", seeds=2)
    async def test(world: tercet.SimulatedWorld) -> None:
        history.check(Stack)

    with pytest.raises(Unsatisfiable, match="a history had nothing to check"):
        test()


@pytest.mark.parametrize(("model", "write", "read"), [("register", "write", "read"), (Stack, "push", "pop")])
def test_violation_lists_the_rejected_write_of_the_value(model: Any, write: str, read: str) -> None:
    with pytest.raises(tercet.PropertyViolation, match=r"\(77\) -> rejected"):
        sequential((write, 1, None), (write, 77, REJECTED), (read, 77)).check(model)
