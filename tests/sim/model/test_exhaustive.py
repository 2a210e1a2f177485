"""Exhaustive search: small scopes are valid, and planted bugs yield shortest, replayable counterexamples."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from itertools import permutations
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.core.raft import AppendRequest, Entry, EntryKind, VoteRequest, encode_conf_change
from tercet.core.raft.types import Change, ChangeKind, ConfChange
from tercet.core.trace import read_trace, verify
from tercet.jepsen_like.mutations import MUTATIONS, resolve_mutation
from tercet.sim.checkers.invariants import RuleViolation
from tercet.sim.model.commands import _scope, explore_command
from tercet.sim.model.exhaustive import interning, node_states, report
from tercet.sim.model.exhaustive.counterexample import moves_of, replay_moves
from tercet.sim.model.exhaustive.interning import Interner
from tercet.sim.model.exhaustive.node_model import digest_of
from tercet.sim.model.exhaustive.observations import History, Observation, update_history
from tercet.sim.model.exhaustive.report import command_of, parse_changes
from tercet.sim.model.exhaustive.scope import Scope
from tercet.sim.model.exhaustive.search import Digests, Search
from tercet.sim.model.exhaustive.symmetry import rename

from tests.support.plugins.tiers import costly_except, nightly

LARGE = (
    "ack-whole-log",
    "overlapping-conf-change",
    "campaign-with-unapplied-conf",
    "read-context-reused",
)  # 87,000 to 1,100,000 states: ``python -m tests.tools zoo --exhaustive``
WITH_SCOPE = [name for name, one in MUTATIONS.items() if one.scope is not None and name not in LARGE]
command = explore_command(lambda name: resolve_mutation(name).apply())


@pytest.mark.costly
@pytest.mark.parametrize(
    "scope",
    [
        Scope(terms=1, entries=1, crashes=1),
        Scope(terms=2, entries=0),
        Scope(terms=1, entries=1, duplicates=1, lasting=False),
        Scope(nodes=2, terms=2, entries=1, beats=1, batch=1),
        nightly(Scope(nodes=2, joining=1, terms=1, entries=0, changes=(((0, 3),),))),
        nightly(Scope(terms=2, entries=1)),
        nightly(Scope(terms=1, entries=1, pre_vote=True)),
        nightly(Scope(nodes=2, terms=2, entries=2, crashes=1)),
        Scope(nodes=1, terms=2, entries=1, crashes=1, reads=1, slow_writes=1),
        Scope(nodes=2, terms=2, entries=0, reads=1),
        Scope(nodes=2, joining=1, terms=1, entries=0, reads=1, changes=(((ChangeKind.ADD_LEARNER, 3),),)),
    ],
)
def test_core_is_valid_in_every_interleaving(scope: Scope) -> None:
    finding = Search(scope, max_states=100_000).run()
    assert finding.verdict == "valid", finding


@pytest.mark.nightly
def test_search_is_deterministic() -> None:
    scope = Scope(terms=1, entries=1, crashes=1)
    findings = [Search(scope).run() for _ in range(2)]
    assert len({(one.states, one.transitions, one.depth) for one in findings}) == 1


def test_symmetry_reduction_finds_same_bug_with_fewer_states(monkeypatch: pytest.MonkeyPatch) -> None:
    scope = Scope(terms=1, entries=0)
    with MUTATIONS["double-vote"].apply():
        finding = Search(scope).run()
        monkeypatch.setattr(interning, "permutations", lambda nodes: [tuple(nodes)])
        everything = Search(scope).run()
    assert finding.rule == everything.rule == "election safety"
    assert len(finding.labels) == len(everything.labels)
    assert finding.states < everything.states


class RecordingSearch(Search):
    """A search that records the node states and history of every visited state."""

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self.visited: set[tuple[bytes, ...]] = set()

    def _visit(self, state: tuple[int, ...], parent: int, label: int) -> None:
        nodes = [digest_of(self.interner.model(self.cells.nodes[cell])) for cell in state[2:]]
        self.visited.add((repr(self.interner.histories[state[1]]).encode(), *nodes))
        super()._visit(state, parent, label)


def without_echoes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Interner, "normalized_message", lambda _self, message, _node: message)
    patch.setattr(Interner, "echo_responses", lambda *_: ())
    patch.setattr(node_states, "is_echo", lambda *_: False)


def without_dead(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Interner, "is_dead", lambda *_: False)


def without_fixed_responses(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Interner, "fixed_responses", lambda *_: None)


@pytest.mark.costly
@pytest.mark.parametrize("without", [without_echoes, without_dead, without_fixed_responses])
@pytest.mark.parametrize(
    "scope",
    [
        Scope(nodes=2, terms=1, entries=1, crashes=1),
        nightly(Scope(nodes=2, terms=2, entries=0, crashes=1)),
        nightly(Scope(nodes=2, terms=2, entries=1)),
        Scope(nodes=2, terms=1, entries=1, pre_vote=True),
    ],
)
def test_message_reductions_preserve_reachable_states(
    scope: Scope, without: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Disabling any one of the message reductions must reach exactly the same node states."""
    monkeypatch.setattr(interning, "permutations", lambda nodes: [tuple(nodes)])
    reduced = RecordingSearch(scope)
    found = reduced.run()
    without(monkeypatch)
    everything = RecordingSearch(scope)
    more = everything.run()
    assert found.verdict == more.verdict == "valid"
    assert reduced.visited == everything.visited


