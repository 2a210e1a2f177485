"""``tercetctl top`` and the console's Top view, with 3 real members under a mixed load."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator

import pytest
import trio

import tercet

from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster
from tests.support.reports.browser import Browser

TEXT = "document.getElementById('view').innerText"
MARKUP = "<img src=x onerror=alert(1)>"


async def apply_mixed_load(cluster: Cluster) -> None:
    """Run a heavy writer on n2, a reader of large values on n3, and a light writer on each member."""

    async def write(endpoint: str, pattern: str, count: int) -> None:
        async def put_some(first: int) -> None:
            for number in range(first, count, 20):
                await db.put(pattern.format(number), "secret")

        async with tercet.connect(endpoint, timeout=TIMEOUT) as db, trio.open_nursery() as writers:
            for first in range(20):
                writers.start_soon(put_some, first)

    async def read(endpoint: str) -> None:
        async with tercet.connect(endpoint, timeout=TIMEOUT) as db:
            await db.put(f"images/{MARKUP}", "secret" * 50_000)
            for _ in range(10):
                await db.get(f"images/{MARKUP}")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write, cluster.members[1].endpoint, "/jobs/{}/state", 3000)
        nursery.start_soon(read, cluster.members[2].endpoint)
        for member in cluster.members:
            nursery.start_soon(write, member.endpoint, f"config/{member.name}/{{}}", 40)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("top"), 3, flags=["--enable-ui"]) as running:
        yield running


def top(cluster: Cluster, *flags: str) -> str:
    argv = [*CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", cluster.members[0].endpoint, "top", *flags]
    return subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=True).stdout


@pytest.mark.costly
def test_top_names_the_heavy_connection_and_its_prefix(cluster: Cluster) -> None:
    trio.run(apply_mixed_load, cluster)
    report = json.loads(top(cluster, "-w", "json"))
    assert [member["error"] for member in report["members"]] == ["", "", ""]
    (host,) = report["clients"]
    heavy = max(host["connections"], key=lambda connection: connection["amount"]["requests"])
    assert (heavy["method"], heavy["prefix"]) == ("Put", "/jobs/")
    by_requests = max(report["prefixes"], key=lambda prefix: prefix["amount"]["requests"])
    assert (by_requests["prefix"], by_requests["address"]) == ("/jobs/", heavy["address"])
    assert max(report["prefixes"], key=lambda prefix: prefix["amount"]["sent_bytes"])["prefix"] == "images/"
    assert (report["largest"][0]["key"], report["largest"][0]["member"]) == (f"images/{MARKUP}", "n3")
    text = top(cluster)
    assert heavy["address"] in text and "/jobs/" in text and "secret" not in text


@pytest.mark.costly
@pytest.mark.needs("chromium")
def test_console_shows_the_heavy_prefix_and_marks_old_data(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> None:
    serving, heavy, _ = cluster.members
    mark = "document.getElementById('stale').innerText"
    first_prefix = "document.querySelector('[data-chart=\"Prefixes by requests\"] b.mono')?.textContent"
    with Browser(tmp_path_factory.mktemp("browser") / "profile", 1366, 768) as page:
        page.open(f"http://{serving.endpoint}/ui#top")
        trio.run(apply_mixed_load, cluster)
        page.wait(f"{first_prefix} === '/jobs/' && {TEXT}.includes({json.dumps(MARKUP)})")
        assert page.evaluate("document.documentElement.scrollWidth") <= 1366

        heavy.stop()
        page.wait(f"{TEXT}.includes('Incomplete: n2 did not respond')")
        assert "/jobs/" not in page.evaluate(TEXT)

        assert serving.process is not None
        serving.process.send_signal(signal.SIGSTOP)  # the page's request neither fails nor returns
        try:
            page.wait(f"{mark}.includes('Stale since') && {mark}.includes('Waiting for the member')")
        finally:
            serving.process.send_signal(signal.SIGCONT)
        page.wait(f"document.querySelectorAll('.bars').length === 4 && !{mark}")

        page.press("1")
        current_rate = "document.querySelector('[data-chart=rate] [data-series=n1] b')?.textContent"
        page.wait(f"{current_rate}?.endsWith('/s')")
        serving.stop()
        page.wait(f"{current_rate} && !{current_rate}.endsWith('/s')")
        page.press("7")
        page.wait(f"{mark}.includes('No data.') && {mark}.includes('did not respond')")
        assert page.evaluate("problems") == []
    serving.start()
    heavy.start()
    cluster.wait_healthy()
