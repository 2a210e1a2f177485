"""A crash resets the variables that only its host has changed. The summary names the others."""

from __future__ import annotations

import sys
import time
from importlib import import_module
from textwrap import dedent
from unittest import mock

import pytest
import trio

import tercet
from tercet.sim.testbed.control import WorldControl

from tests.support.user_pytest import run_pytest

PROGRAMS = """
import trio

async def serve(seen):
    seen.append(read())
    write()
    await trio.sleep_forever()

async def save():
    write()

async def load():
    return read()
"""
WITH_LIST = "VOTES = []; write = lambda: VOTES.append(1); read = lambda: len(VOTES)"


@pytest.fixture
def define(tmp_path, monkeypatch):
    """Return the function that imports a module with ``read``, ``write`` and the programs."""
    monkeypatch.syspath_prepend(tmp_path)

    def define(source, name="ballots"):
        (tmp_path / f"{name}.py").write_text(dedent(source) + PROGRAMS)
        return import_module(name)

    yield define
    for file in tmp_path.glob("*.py"):
        sys.modules.pop(file.stem, None)


def run(test, **options):
    """Return the result of a test, and the variables that its summary would name."""
    world = tercet.SimulatedWorld(1, **options)
    return world.run(test), set(WorldControl(world).kept_variables())


def reads_around_a_crash(program, hosts="a", fault="power-cut"):
    """Return a test whose result is what the program reads at each of its starts on the host "a"."""

    async def test(world):
        seen = []
        for host in hosts:
            world.host(host, program, seen if host == "a" else [])
            await trio.sleep(1)
        with world.inflict(fault, "a"):
            await trio.sleep(1)
        await trio.sleep(1)
        return seen

    return test


RESET = {
    "list": WITH_LIST,
    "nested": "V = {'a': (set(),)}; write = lambda: V['a'][0].add(1); read = lambda: len(V['a'][0])",
    "number": """
        count = 0
        def write():
            global count
            count += 1
        read = lambda: count
        """,
    "new variable": "write = lambda: globals().update(count=1); read = lambda: globals().get('count', 0)",
    "class attribute": """
        class Node:
            votes = {}
        write = lambda: Node().votes.update(a=1)
        read = lambda: len(Node.votes)
        """,
    "new class attribute": """
        class Node: ...
        write = lambda: setattr(Node, "count", 1)
        read = lambda: getattr(Node, "count", 0)
        """,
    "object": """
        import datetime, threading
        class Store:
            def __init__(self):
                self.lock = threading.Lock()
        STORE = Store()
        write = lambda: setattr(STORE, "day", datetime.date(2000, 1, 1))
        read = lambda: len(vars(STORE)) - 1
        """,
    "slot": """
        class Store:
            __slots__ = ("count",)
        STORE = Store()
        write = lambda: setattr(STORE, "count", 1)
        read = lambda: getattr(STORE, "count", 0)
        """,
    "default argument": """
        def votes(stored=[]):
            return stored
        write = lambda: votes().append(1)
        read = lambda: len(votes())
        """,
    "closure": """
        def create(count=0):
            def write():
                nonlocal count
                count += 1
            return write, lambda: count
        write, read = create()
        """,
    "other module": "import box; write = lambda: box.VOTES.append(1); read = lambda: len(box.VOTES)",
    "import in a function": """
        def votes():
            from box import VOTES
            return VOTES
        write = lambda: votes().append(1)
        read = lambda: len(votes())
        """,
    "handler in a library's object": """
        import argparse, box
        APP = argparse.Namespace(routes={"write": box.write, "read": box.read})
        write = lambda: APP.routes["write"]()
        read = lambda: APP.routes["read"]()
        """,
}


@pytest.mark.parametrize("kind", RESET)
def test_crash_and_end_of_the_run_reset_a_variable(define, kind):
    define(WITH_LIST, "box")
    module = define(RESET[kind])
    test = reads_around_a_crash(module.serve)
    assert [run(test), run(test)] == [([0, 0], set())] * 2


