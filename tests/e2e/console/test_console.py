"""End-to-end tests of the console at /ui, with Chromium and 3 real member processes."""

from __future__ import annotations

import json
import re
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.console_page import TEXT, click, log_in, put, put_v2
from tests.support.e2e.processes import TERCET, Cluster, wait_until
from tests.support.paths import DOCS
from tests.support.plugins.tiers import nightly
from tests.support.reports.browser import Browser

pytestmark = pytest.mark.needs("chromium")

XSS_PAYLOAD = "<img src=x onerror=\"document.title='taken'\">"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = ["--enable-ui", "--enable-v2", "--bcrypt-cost", "4"]
    flags += ["--reject-cross-origin", "--cors", "http://allowed"]  # the page's own requests must pass
    with Cluster(tmp_path_factory.mktemp("console"), 3, flags=flags) as running:
        put(running.members[0], "app/settings", '{"size": 1, "name": "x"}')
        put(running.members[0], "app/settings", '{"size": 2, "name": "x"}')
        put(
            running.members[0],
            f"app/{XSS_PAYLOAD}",
            f"<script>document.title = 'taken'</script>{XSS_PAYLOAD}",
        )
        put(running.members[0], b"bytes\xff", bytes(range(256)) * 4000)
        put(running.members[0], "services/web/10.0.0.1:80", "")
        put(running.members[0], "services/web/[fd00::1]:80", json.dumps({"weight": 9, "tags": [XSS_PAYLOAD]}))
        put(running.members[0], f"services/web/{XSS_PAYLOAD}", "")
        yield running


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("browser") / "profile") as found:
        yield found


@pytest.fixture
def page(cluster: Cluster, browser: Browser) -> Browser:
    browser.open("about:blank")
    browser.open(f"http://{cluster.members[0].endpoint}/ui")
    browser.wait("document.querySelectorAll('.member').length === 3")
    return browser


def go_to_key(page: Browser, key: str) -> None:
    """Navigate to a key using only the keyboard."""
    page.press("2")
    page.wait("document.getElementById('tree') !== null")
    page.press("/")
    page.type(key)
    page.press("Enter")
    page.wait(f"document.querySelector('#value h2')?.textContent === {json.dumps(key)}")


def test_page_is_small_and_makes_no_external_requests(cluster: Cluster, page: Browser) -> None:
    with urllib.request.urlopen(f"http://{cluster.members[0].endpoint}/ui") as response:
        assert len(response.read()) < 300_000
        assert "default-src 'none'" in response.headers["Content-Security-Policy"]
    requested = page.evaluate("performance.getEntriesByType('resource').map(one => one.name)")
    assert requested and all(name.startswith(f"http://{cluster.members[0].endpoint}/") for name in requested)
    page.wait("document.getElementById('summary').innerText.startsWith('Healthy')")
    page.wait("document.querySelectorAll('[data-role=leader]').length === 1")


@pytest.mark.parametrize(
    ("width", "scheme"), [(390, "light"), nightly(390, "dark"), nightly(1440, "light"), (1440, "dark")]
)
def test_layout_does_not_overflow_in_either_color_scheme(page: Browser, width: int, scheme: str) -> None:
    page.emulate(width, 844, scheme)
    for view in ("members", "keys", "leases", "services", "machines", "top", "raft"):
        page.evaluate(f"location.hash = '{view}'")
        page.wait(f"document.body.dataset.view === '{view}' && !{TEXT}.startsWith('Loading')")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    dark = page.evaluate("getComputedStyle(document.body).backgroundColor") == "rgb(20, 20, 27)"
    assert dark == (scheme == "dark")
    for player_scheme in ("dark", "light"):
        page.emulate(width, 844, player_scheme)
        player = "document.getElementById('player')?.contentDocument?.documentElement"
        page.wait(f"{player}?.dataset.theme === '{player_scheme}'")
    page.emulate(1440, 900, "light")


