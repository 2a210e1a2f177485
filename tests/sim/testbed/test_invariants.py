"""``world.always`` sees each state that ``tercet.expose`` shows between two steps, and changes nothing."""

# ruff: noqa: ASYNC230, ASYNC251

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import sys
import threading
import time
from collections import defaultdict, deque
from dataclasses import dataclass
from enum import Enum
from importlib import import_module
from math import inf
from typing import NamedTuple

import pytest
import trio

import tercet
from tercet.sim.engine.engine import SECOND
from tercet.sim.host_os import preemption
from tercet.sim.host_os.kernel import current_process
from tercet.sim.host_os.preemption import Preempt
from tercet.sim.testbed.control import WorldControl


def states_seen(program, *, seconds=5, seed=1, **options):
    """Return each state of the host "a" that an invariant has seen."""
    seen = []

    async def test(world):
        world.always(lambda states: seen.append(states["a"]))
        world.host("a", program)
        await trio.sleep(seconds)

    tercet.SimulatedWorld(seed, **options).run(test)
    return seen


async def count_with(sleep):
    state = {"count": 0}
    tercet.expose(state)
    for _ in range(3):
        await sleep(0)
        state["count"] = -1  # in the middle of a step
        state["count"] = len(state) + state.setdefault("last", 0)
        state["last"] = state["count"]


async def sleep_in_thread(seconds):
    time.sleep(seconds)


def count_in_thread():
    with pytest.raises(StopIteration):
        count_with(sleep_in_thread).send(None)


@pytest.mark.costly
@pytest.mark.parametrize(
    "program",
    [lambda: count_with(trio.sleep), lambda: asyncio.run(count_with(asyncio.sleep)), count_in_thread],
    ids=["trio", "asyncio", "thread"],
)
def test_invariant_sees_each_step_even_if_no_time_passes(program):
    assert [state.count for state in states_seen(program)] == [0, 1, 3, 5]


async def lead(seconds):
    until = time.monotonic() + seconds
    tercet.expose(lambda: {"leads": time.monotonic() < until})
    await trio.sleep_forever()


def one_leader(states):
    assert sum(state.leads for state in states.values()) <= 1


@pytest.mark.parametrize(("delay", "fails"), [(0.9, True), (1.1, False)])
def test_other_hosts_are_read_again_because_leases_expire(delay, fails):
    async def test(world):
        world.always(one_leader)
        world.host("a", lead, 1)
        await trio.sleep(delay)
        world.host("b", lead, 1)
        await trio.sleep(5)

    world = tercet.SimulatedWorld(1)
    if not fails:
        return world.run(test)
    with pytest.raises(AssertionError) as caught:
        world.run(test)
    assert world.now < 1
    assert "The states:\n  a (leads=True)\n  b (leads=True)" in caught.value.__notes__


@pytest.mark.parametrize(("fault", "hosts"), [("crash", ["b"]), ("pause", ["a", "b"])])
def test_crashed_host_is_absent_and_paused_host_is_present(fault, hosts):
    seen = []

    async def test(world):
        world.always(lambda states: seen.append(list(states)))
        world.host("a", lead, 9)
        await trio.sleep(1)
        getattr(world, fault)("a")
        world.host("b", lead, 9)
        await trio.sleep(1)

    tercet.SimulatedWorld(1).run(test)
    assert seen == [["a"], hosts]


async def vote(sleep):
    state = {"has_voted": False}
    tercet.expose(state)
    await sleep(1)
    state["has_voted"] = True
    with open("vote", "w") as file:
        os.fsync(file.fileno())
    await sleep(9)


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(
    "program",
    [
        lambda: asyncio.run(vote(asyncio.sleep)),
        lambda: vote(sleep_in_thread).send(None),
    ],
    ids=["asyncio", "thread"],
)
def test_state_that_a_power_cut_in_an_fsync_undoes_is_never_seen(program, crashes):
    votes = []

    async def test(world):
        world.always(lambda states: votes.append(getattr(states.get("a"), "has_voted", None)))
        world.host("a", program)
        world.inflict("slow-disk", "a", amount=500)
        await trio.sleep(1.0001)
        world.host("b", lead, 9)  # a change during the fsync
        await trio.sleep(0.0001)
        if crashes:
            world.crash("a")
        await trio.sleep(5)

    tercet.SimulatedWorld(1).run(test)
    assert votes == ([False, None] if crashes else [False, None, True])


