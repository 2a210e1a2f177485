"""A service's developer finds rows, opens whole values and calls methods in the console."""

from __future__ import annotations

import json
import os
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet

from tests.support.e2e.console_machines import (
    FLAGS,
    MARKUP,
    call_orders,
    click_in,
    column,
    enable_auth,
    expect_column,
    fill_in,
    find,
    part,
    wait_for_orders,
)
from tests.support.e2e.console_page import (
    CONTENT,
    TEXT,
    allow_changes,
    assert_fits,
    click,
    click_at,
    expect,
    expect_text,
    log_in,
    point_at,
    visit,
)
from tests.support.e2e.orders_machine import Orders
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until
from tests.support.reports.browser import Browser

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.costly]

LARGE = 2**63 - 1  # JavaScript would round it
SUBMIT = "document.querySelector('.call-form [type=submit]')"
DIALOG = "document.getElementById('dialog').innerText"
#: Once, replaces what the member does for a call by this expression, in which ``deliver()`` sends it.
INTERCEPT_CALL = """{
  const send = fetch;
  window.fetch = async (path, options) => {
    if (!path.endsWith('machine/call')) return send(path, options);
    window.fetch = send;
    const deliver = () => send(path, options);
    return %s;
  };
}"""
LOSE_RESPONSE = INTERCEPT_CALL % "deliver().then(() => Promise.reject(new TypeError('lost')))"
DELAY_REQUEST = INTERCEPT_CALL % "(window.deliver = deliver, Promise.reject(new TypeError('lost')))"
NO_LEADER = (
    INTERCEPT_CALL % """new Response('{"code":14,"message":"etcdserver: no leader"}', {status: 503})"""
)


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("machines"), 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        wait_for_orders(member)
        yield member


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1280, 720) as browser:
        yield browser


def reload(page: Browser, member: Member) -> None:
    visit(page, member, page.evaluate("location.hash.slice(1)"))


def submit_call(page: Browser, outcome: str, **arguments: str) -> str:
    """Submit the open form of a method, wait for this kind of outcome, and return its text."""
    for name, text in arguments.items():
        fill_in(page, f"#argument-{name}", text)
    expect(page, f"{SUBMIT}?.ariaDisabled === 'false'")
    page.evaluate(f"{SUBMIT}.click()")
    expect(page, f"document.querySelector('.call')?.dataset.outcome === '{outcome}'")
    return str(page.evaluate("document.querySelector('.call').innerText"))


def test_search_finds_a_row_among_20000_and_its_address_has_the_page(member: Member, page: Browser) -> None:
    for first in range(0, 20_000, 2000):
        call_orders(member, "fill", first, 2000)
    visit(page, member, "machines")
    click(page, "20,000 items")
    find(page, "order-17342")
    expect_column(page, "Items", ['"order-17342"'])
    click_in(page, "Items", '"order-17342"')
    reload(page, member)
    assert json.loads(page.evaluate(CONTENT)) == {"number": 17342}

    keys = sorted(f'"order-{number}"' for number in range(20_000) if str(number).startswith("173"))
    find(page, "order-173")
    for start in (0, 20):
        expect_column(page, "Items", keys[start : start + 20])
        click_in(page, "Items", "Next")
    reload(page, member)
    expect_column(page, "Items", keys[40:60])
    assert_fits(page)
    click_in(page, "Items", "Previous")
    expect_column(page, "Items", keys[20:40])

    find(page, MARKUP)
    expect_text(page, f'No key matches "{MARKUP}"')
    page.evaluate("history.back()")
    expect_column(page, "Items", keys[20:40])
    assert page.evaluate("document.querySelector('input[name=find]').value") == "order-173"


def test_keys_that_are_not_strings_stay_exact(member: Member, page: Browser) -> None:
    for order in (LARGE - 1, LARGE):
        call_orders(member, "add_line", order, "AP8=")
    visit(page, member, "machines?name=orders&table=lines")
    find(page, "seven")
    expect_text(page, "'seven' is no key of lines")
    find(page, str(LARGE))
    expect_column(page, "Items", [f'[{LARGE},"AP8="]'])
    click_in(page, "Items", f'[{LARGE},"AP8="]')
    expect(page, f"{CONTENT} === '{LARGE}'")


