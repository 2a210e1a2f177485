"""Tests for how the player shows membership changes, snapshots, leadership transfer and rejections."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from xml.etree import ElementTree

import pytest

from tercet.core.raft import RULES
from tercet.core.trace import Trace, read_trace, verify
from tercet.reports.i18n import render_phrase
from tercet.reports.trace.svg import render_still
from tercet.reports.trace.view import LEARNER, NON_MEMBER, VOTER, StepView, View, view_of

from tests.support.core.traced_members import member_history
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import render_player


@pytest.fixture(scope="module")
def trace() -> Trace:
    return read_trace(bytes(member_history().data))


@pytest.fixture(scope="module")
def view(trace: Trace) -> View:
    return view_of(trace)


def first(view: View, text: str) -> int:
    """Return the first step whose title, details or rejections contain ``text``."""
    for place, step in enumerate(view.steps):
        texts = map(
            render_phrase, (step.title, *step.details, *(sentence for sentence, _ in step.rejections))
        )
        if any(text in each for each in texts):
            return place
    raise AssertionError(f"no step contains {text!r}")


def memberships(view: View, node: int) -> list[object]:
    return [step.change["seat"] for step in view.steps if step.node == node and "seat" in step.change]


# -- the view -------------------------------------------------------------------------------------


def test_history_replays_through_core(trace: Trace) -> None:
    assert verify(trace.records).verdict == "valid"


def test_new_member_becomes_learner_then_voter(view: View) -> None:
    assert [name for name, _ in view.nodes] == ["n1", "n2", "n3", "n4", "n5"]
    assert memberships(view, 3) == [NON_MEMBER, LEARNER, VOTER]
    assert memberships(view, 4)[-1] == VOTER
    assert memberships(view, 0) == [VOTER, NON_MEMBER]


def test_members_enter_and_leave_joint_configuration(view: View) -> None:
    for node in (0, 1, 2, 3):
        joint = [step.change["joint"] for step in view.steps if step.node == node and "joint" in step.change]
        assert joint[-2:] == [1, 0], node


def test_snapshot_replaces_log_prefix(view: View) -> None:
    """Applying the deltas as the page does gives equal logs after each member's snapshot."""
    logs: dict[int, list[str]] = {node: [] for node in range(5)}
    bases = dict.fromkeys(range(5), 0)
    for step in view.steps:
        change: dict[str, Any] = step.change
        base, cut = change.get("base", bases.get(step.node, 0)), change.get("cut")
        if cut is None:
            del logs.setdefault(step.node, [])[: base - bases.get(step.node, 0)]
        bases[step.node] = base
        if cut is not None:
            del logs[step.node][max(0, cut - base) :]
            logs[step.node] += [label for _, label in change.get("add", ())]
    whole = logs[2]
    assert whole[:7] == ["+n1 +n2 +n3", "no-op", "x=1", "x=2", "x=3", "x=4", "~n4"]
    assert whole[7:] == ["y=1", "+n4", "no-op", "+n5 -n1", "leave joint", "y=2"]
    assert [bases[node] for node in range(5)] == [0, 6, 0, 8, 10]
    for node in (1, 3, 4):
        assert logs[node] == whole[bases[node] :]
    assert logs[0] == whole[:-1]


def test_rejections_include_reason_and_source(view: View) -> None:
    texts = {
        render_phrase(sentence).split(" (")[0]: source
        for step in view.steps
        for sentence, source in step.rejections
    }
    for rule in (
        "append/no-match",  # an append
        "append/installing",
        "vote/leader-alive",  # a vote
        "conf/pending",  # a change
        "read/no-leader",  # a read
    ):
        assert texts[RULES[rule].sentence] == f"Raft {RULES[rule].source}"


def test_admin_events_are_visible_by_default(view: View) -> None:
    admin_steps: list[StepView] = [
        step for step in view.steps if step.kind in ("transferleader", "snapshotready", "snapshotsent")
    ]
    assert len(admin_steps) == 5
    assert all(step.weight >= 2 for step in admin_steps)


