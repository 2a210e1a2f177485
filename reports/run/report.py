"""The HTML report of one run: tells the story of the failure, and links to the steps of the trace.

The report is a single file without external resources. It embeds the deflated trace player
(``reports.player.page``), which opens when a line or a bar is clicked. It also embeds the plan, so the page
alone is enough to reproduce the run. ``tercet check`` writes the same page for a history without a run.
"""

from __future__ import annotations

import base64
import platform
import shlex
import textwrap
import zlib
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import NamedTuple

import msgspec

from tercet.core import __version__
from tercet.core.trace import read_trace
from tercet.jepsen_like.campaign.explanations import explain_verdict
from tercet.jepsen_like.campaign.journal import SUMMARY_PAGE
from tercet.jepsen_like.campaign.known_issues import known_issue
from tercet.jepsen_like.campaign.recorded_history import ExplainedHistory
from tercet.jepsen_like.campaign.store import StoredRun, counted, load_run, write_files
from tercet.jepsen_like.campaign.trust import trust_options
from tercet.sim.recording.timeline import PanicEvent, ViolationEvent
from tercet.sim.story.selection import Story, StoryLine, tell_story
from tercet.sim.story.text import Labels

from ..player.page import play_of, render_page
from .campaign import render_campaign_page
from .chart import NO_STEP, Bar, Row, Window, draw_chart
from .latencies import latency_section
from .load import load_section
from .logs import log_table, with_names
from .story import number_labels, render_stories
from .template import asset, fill_template, folded_section, paragraphs
from .timeline import Steps, event_rows, line_row, member_rows

_ZOOM_THRESHOLD = 0.4  # a failure that spans less than this fraction of the run gets a zoomed chart
_ZOOM_SECONDS = 0.002  # minimum margin
_ZOOM_MARGIN = 0.15  # margin on each side of the zoomed chart, as a fraction of the failure's span
_PAST_THE_END = 1.02  # keeps a violation at the end of the run visible
_PANICS_MAX = 3
_LEAD_CHARACTERS = 300  # of the sentence below the title


def write_report(directory: Path) -> Path:
    """Write the page of a stored run or of a campaign into its directory, and return the page's path.

    Raises:
        ValueError: The directory contains neither.
    """
    if (directory / "outcome.json").exists():
        name = "report.html"
        page = render_report(load_run(directory))
    else:
        name = SUMMARY_PAGE
        page = render_campaign_page(directory)
    write_files(directory, {name: page.encode()})
    return directory / name


def render_report(run: StoredRun) -> str:
    """Return the report as HTML. It does not name the run's directory, which may be copied."""
    outcome = run.outcome
    headline, guarantee = explain_verdict(outcome.verdict, outcome.violations)
    player = _player_of(run, headline)
    steps = player.steps
    story_html = ""
    story_rows: list[Row] = []
    if outcome.violations:
        story = tell_story(run.timeline)
        story_html = render_stories(story, run.timeline, None if steps is None else steps.for_event)
        story_rows = _story_rows(story, Labels(run.timeline), steps)
    faults = event_rows((event for event in run.timeline if event.kind == "fault"), steps)
    whole_run = Window(0.0, max(outcome.virtual_seconds, 0.001) * _PAST_THE_END)
    logs = log_table(
        with_names(run.logs, player.names), _zoom_window(story_rows, whole_run) or whole_run, steps
    )
    lead, further_text = _lead_and_further_text(
        [str(violation) for violation in outcome.violations] or [outcome.reason]
    )
    reasons = (lead, _sentence(known_issue(outcome)))
    parts = {
        "TITLE": escape(headline),
        "SCRIPT": asset("page/script.js"),
        "LOOK": outcome.verdict,
        "WHERE": escape(_run_summary(run)),
        "PROMISE": escape(guarantee),
        "REASON": paragraphs(reasons),
        "DETAILS": _details(further_text),
        "PANICS": _panics(run),
        "STORY": story_html + player.hypothetical_link,
        "CHARTS": load_section(run.history, whole_run, _bands(story_rows, faults))
        + _charts(whole_run, story_rows, faults, player.members),
        "APPENDIX": folded_section("Member logs", logs)
        + folded_section("Latencies", latency_section(run.history))
        + _reproduction(run),
        "PLAYER": player.page,
    }
    return fill_template("page/page.html", parts)


