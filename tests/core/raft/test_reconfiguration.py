"""Randomized safety test with membership changes, compaction, leadership transfers and crashes.

Unlike the model checker, this test has no schedule to shrink. It is small and depends only on the core. A
seed determines a run.
"""

from __future__ import annotations

from random import Random

import pytest

from tercet.core.raft import (
    Applied,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Effects,
    Entry,
    EntryKind,
    Event,
    HardState,
    Message,
    Persisted,
    Propose,
    ProposeConfChange,
    RaftState,
    ReadIndex,
    Receive,
    Role,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    Tick,
    TransferLeader,
    TransitionKind,
    Unreachable,
    encode_conf_change,
    snapshot_meta,
    state_digest,
    step,
)
from tercet.core.raft.membership import configuration_in
from tercet.sim.model.disk import Disk

from tests.support.plugins.tiers import nightly_except

FIRST = (1, 2, 3)
IDS = tuple(range(1, 7))
_BOOTSTRAP = Entry(
    1,
    1,
    encode_conf_change(ConfChange(tuple(Change(ChangeKind.ADD_VOTER, i) for i in FIRST))),
    EntryKind.CONF_CHANGE,
)


class Peer:
    """One node and its disk. Writes, applies and snapshot installations complete at random times."""

    def __init__(self, config: Config, *, first: bool) -> None:
        self.config = config
        self.disk = Disk(HardState(1, 0, 1), [_BOOTSTRAP]) if first else Disk()
        self.state: RaftState | None = None
        self.writes: list[tuple[Effects, int]] = []
        self.released = 0
        self.installing: SnapshotMeta | None = None

    def start(self) -> RaftState:
        self.writes, self.installing = [], None
        return self.disk.restart(self.config)


