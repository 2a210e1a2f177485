"""Every switch has a short run in which a client sees harm, and which is harmless with the rule."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.core.raft import RULES, Role
from tercet.core.trace import Note, Replay, Start, Step, verify
from tercet.jepsen_like.mutations import raft_votes
from tercet.reports.ablations import WITHOUT, without
from tercet.reports.i18n import LANGUAGES, render_phrase
from tercet.reports.lessons.commands import lesson
from tercet.reports.lessons.rule_plays import rule_play
from tercet.reports.lessons.rules import Rule, catalog, recorded_runs
from tercet.reports.lessons.text import paragraphs
from tercet.reports.player.page import Play
from tercet.reports.trace.text import step_phrases
from tercet.sim.model.harm import HarmKind, Run, replay
from tercet.sim.model.transcript import fork

from tests.support.plugins.tiers import costly_except, nightly, nightly_except
from tests.support.reports.phrases import untranslated, view_templates
from tests.tools.rule_runs.search import find_run

MAX_STEPS = 40
STALE = "the core or a switch has changed; run: python -m tests.tools generate rule-runs"

each_rule = pytest.mark.parametrize("rule", catalog().rules, ids=lambda rule: rule.name)
#: For the tests that build the plays of a rule, which takes much longer than a replay.
each_played_rule = pytest.mark.parametrize(
    "rule", costly_except(catalog().rules, catalog().rules[::6]), ids=lambda rule: rule.name
)
RULES_OF_PROGRESS = [rule for rule in catalog().rules if rule.scope.harm == HarmKind.NO_PROGRESS]
each_rule_of_progress = pytest.mark.parametrize(
    "rule", nightly_except(RULES_OF_PROGRESS, RULES_OF_PROGRESS[::4]), ids=lambda rule: rule.name
)


def replay_of(rule: Rule, *, disabled: str, deadline_ticks: int | None = None) -> Run:
    recorded = recorded_runs()[rule.name]
    scope = replace(rule.scope, deadline_ticks=deadline_ticks or rule.scope.deadline_ticks)
    return replay(scope, recorded.seed, recorded.events, without, disabled, watch=True)


def test_every_switch_is_listed_in_order_and_has_a_run() -> None:
    assert [rule.name for rule in catalog().rules] == list(WITHOUT) == list(recorded_runs())


@each_rule
def test_client_sees_harm_without_the_rule(rule: Rule) -> None:
    run = replay_of(rule, disabled=rule.name)
    assert run.harm is not None, STALE
    assert run.harm.kind == rule.scope.harm, STALE
    assert [event for event, _ in run.spans] == recorded_runs()[rule.name].events, STALE
    assert len(run.spans) <= MAX_STEPS


@each_rule
def test_same_events_are_harmless_with_the_rule(rule: Rule) -> None:
    run = replay_of(rule, disabled="")
    assert run.harm is None
    # The rule may have prevented every response, so let the cluster recover and read what it has.
    run.scope = replace(run.scope, deadline_ticks=100)
    run.apply("heal")
    for node, peer in run.env.peers.items():
        run.apply(f"restart {node}" if peer.state is None else f"disk release {node}")
    run.apply("retry read 1")
    assert run.clients.requests[-1].returned is not None
    assert (run.harm, run.env.violation) == (None, "")


@pytest.mark.costly
@each_rule_of_progress
def test_no_progress_lasts_unless_the_course_calls_it_an_outage(rule: Rule) -> None:
    run = replay_of(rule, disabled=rule.name, deadline_ticks=300)
    assert (run.harm is None) == rule.is_outage


@pytest.mark.costly
@each_rule_of_progress
def test_branch_recovers_only_if_the_course_states_it(rule: Rule) -> None:
    """In a branch, unlike the recorded run, messages take no time."""
    run = replay_of(rule, disabled=rule.name)
    request = run.clients.requests[-1]
    for _ in range(10):
        run.apply(run.clients.command(request))
        run.apply("go 40")
    assert (request.returned is not None) == (rule.is_outage or "what-if branch" in rule.without["en"])


def stops_up_to_mark(play: Play) -> list[int]:
    (marked,) = [position for position, stage in enumerate(play.stages) if stage.is_marked]
    return [stop for stage in play.stages[1 : marked + 1] for stop in stage.stops]


@each_played_rule
def test_runs_are_the_same_until_the_marked_step(rule: Rule) -> None:
    broken, broken_trace = rule_play(rule.name, is_enabled=False)
    intact, intact_trace = rule_play(rule.name, is_enabled=True)
    *broken_stops, mark = stops_up_to_mark(broken)
    *intact_stops, intact_mark = stops_up_to_mark(intact)
    assert [step_phrases(broken.view.steps[at]) for at in broken_stops] == [
        step_phrases(intact.view.steps[at]) for at in intact_stops
    ]
    # The core with all rules reproduces the steps before the mark, and continues as in the other run.
    shared = broken_trace.records[:mark]
    record = broken_trace.records[mark]
    counterpart = intact_trace.records[intact_mark]
    assert verify((*shared, counterpart)).mismatches == ()
    if isinstance(record, Step):
        assert isinstance(counterpart, Step)
        assert (record.node, record.event) == (counterpart.node, counterpart.event)
        assert len(verify((*shared, record)).mismatches) == 1
    else:
        assert isinstance(record, Start)
        assert isinstance(counterpart, Start)
        assert record.node == counterpart.node
        assert record.digest != counterpart.digest


@each_rule
def test_no_switch_lowers_the_term_or_commit_index_of_a_running_member(rule: Rule) -> None:
    cluster = Replay()
    run = replay_of(rule, disabled=rule.name)
    for position, record in enumerate(run.env.records):
        if isinstance(record, Note):
            continue
        before = cluster.states.get(record.node)
        with without(rule.name) if position >= run.first else nullcontext():
            assert cluster.apply(position, record) is None
        if before is not None and isinstance(record, Step):
            assert cluster.states[record.node].current_term >= before.current_term
            assert cluster.states[record.node].commit_index >= before.commit_index


def test_run_without_the_election_restriction_elects_the_longest_log() -> None:
    """The switch removes the whole comparison. The course states that comparing lengths would not help."""
    rule = next(rule for rule in catalog().rules if rule.name == "election restriction")
    recorded = recorded_runs()[rule.name]
    lengths_only = next(bug for bug in raft_votes.MUTATIONS if bug.name == "vote-ignores-last-term")
    run = replay(
        rule.scope, recorded.seed, recorded.events, lambda _: lengths_only.apply(), rule.name, watch=True
    )
    assert run.env.records == replay_of(rule, disabled=rule.name).env.records
    assert run.harm is not None
    assert run.harm.missing is not None
    assert (run.harm.kind, run.harm.missing.data) == (HarmKind.LOST_WRITE, "e=5")

    until_election = recorded.events[: recorded.events.index("campaign 1")]
    env = replay(rule.scope, recorded.seed, until_election, without, rule.name).env
    logs = [env.running(node).log for node in env.peers]
    terms = [[entry.term for entry in log.entries(1, log.last_index)] for log in logs]
    assert terms == [[1, 1, 1, 1, 1], [1, 1, 2, 2], [1, 1, 2, 2]]  # as in docs/course/2-log.md


def test_runs_show_their_cause_and_no_false_reason() -> None:
    def text_of(name: str) -> str:
        return " ".join(text for _, text in paragraphs(rule_play(name, is_enabled=False).play, "en"))

    assert "a message from n2 to n1 is lost" in text_of("retransmission")
    assert "wait for it forever" in text_of("election timeout")
    assert "does not conflict" not in text_of("no duplicate entries")
    assert RULES["append/stale-rejection"].sentence not in text_of("retry after rejection")


@each_played_rule
@pytest.mark.parametrize("is_enabled", [False, True], ids=["without", "with"])
def test_play_is_short_replays_and_is_translated(rule: Rule, is_enabled: bool) -> None:
    play, _ = rule_play(rule.name, is_enabled=is_enabled)
    stops = [stop for stage in play.stages for stop in stage.stops]
    assert all(stage.stops for stage in play.stages)
    assert stops == sorted(stops)
    assert {at for at, step in enumerate(play.view.steps) if step.kind == "client"} <= set(stops)
    assert len(stops) <= MAX_STEPS
    assert [step.mismatch for step in play.view.steps if step.mismatch] == []
    assert untranslated(set(view_templates(play.view))) == set()
    for stage in play.stages:
        for text in (stage.chapter, stage.caption):
            assert isinstance(text, dict)
            assert len({text[language] for language in LANGUAGES}) == len(LANGUAGES)


@pytest.mark.costly
@pytest.mark.parametrize("name", ["persistent term", "fsync before voting", "randomized timeouts"])
def test_branch_of_a_run_keeps_its_rule_disabled(name: str) -> None:
    _, trace = rule_play(name, is_enabled=False)
    transcript = fork(trace, len(trace.records) - 1, without)
    transcript.run(["go 20"])
    assert transcript.env.disabled_rules == (name,)


def test_verdict_agrees_with_the_responses_that_the_play_shows() -> None:
    play, _ = rule_play("majority for commit", is_enabled=False)
    responses = [render_phrase(step.title) for step in play.view.steps if step.kind == "client"]
    reader = responses[-1].split()[0]
    assert responses == ["n1 acknowledges a=1 to its client", f"{reader} responds to the read with {{}}"]
    caption = play.stages[-1].caption
    assert isinstance(caption, dict)
    assert caption["en"].startswith(
        f"Lost write. n1 had acknowledged a=1 before this read began, but {reader}"
    )


@pytest.mark.costly
@pytest.mark.parametrize("name", ["ReadIndex quorum check", nightly("no-op entry")])
def test_search_finds_the_recorded_run_again(name: str) -> None:
    rule = next(rule for rule in catalog().rules if rule.name == name)
    recorded = recorded_runs()[name]
    assert find_run(rule.scope, without, name) == (recorded.seed, recorded.events), STALE


def test_terminal_shows_a_run_by_its_name() -> None:
    result = CliRunner().invoke(lesson, ["show", "without-no-op-entry", "--language", "en"])
    assert result.output.startswith("# Without the rule: no-op entry")
    assert "No progress." in result.output


@pytest.mark.costly
def test_export_of_one_lesson_embeds_the_runs(tmp_path: Path) -> None:
    page = tmp_path / "page.html"
    CliRunner().invoke(lesson, ["export", "majority", "--core", "none", "-o", str(page)])
    text = page.read_text(encoding="utf-8")
    assert [rule.name for rule in catalog().rules if f'"name":"{rule.play_name()}"' not in text] == []


@pytest.mark.costly
@pytest.mark.parametrize(
    "rule", [rule for rule in catalog().rules if rule.is_outage], ids=lambda rule: rule.name
)
def test_needless_election_happens_only_without_the_rule(rule: Rule) -> None:
    """The verdict of such a run says so."""
    for is_enabled in (False, True):
        play = rule_play(rule.name, is_enabled=is_enabled).play
        roles = [step.change["role"] for step in play.view.steps if step.node == 0 and "role" in step.change]
        is_deposed = Role.FOLLOWER in roles[roles.index(Role.LEADER) :]
        assert is_deposed != is_enabled
        assert ("healthy leader was deposed" in str(play.stages[-1].caption)) == is_deposed


@pytest.mark.costly
@pytest.mark.parametrize(
    "rule",
    [rule for rule in catalog().rules if rule.scope.harm != HarmKind.NO_PROGRESS],
    ids=lambda rule: rule.name,
)
def test_run_with_the_rule_ends_with_the_response_to_the_read(rule: Rule) -> None:
    verdict = rule_play(rule.name, is_enabled=True).play.stages[-1].caption
    assert isinstance(verdict, dict)
    assert verdict["en"].startswith("No harm.")
    assert "has responded to the last read with {" in verdict["en"]


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("truncation only on conflict", "Settings: PreVote is off, CheckQuorum is off."),
        ("PreVote", "Settings: CheckQuorum is on, each message takes one tick."),
    ],
)
def test_first_step_states_the_other_settings(name: str, settings: str) -> None:
    caption = rule_play(name, is_enabled=False).play.stages[0].caption
    assert isinstance(caption, dict)
    assert settings in caption["en"]
