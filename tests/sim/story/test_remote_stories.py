"""Stories and diagrams show the calls between processes, their tasks, and the blocks of ``serve``."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import anyio
import pytest
import trio

import tercet
from tercet.reports.run.sequence import NONE, sequence_of
from tercet.sim.search.failure_report import events_of
from tercet.sim.search.runs import SimulationResult
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, line_text

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.remote_services import Deployment, failed_run, keep_serving, retried_payment

pytestmark = pytest.mark.costly

DEPLOYMENTS = [
    Deployment(),
    Deployment("asyncio"),
    Deployment("trio", True),
    nightly(Deployment("asyncio", True)),
]


class Busy(tercet.Rejected):
    pass


class Session:
    @tercet.remote
    async def echo(self, text: str) -> str:
        return text

    @tercet.remote
    async def refuse(self) -> None:
        raise Busy("try later")

    @tercet.remote
    async def parse(self, text: str) -> int:
        if not text:
            raise OSError("no input")
        return int(json.loads(text))

    @tercet.remote
    async def hang(self) -> None:
        await anyio.sleep_forever()

    @tercet.remote
    async def lines(self, hangs: bool) -> AsyncIterator[str]:
        yield "one"
        yield "two"
        if hangs:
            await anyio.sleep_forever()


def story_of(result: SimulationResult) -> list[str]:
    """Return the lines before the failure, without times and line numbers."""
    events = events_of(result)
    labels = Labels(events)
    texts = [line_text(line, labels) for line in tell_story(events).lines[:-1]]
    return [re.sub(r" at \d+\.\d+|  \[\w+\.py:\d+\]", "", f"{item.actor}: {item.text}") for item in texts]


async def use_session(db: tercet.Client) -> None:
    session = db.at("main")
    await anyio.sleep(3)
    await session.call(Session.echo, text="hi")
    with suppress(Busy):
        await session.call(Session.refuse)
    with anyio.move_on_after(6):  # long enough for several pings
        await session.call(Session.hang)
    async with session.stream(Session.lines, True) as lines:
        await anext(lines)
        await anext(lines)
    async with session.stream(Session.lines, False) as lines:
        assert [line async for line in lines] == ["one", "two"]
    await session.call(Session.hang)


async def session_test(deployment: Deployment, world: tercet.SimulatedWorld) -> None:
    deployment.start(world, a=partial(keep_serving, Session()), b=use_session)
    await trio.sleep(14)
    raise AssertionError


@pytest.mark.parametrize("deployment", DEPLOYMENTS, ids=str)
def test_story_has_calls_streams_and_cancellations_and_none_of_their_traffic(deployment: Deployment) -> None:
    result = failed_run(partial(session_test, deployment), members=deployment.members)
    assert [line for line in story_of(result) if "is leader" not in line] == [
        "a: serve(Session, 'main') began with token 2",
        "b > a: at('main').call(Session.echo, text='hi') -> 'hi'",
        "b > a: at('main').call(Session.refuse) raised Busy: try later",
        "a: starts Session.refuse() at 'main' for b",
        "a: Session.refuse at 'main' for b raises Busy: try later",
        "b > a: at('main').call(Session.hang) was cancelled",
        "a: starts Session.hang() at 'main' for b",
        "b: cancels Session.hang at 'main'",
        "a: Session.hang at 'main' for b is cancelled",
        "b > a: at('main').stream(Session.lines, True) received 2 items up to 'two', and was closed",
        "a: starts Session.lines(hangs=True) at 'main' for b",
        "b: cancels Session.lines at 'main'",
        "a: Session.lines at 'main' for b is cancelled",
        "b > a: at('main').stream(Session.lines, False) received 2 items up to 'two', and ended",
        "b > a: at('main').call(Session.hang) ...",
        "a: starts Session.hang() at 'main' for b",
    ]


def test_story_has_the_calls_of_blocking_code_with_their_lines() -> None:
    def use() -> None:
        with tercet.connect_sync() as db:
            db.at("main").call(Session.echo, "hi")
            with db.at("main").stream(Session.lines, False) as lines:
                assert list(lines) == ["one", "two"]
            with suppress(tercet.Unavailable):
                db.at("nobody").call(Session.echo, "hi")

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.serve(Session(), "main"):
            await world.host("b").run(use)
        raise AssertionError

    result = failed_run(test)
    assert story_of(result) == [
        "test: serve(Session, 'main') began with token 2",
        "b > test: at('main').call(Session.echo, 'hi') -> 'hi'",
        "b > test: at('main').stream(Session.lines, False) received 2 items up to 'two', and ended",
        "b: at('nobody').call(Session.echo, 'hi') raised Unavailable: Session.echo at 'nobody' was not run"
        " within 5 s: no process serves that key with this class",
        "test: has stopped serving its Session at 'main'",
    ]
    calls = [event for event in result.timeline if event.kind == "call" and event.host == "b"]
    assert [call.line.function for call in calls] == ["use"] * 3


def test_story_has_a_takeover_and_the_call_that_it_has_interrupted() -> None:
    async def serve() -> None:
        with suppress(tercet.LeaseLost):
            async with tercet.connect() as db, db.serve(Session(), "main"):
                await anyio.sleep_forever()

    async def hang(db: tercet.Client) -> None:
        with suppress(tercet.OutcomeUnknown):
            await db.at("main").call(Session.hang)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", serve)
        Deployment().start(world, c=hang)
        await trio.sleep(1)
        world.host("b", lambda: asyncio.run(serve()))
        await trio.sleep(1)
        raise AssertionError

    story = story_of(failed_run(test))
    assert story[-4] == "b: serve(Session, 'main') began with token 3"
    assert story[-3].startswith("a: loses the key 'main' of its Session: LeaseLost: ")
    assert story[-2:] == [
        "a: Session.hang at 'main' for c is cancelled",
        "a: has stopped serving its Session at 'main'",
    ]


def test_task_of_a_killed_callee_has_no_end() -> None:
    result = failed_run(partial(session_test, Deployment()), "0,kill@4000+60000:a")
    story = story_of(result)
    assert not any("is cancelled" in line or "has stopped" in line for line in story)


def test_same_plan_gives_the_same_story() -> None:
    def story() -> list[str]:
        test = partial(retried_payment, deployment=Deployment("asyncio"))
        events = events_of(failed_run(test, "3,reset@0:b~remote-end1:a"))
        return [f"{line.events[0].at} {line.events[0].text}" for line in tell_story(events).lines]

    assert story() == story()


def arrows_of(result: SimulationResult) -> list[tuple[str, str, str]]:
    """Return the text of each arrow, its target, and the text at its tip or else its look."""
    events = events_of(result)
    diagram = sequence_of(events, tell_story(events), result.hosts).diagram
    texts = diagram.texts
    return [
        (
            texts[step.text],
            diagram.hosts[step.peer],
            texts[step.look if step.read == NONE else diagram.steps[step.read].text],
        )
        for step in diagram.steps
        if texts[step.kind] == "send"
    ]


def test_diagram_draws_a_reply_to_its_caller_only_if_it_has_arrived() -> None:
    result = failed_run(partial(retried_payment, deployment=Deployment()), "0,reset@0:b~remote-end1:a")
    call = "at('main').call(Wallet.pay, 'order-1')"
    request = (f"{call} ...", "a", "starts Wallet.pay(order='order-1') at 'main' for b")
    reply = ("Wallet.pay at 'main' for b returns", "b")
    assert arrows_of(result) == [request, (*reply, "lost"), request, (*reply, f"{call} -> 2")]


def test_concurrent_calls_within_a_process_are_matched_with_their_own_tasks() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.serve(Session(), "main"), trio.open_nursery() as nursery:
            for text in "abcdef":
                nursery.start_soon(db.at("main").call, Session.echo, text)
        raise AssertionError

    arrows = arrows_of(failed_run(test))
    assert len(arrows) == 12
    for text in "abcdef":
        call = f"at('main').call(Session.echo, {text!r})"
        assert (f"{call} ...", "test", f"starts Session.echo(text={text!r}) at 'main' for test") in arrows
        assert ("Session.echo at 'main' for test returns", "test", f"{call} -> {text!r}") in arrows


def run_parser(deployment: Deployment, *texts: str) -> None:
    async def parse(db: tercet.Client) -> None:
        for text in texts:
            with suppress(tercet.OutcomeUnknown):
                await db.at("main").call(Session.parse, text)

    async def test(world: tercet.SimulatedWorld) -> None:
        deployment.start(world, a=partial(keep_serving, Session()), b=parse)
        await trio.sleep(1)

    tercet.SimulatedWorld(1, members=1).run(test)


@pytest.mark.parametrize("deployment", DEPLOYMENTS[:2], ids=str)
def test_bug_in_a_method_fails_the_test_although_its_caller_swallows_the_error(
    deployment: Deployment,
) -> None:
    with pytest.raises(TypeError, match=r"Session\.parse at 'main' on a raised this"):
        run_parser(deployment, "1", "null")


@pytest.mark.parametrize("deployment", DEPLOYMENTS[:2], ids=str)
def test_method_that_fails_in_each_call_fails_a_run_without_faults(deployment: Deployment) -> None:
    message = "the remote method Session.parse has failed in all 2 attempts, with .*JSONDecodeError"
    with pytest.raises(AssertionError, match=message):
        run_parser(deployment, "{", "[")
    run_parser(deployment, "{", "1")
    run_parser(deployment, "")  # its own ``raise`` is deliberate
