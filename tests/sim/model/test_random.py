"""Random search: runs are deterministic, and failures shrink and replay."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from tercet.core.raft import (
    NO_EFFECTS,
    AppendReply,
    AppendRequest,
    Change,
    ChangeKind,
    Effects,
    Entry,
    Event,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    RaftState,
    Receive,
    SnapshotInstalled,
    SnapshotMeta,
    TimeoutNow,
    follower,
)
from tercet.core.raft.quorum import configuration_of
from tercet.core.raft.state import EffectsBuilder
from tercet.core.trace import Note, read_trace, verify
from tercet.jepsen_like.mutations import MUTATIONS, resolve_mutation
from tercet.jepsen_like.mutations.mutation import rerouted
from tercet.sim.model.commands import explore_command
from tercet.sim.model.disk import Disk, Survival
from tercet.sim.model.random.configurations import quorums_intersect
from tercet.sim.model.random.parallel import explore_in_processes
from tercet.sim.model.random.report import schedule_from_text, schedule_to_text
from tercet.sim.model.random.schedule import (
    Action,
    ActionKind,
    Schedule,
    Settings,
    describe,
    pack_changes,
    unpack_changes,
)
from tercet.sim.model.random.search import SearchResult, explore, replay, run_seed
from tercet.sim.model.random.shrink import shrink
from tercet.sim.model.random.tracing import trace_schedule
from tercet.sim.model.random.world import Recorder

from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("nodes", nightly_except([1, 2, 3, 4, 5], [1, 3]))
def test_core_is_valid_under_random_schedules(nodes: int) -> None:
    found = explore(first_seed=40_000, schedules=60, nodes=nodes, seconds=5.0)
    assert found.failure is None, found.failure
    assert found.schedules == 60


def test_replay_has_same_digest_as_original_run() -> None:
    for seed in range(10):
        outcome = run_seed(seed)
        again = replay(outcome.schedule)
        assert (again.digest, again.steps) == (outcome.digest, outcome.steps)


def test_digest_is_independent_of_process_and_hash_seed() -> None:
    program = (
        "from tercet.sim.model.random.search import explore\n"
        "print(explore(first_seed=7, schedules=5, seconds=3.0).digest)"
    )
    seen = [
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout.strip()
        for seed in ("3", "4")
    ]
    assert seen == [explore(first_seed=7, schedules=5, seconds=3.0).digest] * 2


def test_different_seeds_have_different_digests() -> None:
    assert len({run_seed(seed, seconds=2.0).digest for seed in range(20)}) == 20


def test_run_without_actions_elects_and_commits() -> None:
    outcome = replay(Schedule(Settings(seed=1), ()))
    assert outcome.valid
    assert outcome.virtual_us < 12_000_000


def test_random_schedules_cover_every_action_kind() -> None:
    missing = set(ActionKind)
    for seed in range(120):
        missing -= {action.act for action in run_seed(seed).schedule.actions}
        if not missing:
            break
    assert not missing


def test_every_action_kind_has_a_description() -> None:
    for act in ActionKind:
        amount = pack_changes((Change(ChangeKind.ADD_LEARNER, 4),)) if act == ActionKind.CHANGE else 3000
        assert str(act.value) not in ("", describe(Action(act, 1, 2, amount, 1)))


def test_schedule_round_trips_through_text() -> None:
    schedule = run_seed(3, seconds=2.0).schedule
    assert schedule_from_text(schedule_to_text(schedule)) == schedule


@pytest.mark.parametrize("text", ["", "%%%", "AAAA", "a"])
def test_invalid_schedule_text_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a schedule"):
        schedule_from_text(text)


def test_disk_crash_drops_queued_writes_and_keeps_completed_ones() -> None:
    disk = Disk()
    disk.add(Effects(hard_state=HardState(1, 2, 0), entries=(Entry(1, 1), Entry(1, 2))))
    assert disk.begin(1)
    disk.complete()
    disk.add(Effects(hard_state=HardState(2, 0, 0), entries=(Entry(2, 2), Entry(2, 3))))
    assert disk.begin(2)
    disk.add(Effects(entries=(Entry(2, 4),)))
    disk.crash(Survival.HALF)
    assert disk.hard_state == HardState(2, 0, 0)
    assert disk.entries == [Entry(1, 1), Entry(2, 2)]
    assert not disk.begin(2)


def test_configuration_changes_round_trip_through_packing() -> None:
    kinds = (ChangeKind.ADD_VOTER, ChangeKind.REMOVE, ChangeKind.ADD_LEARNER)
    changes = tuple([Change(kind, node) for kind, node in zip(kinds, (9, 1, 4), strict=True)])
    assert unpack_changes(pack_changes(changes)) == changes
    assert unpack_changes(pack_changes(())) == ()


def test_snapshot_replaces_log_when_its_write_completes() -> None:
    disk = Disk()
    meta = SnapshotMeta(7, 2, (1, 2, 3))
    disk.add(Effects(hard_state=HardState(2, 0, 0), entries=(Entry(1, 1),)))
    disk.begin(2)
    disk.complete()
    disk.add(Effects(install=meta))
    disk.begin(2)
    assert (disk.last_index, disk.snapshot) == (1, None)
    disk.complete()
    assert (disk.last_index, disk.term_at(7), disk.snapshot) == (7, 2, meta)
    disk.add(Effects(entries=(Entry(2, 8), Entry(2, 9))))
    disk.begin(2)
    disk.complete()
    disk.save(SnapshotMeta(9, 2, (1, 2, 3)), 8)
    assert (disk.base_index, disk.last_index, disk.term_at(8), disk.term_at(9)) == (8, 9, 2, 2)


class Unexplained(Recorder):
    """Collects messages that a node ignored without reporting a rejection rule."""

    def __init__(self) -> None:
        self.states: dict[int, RaftState] = {}
        self.received = 0
        self.unexplained: list[Message] = []

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        before = self.states.get(state.config.node_id)
        self.states[state.config.node_id] = state
        if before is None or not isinstance(event, Receive):
            return
        self.received += 1
        if effects == NO_EFFECTS and without_timers(before) == without_timers(state):
            if not is_redundant(event.message, before):
                self.unexplained.append(event.message)


def without_timers(state: RaftState) -> RaftState:
    return replace(state, election_elapsed=0, lease_guard=0)


def is_redundant(message: Message, state: RaftState) -> bool:
    """Return whether the message is redundant, so that there is nothing to reject."""
    match message:
        case HeartbeatRequest():
            return message.quiet and message.leader_commit <= state.commit_index
        case AppendReply():
            leadership = state.leadership
            held = {peer.node_id: peer.match_index for peer in leadership.progress} if leadership else {}
            return message.success and message.match_index == held[message.sender]
        case HeartbeatReply():
            leadership = state.leadership
            assert leadership is not None
            return not leadership.reads or message.context == leadership.read_round
    return False


def test_every_ignored_message_reports_a_rejection_rule() -> None:
    seen = Unexplained()
    for seed in range(120):
        seen.states.clear()
        assert run_seed(seed, recorder=seen).valid
    assert seen.received > 50_000
    assert seen.unexplained == []


class FeatureCounter(Recorder):
    """Counts the features that runs exercise."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        self.counts["installed"] += isinstance(event, SnapshotInstalled)
        self.counts["joint"] += effects.configuration is not None and bool(effects.configuration.outgoing)
        self.counts["changed"] += effects.configuration is not None
        self.counts["handed over"] += isinstance(event, Receive) and isinstance(event.message, TimeoutNow)
        self.counts["leased"] += state.config.read_only_lease and bool(effects.reads)

    def note(self, now_us: int, action: Action) -> None:
        self.counts["wiped"] += action.act == ActionKind.WIPE


