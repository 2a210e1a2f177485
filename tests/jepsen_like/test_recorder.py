"""What becomes of calls without a known outcome."""

from __future__ import annotations

import itertools

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.history.format import Header, Operation
from tercet.jepsen_like.workloads.recorder import REPEATS_MAX, Recorder


@pytest.mark.parametrize(("insists", "calls"), [(False, 1), (True, REPEATS_MAX)])
async def test_who_insists_asks_again_a_few_times_and_each_time_counts(insists: bool, calls: int) -> None:
    recorder = Recorder(Header(model="etcd", seed=0))
    recorder.tries_again = lambda: insists

    async def lost() -> None:
        raise OutcomeUnknown("nobody knows")

    asked = Operation(0, "put", 0, key="k", value="v")
    assert await recorder.call(asked, lost, itertools.count(1).__next__) is None
    assert [one.outcome for one in recorder.history().operations] == ["info"] * calls
    assert REPEATS_MAX > 1


async def test_a_call_that_its_client_did_not_outlive_says_so() -> None:
    """It is no note of what may happen by itself, which has no error."""
    recorder = Recorder(Header(model="etcd", seed=0))

    async def forever() -> None:
        await trio.sleep_forever()

    with trio.move_on_after(0):
        await recorder.call(Operation(0, "revoke", 0, lease=7), forever, itertools.count(1).__next__)
    (revoke,) = recorder.history().operations
    assert (revoke.outcome, revoke.error) == ("info", "nobody heard the answer")
