"""A test's virtual clock does not make a healthy member or client seem slow."""

from __future__ import annotations

import asyncio
import selectors
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import tercet
from tercet.net.client.bridges.trio_thread import TrioThread
from tercet.net.real.world import require_real_time


@pytest.mark.parametrize("is_member", [True, False], ids=["member", "client"])
@pytest.mark.parametrize(
    "options", [{"autojump_threshold": 0}, {"rate": 1, "autojump_threshold": 0}, {"rate": 100}], ids=str
)
def test_virtual_clock_of_trio_is_rejected(
    tmp_path: Path, is_member: bool, options: dict[str, float]
) -> None:
    async def main() -> None:
        async with lone_member(tmp_path) if is_member else tercet.connect("127.0.0.1:1"):
            pass

    with pytest.raises(RuntimeError, match=r"virtual clock .* @tercet.simulate"):
        trio.run(main, clock=MockClock(**options))
    assert not list(tmp_path.iterdir())


def lone_member(directory: Path) -> Any:
    return tercet.member(data_dir=directory / "data", listen_peer_urls=[], listen_client_urls=[])


class SkippingSelector(selectors.DefaultSelector):
    """Jumps to the next timer if no descriptor is ready, as looptime does."""

    now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        ready = super().select(None if timeout is None else 0)
        if timeout and not ready:
            self.now += timeout
        return ready


@pytest.mark.costly
def test_member_works_under_a_virtual_clock_of_asyncio(tmp_path: Path) -> None:
    selector = SkippingSelector()

    class Loop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return selector.now

    async def main() -> None:
        async with lone_member(tmp_path) as db:
            for _ in range(100):
                await db.put("a", "b" * 10_000)
                await asyncio.sleep(3600)

    with asyncio.Runner(loop_factory=lambda: Loop(selector)) as runner:
        runner.run(main())


@pytest.fixture
def frozen_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the clocks as freezegun does: it replaces the functions in each module that has them."""
    for name in ("time.monotonic", "time.perf_counter", "trio._core._run.perf_counter"):
        monkeypatch.setattr(name, lambda: 1000.0)


@pytest.mark.usefixtures("frozen_time")
def test_frozen_clock_of_trio_is_rejected() -> None:
    async def main() -> None:
        async with tercet.connect("127.0.0.1:1"):
            pass

    with pytest.raises(RuntimeError, match="tick=True"):
        trio.run(main)


@pytest.mark.usefixtures("frozen_time")
def test_timers_of_the_background_thread_fire_while_time_is_frozen() -> None:
    async def sleep() -> None:
        require_real_time()
        await trio.sleep(0.001)

    with TrioThread() as thread:
        thread.call(sleep)
