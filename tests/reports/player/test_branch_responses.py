"""A branch stops at each response, and gives the count of votes or acknowledgments."""

from __future__ import annotations

from tercet.core.trace import Header, Trace
from tercet.reports.i18n import render_phrase
from tercet.reports.player.what_if import NEW_RUN, Branch, WhatIfRequest, handle_request
from tercet.reports.trace.text import step_phrases
from tercet.reports.trace.view import STATE_CHANGE

from tests.support.reports.phrases import untranslated, view_templates


def shown(prefix: str, commands: str) -> list[str]:
    """Return the rest of each phrase with this prefix at the stops of a new run."""
    empty = Trace(Header(program="test", world="simulated"), (), truncated=False)
    response = handle_request(empty, WhatIfRequest((Branch(NEW_RUN, tuple(commands.split(", "))),)))
    assert response.view is not None, response.problem
    assert untranslated(set(view_templates(response.view))) == set()
    stops = [step for step in response.view.steps if step.weight >= STATE_CHANGE]
    texts = [render_phrase(phrase) for step in stops for phrase in step_phrases(step)]
    return [text.removeprefix(prefix) for text in texts if text.startswith(prefix)]


def test_each_vote_is_counted_once() -> None:
    commands = "cluster 1 2 3 4 5, campaign 1, deliver 1->2, duplicate 2->1, settle"
    assert shown("PreVotes: ", commands) == ["2 of 5 (n1, n2)", "2 of 5 (n1, n2)", "3 of 5 (n1, n2, n3)"]
    assert shown("votes: ", commands)[-2:] == ["2 of 5 (n1, n2)", "3 of 5 (n1, n2, n3)"]


def test_duplicated_and_late_acknowledgments_are_shown() -> None:
    commands = "cluster 1 2 3, campaign 1, settle, propose 1 x, deliver 1->2, duplicate 2->1, settle"
    counts = shown("acknowledgments of entry 2: ", commands)
    assert counts == ["2 of 3 (n1, n2)", "2 of 3 (n1, n2)", "3 of 3 (n1, n2, n3)"]


def test_responses_for_a_read_are_counted() -> None:
    commands = "cluster 1 2 3, campaign 1, settle, read 1 1, settle"
    assert shown("acknowledgments of round 1: ", commands) == ["2 of 3 (n1, n2)", "3 of 3 (n1, n2, n3)"]


def test_joint_configuration_has_two_counts() -> None:
    counts = shown(
        "acknowledgments of entry 3: ", "cluster 1 2 3, campaign 1, settle, change 1 -2 -3, settle"
    )
    assert counts[0] == "1 of 1 (n1); outgoing voters: 2 of 3 (n1, n2)"


def test_every_response_to_a_periodic_heartbeat_is_shown() -> None:
    commands = "cluster 1 2 3 check_quorum=no, campaign 1, settle, tick 1 3, settle"
    responses = shown("receives a response of term 1 from ", commands)
    assert sum("heartbeat" in text for text in responses) == 6


def test_count_for_check_quorum_restarts_at_each_check() -> None:
    commands = "cluster 1 2 3, campaign 1, settle, tick 1 10, lose, tick 1, settle"
    counts = shown("active members for CheckQuorum: ", commands)
    assert counts[-2:] == ["2 of 3 (n1, n2)", "3 of 3 (n1, n2, n3)"]


def test_lease_starts_with_the_response_that_completes_a_quorum() -> None:
    start = "cluster 1 2 3 4 5 read_only_lease=yes, tick 2 10, tick 3 10, lose, campaign 1, settle"
    commands = f"{start}, crash 4, crash 5, tick 1, settle"
    assert shown("acknowledgments of round 1: ", commands) == ["2 of 5 (n1, n2)", "3 of 5 (n1, n2, n3)"]
    assert shown("its lease ends in ", commands) == ["5 tick(s)"]


def test_votes_are_counted_without_the_vote_for_self() -> None:
    commands = "cluster 1 2 3 pre_vote=no, without vote for self, campaign 1, settle"
    assert shown("votes: ", commands) == ["1 of 3 (n2)", "2 of 3 (n2, n3)"]
