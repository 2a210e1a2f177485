"""Each write of ``serve`` has one effect, even if its response is lost while other clients write."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from tercet import Client, Conflict, LeaseLost, LockHandle
from tercet.core.remote.keys import Address, Tenure, end_of, row_value
from tercet.net.client.rpc.values import Delete, Put
from tercet.net.common.tasks import in_background

from tests.support.net.client.remote import Worker
from tests.support.net.disturbances import Disturbance, SweepEnv, sweep_cluster

ROWS = "tercet/serve/Worker/"
#: No lease expires during a run, which would hide a row that was left behind.
TTL = 60
#: Enough for a retry, and for the watches to report its effect.
SETTLE_SECONDS = 1.0


class Block:
    """A ``serve`` of the key "w", which lasts until ``leaves`` is set."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.held: LockHandle | None = None
        self.error: Exception | None = None
        self.has_ended = False
        self.leaves = trio.Event()

    async def run(self, db: Client, **options: Any) -> None:
        try:
            async with db.serve(Worker(self.name), "w", ttl=TTL, **options) as self.held:
                await self.leaves.wait()
        except (Conflict, LeaseLost) as error:
            self.error = error
        finally:
            self.has_ended = True

    def has_entered_or_failed(self) -> bool:
        return self.held is not None or self.has_ended


class Rival(Block):
    """A block on the undisturbed host. It begins with ``enter``."""

    def __init__(self, env: SweepEnv) -> None:
        super().__init__("rival")
        self._env = env
        self._begins = trio.Event()

    async def run_later(self) -> None:
        await self._begins.wait()
        await self.run(self._env.db)

    async def enter(self) -> None:
        self._begins.set()
        await self._env.until(self.has_entered_or_failed)


@asynccontextmanager
async def rival_of(env: SweepEnv) -> AsyncIterator[Rival]:
    rival = Rival(env)
    async with in_background(rival.run_later):
        yield rival


async def prepare_client(env: SweepEnv, program: Callable[[Client], Awaitable[object]]) -> trio.Event:
    """Start a client that already serves another key. Return the event that lets it run ``program``.

    Its lease then outlives the program's block, and the sweep has no steps for connecting.
    """
    is_ready = trio.Event()
    begins = trio.Event()

    async def run(db: Client) -> None:
        async with db.serve(Worker("other"), "other", ttl=TTL):
            is_ready.set()
            await begins.wait()
            with env.scope:
                await program(db)
            await trio.sleep_forever()

    env.start("client", run)
    await is_ready.wait()
    await env.sim.sleep(0.1)
    return begins


def lose_response_during(compete: Callable[[], Awaitable[object]] | None = None) -> Disturbance:
    """Return a disturbance that lets other writes, and ``compete``, precede the client's retry."""

    async def disturb(env: SweepEnv) -> None:
        async with env.responses_lost():
            await env.db.put("unrelated", "before")
            if compete is not None:
                await compete()
            await env.db.put("unrelated", "after")

    return disturb


async def check_owner(env: SweepEnv, owner: Block, *former: Block) -> None:
    """Check that one block has the key, gets its calls, and has the only valid fence."""
    assert not owner.has_ended, owner.error
    assert len(await env.db.range(prefix=f"{ROWS}w/")) == 1
    assert await env.db.at("w").call(Worker.whose) == owner.name
    assert owner.held is not None
    assert await is_accepted(env, owner.held)
    for block in former:
        assert block.has_ended
        if block.held is not None:
            assert block.held.revision < owner.held.revision
            assert not await is_accepted(env, block.held)


async def is_accepted(env: SweepEnv, held: LockHandle) -> bool:
    try:
        await env.db.put("fenced", "", held=held)
    except (Conflict, LeaseLost):
        return False
    return True


@pytest.mark.parametrize("has_predecessor", [False, True])
def test_takeover_gives_a_valid_fence(has_predecessor: bool) -> None:
    async def script(env: SweepEnv) -> None:
        block = Block("new")
        begins = await prepare_client(env, block.run)
        async with rival_of(env) as rival:
            if has_predecessor:
                await rival.enter()
            async with env.disturbing(lose_response_during()):
                begins.set()
                await env.until(block.has_entered_or_failed)
            await env.sim.sleep(SETTLE_SECONDS)
            await check_owner(env, block, *([rival] if has_predecessor else []))

    sweep_cluster(script, steps_min=2)


def test_one_of_two_takeovers_remains() -> None:
    winners = set()

    async def script(env: SweepEnv) -> None:
        block = Block("first")
        begins = await prepare_client(env, block.run)
        async with rival_of(env) as rival:
            async with env.disturbing(lose_response_during(rival.enter)):
                begins.set()
                await env.until(block.has_entered_or_failed)
            await rival.enter()
            await env.sim.sleep(SETTLE_SECONDS)
            winner, loser = (block, rival) if rival.has_ended else (rival, block)
            await check_owner(env, winner, loser)
            assert isinstance(loser.error, LeaseLost)
            winners.add(winner.name)

    sweep_cluster(script, steps_min=2)
    assert "rival" in winners


