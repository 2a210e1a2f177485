"""The main path of each page works in Firefox. The other tests of the pages use Chromium."""

from __future__ import annotations

import json
import re
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tercet.net.real.launch import TERCET
from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import render_page

from tests.support.e2e.console_page import CONTENT, TEXT, put, stored
from tests.support.e2e.processes import Cluster, wait_until
from tests.support.reports.firefox import Firefox, needs_firefox, open_firefox
from tests.support.reports.run.sequence_runs import long_run, page_of
from tests.support.reports.run.small_campaign import write_campaign

pytestmark = [needs_firefox, pytest.mark.costly]

RIGHT_ARROW = "\ue014"


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Firefox]:
    with open_firefox(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


def show(page: Firefox, address: str) -> None:
    page.open(address)
    page.resize(1280, 720)  # on about:blank, this fails while Firefox replaces the page's process


def first(selector: str, text: str = "") -> str:
    """Return an expression for the first element that matches, and whose text starts with ``text``."""
    elements = f"[...document.querySelectorAll({json.dumps(selector)})]"
    return f"{elements}.find((element) => element.textContent.startsWith({json.dumps(text)}))"


def assert_fits_a_phone_without_errors(page: Firefox) -> None:
    page.resize(390, 844)
    page.wait("innerWidth === 390 && document.documentElement.scrollWidth <= 390")
    assert page.evaluate("problems") == []


@pytest.mark.nightly
def test_console_shows_the_leader_and_edits_a_key(page: Firefox, tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, flags=["--enable-ui"]) as cluster:
        [member] = cluster.members
        put(member, "color", "red")
        show(page, f"http://{member.endpoint}/ui")
        page.wait(f"/leader/i.test({TEXT})")
        page.click(first("nav a", "Keys"))
        page.click(first("[role=treeitem]", "color"))
        page.wait(f"{CONTENT} === 'red'")
        page.click(first("#writes"))
        page.click(first("button", "Edit"))
        page.click(first("dialog textarea"))
        page.type("dish")
        page.click(first("dialog button", "Save"))
        wait_until("the edited value", lambda: stored(member, "color") == b"reddish")
        page.wait(f"{CONTENT} === 'reddish'")
        assert_fits_a_phone_without_errors(page)


@pytest.mark.needs("pk12util", "certutil")
def test_console_opens_under_a_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike Chromium, Firefox rejects a certificate that starts before 1970."""
    monkeypatch.chdir(tmp_path)
    program = ["env", f"TERCET_SECRET={'5e' * 32}", *TERCET]
    output = subprocess.check_output([*program, "certs", "--from-secret", "--client=root", "--browser"])
    [password] = re.findall(r"password (\w+)", output.decode())
    Path("profile").mkdir()
    for command in (
        "certutil -d sql:profile -N --empty-password",
        "certutil -d sql:profile -A -n tercet -t C,, -i certs/ca.crt",
        f"pk12util -d sql:profile -i certs/root.p12 -W {password}",
    ):
        subprocess.run(command.split(), check=True)
    context = ssl.create_default_context(cafile="certs/ca.crt")
    context.load_cert_chain("certs/root.crt", "certs/root.key")
    cluster = Cluster(tmp_path, flags=["--enable-ui"], tls=context)
    [member] = cluster.members
    member.program = program
    with cluster, open_firefox(tmp_path / "profile") as page:
        show(page, f"https://{member.endpoint}/ui")
        page.wait(f"/leader/i.test({TEXT})")
        assert page.evaluate("problems") == []


def test_lesson_advances_to_its_last_stop(page: Firefox, tmp_path: Path) -> None:
    play = play_view(play_lesson(load_lesson("election")))
    (tmp_path / "lesson.html").write_text(render_page([play]), encoding="utf-8")
    show(page, (tmp_path / "lesson.html").as_uri())
    page.wait("document.body.dataset.stop === '0'")
    stops = sum(len(stage.stops) + bool(stage.question) for stage in play.stages)
    for stop in range(1, stops):
        page.type(RIGHT_ARROW)
        page.wait(f"document.body.dataset.stop === '{stop}'")
    assert_fits_a_phone_without_errors(page)


@pytest.mark.nightly
def test_campaign_links_to_a_report_whose_player_opens(page: Firefox, tmp_path: Path) -> None:
    show(page, (write_campaign(tmp_path) / "campaign.html").as_uri())
    page.click(first(".runs a"))
    page.wait("location.pathname.endsWith('report.html') && document.readyState === 'complete'")
    assert page.evaluate(f"{first('.folder')}.textContent") == f"{tmp_path}/seed-2/"
    page.click(first(".row.member .leader"))
    page.wait("Number(document.querySelector('iframe').contentDocument?.body?.dataset.step) > 0")
    page.click(first("#player button"))
    page.wait("!document.getElementById('player').open")
    assert_fits_a_phone_without_errors(page)


def test_page_of_a_failed_test_draws_its_messages(page: Firefox, tmp_path: Path) -> None:
    (tmp_path / "test.html").write_text(page_of(long_run(20)), encoding="utf-8")
    show(page, (tmp_path / "test.html").as_uri())
    page.wait("document.querySelectorAll('#diagram .flight').length > 0")
    assert_fits_a_phone_without_errors(page)
