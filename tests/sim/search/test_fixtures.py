"""Each run of a simulated test has its own fixtures, and leaves no test double or stand-in behind."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import BuiltinFunctionType
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import tercet
from tercet.sim.testbed.control import WorldControl
from tercet.sim.testbed.world import SimulatedWorld

three_runs = tercet.simulate(seeds=3, faults="none")


@pytest.fixture(scope="module")
def open_inboxes() -> Iterator[list[object]]:
    inboxes: list[object] = []
    yield inboxes
    assert not inboxes


@pytest.fixture
def inbox(open_inboxes: list[object]) -> Iterator[list[object]]:
    open_inboxes.append([])
    yield []
    open_inboxes.pop()


@pytest.mark.costly
@pytest.mark.parametrize("message", ["a", "b"])
@three_runs
async def test_each_run_gets_a_new_fixture_after_the_old_one_is_torn_down(
    world: SimulatedWorld, inbox: list[object], open_inboxes: list[object], message: str
) -> None:
    inbox.append(message)
    assert inbox == [message]
    assert len(open_inboxes) == 1


@pytest.mark.costly
@settings(max_examples=2)
@given(number=st.integers())
@three_runs
async def test_each_run_of_an_example_gets_a_new_fixture(
    world: SimulatedWorld, inbox: list[object], number: int
) -> None:
    inbox.append(number)
    assert inbox == [number]


@pytest.mark.costly
@three_runs
async def test_caplog_and_capsys_show_only_the_current_run(
    world: SimulatedWorld, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    logger = logging.getLogger("fixtures")
    logger.debug("before the level is set")
    caplog.set_level(logging.DEBUG, "fixtures")
    await world.host("a").run(logger.debug, "logged")
    await world.host("b").run(print, "printed")
    assert [record.message for record in caplog.records if record.name == "fixtures"] == ["logged"]
    assert capsys.readouterr().out == "printed\n"
    print("left unread")


@pytest.fixture
def configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "etc").mkdir()
    path = tmp_path / "etc" / "settings"
    path.write_text("original")
    monkeypatch.setenv("SETTINGS", str(path))
    monkeypatch.setattr(socket, "gethostname", lambda: "patched")
    monkeypatch.setattr(time, "time", mock.Mock(return_value=5.0))
    yield path
    assert path.read_text() == "original"


@pytest.mark.costly
@three_runs
async def test_hosts_see_what_a_fixture_has_prepared_and_change_their_own_copy(
    world: SimulatedWorld, configuration: Path
) -> None:
    def program() -> None:
        assert (socket.gethostname(), time.time()) == ("patched", 5.0)
        assert Path(os.environ["SETTINGS"]).read_text() == "original"
        configuration.write_text("changed")

    await world.host("a").run(program)
    await world.host("b").run(program)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    assert isinstance(time.sleep, BuiltinFunctionType)
    with ExitStack() as stack:
        yield stack


@three_runs
async def test_stand_in_that_a_teardown_puts_back_is_removed(world: SimulatedWorld, stack: ExitStack) -> None:
    stack.enter_context(mock.patch("time.sleep"))


def test_mock_of_the_pid_does_not_remove_the_barrier() -> None:
    def trusted() -> frozenset[str]:
        world = SimulatedWorld(1)
        world.run(lambda world: world.host("a").run(os.getpid))
        return WorldControl(world).untested_assumptions()

    expected = trusted()
    with mock.patch("os.getpid", return_value=3):
        assert trusted() == expected


def test_changes_in_a_run_end_with_it_and_earlier_ones_stay() -> None:
    real = time.sleep, os.getpid, os.getcwd()
    table = {"before": 0}
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setitem(table, "before", 1)
        patch = mock.patch("os.getpid", return_value=7)

        async def test(world: SimulatedWorld) -> None:
            monkeypatch.setitem(table, "undone", 1)
            monkeypatch.chdir("/tmp")
            monkeypatch.undo()
            assert (table, os.getcwd()) == ({"before": 1}, "/data")
            monkeypatch.setattr(time, "sleep", lambda seconds: None)
            patch.start()
            monkeypatch.setattr("os.getpid", lambda: 8)
            monkeypatch.setitem(table, "left", 1)
            monkeypatch.chdir("/tmp")
            assert await world.host("a").run(os.getpid) == 8

        SimulatedWorld(1).run(test)
        assert table == {"before": 1}
        patch.stop()
    assert (time.sleep, os.getpid, os.getcwd()) == real