def test_retried_takeover_does_not_displace_the_held_of_a_lock() -> None:
    errors = set()

    async def script(env: SweepEnv) -> None:
        block = Block("unfenced")
        fenced = Block("fenced")
        begins = await prepare_client(env, block.run)
        async with trio.open_nursery() as nursery:

            async def serve_with_lock() -> None:
                async with env.db.lock("lock", ttl=TTL) as lock:
                    await fenced.run(env.db, held=lock)

            async def compete() -> None:
                nursery.start_soon(serve_with_lock)
                await env.until(fenced.has_entered_or_failed)

            async with env.disturbing(lose_response_during(compete)):
                begins.set()
                await env.until(block.has_entered_or_failed)
            if not env.step.event:
                await compete()
            await env.sim.sleep(SETTLE_SECONDS)
            assert not fenced.has_ended, fenced.error
            assert await env.db.at("w").call(Worker.whose) == "fenced"
            errors.add(type(block.error))
            nursery.cancel_scope.cancel()

    sweep_cluster(script, steps_min=2)
    assert errors == {Conflict, LeaseLost}


def test_delayed_takeover_of_a_cancelled_block_does_not_displace_a_successor() -> None:
    entries = set()

    async def script(env: SweepEnv) -> None:
        block = Block("cancelled")
        begins = await prepare_client(env, block.run)

        async def delay_request(env: SweepEnv) -> None:
            async with env.partitioned("client"):
                env.scope.cancel()
                await rival.enter()

        async with rival_of(env) as rival:
            async with env.disturbing(delay_request):
                begins.set()
                await env.until(block.has_entered_or_failed)
            await rival.enter()
            await env.sim.sleep(SETTLE_SECONDS)
            await check_owner(env, rival, block)
            entries.add(block.held is not None)

    sweep_cluster(script, steps_min=2)
    assert entries == {False, True}


@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.parametrize("lost", ["request", "response"])
def test_exit_removes_only_its_own_row(lost: str, has_successor: bool) -> None:
    async def script(env: SweepEnv) -> None:
        block = Block("leaving")
        begins = await prepare_client(env, block.run)
        begins.set()
        await env.until(block.has_entered_or_failed)
        await env.sim.sleep(0.1)

        async def disturb(env: SweepEnv) -> None:
            if lost == "request":
                env.reset_connections("client")
            await lose_response_during(rival.enter if has_successor else None)(env)

        async with rival_of(env) as rival:
            async with env.disturbing(disturb):
                block.leaves.set()
                await env.until(lambda: block.has_ended)
            if has_successor:
                await rival.enter()
            await env.sim.sleep(SETTLE_SECONDS)
            if has_successor:
                await check_owner(env, rival, block)
            assert await env.db.served(Worker) == (["other", "w"] if has_successor else ["other"])

    sweep_cluster(script, steps_min=2)


async def serve_without_a_key(db: Client) -> None:
    async with db.serve(Worker("process"), ttl=TTL):
        await trio.sleep_forever()


@pytest.mark.parametrize("deletes_again", [False, True])
def test_instance_without_a_key_registers_again_once(deletes_again: bool) -> None:
    async def script(env: SweepEnv) -> None:
        delete_rows = partial(env.db.delete, prefix=ROWS)
        env.start("client", serve_without_a_key)
        await env.sim.sleep(SETTLE_SECONDS)
        [key] = await env.db.served(Worker)
        async with env.disturbing(
            lose_response_during(delete_rows if deletes_again else None), ["client send"]
        ):
            await delete_rows()
            await env.sim.sleep(0.3)
        await env.sim.sleep(SETTLE_SECONDS)
        assert await env.db.served(Worker) == [key]
        revision = await env.db.put("unrelated", "")
        await env.sim.sleep(SETTLE_SECONDS)
        assert await env.db.put("unrelated", "") == revision + 1, "the instance still writes"
        await delete_rows()  # it must also notice the next loss
        assert await env.db.at(key).call(Worker.whose) == "process"

    sweep_cluster(script, steps_min=2)


def test_instance_without_a_key_does_not_displace_the_next_process_with_its_name() -> None:
    async def script(env: SweepEnv) -> None:
        env.start("client", serve_without_a_key)
        await env.sim.sleep(SETTLE_SECONDS)
        [key] = await env.db.served(Worker)
        successor = Address("Worker", key, endpoint=1, instance=1).row()
        lease = await env.rpc.lease_grant(TTL)
        writes = [Delete(ROWS.encode(), successor), Delete(successor + b"\0", end_of(ROWS.encode()))]
        async with env.disturbing(lose_response_during(), ["client send"]):
            await env.rpc.txn(success=[*writes, Put(successor, row_value(Tenure.PROCESS, "next"), lease.id)])
            await env.sim.sleep(0.3)
        await env.sim.sleep(SETTLE_SECONDS)
        assert len(await env.db.range(prefix=ROWS)) == 1
        assert await env.db.get(successor) is not None

    sweep_cluster(script, steps_min=1)