@pytest.mark.parametrize("crashes", [False, True])
def test_step_of_a_stalled_trio_program_is_seen_only_when_the_stall_ends(crashes):
    seen = []

    async def test(world):
        async def program():
            state = {"steps": 0}
            tercet.expose(state)
            await trio.sleep(1)
            state["steps"] = 1
            current_process().host.stall(SECOND)  # as a sync of an embedded member does
            await trio.sleep(9)

        world.always(lambda states: seen.append((round(world.now), states["a"].steps)))
        world.host("a", program)
        await trio.sleep(1.5)
        if crashes:
            world.crash("a")
        await trio.sleep(5)

    tercet.SimulatedWorld(1).run(test)
    assert seen == ([(0, 0)] if crashes else [(0, 0), (2, 1)])


def test_host_that_returns_from_a_step_without_a_change_is_checked_with_the_others():
    async def lead_and_block():
        tercet.expose({"leads": True})
        await asyncio.sleep(1)
        time.sleep(2)
        await asyncio.sleep(9)

    async def test(world):
        world.always(one_leader)
        world.host("a", lambda: asyncio.run(lead_and_block()))
        await trio.sleep(2)
        world.host("b", lead, 9)
        await trio.sleep(5)

    world = tercet.SimulatedWorld(1)
    with pytest.raises(AssertionError):
        world.run(test)
    assert world.now == pytest.approx(3, abs=0.01)


class Bank:
    """Its threads move money under a lock, and sleep while they hold it."""

    def __init__(self):
        self.lock = threading.Lock()
        self.accounts = [10, 10]

    def balances(self):
        with self.lock:
            return {"accounts": self.accounts}

    def move(self, pause):
        for _ in range(5):
            with self.lock:
                self.accounts[0] -= abs(1)
                if pause:
                    time.sleep(pause)
                self.accounts[1] += abs(1)
            time.sleep(0.001)

    async def move_on_asyncio(self):
        for _ in range(5):
            await asyncio.gather(asyncio.to_thread(self.move, 0), asyncio.sleep(0.001))
            self.move(0)


