"""Tests for the HTML report of a failed run."""

from __future__ import annotations

import base64
import re
import threading
import time
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import pytest

from tercet.core.trace import read_trace
from tercet.jepsen_like.campaign.explanations import explain_verdict
from tercet.jepsen_like.campaign.plan import Plan, RunResult, run_plan
from tercet.jepsen_like.campaign.store import StoredLogLine, load_run, save_run
from tercet.net.telemetry.latencies import Latencies
from tercet.net.telemetry.latency_plot import latency_plot
from tercet.reports.run.chart import Window
from tercet.reports.run.logs import log_table
from tercet.reports.run.report import render_report, write_report
from tercet.reports.run.timeline import Steps, event_row
from tercet.reports.trace.view import view_of
from tercet.sim.common.violation import Violation
from tercet.sim.faults.catalog import KINDS
from tercet.sim.recording.timeline import FaultEvent, PanicEvent, StepEvent

from tests.support.plans import seeded_plan
from tests.support.plugins.tiers import nightly
from tests.support.reports.browser import TIMEOUT_SECONDS, Browser, needs_browser
from tests.support.reports.run.story_lines import page_lines, terminal_lines

PHONE = (390, 800)
DESKTOP = (1440, 900)
#: Plans with a planted bug that sends progress notifications ahead of earlier events.
PLANS = [
    seeded_plan(
        seed=seed,
        clients=3,
        pause_ms=1000,
        seconds=2.0,
        faults="scenarios:slow-watchers,compacting",
        workloads=("watch",),
        mutation="premature-progress",
        fail_fast=True,
    )
    for seed in range(1, 11)
]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of a stored failed run."""
    for plan in PLANS:
        parts: list[bytes] = []
        outcome, record = run_plan(plan, parts.append, explains=True)
        if (outcome.verdict, outcome.checker) == ("invalid", "watch"):
            directory = tmp_path_factory.mktemp("campaign") / f"seed-{plan.seed}"
            save_run(directory, outcome, record, b"".join(parts))
            write_report(directory)
            return directory
    raise AssertionError("no run failed")


@pytest.fixture(scope="module")
def shared_browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def browser(shared_browser: Browser) -> Browser:
    shared_browser.open("about:blank")
    shared_browser.emulate(*DESKTOP)
    return shared_browser


@pytest.mark.costly
def test_report_explains_failure_and_how_to_reproduce_it(run: Path) -> None:
    page = (run / "report.html").read_text()
    assert "<h1>Watch guarantee violated: " in page
    assert "the watch delivers progress notification at" in page
    assert "tercet campaign replay " in page and str(run) not in page
    parts = ["<h1>", 'id="story"', 'class="chart"', "<summary>Member logs", "<summary>Latencies"]
    assert sorted(parts, key=page.index) == parts
    assert page_lines(page) == terminal_lines((run / "replay.txt").read_text()) != []
    plan = re.search(r"data:application/json;base64,([^\"]+)", page)
    assert plan is not None
    assert msgspec.json.decode(base64.b64decode(plan[1]), type=Plan) == load_run(run).outcome.plan
    assert not re.search(r"""(src|href)=["']?https?:""", page), "the report must work offline"


@pytest.mark.parametrize(("checker", "headline"), [
    ("durability", "Durability violated"),
    ("divergence", "Replicas diverged"),
    ("members", "Membership guarantee violated"),
    ("machines", "State machine semantics violated"),
    ("cas-register", "Linearizability violated"),
])  # fmt: skip
def test_headline_matches_checker(checker: str, headline: str) -> None:
    assert explain_verdict("invalid", [Violation(checker, "", "")])[0] == headline


def test_fault_row_describes_the_kind_and_the_details() -> None:
    row = event_row(FaultEvent(at=1.0, fault="latency", targets=("n1",), amount=40, details=("40 ms",)))
    assert (row.label, row.small) == ("latency n1", f"{KINDS['latency'].summary}; 40 ms")


@needs_browser
def test_latency_chart_contains_every_curve_and_label(browser: Browser, tmp_path: Path) -> None:
    series = {f"auto-compaction.some_long_operation_{number}": Latencies() for number in range(30)}
    for latencies in series.values():
        for seconds in (0.00002, *[0.5] * 500):
            latencies.record(seconds)
    (tmp_path / "chart.html").write_text(latency_plot(series))
    outside = """[...document.querySelectorAll('text, polyline')].filter((one) => {
        const { x, y, width, height } = one.getBBox(), chart = one.ownerSVGElement.viewBox.baseVal;
        return Math.min(x, y, chart.width - x - width, chart.height - y - height) < 0;
    }).length"""
    browser.open((tmp_path / "chart.html").as_uri())
    assert browser.evaluate(outside) == 0


