"""The callers of a shared operation learn how it has ended."""

from __future__ import annotations

import pytest
import trio

from tercet.net.client.rpc.single_flight import SingleFlight
from tercet.net.common.tasks import ShieldedTasks


class Aborted(BaseException):
    """Like ``KeyboardInterrupt``, or the end of a simulated process."""


async def test_aborted_operation_is_no_success_for_a_shielded_caller() -> None:
    async def abort() -> None:
        raise Aborted

    with pytest.RaisesGroup(Aborted):
        async with trio.open_nursery() as nursery:
            with trio.CancelScope(shield=True), pytest.raises(RuntimeError, match="has been closed"):
                await SingleFlight(ShieldedTasks(nursery)).run("dial", abort)


async def test_operation_ends_before_its_last_caller(autojump_clock: trio.abc.Clock) -> None:
    async with trio.open_nursery() as nursery:
        with trio.move_on_after(1):
            await SingleFlight(ShieldedTasks(nursery)).run("poll", trio.sleep_forever)
        assert not nursery.child_tasks
