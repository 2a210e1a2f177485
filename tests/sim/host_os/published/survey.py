"""More published packages under faults. tests/upstream/findings/README.md lists the bugs."""

from __future__ import annotations

import asyncio
import json
import os
import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import amqtt.broker
import distlockd.client
import distlockd.exceptions
import distlockd.server
import paho.mqtt.client as paho
import persistqueue
import pyraft.raft
import queuelib
import trio

import tercet
from tercet import SimulatedWorld

from .failures import finds

# -- queues on disk ---------------------------------------------------------------------------------


async def queue_keeps_items(world: SimulatedWorld, open_queue: Callable[[], Any], workers: int) -> None:
    """Every item whose ``put`` has returned is processed, although the program restarts."""
    added, processed = set(), set()

    def work(jobs: Any) -> None:
        with suppress(persistqueue.Empty):
            while True:
                item = jobs.get(timeout=1)
                time.sleep(world.random.uniform(0.01, 0.1))
                processed.add(item)
                jobs.ack(item) if hasattr(jobs, "ack") else jobs.task_done()

    def program() -> None:
        jobs = open_queue()
        threads = [threading.Thread(target=work, args=(jobs,)) for _ in range(workers)]
        for thread in threads:
            thread.start()
        for item in range(len(added) + 1, 21):
            jobs.put(item)
            added.add(item)
            time.sleep(0.02)
        for thread in threads:
            thread.join()

    await world.host("app").run(program)
    assert added <= processed, f"items {added - processed} are lost"


@finds(AssertionError, "are lost", faults_max=1)
@tercet.simulate(faults="kill", seeds=100)
async def test_persist_queue_loses_the_item_in_progress_in_a_kill(world: SimulatedWorld) -> None:
    await queue_keeps_items(world, lambda: persistqueue.Queue("jobs", chunksize=5), workers=1)


def open_acknowledged_queue(*, syncs_directory: bool) -> Any:
    jobs = persistqueue.SQLiteAckQueue("jobs", multithreading=True)
    if syncs_directory:  # persist-queue creates "jobs", but does not sync its parent
        os.fsync(parent := os.open(".", os.O_RDONLY))
        os.close(parent)
    return jobs


@finds(AssertionError, "are lost", faults_max=1)
@tercet.simulate(faults="power-cut", seeds=100)
async def test_persist_queue_loses_its_new_directory_in_a_power_cut(world: SimulatedWorld) -> None:
    await queue_keeps_items(world, lambda: open_acknowledged_queue(syncs_directory=False), workers=2)


@tercet.simulate(faults="kill,power-cut", seeds=100)
async def test_persist_queue_with_acknowledgments_survives_crashes(world: SimulatedWorld) -> None:
    await queue_keeps_items(world, lambda: open_acknowledged_queue(syncs_directory=True), workers=2)


async def queuelib_keeps_items(world: SimulatedWorld, kind: Any) -> None:
    added: list[bytes] = []
    found: set[bytes] = set()

    def program() -> None:
        items = kind("items")
        while len(added) < 20:
            items.push(item := b"%d" % len(added))
            added.append(item)
            time.sleep(0.05)
        for item in iter(items.peek, None):  # a crash inside ``pop`` may remove the item
            found.add(item)
            items.pop()
        items.close()

    await world.host("app").run(program)
    assert found >= set(added), "items are lost"


@finds((AssertionError, json.JSONDecodeError), "are lost|Expecting value", faults_max=1)
@tercet.simulate(faults="kill", seeds=100)
async def test_queuelib_disk_queue_loses_items_in_a_kill(world: SimulatedWorld) -> None:
    await queuelib_keeps_items(world, queuelib.FifoDiskQueue)


@tercet.simulate(faults="kill", seeds=100)
async def test_queuelib_sqlite_queue_survives_kills(world: SimulatedWorld) -> None:
    await queuelib_keeps_items(world, queuelib.queue.FifoSQLiteQueue)


@finds(AssertionError, "are lost", faults_max=1)
@tercet.simulate(faults="power-cut", seeds=100)
async def test_queuelib_sqlite_queue_loses_its_last_item_in_a_power_cut(world: SimulatedWorld) -> None:
    await queuelib_keeps_items(world, queuelib.queue.FifoSQLiteQueue)


# -- a lock server ----------------------------------------------------------------------------------


async def distlockd_grants_every_lock(world: SimulatedWorld) -> None:
    holders: list[str] = []

    def serve() -> None:
        distlockd.server.locks.clear()  # module state, which a real restart would clear
        asyncio.run(distlockd.server.main("0.0.0.0", 9999))

    def work(name: str) -> None:
        client = distlockd.client.Client("locks", 9999)
        time.sleep(0.1)
        with suppress(ValueError):
            holders.remove(name)  # it was killed while it held the lock
        for _ in range(5):
            while True:
                with suppress(
                    distlockd.exceptions.LockAcquisitionTimeout, distlockd.exceptions.ConnectionError
                ):
                    if client.acquire("lock", timeout=0.5):
                        break
                assert world.now < 3 * distlockd.server.STALE_LOCK_TIMEOUT, "the lock is never released"
                time.sleep(300)
            assert not holders, "two holders"
            holders.append(name)
            time.sleep(0.05)
            holders.remove(name)
            with suppress(distlockd.exceptions.LockReleaseError, distlockd.exceptions.ConnectionError):
                client.release("lock")

    world.host("locks", serve)
    for program in [world.host(name).start(work, name) for name in "ab"]:
        await program.wait()


