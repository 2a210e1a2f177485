"""A test does not pass if a program or a task has never done its work."""

from __future__ import annotations

import errno
import json
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

import tercet
from tercet.net.common.task_events import TaskAttempt
from tercet.sim.testbed.failing_tasks import FailingTasks


def generator():
    yield


async def async_generator():
    yield


class CallableGenerator:
    def __call__(self):
        yield


@pytest.mark.parametrize(
    "program",
    [
        generator,
        partial(async_generator),
        lambda: generator(),
        lambda: async_generator(),
        CallableGenerator(),
        contextmanager(generator),
        asynccontextmanager(async_generator),
    ],
)
def test_generator_is_no_program(program):
    async def test(world):
        world.host("a", program)
        await trio.sleep(1)

    with pytest.raises(TypeError, match="only creates a generator"):
        tercet.SimulatedWorld(1).run(test)


@pytest.mark.parametrize("program", [lambda: (n for n in ()), lambda: Path().glob("*")])
def test_program_may_return_an_iterator(program):
    async def test(world):
        return list(await world.host("a").run(program))

    assert tercet.SimulatedWorld(1).run(test) == []


async def fail_later():
    await trio.sleep(0.5)
    raise ZeroDivisionError


@pytest.mark.parametrize("program", [fail_later, lambda: fail_later(), lambda: 1 / 0])
@pytest.mark.parametrize("checkpoints", [0, 1])
def test_program_that_has_not_begun_runs_after_the_test(program, checkpoints):
    async def test(world):
        world.host("a", program)
        for _ in range(checkpoints):
            await trio.lowlevel.checkpoint()

    with pytest.raises(ZeroDivisionError):
        tercet.SimulatedWorld(1).run(test)


@pytest.mark.parametrize(
    ("state", "seconds"), [("new", 1), ("begun", 0), ("stopped", 0), ("crash", 0), ("pause", 0)]
)
def test_run_goes_on_only_for_a_program_that_can_begin(state, seconds):
    async def test(world):
        program = world.host("a").start(trio.sleep_forever)
        if state == "begun":
            await trio.sleep(0.1)
        elif state == "stopped":
            await program.stop()
        elif state != "new":
            getattr(world, state)("a")
        return world.now

    world = tercet.SimulatedWorld(1)
    returned_at = world.run(test)
    assert world.now - returned_at == pytest.approx(seconds)


@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("remedy", [None, "heal", "stop"])
def test_program_must_not_wait_for_its_host_until_the_end(fault, remedy):
    async def test(world):
        host = world.host("a")
        with ExitStack() as stack:
            handle = getattr(world, fault)(host)
            if remedy == "heal":
                stack.enter_context(handle)
            program = host.start(trio.sleep_forever)
            await trio.sleep(1)
        if remedy == "stop":
            await program.stop()

    if remedy is None:
        with pytest.raises(ValueError, match="sleep_forever has never run, because its host a"):
            tercet.SimulatedWorld(1).run(test)
    else:
        tercet.SimulatedWorld(1).run(test)


@pytest.mark.parametrize("seconds_after_boot", [0, 1])
@pytest.mark.parametrize("fault", ["kill", "power-cut"])
def test_program_whose_host_crashes_at_once_begins_only_after_the_restart(fault, seconds_after_boot):
    async def test(world):
        host = world.host("a")
        if seconds_after_boot:
            await trio.sleep(seconds_after_boot)
        program = host.start(lambda: world.now)
        with world.inflict(fault, host):
            await trio.sleep(5)
        return await program.wait()

    assert tercet.SimulatedWorld(1).run(test) >= 5


class Mail(tercet.StateMachine):
    letters: tercet.JobTable[int, str]

    @tercet.command
    def post(self) -> None:
        self.letters.add(1, "{")


async def parse(*_):
    await trio.sleep(0.1)
    json.loads("{")


@pytest.mark.costly
@pytest.mark.parametrize("block", ["work", "spread"])
@pytest.mark.parametrize("has_fault", [False, True])
def test_task_that_always_fails_fails_a_run_without_faults(block, has_fault):
    async def test(world):
        if has_fault:
            world.pause(world.host("other"))
        async with tercet.connect() as db:
            await db.call(Mail.post)
            async with (
                db.work(Mail.letters, parse, slots=1) if block == "work" else db.spread("s", ["a"], parse)
            ):
                await trio.sleep(8)

    world = tercet.SimulatedWorld(1, members=1, machines=[Mail])
    if has_fault:
        world.run(test)
    else:
        with pytest.raises(AssertionError, match=r"all \d+ attempts, .*JSONDecodeError.*never_ran.py, line"):
            world.run(test)


@pytest.mark.costly
@pytest.mark.parametrize("is_on_purpose", [False, True])
def test_job_that_always_exceeds_its_timeout_fails_a_run_without_faults(is_on_purpose):
    async def hang(*_):
        try:
            await trio.sleep_forever()
        finally:
            if is_on_purpose:
                raise ConnectionError

    async def test(world):
        async with tercet.connect() as db:
            await db.call(Mail.post)
            async with db.work(Mail.letters, hang, slots=1, timeout=1):
                await trio.sleep(5)

    world = tercet.SimulatedWorld(1, members=1, machines=[Mail])
    if is_on_purpose:
        world.run(test)
    else:
        with pytest.raises(AssertionError, match=r"all \d+ attempts, .*exceeded its timeout"):
            world.run(test)


class CarrierIsDown(Exception):
    pass


BUG = json.JSONDecodeError("bad", "", 0)


@pytest.mark.parametrize(
    ("attempts", "fails"),
    [
        ([BUG], True),
        ([FileNotFoundError()], True),
        ([tercet.Rejected()], True),
        ([ExceptionGroup("", [BUG, ConnectionError()])], True),
        ([BUG, None], False),
        ([None, BUG], False),
        ([ConnectionRefusedError()], False),
        ([ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")], True),
        ([ConnectionError(), BUG], True),
        ([("overdue", 1)], False),
        ([("overdue", 1), ("overdue", 1)], True),
        ([("overdue", 1), ("overdue", 1), None], False),
        ([ExceptionGroup("", [CarrierIsDown()])], False),
        ([tercet.Unavailable()], False),
        ([tercet.OutcomeUnknown()], False),
        ([tercet.Conflict("lost")], False),
        ([("cancelled", 0)], False),
        ([BUG, ("cancelled", 1)], True),
        ([BUG, ("cancelled", 2)], False),
        ([BUG, ("running", 1)], True),
        ([BUG, ("running", 2)], False),
    ],
)
def test_task_fails_unless_an_attempt_gets_further_or_meets_an_outage(attempts, fails):
    async def test(world):
        tasks = FailingTasks(lambda: round(world.now))
        for token, attempt in enumerate(attempts):
            ending, seconds = attempt if isinstance(attempt, tuple) else (attempt, 1)
            tasks.add(TaskAttempt("the task", token))
            await trio.sleep(seconds)
            if ending == "cancelled":
                tasks.add(TaskAttempt("the task", token, has_ended=True, is_interrupted=True))
            elif ending == "overdue":  # its thread has called ``held.check``
                tasks.add(
                    TaskAttempt("the task", token, True, True, tercet.Conflict("lost"), is_overdue=True)
                )
            elif ending != "running":
                tasks.add(TaskAttempt("the task", token, has_ended=True, error=ending))
        return tasks

    tasks = tercet.SimulatedWorld(1).run(test)
    if fails:
        with pytest.raises(AssertionError, match=r"the task has failed in (its only|all 2) attempt"):
            tasks.require_progress()
    else:
        tasks.require_progress()
