"""Contract of the UserCode interface, for the worker thread and the simulator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from tercet.net.world import UserJob, World

from tests.support.contract.machines import Machine


@dataclass
class Square:
    """A ``UserCall``."""

    number: int
    name: str = "square"
    is_limited: bool = True
    on_unawaited_error: Callable[[str, BaseException], None] | None = None

    def run(self) -> object:
        return self.number**2


def test_job_receives_the_outcome_of_each_call_in_order(machine: Machine) -> None:
    async def body(world: World) -> None:
        outcomes = []

        def job() -> UserJob:
            for number in range(4):
                outcomes.append((yield Square(number)))

        await world.user_code.run(job(), 60, lambda: None)
        assert outcomes == [0, 1, 4, 9]

    machine.run(body)


def test_error_of_the_job_is_raised_in_the_caller(machine: Machine) -> None:
    async def body(world: World) -> None:
        def job() -> UserJob:
            yield Square(1)
            raise LookupError("of the job")

        with pytest.raises(LookupError, match="of the job"):
            await world.user_code.run(job(), 60, lambda: None)

    machine.run(body)


def test_each_call_record_keeps_its_last_write_after_it_is_closed(machine: Machine) -> None:
    async def body(world: World) -> None:
        user_code = world.user_code

        def job() -> UserJob:
            user_code.write_record("commands", b"old")
            yield Square(2)
            user_code.write_record("commands", b"new")
            user_code.close_records()
            assert user_code.read_record("commands", 10) == b"new"
            assert user_code.read_record("commands", 2) == b"ne"
            assert user_code.read_record("queries", 10) == b""

        await user_code.run(job(), 60, lambda: None)
        user_code.close_records()

    machine.run(body)