def test_random_schedules_cover_membership_snapshots_transfers_and_leases() -> None:
    seen = FeatureCounter()
    for seed in range(80):
        assert run_seed(seed, recorder=seen).valid
    assert all(
        seen.counts[what] for what in ("installed", "joint", "changed", "handed over", "leased", "wiped")
    ), seen.counts


def test_shrink_rejects_a_valid_run() -> None:
    with pytest.raises(ValueError, match="need a reproducible failure"):
        shrink(run_seed(0, seconds=1.0))


def test_shrunk_schedule_is_minimal() -> None:
    with MUTATIONS["commit-beyond-append"].apply():
        failure = explore(schedules=50).failure
        assert failure is not None
        short = shrink(failure).schedule
        assert len(short.actions) < len(failure.schedule.actions) // 2
        for position in range(len(short.actions)):
            rest = short.actions[:position] + short.actions[position + 1 :]
            assert replay(Schedule(short.settings, rest)).rule != failure.rule


def plant(name: str) -> AbstractContextManager[None]:
    return resolve_mutation(name).apply() if name else nullcontext()


def test_command_finds_bug_and_prints_replay_command() -> None:
    command = explore_command(plant)
    result = CliRunner().invoke(command, ["--mutation", "double-vote", "--seed", "0", "--json"])
    assert result.exit_code == 1
    row = json.loads(result.stdout)
    assert row["verdict"] == "invalid" and row["violation"].startswith("election safety")
    args = row["replay"].split()
    again = CliRunner().invoke(command, [*args[2:], "--json"])
    assert again.exit_code == 1
    assert json.loads(again.stdout)["violation"] == row["violation"]
    shipped = CliRunner().invoke(command, [*args[4:], "--json"])
    assert shipped.exit_code == 0


