"""The main paths of the console's views of state machines and served keys work in Firefox."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

import tercet

from tests.support.e2e.console_machines import FLAGS, call_orders, wait_for_orders
from tests.support.e2e.console_page import CONTENT, TEXT
from tests.support.e2e.orders_machine import Orders, Room
from tests.support.e2e.processes import Cluster, Member
from tests.support.reports.firefox import Firefox, needs_firefox, open_firefox

pytestmark = [needs_firefox, pytest.mark.nightly]

ENTER = "\ue007"
LARGE = 2**63 - 1  # JavaScript would round it


def click(page: Firefox, selector: str, text: str = "") -> None:
    """Click the first element that matches, and whose text starts with ``text``."""
    elements = f"[...document.querySelectorAll({json.dumps(selector)})]"
    page.click(f"{elements}.find((element) => element.textContent.startsWith({json.dumps(text)}))")


def enter(page: Firefox, selector: str, text: str) -> None:
    click(page, selector)
    page.type(text)


def use_console(page: Firefox, member: Member) -> None:
    page.resize(1280, 720)
    page.open(f"http://{member.endpoint}/ui#machines")
    click(page, "button", "100 items")
    enter(page, "input[name=find]", f"order-73{ENTER}")
    click(page, "#items a", '"order-73"')
    page.wait(f'/"number": 73/.test({CONTENT})')

    click(page, "#whole-value a", "Close")
    page.wait("!document.getElementById('whole-value')")
    click(page, "#writes")
    click(page, ".methods a", "buy")
    enter(page, "#argument-item", "tea")
    enter(page, "#argument-count", f"{LARGE}{ENTER}")
    page.wait(f"/Raised OutOfStock/.test({TEXT}) && /{LARGE}/.test({CONTENT})")
    click(page, ".methods a", "add")
    enter(page, "#argument-amount", f"{LARGE}{ENTER}")
    page.wait(f"{CONTENT} === '{LARGE}'")

    click(page, "nav a", "Leases")
    enter(page, "input[name=find]", f"site-7{ENTER}")
    page.wait(f"/1 row found/.test({TEXT})")

    click(page, "nav a", "Served")
    page.wait(f"/Runs 1 call of Room.listen/.test({TEXT}) && /lobby/.test({TEXT})")
    page.resize(390, 844)
    page.wait("innerWidth === 390 && document.documentElement.scrollWidth <= 390")
    assert page.evaluate("problems") == []


async def test_console_finds_a_row_calls_methods_and_shows_served_keys(tmp_path: Path) -> None:
    async def crawl(site: str, held: object) -> None:
        await trio.sleep_forever()

    (tmp_path / "profile").mkdir()
    with Cluster(tmp_path, 1, flags=FLAGS) as cluster, open_firefox(tmp_path / "profile") as page:
        (member,) = cluster.members
        wait_for_orders(member)
        call_orders(member, "fill", 0, 100)
        call_orders(member, "add_sites", 10)
        async with (
            tercet.connect(member.endpoint) as db,
            db.spread("crawl", Orders.sites, crawl, ttl=600),
            db.serve(Room(), "lobby", ttl=600),
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(db.at("lobby").call, Room.listen)
            await trio.to_thread.run_sync(use_console, page, member)
            nursery.cancel_scope.cancel()
