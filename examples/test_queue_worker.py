"""Every job is processed despite worker failures."""

import trio
from queue_worker import work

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
            await put_with_retries(db, job)
        while await has_jobs(db):  # noqa: ASYNC110 - a watch could not start without a quorum
            await trio.sleep(0.2)
    assert sorted(set(done)) == sorted(JOBS)


async def put_with_retries(db: tercet.Client, job: str) -> None:
    """Add a job at least once. A request can time out while the cluster has no quorum."""
    while True:
        try:
            return await db.queue("jobs").put(job)
        except tercet.TercetError:
            await trio.sleep(0.1)


async def has_jobs(db: tercet.Client) -> bool:
    """Return False if the queue is known to be empty."""
    try:
        return await db.queue("jobs").size() > 0
    except tercet.TercetError:
        return True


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
