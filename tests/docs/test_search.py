"""The search of the built site has the right page among its first three results."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.reports.browser import Browser

pytestmark = [pytest.mark.costly, pytest.mark.needs("chromium"), pytest.mark.xdist_group("site")]

#: The questions and names that must find each page.
QUERIES = {
    "jobs": ["retry a failed job", "db.work", "run background jobs", "job priority", "JobTable"],
    "job-rules": ["rate limit jobs", "pause a job table"],
    "spread": ["db.spread", "run a singleton task"],
    "mirrors": ["db.mirror", "local copy of a table"],
    "calls": ["db.serve", "tercet.remote", "call another process"],
    "state-machines": ["define a state machine", "idempotency key"],
    "events": ["db.subscribe", "set a timer"],
    "class-changes": ["rename a field", "change the type of a field"],
    "embed": ["embed a member", "tercet.member", "use it with FastAPI"],
    "client": ["db.lock", "watch a prefix", "blocking client", "how do I use transactions"],
    "testing": ["tercet.simulate", "write a simulated test"],
    "failure-reports": ["replay a failure"],
    "protocols": ["test my own protocol"],
    "campaigns": ["run a campaign against etcd"],
    "histories": ["check a Jepsen history"],
    "deploy": ["deploy on three hosts"],
    "statefulset": ["deploy in Kubernetes"],
    "membership": ["replace a dead member", "add a node", "lost quorum"],
    "backup": ["restore a backup", "how to back up", "snapshot restore"],
    "upgrade": ["rolling upgrade"],
    "security": ["encrypt a cluster", "enable authentication", "rotate the secret", "renew certificates"],
    "storage": ["disk is full", "compaction", "--quota-backend-bytes"],
    "migrate": ["migrate from etcd"],
    "monitoring": ["Prometheus metrics", "web console"],
    "troubleshooting": ["database space exceeded", "TercetMemberDamaged"],
    "performance": ["how fast is Tercet", "benchmark"],
    "install": ["install with uv"],
    "reference/limits": ["maximum request size"],
}
#: The paths of the pages in the list of results.
RESULTS = "[...document.querySelectorAll('.md-search-result__item')].map(item => item.firstChild.pathname)"


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    directory = tmp_path_factory.mktemp("site")
    mkdocs = Path(sys.executable).with_name("mkdocs")
    # This is also CI's check of `make docs`. With `--quiet`, a broken link would not fail the build.
    subprocess.run([mkdocs, "build", "--site-dir", directory / "site"], cwd=ROOT, check=True)
    handler = partial(SimpleHTTPRequestHandler, directory=directory / "site")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, Browser(directory / "profile") as browser:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        browser.open(f"http://127.0.0.1:{server.server_port}/index.html")
        yield browser
        server.shutdown()


def search(page: Browser, query: str) -> list[str]:
    """Type a query into the search box, and return the results, after the previous ones have gone."""
    for text, condition in (("", "=== 0"), (query, "> 0")):
        page.evaluate(f"""{{
            const box = document.querySelector(".md-search__input");
            box.focus();
            box.value = {json.dumps(text)};
            box.dispatchEvent(new KeyboardEvent("keyup"));
        }}""")
        page.wait(f"{RESULTS}.length {condition}")
    paths: list[str] = page.evaluate(RESULTS)
    return paths


@pytest.mark.parametrize(("name", "query"), [(name, query) for name in QUERIES for query in QUERIES[name]])
def test_query_finds_its_page(page: Browser, name: str, query: str) -> None:
    assert f"/{name}.html" in search(page, query)[:3]


@pytest.mark.parametrize("entry", ["db.mirror", "db.work", "db.spread", "db.serve", "db.put", "world.host"])
def test_name_of_a_method_also_finds_its_reference(page: Browser, entry: str) -> None:
    owner, name = entry.split(".")
    owner = {"db": "Client", "world": "SimulatedWorld"}[owner]
    search(page, entry)
    links = """[...document.querySelectorAll('.md-search-result__item')].slice(0, 5)
        .flatMap(item => [...item.querySelectorAll(':scope > a')].map(link => link.hash))"""
    assert f"#tercet.{owner}.{name}" in page.evaluate(links)
