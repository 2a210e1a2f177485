"""Every numbered rule of a handout has a check, which catches a violation in the part of that handout."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tercet.reports.lab.parts import LENIENT_SEEDS, PARTS, RUNS, find_failure

from tests.support.plugins.tiers import nightly
from tests.support.reports.lab.catalog import CATALOG

DOCS = Path(__file__).parents[3] / "docs"

#: By part and rule number: mistakes of the catalog that break the rule, each with the check that reports it.
RULES = {
    (1, 1): {
        "higher term in a reply ignored": "higher term",
        "vote kept in a new term": "old vote",
        "vote cleared by a heartbeat": "one vote",
    },
    (1, 2): {
        "vote for a stale candidate": "stale request",
        "stale request not rejected": "stale request",
        "stale vote counted": "election quorum",
    },
    (1, 3): {
        "candidate does not vote for itself": "election start",
        "second election in the same term": "liveness",
    },
    (1, 4): {"two votes in a term": "one vote"},
    (1, 5): {"half is a majority": "election quorum", "election needs an extra vote": "election won"},
    (1, 6): {"heartbeats to one server only": "heartbeat", "candidate sends heartbeats": "not leader"},
    (1, 7): {"candidate ignores the leader": "higher term"},
    (1, 8): {
        "vote does not reset the timer": "election timer",
        "heartbeat does not reset the timer": "election timer",
        "denied vote resets the timer": "election timer",
    },
    (2, 1): {"vote for any log": "election restriction", "vote needs both term and length": "vote denied"},
    (2, 2): {"match_index kept between terms": "match index"},
    (2, 3): {
        "entry appended with the last entry's term": "log order",
        "leader replaces its uncommitted entries": "leader append-only",
    },
    (2, 4): {
        "heartbeat accepted without the consistency check": "consistency check",
        "timer reset only after the consistency check": "election timer",
    },
    (2, 5): {
        "heartbeat removes entries of earlier terms": "truncation",
        "conflicting suffix kept": "log order",
    },
    (2, 6): {"entries sent only once": "replication"},
    (2, 7): {
        "leader counts itself twice": "commit quorum",
        "leader does not count itself": "replication",
        "figure 8 hidden by the no-op entry": "earlier term",
    },
    (2, 8): {
        "follower commits all that it has": "follower commit",
        "commit limited by the end of the log": "state machine safety",
        "heartbeat does not advance commit_index": "replication",
    },
    (2, 9): {"commit_index decreases": "commit index"},
    (3, 1): {"candidate's term not saved": "promise before disk"},
    (3, 2): {"vote not saved": "promise before disk"},
    (3, 3): {
        "saved after the reply": "promise before disk",
        "new term not saved for a heartbeat": "promise before disk",
    },
    (3, 4): {"leader's entries not saved": "commit quorum"},
    (4, 1): {"stale AppendEntries reply accepted": "match index"},
    (4, 2): {"duplicate votes counted": "election quorum"},
    (4, 3): {"unconditional truncation": "acknowledgment undone", "commit_index decreases": "commit index"},
    (4, 4): {"next_index falls below 1 without a retry": "next index"},
    (4, 5): {"no reply to duplicate entries": "replication"},
    (5, 1): {
        "get served from the leader's store": "early response",
        "put acknowledged before the commit": "early response",
        "response matched by index": "response by index",
    },
    (5, 2): {"no sessions": "exactly once"},
    (5, 3): {"sessions only on the leader": "wrong result"},
    (5, 4): {
        "result not saved in the session": "linearizability",
        "no response to a duplicate": "no response",
    },
    (6, 1): {"no no-op entry": "no read response"},
    (6, 2): {"read before the no-op is committed": "read index"},
    (6, 3): {
        "read confirmed by one follower": "unconfirmed read",
        "stale rejection confirms a read": "stale read",
    },
    (6, 4): {"read before the entries are applied": "read index"},
    (6, 5): {"read through the log": "read in log", "an entry for every read": "read in log"},
    (7, 1): {"only the leader compacts": "log size"},
    (7, 2): {"snapshot at commit_index": "snapshot", "sessions not in the snapshot": "exactly once"},
    (7, 3): {
        "snapshot saved before the log is shortened": "compaction",
        "shortened log saved before the snapshot": "compaction",
    },
    (7, 4): {"lost snapshot not sent again": "heartbeat"},
    (7, 5): {
        "snapshot from a stale leader installed": "stale request",
        "candidate stays after a snapshot": "higher term",
    },
    (7, 6): {"old snapshot installed": "old snapshot", "no reply to an old snapshot": "snapshot reply"},
    (7, 7): {
        "installation discards matching entries": "acknowledgment undone",
        "installation keeps conflicting entries": "log order",
        "installed snapshot not saved": "promise before disk",
    },
    (7, 8): {"entries before the snapshot rejected": "covered entries"},
    (8, 1): {
        "configuration takes effect when committed": "commit quorum",
        "cached configuration not rolled back": "election won",
        "cached configuration not refreshed by a snapshot": "election start",
        "cached configuration ignores the log at a restart": "election start",
    },
    (8, 2): {
        "non-member counts its own vote": "election quorum",
        "removed leader counts its own copy": "commit quorum",
        "read confirmed by non-members": "unconfirmed read",
    },
    (8, 3): {"new member gets no entries": "heartbeat"},
    (8, 4): {"two changes at a time": "one change"},
    (8, 5): {"change before a commit in the term": "early change"},
    (8, 6): {
        "removed leader stays": "removed leader",
        "removed leader steps down before the commit": "removed leader",
    },
    (8, 7): {
        "vote denied to a candidate outside the configuration": "vote denied",
        "requests from non-members ignored": "election timer",
    },
    (8, 8): {"snapshot with the latest configuration": "snapshot"},
}


@pytest.mark.costly
@pytest.mark.parametrize("docs", [DOCS, DOCS / "zh"], ids=["en", "zh"])
def test_every_numbered_rule_has_a_check(docs: Path) -> None:
    numbered = [
        (number, int(rule))
        for number, part in enumerate(PARTS, 1)
        for rule in re.findall(r"^(\d+)\. ", (docs / part.handout).read_text(), re.MULTILINE)
    ]
    assert numbered == [rule for rule, mistakes in RULES.items() if mistakes]


def rules_and_mistakes() -> Iterator[object]:
    """Yield every mistake with its rule. CI runs the first one of each rule."""
    for rule, mistakes in RULES.items():
        for position, mistake in enumerate(mistakes):
            yield nightly(*rule, mistake) if position else (*rule, mistake)


@pytest.mark.costly
@pytest.mark.parametrize(("part", "rule", "mistake"), list(rules_and_mistakes()))
def test_check_reports_a_violation_in_the_part_of_the_rule(part: int, rule: int, mistake: str) -> None:
    """A mistake can fail several checks, so the search continues after a failure of another one."""
    server_class = CATALOG[mistake].server_class()
    failures = (
        find_failure(PARTS[part - 1], server_class, 1, first_seed=seed) for seed in range(LENIENT_SEEDS, RUNS)
    )
    assert RULES[part, rule][mistake] in (failure.rule for failure in failures if failure)
