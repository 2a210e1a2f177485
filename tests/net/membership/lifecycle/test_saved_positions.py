"""After a restore or a recovery, a saved position leads to the next event, or raises ``EventsLost``."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import trio

import tercet
from tercet.core.apply_version import RAISED_EVENTS
from tercet.core.command import Command
from tercet.core.revision_raise import ROUNDED_MIN
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.core.wire.proto.internal_pb2 import RaiseRevision
from tercet.net.client.machines.subscription import EVENTS

from tests.support.net.deployment import Deployment, Node, on_deployment, simulated
from tests.support.net.earlier_build import supporting_up_to
from tests.support.plugins.tiers import costly_except

HOUR_NS = 3600 * 10**9
BUMP = 1_000_000


@dataclass
class Booked:
    guest: str


class Hotel(tercet.StateMachine):
    events = (Booked,)

    @tercet.command
    def book(self, guest: str) -> int:
        self.emit(Booked(guest))
        return self.last_event()


async def start(site: Deployment, node: Node) -> None:
    await site.start(node)
    await site.until(lambda: node.db)


async def found_alone(site: Deployment, **flags: object) -> Node:
    (node,) = site.add("a")
    node.flags = {"machines": [Hotel], **flags}
    await start(site, node)
    site.detach_checkers()
    await trio.sleep(1)  # the newest apply version becomes active
    return node


async def restore(site: Deployment, node: Node, backup: bytes) -> None:
    await site.restore(node, backup)
    site.lost_ids.clear()  # a restore derives the member's ID from its address
    await start(site, node)


async def book(site: Deployment, node: Node, *guests: str) -> list[int]:
    async with site.connect(node) as db:
        return [await db.call(Hotel.book, guest) for guest in guests]


async def read(db: tercet.Client, since: int, count: int) -> list[tuple[int, str]]:
    events = db.subscribe(Hotel, Booked, since=since)
    received = [await anext(events) for _ in range(count)]
    return [(number, event.guest) for number, event in received]


@pytest.mark.parametrize("saved_count", costly_except([0, 2], [2]))
@on_deployment
async def test_only_positions_of_restored_events_resume_after_each_restore_of_one_file(
    site: Deployment, saved_count: int
) -> None:
    node = await found_alone(site)
    saved = ["saved"] * saved_count
    restored = list(zip(await book(site, node, *saved), saved, strict=True))
    backup = await site.back_up(node)
    undone = await book(site, node, "old", "old")
    for _ in range(2):
        await restore(site, node, backup)
        async with site.connect(node) as db, db.subscribe(Hotel, Booked) as waiting:
            with pytest.raises(tercet.EventsLost):
                await read(db, undone[0], 1)
            numbers = await book(site, node, "new", "new", "new")
            assert max(undone) < numbers[0] < ROUNDED_MIN
            assert await anext(waiting) == (numbers[0], Booked("new"))
            assert waiting.position == numbers[0]
            events = [*restored, *((number, "new") for number in numbers)]
            for since in range(saved_count + 1):
                assert await read(db, since, len(events) - since) == events[since:]
            for since in undone:
                with pytest.raises(tercet.EventsLost, match=f"hotel has no event {since}:") as lost:
                    await read(db, since, 1)
                assert await read(db, lost.value.first - 1, 1) == [(numbers[0], "new")]
        undone += numbers


@pytest.mark.costly
@on_deployment
async def test_named_subscription_crosses_a_gap_but_does_not_start_in_it(site: Deployment) -> None:
    node = await found_alone(site)
    await book(site, node, "saved")
    async with site.connect(node) as db, db.subscribe(Hotel, Booked, name="mail"):
        pass
    backup = await site.back_up(node)
    await restore(site, node, backup)
    [number] = await book(site, node, "new")
    async with site.connect(node) as db:
        request = rpc.InspectRequest(machine="hotel")
        overview = await db._client.call(
            "/tercetpb.Machines/Inspect", request, rpc.InspectResponse.FromString
        )
        assert overview.subscriptions[0].lag == 2
        with pytest.raises(tercet.EventsLost, match="hotel has no event 2:"):
            async with db.subscribe(Hotel, Booked, name="other", since=2):
                pass
        async with db.subscribe(Hotel, Booked, name="mail") as events:
            for expected in ((1, Booked("saved")), (number, Booked("new"))):
                assert await anext(events) == expected
                await events.acknowledge(expected[0])

        # A subscriber that ignores ``skipped`` gets no event that it would misnumber.
        for only_last, first in ((False, number), (True, 1)):
            poll = rpc.EventsRequest(machine="hotel", after=1, only_last=only_last)
            response = await db._client.call(EVENTS, poll, rpc.EventsResponse.FromString)
            assert (response.first, list(response.events)) == (first, [])


@simulated
async def test_members_that_join_a_recovered_node_continue_its_numbers(site: Deployment) -> None:
    nodes = site.add("abc")
    for node in nodes:
        node.flags = {"machines": [Hotel]}
    await site.start(*nodes)
    await site.converge()
    site.detach_checkers()
    survivor, *others = nodes
    await book(site, survivor, "kept")
    await site.wipe(*others)
    await site.recover(survivor)
    await start(site, survivor)
    await site.start(*others)
    await site.converge()
    await site.stop(survivor)
    await trio.sleep(10)
    [number] = await book(site, others[0], "new")
    async with site.connect(others[1]) as db:
        assert await read(db, 0, 2) == [(1, "kept"), (number, "new")]
        with pytest.raises(tercet.EventsLost):
            await read(db, 2, 1)


@pytest.mark.costly
@on_deployment
async def test_numbers_rise_after_a_restore_with_a_fast_clock(site: Deployment) -> None:
    node = await found_alone(site)
    clock = site.world._sim.host(node.host).clock
    backup = await site.back_up(node)
    clock.jump(HOUR_NS)
    await restore(site, node, backup)
    clock.jump(-HOUR_NS)
    backup = await site.back_up(node)  # it has the floor, but no event
    undone = await book(site, node, "old", "old")
    await trio.sleep(1)
    await restore(site, node, backup)
    assert await book(site, node, "new") > [undone[-1] + 1]


@pytest.mark.costly
@pytest.mark.parametrize("bump", [ROUNDED_MIN // 2, ROUNDED_MIN])
@on_deployment
async def test_numbers_follow_a_revision_that_is_ahead_unless_it_has_over_14_digits(
    site: Deployment, bump: int
) -> None:
    node = await found_alone(site)
    replica = site.raft_node(node)
    await site.until(lambda: replica.machine.apply_version.allows(Command.RAISE_REVISION))
    request = RaiseRevision(revision=bump)  # a raise of 0.2, which affects no event
    await replica.requests.propose_and_wait(Command.RAISE_REVISION, request.SerializeToString())
    await site.restore(node, await site.back_up(node))
    site.lost_ids.clear()
    await start(site, node)
    [number] = await book(site, node, "new")
    assert bump % ROUNDED_MIN + 1 < number < ROUNDED_MIN


@pytest.mark.parametrize(
    ("version", "expected"), [(RAISED_EVENTS, [BUMP + 4, 2 * BUMP + 6]), (RAISED_EVENTS - 1, [BUMP + 4])]
)
@simulated
async def test_restore_of_several_voters_skips_as_many_numbers_as_revisions(
    site: Deployment, version: int, expected: list[int]
) -> None:
    nodes = site.add("ab")
    for node in nodes:
        node.flags = {"machines": [Hotel]}
    with supporting_up_to(version):
        await site.start(*nodes)
        await site.converge()
    site.detach_checkers()
    await site.until(lambda: site.raft_node(nodes[0]).machine.apply_version.active == version)
    await book(site, nodes[0], "saved", "saved")
    flags = "--initial-cluster " + ",".join(f"{node.name}={node.url}" for node in nodes)
    flags += f" --bump-revision {BUMP} --mark-compacted"
    for number in expected:
        backup = await site.back_up(nodes[0])
        for node in nodes:
            await site.restore(node, backup, flags)
        site.lost_ids.clear()
        await site.start(*nodes)
        assert await book(site, nodes[0], "new") == [number]
