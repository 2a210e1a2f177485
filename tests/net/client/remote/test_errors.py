"""What a caller learns of a failure, and that no call's failure ends its server."""

from __future__ import annotations

import asyncio
import copy
import logging
import pickle
from collections.abc import Callable
from typing import Any

import pytest

import tercet
from tercet.core.errors import OutcomeUnknown
from tercet.net.client.remote import signature
from tercet.net.client.remote.failure import failure_of, raise_failure

from tests.support.net.client.remote import (
    LIBRARIES,
    Broken,
    Script,
    Site,
    SoldOut,
    Worker,
    now,
    on_site,
    sleep,
)


@on_site()
async def test_own_rejection_keeps_its_class_and_attributes(site: Site) -> None:
    async with site.callee.serve(Worker(), "w"):
        for db in (site.caller, site.callee):
            with pytest.raises(SoldOut, match=r"^tea$") as raised:
                await db.at("w").call(Worker.fail, is_rejection=True)
            assert raised.value.left == 2


@on_site()
async def test_other_exception_is_a_remote_error_with_the_frames_of_the_method(site: Site) -> None:
    async with site.callee.serve(Worker(), "w"):
        with pytest.raises(tercet.RemoteError, match=r"Worker.fail at 'w' .*Broken: the secret is") as raised:
            await site.caller.at("w").call(Worker.fail, is_rejection=False)
    assert isinstance(raised.value, tercet.OutcomeUnknown)
    assert raised.value.__cause__ is None
    [note] = raised.value.__notes__
    [frame] = note.splitlines()[1:]
    assert frame.endswith("in fail")
    for duplicate in (pickle.loads(pickle.dumps(raised.value)), copy.copy(raised.value)):
        assert (type(duplicate), duplicate.args) == (tercet.RemoteError, raised.value.args)
        assert duplicate.__notes__ == [note]


#: What a method awaits, and the class of the ``__cause__`` if it lets the rejection escape.
NESTED: dict[str, tuple[Callable[[Any], Any], type]] = {
    "method": (lambda db: db.at("w").call(Worker.fail, True), SoldOut),
    "absent key": (lambda db: db.at("nobody").call(Worker.whose), tercet.Unavailable),
    "write": (lambda db: db.put("k", "", if_revision=9, held=tercet.UNFENCED), tercet.Conflict),
    "status": (lambda db: db.transfer_leadership(12345), tercet.Rejected),
}


@on_site()
async def test_nested_rejection_is_only_the_cause_of_an_indefinite_error(site: Site) -> None:
    await site.serve(site.caller, Worker(), "w")
    for name, (nested, cause) in NESTED.items():

        async def raise_again(nested: Any = nested) -> None:
            try:
                await nested(site.callee)
            except tercet.Rejected as error:
                raise error

        async with site.callee.serve(Script(raise_again), name):
            with pytest.raises(tercet.RemoteError) as raised:
                await site.caller.at(name).call(Script.run)
        assert isinstance(raised.value.__cause__, cause)


@on_site()
async def test_method_may_vouch_for_a_nested_rejection(site: Site) -> None:
    async def translate() -> None:
        try:
            await site.callee.put("k", "", if_revision=9, held=tercet.UNFENCED)
        except tercet.Conflict as error:
            raise ExceptionGroup("as from a nursery", [_raised(SoldOut("jam"))]) from error

    async with site.callee.serve(Script(translate), "s"):
        with pytest.raises(SoldOut, match="jam"):
            await site.caller.at("s").call(Script.run)


def _raised(error: Exception) -> Exception:
    try:
        raise error
    except Exception:
        return error


class Unprintable(Exception):
    def __str__(self) -> str:
        raise Broken


class UnprintableRejection(Unprintable, tercet.Rejected):
    pass