def test_load_charts_show_requests_only_on_the_member_that_serves_them(
    cluster: Cluster, page: Browser
) -> None:
    def has_line(chart: str, series: int) -> bool:
        """Return whether the line has a point above zero, which is at y = 100."""
        path = page.evaluate(f"document.querySelectorAll('[data-chart={chart}] path')[{series}].outerHTML")
        return any(float(y) < 100 for y in re.findall(r"[ML][\d.]+ ([\d.]+)", path))

    def write_and_check() -> bool:
        put(cluster.members[1], "load", "x")
        return all(has_line(chart, 1) for chart in ("rate", "latency", "fsync", "lag"))

    wait_until("all charts have a point", write_and_check)
    assert not has_line("rate", 2)
    histogram = {"bounds": [1, 2, 4], "counts": [0, 2, 2, 0]}
    quartiles = f"[0.25, 0.75].map(fraction => load.quantile([{json.dumps(histogram)}], fraction))"
    assert page.evaluate(f"import('/ui/scripts/load.js').then(load => {quartiles})") == [1.5, 3]
    assert page.evaluate("problems") == []


def test_key_view_shows_value_history_and_live_changes(cluster: Cluster, page: Browser) -> None:
    go_to_key(page, "app/settings")
    page.wait("document.querySelectorAll('.past li').length === 2")
    changes = "document.querySelector(`.change .${kind}`).innerText.trim()"
    assert page.evaluate(changes.replace("${kind}", "went")) == '-   "size": 1,'
    assert page.evaluate(changes.replace("${kind}", "came")) == '+   "size": 2,'
    put(cluster.members[1], "app/settings", "now text")
    page.wait("document.querySelector('.content').textContent === 'now text'")


def test_markup_in_keys_and_values_is_escaped(cluster: Cluster, page: Browser) -> None:
    go_to_key(page, f"app/{XSS_PAYLOAD}")
    shown = page.evaluate("document.querySelector('.content').textContent")
    assert shown == f"<script>document.title = 'taken'</script>{XSS_PAYLOAD}"
    assert page.evaluate("document.title") == "Tercet"
    row = "[...document.querySelectorAll('[role=treeitem]')].find(row => row.title === 'bytes\\\\xff')"
    page.wait(f"Boolean({row})")
    page.evaluate(f"{row}.click()")
    page.wait("document.querySelector('.content')?.dataset.as === 'bytes'")
    assert page.evaluate("document.querySelector('.content').textContent").startswith("00000000  00 01 02 03")
    assert "left)" in page.evaluate(TEXT)  # the 1 MB value is paginated


def test_services_view_shows_shares_malformed_entries_and_live_changes(
    cluster: Cluster, page: Browser
) -> None:
    page.press("5")
    page.wait(f"{TEXT}.includes('2 instances')")
    for shown in ("Weight 1, 10%", "Weight 9, 90%", "Skipped: the name is not a host", XSS_PAYLOAD):
        assert shown in page.evaluate(TEXT)
    put(cluster.members[0], "services/db/10.0.0.2:5432", "blue")
    page.wait(f"{TEXT}.includes('Skipped: the value')")
    assert page.evaluate("problems") == []
    assert page.evaluate("document.querySelector('#view img')") is None


def test_v2_keys_are_shown_in_a_separate_tree(cluster: Cluster, page: Browser) -> None:
    put_v2(cluster.members[1], "old/colour", "blue")
    page.press("2")
    click(page, "v2 API")
    page.wait(f"{TEXT}.includes('old/')")
    page.press("/")
    page.type("old/colour")
    page.press("Enter")
    page.wait("document.querySelector('.content')?.textContent === 'blue'")
    put_v2(cluster.members[1], "old/colour", "green")
    page.wait("document.querySelector('.content')?.textContent === 'green'")