@tercet.simulate(faults="pause,latency,loss", seeds=100, limit=20_000)
async def test_distlockd_excludes_under_pauses_and_delays(world: SimulatedWorld) -> None:
    await distlockd_grants_every_lock(world)


@finds(AssertionError, "never released", faults_max=0)
@tercet.simulate(faults="none", seeds=1, limit=20_000)
async def test_distlockd_never_expires_the_lock_of_a_dead_client(world: SimulatedWorld) -> None:
    async def kill_holder() -> None:
        await trio.sleep(0.13)
        for name in "ab":
            world.inflict("kill", name).heal()

    world.host("killer", kill_holder)
    await distlockd_grants_every_lock(world)


# -- replication ------------------------------------------------------------------------------------


async def pyraft_keeps_writes(world: SimulatedWorld) -> None:
    ensemble, nodes, acknowledged = {name: f"{name}:5010" for name in "abc"}, {}, set()

    def node(name: str) -> None:
        nodes[name] = raft = pyraft.raft.RaftNode(name, ensemble[name], ensemble)
        raft.start()
        while True:
            time.sleep(0.5)
            if raft.state == "l" and len(acknowledged) < 20:
                with suppress(pyraft.raft.RaftException):
                    if raft.propose(["set", key := f"{name}-{world.now:.3f}", "value"]) is True:
                        acknowledged.add(key)

    for name in ensemble:
        world.host(name, node, name)
    while len(acknowledged) < 20:  # noqa: ASYNC110
        await trio.sleep(1)
    await world.wait_until_healed()
    await trio.sleep(30)
    for name, raft in nodes.items():
        assert acknowledged <= raft.data.keys(), f"{name} has lost {sorted(acknowledged - raft.data.keys())}"


@finds(TypeError, "startswith", faults_max=1)
@tercet.simulate(faults="partition,pause", seeds=100)
async def test_pyraft_cannot_read_its_log_for_a_lagging_follower(world: SimulatedWorld) -> None:
    await pyraft_keeps_writes(world)


# -- a message broker -------------------------------------------------------------------------------


async def mqtt_delivers(world: SimulatedWorld, allow_anonymous: bool) -> None:
    """With QoS 1 and a persistent session, a subscriber receives each acknowledged message at least once."""
    received, subscribed = set(), threading.Event()

    async def serve() -> None:
        listeners = {"default": {"type": "tcp", "bind": "0.0.0.0:1883"}}
        plugins = {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": allow_anonymous}}
        await amqtt.broker.Broker({"listeners": listeners, "plugins": plugins}).start()
        await asyncio.Event().wait()

    def connect(name: str) -> Any:
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
        client.username_pw_set(name)
        client.reconnect_delay_set(1, 2)
        client.connect_async("broker", keepalive=5)
        return client

    def subscribe() -> None:
        client = connect("subscriber")
        client.on_connect = lambda *_: client.subscribe("topic", qos=1)
        client.on_subscribe = lambda *_: subscribed.set()
        client.on_message = lambda _, __, message: received.add(int(message.payload))
        client.loop_forever(retry_first_connection=True)

    def publish() -> None:
        client, acknowledged = connect("publisher"), queue.Queue[None]()
        client.on_publish = lambda *_: acknowledged.put(None)
        client.loop_start()
        subscribed.wait()
        for number in range(10):
            client.publish("topic", str(number), qos=1)
            acknowledged.get()
            time.sleep(0.2)

    world.host("broker", lambda: asyncio.run(serve()))
    world.host("subscriber", subscribe)
    await world.host("publisher").run(publish)
    await world.wait_until_healed()
    for _ in range(60):
        if len(received) < 10:
            await trio.sleep(1)
    assert len(received) == 10, f"messages {set(range(10)) - received} are lost"


@finds(AssertionError, "are lost", faults_max=1)
@tercet.simulate(faults="reset", seeds=100)
async def test_amqtt_discards_sessions_if_it_allows_anonymous_clients(world: SimulatedWorld) -> None:
    await mqtt_delivers(world, allow_anonymous=True)


@finds(AssertionError, "are lost", faults_max=2)
@tercet.simulate(faults="reset,partition", seeds=100)
async def test_amqtt_loses_messages_when_a_subscriber_reconnects(world: SimulatedWorld) -> None:
    await mqtt_delivers(world, allow_anonymous=False)