@pytest.mark.parametrize("fault", ["kill", "kill-process", "terminate"])
def test_any_death_of_a_process_resets_its_variable(define, fault):
    assert run(reads_around_a_crash(define(WITH_LIST).serve, fault=fault)) == ([0, 0], set())


@pytest.mark.parametrize("crashes", [False, True])
def test_variable_of_a_finished_program_lasts_until_its_host_crashes(define, crashes):
    module = define(WITH_LIST)

    async def test(world):
        await world.host("a").run(module.save)
        if crashes:
            world.crash("a").heal()
        return await world.host("a").run(module.load)

    assert run(test) == (0 if crashes else 1, set())


KEPT = {
    "queue": "import queue; VOTES = queue.Queue(); write = lambda: VOTES.put(1)\n"
    "read = lambda: VOTES.qsize()",
    "large": "VOTES = [0] * 6000; write = lambda: VOTES.append(1); read = lambda: sum(VOTES)",
    "resource": """
        import threading
        VOTES = []
        write = lambda: VOTES.append(threading.Lock())
        read = lambda: len(VOTES)
        """,
}


@pytest.mark.parametrize("kind", KEPT)
def test_variable_that_cannot_be_restored_is_kept_and_named(define, kind):
    assert run(reads_around_a_crash(define(KEPT[kind]).serve)) == ([0, 1], {"ballots.VOTES"})


def test_flag_is_kept_with_the_metric_that_it_guards(define):
    module = define("""
        import threading
        is_ready = False
        metric = None
        def write():
            global is_ready, metric
            is_ready, metric = True, metric or threading.Lock()
        read = lambda: is_ready
        """)
    assert run(reads_around_a_crash(module.serve)) == ([False, True], {"ballots.is_ready", "ballots.metric"})


def test_variable_of_two_hosts_is_kept_until_the_run_ends(define):
    test = reads_around_a_crash(define(WITH_LIST).serve, hosts="ab")
    assert [run(test), run(test)] == [([0, 2], {"ballots.VOTES"})] * 2


def test_variable_of_a_test_module_is_kept_and_named(define):
    module = define(WITH_LIST, "test_ballots")
    assert run(reads_around_a_crash(module.serve)) == ([0, 1], {"test_ballots.VOTES"})


@pytest.mark.parametrize("way", ["name", "function", "alias"])
def test_variable_that_the_test_reads_is_kept_and_named(define, way):
    module = define(WITH_LIST)
    crash = reads_around_a_crash(module.serve)
    alias = module.VOTES

    async def by_name(world):
        await crash(world)
        return len(module.VOTES)

    async def by_function(world):
        await crash(world)
        return module.read()

    async def by_alias(world):
        await crash(world)
        return len(alias)

    # As a caller of the run, this function would make all three ways count.
    runs = {"name": by_name, "function": by_function, "alias": by_alias}
    assert run_in_other_thread(runs[way]) == (2, {"ballots.VOTES"})


@pytest.mark.parametrize("fake", ["function", "object"])
def test_fake_that_the_test_patches_in_keeps_its_data(define, fake):
    crash = reads_around_a_crash(define(WITH_LIST).serve)

    class Spy(list):
        def __call__(self):
            self.append(1)

    async def test(world):
        calls = Spy()
        with mock.patch("ballots.write", calls if fake == "object" else lambda: calls.append(1)):
            await crash(world)
        return len(calls)

    assert run_in_other_thread(test)[0] == 2


@pytest.mark.costly
def test_teardown_of_a_fixture_finds_what_a_host_has_written(tmp_path):
    (tmp_path / "ballots.py").write_text(WITH_LIST + PROGRAMS)
    source = """
        import ballots, pytest, tercet

        def check():
            count = ballots.read()
            ballots.VOTES.clear()
            assert count == 1

        @pytest.fixture
        def with_yield():
            yield
            check()

        @pytest.fixture
        def with_finalizer(request):
            request.addfinalizer(lambda: check())

        @tercet.simulate(faults="none", seeds=0)
        async def test_yield(world, with_yield):
            await world.host("a").run(ballots.save)

        @tercet.simulate(faults="none", seeds=0)
        async def test_finalizer(world, with_finalizer):
            await world.host("a").run(ballots.save)
        """
    (tmp_path / "test_ballots.py").write_text(dedent(source))
    assert "2 passed" in run_pytest(tmp_path)