@needs_browser
def test_load_plots_show_an_outage_at_its_time(browser: Browser, tmp_path: Path) -> None:
    plan = Plan.of(
        seed=1, nodes=1, workloads=["fixed-rate"], loads={"kinds": ["hot-key"]}, schedule="pause@3000+4000:n1"
    )
    save_run(tmp_path / "run", *run_plan(plan))
    # Return the curves that are above 3% of their axis, at a fraction of the fault's duration.
    curves_at = """(fraction => [...document.querySelectorAll('.plot path')].filter((curve) => {
        const fault = curve.closest('.track').querySelector('.fault').getBoundingClientRect();
        const onScreen = new DOMPoint(fault.x + fraction * fault.width, fault.y + 0.95 * fault.height);
        return curve.isPointInFill(onScreen.matrixTransform(curve.getScreenCTM().inverse()));
    }).map((curve) => curve.classList[0]))"""
    browser.emulate(*PHONE)
    browser.open(write_report(tmp_path / "run").as_uri())
    assert browser.evaluate(f"{curves_at}(-0.3)") == ["goodput", "offered", "requests"]
    assert browser.evaluate(f"{curves_at}(0.6)") == ["offered", "latency"]


def test_log_table_collapses_repeated_messages() -> None:
    lines = [
        StoredLogLine(at / 10, member, "warn", "it is late", "") for at in range(4) for member in ("n1", "n2")
    ]
    table = log_table(lines, Window(0.0, 1.0), None)
    assert table.count("it is late <b>and 3 more</b>") == table.count("it is late") == 2


def test_log_table_has_every_line_that_differs_from_the_previous_one() -> None:
    lines = [StoredLogLine(0.0, "n1", "info", "compacted", "revision=7")]
    lines += [StoredLogLine(at / 100, "n1", "warn", "slow", f"took={at % 2}ms") for at in range(1, 41)]
    visible, _, folded = log_table(lines, Window(0.0, 1.0), None).partition("<details>")
    assert "revision=7" in visible
    assert (visible + folded).count("took=") == 40
    assert "17 other lines" in folded


@pytest.mark.costly
def test_player_omits_replay_status_for_failed_run(run: Path) -> None:
    facts = dict(view_of(read_trace(load_run(run).trace)).facts)
    assert facts["verdict"].startswith("invalid (watch): Watch guarantee violated: ")
    assert "replay" not in facts


@pytest.mark.costly
@pytest.mark.parametrize(
    "checker", ["crash", "a new one", *map(nightly, ["divergence", "liveness", "invariants", "etcd"])]
)
def test_report_renders_for_any_checker_without_trace(run: Path, checker: str) -> None:
    stored = load_run(run)
    outcome: RunResult = msgspec.structs.replace(
        stored.outcome, checker=checker, violations=[Violation(checker, "a property", "<b>7</b> is missing")]
    )
    page = render_report(msgspec.structs.replace(stored, outcome=outcome, trace=b""))
    assert "&lt;b&gt;7&lt;/b&gt; is missing." in page
    assert '<a href="#step-' not in page


@pytest.mark.parametrize(("begin", "end"), [(0.0, 10.3), (4.147, 4.1515), (0.0, 3600.0)])
def test_axis_has_few_ticks_within_window(begin: float, end: float) -> None:
    ticks = list(Window(begin, end).ticks())
    assert 2 <= len(ticks) <= 7
    assert all(begin <= tick <= end for tick in ticks)