def run_bank(seed, style, *, checks=True, records=False):
    totals = set()

    def program():
        bank = Bank()
        tercet.expose(bank.balances if style == "locked" else bank)
        if style == "asyncio":
            return asyncio.run(bank.move_on_asyncio())
        threads = [threading.Thread(target=bank.move, args=[0.01 * (style == "locked")]) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    async def test(world):
        if checks:
            world.always(lambda states: totals.add(sum(states["a"].accounts)))
        await world.host("a").run(program)

    world = tercet.SimulatedWorld(seed, preempt=Preempt.CALLS | Preempt.CODE)
    if records:
        WorldControl(world).record_calls()
    world.run(test)
    return totals, world.digest, WorldControl(world).kernel.preemptor.fired


@pytest.mark.costly
@pytest.mark.parametrize("style", ["threads", "locked", "asyncio"])
def test_preempted_threads_are_not_seen_and_observing_changes_no_run(style):
    sites = set()
    for seed in range(4):
        totals, *run = run_bank(seed, style)
        assert totals == {20}
        assert run == list(run_bank(seed, style, checks=False)[1:])
        sites |= {fault.site for fault in run[1]}
    assert any("after-abs" in site for site in sites)


@pytest.mark.costly
def test_recording_changes_no_preemption(monkeypatch):
    monkeypatch.setattr(preemption, "_PROFILE_EVENTS_MAX", inf)  # the calls of a recorder count toward it
    assert run_bank(2, "asyncio", records=True) == run_bank(2, "asyncio")


class Role(Enum):
    LEADER = 1


class Entry(NamedTuple):
    term: int
    values: list[int]


@dataclass(frozen=True, order=True)
class Ballot:
    round: int


class Peer:
    __slots__ = ("name", "node", "unset")

    def __init__(self, name, node):
        self.name = name
        self.node = node


class Node:
    def __init__(self):
        self.role = Role.LEADER
        self.ballot = Ballot(1)
        self.log = deque([Entry(1, [7])])
        self.peers = [Peer("b", self)]
        self.votes = defaultdict(set, {Ballot(1): {"b"}})
        self.socket = socket.socket()
        self.sockets = {"b": self.socket}
        self.names = {self.socket: "b"}
        self._private = 1


def test_each_invariant_gets_its_own_copy_of_the_public_data():
    node = None
    seen = []

    async def program():
        nonlocal node
        node = Node()
        tercet.expose(node)
        await trio.sleep(1)
        node.log[0].values.append(8)
        node.socket.close()

    async def test(world):
        world.always(lambda states: states["a"].log[0].values.clear())
        world.always(lambda states: seen.append(states["a"]))
        await world.host("a").run(program)

    tercet.SimulatedWorld(1).run(test)
    first, second = seen
    assert (first.log, second.log, list(node.log)) == ([(1, [7])], [(1, [7, 8])], [(1, [7, 8])])
    assert first["role"] is Role.LEADER
    assert first.ballot < Ballot(2)
    assert first.votes == {Ballot(1): {"b"}}
    assert first.peers[0].name == "b"
    assert (list(first.sockets), list(first.names.values())) == (["b"], ["b"])
    for not_copied in (first.socket, first.peers[0].node):
        with pytest.raises(TypeError, match="cannot be copied or is part of a cycle"):
            not_copied.close()
    with pytest.raises(AttributeError, match="no field '_private', only role, ballot"):
        _ = first._private


COMMAND = """
import asyncio, dataclasses, enum, tercet

class Role(enum.Enum):
    FOLLOWER = 1
    LEADER = 2

@dataclasses.dataclass(frozen=True)
class Ballot:
    round: int

class Node:
    async def main(self):
        self.role = Role.FOLLOWER
        self.ballot = Ballot(1)
        tercet.expose(self)
        await asyncio.sleep(1)
        self.role = Role.LEADER
        await asyncio.sleep(9)

if __name__ == "__main__":
    asyncio.run(Node().main())
"""


@pytest.mark.costly
def test_states_of_command_lines_have_the_classes_of_the_test(tmp_path, monkeypatch):
    (tmp_path / "exposed_node.py").write_text(COMMAND)
    monkeypatch.syspath_prepend(tmp_path)
    module = import_module("exposed_node")
    monkeypatch.setitem(sys.modules, "exposed_node", sys.modules.pop("exposed_node"))

    async def test(world):
        @world.always
        def one_leader(states):
            assert {state.ballot for state in states.values()} == {module.Ballot(1)}
            return sum(state.role is module.Role.LEADER for state in states.values()) <= 1

        for name in "ab":
            world.host(name, "python exposed_node.py", directory=tmp_path)
        await trio.sleep(5)

    with pytest.raises(AssertionError, match="the invariant one_leader returned False"):
        tercet.SimulatedWorld(1).run(test)


def test_invariant_can_report_a_situation_and_is_counted():
    async def test(world):
        world.always(lambda states: tercet.reached("a leads") if states["a"].leads else None)
        world.host("a", lead, 1)
        await trio.sleep(1)

    world = tercet.SimulatedWorld(1)
    world.run(test)
    assert (world.situations, WorldControl(world).invariant_checks()) == ({"a leads"}, 1)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("state", "invariant", "error", "message"),
    [
        (None, one_leader, ValueError, "the invariant one_leader has never seen a state"),
        (3, one_leader, TypeError, "takes an object.* got 3"),
        (lambda: [1], one_leader, TypeError, r"got a function that returns \[1\]"),
        (lead, one_leader, TypeError, "plain function"),
        (lambda: 1 / 0, one_leader, ZeroDivisionError, "the exposed state of a raised this"),
        ({"leads": True}, lead, TypeError, "an invariant must be a plain function"),
        ({"leads": 0}, lambda states: states["a"].leads, AssertionError, "the invariant returned 0"),
        ({"leads": False}, lambda states: (one.leads for one in states.values()), TypeError, "use all"),
        ({"leads": False}, lambda states: [one.leads for one in states.values()], TypeError, "use all"),
        ({"leads": True}, lambda states: states["b"], LookupError, "no host 'b', only a"),
    ],
)
def test_mistake_fails_the_test_with_its_cause(state, invariant, error, message):
    async def program():
        if state is not None:
            tercet.expose(state)
        await trio.sleep(1)

    async def test(world):
        world.always(invariant)
        await world.host("a").run(program)

    with pytest.raises(error, match=message):
        tercet.SimulatedWorld(1).run(test)


