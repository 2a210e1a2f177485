"""The HTML report of one run: explains the failure and links to the relevant trace steps.

The report is a single file without external resources. It embeds the deflated trace player
(``reports.player.page``), which opens when a bar is clicked. It also embeds the plan, so the page alone is
enough to reproduce the run.
"""

from __future__ import annotations

import base64
import platform
import re
import shlex
import textwrap
import zlib
from collections import defaultdict
from functools import cache
from html import escape
from importlib import resources
from pathlib import Path

import msgspec

from tercet.core import __version__
from tercet.core.trace import read_trace
from tercet.jepsen_like.campaign.explanations import explain_verdict
from tercet.jepsen_like.campaign.failure_timeline import INSTANT_NS, FailureTimeline
from tercet.jepsen_like.campaign.known_issues import known_issue
from tercet.jepsen_like.campaign.plan import timeline_of
from tercet.jepsen_like.campaign.store import StoredRun, counted, load_run, write_files
from tercet.jepsen_like.campaign.trust import trust_options
from tercet.jepsen_like.history.format import History
from tercet.net.telemetry.latencies import Latencies
from tercet.net.telemetry.latency_plot import latency_plot

from ..player.page import play_of, render_page
from .chart import Bar, Row, Window, draw_chart
from .logs import log_table
from .timeline import Steps, event_rows, member_rows, operation_rows, watch_rows

__all__ = ["fill_template", "render_report", "write_report"]

_ZOOM_THRESHOLD = 0.4  # a failure that spans less than this fraction of the run gets a zoomed chart
_ZOOM_SECONDS = 0.002  # minimum margin
_ZOOM_MARGIN = 0.15  # margin on each side of the zoomed chart, as a fraction of the failure's span
_PAST_THE_END = 1.02  # keeps a violation at the end of the run visible
_SECOND = 1e9
_LEAD_CHARACTERS = 300  # of the sentence below the title


def write_report(directory: Path) -> Path:
    """Write ``report.html`` into the directory of a stored run and return its path.

    Raises:
        ValueError: The directory does not contain a stored run.
    """
    write_files(directory, {"report.html": render_report(load_run(directory), str(directory)).encode()})
    return directory / "report.html"


def render_report(run: StoredRun, name: str) -> str:
    """Return the report as HTML. ``name`` is the run's directory as shown in the replay commands."""
    outcome = run.outcome
    headline, guarantee = explain_verdict(outcome.verdict, outcome.violations)
    timeline = timeline_of(outcome, run.history, run.verdict)
    charts, logs, player = _render_sections(run, timeline, headline)
    plan = msgspec.json.format(msgspec.json.encode(outcome.plan))
    lead, others = _reasons(run)
    parts = {
        "TITLE": escape(headline),
        "SCRIPT": _asset("page/script.js"),
        "LOOK": outcome.verdict,
        "WHERE": escape(_run_summary(run)),
        "PROMISE": escape(guarantee),
        "REASON": "".join(
            f"<p>{escape(text)}</p>" for text in (lead, _sentence(known_issue(outcome))) if text
        ),
        "DETAILS": _details(others),
        "CHARTS": charts,
        "LOGS": logs,
        "LATENCIES": latency_plot(_latencies(run.history), "Operation latency by percentile"),
        "FACTS": "".join(f"<dt>{key}</dt><dd>{escape(value)}</dd>" for key, value in _facts(run).items()),
        "SIMULATED": "hidden" if outcome.plan.is_real else "",
        "REAL": "" if outcome.plan.is_real else "hidden",
        "FOLDER": escape(shlex.quote(name)),
        "TRUST": escape("".join(f" {shlex.quote(word)}" for word in trust_options(outcome.plan))),
        "FILE": f" next to {escape(Path(outcome.plan.main_workload).name)}"
        if outcome.plan.main_workload.endswith(".py")
        else "",
        "PLAN": base64.b64encode(plan).decode(),
        "PLAYER": player,
    }
    return fill_template("page/page.html", parts)


def fill_template(name: str, parts: dict[str, str]) -> str:
    """Return a page of this package with its style, and with each ``%%KEY%%`` replaced by HTML."""
    parts = {"STYLE": _asset("page/style.css"), **parts}
    return re.sub("%%([A-Z]+)%%", lambda field: parts[field[1]], _asset(name))


def _run_summary(run: StoredRun) -> str:
    plan, outcome = run.outcome.plan, run.outcome
    members, clients = counted(plan.nodes, "member"), counted(plan.clients, "client")
    faults = counted(sum(outcome.faults_fired.values()), "injected fault")
    length = f"{outcome.virtual_seconds:.0f} {'' if plan.is_real else 'simulated '}seconds"
    operations = counted(outcome.operations, "operation")
    return f"A cluster of {members} served {clients} for {length}: {operations}, {faults}."


