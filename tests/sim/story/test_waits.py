"""The story of a simulated test shows why a node does not serve, and no routine warning."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib import import_module
from inspect import getsource

import pytest
import trio

import tercet
from tercet.sim.recording import timeline
from tercet.sim.story import waits
from tercet.sim.story.selection import tell_story
from tercet.sim.testbed.control import WorldControl
from tercet.sim.testbed.world import SimulatedWorld

pytestmark = pytest.mark.costly


async def serve(name: str, port: int = 7101) -> None:
    async with tercet.member(name, peers={"a": f"a:{port}", "b": f"b:{port}"}, timeout=600):
        await trio.sleep_forever()


def warnings_of(test: Callable[[SimulatedWorld], Awaitable[None]]) -> tuple[list[str], list[str]]:
    """Return the warnings in the story of a test that fails at its end, and all that were logged."""
    world = SimulatedWorld(1)
    recorded = WorldControl(world).record_calls()
    world.run(test)
    events = [*recorded(), timeline.TestEndEvent(at=world.now, violation="AssertionError")]
    shown = [line.events[0] for line in tell_story(events).lines]

    def texts(events: list[timeline.TimelineEvent]) -> list[str]:
        logs = [event for event in events if isinstance(event, timeline.LogEvent)]
        return [f"{event.host} {event.text}" for event in logs if event.level == "warn"]

    return texts(shown), texts(events)


def test_story_shows_why_nodes_wait_after_a_restart_on_another_port() -> None:
    async def test(world: SimulatedWorld) -> None:
        programs = [world.host(name).start(serve, name) for name in "ab"]
        await world.wait_for_leader()
        await trio.sleep(1)
        for program in programs:
            await program.stop()
        for name in "ab":
            world.host(name).start(serve, name, 7201)
        await trio.sleep(10)

    shown, logged = warnings_of(test)
    assert shown and all("waiting for peers" in line and "7101" in line for line in shown), logged


def test_story_shows_once_why_a_new_node_waits_among_many_other_events() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("a", serve, "a")
        await trio.sleep(40)
        for number in range(100):
            world.note(f"step {'x' * number}")

    [line], logged = warnings_of(test)
    assert line.startswith("a logs warn: waiting for peers") and "b:7101" in line
    assert len(logged) > 1


def test_story_omits_a_wait_that_has_ended_and_the_warnings_of_a_partition() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("a", serve, "a")
        await trio.sleep(6)
        world.host("b", serve, "b")
        await world.wait_for_leader()
        await trio.sleep(2)
        world.cut("a")
        await trio.sleep(6)

    shown, logged = warnings_of(test)
    assert any("waiting for peers" in line for line in logged)
    assert any("stepped down" in line for line in logged)
    assert not shown


def test_each_listed_module_logs_a_warning() -> None:
    for name in (*waits._OF_STARTS, *waits._OF_OBSTACLES):
        assert '"warn"' in getsource(import_module(f"tercet.net.{name}")), name
