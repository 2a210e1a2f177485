"""Nothing that is particular to one member becomes the result of a command or part of the state."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from tercet.core.errors import CannotApply, Rejected
from tercet.core.machine import Command
from tercet.core.rpc_errors import RpcError
from tercet.core.statemachine.declare import StateMachine, command, query
from tercet.core.statemachine.definition import definition_of
from tercet.core.statemachine.state import State

from .ledger import apply, batch_of, call, call_request, member_with

FAILURES: dict[str, Callable[[], object]] = {
    "MemoryError": lambda: bytes(1 << 60),
    "RecursionError": lambda: FAILURES["RecursionError"](),
    "ModuleNotFoundError": lambda: __import__("a_module_that_one_member_lacks"),
    "FileNotFoundError": lambda: open("/no/such/file"),  # noqa: SIM115
    "signal": lambda: signal.raise_signal(signal.SIGUSR1),
}


class Fragile(StateMachine):
    value: Any = None
    names: dict[str, int]
    prices: dict[Decimal, int]
    untyped: dict[Any, int]

    @command
    def fail(self, how: str) -> None:
        FAILURES[how]()

    @command
    def convert(self, how: str) -> None:
        try:
            FAILURES[how]()
        except Exception:
            raise Rejected("failed") from None

    @query
    def look(self, how: str) -> None:
        FAILURES[how]()

    @command
    def store(self, what: str) -> None:
        if what == "cycle":
            self.value = []
            self.value.append(self.value)
        elif what == "uuid":
            self.names[UUID(int=1)] = 1  # type: ignore[index]
        else:
            self.untyped[1, 2] = 1

    @command
    def price(self, key: str, amount: int) -> list[str]:
        self.prices[Decimal(key)] = amount
        return [str(one) for one in self.prices]


@pytest.mark.parametrize("method", ["fail", "convert"])
@pytest.mark.parametrize("how", list(FAILURES)[:-1])
def test_host_error_stops_member(method: str, how: str) -> None:
    with pytest.raises(CannotApply, match=f"entry 2: Fragile.{method} of the state machine fragile .* {how}"):
        call(member_with(Fragile), f"fragile.{method}", json.dumps([how]))


def test_host_error_in_batch_stops_member() -> None:
    machine = member_with(Fragile)
    batch = machine.custom.batch_request(batch_of(call_request("fragile.fail", '["MemoryError"]')))
    with pytest.raises(CannotApply, match="MemoryError"):
        apply(machine, Command.MACHINE_CALL, batch.SerializeToString())


def test_host_error_in_query_only_fails_query() -> None:
    with pytest.raises(RpcError, match="MemoryError"):
        member_with(Fragile).query_custom(call_request("fragile.look", '["MemoryError"]'))


def _time_out(number: int, frame: object) -> None:
    raise TimeoutError


@pytest.mark.parametrize(("handler", "raised"), [
    (lambda *_: sys.exit(0), SystemExit),
    (_time_out, CannotApply),
    (signal.default_int_handler, KeyboardInterrupt),
])  # fmt: skip
def test_signal_handler_exception_is_not_a_result(handler: Any, raised: type[BaseException]) -> None:
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(raised):
            call(member_with(Fragile), "fragile.fail", '["signal"]')
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize(("what", "text"), [
    ("cycle", "nested more than 128 levels deep, or contains itself"),
    ("uuid", "of names would be read back as '00000000-"),
    ("tuple", "the key (1, 2) of untyped would be read back as [1, 2]"),
])  # fmt: skip
def test_a_value_that_a_restart_would_change_is_rejected(what: str, text: str) -> None:
    error = call(member_with(Fragile), "fragile.store", json.dumps([what])).error
    assert error is not None and text in error.message


def test_equal_keys_of_different_form_are_the_same_after_a_restart() -> None:
    definition, rows = definition_of(Fragile), dict[bytes, bytes]()
    live, price = State(definition, rows, lambda *_: None), definition.function("price", 1)
    live.command(price, '["1.0", 1]', 1)
    live.command(price, '["1.00", 2]', 2)
    restarted = State(definition, dict(rows), lambda *_: None)
    assert live.command(price, '["2", 1]', 3) == restarted.command(price, '["2", 1]', 3) == b'["1.0","2"]'
