"""Click the members and their menus on the player's board."""

from __future__ import annotations

import json

from tercet.reports.i18n import Phrase, render_phrase

from tests.support.reports.browser import Browser

BOARD = "document.querySelector('.board:last-child')"


def choose(page: Browser, selector: str, phrase: Phrase) -> None:
    """Click a member or a link, select a row of its menu, and go to the end of the resulting branch."""
    text = json.dumps(render_phrase(phrase, page.evaluate("document.documentElement.lang")))
    page.evaluate(f"{BOARD}.querySelector({selector!r}).dispatchEvent(new MouseEvent('click'))")
    page.evaluate(
        f"[...document.querySelectorAll('#pop button')].find(row => row.textContent === {text}).click()"
    )
    page.wait("document.getElementById('what-if').dataset.state !== 'loading'")
    assert page.evaluate("document.querySelector('.problem')?.textContent") is None
    page.press("End")


def member(page: Browser, name: str) -> tuple[str, int, int]:
    """Return the role, the commit index and the last index that the page shows for a member."""
    data = page.evaluate(f"({{...{BOARD}.querySelector('[data-node={name}]').dataset}})")
    return data["role"], int(data["commit"]), int(data["last"])


def press_button(page: Browser, text: str) -> None:
    buttons = "[...document.querySelectorAll('#what-if button, #pop button, #form[open] button')]"
    page.evaluate(f"{buttons}.find(button => button.textContent === {text!r}).click()")
    page.wait("document.getElementById('what-if').dataset.state !== 'loading'")
