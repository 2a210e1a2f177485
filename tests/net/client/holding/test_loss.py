"""How a loss passes from a handle to its descendants."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from tercet.net.client.holding.loss import Handle

ENDINGS: dict[str, Callable[[Handle], None]] = {"loss": lambda handle: handle.lose("why"), "end": Handle.end}


def attached(parent: Handle) -> Handle:
    handle = Handle(parent)
    handle.attach()
    return handle


@pytest.mark.parametrize("ending", ENDINGS)
async def test_ancestor_cancels_its_earlier_and_later_descendants_and_no_other(ending: str) -> None:
    root = Handle(None)
    ancestor, sibling = attached(root), attached(root)
    earlier, ended = attached(Handle(ancestor)), attached(ancestor)
    ended.end()
    ENDINGS[ending](ancestor)
    later = attached(Handle(ancestor))
    assert earlier.cancel_scope.cancel_called and later.cancel_scope.cancel_called
    assert (ended.cause, root.lost, sibling.lost) == (None, False, False)


async def test_first_cause_stays_and_an_ended_handle_is_forgotten() -> None:
    root = Handle(None)
    child = attached(root)
    child.lose("first")
    root.lose("second")
    child.end()
    assert (child.cause, root._descendants) == ("first", {})


@pytest.mark.parametrize("ending", ENDINGS)
async def test_descendant_on_another_loop_is_cancelled_there(ending: str) -> None:
    root = Handle(None)
    own_loop = trio.lowlevel.current_trio_token()

    async def hold() -> bool:
        child = attached(root)
        own_loop.run_sync_soon(ENDINGS[ending], root)
        with trio.fail_after(10), child.cancel_scope:
            await trio.sleep_forever()
        return child.lost

    assert await trio.to_thread.run_sync(trio.run, hold)


async def test_drain_waits_for_a_busy_descendant_only_until_the_loss() -> None:
    class Busy(Handle):
        def drain(self) -> bool:
            return True

    root = Handle(None)
    attached(root)
    assert not root.drain()
    Busy(root).attach()
    assert root.drain()
    root.lose("why")
    assert not root.drain()
