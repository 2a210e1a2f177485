"""The checkers follow a cluster with ``peers`` through restores and recoveries."""

from __future__ import annotations

import trio

from tests.support.net.deployment import Deployment, simulated


@simulated
async def test_restore_that_keeps_the_cluster_id_begins_a_checked_history(site: Deployment) -> None:
    (a,) = await site.found("a")
    await site.restore(a, await site.back_up(a))
    await site.start(a)
    await site.converge()
    assert [history.is_checked for history in site.world._simulation.checkers._histories] == [True, True]


@simulated
async def test_entries_of_two_recoveries_are_no_repeated_request(site: Deployment) -> None:
    a, b = await site.found("ab")
    for _ in range(2):
        await site.wipe(b)
        await site.recover(a)
        await site.start(a, b)
        await site.converge()


@simulated
async def test_founder_that_first_starts_after_a_restore_continues_the_original(site: Deployment) -> None:
    a, b, c = site.add("abc")
    await site.start(b, c)
    await trio.sleep(4.5)  # they now query their peers only once per second
    await site.start(a)
    await site.until(lambda: a.member)
    await site.stop(b)
    assert b.member is None
    await site.until(lambda: c.db)
    await site.restore(c, await site.back_up(c))
    await site.stop(a)
    await site.start(c)
    await site.until(lambda: c.db)
    await site.stop(c)
    await site.start(a, b)
    await site.until(lambda: b.db)
    assert [history.is_checked for history in site.world._simulation.checkers._histories] == [True, True]


@simulated
async def test_delayed_message_from_before_a_recovery_belongs_to_the_original(site: Deployment) -> None:
    await site.found("abc")
    leader = site.leader()
    with site.world.cut(leader.host):
        await trio.sleep(0.5)  # TCP retransmits these heartbeats after the process has ended
        await site.stop(leader)
        await site.world.host(leader.host).run("tercetutl recover /data/state --skip-peer-check")
        await site.start(leader)
        await site.until(lambda: leader.db)
    await trio.sleep(5)
    assert [history.is_checked for history in site.world._simulation.checkers._histories] == [True, True]
