"""A trace records its faults as data, the player draws them, and a what-if branch inherits them."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import permutations

import pytest
from msgspec.structs import replace

from tercet import Fault
from tercet.core.raft import Receive
from tercet.core.trace import Conditions, Header, Note, Start, Step, Trace, merge, read_trace
from tercet.reports.ablations import without
from tercet.reports.i18n import render_phrase
from tercet.reports.lab.parts import PARTS, trace_run
from tercet.reports.lessons.lesson import Lesson, course, load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.what_if import Branch, what_if
from tercet.reports.trace.view import View, view_of
from tercet.sim.faults.catalog import KINDS
from tercet.sim.model.exhaustive.counterexample import replay_moves
from tercet.sim.model.exhaustive.scope import IoMode, Kind, Move, Scope
from tercet.sim.model.lab.actions import Split
from tercet.sim.model.random.schedule import Action, ActionKind, Schedule, Settings
from tercet.sim.model.random.search import run_seed
from tercet.sim.model.random.tracing import trace_schedule
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript, fork

from tests.support.paths import TESTS
from tests.support.plugins.tiers import nightly_except
from tests.support.reports.lab.catalog import CATALOG
from tests.support.reports.player.transcripts import ELECTED, conditions_of, played, trace_of
from tests.support.sim import load

TRANSCRIPTS = sorted((TESTS / "core/transcripts").glob("raft_*.txt"))
Links = set[tuple[str, str]]


def extend(trace: Trace, commands: str, at: int | None = None) -> Trace:
    return what_if(
        trace, (Branch(len(trace.records) - 1 if at is None else at, tuple(commands.split(", "))),)
    )


def drawn_cuts(view: View) -> Iterator[Links]:
    """Yield the links that the player draws as cut after each step, as names of sender and receiver."""
    names, cut = [name for name, _ in view.nodes], Links()
    for step in view.steps:
        if step.cuts is not None:
            cut = {(names[link.sender], names[link.to]) for link in step.cuts}
            cut |= {(names[link.to], names[link.sender]) for link in step.cuts if link.both_ways}
        yield cut


def check_branch(branch: Trace, at: int, *, is_safe: bool = True) -> list[Links]:
    """Check the records after ``at`` against the player's view of them. Return the drawn cuts."""
    view = view_of(branch)
    drawn = list(drawn_cuts(view))
    rows = list(zip(branch.records, view.steps, drawn, conditions_of(branch), strict=True))
    for record, step, cut, conditions in rows[at + 1 :]:
        assert not step.mismatch
        assert not is_safe or step.kind not in ("broken", "other"), record
        if isinstance(record, Step):
            assert "up" not in step.change, "a node that is drawn as down takes a step"
            assert record.node not in conditions.paused
            if isinstance(record.event, Receive):
                assert (branch.name_of(record.event.message.sender), branch.name_of(record.node)) not in cut
                assert step.flight >= 0, "a message arrives that was not drawn"
    return drawn


