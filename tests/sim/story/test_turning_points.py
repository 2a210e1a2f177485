"""The story of a run with faults shows its rare changes of state, such as elections."""

from __future__ import annotations

import logging
from functools import partial
from itertools import product

import pytest
import trio

import tercet
from tercet.sim.recording.timeline import FaultEvent, StateChange, StateEvent
from tercet.sim.search.failure_report import events_of
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, line_text
from tercet.sim.story.turning_points import turning_points

from tests.support.sim.search.election import election

FAULT = FaultEvent(at=0, fault="pause", targets=("a",))


def change(at: float, path: str, new: str | None, *, is_first: bool = False) -> StateEvent:
    return StateEvent(at=at, host="a", fields={}, changes=(StateChange(path, "0", new),), is_first=is_first)


def test_rare_changes_displace_the_earliest_common_ones() -> None:
    elected = change(0, "role", "'leader'")
    common = [change(at, f"field{at % 8}", str(at)) for at in range(1, 41)]
    assert turning_points([FAULT, elected, *common]) == [elected, *common[:-20:-1]]
    assert not turning_points([elected, *common])


def test_counter_of_routine_work_is_no_turning_point() -> None:
    assert not turning_points([FAULT, *(change(at, "commit", str(at)) for at in range(11))])


def test_collections_and_first_states_are_no_turning_points() -> None:
    collections = [change(1, "log", "[1]"), change(2, "votes", "{1}"), change(3, "log[9]", "1")]
    assert not turning_points(
        [FAULT, change(0, "term", "1", is_first=True), *collections, change(4, "x", None)]
    )


@pytest.mark.costly
def test_story_of_a_storm_shows_every_election() -> None:
    plan = read_plan(
        "1,stable,storm:a/b/c:timeout=300:unit=300:end=9000:longest=2000:faults=80"
        ":cut-off=100+10~change.role=leader"
    )
    config = WorldConfig(members=0, clients=0, limit=60)
    events = events_of(run_test(partial(election, terms_max=3), config, plan, records_calls=True))
    texts = [line_text(line, Labels(events)).text for line in tell_story(events).lines]
    assert sum("'candidate' -> 'leader'" in text for text in texts) == 4
    assert any("term 0 -> 1" in text for text in texts)


@pytest.mark.costly
def test_many_warnings_about_the_failure_displace_no_turning_point_or_fault() -> None:
    async def serve() -> None:
        state = {"term": 0}
        tercet.expose(state)
        for first, second in product("stuvwxyz", repeat=2):
            await trio.sleep(0.1)
            if second == "s":
                state["term"] += 1
            logging.getLogger("service").warning(f"step {first}{second} of 918273")
        await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        world.always(lambda states: True)
        world.host("a", serve)
        world.host("b")
        await trio.sleep(7)
        raise AssertionError("918273 is lost")

    plan = read_plan("0," + ",".join(f"pause@{at}+10:b" for at in range(550, 6000, 700)))
    events = events_of(run_test(test, WorldConfig(members=0, clients=0, limit=60), plan, records_calls=True))
    texts = [line_text(line, Labels(events)).text for line in tell_story(events).lines]
    assert sum("state: term" in text and "->" in text for text in texts) == 8
    assert sum("fault: pause" in text for text in texts) == 8
    assert sum("918273" in text for text in texts) > 20
