"""The age and the reloads of a mirror under faults. The workload ``mirrors`` checks the states."""

from __future__ import annotations

import math
import time

import pytest
import trio

import tercet
from tercet.net.client.mirror.follower import Follower
from tercet.net.server.services import machine_table_keys

from tests.support.net.client.mirror import Flags, error_of, metric, run
from tests.support.net.client.spread import until
from tests.support.plugins.tiers import nightly


def on_three_members(test):
    return pytest.mark.costly(tercet.simulate(members=3, machines=[Flags], faults="none", seeds=1)(test))


def test_age_counts_from_the_sending_of_a_confirmation(monkeypatch):
    send = Follower._send

    async def delay_response(follower, request):
        response = await send(follower, request)
        await trio.sleep(2)
        return response

    async def test(env, db):
        async with db.mirror(Flags.users, max_age=1) as users:
            assert users.age >= 2
            with pytest.raises(tercet.Unavailable, match=r"last confirmed 2\.0 s ago"):
                users.current()

    monkeypatch.setattr(Follower, "_send", delay_response)
    run(test)


def test_long_poll_confirms_nothing():
    async def test(env, db):
        async with db.mirror(Flags.users, max_age=30) as users:
            await trio.sleep(2)
            await db.call(Flags.put, "c", 0, 1)
            await until(lambda: ("c", 0) in users.current(), 0.1)
            assert users.age >= 2

    run(test)


@pytest.mark.parametrize("fault", ["pause", nightly("isolate"), "no-appends"])
@on_three_members
async def test_mirror_stays_fresh_if_its_follower_fails(world, fault):
    leader = await world.wait_for_leader()
    member = next(name for name in world.members if name != leader)
    endpoints = [f"{name}:2379" for name in sorted(world.members, key=lambda name: name != member)]
    async with (
        tercet.connect(f"{leader}:2379") as writer,
        tercet.connect(*endpoints) as db,
        db.mirror(Flags.users, max_age=2) as users,
    ):
        world.inflict(fault, member)
        for number in range(40):
            await writer.call(Flags.put, "a", number, number + 1)
            assert len(users.current()) >= number - 20
            await trio.sleep(0.1)
        assert len(users.current()) == 40
        assert await metric(db, "reloads_total") == 1


@on_three_members
async def test_lost_quorum_ages_the_copy_and_cancels_nothing(world):
    async with tercet.connect() as db, db.mirror(Flags.users, max_age=1) as users:
        faults = [world.crash(name) for name in world.members[1:]]
        await trio.sleep(1.01)
        assert isinstance(error_of(users.current), tercet.Unavailable)
        with pytest.raises(tercet.Unavailable):
            await users.latest()
        await until(lambda: "no leader" in str(error_of(users.current)))
        assert users.current(math.inf) == {}
        for fault in faults:
            fault.heal()
        await until(lambda: not error_of(users.current))


@on_three_members
async def test_slowness_of_all_members_causes_no_reload(world):
    async with tercet.connect() as db, db.mirror(Flags.users, max_age=0.3) as users:
        for name in world.members:
            world.inflict("latency", name, amount=100)
        await trio.sleep(20)
        assert 0.3 < users.age < 2
        assert await metric(db, "reloads_total") == 0


@pytest.mark.costly
@tercet.simulate(members=1, clients=1, machines=[Flags], faults="none", seeds=1)
async def test_load_may_outlast_the_timeout_on_a_narrow_link(world):
    async with tercet.connect(timeout=2) as db:
        await db.call(Flags.put, "a", 0, 1000, "x" * 300)
        world.inflict("bandwidth", world.members[0], amount=30)
        started = world.now
        async with db.mirror(Flags.users) as users:
            assert len(users.current()) == 1000
            assert world.now - started > 10
            assert await metric(db, "reloads_total") == 0


@pytest.mark.costly
def test_mirror_that_cannot_keep_up_reloads_less_and_less(monkeypatch):
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 1)

    async def test(env, db):
        async with db.mirror(Flags.users) as users:
            with monkeypatch.context() as patches:
                patches.setattr(machine_table_keys._Feed, "_changes_after", lambda *_: None)
                with pytest.raises(tercet.Unavailable, match="rows are still arriving"), trio.fail_after(6):
                    await users.latest()
                await trio.sleep(55)
            assert await metric(db, "reloads_total") < 40
            await until(lambda: not error_of(users.current), 11)

    run(test)


@pytest.mark.costly
def test_changes_during_the_pause_before_a_reload_cause_no_further_pause(monkeypatch):
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 1)
    monkeypatch.setattr(machine_table_keys, "CHANGES_MAX", 4)

    async def write(db, seconds):
        """Write at a rate that the mirror can follow, but not across a pause."""
        for number in range(5 * seconds):
            await db.call(Flags.put, "a", 0, 1, f"user {number}")
            await trio.sleep(0.2)

    async def test(env, db):
        async with db.mirror(Flags.users, max_age=1) as users:
            with monkeypatch.context() as patches:
                patches.setattr(machine_table_keys._Feed, "_changes_after", lambda *_: None)
                await write(db, seconds=20)
            await write(db, seconds=11)
            assert users.age < 1

    run(test)


@pytest.mark.costly
def test_failing_long_polls_are_retried_less_and_less(monkeypatch):
    send = Follower._send
    polls = []

    async def fail_polls(follower, request):
        if request.wait_ms:
            polls.append(request)
            raise tercet.Unavailable("a proxy rejects it")
        return await send(follower, request)

    async def test(env, db):
        async with db.mirror(Flags.users, max_age=3) as users:
            await trio.sleep(10)
            assert len(polls) < 25
            assert users.age < 1.1

    monkeypatch.setattr(Follower, "_send", fail_polls)
    run(test)


@pytest.mark.costly
def test_load_that_starts_again_near_its_end_still_counts_as_progress(monkeypatch):
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 1)
    send = Follower._send
    requests = []

    async def send_slowly(follower, request):
        requests.append(request)
        if len(requests) == 10:
            request.ClearField("cursor")
        await trio.sleep(1)
        return await send(follower, request)

    async def test(env, db):
        await db.call(Flags.put, "c", 0, 7)
        async with db.mirror(Flags.users) as users:
            assert len(users.current()) == 10
            assert await metric(db, "reloads_total") == 1

    monkeypatch.setattr(Follower, "_send", send_slowly)
    run(test)


@pytest.mark.costly
def test_closed_client_ends_its_mirror():
    async def test(env, db):
        async with env.connect() as other:
            users = await other.mirror(Flags.users).__aenter__()
        with pytest.raises(RuntimeError, match="not open"):
            users.current(math.inf)

    run(test)


@tercet.simulate(members=1, clients=1, machines=[Flags], faults="none", seeds=1)
async def test_only_the_first_read_of_a_blocking_mirror_waits_in_an_outage(world):
    def program():
        with tercet.connect_sync(timeout=2) as db:
            users = db.mirror(Flags.users)
            started = time.monotonic()
            assert users.age == math.inf
            assert time.monotonic() - started < 0.1
            assert all(isinstance(error_of(users.current), tercet.Unavailable) for _ in range(3))
            assert 2 <= time.monotonic() - started < 2.5
            with pytest.raises(tercet.Unavailable), db.mirror(Flags.users):
                pytest.fail("the block has started without a copy")

    with world.pause("n1"):
        await world.clients[0].run(program)