def render_history_report(explained: ExplainedHistory, name: str) -> str:
    """Return the page of an invalid history as HTML. ``name`` is its path."""
    history = explained.history
    events = explained.events
    headline, guarantee = explain_verdict("invalid", explained.violations)
    labels = Labels(events, explained.clock)
    story_rows = _story_rows(explained.story, labels, steps=None)
    faults = [line_row(StoryLine((event,)), labels, steps=None) for event in events if event.kind == "fault"]
    nemesis = Row(label="nemesis", bars=[bar for row in faults for bar in row.bars], css_class="nemesis")
    end = max(getattr(event, "end", None) or event.at for event in events)
    whole_run = Window(0.0, max(end, 0.001) * _PAST_THE_END, explained.clock.unit)
    has_real_times = bool(explained.clock.unit)  # otherwise the times are positions in the history
    latencies = latency_section(history) if has_real_times else ""
    lead, further_text = _lead_and_further_text([str(violation) for violation in explained.violations])
    size = f"{counted(len(history), 'operation')} of clients, and {len(history.nemesis)} of the nemesis"
    summary = f"{name} has {size}. Times are given {explained.clock.heading}."
    parts = {
        "TITLE": escape(headline),
        "SCRIPT": "",
        "LOOK": "invalid history",
        "WHERE": escape(" ".join([summary, *explained.caveats])),
        "PROMISE": escape(guarantee),
        "REASON": paragraphs([lead, explained.conflict]),
        "DETAILS": _details(further_text),
        "PANICS": "",
        "STORY": render_stories(explained.story, events, clock=explained.clock),
        "CHARTS": _charts(whole_run, story_rows, faults=[nemesis], members=()),
        "APPENDIX": folded_section("Latencies", latencies),
        "PLAYER": "",
    }
    return fill_template("page/page.html", parts)


def _panics(run: StoredRun) -> str:
    """Quote the panics or tracebacks of the first real members that have died."""
    panics = [event for event in run.timeline if isinstance(event, PanicEvent)]
    quotes = (f"{panic.host} died at {panic.at:.3f} s:\n{panic.text}" for panic in panics[:_PANICS_MAX])
    return "".join(f"<pre>{escape(quote)}</pre>" for quote in quotes)


def _reproduction(run: StoredRun) -> str:
    """Return the section with the replay commands, the plan and the versions."""
    plan = run.outcome.plan
    is_file = plan.main_workload.endswith(".py")
    parts = {
        "FACTS": "".join(
            f"<dt>{key}</dt><dd>{escape(value)}</dd>" for key, value in _identifying_rows(run).items()
        ),
        "SIMULATED": "hidden" if plan.is_real else "",
        "REAL": "" if plan.is_real else "hidden",
        "TRUST": escape("".join(f" {shlex.quote(word)}" for word in trust_options(plan))),
        "FILE": f" next to {escape(Path(plan.main_workload).name)}" if is_file else "",
        "PLAN": base64.b64encode(msgspec.json.format(msgspec.json.encode(plan))).decode(),
    }
    return fill_template("page/reproduce.html", parts)


def _run_summary(run: StoredRun) -> str:
    plan = run.outcome.plan
    outcome = run.outcome
    members = counted(plan.nodes, "member")
    clients = counted(plan.clients, "client")
    faults = counted(sum(outcome.faults_fired.values()), "injected fault")
    length = f"{outcome.virtual_seconds:.0f} {'' if plan.is_real else 'simulated '}seconds"
    operations = counted(outcome.operations, "operation")
    return f"A cluster of {members} served {clients} for {length}: {operations}, {faults}."


def _lead_and_further_text(texts: Sequence[str]) -> tuple[str, list[str]]:
    """Return one sentence on the first violation, or on why the verdict is unknown, and all further text."""
    sentences = [_sentence(text) for text in dict.fromkeys(texts) if text]
    if not sentences:
        return "", []
    lead = textwrap.shorten(sentences[0].partition("\n")[0], _LEAD_CHARACTERS, placeholder=" ...")
    return lead, [sentence for sentence in sentences if sentence != lead]


def _details(sentences: list[str]) -> str:
    if not sentences:
        return ""
    return f"<details><summary>More violations and details</summary>{paragraphs(sentences)}</details>"


def _sentence(text: str) -> str:
    words = text.strip()
    return f"{words[:1].upper()}{words[1:]}." if words else ""