#: Each must reach the caller as the class that follows it.
ODD_ERRORS: list[tuple[Callable[[], BaseException], type]] = [
    (Unprintable, tercet.RemoteError),
    (UnprintableRejection, UnprintableRejection),
    (lambda: Broken("x" * 5_000_000), tercet.RemoteError),
    (lambda: Broken("\udce9"), tercet.RemoteError),
    (lambda: tercet.Rejected("\udce9"), tercet.Rejected),
    (lambda: SoldOut("x" * 5_000_000), tercet.RemoteError),
    (lambda: SoldOut("tea", left=object()), tercet.RemoteError),
    (TimeoutError, tercet.RemoteError),
    (StopAsyncIteration, tercet.RemoteError),
    (StopIteration, tercet.RemoteError),
    (lambda: tercet.LeaseLost("of another lock"), tercet.RemoteError),
    (lambda: ExceptionGroup("", [_raised(SoldOut("tea")), Broken()]), tercet.RemoteError),
    (lambda: ExceptionGroup("", [SoldOut("never raised")]), SoldOut),
    (asyncio.CancelledError, tercet.RemoteError),
    (GeneratorExit, tercet.RemoteError),
    (lambda: BaseExceptionGroup("", [GeneratorExit()]), tercet.RemoteError),
]


@on_site(*LIBRARIES)
async def test_odd_exception_fails_only_its_own_call(site: Site) -> None:
    async def raise_next() -> None:
        raise errors.pop()

    async with site.callee.serve(Script(raise_next), "s"):
        for create, expected in ODD_ERRORS:
            errors = [create()]
            with pytest.raises(tercet.TercetError) as raised:
                await site.caller.at("s").call(Script.run)
            assert type(raised.value) is expected, create
            assert len(repr(raised.value.args)) < 3000


@on_site("trio")
async def test_system_exit_of_a_method_stops_its_program(site: Site) -> None:
    async def stop() -> None:
        raise SystemExit(3)

    job = site.start(site.caller.at("s").call, Script.run)
    with pytest.RaisesGroup(SystemExit, allow_unwrapped=True):
        async with site.callee.serve(Script(stop), "s"):
            await sleep(5)
    assert type(await job.wait()) is tercet.OutcomeUnknown


