"""The recorder: unique times, three outcomes, and open operations that end as indeterminate."""

import pytest
import trio

from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.jepsen_like.history.format import Header, Operation, Response
from tercet.jepsen_like.workloads.recorder import Recorder


async def succeed() -> Response:
    return Response(2)


async def reject() -> Response:
    raise Rejected("no")


async def lose() -> Response:
    raise OutcomeUnknown("perhaps")


async def test_outcome_follows_the_exception_type() -> None:
    recorder = Recorder(Header())
    put = Operation(1, "put", 0, key="a", value="x")
    assert await recorder.call(put, succeed, lambda: 5) == Response(2)
    assert await recorder.call(put, reject, lambda: 5) is None
    assert await recorder.call(put, lose, lambda: 5) is None
    ok, fail, info = recorder.history().operations
    assert (ok.outcome, ok.invoke, ok.returned, ok.result) == ("ok", 5, 6, Response(2))
    assert (fail.outcome, fail.invoke, fail.returned, fail.error) == ("fail", 7, 8, "no")
    assert (info.outcome, info.invoke, info.returned, info.error) == ("info", 9, None, "perhaps")
    assert recorder.invoked == 3


async def test_canceled_operation_stays_open() -> None:
    recorder = Recorder(Header())
    with trio.CancelScope() as scope:

        async def cancelled() -> Response:
            scope.cancel()
            await trio.lowlevel.checkpoint()
            raise AssertionError("not reached")

        await recorder.call(Operation(1, "put", 0, key="a", value="x"), cancelled, lambda: 1)
    (operation,) = recorder.history().operations
    assert (operation.outcome, operation.returned) == ("info", None)


async def test_other_exceptions_propagate_and_leave_the_operation_open() -> None:
    recorder = Recorder(Header())

    async def broken() -> Response:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await recorder.call(Operation(1, "get", 0, key="a"), broken, lambda: 1)
    assert recorder.history().operations[0].outcome == "info"


def test_times_are_unique_and_follow_the_clock() -> None:
    recorder = Recorder(Header())
    assert [recorder.time(now) for now in (5, 5, 5, 6, 100, 3)] == [5, 6, 7, 8, 100, 101]