@pytest.mark.parametrize(
    ("parameters", "text"),
    [
        ("table=missing", "has no field 'missing'"),
        ("table=total", "orders.total is not a table"),
        ("table=orders&key=gone", "orders.orders[gone] does not exist"),
        ("table=lines&after=xyz", "invalid page token"),
        ("field=lines", "is no key of lines"),
        ("method=missing", 'There is no method "missing"'),
    ],
)
def test_address_with_a_wrong_name_is_explained(
    member: Member, page: Browser, parameters: str, text: str
) -> None:
    visit(page, member, f"machines?name=orders&{parameters}")
    expect_text(page, text)


def test_large_value_opens_whole_and_follows_changes(member: Member, page: Browser) -> None:
    nested: Any = "innermost"
    for _ in range(100):
        nested = [nested]
    value = {"text": MARKUP * 10_000, "numbers": [LARGE] * 2000, "nested": nested}
    call_orders(member, "store", f"{MARKUP} &=%20é", value)
    call_orders(member, "set_terms", "x" * 50_000 + "end")
    call_orders(member, "ship", ["large"], "y" * 50_000 + "end")
    visit(page, member, "machines?name=orders&table=orders&find=%3C")
    click_in(page, "Items", "Open the whole value")
    expect(page, CONTENT)
    assert json.loads(page.evaluate(CONTENT)) == value
    assert page.evaluate(f"{part('Value')}.getBoundingClientRect().top < innerHeight")
    assert_fits(page)
    call_orders(member, "store", f"{MARKUP} &=%20é", "small")
    expect(page, f"""{CONTENT} === '"small"'""")

    click_in(page, "Fields", "Open the whole value")
    expect(page, f"""{CONTENT}?.endsWith('xend"')""")
    page.evaluate("location.hash = 'machines?name=orders&table=parcels&key=large'")
    expect(page, f"""{CONTENT}?.endsWith('yend"')""")


def test_jobs_are_found_by_a_prefix_and_their_page_is_in_the_address(member: Member, page: Browser) -> None:
    call_orders(member, "ship", [f"box-{number:02}" for number in range(25)], "tea")
    visit(page, member, "machines?name=orders&table=parcels&key=box-")
    for first in ("00", "10"):
        expect(page, f"{column('Jobs')}[0]?.includes('box-{first}')")
        click_in(page, "Jobs", "Next")
    reload(page, member)
    expect(page, f"{column('Jobs')}[0]?.includes('box-20')")
    click_in(page, "Jobs", "First")
    expect(page, f"{column('Jobs')}[0]?.includes('box-00')")


def test_retry_all_takes_the_group_in_the_form_without_filter(member: Member, page: Browser) -> None:
    call_orders(member, "ship", ["ann-1", "ann-2"], "tea", "ann")
    call_orders(member, "ship", ["bob-1"], "tea", "bob")
    visit(page, member, "machines?name=orders&table=parcels&state=scheduled")
    allow_changes(page)
    fill_in(page, "input[name=group]", "ann")
    click(page, "Retry all")
    expect_text(page, "Retry 2 jobs?", DIALOG)
    click(page, "Retry all")
    expect_text(page, "2 ready")
    assert page.evaluate("location.hash").endswith("&group=ann")


async def test_running_and_cancelled_tasks_show_their_process(tmp_path: Path, page: Browser) -> None:
    has_started = trio.Event()
    may_end = trio.Event()

    async def hang(key: object, value: object, held: object) -> None:
        with trio.CancelScope(shield=True):
            has_started.set()
            await may_end.wait()

    def check_page() -> None:
        process = f"{socket.gethostname()}:{os.getpid()}"
        visit(page, member, "machines?name=orders&table=parcels&key=box")
        expect_text(page, f"node {process}")
        call_orders(member, "parcels.delete", "box")
        expect_text(page, f"still has a slot on {process}")

    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        wait_for_orders(member)
        call_orders(member, "ship", ["box"], "tea")
        call_orders(member, "parcels.retry", "box")
        async with tercet.connect(member.endpoint) as db, db.work(Orders.parcels, hang, slots=1, ttl=600):
            try:
                with trio.fail_after(TIMEOUT):
                    await has_started.wait()
                await trio.to_thread.run_sync(check_page)
            finally:
                may_end.set()


