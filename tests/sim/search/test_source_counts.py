"""The summary has the runs of each source, and the distinct exposed states that they have reached."""

from __future__ import annotations

import pytest
import trio

import tercet
from tercet.sim.search import source_counts
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.source_counts import FIRST_RUN, SourceCounts


def run_with_values(*values: object, hosts: str = "a", has_invariant: bool = True) -> SimulationResult:
    """Return a run in which one host after the other exposes each value."""

    async def show() -> None:
        state = {"value": values[0]}
        tercet.expose(state)
        for value in values:
            state["value"] = value
            await trio.sleep(1)
        await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        if has_invariant:
            world.always(lambda states: True)
        for host in hosts:
            world.host(host, show)
            await trio.sleep(len(values))

    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())
    assert result.error is None
    return result


def test_equal_states_count_once_for_each_source_and_once_in_all() -> None:
    counts = SourceCounts()
    counts.add(FIRST_RUN, run_with_values(1, 2, 1))
    assert counts.lines() == []
    counts.add("random", run_with_values(2, 3))
    counts.add("random", run_with_values(3, 4))
    assert counts.lines() == [
        "runs by source: first run 1, random 2",
        "4 distinct exposed states: first run 2, random 3",
    ]


def test_state_consists_of_all_hosts() -> None:
    assert len(run_with_values(1, 2, hosts="ab").state_digests) == 4


def test_order_of_a_set_or_a_dictionary_makes_no_other_state() -> None:
    result = run_with_values({"x": {0, 8}, "y": 1}, None, {"y": 1, "x": {8, 0}})
    assert len(result.state_digests) == 2


def test_integer_without_a_text_does_not_fail_the_run() -> None:
    assert len(run_with_values(10**5000).state_digests) == 1


def test_states_are_not_read_without_an_invariant() -> None:
    counts = SourceCounts()
    counts.add("random", run_with_values(1, 2, has_invariant=False))
    assert counts.lines() == ["runs by source: random 1"]


def test_count_of_states_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_counts, "_STATES_MAX", 2)
    counts = SourceCounts()
    counts.add("random", run_with_values(1, 2))
    counts.add("random", run_with_values(3))
    assert counts.lines()[1] == "at least 2 distinct exposed states: random at least 2"
    assert len(counts._all_states) == 2
