"""A caller sends a digest of its types, and their description only if they differ from the active ones."""

from __future__ import annotations

from dataclasses import make_dataclass
from functools import cache
from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace

import tercet
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.server.services.state_machines import _groups_of
from tercet.net.statemachine.calls import caller_types
from tercet.net.statemachine.calls.caller_types import TYPES_NEEDED, subscriber_failure
from tercet.net.statemachine.jobs.transfer import JobFormat, why_unreadable
from tercet.net.values.call_types import DESCRIPTION_BYTES_MAX, Description
from tercet.net.values.names import ANY
from tercet.net.values.shape import UNION, Shape

from tests.support.net.statemachine.callers import calls_of
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, release

Old = make_dataclass("Flag", [("enabled", bool)])
New = make_dataclass("Flag", [("enabled", bool), ("note", str, "")])


@cache  # a class with a job table is slow to define
def shop(flag: Any) -> Any:
    def put(self: Any, key: int, value: Any) -> None:
        self.data[key] = value
        self.jobs.add_or_update(key, value)

    def echo(self: Any, value: Any) -> bool:
        return bool(value.enabled)

    put.__annotations__["value"] = echo.__annotations__["value"] = flag
    fields = {"data": Table[int, flag], "jobs": tercet.JobTable[int, flag]}
    return release(fields, put=tercet.command(put), echo=tercet.query(echo))


def test_only_another_digest_needs_the_description() -> None:
    harness = Harness(shop(Old))
    assert harness.request(calls_of(shop(Old).put, 1, Old(True))) == [None]
    newer = calls_of(shop(New).put, 2, New(True))
    assert harness.request(newer) == [TYPES_NEEDED]
    assert harness.request(replace(newer, types_digest=0)) == [None]  # as from another language


def described(shape: Shape) -> bytes:
    return msgspec.msgpack.encode(Description({"key": ANY, "value": shape}))


def nested(levels: int) -> Shape:
    shape = ANY
    for _ in range(levels):
        shape = Shape("list", {"item": shape})
    return shape


INVALID = {
    "truncated": described(ANY)[:-1],
    "large": described(Shape("x" * 2 * DESCRIPTION_BYTES_MAX)),
    "deep": described(nested(160)),
    "reference": described(Shape("recursive", levels=1)),
    "wide union": described(Shape(UNION, {str(number): ANY for number in range(10)})),
    "nested union": described(Shape(UNION, dict.fromkeys("01234", Shape(UNION, {"0": ANY, "1": ANY})))),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_description_is_rejected(name: str) -> None:
    calls = replace(calls_of(shop(New).put, 1, New(True)), types=INVALID[name])
    [failure] = Harness(shop(Old)).request(calls)
    assert failure.code == Status.INVALID_ARGUMENT and "description" in failure.message
    assert "description" in subscriber_failure(b"", "shop", 1, INVALID[name]).message


def test_invalid_default_is_rejected() -> None:
    types = described(Shape("record", {"enabled": ANY, "note": Shape("any", default=b"\xc1")}))
    [failure] = Harness(shop(Old)).request(replace(calls_of(shop(New).put, 1, New(True)), types=types))
    assert failure.code == Status.INVALID_ARGUMENT


def test_descriptions_of_a_batch_share_the_limit() -> None:
    calls = rpc.Calls(arguments=["[]"], types=bytes(DESCRIPTION_BYTES_MAX))
    assert _groups_of(rpc.CallManyRequest(calls=[calls]))
    with pytest.raises(RpcRejected, match="the types of a batch"):
        _groups_of(rpc.CallManyRequest(calls=[calls, calls]))


def test_invalid_shape_of_a_worker_is_rejected() -> None:
    active = JobFormat(int, Old).shape
    shape = msgspec.json.decode(active, type=Shape)
    invalid = replace(shape, parts={**shape.parts, "2": Shape("recursive", levels=1)})
    with pytest.raises(tercet.Rejected, match="shape must describe"):
        why_unreadable(active, msgspec.json.encode(invalid).decode(), is_strict=False)


@pytest.mark.costly
def test_batches_through_each_member_describe_their_types_for_a_minute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = shop(Old)
    new = shop(New)
    rejected = []
    sizes = []

    def compare(function: Any, calls: Any) -> Any:
        sizes.append(len(calls.types))
        return caller_types.compare_caller(function, calls)

    monkeypatch.setattr("tercet.net.server.machines.queries.compare_caller", compare)

    async def put(db: tercet.Client, key: int) -> None:
        flag = New(True, "set" if key % 2 else "")
        for method, arguments in ((new.put, (key, flag)), (new.echo, (flag,))):
            try:
                await db.call(method, *arguments)
            except tercet.Unavailable:
                rejected.append(key)

    async def test(world: tercet.SimulatedWorld) -> None:
        for member in ("n1", "n2", "n3"):
            async with tercet.connect(f"{member}:2379", timeout=60) as db, trio.open_nursery() as nursery:
                for key in range(8):
                    nursery.start_soon(put, db, key)
        assert sorted(rejected) == sorted([1, 3, 5, 7] * 6)
        async with tercet.connect(timeout=60) as db:
            sizes.clear()
            await db.call(new.echo, New(True))
            await db.call(new.echo, New(True))
            await trio.sleep(61)
            await db.call(new.echo, New(True))
            assert list(map(bool, sizes)) == [False, True, True, False, True]

    tercet.SimulatedWorld(1, members=3, machines=[old]).run(test)


def test_older_worker_returns_a_job_with_a_new_attribute() -> None:
    old = shop(Old)
    new = shop(New)

    async def test(world: tercet.SimulatedWorld) -> None:
        started, starts = trio.open_memory_channel[Any](8)

        async def run(key: int, value: Any, held: Any) -> None:
            await started.send(value)

        async with tercet.connect(timeout=60) as db, db.work(old.jobs, run, slots=1):
            await db.call(new.put, 1, New(True))
            with trio.fail_after(30):
                assert await starts.receive() == Old(True)
            await db.call(new.put, 2, New(True, "set"))
            with trio.move_on_after(10):
                pytest.fail(f"the older worker has started {await starts.receive()}")
            async with db.work(new.jobs, run, slots=1):
                with trio.fail_after(30):
                    assert await starts.receive() == New(True, "set")

    tercet.SimulatedWorld(1, members=1, machines=[new]).run(test)