def test_query_takes_each_argument_exactly(member: Member, page: Browser) -> None:
    visit(page, member, "machines")
    expect_text(page, "add(amount: int = 1) -> int")
    click_in(page, "Methods", "echo")
    assert "missing required field `text`" in submit_call(page, "failed")
    typed = {"number": str(LARGE), "data": "1234", "note": "null", "size": "2", "grade": "8", "price": "1.10"}
    submit_call(page, "returned", text="17", address=json.dumps({"city": MARKUP}), **typed)
    assert json.loads(page.evaluate(CONTENT)) == (
        f"('17', {LARGE}, b'\\xd7m\\xf8', None, 'LARGE', '8', Decimal('1.10'), "
        f"Address(city='{MARKUP}', floor=0))"
    )
    assert_fits(page)
    assert "Expected `int`, got `str`" in submit_call(page, "failed", number='1, "text": "other"')
    click_in(page, "Methods", "divide")
    assert "StateMachineError: Orders.divide: ZeroDivisionError" in submit_call(page, "failed", by="0")


def test_command_needs_allowed_changes_and_a_double_click_runs_it_once(member: Member, page: Browser) -> None:
    total = call_orders(member, "get_total")
    visit(page, member, "machines?name=orders&method=add")
    fill_in(page, "#argument-amount", str(2**53))
    page.press("Enter")
    expect_text(page, "Turn on Allow changes")
    assert not page.evaluate("document.querySelector('.call')")
    allow_changes(page)
    page.evaluate(f"{SUBMIT}.click(), {SUBMIT}.click()")
    expect(page, f"{CONTENT} === '{total + 2**53}' && {SUBMIT}.ariaDisabled === 'false'")

    # The second click can also come after the response.
    fill_in(page, "#argument-amount", "1")
    point = point_at(page, SUBMIT)
    click_at(page, point)
    expect(page, f"{CONTENT} === '{total + 2**53 + 1}' && {SUBMIT}.ariaDisabled === 'false'")
    click_at(page, point, number=2)
    assert page.evaluate(f"{SUBMIT}.ariaDisabled") == "false"
    assert call_orders(member, "get_total") == total + 2**53 + 1

    click_in(page, "Methods", "buy")
    text = submit_call(page, "raised", item=MARKUP, count=str(LARGE))
    assert f"Raised OutOfStock: {MARKUP} is sold out. Nothing was changed." in text
    assert json.loads(page.evaluate(CONTENT)) == {"item": MARKUP, "missing": LARGE}
    assert_fits(page)


def test_outcome_and_opened_jobs_are_scrolled_into_view(member: Member, page: Browser) -> None:
    def expect_in_view(element: str) -> None:
        expect(page, f"{element}?.getBoundingClientRect().bottom <= innerHeight + 1", seconds=10)

    page.emulate(390, 500)
    visit(page, member, "machines?name=orders&table=parcels&state=failed")
    expect_in_view(f"{part('Jobs')}?.querySelector('h2')")
    page.evaluate("scrollTo(0, 0), location.hash = 'machines?name=orders&table=parcels&state=running'")
    expect_in_view(f"{part('Jobs of parcels: running')}?.querySelector('h2')")

    # A user who sees no outcome would run the command again.
    visit(page, member, "machines?name=orders&method=buy")
    allow_changes(page)
    submit_call(page, "raised", item="tea", count="1")
    expect_in_view("document.querySelector('.call')")
    assert_fits(page)


