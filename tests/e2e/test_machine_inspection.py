"""State machines on real members: inspection, metrics, backups (``docs/inspect.md``)."""

from __future__ import annotations

import json
import re
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, Cluster
from tests.support.e2e.shop_commands import ctl, order, run
from tests.support.e2e.shop_machine import FLAGS, order_request
from tests.support.reports.browser import Browser

GUIDE = (Path(__file__).parents[2] / "docs" / "inspect.md").read_text()
MARKUP = "<img src=x onerror=\"document.title='taken'\">"
TEXT = "document.getElementById('view').innerText"


def start(directory: Path, size: int) -> Cluster:
    """Return a cluster in which only the first two members have the class."""
    cluster = Cluster(directory, size, flags=["--enable-ui", "--bcrypt-cost", "4"])
    for member in cluster.members[:2]:
        member.arguments = [*member.arguments, *FLAGS]
    return cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with start(tmp_path_factory.mktemp("shop"), 3) as running:
        order(running.members[0], "ann", "tea", 2, 7200)
        order(running.members[0], "bob", "jam", 3, 3600)
        yield running


def test_guide_commands_work_on_a_member_without_the_class(cluster: Cluster) -> None:
    examples = re.findall(r"^\$ tercetctl (.* shop.*)\n((?:[^$`].*\n)+)", GUIDE, re.MULTILINE)
    assert len(examples) == 5
    dates = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
    for line, expected in examples:
        assert dates.sub("DATE", ctl(cluster, line)) == dates.sub("DATE", expected)
    assert ctl(cluster, "machine show shop total") == "5\n"
    assert ctl(cluster, "machine reset-time") == "OK\n"


@pytest.mark.costly
def test_tercetctl_pages_prints_json_and_explains_errors(cluster: Cluster) -> None:
    first = json.loads(ctl(cluster, "machine timers shop --limit 1 -w json"))
    assert first["timers"][0]["arguments"] == ["bob", 2]
    assert 3000 < first["timers"][0]["due"] - time.time() < 3610
    assert '"expire/ann"' in ctl(cluster, f"machine timers shop --after {first['next']}")
    assert ctl(cluster, "machine events shop --limit 1").endswith("Continue with --after 2\n")
    after = json.loads(ctl(cluster, "machine show shop orders --limit 1 -w json"))["next"]
    assert json.loads(ctl(cluster, f"machine show shop orders --after {after} -w json")) == {
        "name": "orders", "item_count": 2, "next": "",
        "items": [{"key": ["bob", 2], "value": {"item": "jam", "count": 3}, "is_cut": False}],
    }  # fmt: skip
    assert "no state machine 'shp' is active; available: shop" in ctl(cluster, "machine show shp")
    assert "--limit must be 1 to 1000" in ctl(cluster, "machine show shop --limit -1")
    assert "tercetctl machine show <name> [field]" in ctl(cluster, "machine show --help")


def test_snapshot_status_reports_the_same_size_as_inspect(cluster: Cluster, tmp_path: Path) -> None:
    live = json.loads(ctl(cluster, "machine show shop -w json"))
    file = str(tmp_path / "backup.db")
    assert "Snapshot saved" in ctl(cluster, f"snapshot save {file}")
    status = json.loads(run("tercetutl", "snapshot", "status", file, "-w", "json"))
    assert status["machines"] == [{"name": "shop", "version": 1, "rows": live["rows"], "size": live["size"]}]
    _, line, _build = run("tercetutl", "snapshot", "status", file).splitlines()
    assert f"\n{line}\n" in GUIDE
    assert "STATE MACHINE" in run("tercetutl", "snapshot", "status", file, "-w", "table")
    assert '"Machine" : shop' in run("tercetutl", "snapshot", "status", file, "-w", "fields")


@pytest.mark.costly
def test_metrics_count_calls_errors_and_time_by_method(cluster: Cluster) -> None:
    def total(name: str, method: str) -> float:
        text = ""
        for member in cluster.members:
            with urllib.request.urlopen(f"http://{member.endpoint}/metrics", timeout=TIMEOUT) as response:
                text += response.read().decode()
        pattern = rf'^tercet_machine_{name}_total{{machine="shop",method="{method}"}} (.*)$'
        return sum(map(float, re.findall(pattern, text, re.MULTILINE)))

    queries = total("calls", "sold")
    assert cluster.members[0].http("/v3/machine/call", order_request("cy", "tea", 0, 1)) is None
    assert cluster.members[1].http("/v3/machine/call", {"machine": "shop", "method": "sold"})["result"] == "5"
    assert (total("calls", "order"), total("call_errors", "order")) == (3, 1)
    assert (total("calls", "sold"), total("call_errors", "sold")) == (queries + 1, 0)
    assert total("call_seconds", "order") > 0


@pytest.mark.needs("chromium")
def test_console_shows_pages_escapes_markup_and_requires_permission(tmp_path: Path) -> None:
    def rows(part: str) -> str:
        return f"document.querySelectorAll('[data-part=\"{part}\"] tbody tr').length"

    def click(part: str, label: str) -> None:
        buttons = f"[...document.querySelectorAll('[data-part=\"{part}\"] button')]"
        page.evaluate(f"{buttons}.find(one => one.textContent === '{label}').click()")

    with start(tmp_path / "one", 1) as cluster, Browser(tmp_path / "profile") as page:
        (member,) = cluster.members
        order(member, MARKUP, "x" * 100_000, 1, 1e300)
        for number in range(11):
            order(member, f"user{number}", "tea", 1, 3600 + number)
        page.open(f"http://{member.endpoint}/ui#machines")
        page.wait(f"{rows('Pending timers')} === 10 && {rows('Recent events')} === 10")
        assert "12 pending timers" in page.evaluate(TEXT)
        click("Fields", "12 items")
        page.wait(f"{TEXT}.includes('xxx...(cut)')")
        for part in ("Pending timers", "Recent events"):
            click(part, "Next")
            page.wait(f"{rows(part)} === 2")
        assert f"expire/{MARKUP}" in page.evaluate(TEXT)
        assert page.evaluate("document.title") == "Tercet"
        for width in (390, 900, 1440):
            page.emulate(width, 900)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
        click("Recent events", "Previous")
        page.wait(f"{rows('Recent events')} === 10")
        assert page.evaluate("problems") == []

        for path, body in (
            ("user/add", {"name": "root", "password": "r"}), ("user/grant", {"user": "root", "role": "root"}),
            ("user/add", {"name": "alice", "password": "a"}), ("enable", {}),
        ):  # fmt: skip
            assert member.http(f"/v3/auth/{path}", body) is not None, path
        page.wait("document.querySelector('form.login') !== null")
        page.type("alice")
        page.evaluate("document.querySelector('[type=password]').focus()")
        page.type("a")
        page.press("Enter")
        page.wait(f"{TEXT}.includes('requires read permission on the prefix machine/shop/')")
        assert "user0" not in page.evaluate(TEXT)