def test_command_prints_the_failure_before_shrinking_and_keeps_the_best_after_ctrl_c(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lengths = []

    def shrink_until_first_success(failure: SearchResult, on_smaller: Callable[[SearchResult], None]) -> None:
        def interrupt(smaller: SearchResult) -> None:
            on_smaller(smaller)
            lengths.append(len(smaller.schedule.actions))
            raise KeyboardInterrupt

        shrink(failure, on_smaller=interrupt)

    monkeypatch.setattr("tercet.sim.model.random.report.shrink", shrink_until_first_success)
    command = explore_command(plant)
    result = CliRunner().invoke(command, ["--mutation", "double-vote", "--seed", "0"])
    assert result.exit_code == 1
    assert f" actions to {lengths[0]}:" in result.stdout
    assert "reproduce with: " in result.stdout
    _, _, rest = result.stderr.partition("to find it again: tercet explore ")
    again = CliRunner().invoke(command, rest.splitlines()[0].split())
    assert again.stdout.splitlines()[1:] == result.stdout.splitlines()[1:]


def test_command_reports_valid_without_mutation() -> None:
    result = CliRunner().invoke(explore_command(plant), ["--random", "--seed", "9", "--schedules", "10"])
    assert result.exit_code == 0
    assert "valid" in result.stdout


def test_trace_verifies_unless_recorded_with_a_bug(tmp_path: Path) -> None:
    schedule = run_seed(12, seconds=2.0).schedule
    outcome, data = trace_schedule(schedule, "why")
    trace = read_trace(data)
    assert outcome.valid and not trace.truncated
    assert verify(trace.records).verdict == "valid"
    assert any(isinstance(record, Note) and record.kind == "client" for record in trace.records)
    path = tmp_path / "b8.trace"
    arguments = ["--mutation", "commit-beyond-append", "--seed", "0", "--json", "--trace", str(path)]
    assert CliRunner().invoke(explore_command(plant), arguments).exit_code == 1
    assert verify(read_trace(path.read_bytes()).records).verdict == "invalid"


@pytest.mark.parametrize("arguments", [["--mutation", "B99"], ["--replay", "nonsense"], ["--nodes", "0"]])
def test_command_exits_with_2_on_invalid_arguments(arguments: list[str]) -> None:
    assert CliRunner().invoke(explore_command(plant), arguments).exit_code == 2


@pytest.mark.nightly
def test_result_is_independent_of_process_count() -> None:
    alone = explore(first_seed=31, schedules=130, seconds=1.0)
    for jobs in (1, 2):
        found = explore_in_processes(jobs, first_seed=31, schedules=130, seconds=1.0)
        assert (found.schedules, found.steps, found.digest) == (130, alone.steps, alone.digest)


def test_acknowledging_overwritten_entries_before_fsync_is_detected() -> None:
    """A log of sufficient length may still contain the old entries, which are not the acknowledged ones."""
    original = follower.on_append_request

    def ack_early(state: RaftState, request: AppendRequest, duty: EffectsBuilder) -> RaftState:
        after = original(state, request, duty)
        if duty.entries and duty.entries[0].index <= state.log.last_index:
            duty.send += duty.send_after_persist
            duty.send_after_persist = ()
        return after

    with rerouted(sys.modules["tercet.core.raft.step"]._MESSAGES, AppendRequest, ack_early):
        failure = explore(schedules=400).failure
    assert failure is not None and failure.rule == "promise before disk"


def test_parallel_search_reports_same_first_failure() -> None:
    with resolve_mutation("vote-ignores-last-term").apply():
        alone = explore(first_seed=65, schedules=300).failure
        found = explore_in_processes(2, first_seed=65, schedules=300).failure
    assert alone is not None and found is not None
    assert (found.seed, found.digest) == (alone.seed, alone.digest)


def test_quorum_intersection_of_consecutive_configurations() -> None:
    old = configuration_of((1, 2, 3))
    assert quorums_intersect(old, configuration_of((1, 2, 3, 4)))
    assert quorums_intersect(old, configuration_of((3, 4, 5), (1, 2, 3)))
    assert not quorums_intersect(old, configuration_of((1, 4, 5)))
    assert not quorums_intersect(configuration_of((1, 2)), configuration_of((3, 4)))
