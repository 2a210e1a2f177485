"""State machines with job tables."""

from __future__ import annotations

from dataclasses import dataclass

import trio

import tercet
from tercet.net.statemachine.jobs.rows import part_name


class Queue(tercet.StateMachine):
    jobs: tercet.JobTable[int, str] = tercet.job_options(max_attempts=3, on_failure="give_up")
    results: tercet.Table[int, str]
    given_up: list[int]

    @tercet.command
    def add(
        self, keys: list[int], value: str = "", priority: int = 0, delay: float = 0, group: str = "",
        label: str = "",
    ) -> None:  # fmt: skip
        for key in keys:
            self.jobs.add(key, value, priority=priority, delay=delay, group=group, label=label)

    @tercet.command
    def change(self, key: int, value: str) -> None:
        self.jobs[key] = value

    @tercet.command
    def cancel(self, key: int) -> None:
        self.jobs.discard(key)

    @tercet.command
    def finish(self, key: int, result: str) -> None:
        del self.jobs[key]
        self.results[key] = self.results.get(key, "") + result

    @tercet.command
    def give_up(self, key: int) -> None:
        self.given_up.append(key)

    @tercet.query
    def counts(self) -> dict[str, int]:
        workers = getattr(self, part_name("jobs", "workers"))
        return self.jobs.counts() | {"jobs": len(self.jobs), "workers": len(workers)}

    @tercet.query
    def status(self, key: int) -> tercet.JobStatus:
        return self.jobs.status(key)

    @tercet.query
    def read(self) -> dict[int, str]:
        return dict(self.results)


async def wait_for_counts(db: tercet.Client, seconds: float = 30, **expected: int) -> None:
    """Wait until ``Queue.counts`` includes the ``expected`` ones."""
    deadline = trio.current_time() + seconds
    while not expected.items() <= (counts := await db.call(Queue.counts)).items():
        assert trio.current_time() < deadline, counts
        await trio.sleep(0.25)


@dataclass
class Price:
    amount: int


class Euros(tercet.StateMachine, name="shop"):
    jobs: tercet.JobTable[int, Price] = tercet.job_options(max_attempts=1)

    @tercet.command
    def add(self, keys: list[int]) -> None:
        for key in keys:
            self.jobs.add(key, Price(key))

    @tercet.command
    def increase(self, key: int, amount: int) -> None:
        self.jobs[key].amount += amount

    @tercet.query
    def errors(self) -> dict[int, str]:
        return {key: self.jobs.status(key).error for key in self.jobs}


class Cents(Euros, name="shop", version=2):
    @tercet.convert(Price, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, int]) -> dict[str, int]:
        if old["amount"] < 0:
            raise tercet.Rejected("a negative price")
        return {"amount": old["amount"] * 100}
