"""A login ends completely, and the console offers a user only what that user may see and do."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from tests.support.e2e.console_page import (
    CONTENT,
    TEXT,
    allow_changes,
    assert_fits,
    call,
    click,
    encoded,
    expect,
    expect_text,
    log_in,
    put,
    visit,
)
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until
from tests.support.reports.browser import Browser

pytestmark = pytest.mark.needs("chromium")

FLAGS = ["--enable-ui", "--bcrypt-cost", "4"]
LOGIN = "document.querySelector('form.login')"
TOKEN = "sessionStorage.getItem('token')"
EVERYTHING = "location.href + document.documentElement.outerHTML + JSON.stringify({...sessionStorage})"


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(tmp_path_factory.mktemp("logins"), 1, flags=FLAGS) as cluster:
        populate(cluster.members[0])
        yield cluster.members[0]


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1280, 720) as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Browser]:
    browser.open("about:blank")
    browser._call("Page.resetNavigationHistory", {})
    yield browser
    browser.evaluate("sessionStorage.clear()")


def populate(member: Member) -> None:
    """Enable auth. The user reader may read app/, editor may also write it, and auditor may read all keys."""
    for lease in (1, 2, 3):  # the first gets no key
        call(member, "lease/grant", ID=lease, TTL=3600)
    put(member, "app/size", "9", lease=2)
    put(member, "payroll/ann", "100", lease=3)
    put(member, "payroll/bob", "200")
    for name in ("root", "reader", "editor", "auditor"):
        call(member, "auth/user/add", name=name, password="secret")
        call(member, "auth/role/add", name=name)
        call(member, "auth/user/grant", user=name, role=name)
    for name, kind in (("reader", "READ"), ("editor", "READWRITE")):
        permission = {"permType": kind, "key": encoded("app/"), "range_end": encoded("app0")}
        call(member, "auth/role/grant", name=name, perm=permission)
    call(member, "auth/role/grant", name="auditor", perm={"key": encoded("\0"), "range_end": encoded("\0")})
    call(member, "auth/enable")


def token_of(member: Member, user: str) -> str:
    return str(call(member, "auth/authenticate", name=user, password="secret")["token"])


def status_of(member: Member, token: str, method: str, **fields: Any) -> int:
    """Call the gateway with a token, and return the HTTP status."""
    address = f"http://{member.endpoint}/v3/{method}"
    request = Request(address, json.dumps(fields).encode(), {"Authorization": token})
    try:
        with urlopen(request, timeout=TIMEOUT) as response:
            return int(response.status)
    except HTTPError as error:
        error.close()
        return error.code


def read_status(member: Member, token: str) -> int:
    return status_of(member, token, "kv/range", key=encoded("app/size"), serializable=True)


def open_payroll(page: Browser, member: Member) -> None:
    """Log in as root through a link, and leave entries before and after the current one in the history."""
    visit(page, member, "keys?key=payroll/ann")
    log_in(page, "root", "secret")
    expect(page, f"{CONTENT} === '100'")
    for fragment in ("keys?key=payroll/bob", "machines?name=payroll"):
        page.evaluate(f"location.hash = '{fragment}'")
    page.evaluate("history.back()")
    expect(page, f"{CONTENT} === '200'")


def expect_no_trace(page: Browser) -> None:
    def has_clean_history() -> bool:
        return not any("payroll" in entry["url"] + entry["title"] for entry in page.history())

    wait_until("the history has no entry of the first user", has_clean_history)
    assert "payroll" not in page.evaluate(EVERYTHING)


def test_logout_leaves_nothing_for_the_back_button(member: Member, page: Browser) -> None:
    open_payroll(page, member)
    click(page, "root")
    expect_no_trace(page)
    log_in(page, "reader", "secret")
    page.evaluate("new Promise(resolve => { onpopstate = resolve; history.back(); }).then(() => null)")
    expect_text(page, "1 key that you may read")
    expect_no_trace(page)


def test_logout_clears_a_full_history_and_stays_on_the_page(member: Member, page: Browser) -> None:
    open_payroll(page, member)
    for number in range(60):  # Chromium keeps 50 entries
        page.evaluate(f"location.hash = 'keys?key=payroll/{number}'")
        page.press("a")  # it drops the entries without a user's input first
    click(page, "root")
    expect_no_trace(page)
    expect(page, LOGIN)


def test_entry_before_another_page_is_cleared_when_it_is_reached(member: Member, page: Browser) -> None:
    open_payroll(page, member)
    page.open(f"http://{member.endpoint}/version")
    page.open(f"http://{member.endpoint}/ui#leases")
    click(page, "root")
    log_in(page, "reader", "secret")
    [entry] = [entry for entry in page.history() if entry["url"].endswith("payroll/bob")]
    page.return_to(entry)
    expect(page, "location.hash === '#keys' && document.getElementById('key-count')")
    assert "payroll" not in page.evaluate(EVERYTHING)


@pytest.mark.parametrize(("user", "fragment"), [("reader", "#keys"), ("root", "#keys?key=payroll/bob")])
def test_new_password_hides_the_address_from_all_but_the_same_user(
    member: Member, page: Browser, user: str, fragment: str
) -> None:
    open_payroll(page, member)
    # The page must not notice the new password before the reload.
    page.evaluate("window.fetch = () => new Promise(() => {}); null")
    token = token_of(member, "root")
    assert status_of(member, token, "auth/user/changepw", name="root", password="secret") == 200
    page.reload()
    expect(page, LOGIN)
    expect_no_trace(page)
    log_in(page, user, "secret")
    expect(page, "document.getElementById('key-count')")
    assert page.evaluate("location.hash") == fragment


def test_link_that_is_opened_after_a_logout_leads_the_next_user_there(member: Member, page: Browser) -> None:
    open_payroll(page, member)
    for _ in range(2):  # the second click adds no entry, so the logout must not go back for it
        page.evaluate("document.querySelector('#tabs [href=\"#keys\"]').click()")
    click(page, "root")
    expect_no_trace(page)
    page.evaluate("location.hash = 'keys?key=app/size'")
    log_in(page, "reader", "secret")
    expect(page, f"{CONTENT} === '9'")


def test_logout_revokes_only_the_token_of_the_page(member: Member, page: Browser) -> None:
    other_token = token_of(member, "reader")
    visit(page, member, "keys")
    log_in(page, "reader", "secret")
    token = page.evaluate(TOKEN)
    assert read_status(member, token) == 200
    click(page, "reader")
    expect_text(page, "You have logged out, and the cluster has revoked your token.")
    assert (read_status(member, token), read_status(member, other_token)) == (401, 200)
    assert_fits(page)


def test_logout_reports_a_token_that_remains_valid(tmp_path: Path, page: Browser) -> None:
    (tmp_path / "key").write_text("k" * 32)
    flags = [*FLAGS, f"--auth-token=jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"]
    with Cluster(tmp_path, 1, flags=flags) as cluster:
        (member,) = cluster.members
        populate(member)
        visit(page, member, "keys")
        log_in(page, "reader", "secret")
        click(page, "reader")
        expect_text(page, "A JWT cannot be revoked, so a copy of it is valid until it expires.")
        log_in(page, "reader", "secret")
    click(page, "reader")
    expect_text(page, "the member that serves this page did not respond")
    assert page.evaluate(TOKEN) is None


@pytest.mark.parametrize(
    ("user", "listed", "revocable"),
    [("reader", [2], []), ("auditor", [1, 2, 3], []), ("editor", [2], [2]), ("root", [1, 2, 3], [1, 2, 3])],
)
def test_user_is_offered_only_the_permitted_changes(
    member: Member, page: Browser, user: str, listed: list[int], revocable: list[int]
) -> None:
    def ids(prefix: str) -> Any:
        elements = f"[...document.querySelectorAll('[id^={prefix}]')]"
        return page.evaluate(f"{elements}.map(element => Number(element.id.split('-')[1]))")

    visit(page, member, "leases")
    log_in(page, user, "secret")
    allow_changes(page)
    expect_text(page, "app/size")
    assert (ids("lease-"), ids("revoke-")) == (listed, revocable)
    assert f"Leases {len(listed)}" in page.evaluate(TEXT)
    page.evaluate("location.hash = 'keys?key=app/size'")
    expect(page, f"{CONTENT} === '9'")
    offers = page.evaluate("document.querySelectorAll('#create, #edit, #delete').length")
    assert offers == (3 if revocable else 0)