def partitions(names: list[str]) -> dict[str, Links]:
    """Return the links that each kind of partition cuts, if it targets the first of ``names``."""
    links, first, rest = set(permutations(names, 2)), names[0], names[1:]
    place = {name: position for position, name in enumerate(names)}
    half, halves = names[: len(names) // 2], rest[: len(rest) // 2]
    return {
        "partition": {(a, b) for a, b in links if (a in half) != (b in half)},
        "isolate": {link for link in links if first in link},
        "one-way": {(first, rest[0])},
        "deaf": {(other, first) for other in rest},
        "mute": {(first, other) for other in rest},
        "bridge": {(a, b) for a, b in permutations(rest, 2) if (a in halves) != (b in halves)},
        "ring": {(a, b) for a, b in links if (place[a] - place[b]) % len(names) > len(names) // 2},
    }


# -- lessons ----------------------------------------------------------------------------------------


@pytest.mark.costly
@pytest.mark.parametrize("lesson", nightly_except(course(), course()[1::4]), ids=lambda lesson: lesson.name)
def test_lesson_branch_respects_drawn_cuts_and_invariants(lesson: Lesson) -> None:
    """Branch at every stop, add each kind of partition in turn, and act like a student."""
    run, rng = play_lesson(lesson), random.Random(lesson.name)
    view = play_view(run)
    inherited = list(drawn_cuts(view.view))
    stops = sorted({stop for stage in view.stages for stop in stage.stops})
    kinds = list(partitions(["n1", "n2"]))
    for turn in range(max(len(stops), len(kinds))):
        at = stops[turn % len(stops)]
        transcript = fork(run.trace, at, without)
        env = transcript.env
        names = rng.sample([env.name(node) for node in env.peers], len(env.peers))
        if len(names) == 1:  # the first lesson begins with a single server, which has no links
            continue
        links = partitions(names)[kinds[turn % len(kinds)]]
        transcript.run(f"cut {sender}->{to}" for sender, to in sorted(links))
        for action in rng.sample(["propose {0} new", "campaign {0}", "read {0} 1000"], 3):
            up = [name for name in names if env.peers[env.node(name)].is_active]
            transcript.run([action.format(rng.choice(up)), "go 8"])
        # From its fourth stage on, the lesson on leases stops a clock in order to show a stale read.
        is_safe = not env.disabled_rules and not (lesson.name == "leases" and at >= run.spans[3].first)
        branch = replace(run.trace, records=(*run.trace.records[: at + 1], *env.records))
        drawn = check_branch(extend(branch, "heal, go 10"), at, is_safe=is_safe)
        assert drawn[len(branch.records) - 1] == inherited[at] | links
        assert drawn[-1] == set()


def state_of(env: InteractionEnv) -> object:
    peers = {
        node: (peer.state, peer.disk.restart(peer.config), peer.held_writes,
               peer.apply_hold, peer.install_hold)
        for node, peer in env.peers.items()
    }  # fmt: skip
    return peers, env.in_flight, env.conditions()


def scripts() -> Iterator[object]:
    for lesson in course():
        commands = [command.text for stage in lesson.stages for command in stage.do]
        yield pytest.param("\n".join(commands), id=lesson.name)
    for position, file in enumerate(TRANSCRIPTS):
        blocks = [block.partition("----")[0] for block in file.read_text().split("\n\n")]
        yield pytest.param(
            "\n".join(blocks), id=file.stem, marks=[pytest.mark.nightly] if position % 5 else []
        )


@pytest.mark.costly
@pytest.mark.parametrize("script", list(scripts()))
def test_fork_restores_the_state_after_every_fault(script: str) -> None:
    transcript = Transcript(InteractionEnv(watch=True), without)
    for line in script.splitlines():
        if command := f" {line}".partition(" #")[0].strip():
            first = len(transcript.env.records)
            transcript.run([command])
            if all(
                isinstance(record, Step) and not record.error for record in transcript.env.records[first:]
            ):
                continue
            forked = fork(trace_of(transcript), len(transcript.env.records) - 1, without).env
            assert state_of(forked) == state_of(transcript.env), command
            assert (forked.violation, forked.records) == (transcript.env.violation, []), command


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("read 1 7, read 2 7", "settle"),
        ("propose 1 a, propose 1 b, drop 1->2#2", "settle"),
        ("crash 2", "wipe 2, join 4, go 5"),
        ("disk hold 2, propose 1 a, settle, crash 2", "restart 2, go 5"),
        (f"without ReadIndex quorum check, cut 1, propose 1 a, {ELECTED}", "read 1 7, settle"),
    ],
)
def test_branch_continues_like_an_uninterrupted_transcript(before: str, after: str) -> None:
    trace = played(f"{ELECTED}, {before}")
    branch = extend(trace, after)
    assert branch.records == played(f"{ELECTED}, {before}, {after}").records
    check_branch(branch, 0)


def test_vote_is_not_drawn_before_its_disk_write_completes() -> None:
    trace = played("cluster 1 2 3 pre_vote=no, disk hold 2, campaign 1, settle")
    assert not [flight for flight in view_of(trace).flights if flight.sender == 1]
    assert [flight for flight in view_of(extend(trace, "disk release 2")).flights if flight.sender == 1]


@pytest.mark.costly
def test_election_timeouts_in_a_branch_also_expire_the_lease() -> None:
    run = play_lesson(load_lesson("leases"))
    at = next(at for at, step in enumerate(view_of(run.trace).steps) if step.cuts)  # the lease is valid
    transcript = fork(run.trace, at)
    transcript.run(["campaign 3", "settle", "campaign 2", "settle", "propose 2 new", "settle", "read 1 9"])
    assert transcript.env.running(2).commit_index > transcript.env.running(1).commit_index
    assert transcript.env.violation == ""


def test_follower_catches_up_after_a_cut_loses_its_snapshot() -> None:
    trace = played(f"{ELECTED}, cut 3, propose 1 a, settle, compact 1, heal, go 20")
    sent = next(flight.left for flight in view_of(trace).flights if flight.kind == "snapshot")
    transcript = fork(trace, sent)
    transcript.run(["cut 3", "go 10", "heal", "go 30"])
    assert transcript.env.running(3).commit_index == 2


def test_cut_and_heal_change_only_the_selected_links() -> None:
    trace = played(f"{ELECTED}, cut 1, cut 2->3, heal 1 | 2, heal 3->1")
    assert conditions_of(trace)[-1].cut == ((1, 3), (2, 3))
    titles = [render_phrase(step.title) for step in view_of(trace).steps[-3:]]
    assert titles == ["links cut: n2 → n3", "links restored: n1 ↔ n2", "links restored: n3 → n1"]
    with pytest.raises(BadCommand, match="write `cut 3`"):
        extend(trace, "cut")


# -- the simulator, the model checker and real members ----------------------------------------------


