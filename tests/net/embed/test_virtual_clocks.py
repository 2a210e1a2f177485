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