def test_visited_set_matches_builtin_set() -> None:
    seen, reference = Digests(), set()
    for number in range(20_000):
        digest = hash((number % 7_000, "some"[: number % 2]))
        assert seen.add(digest) == (digest not in reference)
        reference.add(digest)
    assert len(seen) == len(reference)
    assert seen.add(0) and not seen.add(0) and not seen.add(1)


def test_scope_round_trips_through_command_line() -> None:
    scope = Scope(nodes=3, joining=1, terms=2, entries=1, crashes=1, slow_writes=1, batch=1, lasting=False,
                  strict=False, pre_vote=True, changes=(((1, 2), (0, 4)), ((1, 3),)))  # fmt: skip
    args = shlex.split(command_of(scope, "double-vote"))
    assert args[:3] == ["tercet", "explore", "--exhaustive"]
    assert args[-2:] == ["--mutation", "double-vote"]
    context = command.make_context("explore", args[2:])
    assert _scope(context.params) == scope


def test_every_core_mutation_has_a_scope_or_a_reason() -> None:
    for mutation in MUTATIONS.values():
        if mutation.world == "both":
            assert (mutation.scope is None) == bool(mutation.outside), mutation.name


#: The search for each of these takes seconds.
LONG_SEARCHES = [
    "vote-ignores-last-term",
    "match-from-reject-hint",
    "joint-single-majority",
    "read-without-quorum",
    "follower-read-ignores-term",
]
SHORT_SEARCHES = [name for name in WITH_SCOPE if name not in LONG_SEARCHES]


@pytest.mark.parametrize(
    "name", [*costly_except(SHORT_SEARCHES, ["ack-before-fsync"]), *map(nightly, LONG_SEARCHES)]
)
def test_planted_bug_in_small_scope_is_found_and_replays(name: str) -> None:
    scope = MUTATIONS[name].scope
    assert scope is not None
    with MUTATIONS[name].apply():
        search = Search(scope, max_states=1_000_000)
        finding = search.run()
        assert finding.verdict == "invalid", finding
        moves = moves_of(search, finding)
        runs = [replay_moves(scope, moves) for _ in range(3)]
    assert len(moves) >= len(finding.labels)
    assert {run.rule for run in runs} == {finding.rule}
    assert len({run.trace for run in runs}) == 1


def test_double_vote_counterexample_is_minimal() -> None:
    """It takes two timeouts, and a request and a response between the voter and each candidate."""
    with MUTATIONS["double-vote"].apply():
        finding = Search(Scope(terms=1, entries=0)).run()
    assert len(finding.labels) == 6


@pytest.mark.costly
def test_search_reports_unknown_at_a_limit() -> None:
    finding = Search(Scope(), max_states=5_000).run()
    assert finding.verdict == "unknown" and finding.reason.startswith("states")
    assert Search(Scope(), memory_mb=1).run().reason.startswith("memory")


