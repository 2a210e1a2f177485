"""Tests for renewing an overdue lease."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.lease.lessor import Lessor
from tercet.net.background.lease_expiry import LeaseExpirer


@pytest.mark.parametrize("ends", [True, False])
@pytest.mark.parametrize("is_known", [True, False])
def test_renewal_reports_a_lease_as_gone_only_after_it_is_deleted(ends: bool, is_known: bool) -> None:
    """While the expiry is in flight, a new leader may take over and restart the lease."""
    lessor, now, proposed = Lessor(), [0.0], []
    lessor.grant(7, 2, term=1)
    node: Any = SimpleNamespace(
        machine=SimpleNamespace(lessor=lessor, applied_term=1), term=1, leader_id=1, is_leader=True,
        on_soft_state=[], calls={}, read_index=lambda done: done(None),
        propose=lambda *proposal: proposed.append(proposal),
    )  # fmt: skip
    world: Any = SimpleNamespace(clock=SimpleNamespace(monotonic=lambda: now[0]))
    expirer = LeaseExpirer(world, node, election_timeout=1.0)
    now[0] = 2.5
    if is_known:
        expirer._expire()
    results: list[int | TercetError] = []

    async def renew() -> None:
        try:
            results.append(await expirer.renew(7))
        except TercetError as error:
            results.append(error)

    async def step_down() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            await wait_all_tasks_blocked()
            assert not results
            assert len(proposed) == 1
            if ends:
                lessor.remove(7)
            node.is_leader = False
            node.on_soft_state[0](None)

    trio.run(step_down)
    assert results == [0 if ends else rpc_errors.NOT_LEADER]