def test_own_cached_function_is_named_if_the_run_has_used_it(define):
    module = define("""
        from functools import cache
        from urllib.parse import urlsplit
        @cache
        def store():
            return []
        @cache
        def unused(): ...
        write = lambda: store().append(urlsplit("/") or unused())
        read = lambda: len(store())
        """)
    assert run(reads_around_a_crash(module.serve)) == ([0, 1], {"ballots.store"})


def run_in_other_thread(test):
    return trio.run(trio.to_thread.run_sync, run, test)


def test_variable_that_the_caller_of_the_run_reads_is_kept(define):
    module = define(WITH_LIST)
    run(reads_around_a_crash(module.serve))
    assert module.VOTES == [1, 1]


def test_module_that_registers_itself_during_a_run_stays_registered(define, tmp_path):
    module = define("PLUGINS = []; write = lambda: __import__('plugin'); read = lambda: len(PLUGINS)")
    (tmp_path / "plugin.py").write_text("import ballots; ballots.PLUGINS.append(1)")
    assert run(reads_around_a_crash(module.serve)) == ([0, 1], set())


def test_variable_of_a_module_that_the_run_imports_is_reset(define, tmp_path):
    module = define("""
        def write():
            import late
            late.write()
        def read():
            import late
            return late.read()
        """)
    (tmp_path / "late.py").write_text(WITH_LIST)
    test = reads_around_a_crash(module.serve)
    assert [run(test), run(test)] == [([0, 0], set())] * 2


def test_patches_of_the_run_are_no_changes(define, monkeypatch):
    module = define("from time import time; LIMIT = 1; write = lambda: time(); read = lambda: LIMIT")
    crash = reads_around_a_crash(module.serve)

    async def test(world):
        monkeypatch.setattr(module, "LIMIT", 2)
        return await crash(world)

    assert run(test) == ([2, 2], set())
    assert (vars(module)["LIMIT"], vars(module)["time"]) == (1, time.time)


def test_killed_program_unwinds_before_the_reset(define):
    module = define("""
        ACTIVE = set()
        async def track(seen):
            seen.append(len(ACTIVE))
            ACTIVE.update([1, 2])
            try:
                await trio.sleep_forever()
            finally:
                seen.append(len(ACTIVE))
                ACTIVE.remove(1)
        """)
    seen, kept = run(reads_around_a_crash(module.track))
    assert (seen[:3], kept) == ([0, 2, 0], set())


@pytest.mark.costly
def test_state_machine_loses_its_variable_with_its_member(define):
    module = define("""
        import tercet
        VOTES = []
        class Poll(tercet.StateMachine):
            @tercet.command
            def vote(self) -> int:
                VOTES.append(1)
                return len(VOTES)
        """)

    async def test(world):
        async with tercet.connect(timeout=60) as db:
            counts = [await db.call(module.Poll.vote), await db.call(module.Poll.vote)]
            with world.crash("n1"):
                await trio.sleep(1)
            counts.append(await db.call(module.Poll.vote))
        assert any("has lost the variable ballots.VOTES" in str(event) for event in world.timeline)
        return counts

    assert run(test, members=1, machines=[module.Poll]) == ([1, 2, 1], set())


def test_summary_names_a_kept_variable(define, capsys):
    test = reads_around_a_crash(define(WITH_LIST).serve, hosts="ab")
    tercet.simulate(faults="none", seeds=0)(test)()
    assert "shared by all hosts, even after a crash: ballots.VOTES" in capsys.readouterr().err
