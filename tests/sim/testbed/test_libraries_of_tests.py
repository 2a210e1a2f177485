"""Libraries that keep or replace the functions which a run replaces."""

from __future__ import annotations

import datetime
import os
import time
from types import SimpleNamespace

import pytest
import trio

import tercet

OPENERS = {None: open}
FILES = SimpleNamespace(open=open, openers={None: open})


def run_on_host(program):
    async def test(world):
        return await world.host("a").run(program)

    return tercet.SimulatedWorld(1).run(test)


@pytest.mark.parametrize("kept", [lambda: OPENERS[None], lambda: FILES.open, lambda: FILES.openers[None]])
def test_open_in_a_table_of_a_module_uses_the_simulated_disk(kept):
    def program():
        kept()("file", "w").close()
        return os.listdir()

    assert run_on_host(program) == ["file"]
    assert kept() is open


@pytest.mark.costly
def test_numpy_saves_to_the_simulated_disk():
    numpy = pytest.importorskip("numpy")

    def program():
        numpy.savetxt("a.txt", numpy.arange(3))
        numpy.save("a.npy", numpy.arange(3))
        return numpy.loadtxt("a.txt").tolist(), numpy.load("a.npy").tolist()

    assert run_on_host(program) == ([0, 1, 2], [0, 1, 2])


@pytest.mark.costly
def test_invariant_compares_numpy_arrays():
    numpy = pytest.importorskip("numpy")

    async def program():
        weights = numpy.zeros(2)
        tercet.expose({"weights": weights})
        await trio.sleep(1)
        weights[1] = 7

    async def test(world):
        seen = []
        world.always(lambda states: seen.append(states["a"].weights.tolist()))
        await world.host("a").run(program)
        return seen

    assert tercet.SimulatedWorld(1).run(test) == [[0, 0], [0, 7]]


@pytest.mark.costly
def test_freezegun_is_suspended_during_a_run():
    freezegun = pytest.importorskip("freezegun")
    seen = set()

    def program():
        started = time.monotonic()
        time.sleep(5)
        seen.add((datetime.datetime.now(datetime.UTC).year, round(time.monotonic() - started)))

    @tercet.simulate(members=1, faults="none", seeds=1)
    async def test(world):
        async with tercet.connect() as db:
            await db.put("key", "value")
        await world.host("a").run(program)

    with freezegun.freeze_time("2020-02-02"):
        test()
        assert datetime.datetime.now(datetime.UTC).year == 2020
    assert seen == {(2033, 5)}
    assert run_on_host(time.time) > 2e9 - 1 > time.time()
