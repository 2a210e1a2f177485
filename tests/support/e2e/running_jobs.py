"""A job table that never runs empty, and its worker: ``running_jobs.py NODE ENDPOINT...``.

The released build runs this file too, so it imports nothing from the tests.
"""

from __future__ import annotations

import logging
import sys

import trio

import tercet


class Deliveries(tercet.StateMachine):
    jobs: tercet.JobTable[int, bool] = tercet.job_options(  # the value: it has been postponed
        max_attempts=100, backoff=0.05, max_backoff=0.2, rate=20, group_rate=10, group_limit=2
    )
    added: int = 0
    is_stopped: bool = False
    finished: dict[str, int]

    def _add(self) -> None:
        self.added += 1
        self.jobs.add(self.added, False, group="odd" if self.added % 2 else "")

    @tercet.command
    def start(self, nodes: list[str]) -> None:
        self.finished = dict.fromkeys(nodes, 0)
        for _ in range(8):
            self._add()

    @tercet.command
    def stop(self) -> None:
        self.is_stopped = True

    @tercet.command
    def postpone(self, key: int) -> None:
        self.jobs[key] = True
        self.jobs.postpone(key, 0)

    @tercet.command
    def finish(self, key: int, node: str) -> None:
        del self.jobs[key]
        self.finished[node] += 1
        if not self.is_stopped:
            self._add()

    @tercet.query
    def finished_by_node(self) -> dict[str, int]:
        return self.finished

    @tercet.query
    def unfinished(self) -> int:
        """Return how many of the added jobs have not finished exactly once."""
        return self.added - sum(self.finished.values())


async def work(node: str, *endpoints: str) -> None:
    async def deliver(key: int, was_postponed: bool, held: tercet.Attempt) -> None:
        if key % 7 == 0 and held.attempt == 1:
            raise ConnectionError
        if key % 5 == 0 and not was_postponed:
            await db.call(Deliveries.postpone, key, held=held)
        else:
            await db.call(Deliveries.finish, key, node, held=held)

    async with (
        tercet.connect(endpoints, timeout=30) as db,
        db.work(Deliveries.jobs, deliver, slots=2, node=node),
    ):
        await trio.sleep_forever()


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    trio.run(work, *sys.argv[1:])
