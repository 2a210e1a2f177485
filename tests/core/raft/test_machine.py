"""Stateful property test: the safety properties of figure 3 hold under message, disk and node faults.

The rules are ticks, message delivery (with loss, duplication and reordering), write completion, crashes that
lose unsynced writes, restarts, proposals and reads. ``sim.checkers.invariants`` checks the paper's properties
after every step, and the invariants below check them again independently.
"""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from tercet.core.raft import (
    Config,
    Event,
    Message,
    Persisted,
    Propose,
    RaftState,
    ReadIndex,
    Receive,
    Role,
    Tick,
    step,
)
from tercet.sim.checkers.invariants import Invariants
from tercet.sim.model.disk import Disk, Survival

from tests.support.model_search import search_model
from tests.support.plugins.tiers import costly

NODES = st.integers(0, 4)
PICKS = st.integers(0, 1 << 16)


class Peer:
    def __init__(self, config: Config) -> None:
        self.config = config
        self.disk = Disk()
        self.state: RaftState | None = None


class RaftMachine(RuleBasedStateMachine):
    """Three or five nodes, a pool of in-flight messages, and disks that write only when a rule runs."""

    def __init__(self) -> None:
        super().__init__()
        self.reached: set[object] = set()

    @initialize(
        size=st.sampled_from((3, 3, 5)),
        pre_vote=st.booleans(),
        check_quorum=st.booleans(),
        limit=st.sampled_from((1, 1024)),
    )
    def begin(self, size: int, pre_vote: bool, check_quorum: bool, limit: int) -> None:
        self.in_flight: list[Message] = []
        self.watch = Invariants()
        self.contexts = 0
        self.peers: list[Peer] = []
        for node_id in range(1, size + 1):
            config = Config(
                node_id=node_id,
                voters=tuple(range(1, size + 1)),
                pre_vote=pre_vote,
                election_ticks=2,
                check_quorum=check_quorum,
                max_append_entries=limit,
                max_inflight_appends=3,
            )
            self.peers.append(Peer(config))
            self._start(self.peers[-1])

    def _start(self, peer: Peer) -> None:
        peer.state = peer.disk.restart(peer.config)
        self.watch.restarted(peer.config.node_id, peer.state)
        if peer.disk.entries:
            self.reached.add("a restart with entries")

    def _peer(self, pick: int) -> Peer:
        return self.peers[pick % len(self.peers)]

    def _step(self, peer: Peer, event: Event) -> None:
        if peer.state is None:
            return
        node_id = peer.config.node_id
        last_index = peer.state.log.last_index
        last_term = peer.state.log.term_at(last_index)
        peer.state, effects = step(peer.state, event)
        if peer.state.log.last_index < last_index or peer.state.log.term_at(last_index) != last_term:
            self.reached.add("an overwritten entry")
        self.watch.observe(node_id, peer.state, effects)
        self.in_flight += effects.send
        if not peer.disk.add(effects):
            self.in_flight += effects.send_after_persist
        for entry in effects.committed:
            assert peer.disk.entries[entry.index - 1] == entry, "applied before it was durable"
            if entry.data:
                self.reached.add("a committed proposal")
            if entry.term != peer.disk.entries[0].term:
                self.reached.add("commits of two leaders")
        for read in effects.reads:
            self.watch.read_confirmed(node_id, read.context, read.read_index)
            self.reached.add("a confirmed read")

    @rule(pick=NODES, ticks=st.integers(1, 4))
    def tick(self, pick: int, ticks: int) -> None:
        for _ in range(ticks):
            self._step(self._peer(pick), Tick())

    @rule(picks=st.lists(PICKS, min_size=1, max_size=8))
    def deliver(self, picks: list[int]) -> None:
        """Deliver messages in any order."""
        for pick in picks:
            if self.in_flight:
                message = self.in_flight.pop(pick % len(self.in_flight))
                self._step(self.peers[message.to - 1], Receive(message))

    @rule(pick=PICKS)
    def duplicate(self, pick: int) -> None:
        if self.in_flight:
            message = self.in_flight[pick % len(self.in_flight)]
            self._step(self.peers[message.to - 1], Receive(message))

    @rule(pick=PICKS)
    def lose(self, pick: int) -> None:
        if self.in_flight:
            self.in_flight.pop(pick % len(self.in_flight))

    @rule(pick=NODES)
    def write(self, pick: int) -> None:
        """Start and complete one write."""
        self._write(self._peer(pick))

    @rule()
    def write_all(self) -> None:
        for peer in self.peers:
            self._write(peer)

    def _write(self, peer: Peer) -> None:
        if peer.state is None:
            return
        peer.disk.begin(peer.state.current_term)
        if peer.disk.in_flight is None:
            return
        batch = peer.disk.complete()
        self.in_flight += batch.messages
        for written in reversed(batch.steps):
            entries = written[1]
            if entries:
                self._step(peer, Persisted(entries[-1].index, entries[-1].term, batch.term))
                break

    @rule()
    def settle(self) -> None:
        """Deliver all messages and complete all writes for several rounds."""
        self._settle(isolated=None)

    def _settle(self, isolated: Peer | None) -> None:
        lost_id = 0 if isolated is None else isolated.config.node_id
        for _ in range(12):
            for message in [self.in_flight.pop(0) for _ in range(len(self.in_flight))]:
                if lost_id not in (message.to, message.sender):
                    self._step(self.peers[message.to - 1], Receive(message))
            self.write_all()

    def _elect(self, first: int, isolated: Peer | None = None) -> Peer | None:
        """Let the other nodes tick in turn until one of them leads. Return it; None after 20 turns."""
        for pick in range(first, first + 20):
            for peer in self.peers:
                if peer is not isolated and peer.state is not None and peer.state.role == Role.LEADER:
                    return peer
            if self._peer(pick) is not isolated:
                self._step(self._peer(pick), Tick())
            self._settle(isolated)
        return None

    @rule(first=NODES, replaces_leader=st.booleans())
    def propose_at_the_leader(self, first: int, replaces_leader: bool) -> None:
        """Single rules rarely elect a leader, and hardly ever one whose log conflicts with another."""
        if leader := self._elect(first):
            self.propose(self.peers.index(leader), count=2)
            if not replaces_leader:
                self.settle()
            elif successor := self._elect(first, isolated=leader):
                self._step(successor, Tick())  # its heartbeat is then in flight to the former leader

    @rule(pick=NODES, survives=st.integers(0, 2))
    def crash(self, pick: int, survives: int) -> None:
        peer = self._peer(pick)
        if peer.state is not None:
            peer.disk.begin(peer.state.current_term)
            peer.disk.crash(Survival(survives))
            peer.state = None

    @rule(pick=NODES)
    def restart_node(self, pick: int) -> None:
        peer = self._peer(pick)
        if peer.state is None:
            self._start(peer)

    @rule(pick=NODES, count=st.integers(1, 3))
    def propose(self, pick: int, count: int) -> None:
        self.contexts += 1
        data = tuple(b"%d.%d" % (self.contexts, part) for part in range(count))
        self._step(self._peer(pick), Propose(data))

    @rule(pick=NODES)
    def read(self, pick: int) -> None:
        peer = self._peer(pick)
        if peer.state is not None:
            self.contexts += 1
            self.watch.read_requested(peer.config.node_id, self.contexts)
            self._step(peer, ReadIndex(self.contexts))

    def _states(self) -> list[RaftState]:
        return [peer.state for peer in getattr(self, "peers", []) if peer.state is not None]

    @invariant()
    def at_most_one_leader_in_a_term(self) -> None:
        terms = [state.current_term for state in self._states() if state.role == Role.LEADER]
        assert len(terms) == len(frozenset(terms))

    @invariant()
    def log_matching(self) -> None:
        states = self._states()
        for one, other in pairwise(states):
            for index in range(min(one.log.last_index, other.log.last_index), 0, -1):
                if one.log.term_at(index) == other.log.term_at(index):
                    assert one.log.entries(1, index) == other.log.entries(1, index)
                    break

    @invariant()
    def committed_prefixes_match(self) -> None:
        states = self._states()
        for state in states:
            common = min(state.commit_index, states[0].commit_index)
            assert state.log.entries(1, common) == states[0].log.entries(1, common)

    @invariant()
    def indexes_are_in_order(self) -> None:
        for state in self._states():
            assert state.applied_index <= state.released_index <= state.commit_index <= state.log.last_index
            assert state.persisted_index <= state.log.last_index


STATES = (
    "a committed proposal",
    "commits of two leaders",
    "an overwritten entry",
    "a confirmed read",
    "a restart with entries",
)


@pytest.mark.parametrize(("seed", "examples"), [(1, 15), costly(2, 60)])
def test_raft_is_safe_under_faults(seed: int, examples: int) -> None:
    search_model(RaftMachine, STATES, seed=seed, examples=examples, steps=60)
