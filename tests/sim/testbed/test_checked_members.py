"""The checkers in users' tests: they blame Tercet for its own bugs, and for nothing else."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from base64 import b64encode
from contextlib import suppress
from typing import Any

import pytest
import trio

import tercet
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.net.client.rpc.client import RpcClient
from tercet.net.replica.loop import RaftLoop
from tercet.net.replica.requests import Requests
from tercet.sim.testbed.world import SimulatedWorld

BUG_IN_TERCET = "This is a bug in Tercet, not in your test"


def post(path: str, **request: Any) -> Any:
    """Call n1 through the JSON gateway, as another client library would."""
    with urllib.request.urlopen(f"http://n1:2379/v3/{path}", json.dumps(request).encode()) as response:
        return json.load(response)


def test_another_client_may_repeat_a_rejected_write() -> None:
    async def test(world: SimulatedWorld) -> None:
        async with tercet.connect(timeout=1) as db:
            with world.crash("n1"), pytest.raises(tercet.Rejected):
                await trio.sleep(1)
                await db.put("key", "value")
        await trio.sleep(3)
        key = b64encode(b"key").decode()
        value = b64encode(b"value").decode()
        await world.host("other").run(lambda: post("kv/put", key=key, value=value))

    SimulatedWorld(1, members=1).run(test)


@pytest.mark.parametrize("alarm", ["CORRUPT", "NOSPACE"])
def test_a_test_may_raise_an_alarm(alarm: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        await trio.sleep(1)
        await world.host("admin").run(lambda: post("maintenance/alarm", action="ACTIVATE", alarm=alarm))
        async with tercet.connect() as db:
            with pytest.raises(tercet.TercetError):
                await db.put("key", "value")

    SimulatedWorld(1, members=1).run(test)


async def put_on_trio() -> None:
    async with tercet.connect() as db:
        await db.put("key", "value")


def put_on_asyncio() -> None:
    asyncio.run(put_on_trio())


def put_blocking() -> None:
    with tercet.connect_sync() as db:
        db.put("key", "value")


@pytest.mark.parametrize("put", [put_on_trio, put_on_asyncio, put_blocking])
def test_false_rejection_is_found_with_each_of_our_clients(put: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    call = RpcClient.call

    async def reject_afterward(*args: Any, **named: Any) -> None:
        await call(*args, **named)
        raise tercet.Rejected("planted")

    async def test(world: SimulatedWorld) -> None:
        with pytest.raises(tercet.Rejected):
            await world.host("app").run(put)

    monkeypatch.setattr(RpcClient, "call", reject_afterward)
    with pytest.raises(tercet.PropertyViolation, match="definite rejection"):
        SimulatedWorld(1, members=1).run(test)


def test_exit_of_a_member_is_a_bug_in_tercet(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: SimulatedWorld) -> None:
        monkeypatch.setattr(RaftLoop, "_iterate", lambda node: {}["planted"])
        await trio.sleep(1)

    with pytest.raises(tercet.PropertyViolation, match="uncaught KeyError on n1") as caught:
        SimulatedWorld(1, members=1).run(test)
    assert BUG_IN_TERCET in str(caught.value)
    assert "The test also failed" not in str(caught.value)
    assert caught.value.__cause__ is not None


def test_exception_in_a_request_handler_is_a_bug_in_tercet(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: SimulatedWorld) -> None:
        await trio.sleep(1)
        monkeypatch.setattr(Requests, "propose", lambda *args, **named: {}["planted"])
        with suppress(tercet.TercetError):
            await put_on_trio()

    with pytest.raises(tercet.PropertyViolation, match="uncaught KeyError on n1") as caught:
        SimulatedWorld(1, members=1).run(test)
    assert BUG_IN_TERCET in str(caught.value)


def test_violation_under_a_lying_disk_only_explains_a_failure_of_the_test() -> None:
    async def lose_a_write(world: SimulatedWorld) -> None:
        await trio.sleep(1)
        with world.inflict("lying-disk", "n1"):
            await put_on_trio()
            await trio.sleep(1)
            with world.crash("n1"):
                await trio.sleep(0.1)
        await trio.sleep(3)

    async def fail_afterward(world: SimulatedWorld) -> None:
        await lose_a_write(world)
        raise KeyError("lost")

    def has_note(seed: int) -> bool:
        with pytest.raises(KeyError) as caught:
            SimulatedWorld(seed, members=1).run(fail_afterward)
        return "injected the fault lying-disk" in "".join(getattr(caught.value, "__notes__", ()))

    seed = next(filter(has_note, range(1, 30)))  # a power cut may also keep the write, or corrupt the disk
    SimulatedWorld(seed, members=1).run(lose_a_write)


def test_lying_disk_of_another_host_excuses_no_violation() -> None:
    async def test(world: SimulatedWorld) -> None:
        with world.inflict("lying-disk", "c1"):
            await put_on_trio()

    with MUTATIONS["ack-before-fsync"].apply(), pytest.raises(tercet.PropertyViolation, match=BUG_IN_TERCET):
        SimulatedWorld(1, members=3, clients=1).run(test)
