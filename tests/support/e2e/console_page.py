"""Drives the console in Chromium, and prepares its data through the JSON gateway."""

from __future__ import annotations

import base64
import json
import urllib.request
from typing import Any

from .processes import TIMEOUT, Member, wait_until
from tests.support.reports.browser import Browser

TEXT = "document.getElementById('view').innerText"
FRESHNESS = "document.body.dataset.freshness"
OUTCOME = "document.getElementById('outcome').innerText"
CONTENT = "document.querySelector('.content')?.textContent"
ROWS = "[...document.querySelectorAll('[role=treeitem]')]"


def encoded(text: str | bytes) -> str:
    """Return a bytes field of the gateway."""
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


def call(member: Member, method: str, /, **fields: Any) -> Any:
    """Call a method of the gateway, which must succeed."""
    response = member.http(f"/v3/{method}", fields)
    assert response is not None, method
    return response


def put(member: Member, key: str | bytes, value: str | bytes, lease: int = 0) -> str:
    """Store a key and return its revision."""
    response = call(member, "kv/put", key=encoded(key), value=encoded(value), lease=str(lease))
    return str(response["header"]["revision"])


def put_all(member: Member, keys: list[bytes], value: str = "") -> None:
    """Store many keys with the same value."""
    for start in range(0, len(keys), 128):
        puts = [{"key": encoded(key), "value": encoded(value)} for key in keys[start : start + 128]]
        call(member, "kv/txn", success=[{"request_put": request} for request in puts])


def put_v2(member: Member, path: str, value: str) -> None:
    """Store a key of the v2 API."""
    address = f"http://{member.endpoint}/v2/keys/{path}"
    request = urllib.request.Request(address, data=f"value={value}".encode(), method="PUT")
    urllib.request.urlopen(request, timeout=TIMEOUT).close()


def stored(member: Member, key: str | bytes) -> bytes | None:
    """Return a key's value, or None if it does not exist."""
    kvs = call(member, "kv/range", key=encoded(key)).get("kvs")
    return base64.b64decode(kvs[0].get("value", "")) if kvs else None


def expect(page: Browser, expression: str, seconds: float = TIMEOUT) -> None:
    """Wait until an expression is true. A failure shows the page's text."""

    def describe() -> str:
        return f"{expression}\n{page.evaluate('document.body.innerText')[:1500]}\n{page.evaluate('problems')}"

    wait_until(describe, lambda: page.evaluate(f"Boolean({expression})"), seconds)


def expect_text(page: Browser, text: str, element: str = TEXT) -> None:
    """Wait until the view, or another element's text, contains ``text``."""
    expect(page, f"{element}.includes({json.dumps(text)})")


def visit(page: Browser, member: Member, fragment: str) -> None:
    """Load the console anew, and wait for its first response."""
    page.open("about:blank")
    page.open(f"http://{member.endpoint}/ui#{fragment}")
    expect(page, f"{FRESHNESS} && {FRESHNESS} !== 'loading'")


def click(page: Browser, text: str) -> None:
    """Wait for the button whose label is ``text``, or else starts with it, and click it.

    A dialog hides the other buttons.
    """
    buttons = "[...(document.querySelector('dialog[open]') ?? document).querySelectorAll('button')]"
    exact = f"{buttons}.find(button => button.textContent === {json.dumps(text)})"
    find = f"({exact} ?? {buttons}.find(button => button.textContent.startsWith({json.dumps(text)})))"
    expect(page, find)
    page.evaluate(f"{find}.click()")


def allow_changes(page: Browser) -> None:
    page.evaluate("document.getElementById('writes').click()")


def replace_text(page: Browser, text: str) -> None:
    """Type over the text in the dialog's text area."""
    page.evaluate("document.querySelector('dialog textarea').select()")
    page.type(text)


def log_in(page: Browser, user: str, password: str) -> None:
    expect(page, "document.activeElement.name === 'name'")
    page.type(user)
    page.press("Tab")
    page.type(password)
    page.press("Enter")
    expect(page, "!document.querySelector('form.login')")


def point_at(page: Browser, element: str) -> tuple[float, float]:
    """Move the mouse to the center of an element, and return that point."""
    expect(page, element)
    page.evaluate(f"{element}.scrollIntoView({{block: 'center'}})")
    box = page.evaluate(f"{element}.getBoundingClientRect().toJSON()")
    point = (box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    _send_mouse_event(page, "mouseMoved", point)
    return point


def click_at(page: Browser, point: tuple[float, float], number: int = 1) -> None:
    """Click with the mouse. The second click of a double click has the ``number`` 2."""
    for kind in ("mousePressed", "mouseReleased"):
        _send_mouse_event(page, kind, point, button="left", clickCount=number)


def _send_mouse_event(page: Browser, kind: str, point: tuple[float, float], **fields: object) -> None:
    x, y = point
    page._call("Input.dispatchMouseEvent", {"type": kind, "x": x, "y": y, **fields})


def assert_fits(page: Browser) -> None:
    """Assert that neither the page nor its dialog scrolls sideways, on a phone and on a laptop."""
    boxes = "[document.documentElement, document.getElementById('dialog')]"
    for width, height in ((390, 844), (1280, 720)):
        page.emulate(width, height)
        assert page.evaluate(f"{boxes}.every(box => box.scrollWidth <= box.clientWidth)"), width
    assert page.evaluate("problems") == []
