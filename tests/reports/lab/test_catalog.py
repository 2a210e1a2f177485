"""One pass over the lab's catalog: every mistake is caught and has a hint, and every style passes."""

from __future__ import annotations

import re
from importlib import resources

import pytest
import yaml

from tercet.core.trace import Note, read_trace
from tercet.reports.i18n import render_phrase
from tercet.reports.lab.parts import PARTS, find_failure, trace_run
from tercet.reports.trace.view import view_of

from tests.support.plugins.tiers import nightly_except
from tests.support.reports.lab.catalog import CATALOG, OTHER_NAME, correct_styles

pytestmark = pytest.mark.costly

HINTS = yaml.safe_load((resources.files("tercet.reports.lab") / "hints.yaml").read_text())
PART = {part.name: part for part in PARTS}
#: ``test_rules.py`` finds a mistake for each rule, so this sample mainly checks the traces.
IN_CI = {
    "election needs an extra vote", "commit limited by the end of the log", "removed leader stays",
    "client IDs become strings in JSON", "entries before the snapshot stored",
    "read before the no-op is committed",
}  # fmt: skip


@pytest.mark.parametrize("name", nightly_except(CATALOG, IN_CI))
def test_mistake_is_caught_and_its_schedule_replays(name: str) -> None:
    part, server_class = PART[CATALOG[name].part], CATALOG[name].server_class()
    failure = find_failure(part, server_class)
    assert failure is not None
    assert failure.rule in HINTS
    assert not OTHER_NAME.search(failure.text)
    if failure.steps < 5000:  # recording a message storm takes seconds
        trace = read_trace(trace_run(part, server_class, failure.schedule, ""))
        last = trace.records[-1]
        assert isinstance(last, Note)
        assert last.text == f"{failure.rule}: {failure.text.splitlines()[0]}"
        faults = [step.title for step in view_of(trace).steps if step.kind in ("fault", "crash", "heal")]
        assert not any(OTHER_NAME.search(render_phrase(title)) for title in faults)


@pytest.mark.parametrize(
    ("name", "rule"),
    [
        ("figure 8", "leader completeness"),
        ("figure 8 despite a no-op entry", "leader completeness"),
        ("stale AppendEntries reply accepted", "match index"),
        ("duplicate votes counted", "election safety"),
        ("read before the no-op is committed", "stale read"),
        ("response matched by index", "response by index"),
    ],
)
def test_scenario_shows_the_damage_of_a_rare_mistake_early(name: str, rule: str) -> None:
    failure = find_failure(PART[CATALOG[name].part], CATALOG[name].server_class(), 40)
    assert failure is not None and failure.rule == rule


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("installation keeps the old configuration", "with the members"),
        ("read confirmed by non-members", "the members are"),
        ("lost snapshot not sent again", "has sent nothing to n"),
    ],
)
def test_failure_names_the_cause(name: str, text: str) -> None:
    failure = find_failure(PART[CATALOG[name].part], CATALOG[name].server_class(), first_seed=40)
    assert failure is not None and text in failure.text


@pytest.mark.nightly
@pytest.mark.parametrize("pre_vote", [False, True])
@pytest.mark.parametrize(
    ("name", "seed"),
    [
        ("only 16 sessions kept", 40),
        ("cached configuration from a duplicate request", 40),
        ("cached configuration rolled back to commit_index", 41),
        ("cached configuration from a rejected request", 42),
        ("cached configuration from a stale request", 43),
        ("cached configuration from an old snapshot", 44),
        ("cached configuration from a stale snapshot", 45),
    ],
)
def test_fixed_scenario_catches_its_mistake_every_time(name: str, seed: int, pre_vote: bool) -> None:
    part, server_class = PART[CATALOG[name].part], CATALOG[name].server_class(pre_vote=pre_vote)
    for each in (seed, seed + 100, seed + 200):
        failure = find_failure(part, server_class, 1, first_seed=each)
        assert failure is not None and failure.rule != "exception"


@pytest.mark.parametrize("name", nightly_except(correct_styles(), {"WithPreVote"}))
def test_correct_style_passes_every_part(name: str) -> None:
    """Each style gets its own seeds, all of them strict. The tool ``lab-matrix`` makes the default runs."""
    styles = correct_styles()
    first_seed = 40 + 20 * list(styles).index(name)
    for part in PARTS:
        assert find_failure(part, styles[name], 7, first_seed=first_seed) is None


def test_run_is_determined_by_its_seed() -> None:
    mistake = CATALOG["vote cleared at a restart"]
    failure = find_failure(PART[mistake.part], mistake.server_class())
    assert failure is not None and failure.seed > 0
    assert find_failure(PART[mistake.part], mistake.server_class(), 1, first_seed=failure.seed) == failure


def test_every_rule_of_the_lab_has_a_hint() -> None:
    modules = [
        each for each in resources.files("tercet.sim.model.lab").iterdir() if each.name.endswith(".py")
    ]
    source = "".join(module.read_text() for module in modules)
    rules = set(re.findall(r'(?:RuleViolation\(\s*|rule=)"([\w ]+)"', source))
    for alternatives in re.findall(r'rule = "([\w ]+)" if \w+ else "([\w ]+)"', source):
        rules.update(alternatives)
    assert len(rules) > 25
    assert {"no change", "no response"} <= rules
    assert rules <= HINTS.keys()
