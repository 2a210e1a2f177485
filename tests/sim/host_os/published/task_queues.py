"""Celery, Dramatiq and RQ run from their own commands, with a real Redis, under the default faults.

A producer sends numbered jobs to two workers, and records each one that the queue has accepted. After the
faults, the workers must run a new job, and no accepted job may be lost. A job may run more than once.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
import redis
import trio

import tercet
from tercet import SimulatedWorld

SERVERS = {"redis": "redis"}
SEEDS = 3
WORKLOAD_SECONDS = 4
#: Longer than the redelivery times below, and than the backoff of a worker that reconnects or restarts.
#: kombu needs up to 51 s to abandon a connection to a broker that has lost power.
RECOVERY_SECONDS = 60

RECORD = """
import redis

store = redis.Redis("redis", db=1, socket_timeout=5)

def record(name):
    store.sadd("done", name)
"""

PRODUCER = """
import itertools
import time

import tasks

for count in itertools.count():
    try:
        name = f"job-{tasks.store.incr('jobs'):04}"
        tasks.send(name, delay=2 if count == 1 else 0)
        tasks.store.sadd("accepted", name)
    except tasks.CONNECTION_ERRORS as error:
        print("the outcome is unknown:", error)
    time.sleep(0.5 if count < 3 else 3)
"""

CELERY_TASKS = """
import celery
import kombu.exceptions

CONNECTION_ERRORS = redis.RedisError, kombu.exceptions.OperationalError
app = celery.Celery("tasks", broker="redis://redis", backend="redis://redis")
app.conf.broker_transport_options = {
    "socket_timeout": 5,
    "visibility_timeout": 5,
    "unacked_restore_interval": 2,
    "unacked_restore_throttle": 1,
    "unacked_mutex_expire": 5,
}
task = app.task(record, acks_late=True, autoretry_for=[redis.RedisError], retry_backoff=1, max_retries=None)

def send(name, delay):
    task.apply_async([name], countdown=delay or None, ignore_result=True)
"""

DRAMATIQ_TASKS = """
import dramatiq
from dramatiq.brokers.redis import RedisBroker

CONNECTION_ERRORS = redis.RedisError
broker = RedisBroker(host="redis", socket_timeout=5, heartbeat_timeout=5000, maintenance_chance=200_000)
dramatiq.set_broker(broker)
actor = dramatiq.actor(record, min_backoff=1000, max_backoff=2000)

def send(name, delay):
    actor.send_with_options(args=[name], delay=delay * 1000 or None)
"""

RQ_TASKS = """
from datetime import timedelta

import rq

CONNECTION_ERRORS = redis.RedisError
queue = rq.Queue(connection=redis.Redis("redis", socket_timeout=5))

def send(name, delay):
    if delay:
        queue.enqueue_in(timedelta(seconds=delay), record, name)
    else:
        queue.enqueue(record, name)
