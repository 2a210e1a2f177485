"""Steps that the console's tests of state machines and served keys share."""

from __future__ import annotations

import json
from typing import Any

from .console_page import call, encoded, expect
from .orders_machine import ORDERS_FLAGS
from .processes import Member, wait_until
from tests.support.reports.browser import Browser

FLAGS = ["--enable-ui", "--bcrypt-cost", "4", *ORDERS_FLAGS]
MARKUP = "<img src=x onerror=alert(1)>"


def wait_for_orders(member: Member) -> None:
    wait_until("the class is active", lambda: member.http("/v3/machine/inspect", {"machine": "orders"}))


def call_orders(member: Member, method: str, *arguments: Any) -> Any:
    response = call(member, "machine/call", machine="orders", method=method, arguments=json.dumps(arguments))
    return json.loads(response["result"])


def part(title: str) -> str:
    """Return an expression for the panel whose title starts with this text."""
    return f"document.querySelector('[data-part^=\"{title}\"]')"


def column(title: str, number: int = 1) -> str:
    """Return an expression for the texts of a column of a panel's table."""
    return f"[...{part(title)}?.querySelectorAll('td:nth-child({number})') ?? []].map(cell => cell.innerText)"


def expect_column(page: Browser, title: str, texts: list[str], number: int = 1) -> None:
    expect(page, f"JSON.stringify({column(title, number)}) === JSON.stringify({json.dumps(texts)})")


def click_in(page: Browser, title: str, label: str) -> None:
    """Click a button or a link of a panel."""
    controls = f"[...{part(title)}?.querySelectorAll('button, a') ?? []]"
    control = f"{controls}.find(control => control.textContent === {json.dumps(label)})"
    expect(page, control)
    page.evaluate(f"{control}.click()")


def fill_in(page: Browser, selector: str, text: str) -> None:
    """Replace the text of a field, which keeps the focus."""
    field = f"document.querySelector({json.dumps(selector)})"
    expect(page, field)
    page.evaluate(f"{field}.focus(), {field}.select(), document.execCommand('delete')")
    page.type(text)


def find(page: Browser, text: str) -> None:
    """Submit the view's search for a key or a prefix."""
    fill_in(page, "input[name=find]", text)
    page.press("Enter")


def enable_auth(member: Member, grants: list[tuple[str, str]]) -> None:
    """Add root, and ann with these permissions and prefixes. Both have the password "secret"."""
    for name in ("root", "ann"):
        call(member, "auth/user/add", name=name, password="secret")
        call(member, "auth/role/add", name=name)
        call(member, "auth/user/grant", user=name, role=name)
    for kind, prefix in grants:
        end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
        permission = {"permType": kind, "key": encoded(prefix), "range_end": encoded(end)}
        call(member, "auth/role/grant", name="ann", perm=permission)
    call(member, "auth/enable")