def test_write_controls_appear_only_after_allowing_changes(cluster: Cluster, page: Browser) -> None:
    put(cluster.members[0], "doomed", "old")
    go_to_key(page, "doomed")
    page.wait("document.querySelector('.content')?.textContent === 'old'")
    assert "Delete" not in page.evaluate(TEXT)
    page.evaluate("document.getElementById('writes').click()")
    click(page, "Edit")
    page.evaluate("document.querySelector('dialog textarea').select()")
    page.type("new")
    click(page, "Save")
    page.wait("document.querySelector('.content')?.textContent === 'new'")
    click(page, "Delete")
    assert page.evaluate("document.querySelector('dialog [type=submit]').disabled")
    page.evaluate("document.querySelector('dialog input').focus()")
    page.type("doomed")
    page.press("Enter")
    page.wait(f"{TEXT}.includes('This key was deleted')")


def test_console_endpoints_reject_cross_origin_requests(cluster: Cluster) -> None:
    address = f"http://{cluster.members[0].endpoint}/ui/cluster"
    with pytest.raises(urllib.error.HTTPError) as rejected:
        urllib.request.urlopen(address)
    assert rejected.value.code == 403
    rejected.value.close()
    preflight = urllib.request.Request(address, method="OPTIONS", headers={"Origin": "http://allowed"})
    with urllib.request.urlopen(preflight) as response:
        assert "x-tercet-console" not in response.headers["Access-Control-Allow-Headers"].lower()


def test_page_reports_a_member_going_down_and_recovering(cluster: Cluster, page: Browser) -> None:
    inner = "document.getElementById('player')?.contentDocument"
    page.press("4")
    page.wait(f"{inner}?.querySelectorAll('.node[data-role=leader]').length === 1")
    assert page.evaluate(f"{inner}.querySelectorAll('.node').length") == 3
    put(cluster.members[1], "seen/by-all", "x")
    page.wait(f"{inner}.body.textContent.includes('put seen/by-all')")
    victim = cluster.members[2]
    victim.stop()
    page.wait(f"{inner}.body.textContent.includes('n3 is unreachable')")
    page.open(f"http://{cluster.members[1].endpoint}/ui#raft")  # n2 has no recording of n3
    down = f"{inner}?.querySelector('.node[data-role=down]')"
    page.wait(f"{down}?.getBoundingClientRect().width > 0 && {down}.textContent.includes('unknown')")
    page.press("1")
    page.wait("document.querySelector('[data-member=n3]')?.dataset.role === 'unreachable'")
    page.wait(f"{TEXT}.includes('Degraded: 2 of 3 voters up; the next failure')")
    victim.start()
    page.wait(f"{TEXT}.includes('n3 is reachable again.')")
    page.wait(f"{TEXT}.includes('Healthy')")


def test_with_auth_the_console_requires_login_and_shows_permitted_keys(
    cluster: Cluster, page: Browser
) -> None:
    member = cluster.members[0]
    for path, body in (
        ("user/add", {"name": "root", "password": "rpw"}), ("user/grant", {"user": "root", "role": "root"}),
        ("user/add", {"name": "alice", "password": "apw"}), ("role/add", {"name": "app"}),
        ("role/grant", {"name": "app", "perm": {"key": "YXBwLw==", "range_end": "YXBwMA=="}}),
        ("user/grant", {"user": "alice", "role": "app"}), ("enable", {}),
    ):  # fmt: skip
        assert member.http(f"/v3/auth/{path}", body) is not None, path
    log_in(page, "alice", "apw")
    page.wait("document.querySelectorAll('.member').length === 3")
    page.press("2")
    page.wait("document.querySelectorAll('[role=treeitem]').length > 0")
    rows = "[...document.querySelectorAll('[role=treeitem]')]"
    assert page.evaluate(f"{rows}.map(row => row.title)") == ["app/"]
    token = page.evaluate("sessionStorage.getItem('token')")
    assert token and token not in page.evaluate("location.href")
    assert not any(token in one.log for one in cluster.members)
    page.evaluate("import('/ui/scripts/session.js').then(module => { module.session.token = 'expired.1'; })")
    page.wait("document.querySelector('form.login') !== null")
    assert "app/" not in page.evaluate(TEXT)