@pytest.fixture
def address(run: Path) -> Iterator[str]:
    """Serve the report over HTTP, because browsers block access to frames of file: URLs."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(run)))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/report.html"
    server.shutdown()
    thread.join()
    server.server_close()


@needs_browser
def test_click_opens_player_at_linked_step(browser: Browser, address: str) -> None:
    browser.emulate(*PHONE)
    browser.open(address)
    assert browser.evaluate("document.documentElement.scrollWidth") <= 390, "must fit on a phone"
    for place in (0, -1):
        wanted = browser.evaluate(f"[...document.querySelectorAll('a[data-step]')].at({place}).dataset.step")
        browser.evaluate(f"[...document.querySelectorAll('a[data-step]')].at({place}).click()")
        shown = "document.querySelector('iframe').contentDocument?.body?.dataset.step"
        browser.wait(f"{shown} === '{wanted}'")
    # The player's delayed URL update may run between a navigation and its hashchange event.
    first = browser.evaluate("document.querySelector('a[data-step]').dataset.step")
    race = f"location.hash = '{first}'; history.replaceState(null, '', '#{wanted}')"
    assert first != wanted
    browser.evaluate(f'document.querySelector("iframe").contentWindow.eval("{race}")')
    browser.wait(f"{shown} === '{first}'")
    assert browser.evaluate("problems") == []


@needs_browser
def test_object_opens_its_story_and_the_back_button_returns(browser: Browser, address: str) -> None:
    shown = "[...document.querySelectorAll('.story')].filter((story) => story.offsetHeight).map((s) => s.id)"
    browser.emulate(*PHONE)
    browser.open(address)
    assert browser.evaluate(shown) == ["story"]
    browser.evaluate("document.querySelector('#story span a').focus()")
    anchor = browser.evaluate("document.activeElement.hash.slice(1)")
    browser.press("Enter")
    browser.wait(f"{shown}.join() === '{anchor}'")
    assert browser.evaluate("document.activeElement.id") == anchor
    assert not browser.evaluate("document.getElementById('player').open")
    browser.evaluate("history.back()")
    browser.wait(f"{shown}.join() === 'story'")
    browser.evaluate("document.querySelector('#story li').click()")
    assert browser.evaluate("document.getElementById('player').open")
    browser.wait("document.querySelector('iframe').contentDocument?.body?.dataset.step")
    assert browser.evaluate("document.activeElement.matches('iframe')")  # so that the player's keys work
    browser.press("Escape")
    browser.wait("!document.getElementById('player').open")


@needs_browser
def test_player_gets_the_keys_in_a_report_that_is_opened_as_a_file(browser: Browser, run: Path) -> None:
    browser.open((run / "report.html").as_uri())
    browser.evaluate("document.querySelector('#story li').click()")
    browser.wait("document.querySelector('iframe').contentDocument === null")  # it has another origin
    end = time.monotonic() + TIMEOUT_SECONDS
    while browser.evaluate("document.getElementById('player').open"):
        assert time.monotonic() < end, "Escape does not reach the player"
        browser.press("Escape")  # the page cannot see when the player has started


@pytest.mark.costly
def test_line_of_a_member_links_to_its_own_step(run: Path) -> None:
    stored = load_run(run)
    trace = read_trace(stored.trace)
    view = view_of(trace)
    steps = Steps(trace, view)
    events = [event for event in stored.timeline if isinstance(event, StepEvent) and event.cause]
    assert events
    for event in events:
        step = view.steps[steps.for_event(event)]
        assert view.nodes[step.node][0] == event.host
        assert step.time_ns / 1e9 == pytest.approx(event.at, abs=1e-6)


def test_valid_run_has_a_chart_and_no_story(tmp_path: Path) -> None:
    parts: list[bytes] = []
    plan = seeded_plan(
        seed=1, clients=4, pause_ms=2000, nodes=1, seconds=0.2, workloads=("register",), schedule=()
    )
    save_run(tmp_path, *run_plan(plan, parts.append), b"".join(parts))
    page = write_report(tmp_path).read_text()
    assert "<h1>No anomalies found" in page and 'class="row member"' in page
    assert 'id="story"' not in page


@pytest.mark.parametrize(("mutation", "nodes"), [("read-without-quorum", 3), ("single-node-skips-fsync", 1)])
def test_hypothetical_failure_is_labeled_and_its_steps_are_in_the_player(
    mutation: str, nodes: int, tmp_path: Path
) -> None:
    parts: list[bytes] = []
    plan = seeded_plan(
        seed=1,
        clients=4,
        pause_ms=2000,
        nodes=nodes,
        workloads=("register",),
        mutation=mutation,
        fail_fast=True,
    )
    outcome, record = run_plan(plan, parts.append)
    save_run(tmp_path, outcome, record, b"".join(parts))
    page = write_report(tmp_path).read_text()
    assert "<h1>Hypothetical: " in page and "This did not happen in the run." in page
    stored = load_run(tmp_path)
    assert "hypothetical" not in [step.kind for step in view_of(read_trace(stored.trace)).steps]
    steps = view_of(read_trace(stored.hypothetical_trace)).steps
    branch = [step.kind for step in steps].index("hypothetical")
    assert f'data-step="{branch}">Show the hypothetical steps' in page
    assert steps[-1].kind == "verdict"
    labels = {step.title[0] for step in steps[branch + 1 : -1]}
    assert labels == ({"hypothetical: {0}"} if outcome.checker == "invariants" else set())


@pytest.mark.costly
def test_report_leads_with_one_short_sentence(run: Path) -> None:
    stored = load_run(run)
    violations = [Violation("crash", "uncaught Error", "word " * 200), Violation("driver", "rule", "second")]
    outcome = msgspec.structs.replace(stored.outcome, violations=violations)
    page = render_report(msgspec.structs.replace(stored, outcome=outcome, trace=b""))
    (lead,) = re.findall(r'<div class="reason"><p>(.*?)</p></div>', page)
    assert len(lead) <= 300
    assert "word " * 199 in page.partition("<details>")[2] and "Rule: second." in page


@pytest.mark.costly
def test_panic_is_quoted_at_the_top_and_in_the_story(run: Path) -> None:
    stored = load_run(run)
    panic = PanicEvent(at=0.0, host="n2", text="panic: <nil>\n  at main.run (main.go:34)")
    timeline = [stored.timeline[0], panic]
    page = render_report(msgspec.structs.replace(stored, timeline=timeline, trace=b""))
    header = page.partition("</header>")[0]
    assert "n2 died at 0.000 s:\npanic: &lt;nil&gt;\n  at main.run (main.go:34)" in header
    assert page_lines(page)[0] == "0.000 n2 panic: <nil> at main.run (main.go:34)"