def test_svg_of_membership_change_is_well_formed(trace: Trace, view: View) -> None:
    picture = render_still(trace, first(view, "joint with outgoing"))
    root = ElementTree.fromstring(picture)
    texts = ["".join(node.itertext()) for node in root.iter("{http://www.w3.org/2000/svg}text")]
    assert {"joint", "left joint", "non-member", "not started"} <= set(texts)


# -- in a browser ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory, trace: Trace) -> Iterator[Browser]:
    directory = tmp_path_factory.mktemp("browser")
    file = directory / "player.html"
    file.write_text(render_player(trace), encoding="utf-8")
    with Browser(directory / "profile") as browser:
        browser.open(file.as_uri())
        browser.evaluate("document.getElementById('filter').value = 0")
        browser.evaluate("document.getElementById('filter').dispatchEvent(new Event('change'))")
        yield browser


def go(page: Browser, place: int) -> None:
    page.evaluate(
        f"(scrub => {{ scrub.value = {place}; scrub.dispatchEvent(new Event('input')) }})"
        "(document.getElementById('scrub'))"
    )
    assert page.evaluate("Number(document.body.dataset.step)") == place


def badges(page: Browser) -> dict[str, str]:
    shown = (
        "[...document.querySelectorAll('.node')]"
        ".map(node => [node.dataset.node, node.querySelector('.badge')])"
        ".filter(row => row[1].style.display !== 'none').map(row => [row[0], row[1].textContent])"
    )
    return dict(page.evaluate(shown))


@needs_browser
def test_badges_show_learner_non_member_and_joint(page: Browser, view: View) -> None:
    go(page, first(view, "is started with an empty disk") + 1)
    assert badges(page) == {"n4": "non-member"}
    go(page, first(view, "y=1"))
    assert badges(page) == {"n4": "learner"}
    go(page, first(view, "joint with outgoing"))
    assert badges(page) == {"n4": "joint", "n5": "non-member"}
    go(page, len(view.steps) - 1)
    assert badges(page) == {"n1": "non-member"}
    text = "document.querySelector('[data-node=n5] .role').textContent"
    go(page, 0)
    assert page.evaluate(text) == "not started"


@needs_browser
def test_snapshot_cell_spans_entries_it_replaces(page: Browser, view: View) -> None:
    go(page, first(view, "replaces its log with the snapshot"))
    cells = "[...document.querySelectorAll('.cell.snapshot')]"
    found = page.evaluate(f"{cells}.map(cell => [cell.textContent, cell.offsetWidth])")
    assert [text for text, _ in found] == ["snapshot up to 6"] * 2
    entries = "[...document.querySelector('.log:not(:has(.snapshot))').querySelectorAll('.cell')].slice(0, 6)"
    span = page.evaluate(
        f"(cells => cells[5].offsetLeft + cells[5].offsetWidth - cells[0].offsetLeft)({entries})"
    )
    assert [width for _, width in found] == [span] * 2
    flights = page.evaluate("[...document.querySelectorAll('.flight.snapshot text')].map(t => t.textContent)")
    assert flights == ["snapshot"]


@needs_browser
@pytest.mark.parametrize("rule", ["append/no-match", "vote/leader-alive", "conf/pending", "read/no-leader"])
def test_rejection_is_highlighted_with_source(page: Browser, view: View, rule: str) -> None:
    go(page, first(view, RULES[rule].sentence))
    why = page.evaluate("document.querySelector('#now .why').textContent")
    assert why.startswith(RULES[rule].sentence)
    assert why.endswith(f"Raft {RULES[rule].source}")
    assert RULES[rule].source in page.evaluate("document.querySelector('#events .current .why').textContent")


@needs_browser
def test_leadership_transfer_is_drawn_and_labeled(page: Browser, view: View) -> None:
    go(page, first(view, "TimeoutNow"))
    text = "[...document.querySelectorAll('.flight.transfer text')].map(t => t.textContent)"
    assert page.evaluate(text) == ["transfer"]
