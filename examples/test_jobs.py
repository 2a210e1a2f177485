"""Every job is processed despite worker failures."""

import trio
from jobs import work

import tercet

JOBS = [f"job {number}" for number in range(12)]


@tercet.simulate(members=3, clients=3, seeds=3)
async def test_no_job_is_lost(world: tercet.SimulatedWorld) -> None:
    done: list[str] = []

    async def do(job: str) -> None:
        await trio.sleep(0.2)
        done.append(job)

    for host in world.clients:
        host.start(work, do)
    async with tercet.connect() as db:
        for job in JOBS:
            await db.queue("jobs").put(job)
        async for remaining in db.views(prefix="jobs/jobs/"):
            if not remaining:
                break
    assert sorted(set(done)) == sorted(JOBS)


@tercet.simulate(members=3, clients=2, faults="none", seeds=2)
async def test_job_of_a_paused_worker_is_redelivered(world: tercet.SimulatedWorld) -> None:
    done: list[str] = []
    started = trio.Event()

    async def do(job: str) -> None:
        started.set()
        await trio.sleep(1)
        done.append(job)

    one, two = world.clients
    one.start(work, do)
    async with tercet.connect() as db:
        await db.queue("jobs").put("precious")
        await started.wait()
        paused = world.pause(one)
        two.start(work, do)
        await trio.sleep(10)
        assert done == ["precious"]
        paused.heal()
        await trio.sleep(10)
        assert len(done) <= 2  # the first worker may have been paused just before it finished
        assert await db.queue("jobs").size() == 0
