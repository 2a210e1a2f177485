"""What the health says about damage, a kept copy and an overdue scrub, compared with what then happens."""

from __future__ import annotations

import errno
import os
from typing import Any

import pytest
import trio

import tercet
from tercet.net.storage import scrub
from tercet.sim.world.backend import SimBackend

from tests.support.net.damage import damage
from tests.support.net.deployment import Deployment, Node, run, simulated

pytestmark = pytest.mark.costly

HEALTHY = "Healthy: 3 of 3 voters up; tolerates 1 failure."


async def found(site: Deployment) -> list[Node]:
    nodes = site.add("abc")
    for node in nodes:
        node.flags["corrupt_check_time"] = "2s"
    await site.start(*nodes)
    await site.converge()
    return nodes


async def restart_after_removal(site: Deployment, node: Node) -> None:
    await site.until(lambda: node.has_exited)
    await site.start(node)
    await site.converge_without_loss()


async def health_with(site: Deployment, observer: Node, text: str, *, is_all: bool = False) -> tercet.Health:
    """Wait for a summary that contains ``text``, or with ``is_all``, equals it."""
    with trio.fail_after(30):
        async with site.connect(observer) as db:
            while True:
                health = await db.health()
                if health.summary == text or (text in health.summary and not is_all):
                    return health
                await trio.sleep(0.5)


@simulated
async def test_kept_copy_is_reported_and_prevents_a_repair_until_it_is_moved(site: Deployment) -> None:
    a, _, c = await found(site)
    await health_with(site, a, HEALTHY, is_all=True)
    damage(site, c, "row")
    await restart_after_removal(site, c)
    await health_with(site, a, f"{HEALTHY} c keeps damaged data in state/member.damaged, which prevents")

    damage(site, c, "row")
    await health_with(site, a, "c waits for its repair: it was damaged before")
    await trio.sleep(10)
    health = await health_with(site, a, "Degraded: 3 of 3 voters up, 1 damaged")
    assert (health.tolerated_failures, c.is_running) == (0, True)

    host = site.world.host(c.host)
    await host.run(os.rename, "state/member.damaged", "first")
    await restart_after_removal(site, c)
    await host.run(os.rename, "state/member.damaged", "second")
    await health_with(site, a, HEALTHY, is_all=True)


@simulated
async def test_damaged_voter_completes_the_quorum_until_it_restarts(site: Deployment) -> None:
    a, b, c = await found(site)
    await site.stop(b)
    damage(site, c, "row")
    health = await health_with(site, a, "c waits for its repair")
    assert health.summary.startswith(
        "Degraded: 2 of 3 voters up, 1 damaged; the next failure may lose quorum."
    )
    await site.next_write()

    await site.start(c)
    await health_with(site, a, "Quorum lost: 1 of 3")

    await site.start(b)  # as the runbook advises
    await site.converge_without_loss()


def test_overdue_scrub_is_reported_until_one_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "OVERDUE_MARGIN_SECONDS", 4)

    async def fail(*_: Any) -> bool:
        raise OSError(errno.EIO, "input/output error")

    async def test(site: Deployment) -> None:
        a, _, _ = await found(site)
        await trio.sleep(10)
        async with site.connect(a) as db:
            assert (await db.health()).summary == HEALTHY
        with monkeypatch.context() as patch:
            patch.setattr(SimBackend, "compare_with_disk", fail)
            await health_with(site, a, f"{HEALTHY} a has not completed a scrub since")
        await health_with(site, a, HEALTHY, is_all=True)

    run(test)
