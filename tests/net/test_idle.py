"""An idle member waits for events. A poll costs CPU time in production, and in every simulated second."""

from __future__ import annotations

from collections import Counter
from contextlib import AbstractAsyncContextManager, nullcontext

import pytest
import trio

import tercet
from tercet.sim.world.host import CURRENT_PROCESS

from tests.support.plugins.tiers import nightly

PEERS = {name: name for name in ("n1", "n2", "n3")}
SECONDS = 20


class Shop(tercet.StateMachine):
    jobs: tercet.JobTable[int, int]


class StepCounter(trio.abc.Instrument):
    """Counts the steps of the tasks on each host, by the name of the task."""

    def __init__(self) -> None:
        self.steps: dict[str, Counter[str]] = {name: Counter() for name in PEERS}

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT_PROCESS, None)
        if process is not None and process.host.name in PEERS:
            self.steps[process.host.name][task.name] += 1


async def wait_forever(*_: object) -> None:
    await trio.sleep_forever()


def enter(db: tercet.Client, block: str) -> AbstractAsyncContextManager[object]:
    if block == "work":
        return db.work(Shop.jobs, wait_forever, slots=10)
    return db.spread("keys", ["a", "b", "c"], wait_forever) if block == "spread" else nullcontext()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("block", "leader_max", "follower_max"), [("none", 68, 35), ("work", 108, 56), nightly("spread", 96, 55)]
)
def test_idle_member_takes_few_steps_per_second(block: str, leader_max: int, follower_max: int) -> None:
    """A heartbeat takes two steps on the follower, and its response two on the leader."""

    async def serve(name: str) -> None:
        machines = [Shop] if block == "work" else []
        async with tercet.member(name, peers=PEERS, machines=machines) as db, enter(db, block):
            await trio.sleep_forever()

    async def main(world: tercet.SimulatedWorld) -> None:
        for name in PEERS:
            world.host(name).start(serve, name)
        await trio.sleep(10)
        counter = StepCounter()
        trio.lowlevel.add_instrument(counter)
        await trio.sleep(SECONDS)
        trio.lowlevel.remove_instrument(counter)
        for name, steps in counter.steps.items():
            limit = leader_max if name == world.leader else follower_max
            assert limit / 2 < steps.total() / SECONDS <= limit, (name, steps.most_common(12))

    tercet.SimulatedWorld(1).run(main)
