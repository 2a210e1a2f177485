"""Contract of the IoWaker interface, real and simulated."""

from __future__ import annotations

import errno
from functools import partial

import pytest
import trio

from tercet.net.world import PlainIoWaker, World

from tests.support.contract.machines import Machine
from tests.support.contract.streams import pair


def test_sleep_lasts_until_another_task_wakes_it(machine: Machine) -> None:
    async def body(world: World) -> None:
        waker = world.new_waker()
        wakes = 0

        async def wake() -> None:
            nonlocal wakes
            while True:
                await world.clock.sleep(0.001)
                if waker.task is not None:
                    wakes += 1
                    waker.wake()
                    assert waker.task is None

        async def loop() -> None:
            for sleeps in range(1, 4):
                waker.wake()  # not remembered
                await waker.sleep_until(world.clock.monotonic() + 1000)
                assert wakes == sleeps

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wake)
            await waker.run(loop)
            nursery.cancel_scope.cancel()

    machine.run(body)


@pytest.mark.parametrize("is_fallback", [False, True])
def test_sleep_ends_at_its_own_deadline(machine: Machine, is_fallback: bool) -> None:
    async def body(world: World) -> None:
        clock = world.clock
        waker = PlainIoWaker(clock) if is_fallback else world.new_waker()

        async def wake_once() -> None:
            await clock.sleep(0.01)
            waker.wake()

        async def loop() -> None:
            nursery.start_soon(wake_once)
            await waker.sleep_until(clock.monotonic() + 1000)
            deadline = clock.monotonic() + 0.01
            await waker.sleep_until(deadline)  # earlier than the previous one
            assert clock.monotonic() >= deadline - 1e-9
            await waker.sleep_until(deadline)  # it has passed
            # A deadline that passes between two sleeps must not end the second one.
            async with trio.open_nursery() as waking:  # a late wake-up must not reach the second sleep
                waking.start_soon(wake_once)
                await waker.sleep_until(clock.monotonic() + 0.05)
            await clock.sleep(0.06)
            deadline = clock.monotonic() + 0.02
            await waker.sleep_until(deadline)
            assert clock.monotonic() >= deadline - 1e-9

        async with trio.open_nursery() as nursery:
            await waker.run(loop)

    machine.run(body)


@pytest.mark.parametrize("urgent", [False, True])
def test_connections_are_served_before_during_and_after_several_loops(machine: Machine, urgent: bool) -> None:
    async def body(world: World) -> None:
        client, server = await pair(world)

        def echo(data: bytes) -> bool:
            server.try_send(data)
            return True

        async def check() -> None:
            for _ in range(3):
                await client.send_all(b"x")
                assert await client.receive(1) == b"x"

        async def member(is_busy: bool, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
            waker = world.new_waker()

            async def loop() -> None:
                task_status.started(scope)
                for _ in range(20 if is_busy else 0):
                    await waker.checkpoint()
                await waker.sleep_until(world.clock.monotonic() + 1000)

            with trio.CancelScope() as scope:
                await waker.run(loop)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(server.receive_each, echo, urgent=urgent))
            await check()
            scopes = [await nursery.start(member, is_busy) for is_busy in (True, False)]
            for scope in scopes:
                await check()
                scope.cancel()
            await check()
            nursery.cancel_scope.cancel()
        client.close()
        server.close()

    machine.run(body)


def test_a_started_write_reports_its_result_later(machine: Machine) -> None:
    machine.run(partial(_write_twice, folder=machine.folder))


async def _write_twice(world: World, folder: str) -> None:
    waker = world.new_waker()
    file = world.disk.open(f"{folder}/file", create=True)

    async def write(offset: int) -> float | OSError:
        results: list[float | OSError] = []

        def done(result: float | OSError) -> None:
            results.append(result)
            waker.wake()

        waker.start_persist(file, offset, b"ab", done)
        assert results == []
        await waker.checkpoint()
        while not results:
            await waker.sleep_until(world.clock.monotonic() + 1000)
        return results[0]

    async def loop() -> None:
        assert isinstance(await write(0), float)
        assert isinstance(await write(2), float)
        file.close()
        error = await write(4)
        assert isinstance(error, OSError) and error.errno == errno.EBADF

    await waker.run(loop)
    assert world.disk.read(f"{folder}/file") == b"abab"


def test_an_error_of_the_callback_ends_the_loop(machine: Machine) -> None:
    def done(result: float | OSError) -> None:
        raise ValueError("planted")

    async def body(world: World) -> None:
        waker = world.new_waker()
        file = world.disk.open(f"{machine.folder}/file", create=True)

        async def loop() -> None:
            waker.start_persist(file, 0, b"ab", done)
            await waker.sleep_until(world.clock.monotonic() + 1000)

        with pytest.raises((ValueError, ExceptionGroup)) as raised:
            await waker.run(loop)
        assert "planted" in repr(raised.value)
        file.close()

    machine.run(body)
