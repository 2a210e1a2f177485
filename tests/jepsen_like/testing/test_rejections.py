"""A method's rejection is a result that the model must reproduce, and a method's bug fails the check."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tercet
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.net.client.machines.method_rejections import raise_for_method


class Taken(tercet.Rejected):
    pass


class Closed(tercet.Rejected):
    pass


class Seats(tercet.StateMachine):
    taken: set[int]

    @tercet.command
    def book(self, seat: int) -> int:
        if seat < 0:
            raise tercet.Rejected("no such seat")
        if seat in self.taken:
            raise Taken("taken")
        self.taken.add(seat)
        return 10 // seat


def model(error):
    class Model:
        def __init__(self):
            self.taken = set()

        def book(self, seat):
            if seat in self.taken:
                raise error
            self.taken.add(seat)
            return 10 // seat

    return Model


def history_of(*calls):
    """Record calls that are given as a name, the arguments, and the result or the method's error."""
    history = tercet.History()
    for name, *args, result in calls:

        def function(*_, result=result):
            if isinstance(result, tercet.Rejected):
                raise_for_method(result)
            if isinstance(result, Exception):
                raise result
            return result

        function.__name__ = name
        with suppress(Exception):
            history.record_blocking(function, *args)
    return history


PLAIN = RpcRejected(Status.FAILED_PRECONDITION, "taken")


@pytest.mark.parametrize(
    ("rejection", "error", "is_valid"),
    [
        (Taken(), Taken, True),
        (Taken(), tercet.Rejected, True),
        (Taken(), AssertionError, True),
        (PLAIN, Taken, True),
        (tercet.Rejected("this program cannot read that Taken"), Taken, True),
        (Taken(), Closed, False),
        (Taken(), NameError, False),
    ],
)
def test_model_must_raise_a_matching_error(rejection, error, is_valid):
    history = history_of(("book", 1, 10), ("book", 1, rejection))
    if is_valid:
        history.check(model(error))
    else:
        with pytest.raises(tercet.PropertyViolation, match=r"book\(1\) -> Taken"):
            history.check(model(error))


@pytest.mark.parametrize("seat", [0, 2], ids=["bug in the model", "free seat"])
def test_rejection_that_the_model_does_not_raise_is_a_violation(seat):
    with pytest.raises(tercet.PropertyViolation, match="-> Rejected: taken"):
        history_of(("book", seat, PLAIN)).check(Seats)


@pytest.mark.parametrize("is_cause", [False, True])
def test_rejection_of_a_wrapper_is_a_result_if_a_method_has_caused_it(is_cause):
    def book(seat):
        try:
            raise_for_method(Taken())
        except Taken as error:
            if is_cause:
                raise Closed from error
            raise Closed  # noqa: B904 - as if the wrapper had made a second call

    history = history_of(("book", 1, 10), ("book", 1, Taken()))
    for seat in (1, 2):
        history.check(Seats)
        with suppress(Closed):
            history.record_blocking(book, seat)
    if is_cause:
        with pytest.raises(tercet.PropertyViolation, match=r"book\(2\) -> Closed"):
            history.check(Seats)
    else:
        history.check(Seats)


def test_built_in_model_rejects_only_a_cas_that_does_not_match():
    history_of(("write", 1, None), ("cas", 2, 3, Taken()), ("read", 1)).check("cas-register")
    with pytest.raises(tercet.PropertyViolation, match="No order"):
        history_of(("write", 1, None), ("cas", 1, 3, Taken()), ("read", 1)).check("cas-register")
    with pytest.raises(tercet.PropertyViolation, match="never rejects this call"):
        history_of(("write", 1, None), ("write", 2, Taken()), ("read", 1)).check("register")


def test_bug_inside_another_error_fails_the_check():
    error = RuntimeError()
    error.__cause__ = ExceptionGroup("", [tercet.StateMachineError(Status.FAILED_PRECONDITION, "KeyError")])
    with pytest.raises(tercet.PropertyViolation, match=r"write\(1\) -> StateMachineError: KeyError"):
        history_of(("write", 1, error)).check("register")


@pytest.mark.costly
@pytest.mark.parametrize("style", ["trio", "asyncio", "blocking"])
def test_errors_of_a_cluster_are_told_apart(style):
    seats = (1, 1, -1, 0)
    history = tercet.History()

    async def book():
        async with tercet.connect() as db:
            for seat in seats:
                with suppress(tercet.Rejected):
                    await history.record(db.call, Seats.book, seat)
            with suppress(tercet.Rejected):
                await history.record(db.call, "seats.book", "no number")

    def book_blocking():
        with tercet.connect_sync() as db:
            for seat in seats:
                with suppress(tercet.Rejected):
                    history.record_blocking(db.call, Seats.book, seat)
            with suppress(tercet.Rejected):
                history.record_blocking(db.call, "seats.book", "no number")

    async def test(world):
        programs = {"trio": book, "asyncio": lambda: asyncio.run(book()), "blocking": book_blocking}
        await world.host("a").run(programs[style])

    tercet.SimulatedWorld(1, members=1, machines=[Seats]).run(test)
    assert [call.rejection is not None for call in history._calls] == [False, True, True, False, False]
    with pytest.raises(tercet.PropertyViolation, match=r"book\(0\) -> StateMachineError.*ZeroDivisionError"):
        history.check(Seats)