def _reasons(run: StoredRun) -> tuple[str, list[str]]:
    """Return one sentence on the first violation, or on why the verdict is unknown, and all further text."""
    outcome = run.outcome
    texts = [str(violation) for violation in outcome.violations] or [outcome.reason]
    sentences = [_sentence(text) for text in dict.fromkeys(texts) if text]
    if not sentences:
        return "", []
    lead = textwrap.shorten(sentences[0].partition("\n")[0], _LEAD_CHARACTERS, placeholder=" ...")
    return lead, [sentence for sentence in sentences if sentence != lead]


def _details(sentences: list[str]) -> str:
    if not sentences:
        return ""
    paragraphs = "".join(f"<p>{escape(sentence)}</p>" for sentence in sentences)
    return f"<details><summary>More violations and details</summary>{paragraphs}</details>"


def _sentence(text: str) -> str:
    words = text.strip()
    return f"{words[:1].upper()}{words[1:]}." if words else ""


def _render_sections(run: StoredRun, timeline: FailureTimeline, title: str) -> tuple[str, str, str]:
    """Return the charts, the log table, and the compressed player page ("" without a trace)."""
    members, steps, player = list[Row](), None, ""
    charts = []
    if run.trace:
        trace = read_trace(run.trace)
        play = play_of(trace, title=title)
        members = member_rows(play.view, run.outcome.violations)
        if run.hypothetical_trace:  # the charts show only what happened, and the player also shows the rest
            trace = read_trace(run.hypothetical_trace)
            play = play_of(trace, title=title)
            branch = [step.kind for step in play.view.steps].index("hypothetical")
            link = f'<a href="#" data-step="{branch}">Show the hypothetical steps in the player</a>'
            charts.append(f"<p>{link}</p>")
        steps = Steps(trace, play.view)
        player = base64.b64encode(zlib.compress(render_page([play]).encode(), 9)).decode()
    violations = event_rows(timeline.violations(), steps)
    calls = operation_rows(timeline, steps) if violations else []
    suspects = [*violations[:1], *(row for row in calls if row.css_class == "suspect")]
    if run.verdict.watch is not None:
        suspects += watch_rows(timeline, run.verdict.watch, steps)
    faults = event_rows((event for event in run.timeline if event.kind == "fault"), steps)
    bands = [msgspec.structs.replace(bar, step=-1) for row in faults for bar in row.bars]
    bands += [Bar(begin=row.bars[0].begin, end=row.bars[0].end, css_class="violation") for row in violations]
    whole = Window(0.0, max(run.outcome.virtual_seconds, 0.001) * _PAST_THE_END)
    close = _zoom_window(suspects, whole)
    rows = [*violations, *suspects[1:], *faults, *members, *(row for row in calls if row not in suspects)]
    if close is not None:
        charts.append(f"<h2>Around the failure</h2>{draw_chart(close, rows, bands)}")
    charts.append(f"<h2>Whole run</h2>{draw_chart(whole, rows, bands)}")
    return "".join(charts), log_table(run.logs, close or whole, steps), player


def _zoom_window(calls: list[Row], whole: Window) -> Window | None:
    """Return a window around the suspect operations, or None unless they span a small part of the run."""
    bars = [
        bar for row in calls for bar in row.bars if bar.css_class != "watch" and bar.css_class != "delivery"
    ]
    if not bars:
        return None
    begin = min(bar.begin for bar in bars)
    end = max(bar.begin if bar.end is None else bar.end for bar in bars)
    margin = max((end - begin) * _ZOOM_MARGIN, _ZOOM_SECONDS)
    if len(bars) == 1 or end - begin + 2 * margin > _ZOOM_THRESHOLD * whole.end:
        return None
    return Window(max(0.0, begin - margin), min(whole.end, end + margin))


def _latencies(history: History) -> dict[str, Latencies]:
    found: defaultdict[str, Latencies] = defaultdict(Latencies)
    for operation in history.operations:
        if operation.is_note:
            continue
        if operation.returned is not None and operation.returned - operation.invoke >= INSTANT_NS:
            found[operation.f].record((operation.returned - operation.invoke) / _SECOND)
    return dict(sorted(found.items()))


def _facts(run: StoredRun) -> dict[str, str]:
    plan = run.outcome.plan
    facts = {
        "Seed": str(plan.seed),
        "Workload": ", ".join(plan.workloads),
        "Program": plan.against or " ".join(plan.endpoints),
        "Program version": run.outcome.version,
        "Planted bug": plan.mutation,
        "Digest": run.outcome.digest,
        "Checked": f"{run.verdict.checked} of {run.verdict.total} passed before the first violation"
        if run.outcome.verdict == "invalid" and run.verdict.verdict == "invalid"
        else "",
        "Versions": f"tercet {__version__}, Python {platform.python_version()}",
    }
    return {name: value for name, value in facts.items() if value}


@cache
def _asset(name: str) -> str:
    return (resources.files(__package__) / name).read_text(encoding="utf-8").rstrip()
