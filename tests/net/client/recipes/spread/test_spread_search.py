"""The promises of ``Client.spread`` under generated faults, and planted bugs that break them."""

from __future__ import annotations

import inspect
import textwrap
from contextlib import suppress
from typing import Any

import pytest
import trio
from hypothesis import settings

import tercet
from tercet.net.client.recipes.spread import participant as spread

pytestmark = pytest.mark.nightly

KEYS = ["a", "b", "c"]
PEERS = {name: name for name in ("c1", "c2", "c3")}
#: What docs/spread.md states for the default TTL and timeout.
RECOVERY_SECONDS = 15

#: A method of ``Participant``, a part of its source, and what replaces that.
BUGS = {
    "release-during-cleanup": ("_missing_writes", "is not claim", "is not claim or claim.lost"),
    "no-retry-after-error": ("_on_error", "return is_misconfigured(error)", "return True"),
    "no-rejoin": ("_prepare_to_join", "if self._is_leaving:", "if self._leases.joined.is_set():"),
}


def plant(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    method, correct, wrong = BUGS[bug]
    source = textwrap.dedent(inspect.getsource(getattr(spread.Participant, method)))
    assert source.count(correct) == 1
    defined: dict[str, Any] = {}
    exec(source.replace(correct, wrong), vars(spread), defined)
    monkeypatch.setattr(spread.Participant, method, defined[method])


async def check_promises(world: tercet.SimulatedWorld, *, is_embedded: bool = False) -> None:
    """Let three nodes join, and one leave. One more key has a task that always raises."""
    running: list[tuple[str, str, tercet.LockHandle]] = []
    writes: dict[str, dict[int, int]] = {key: {} for key in KEYS}  # the token of each, by its revision

    async def task(db: tercet.Client, node: str, key: str, held: tercet.LockHandle) -> None:
        if key == "_fails":
            raise ConnectionError("always")
        for other_key, _, other in running.copy():
            if other_key == key and other.revision < held.revision:
                lease = await db._client.lease_time_to_live(other.lease.id)
                assert lease.ttl <= 0, f"{key} has started before its predecessor has ended or expired"
        running.append((key, node, held))
        try:
            while True:
                with suppress(tercet.TercetError):
                    writes[key][await db.put(key, node, held=held)] = held.revision
                await trio.sleep(3)
        finally:
            try:
                with trio.CancelScope(shield=True):
                    await trio.sleep(0.2 if key == "c" else 0)
            finally:
                running.remove((key, node, held))

    async def serve(node: str, joins_at: float, stays_seconds: float) -> None:
        async with tercet.member(node, peers=PEERS) if is_embedded else tercet.connect() as db:
            await trio.sleep(max(0, joins_at - world.now))
            if world.now < joins_at + stays_seconds:
                async with db.spread("work", [*KEYS, "_fails"], task, db, node):
                    await trio.sleep(stays_seconds)
            await trio.sleep_forever()

    world.host("c1", serve, "c1", 0, float("inf"))
    world.host("c2", serve, "c2", 2, float("inf"))
    world.host("c3", serve, "c3", 1.5, 1)
    await trio.sleep(3)
    await world.wait_until_healed()
    await trio.sleep(RECOVERY_SECONDS)

    assert sorted(key for key, _, _ in running) == KEYS, "each key must have one task"
    assert {node for _, node, _ in running} == {"c1", "c2"}, "the shares must be even"
    for key, by_revision in writes.items():
        tokens = [token for _, token in sorted(by_revision.items())]
        assert tokens, f"no fenced write to {key} has succeeded"
        assert tokens == sorted(tokens), f"the fenced writes to {key} interleave"


def search(*, is_embedded: bool = False) -> None:
    @settings(settings.get_profile("default"), database=None)
    @tercet.simulate(members=0 if is_embedded else 3)
    async def promises(world: tercet.SimulatedWorld) -> None:
        await check_promises(world, is_embedded=is_embedded)

    promises()


@pytest.mark.parametrize("is_embedded", [False, True], ids=["connected", "embedded"])
def test_promises_hold_under_faults(is_embedded: bool) -> None:
    search(is_embedded=is_embedded)


class Found(KeyboardInterrupt):
    """Ends a search at its first failure, before it shrinks that."""


@pytest.mark.parametrize("bug", BUGS)
def test_default_search_finds_planted_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run = tercet.SimulatedWorld.run
    runs = 0

    def run_until_failure(world: tercet.SimulatedWorld, test: Any) -> Any:
        nonlocal runs
        runs += 1
        try:
            return run(world, test)
        except AssertionError as error:
            raise Found(str(error).splitlines()[0]) from error

    plant(bug, monkeypatch)
    monkeypatch.setattr(tercet.SimulatedWorld, "run", run_until_failure)
    with pytest.raises(Found, match=r"predecessor|one task|shares") as found:
        search()
    print(f"{bug}: run {runs}: {found.value}")