def test_scope_rejects_out_of_range_bounds() -> None:
    with pytest.raises(ValueError, match="crashes"):
        Scope(crashes=16)
    with pytest.raises(ValueError, match="nodes"):
        Scope(nodes=9)


def test_rename_applies_to_configuration_changes_in_entries() -> None:
    def entry(node: int) -> Entry:
        data = encode_conf_change(ConfChange((Change(ChangeKind.ADD_VOTER, node),)))
        return Entry(1, 1, data, EntryKind.CONF_CHANGE)

    def request(sender: int, to: int, node: int) -> AppendRequest:
        return AppendRequest(
            sender=sender,
            to=to,
            term=1,
            prev_log_index=0,
            prev_log_term=0,
            entries=(entry(node),),
            leader_commit=0,
        )

    assert rename(request(1, 2, 3), {1: 2, 2: 3, 3: 1}) == request(2, 3, 1)


def test_message_renamings_are_distinct_and_compose() -> None:
    every = Interner(Scope())
    vote = VoteRequest(sender=1, to=2, term=1, last_log_index=0, last_log_term=0)
    number = every.message_number(vote)
    assert len(every.messages) == len(list(permutations((1, 2, 3), 2)))
    for first in range(every.renaming_count):
        for second in range(every.renaming_count):
            once = every.renamed_messages[first][number]
            twice = every.renamed_messages[second][once]
            assert twice == every.renamed_messages[every.composed[second][first]][number]


def test_history_detects_safety_violations() -> None:
    history = update_history(History(), Observation(1, commits=(Entry(1, 1),)))
    assert update_history(history, Observation(2, elected=True, terms=(1,), node_id=3)).elected == ((2, 3),)
    with pytest.raises(RuleViolation, match="leader completeness"):
        update_history(history, Observation(2, elected=True, terms=(2,)))
    with pytest.raises(RuleViolation, match="state machine safety"):
        update_history(history, Observation(2, commits=(Entry(2, 1),)))
    with pytest.raises(RuleViolation, match="election safety"):
        first = update_history(history, Observation(2, elected=True, terms=(1,), node_id=1))
        update_history(first, Observation(2, elected=True, terms=(1,), node_id=2))


def test_configuration_changes_are_parsed() -> None:
    assert parse_changes("remove 1, add 4") == ((1, 1), (0, 4))
    for text in ("", "add", "add x", "promote 3", "add 0"):
        with pytest.raises(ValueError, match="need changes"):
            parse_changes(text)


def test_counterexample_trace_verifies_only_with_the_bug(tmp_path: Path) -> None:
    path = tmp_path / "b1.trace"
    args = ["--exhaustive", "--mutation", "double-vote", "--terms", "1", "--entries", "0", "--json"]
    result = CliRunner().invoke(command, [*args, "--trace", str(path)])
    assert result.exit_code == 1
    row = json.loads(result.stdout)
    assert row["verdict"] == "invalid" and row["violation"].startswith("election safety")
    assert len(row["trace"]) == 6 and row["states"] > 10
    assert verify(read_trace(path.read_bytes()).records).verdict == "invalid"
    with MUTATIONS["double-vote"].apply():
        assert verify(read_trace(path.read_bytes()).records).verdict == "valid"


@pytest.mark.nightly
def test_progress_is_printed_as_lines_without_a_terminal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(report, "_LINE_EVERY", 10_000)
    result = CliRunner().invoke(command, ["--exhaustive", "--entries", "1"])
    lines = result.stderr.splitlines()
    assert [line.split()[0][:-4] for line in lines] == ["1", "2", "3"]  # in units of 10,000


@pytest.mark.costly
def test_command_exit_codes() -> None:
    small = ["--exhaustive", "--terms", "1", "--entries", "0"]
    done = CliRunner().invoke(command, small)
    assert done.exit_code == 0 and "valid: every interleaving" in done.stdout
    assert CliRunner().invoke(command, ["--exhaustive", "--minutes", "0.0001"]).exit_code == 2
    assert CliRunner().invoke(command, [*small, "--change", "promote 3"]).exit_code == 2