def simulated(kind: str) -> tuple[Trace, int]:
    """Return the trace of a run with one fault, and its position. All notes have a meaningless text."""
    targets = {"pair": ("n1", "n2"), "all": (), "leader": ("leader",)}.get(KINDS[kind].targets, ("n1",))
    chunks: list[bytes] = []
    start_ms = 2500 if KINDS[kind].targets == "leader" else 50  # after the first election, if necessary
    schedule = (Fault(start_ms, kind, 100, targets),)
    load.run(4, nodes=3, clients=1, schedule=schedule, seconds=start_ms / 1000 + 0.2, trace=chunks.append)
    trace = read_trace(b"".join(chunks))
    records = tuple(replace(each, text="?") if isinstance(each, Note) else each for each in trace.records)
    return replace(trace, records=records), [type(record) for record in records].index(Note)


@pytest.mark.costly
@pytest.mark.parametrize("kind", [name for name, kind in KINDS.items() if kind.family == "partition"])
def test_simulated_partition_is_drawn_and_inherited(kind: str) -> None:
    trace, at = simulated(kind)
    drawn = list(drawn_cuts(view_of(trace)))
    assert drawn[at] and not drawn[at - 1] and not drawn[-1]
    assert drawn[at] == partitions(["n1", "n2", "n3"]).get(kind, drawn[at])
    branch = extend(trace, "propose n1 a, campaign n2, campaign n3, go 60", at)
    assert check_branch(branch, at)[-1] == drawn[at]


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "command"), [("kill", "restart n1"), ("pause", "resume n1")])
def test_stopped_member_takes_no_step_in_a_branch_until_it_continues(kind: str, command: str) -> None:
    trace, at = simulated(kind)
    stopped = extend(trace, "go 30", at)
    continued = extend(stopped, f"{command}, go 30")
    check_branch(continued, at)
    for branch, expected in ((stopped, {"n2", "n3"}), (continued, {"n1", "n2", "n3"})):
        assert {
            trace.name_of(each.node) for each in branch.records[at:] if isinstance(each, Step)
        } == expected


def test_continued_branch_keeps_its_messages_in_flight(trace: Trace) -> None:
    assert extend(extend(trace, "propose n1 a, go 1"), "go 9") == extend(trace, "propose n1 a, go 10")


def test_model_records_overlapping_faults_until_each_expires() -> None:
    actions = (
        Action(ActionKind.PARTITION, 1001, 0b010, 4000, 1),
        Action(ActionKind.PARTITION, 2001, 0b100, 4000, 2),
        Action(ActionKind.PAUSE, 7001, 3, 1000),
        Action(ActionKind.CRASH, 9001, 2, 1000),
    )
    trace = read_trace(trace_schedule(Schedule(Settings(1, 3, duration_us=20_000), actions))[1])
    timed = zip(trace.records, conditions_of(trace), strict=True)
    assert [(record.time_ns // 10**6, conditions) for record, conditions in timed][3:11] == [
        (1, Conditions(cut=((1, 2), (1, 3)))),
        (2, Conditions(cut=((1, 2), (1, 3), (3, 2)))),
        (5, Conditions(cut=((1, 2), (3, 2)))),
        (6, Conditions()),
        (7, Conditions(paused=(3,))),
        (8, Conditions()),
        (9, Conditions(down=(2,))),
        (10, Conditions()),
    ]


@pytest.mark.parametrize("seed", range(2))
def test_branch_of_a_random_schedule_restarts_all_nodes_safely(seed: int) -> None:
    trace = read_trace(trace_schedule(run_seed(seed, seconds=2.0).schedule)[1])
    restarts = ", ".join(f"crash {node}, restart {node}" for node in trace.nodes)
    for at in random.Random(seed).sample(range(len(trace.nodes), len(trace.records)), 3):
        check_branch(extend(trace, f"go 20, {restarts}, go 40", at), at)


def test_exhaustive_model_records_a_crash_during_a_write() -> None:
    trace = read_trace(replay_moves(Scope(crashes=1), [Move(Kind.CAMPAIGN, 2, None, IoMode.LOST)]).trace)
    assert conditions_of(trace)[-2:] == [Conditions(down=(2,)), Conditions()]


def test_lab_records_a_split_and_a_crash() -> None:
    part = next(part for part in PARTS if ActionKind.CRASH in part.acts)
    actions = (
        Split(at=1001, groups=((1,), (2, 3))),
        Action(ActionKind.CRASH, 2001, 2, 1000),
    )
    schedule = Schedule(Settings(1, 3, duration_us=20_000), actions)
    trace = read_trace(trace_run(part, CATALOG["figure 8"].server_class(), schedule, ""))
    notes = [record.conditions for record in trace.records if isinstance(record, Note)]
    cut = ((1, 2), (1, 3), (2, 1), (3, 1))
    assert notes[:2] == [Conditions(cut=cut), Conditions(cut=cut, down=(2,))]
    assert conditions_of(trace)[-1].cut == ()


def test_real_members_that_fall_silent_stay_down_in_a_branch() -> None:
    trace = played("cluster 1 2 3")
    starts = [record for record in trace.records if isinstance(record, Start)]
    starts[2] = replace(starts[2], time_ns=5 * 10**9)
    merged = merge(Trace(Header(), (start,), False) for start in starts)
    assert fork(merged, len(merged.records) - 1).env.conditions() == Conditions(down=(1, 2))