@pytest.mark.parametrize("fault", [LOSE_RESPONSE, DELAY_REQUEST], ids=["lost response", "late request"])
def test_retry_after_an_unknown_outcome_runs_the_command_once(
    member: Member, page: Browser, fault: str
) -> None:
    total = call_orders(member, "get_total")
    visit(page, member, "machines?name=orders&method=add")
    allow_changes(page)
    page.evaluate(NO_LEADER)
    assert "Nothing was changed" in submit_call(page, "failed", amount="5")
    for problem in (fault, NO_LEADER):  # the rejection of a retry says nothing about the first attempt
        page.evaluate(problem)
        assert "fail" not in submit_call(page, "unknown").lower()
    assert_fits(page)

    # Neither another view nor another call makes the page forget it.
    page.evaluate("location.hash = 'members'")
    expect(page, f"!{SUBMIT}")
    page.evaluate("history.back()")
    submit_call(page, "returned", amount="100")
    assert "Outcome unknown" in page.evaluate(TEXT)
    fill_in(page, "#argument-amount", "5")
    assert page.evaluate(f"{SUBMIT}.innerText") == "Retry"
    submit_call(page, "returned")
    page.evaluate("window.deliver?.()")
    assert call_orders(member, "get_total") == total + 105
    assert "Outcome unknown" not in page.evaluate(TEXT)


async def test_spread_over_1500_rows_has_true_shares_and_each_owner(member: Member, page: Browser) -> None:
    owners: dict[str, str] = {}

    async def crawl(node: str, site: str, held: object) -> None:
        owners[site] = node
        await trio.sleep_forever()

    def shown(selector: str) -> Any:
        """Return the texts of some elements, by their node."""
        texts = f"[...row.querySelectorAll('{selector}')].map(element => element.innerText)"
        rows = "[...document.querySelectorAll('.spread tbody tr')]"
        return dict(page.evaluate(f"{rows}.map(row => [row.querySelector('b').innerText, {texts}])"))

    def has_true_shares() -> bool:
        shares = {node: [f"{count} rows"] for node, count in Counter(owners.values()).items()}
        return len(owners) == 1500 and len(shares) == 2 and shown("td:nth-child(2)") == shares

    def check_page() -> None:
        visit(page, member, "leases")
        call_orders(member, "add_sites", 1500)
        wait_until("the page has the shares of the tasks", has_true_shares)
        find(page, "site-999")  # the last key
        expect_text(page, "1 row found")
        wait_until("the owner is shown", lambda: shown(".badge")[owners["site-999"]] == ['"site-999"'])
        wait_until("a search does not change the shares", has_true_shares)
        assert_fits(page)

    async with tercet.connect(member.endpoint) as db, AsyncExitStack() as stack:
        for node in "ab":
            await stack.enter_async_context(db.spread("crawl", Orders.sites, crawl, node, node=node, ttl=600))
        await trio.to_thread.run_sync(check_page)


def test_user_calls_only_permitted_methods_and_sees_nothing_of_the_last_user(
    tmp_path: Path, page: Browser
) -> None:
    with Cluster(tmp_path, 1, flags=FLAGS) as cluster:
        (member,) = cluster.members
        wait_for_orders(member)
        enable_auth(member, [("WRITE", "machine/orders/add")])
        visit(page, member, "machines?name=orders&method=echo")
        log_in(page, "root", "secret")
        submit_call(page, "returned", text="salary")
        click(page, "root")
        log_in(page, "ann", "secret")
        page.evaluate("location.hash = 'machines?name=orders&method=echo&field=total'")
        expect_text(page, "requires read permission on the prefix machine/orders/")
        assert page.evaluate("document.getElementById('argument-text').value") == ""
        assert "salary" not in page.evaluate("document.body.innerHTML")
        assert "permission denied" in submit_call(page, "failed", text="a")
        allow_changes(page)
        click_in(page, "Methods", "add")
        submit_call(page, "returned", amount="3")
        click_in(page, "Methods", "buy")
        assert "permission denied" in submit_call(page, "failed", item="tea", count="1")
