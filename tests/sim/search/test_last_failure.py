"""A search begins with the plan of the test's last failure."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
import trio
from hypothesis import settings
from hypothesis.database import InMemoryExampleDatabase

import tercet
from tercet.sim.search import failure_search

from tests.support.sim.search.invocations import invoke


class Project:
    """A test whose program fails after a restart, until ``is_fixed`` is set."""

    def __init__(self) -> None:
        self.settings = settings(database=InMemoryExampleDatabase(), derandomize=False)
        self.is_fixed = False
        self.runs = 0

    async def test(self, world: tercet.SimulatedWorld) -> None:
        self.runs += 1
        starts = []

        async def program() -> None:
            starts.append(world.now)
            await trio.sleep(1)

        await world.host("a").run(program)
        assert self.is_fixed or len(starts) == 1

    def search(self, faults: str = "kill", **options: Any) -> tuple[str, int]:
        """Return the verdict and the number of runs."""
        self.runs = 0
        test: Any = self.settings(tercet.simulate(faults=faults, **options)(self.test))
        invoke(test, pytest_argument="test_a.py::test")
        with suppress(AssertionError):
            test()
            return "passed", self.runs
        return "failed", self.runs


@pytest.fixture
def failed() -> Project:
    project = Project()
    verdict, runs = project.search(seeds=10)
    assert verdict == "failed" and runs > 3
    return project


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [None, 0])
def test_failure_is_repeated_without_search_and_shrinking(failed: Project, seeds: int | None) -> None:
    for _ in range(2):
        assert failed.search(seeds=seeds) == ("failed", 3)  # the baseline, the plan, and its report


@pytest.mark.costly
def test_plan_is_forgotten_once_it_passes(failed: Project) -> None:
    failed.is_fixed = True
    assert [failed.search(seeds=0), failed.search(seeds=0)] == [("passed", 2), ("passed", 1)]


@pytest.mark.costly
@pytest.mark.parametrize("options", [{"faults": "pause"}, {"exempt": ["a"]}, {"longest_fault": 1}], ids=str)
def test_plan_is_not_tried_with_other_allowed_faults(failed: Project, options: dict[str, Any]) -> None:
    assert failed.search(seeds=0, **options) == ("passed", 1)


def test_interrupted_shrinking_is_repeated(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    project = Project()
    monkeypatch.setattr(failure_search, "shrink", interrupt)
    for seeds in (10, 0):
        with pytest.raises(KeyboardInterrupt):
            project.search(seeds=seeds)
        assert f"covered: {project.runs} runs; faults that fired: kill" in capfd.readouterr().err
