"""A user's search checks Tercet's members only after a failure. The project's own tests always check them."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

import tercet
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.sim.recording.timeline import CheckerNoteEvent
from tercet.sim.search.execution import CHECK_MEMBERS_VARIABLE
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import SimulatedTest, SimulationResult, WorldConfig, create_world, run_in_world

from tests.support.plugins.tiers import nightly
from tests.support.sim import embedded
from tests.support.sim.search.invocations import invoke
from tests.support.user_pytest import run_pytest

BUG_IN_TERCET = "This is a bug in Tercet, not in your test"
PEERS = {"a": "a", "b": "b", "c": "c"}


@pytest.fixture
def as_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(CHECK_MEMBERS_VARIABLE)


@pytest.fixture
def planted_bug() -> Iterator[None]:
    """Plant a bug that the checkers see at every write, and that is harmless without a power cut."""
    with MUTATIONS["ack-before-fsync"].apply():
        yield


async def put(world: tercet.SimulatedWorld) -> None:
    async with tercet.connect(timeout=60) as db:
        await db.put("key", "value", idempotent=True)


def run(test: SimulatedTest, members: int, text: str, *, checks_members: bool) -> SimulationResult:
    config = WorldConfig(members=members, clients=0, limit=600)
    plan = read_plan(text)
    world = create_world(config, plan, trace=None, checks_members=checks_members)
    return run_in_world(test, world, config, plan, records_calls=False)


class Counter(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self) -> None:
        self.value += 1


async def use_standalone_members(world: tercet.SimulatedWorld) -> None:
    async with tercet.connect(timeout=60) as db:
        for number in range(10):
            await db.put(f"key{number}", "value" * 200, idempotent=True)
            await db.get("key0")
            await trio.sleep(0.3)


async def use_embedded_members(world: tercet.SimulatedWorld) -> None:
    async def serve(name: str) -> None:
        async with tercet.member(name, peers=PEERS, machines=[Counter]):
            await trio.sleep_forever()

    for name in PEERS:
        world.host(name, serve, name)
    async with tercet.connect("a:2379,b:2379,c:2379", timeout=60) as db:
        for _ in range(10):
            await db.call(Counter.add)
            await trio.sleep(0.3)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("test", "members", "plan"),
    [
        (use_standalone_members, 3, "1,power-cut@500+400:leader"),
        nightly(use_standalone_members, 3, "2,pct,slow-disk@0+3000:n2=50,pause@300+2000:leader"),
        nightly(use_embedded_members, 0, "3,posix,power-cut@2000+400:a"),
        (use_embedded_members, 0, "4,pct,slow-disk@0+3000:b=50,isolate@2000+2000:a"),
    ],
)
def test_checks_do_not_change_a_run(test: SimulatedTest, members: int, plan: str) -> None:
    checked = run(test, members, plan, checks_members=True)
    unchecked = run(test, members, plan, checks_members=False)
    assert checked.error is None
    assert unchecked.digest == checked.digest
    assert unchecked.coverage == checked.coverage
    assert unchecked.repeats(checked)


@pytest.mark.nightly
def test_note_of_the_checkers_does_not_make_a_run_differ() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        programs = [world.host(name).start(embedded.serve, name) for name in embedded.HOSTS]
        await trio.sleep(3)
        await programs[0].stop()
        await world.host("c1").run(shutil.rmtree, "c1.etcd")
        with world.cut("c1"):  # otherwise its peers would keep it from starting without its data
            program = world.host("c1").start(embedded.serve, "c1")
            await trio.sleep(10)
        with trio.move_on_after(10), suppress(tercet.MemberStopped):
            await program.wait()

    checked = run(test, 0, "1", checks_members=True)
    assert any(isinstance(event, CheckerNoteEvent) for event in checked.timeline)
    assert run(test, 0, "1", checks_members=False).repeats(checked)


@pytest.mark.costly
@pytest.mark.usefixtures("planted_bug")
def test_run_that_preempts_in_code_is_always_checked() -> None:
    assert run(put, 3, "1,preempt=calls", checks_members=False).error is None
    error = run(put, 3, "1,preempt=calls+code", checks_members=False).error
    assert isinstance(error, tercet.PropertyViolation)


@pytest.mark.costly
@pytest.mark.usefixtures("planted_bug")
def test_tests_of_this_repository_check_passing_runs() -> None:
    with pytest.raises(tercet.PropertyViolation, match=BUG_IN_TERCET):
        tercet.simulate(members=3, faults="none", seeds=0)(put)()


@pytest.mark.usefixtures("as_user", "planted_bug")
def test_search_of_a_user_does_not_check_passing_runs() -> None:
    tercet.simulate(members=3, faults="none", seeds=0)(put)()


@pytest.mark.costly
@pytest.mark.usefixtures("as_user", "planted_bug")
def test_failure_of_the_first_run_is_blamed_on_tercet() -> None:
    @tercet.simulate(members=3, faults="none", seeds=0)
    async def test(world: tercet.SimulatedWorld) -> None:
        await put(world)
        raise KeyError("consequence")

    with pytest.raises(tercet.PropertyViolation, match=BUG_IN_TERCET) as caught:
        test()
    assert isinstance(caught.value.__cause__, KeyError)
    assert "nondeterministic" not in caught.value.__notes__[-1]


@pytest.mark.costly
@pytest.mark.usefixtures("as_user", "planted_bug")
def test_example_of_given_is_checked() -> None:
    @settings(database=None)
    @given(data=st.data())
    @tercet.simulate(members=3, faults="none", seeds=0)
    async def test(world: tercet.SimulatedWorld, data: st.DataObject) -> None:
        await put(world)
        raise KeyError(data.draw(st.none()))

    invoke(test)
    with pytest.raises(tercet.PropertyViolation, match=BUG_IN_TERCET):
        test()


#: The test fails only after a kill, but the checkers see the planted bug without any fault.
USER_TEST = """
import pytest, trio, tercet
from tercet.jepsen_like.mutations import MUTATIONS

@pytest.fixture(autouse=True, scope="module")
def planted_bug():
    with MUTATIONS["ack-before-fsync"].apply():
        yield

async def nothing(world):
    pass

async def serve(name, starts):
    starts.append(name)
    async with tercet.member(name, peers={"a": "a", "b": "b", "c": "c"}) as db:
        await db.put(name, "value", idempotent=True)
        await trio.sleep_forever()

@tercet.simulate(faults="kill", seeds=20, setup=SETUP)
async def test_starts_once(world):
    starts = []
    for name in "abc":
        world.host(name, serve, name, starts)
    await trio.sleep(3)
    assert len(starts) == 3, "started twice"
"""


@pytest.mark.costly
@pytest.mark.usefixtures("as_user")
@pytest.mark.parametrize("setup", [None, nightly("nothing")], ids=["one process", "fork server"])
def test_report_shows_the_violation_behind_a_shrunk_failure(tmp_path: Path, setup: str | None) -> None:
    (tmp_path / "test_a.py").write_text(USER_TEST.replace("SETUP", str(setup)))
    output = run_pytest(tmp_path, "--tercet-jobs=1")
    assert "found a failure with 1 injected fault: AssertionError: started twice" in output, output
    assert BUG_IN_TERCET in output, output
    assert "nondeterministic" not in output, output
    assert "state leaked" not in output, output


@pytest.mark.nightly
@pytest.mark.usefixtures("as_user")
def test_replay_is_checked_even_if_the_test_passes(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(USER_TEST.replace("SETUP", "None"))
    assert BUG_IN_TERCET in run_pytest(tmp_path, "--tercet-replay=0")
