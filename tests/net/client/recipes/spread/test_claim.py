"""Claims, and the writes of their runs."""

from __future__ import annotations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

import tercet
from tercet.net.client.recipes.spread.claim import Claim, Run
from tercet.net.common.task_events import Reason
from tercet.net.real.client_world import client_world

from tests.support.net.client.recipes import (
    new_claim,
)


@pytest.fixture
async def claim(nursery: trio.Nursery) -> Claim:
    claim = new_claim(client_world("test"))
    claim.tasks = nursery
    return claim


class Write:
    """A write whose response arrives when the test allows it."""

    def __init__(self) -> None:
        self.is_sent = False
        self.response = trio.Event()
        self.caller = trio.CancelScope()
        self.outcome: object = None

    async def send(self) -> str:
        self.is_sent = True
        await self.response.wait()
        return "done"

    async def call(self, run: Run) -> None:
        with self.caller:
            try:
                self.outcome = await run.fenced_call(self.send)
            except tercet.TercetError as error:
                self.outcome = type(error)


async def start_write(nursery: trio.Nursery, run: Run) -> Write:
    write = Write()
    nursery.start_soon(write.call, run)
    await wait_all_tasks_blocked()
    return write


async def test_run_is_lost_when_it_ends_or_with_its_claim_or_lease(claim: Claim) -> None:
    ended, cancelled, running = (Run(claim) for _ in range(3))
    ended.end()
    cancelled.lose(Reason.ROW_DELETED)
    assert (ended.lost, cancelled.lost, running.lost, claim.lost) == (True, True, False, False)
    claim.lose(Reason.LEFT)
    claim.lose(Reason.ACCESS_DENIED)
    assert (running.lost, claim.lost, claim.reason) == (True, True, Reason.LEFT)
    assert claim.cancel_scope.cancel_called and running.exclusive_seconds() > 1
    claim.is_deleted = True
    assert running.exclusive_seconds() == 0
    assert Run(new_claim(client_world("test"), seconds=0)).lost


@pytest.mark.parametrize("loop", ["same", "other"])
async def test_only_an_indefinite_error_is_an_unknown_write(claim: Claim, loop: str) -> None:
    run = Run(claim)

    async def write(error: type[Exception] | None) -> str:
        async def send() -> str:
            assert run.has_unknown_write == (loop == "other")
            if error:
                raise error("failed")
            return "done"

        if loop == "same":
            return await run.fenced_call(send)
        return await trio.to_thread.run_sync(trio.run, run.fenced_call, send)

    assert await write(None) == "done"
    for error in (tercet.Rejected, TypeError, ValueError, tercet.OutcomeUnknown):
        assert not run.has_unknown_write
        with pytest.raises(error):
            await write(error)
    assert run.has_unknown_write and not run.pending_calls
    run.end()
    with pytest.raises(tercet.Conflict):
        await write(None)


async def test_write_waits_only_for_earlier_ones_that_were_cancelled(claim: Claim) -> None:
    run = Run(claim)
    first, concurrent = [await start_write(claim.tasks, run) for _ in range(2)]
    first.caller.cancel()
    await wait_all_tasks_blocked()
    later = await start_write(claim.tasks, run)
    were_sent = (concurrent.is_sent, later.is_sent)
    for write in (first, concurrent, later):
        write.response.set()
    await wait_all_tasks_blocked()
    assert (were_sent, later.outcome, run.has_unknown_write) == ((True, False), "done", False)


async def test_cancelled_caller_sends_nothing(claim: Claim) -> None:
    write = Write()
    write.response.set()
    write.caller.cancel()
    await write.call(Run(claim))
    await wait_all_tasks_blocked()
    assert not write.is_sent


async def test_write_outlasts_the_cancellation_of_its_claim_until_the_run_ends(claim: Claim) -> None:
    run = Run(claim)
    async with trio.open_nursery() as callers, trio.open_nursery() as claim.tasks:
        write = await start_write(callers, run)
        callers.start_soon(run.wait_for_calls)
        claim.tasks.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await wait_all_tasks_blocked()
        waiting = len(callers.child_tasks)
        run.end()
        write.response.set()
    assert (waiting, write.outcome) == (2, tercet.OutcomeUnknown)