"""


def held_by_dramatiq(broker: redis.Redis) -> list[bytes]:
    """Return the messages that live workers have fetched.

    If the response to a fetch is lost, Dramatiq delivers its messages again only after that worker has ended.
    """
    messages = []
    now_ms = time.time() * 1000
    for worker in broker.zrangebyscore("dramatiq:__heartbeats__", now_ms - 5000, "+inf"):
        for queue in ("default", "default.DQ"):
            for message_id in sorted(broker.smembers(f"dramatiq:__acks__.{worker.decode()}.{queue}")):
                messages.append(broker.hget(f"dramatiq:{queue}.msgs", message_id) or b"")
    return messages


def held_by_rq(broker: redis.Redis) -> list[bytes]:
    """Return the descriptions of the jobs that have failed, or that wait for RQ's maintenance.

    RQ does not repeat an interrupted job, but reports it as failed. That takes minutes, and so does the
    replacement of a scheduler. Neither time can be shortened enough with settings.
    """
    entries = broker.lrange("rq:queue:default:intermediate", 0, -1)
    for registry in ("wip", "failed", "scheduled"):
        entries += broker.zrange(f"rq:{registry}:default", 0, -1)
    job_ids = [entry.partition(b":")[0] for entry in entries]
    return [broker.hget(b"rq:job:" + job_id, "description") or b"" for job_id in job_ids]


class TaskQueue(NamedTuple):
    """An application: the rest of its ``tasks.py``, and the command of its workers."""

    tasks: str
    command: str
    #: Returns the messages that are not lost, although their jobs need not run in ``RECOVERY_SECONDS``.
    held: Callable[[redis.Redis], list[bytes]] = lambda _: []


CELERY = TaskQueue(CELERY_TASKS, "celery -A tasks worker -c 2 -P threads")
DRAMATIQ = TaskQueue(DRAMATIQ_TASKS, "dramatiq tasks -p 1 -t 2", held_by_dramatiq)
RQ = TaskQueue(RQ_TASKS, "rq worker -u redis://redis --with-scheduler -w rq.worker.SimpleWorker", held_by_rq)


@pytest.fixture(scope="module")
def projects(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The project directory for each text of ``TaskQueue.tasks``."""
    directories = {}
    for queue in (CELERY, DRAMATIQ, RQ):
        directory = tmp_path_factory.mktemp("project")
        (directory / "tasks.py").write_text(RECORD + queue.tasks)
        (directory / "producer.py").write_text(PRODUCER)
        directories[queue.tasks] = directory
    return directories


def check_jobs(queue: TaskQueue) -> None:
    """Wait until a new job has run, and each job that was accepted earlier has run or is held."""
    broker = redis.Redis("redis")
    store = redis.Redis("redis", db=1)
    accepted = store.smembers("accepted")
    last_name = b"job-%04d" % int(store.get("jobs") or 0)
    for _ in range(RECOVERY_SECONDS):
        time.sleep(1)
        held = b" ".join(queue.held(broker))
        done = store.smembers("done")
        lost = sorted(name for name in accepted - done if name not in held)
        has_recovered = any(name > last_name for name in done)
        if has_recovered and not lost:
            return
    assert has_recovered, "the workers run no new job"
    assert not lost, f"accepted jobs are lost: {lost}"


async def keep_running(world: SimulatedWorld, host: str, command: str) -> None:
    """Start a worker, and again whenever it has exited. After some errors, RQ's exits with the status 0."""
    while True:
        program = world.host(host).start(command)
        while not program.exited:  # noqa: ASYNC110 - ``wait`` would receive the errors that cause a restart
            await trio.sleep(1)


async def runs_accepted_jobs(world: SimulatedWorld, projects: dict[str, Path], queue: TaskQueue) -> None:
    directory = projects[queue.tasks]
    world.host("producer", "python producer.py", directory=directory)
    async with trio.open_nursery() as nursery:
        for host in ("worker1", "worker2"):
            world.host(host, directory=directory)
            nursery.start_soon(keep_running, world, host, queue.command)
        await trio.sleep(WORKLOAD_SECONDS)
        await world.wait_until_healed()
        checker = world.host("checker").start(check_jobs, queue)
        try:
            await checker.wait()
        finally:
            nursery.cancel_scope.cancel()


@tercet.simulate(servers=SERVERS, clients=0, seeds=SEEDS)
async def test_celery_runs_accepted_jobs(world: SimulatedWorld, projects: dict[str, Path]) -> None:
    await runs_accepted_jobs(world, projects, CELERY)


@tercet.simulate(servers=SERVERS, clients=0, seeds=SEEDS)
async def test_dramatiq_keeps_accepted_jobs(world: SimulatedWorld, projects: dict[str, Path]) -> None:
    await runs_accepted_jobs(world, projects, DRAMATIQ)


@tercet.simulate(servers=SERVERS, clients=0, seeds=SEEDS)
async def test_rq_keeps_accepted_jobs(world: SimulatedWorld, projects: dict[str, Path]) -> None:
    await runs_accepted_jobs(world, projects, RQ)