class Cluster:
    """A cluster whose events are all generated from one seed. ``check`` runs after every step."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(f"{seed}/reconfiguration")
        self.peers: dict[int, Peer] = {}
        for node_id in IDS:
            first = node_id in FIRST
            config = Config(
                node_id=node_id,
                voters=FIRST if first else (),
                seed=seed,
                election_ticks=5,
                pre_vote=self.rng.random() < 0.7,
                check_quorum=self.rng.random() < 0.7,
                max_append_entries=self.rng.choice((1, 2, 64)),
                max_inflight_appends=self.rng.choice((1, 4)),
                max_inflight_bytes=self.rng.choice((0, 20)),
                max_uncommitted_bytes=self.rng.choice((0, 30)),
            )
            self.peers[node_id] = Peer(config, first=first)
        self.in_flight: list[Message] = []
        self.leaders: dict[int, int] = {}
        self.committed: dict[int, Entry] = {}
        self.configurations: dict[int, object] = {}
        self.reads: dict[int, int] = {}
        self.seen: dict[str, int] = {}
        for node_id, peer in self.peers.items():
            peer.state = peer.start()
            self.do(node_id, Applied(0))

    def run(self, moves: int) -> None:
        for _ in range(moves):
            self._move()

    def _move(self) -> None:
        rng = self.rng
        choice = rng.random()
        node_id = rng.choice(IDS)
        peer = self.peers[node_id]
        if choice < 0.62 and self.in_flight:
            position = 0 if rng.random() < 0.8 else rng.randrange(len(self.in_flight))
            message = self.in_flight.pop(position)
            fate = rng.random()
            if fate < 0.05 and not isinstance(message, SnapshotRequest):
                self.in_flight.append(message)
            if fate < 0.95:
                self._receive(message)
        elif peer.state is None:
            if rng.random() < 0.3:
                peer.state = peer.start()
                self.check(node_id, None, Effects())
        elif choice < 0.75:
            self._write(node_id, peer)
        elif choice < 0.82:
            if peer.released > peer.state.applied_index:
                self.do(node_id, Applied(rng.randint(peer.state.applied_index + 1, peer.released)))
        elif choice < 0.94:
            self.do(node_id, Tick())
        else:
            self._rare(node_id, peer)

    def _rare(self, node_id: int, peer: Peer) -> None:
        rng = self.rng
        assert peer.state is not None
        kind = rng.randrange(8)
        if kind == 0:
            self.do(node_id, Propose((b"%d" % rng.randrange(1000),)))
        elif kind == 1:
            self.do(node_id, ProposeConfChange(self._change()))
        elif kind == 2 and rng.random() < 0.4:
            self.do(node_id, TransferLeader(rng.choice((0, *IDS))))
        elif kind == 3 and peer.installing is None and not peer.writes:
            self._compact(node_id, peer)
        elif kind == 4 and rng.random() < 0.3:
            peer.state = None
        elif kind == 5:
            context = len(self.reads) + 1
            self.reads[context] = max(self.committed, default=0)
            self.do(node_id, ReadIndex(context))
        elif kind == 6:
            self.do(node_id, Unreachable(rng.choice(IDS)))
        elif kind == 7 and rng.random() < 0.2:
            self.in_flight.clear()

    def _change(self) -> ConfChange:
        rng = self.rng
        if rng.random() < 0.2:
            return ConfChange()
        kinds = list(ChangeKind)
        count = rng.choice((1, 1, 2, 3))
        changes = tuple(Change(rng.choice(kinds), rng.choice(IDS)) for _ in range(count))
        return ConfChange(changes, rng.choice(list(TransitionKind)))

    def _compact(self, node_id: int, peer: Peer) -> None:
        assert peer.state is not None
        if peer.state.applied_index == 0:
            return
        meta = snapshot_meta(peer.state)
        self.do(node_id, SnapshotReady(meta, self.rng.randint(0, meta.index)))
        peer.disk.save(meta, peer.state.log.base_index)
        self.count("compacted")

    def _receive(self, message: Message) -> None:
        if isinstance(message, SnapshotRequest):
            arrives = self.rng.random() < 0.7 and self.peers[message.to].state is not None
            if self.peers[message.sender].state is not None:
                self.do(message.sender, SnapshotSent(message.to, arrives))
            if not arrives:
                return
        if self.peers[message.to].state is not None:
            self.do(message.to, Receive(message))

    def do(self, node_id: int, event: Event) -> None:
        peer = self.peers[node_id]
        before = peer.state
        assert before is not None
        peer.state, effects = step(before, event)
        if isinstance(event, Receive) and isinstance(event.message, SnapshotRequest) and effects.install:
            peer.installing = effects.install
        if effects.entries or effects.hard_state or effects.send_after_persist or effects.install:
            peer.writes.append((effects, peer.state.current_term))
        self.in_flight += effects.send
        self.check(node_id, before, effects)

    def _write(self, node_id: int, peer: Peer) -> None:
        """Complete the oldest pending write."""
        if not peer.writes:
            return
        effects, under = peer.writes.pop(0)
        peer.disk.persist(effects.hard_state, effects.entries, effects.install)
        if effects.install is not None:
            peer.installing, peer.released = None, 0
            self.count("installed")
            self.do(node_id, SnapshotInstalled(effects.install.index))
        self.in_flight += effects.send_after_persist
        if effects.entries:
            last = effects.entries[-1]
            self.do(node_id, Persisted(last.index, last.term, under))

    def count(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1

    # --- invariants

    def check(self, node_id: int, before: RaftState | None, effects: Effects) -> None:
        peer = self.peers[node_id]
        state = peer.state
        assert state is not None
        if before is None:
            peer.released = state.released_index
        if effects.committed:
            peer.released = effects.committed[-1].index
            assert effects.committed[0].index == (0 if before is None else before.released_index) + 1
        if state.role == Role.LEADER:
            assert self.leaders.setdefault(state.current_term, node_id) == node_id
            assert state.leadership is not None
            assert [peer.node_id for peer in state.leadership.progress] == list(state.configuration.members)
            if before is not None and before.role != Role.LEADER:
                self.count("elected")
        assert state.commit_index <= state.log.last_index
        assert state.released_index <= state.commit_index
        if before is not None:
            assert state.commit_index >= before.commit_index
            assert state.current_term >= before.current_term
        for entry in effects.committed:
            assert self.committed.setdefault(entry.index, entry) == entry
            assert entry.index in self.committed
        if effects.configuration is not None:
            index = effects.configuration.index
            made = configuration_in(effects.configuration)
            if effects.install is None:
                assert self.configurations.setdefault(index, made) == made
                self.count("joint" if made.outgoing else "changed")
        for read in effects.reads:
            self.count("read")
            assert read.read_index >= self.reads[read.context]


@pytest.mark.costly
@pytest.mark.parametrize("block", nightly_except(range(4), [0]))
def test_invariants_hold_under_random_reconfiguration(block: int) -> None:
    seen: dict[str, int] = {}
    for seed in range(block * 60, block * 60 + 60):
        cluster = Cluster(seed)
        cluster.run(5000)
        for what, count in cluster.seen.items():
            seen[what] = seen.get(what, 0) + count
    assert all(seen[what] >= 50 for what in ("elected", "changed", "joint", "compacted", "installed", "read"))


def test_run_is_deterministic_for_a_seed() -> None:
    digests = []
    for _ in range(2):
        cluster = Cluster(5)
        cluster.run(1000)
        states = [peer.state for peer in cluster.peers.values()]
        digests.append([b"" if state is None else state_digest(state) for state in states])
    assert digests[0] == digests[1]
