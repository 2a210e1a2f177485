"""The summary page of a campaign: its totals, its causes of failure, and a row for each run."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import Final

from tercet.jepsen_like.campaign.dedupe import Cause, group_by_cause
from tercet.jepsen_like.campaign.explanations import explain_verdict
from tercet.jepsen_like.campaign.journal import (
    Settings,
    StoredCampaign,
    load_campaign,
    merged_ranges,
    seeds_text,
)
from tercet.jepsen_like.campaign.known_issues import known_issue
from tercet.jepsen_like.campaign.plan import RunResult
from tercet.jepsen_like.campaign.progress import activity_lines, problem_lines, total_lines
from tercet.jepsen_like.campaign.runner import Summary, uncounted_line
from tercet.jepsen_like.campaign.store import counted
from tercet.jepsen_like.campaign.trust import trust_options
from tercet.sim.recording.coverage_marks import COVERAGE_MARKS

from .chart import shortened
from .table import draw_table
from .template import fill_template, folded_section, paragraphs

_ROWS_MAX: Final = 2000
_REASON_CHARS_MAX: Final = 400
_RUN_HEADINGS: Final = ("Run", "Verdict", "Calls", "Faults")


def render_campaign_page(directory: Path) -> str:
    """Return the page as HTML. Its links are relative to the campaign's directory.

    Raises:
        ValueError: The directory has no campaign, or a damaged one.
    """
    stored = load_campaign(directory)
    summary = Summary.of_campaign(stored, excuses=("--fail-fast", "--minutes"))  # as ``campaign run`` does
    # The verdict does not cover the seeds that an option has left out.
    seeds = merged_ranges([*summary.missing, *((seed, seed) for seed in stored.directories)])
    lines = [*total_lines(summary), *problem_lines(summary), *_uncounted_lines(stored, directory)]
    parts = {
        "TITLE": f"Campaign of {seeds_text(seeds)}: {summary.verdict}",
        "LOOK": summary.verdict,
        "SUMMARY": paragraphs(lines),
        "CAUSES": "".join(_cause(cause, directory) for cause in group_by_cause(stored.outcomes)),
        "REQUEST": _request_for_report(stored.outcomes, directory),
        "RUNS": _runs(stored.outcomes, directory),
        "APPENDIX": folded_section("Faults and features", paragraphs(activity_lines(summary)))
        + folded_section("Coverage", _coverage(summary))
        + folded_section("Settings", _settings(stored.settings)),
    }
    return fill_template("page/campaign.html", parts)


def _uncounted_lines(stored: StoredCampaign, directory: Path) -> list[str]:
    """Return a line for each seed that has failed too late to count, unless a later start has run it."""
    counted_names = {f"seed-{seed}" for seed in stored.directories}
    folders = [path for path in sorted(directory.glob("uncounted/seed-*")) if path.name not in counted_names]
    return [uncounted_line(folder.relative_to(directory)) for folder in folders]


def _has_report(outcome: RunResult, directory: Path) -> bool:
    return (directory / f"seed-{outcome.seed}" / "report.html").is_file()


def _seed_link(outcome: RunResult, directory: Path) -> str:
    """Return a text such as "seed 7", as a link if the run has a report."""
    text = f"seed&nbsp;{outcome.seed}"
    if not _has_report(outcome, directory):
        return text
    return f'<a href="seed-{outcome.seed}/report.html">{text}</a>'


def _cause(cause: Cause, directory: Path) -> str:
    """Return the section of one cause of failure, with links to its simplest run."""
    example = cause.example
    headline, guarantee = explain_verdict(example.verdict, example.violations)
    reason = str(example.violations[0]) if example.violations else example.reason
    runs = f"1 run. It has {_seed_link(example, directory)}"
    if len(cause.seeds) > 1:
        runs = f"{len(cause.seeds)} runs. The one with the fewest faults has {_seed_link(example, directory)}"
    shrunk_page = f"seed-{example.seed}/shrunk/report.html"
    if (directory / shrunk_page).is_file():
        runs += f', and was <a href="{shrunk_page}">shrunk</a>'
    texts = paragraphs([shortened(reason, _REASON_CHARS_MAX), guarantee, known_issue(example)])
    return f"<h2>{escape(headline)}</h2>{texts}<p>{runs}.</p>"


def _request_for_report(outcomes: Sequence[RunResult], directory: Path) -> str:
    """Return the command that writes a missing report, or "" if every run has one."""
    example = next((outcome for outcome in outcomes if not _has_report(outcome, directory)), None)
    if example is None:
        return ""
    if example.plan.is_real:
        return "<p>Valid runs of real processes are not stored, so they have no report.</p>"
    options = shlex.join(["--seed", str(example.seed), *trust_options(example.plan)])
    return (
        "<p>A seed without a link has no report yet. This command repeats its run, and writes one:</p>"
        f'<pre>tercet campaign report <span class="folder">.</span> {escape(options)}</pre>'
        '<p class="quiet" id="dot">"." is the directory of this page.</p>'
    )


def _runs(outcomes: Sequence[RunResult], directory: Path) -> str:
    """Return a table of the runs: first those that are not valid, and then those with a report."""
    ordered = sorted(outcomes, key=lambda run: (run.verdict == "valid", not _has_report(run, directory)))
    rows = [_run_cells(outcome, directory) for outcome in ordered[:_ROWS_MAX]]
    table = draw_table(_RUN_HEADINGS, rows, css_class="runs")
    if len(ordered) > _ROWS_MAX:
        table += f'<p class="quiet">The table omits {counted(len(ordered) - _ROWS_MAX, "further run")}.</p>'
    return table


def _run_cells(outcome: RunResult, directory: Path) -> list[str]:
    verdict = f'<b class="{outcome.verdict}">{outcome.verdict}</b>'
    if outcome.verdict != "valid":
        headline, _ = explain_verdict(outcome.verdict, outcome.violations)
        verdict += f" {escape(headline)}"
    details = escape(f"{counted(outcome.plan.nodes, 'member')}; {', '.join(outcome.plan.workloads)}")
    return [
        _seed_link(outcome, directory),
        f"<div>{verdict}<br><small>{details}</small></div>",
        str(outcome.operations),
        str(sum(outcome.faults_fired.values())),
    ]


def _coverage(summary: Summary) -> str:
    """Return a table of all coverage marks, rarest first, or "" for real processes, which report none."""
    if not summary.reached:
        return ""
    runs_by_mark = dict.fromkeys(COVERAGE_MARKS, 0) | {
        name: runs for name, (runs, _) in summary.reached.items()
    }
    rows = []
    for name in sorted(runs_by_mark, key=lambda name: (runs_by_mark[name], name)):
        mark = f"<div>{escape(name)}<br><small>{escape(COVERAGE_MARKS.get(name, ''))}</small></div>"
        rows.append([str(runs_by_mark[name]), mark])
    return draw_table(("Runs", "Mark"), rows, css_class="marks")


def _settings(settings: Settings) -> str:
    rows = [
        [f"<div>{escape(name)}</div>", f"<div>{escape(str(value))}</div>"]
        for name, value in settings.items()
        if value
    ]
    return draw_table(("Setting", "Value"), rows, css_class="settings")
