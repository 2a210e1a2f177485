"""Nodes move, lose their disks or die. While a majority keeps its data, their advice loses no write."""

from __future__ import annotations

import pytest

from tercet.sim.testbed.host import ProgramExited

from tests.support.net.deployment import Deployment, Node, simulated


async def rejection_of_recovery(site: Deployment, node: Node) -> str:
    with pytest.raises(ProgramExited) as failure:
        await site.recover(node)
    return str(failure.value)


@simulated
async def test_recovery_rejects_a_stale_survivor_and_accepts_the_moved_one(site: Deployment) -> None:
    a, b, c = await site.found("abc")
    await site.stop(c)
    await site.next_write()
    await site.stop(a, b)
    a = await site.move(a)
    await site.start(a, c, update=True)
    await site.expect(a, "this data belongs at")
    assert "a has the newest data" in await rejection_of_recovery(site, c)
    await site.start(c)
    await site.until(lambda: c.is_running)
    assert "loses no write" in await site.recover(a)