@on_site("trio")
async def test_failure_of_the_comparison_of_types_fails_only_its_call(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Odd:
        @tercet.remote
        async def run(self) -> None:
            pytest.fail("it has run")

    monkeypatch.setattr(signature.Signature, "compare", lambda *_: {}["a description that nobody expects"])
    async with site.callee.serve(Odd(), "odd"):
        with pytest.raises(tercet.Unavailable, match="KeyError"):
            await site.caller.at("odd").call(Odd.run)


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x92\x09\xa0", b"\x94\x00\xa0\xa0\x92\xa0\xa1{"])
def test_unreadable_failure_is_indefinite(data: bytes) -> None:
    with pytest.raises(OutcomeUnknown, match="cannot be read"):
        raise_failure(data, "Worker.fail at 'w'", __name__)


@on_site("trio")
async def test_repeated_error_is_logged_once_in_ten_seconds(site: Site) -> None:
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = records.append
    logging.getLogger("tercet.remote").addHandler(handler)
    try:
        async with site.callee.serve(Worker(), "w"):
            for is_rejection, pause in ((True, 0), (False, 0), (False, 0), (False, 10), (False, 0)):
                with pytest.raises(tercet.TercetError):
                    await site.caller.at("w").call(Worker.fail, is_rejection)
                await sleep(pause)
    finally:
        logging.getLogger("tercet.remote").removeHandler(handler)
    first, second = records
    assert first.getMessage() == "Worker.fail at 'w' has failed"
    assert isinstance(first.exc_info[1], Broken)
    assert "like 2 calls since" in second.getMessage()
    assert not site.bugs


@on_site()
async def test_call_waits_for_an_owner_for_the_timeout_of_its_client(site: Site) -> None:
    async with site.connect(timeout=2) as db:
        started_at = now()
        with pytest.raises(tercet.Unavailable, match="within 2 s: no process serves that key"):
            await db.at("w").call(Worker.whose)
        assert 1.99 < now() - started_at < 2.3
        job = site.start(db.at("w").call, Worker.work, 10)
        await sleep(1.5)
        async with site.callee.serve(Worker("late"), "w"):
            assert await job.wait() == "late"


@on_site()
async def test_call_without_a_member_is_unavailable(site: Site) -> None:
    async with site.callee.serve(Worker(), "w", ttl=60):
        with (
            site.world.cut("app"),
            pytest.raises(tercet.Unavailable, match="whose at 'w' was not run"),
        ):
            await site.caller.at("w").call(Worker.whose)
        await sleep(5)
        assert await site.caller.at("w").call(Worker.whose) == ""


@on_site()
async def test_wrong_use_raises_before_anything_is_sent(site: Site) -> None:
    db = site.caller
    target = db.at("w")
    for call, message in (
        (lambda: target.call(Worker().whose), "taken from its class"),
        (lambda: target.call("whose"), "expected a method"),
        (lambda: target.call(Worker.count, 1), "is a generator"),
        (lambda: target.stream(Worker.whose), "is no generator"),
        (lambda: target.call(Worker.echo), "missing a required argument"),
        (lambda: target.call(Worker.echo, b"", more=1), "unexpected keyword"),
        (lambda: target.call(Worker.echo, "text"), "declared type"),
        (lambda: db.call(Worker.whose), r"write `db\.at\(key\)\.call\(Worker"),
        (lambda: target.call(tercet.query(lambda self: None)), "belongs to a state machine"),
        (lambda: db.at(b"w"), "must be a str"),
        (lambda: db.serve(Worker, "w"), "needs an instance"),
        (lambda: db.serve(object(), "w"), "has no method"),
        (lambda: db.serve(Worker(), "w", held="lock"), "must be the handle"),
        (lambda: db.served(Worker()), "expected a class"),
    ):
        with pytest.raises(TypeError, match=message):
            await call()
    for options in (
        {"key": ""},
        {"key": "é" * 128},
        {"key": "\udce9"},
        {"ttl": 0},
        {"ttl": 1.5},
        {"grace": -1},
    ):
        with pytest.raises(ValueError, match=next(iter(options))):
            db.serve(Worker(), **options)


@on_site()
async def test_history_records_a_call_by_the_name_of_its_method(site: Site) -> None:
    class Model:
        total = 0

        def add(self, amount: int) -> int:
            self.total += amount
            return self.total

        def fail(self, is_rejection: bool) -> None:
            raise SoldOut("tea")

    class Counter(Model):
        @tercet.remote
        async def add(self, amount: int) -> int:
            return super().add(amount)

    db = site.callee
    history = tercet.History()
    async with db.serve(Counter(), "w"), db.serve(Worker(), "w"), db.serve(Counter(), "another"):
        for amount in (1, 2):
            await history.record(site.caller.at("w").call, Counter.add, amount)
        with pytest.raises(SoldOut):
            await history.record(site.caller.at("w").call, Worker.fail, True)
        history.check(Model)
        await history.record(site.caller.at("another").call, Counter.add, 1)
    with pytest.raises(tercet.PropertyViolation):
        history.check(Model)


async def test_remote_method_is_a_plain_function_on_its_class() -> None:
    assert await Worker.whose(Worker("w")) == "w"


def test_rejection_that_cannot_be_sent_names_the_reason() -> None:
    class Odd(tercet.Rejected):
        pass

    failure = failure_of(Odd({1: 2}), "Worker", may_read=True)
    with pytest.raises(tercet.RemoteError, match=r"cannot be sent as a rejection.*args\[0\]"):
        raise_failure(failure.encode(), "the call", __name__)


def test_state_machine_cannot_be_called_as_an_instance() -> None:
    class Shop(tercet.StateMachine):
        @tercet.remote
        async def close(self) -> None:
            pass

    with pytest.raises(TypeError, match="Shop is a state machine: move its remote methods"):
        _ = Shop.close.service
