"""A real embedded member passes the exceptions of a state machine to ``logging``."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path
from traceback import format_exception, walk_tb
from typing import Any

import pytest
import trio

import tercet

from tests.support.e2e.processes import TIMEOUT

TEMPLATE = "%s: a state machine method failed%s"


@dataclass
class Order:
    seat: int


class Shop(tercet.StateMachine):
    orders: tercet.Table[int, Order]

    @tercet.command
    def buy(self) -> None:
        self.orders[1] = Order(1)

    @tercet.command
    def reserve(self) -> None:
        self.set_timer("expiry", 0, self.expire)

    @tercet.command
    def expire(self) -> None:
        raise KeyError("100%s")

    @tercet.query
    def read(self) -> None:
        raise KeyError("100%s")


class BrokenUpgrade(Shop, name="shop", version=2):
    def upgrade(self, version: int) -> None:
        raise KeyError("100%s")


class BrokenConversion(Shop, name="shop", version=2):
    @tercet.convert(Order, to_version=2)
    @staticmethod
    def renumber(old: dict[str, Any]) -> dict[str, Any]:
        raise KeyError("100%s")


@pytest.fixture
def options(tmp_path: Path) -> dict[str, Any]:
    return {
        "data_dir": tmp_path / "n1",
        "listen_peer_urls": "http://127.0.0.1:0",
        "listen_client_urls": [],
        "timeout": TIMEOUT,
    }


def errors(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.levelno == logging.ERROR]


async def check_first_error(caplog: pytest.LogCaptureFixture, function: str) -> None:
    with trio.fail_after(TIMEOUT):
        while not errors(caplog):  # noqa: ASYNC110
            await trio.sleep(0.01)
    record = errors(caplog)[0]
    assert record.msg == TEMPLATE
    assert "KeyError: '100%s'" in record.getMessage().replace("\\", "")
    assert record.exc_info is not None
    error = record.exc_info[1]
    assert error is not None
    assert f"in {function}\n    raise KeyError" in "".join(format_exception(error))
    innermost_frame, _ = list(walk_tb((error.__cause__ or error).__traceback__))[-1]
    assert not innermost_frame.f_locals


@pytest.mark.parametrize("method", ["expire", "read"])
async def test_repeated_exception_of_a_call_is_logged_once(
    method: str, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    async with tercet.member("n1", machines=[Shop], **options) as db:
        for _ in range(3):
            with pytest.raises(tercet.StateMachineError):
                await db.call(f"shop.{method}")
    await check_first_error(caplog, method)
    assert [record.msg for record in caplog.records].count(TEMPLATE) == 1


async def test_exception_of_a_timer_is_logged(
    options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    async with tercet.member("n1", machines=[Shop], **options) as db:
        await db.call(Shop.reserve)
        await check_first_error(caplog, "expire")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("release", "function"), [(BrokenUpgrade, "upgrade"), (BrokenConversion, "renumber")]
)
async def test_exception_of_a_new_version_is_logged(
    release: type[Shop], function: str, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    async with tercet.member("n1", machines=[Shop], **options) as db:
        await db.call(Shop.buy)
    async with tercet.member("n1", machines=[release], **options):
        await check_first_error(caplog, function)
