"""A run starts from logs that the user gives, and impossible logs get an error that names the reason."""

from __future__ import annotations

import ast
import inspect
import random

import pytest

from tercet.core.raft import Role
from tercet.core.trace import Trace, verify
from tercet.reports.i18n import catalog, render_phrase
from tercet.reports.player.what_if import NEW_RUN, Branch, WhatIfRequest, handle_request, what_if
from tercet.sim.model.transcript import BadCommand, Transcript, fork, given_logs

CLUSTER = "cluster 1 2 3 pre_vote=no check_quorum=no"


@pytest.mark.parametrize(("candidate", "role"), [(1, Role.FOLLOWER), (2, Role.LEADER), (3, Role.LEADER)])
def test_election_follows_the_given_logs(trace: Trace, candidate: int, role: Role) -> None:
    logs = "holds n1 1 1 1 1 | n2 1 2 | n3 1 2 2 writes=yes"
    run = what_if(trace, (Branch(NEW_RUN, (CLUSTER, logs, f"campaign {candidate}", "settle")),))
    env = fork(run, len(run.records) - 1).env
    assert env.running(candidate).role == role
    assert (env.violation, verify(run.records).verdict) == ("", "valid")
    assert run.header.members == ((1, "n1"), (2, "n2"), (3, "n3"))


@pytest.mark.parametrize(
    ("logs", "message"),
    [
        ("1 1 x | 2 | 3", 'n1: "x" is not a term'),
        ("1 | 2 0 | 3", 'n2: "0" is not a term. Write a number from 1 to 9999'),
        ("1 | 2 | 3 1 in=-1", 'n3: "-1" is not a term'),
        ("1" + " 1" * 101, "n1 has 101 entries"),
        ("1 1 3 2 | 2 | 3", "n1: entry 3 has term 2, but the entry before it has term 3"),
        ("1 1 2 in=1 | 2 | 3", "n1 is in term 1, but has an entry of term 2"),
        ("1 1 1 3 | 2 1 2 3 | 3", "n1 and n2 both have entry 3 of term 3, but differ at index 2"),
        ("1 1 2 | 2 | 3 1 1 2", "Term 2 starts at index 2 on n1, but at index 3 on n3"),
        ("1 1 2 | 2 1 in=1 | 3 1 in=1", "Term 2 has entries, but only 1 of 3 members have reached it"),
        ("1 1 1 | 2 1 1 | 3 1 2", "ended at index 1, and was less up to date than that of n1, n2"),
    ],
)
def test_impossible_logs_are_explained(trace: Trace, logs: str, message: str) -> None:
    request = WhatIfRequest((Branch(NEW_RUN, (CLUSTER, f"holds {logs}")),))
    assert message in render_phrase(handle_request(trace, request).problem)


def test_entries_that_a_later_leader_may_have_copied_are_possible() -> None:
    Transcript().run([CLUSTER, "holds 1 1 1 in=3 | 2 1 1 in=3 | 3 1 2"])


def test_new_run_needs_a_cluster(trace: Trace) -> None:
    with pytest.raises(BadCommand, match="start it with the command cluster"):
        what_if(trace, (Branch(NEW_RUN, ("state",)),))


def test_every_error_is_translated() -> None:
    calls = [
        node for node in ast.walk(ast.parse(inspect.getsource(given_logs))) if isinstance(node, ast.Call)
    ]
    errors = [call for call in calls if ast.unparse(call.func) == "ImpossibleLogs"]
    templates = {ast.literal_eval(error.args[0]) for error in errors}
    assert len(templates) > 5
    assert templates - catalog("zh").keys() == set()


@pytest.mark.costly
@pytest.mark.parametrize("size", [3, 5])
def test_logs_of_real_runs_are_accepted(size: int) -> None:
    rng = random.Random(size)
    ids = [str(node) for node in range(1, size + 1)]
    cluster = f"cluster {' '.join(ids)} pre_vote=no check_quorum=no max_append_entries=1"
    events = ("campaign {0}", "propose {0} a", "propose {0} b", "go 4", "go 8", "lose", "cut {0}", "heal")
    for _ in range(10):
        transcript = Transcript()
        transcript.run([cluster])
        for _ in range(60):
            transcript.run([rng.choice(events).format(rng.choice(ids))])
            logs = []
            for node, peer in transcript.env.peers.items():
                terms = " ".join(str(entry.term) for entry in peer.disk.entries)
                logs.append(f"{node} {terms} in={peer.disk.hard_state.current_term}")
            Transcript().run([cluster, f"holds {' | '.join(logs)}"])
