"""A flood of calls slows only its own callers, whatever its costs, sizes, callers and links."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
import trio

import tercet
from tercet.core.remote.callee import UNSENT_BYTES_MAX
from tercet.core.remote.frames import VALUE_BYTES_MAX

from tests.support.net.client.remote import (
    FOREVER,
    LIBRARIES,
    Site,
    background,
    now,
    on_library,
    on_site,
    sleep,
    until,
)
from tests.support.plugins.tiers import nightly_except
from tests.support.sim.embedded import HOSTS, embed, serve

MEGABYTE = 1_000_000
FLOOD_SECONDS = 7  # longer than a lease


@dataclass(frozen=True)
class Flood:
    """What one seed has drawn.

    Attributes:
        step_seconds: For which a method blocks its loop. The simulator lets only asyncio do that.
        resumes_together: The methods wait for the same moment before they block.
        kilobytes_per_second: Of the callee's links; 0 for no limit.
    """

    library: str
    is_embedded: bool
    step_seconds: float
    resumes_together: bool
    argument_bytes: int
    result_bytes: int
    is_stream: bool
    callers: int
    tasks: int
    kilobytes_per_second: int

    @classmethod
    def draw(cls, seed: int) -> Flood:
        rng = Random(seed)
        library = rng.choice(LIBRARIES)
        step_seconds = 0 if library == "trio" else rng.choice((0, 0.02, 0.1, 0.5))
        large = rng.choice((20_000, 200_000, MEGABYTE))
        argument_bytes, result_bytes = rng.choice([(0, 0), (large, large), *[(large, 0), (0, large)] * 2])
        has_bytes = argument_bytes or result_bytes
        # Without a cost or a narrow link, a flood would take no simulated time.
        bandwidths = (0, 1250) if step_seconds else (1250, 5000) if has_bytes else (0,)
        return cls(
            library, rng.random() < 0.3, step_seconds, rng.random() < 0.5, argument_bytes, result_bytes,
            rng.random() < 0.3, rng.choice((1, 3, 20)), rng.choice((60, 200)), rng.choice(bandwidths),
        )  # fmt: skip


class Flooded:
    def __init__(self, flood: Flood) -> None:
        self.steps = 0
        self._flood = flood
        self._result = bytes(flood.result_bytes)

    async def _work(self) -> bytes:
        flood = self._flood
        uses_link = flood.kilobytes_per_second and (flood.result_bytes or not flood.is_stream)
        if flood.resumes_together or not (flood.step_seconds or uses_link):
            await sleep(2 - now() % 2)
        if flood.step_seconds:
            time.sleep(flood.step_seconds)  # noqa: ASYNC251
        self.steps += 1
        return self._result

    @tercet.remote
    async def call(self, data: bytes) -> bytes:
        return await self._work()

    @tercet.remote
    async def stream(self, data: bytes) -> AsyncIterator[bytes]:
        while True:
            yield await self._work()

    @tercet.remote
    async def ping(self) -> None:
        pass


@dataclass
class Observed:
    latencies: list[float] = field(default_factory=list)
    errors: list[Exception] = field(default_factory=list)  # of the flood, other than ``Unavailable``
    held_bytes: int = 0  # the most that the callee has held in encoded, unsent values
    driver: Any = None


def held_bytes(driver: Any) -> int:
    """Count each encoded value that waits in an endpoint once."""
    circuits = driver.endpoint._callees.values()
    values = [
        each.frame.value for circuit in circuits for frames in circuit._unsent.values() for each in frames
    ]
    return sum({id(value): len(value) for value in values}.values())


def run_flood(flood: Flood, seed: int) -> Observed:
    observed = Observed()
    instance = Flooded(flood)
    callee_host = HOSTS[0] if flood.is_embedded else "callee"
    endpoint = f"{HOSTS[1]}:2379" if flood.is_embedded else "n1:2379"

    async def callee() -> None:
        async with (
            embed(HOSTS[0]) if flood.is_embedded else tercet.connect() as db,
            db.serve(instance, "key"),
        ):
            observed.driver = db._loop_endpoint().driver
            await sleep(FOREVER)  # a lost lease fails the test

    async def repeat(db: tercet.Client, data: bytes) -> None:
        while True:
            try:
                if flood.is_stream:
                    async with db.at("key").stream(Flooded.stream, data) as items:
                        async for _ in items:
                            pass
                else:
                    await db.at("key").call(Flooded.call, data)
            except tercet.Unavailable:
                pass
            except tercet.TercetError as error:
                observed.errors.append(error)

    async def caller() -> None:
        async with tercet.connect(endpoint) as db, background() as start:
            for _ in range(flood.tasks // flood.callers):
                start(repeat, db, bytes(flood.argument_bytes))
            await sleep(FOREVER)

    async def test(world: tercet.SimulatedWorld) -> None:
        if flood.is_embedded:
            for name in HOSTS[1:]:
                world.host(name, serve, name)
        world.host(callee_host, on_library(flood.library, callee))
        await until(lambda: observed.driver)
        if flood.kilobytes_per_second:
            world.inflict("bandwidth", callee_host, amount=flood.kilobytes_per_second)
        async with tercet.connect(endpoint) as db:
            await db.at("key").call(Flooded.ping)
            for number in range(flood.callers):
                world.host(f"caller{number}", caller)
            end = world.now + FLOOD_SECONDS
            while world.now < end:
                await sleep(0.3)
                started_at = world.now
                await db.at("key").call(Flooded.ping)
                observed.latencies.append(world.now - started_at)
                observed.held_bytes = max(observed.held_bytes, held_bytes(observed.driver))
            assert await db.served(Flooded) == ["key"]
            assert instance.steps or max(observed.latencies) > 0.1, "the flood has had no effect"
        assert not observed.errors

    tercet.SimulatedWorld(seed, members=0 if flood.is_embedded else 1).run(test)
    return observed


SEEDS_IN_CI = (3, 8, 16, 17, 21)


def test_seeds_in_ci_have_each_kind_of_flood() -> None:
    floods = [Flood.draw(seed) for seed in SEEDS_IN_CI]
    kinds = {
        "methods start": lambda flood: flood.step_seconds and not flood.resumes_together,
        "methods resume": lambda flood: flood.step_seconds and flood.resumes_together and flood.callers > 3,
        "arguments": lambda flood: flood.kilobytes_per_second and flood.argument_bytes and flood.callers > 3,
        "results": lambda flood: flood.kilobytes_per_second and flood.result_bytes and not flood.is_stream,
        "streams": lambda flood: flood.kilobytes_per_second and flood.result_bytes and flood.is_stream,
        "embedded": lambda flood: flood.is_embedded,
    }
    assert [name for name, is_of_kind in kinds.items() if not any(map(is_of_kind, floods))] == []


@pytest.mark.parametrize("seed", nightly_except(range(60), SEEDS_IN_CI))
@pytest.mark.costly
def test_flood_slows_only_its_own_callers(seed: int) -> None:
    flood = Flood.draw(seed)
    observed = run_flood(flood, seed)
    assert max(observed.latencies) < 1 + flood.step_seconds, flood
    assert observed.held_bytes < UNSENT_BYTES_MAX + (flood.callers + 1) * VALUE_BYTES_MAX, flood


class Peer:
    """Calls the other peer with its own argument, until ``hops`` is 0."""

    def __init__(self, db: tercet.Client, other: str) -> None:
        self._other = db.at(other)

    @tercet.remote
    async def pass_on(self, data: bytes, hops: int) -> int:
        await sleep(0.5)
        return await self._other.call(Peer.pass_on, data, hops - 1) if hops else len(data)


@on_site()
async def test_cycles_hold_no_budget_while_they_wait(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.core.remote.callee.CREDIT_BYTES_MAX", 20_000)
    async with site.callee.serve(Peer(site.callee, "a"), "b"), site.caller.serve(Peer(site.caller, "b"), "a"):
        jobs = [site.start(site.caller.at("b").call, Peer.pass_on, bytes(10_000), 3) for _ in range(10)]
        assert [await job.wait(4) for job in jobs] == [10_000] * 10


class Shelf:
    """Its methods resume together, and return parts of its state."""

    def __init__(self) -> None:
        self.blobs = [bytes([number]) * 100_000 for number in range(20)]
        self.texts = [blob.decode() for blob in self.blobs]
        self.returned = 0

    async def _resume(self) -> None:
        await sleep(1 - now() % 1)
        self.returned += 1

    @tercet.remote
    async def blob(self, number: int) -> bytes:
        await self._resume()
        return self.blobs[number]

    @tercet.remote
    async def text(self, number: int) -> str:
        await self._resume()
        return self.texts[number]

    @tercet.remote
    async def first_blobs(self, number: int) -> list[bytes]:
        await self._resume()
        self.first = self.blobs[:1]
        return self.first


@on_site()
@pytest.mark.parametrize("name", ["blob", "text", "first_blobs"])
async def test_results_without_room_are_not_copied_and_do_not_change(
    site: Site, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("tercet.core.remote.callee.UNSENT_BYTES_MAX", 100_000)
    shelf = Shelf()
    expected = {"blob": shelf.blobs, "text": shelf.texts, "first_blobs": [shelf.blobs[:1]] * 20}[name]
    async with site.callee.serve(shelf, "s"):
        site.world.inflict("bandwidth", "app", amount=2000)
        await sleep(1.1 - now() % 1)
        jobs = [site.start(site.caller.at("s").call, getattr(Shelf, name), number) for number in range(20)]
        await until(lambda: shelf.returned == 20)
        vars(shelf).get("first", []).clear()
        assert 0 < held_bytes(site.callee._loop_endpoint().driver) < 400_000
        assert [await job.wait() for job in jobs] == expected
        assert not site.callee._loop_endpoint().driver.endpoint.shared.excess_values


@on_site(*LIBRARIES)
async def test_call_that_waits_for_room_can_be_cancelled_and_never_starts(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.core.remote.callee.UNSENT_BYTES_MAX", 1)
    instance = Flooded(Flood(site.library, False, 0, False, 0, 500_000, False, 1, 1, 200))
    async with site.callee.serve(instance, "key"):
        site.world.inflict("bandwidth", "app", amount=200)
        first = site.start(site.caller.at("key").call, Flooded.call, b"")
        await until(lambda: instance.steps)
        second, third = (site.start(site.caller.at("key").call, Flooded.call, b"") for _ in range(2))
        await sleep(0.5)
        second.cancel()
        await second.wait(1.5)
        assert (instance.steps, first.has_ended) == (1, False)
        assert len(await first.wait()) == len(await third.wait()) == 500_000
        assert instance.steps == 2


class Sleeper:
    state = "new"
    steps = 0

    @tercet.remote
    async def compute(self) -> None:
        time.sleep(0.1)  # noqa: ASYNC251
        self.steps += 1

    @tercet.remote
    async def sleep_and_clean_up(self) -> None:
        self.state = "sleeping"
        try:
            await sleep(FOREVER)
        finally:
            await sleep(0.01)
            self.state = "ended"


@on_site("asyncio")
async def test_cancelled_method_does_not_wait_behind_the_flood_of_its_caller(site: Site) -> None:
    instance = Sleeper()
    async with site.callee.serve(instance, "key"):
        sleeping = site.start(site.caller.at("key").call, Sleeper.sleep_and_clean_up)
        await until(lambda: instance.state == "sleeping")
        for _ in range(80):  # they take longer than a caller waits for a cancelled task
            site.start(site.caller.at("key").call, Sleeper.compute)
        await until(lambda: instance.steps >= 5)
        sleeping.cancel()
        await sleeping.wait()
        assert instance.state == "ended"
        assert instance.steps < 20


@on_site("asyncio")
async def test_calls_that_wait_for_a_turn_move_to_the_successor(site: Site) -> None:
    first, successor = Sleeper(), Sleeper()
    async with site.callee.serve(first, "key"):
        jobs = [site.start(site.caller.at("key").call, Sleeper.compute) for _ in range(30)]
        await until(lambda: first.steps >= 2)
        steps_in_block = first.steps
    async with site.callee.serve(successor, "key"):
        assert [await job.wait() for job in jobs] == [None] * 30
    assert first.steps == steps_in_block < 30
    assert successor.steps == 30 - first.steps


class Interruptible:
    @tercet.remote
    async def is_protected(self) -> bool:
        return trio.lowlevel.currently_ki_protected()


@on_site("trio")
async def test_keyboard_interrupt_can_strike_in_a_method(site: Site) -> None:
    async with site.callee.serve(Interruptible(), "key"):
        assert await site.caller.at("key").call(Interruptible.is_protected) is False