@pytest.mark.needs("pk12util", "certutil")
def test_console_loads_over_mutual_tls_with_an_imported_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run the commands of docs/monitoring.md. Chromium reads its certificates from the home directory."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    page = (DOCS / "monitoring.md").read_text()
    issue, trust_and_import = re.findall(
        r"```sh\n(.*?)```", page.partition("## Client certificates")[2], re.S
    )
    output = subprocess.check_output([*TERCET, *issue.split()[1:], "--member=n1=127.0.0.1"], text=True)
    [password] = re.findall(r"password (\w+)", output)
    subprocess.run(["sh", "-ec", f"{trust_and_import.strip()} -W {password}"], check=True)

    # A headless browser cannot prompt for the certificate to present.
    selection = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
    preferences = tmp_path / "profile" / "Default" / "Preferences"
    preferences.parent.mkdir(parents=True)
    preferences.write_text(json.dumps({"profile": {"content_settings": {"exceptions": selection}}}))

    context = ssl.create_default_context(cafile="certs/ca.crt")
    context.load_cert_chain("certs/alice.crt", "certs/alice.key")
    flags = ["--enable-ui", "--reject-cross-origin", "--client-cert-auth", "--trusted-ca-file=certs/ca.crt"]
    flags += ["--cert-file=certs/n1.crt", "--key-file=certs/n1.key"]
    with Cluster(tmp_path, 2, flags=flags, tls=context) as cluster, Browser(tmp_path / "profile") as browser:
        browser.open(f"https://{cluster.members[0].endpoint}/ui")
        browser.wait("document.querySelectorAll('.member').length === 2")
        browser.wait("document.getElementById('summary').innerText.startsWith('All voters up')")


#: Reads a body of 5 bytes, which arrive ``gap`` ms apart. Long timers run on that virtual time.
SLOW_BODY = """
import('/ui/scripts/api.js').then(async (api) => {
  const real = { fetch, setTimeout, clearTimeout };
  const timers = new Set();
  let now = 0;
  let sent = 0;
  window.setTimeout = (run, ms) => {
    if (ms < 10000) return real.setTimeout.call(window, run, ms);
    const timer = { run, due: now + ms };
    timers.add(timer);
    return timer;
  };
  window.clearTimeout = (timer) => timers.delete(timer) || real.clearTimeout.call(window, timer);
  window.fetch = async (path, { signal }) => {
    if (path !== '/slow') return new Promise(() => {});
    async function pull(body) {
      await new Promise((resolve) => setTimeout(resolve, 0));
      now += gap;
      for (const timer of timers) if (timer.due <= now) timer.run();
      if (signal.aborted) body.error(signal.reason);
      else if (sent++ < 5) body.enqueue(new Uint8Array(1));
      else body.close();
    }
    return new Response(new ReadableStream({ pull }, { highWaterMark: 0 }));
  };
  try {
    return (await api.request('/slow')).blob.size;
  } catch {
    return 'failed';
  } finally {
    Object.assign(window, real);
  }
})
"""


@pytest.mark.parametrize(("gap_ms", "outcome"), [(30_000, 5), (90_000, "failed")])
def test_response_may_take_any_time_while_it_keeps_arriving(
    cluster: Cluster, browser: Browser, gap_ms: int, outcome: object
) -> None:
    # Not the fixture ``page``: it waits for the members, which need a login once a test has enabled auth.
    browser.open("about:blank")
    browser.open(f"http://{cluster.members[0].endpoint}/ui")
    browser.wait("location.pathname.startsWith('/ui') && document.readyState === 'complete'")
    assert browser.evaluate(f"(gap => {SLOW_BODY.strip()})({gap_ms})") == outcome