def test_state_that_the_test_itself_exposes_is_rejected():
    async def test(world):
        tercet.expose({"leads": True})

    with pytest.raises(ValueError, match="not in a constructor that the test calls"):
        tercet.SimulatedWorld(1).run(test)


@pytest.mark.parametrize("processes", [1, 2])
def test_field_that_would_hide_another_of_its_host_is_rejected(processes):
    async def program():
        for _ in range(2 // processes):
            tercet.expose({"leads": True})
        await trio.sleep(9)

    async def test(world):
        world.always(one_leader)
        for _ in range(processes):
            world.host("a", program)
        await trio.sleep(1)

    with pytest.raises(ValueError, match="on one host have the field 'leads'"):
        tercet.SimulatedWorld(1).run(test)


def test_each_message_of_a_threads_backlog_is_a_step():
    def program():
        state = {"last": b""}
        tercet.expose(state)
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind(("0.0.0.0", 7))
            for data in (b"1", b"2", b"3"):
                sock.sendto(data, ("a", 7))
                time.sleep(0.1)
            while True:
                state["last"] = sock.recv(9)

    assert [state.last for state in states_seen(program)] == [b"", b"1", b"2", b"3"]


def wait_for_an_event():
    threading.Event().wait(1)


def wait_for_a_file_lock():
    with open("lock", "w") as first, open("lock", "w") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        threading.Timer(1, fcntl.flock, [first, fcntl.LOCK_UN]).start()
        fcntl.flock(second, fcntl.LOCK_EX)


@pytest.mark.parametrize(("wait", "is_seen"), [(wait_for_an_event, True), (wait_for_a_file_lock, False)])
def test_wait_of_a_thread_ends_its_step_unless_it_is_a_file_call(wait, is_seen):
    def program():
        state = {"is_waiting": True}
        tercet.expose(state)
        wait()
        state["is_waiting"] = False
        time.sleep(9)

    assert [state.is_waiting for state in states_seen(program)] == [True] * is_seen + [False]


def test_flat_entries_of_a_log_are_copied_too():
    async def program():
        state = {"dicts": [{"term": 1}], "tuples": [(1, "x")]}
        tercet.expose(state)
        await trio.sleep(1)
        state["dicts"][0]["term"] = 2
        state["tuples"].append((2, "y"))

    assert [vars(state) for state in states_seen(program)] == [
        {"dicts": [{"term": 1}], "tuples": [(1, "x")]},
        {"dicts": [{"term": 2}], "tuples": [(1, "x"), (2, "y")]},
    ]


def test_expose_does_nothing_outside_a_simulation():
    assert tercet.expose(3) is None