class _Player(NamedTuple):
    """The parts of the page that need a run's trace. The defaults are for a run without one."""

    page: str = ""  # deflated, in base64
    steps: Steps | None = None
    members: Sequence[Row] = ()
    hypothetical_link: str = ""
    names: Sequence[tuple[int, str]] = ()  # of the members, by ID


def _player_of(run: StoredRun, title: str) -> _Player:
    """Build the player of a run's trace, or of its hypothetical trace if it has one."""
    if not run.trace:
        return _Player()
    trace = read_trace(run.trace)
    play = play_of(trace, title=title)
    members = member_rows(play.view, run.outcome.violations)
    link = ""
    if run.hypothetical_trace:  # the charts show only what happened, and the player also shows the rest
        trace = read_trace(run.hypothetical_trace)
        play = play_of(trace, title=title)
        branch = [step.kind for step in play.view.steps].index("hypothetical")
        link = f'<p><a href="#" data-step="{branch}">Show the hypothetical steps in the player</a></p>'
    page = base64.b64encode(zlib.compress(render_page([play]).encode(), 9)).decode()
    return _Player(page, Steps(trace, play.view), members, link, trace.header.members)


def _story_rows(story: Story, labels: Labels, steps: Steps | None) -> list[Row]:
    """Return a row for each call and marked note of a story, and a last one for its violation."""
    number_labels(story, labels)
    rows = []
    for line in story.lines:
        event = line.events[0]
        if event.kind == "call" or event.is_suspect or isinstance(event, ViolationEvent):
            rows.append(line_row(line, labels, steps))
    return rows


def _charts(
    whole_run: Window, story_rows: Sequence[Row], faults: Sequence[Row], members: Sequence[Row]
) -> str:
    """Return the chart of the whole run, preceded by one of the marked calls if they are too short in it."""
    bands = _bands(story_rows, faults)
    rows = [*faults, *members, *story_rows]
    html = f"<h2>Whole run</h2>{draw_chart(whole_run, rows, bands)}"
    zoom = _zoom_window(story_rows, whole_run)
    if zoom is None:
        return html
    return f"<h2>Around the failure</h2>{draw_chart(zoom, rows, bands)}{html}"


def _bands(story_rows: Sequence[Row], faults: Sequence[Row]) -> list[Bar]:
    """Return the faults and the violation, which are also drawn behind every row."""
    bands = [msgspec.structs.replace(bar, step=NO_STEP, title="") for row in faults for bar in row.bars]
    for row in story_rows:
        if row.css_class == "wrong":  # the row of the violation
            bands.append(Bar(begin=row.bars[0].begin, end=row.bars[0].end, css_class="violation"))
    return bands


def _zoom_window(story_rows: Sequence[Row], whole_run: Window) -> Window | None:
    """Return a window around the marked lines, or None unless they span a small part of the run.

    The result is also None if fewer than 2 lines are marked.
    """
    bars = [row.bars[0] for row in story_rows if row.css_class in ("suspect", "wrong")]
    if len(bars) < 2:
        return None
    begin = min(bar.begin for bar in bars)
    end = max(bar.begin if bar.end is None else bar.end for bar in bars)
    margin = max((end - begin) * _ZOOM_MARGIN, _ZOOM_SECONDS)
    if end - begin + 2 * margin > _ZOOM_THRESHOLD * whole_run.end:
        return None
    return msgspec.structs.replace(
        whole_run, begin=max(0.0, begin - margin), end=min(whole_run.end, end + margin)
    )


def _identifying_rows(run: StoredRun) -> dict[str, str]:
    """Return the rows that identify a run, such as its seed. Rows without a value are omitted."""
    plan = run.outcome.plan
    checked = ""
    if run.outcome.verdict == "invalid" and run.verdict.verdict == "invalid":
        checked = f"{run.verdict.checked} of {run.verdict.total} passed before the first violation"
    facts = {
        "Seed": str(plan.seed),
        "Workload": ", ".join(plan.workloads),
        "Program": plan.against or " ".join(plan.endpoints),
        "Program version": run.outcome.version,
        "Planted bug": plan.mutation,
        "Digest": run.outcome.digest,
        "Checked": checked,
        "Versions": f"tercet {__version__}, Python {platform.python_version()}",
    }
    return {name: value for name, value in facts.items() if value}
