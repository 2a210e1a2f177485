"""In Firefox, a reader searches the page of a failed test, opens a long message, and shares the address."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.reports.firefox import needs_firefox, open_firefox
from tests.support.reports.run.sequence_runs import page_of, two_leaders

pytestmark = [needs_firefox, pytest.mark.nightly]

ENTER = "\ue007"


def test_reader_finds_a_message_and_shares_its_step(tmp_path: Path) -> None:
    message = f"{'start ' * 50}needle{' end' * 60}"
    file = tmp_path / "test.html"
    run = two_leaders(["replica-eu-west-1", "replica-eu-west-2"], ["hello", message, "lead"])
    file.write_text(page_of(run), encoding="utf-8")
    (tmp_path / "profile").mkdir()
    with open_firefox(tmp_path / "profile") as page:
        page.resize(1280, 720)
        page.open(file.as_uri())
        assert "The states:" in page.evaluate("document.querySelector('header').textContent")
        page.click("document.getElementById('search')")
        page.type(f"needle{ENTER}")
        address = page.evaluate("location.href")
        assert page.evaluate("problems") == []
        page.open("about:blank")
        page.resize(390, 844)
        page.open(address)
        page.wait("document.getElementById('position').textContent === '2 / 2'")
        page.click("document.getElementById('show-whole')")
        assert page.evaluate("document.querySelector('dialog[open] pre').textContent") == f"reads {message}"
        assert page.evaluate("document.documentElement.scrollWidth") <= 390
        assert page.evaluate("problems") == []
