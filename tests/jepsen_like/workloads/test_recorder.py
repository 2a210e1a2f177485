"""The recorder's handling of indeterminate calls."""

from __future__ import annotations

import itertools

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.jepsen_like.history.format import Header, Operation
from tercet.jepsen_like.workloads.recorder import ATTEMPTS_MAX, Recorder


@pytest.mark.parametrize(("insists", "calls"), [(False, 1), (True, ATTEMPTS_MAX)])
async def test_retrying_client_records_each_attempt(insists: bool, calls: int) -> None:
    recorder = Recorder(Header(model="etcd", seed=0))
    recorder.tries_again = lambda: insists

    async def lost() -> None:
        raise OutcomeUnknown("outcome unknown")

    operation = Operation(0, "put", 0, key="k", value="v")
    assert await recorder.call(operation, lost, itertools.count(1).__next__) is None
    assert [one.outcome for one in recorder.history().operations] == ["info"] * calls
    assert ATTEMPTS_MAX > 1


async def test_call_of_a_killed_client_has_an_error_text() -> None:
    recorder = Recorder(Header(model="etcd", seed=0))

    async def forever() -> None:
        await trio.sleep_forever()

    with trio.move_on_after(0):
        await recorder.call(Operation(0, "revoke", 0, lease=7), forever, itertools.count(1).__next__)
    (revoke,) = recorder.history().operations
    assert (revoke.outcome, revoke.error) == ("info", "no response received")
