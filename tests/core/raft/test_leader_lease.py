"""Lease reads are safe while clock drift is within the bound, and unsafe beyond it."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from random import Random

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    Applied,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Event,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    ProposeConfChange,
    RaftState,
    ReadIndex,
    Receive,
    Role,
    Tick,
    TransferLeader,
    VoteReply,
    VoteRequest,
    restart,
    step,
)
from tercet.core.raft.leader_lease import promise_ms, valid
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.sim.model.disk import Disk

from tests.support.core.raft.nodes import Node, change_of, follower, leader, sent
from tests.support.plugins.tiers import nightly

IDS = (1, 2, 3)
_TICK, _DELIVER, _FAULT = range(3)


class DriftingCluster:
    """Three nodes with different tick lengths, under partitions, crashes and leadership transfers."""

    def __init__(self, seed: int, slowest: int) -> None:
        self.rng = Random(f"{seed}/leases")
        self.configs = {
            node_id: Config(node_id=node_id, voters=IDS, seed=seed, read_only_lease=True) for node_id in IDS
        }
        self.states = {node_id: restart(config, HardState()) for node_id, config in self.configs.items()}
        self.disks = {node_id: Disk() for node_id in IDS}
        self.length = {node_id: self.rng.choice((10, slowest)) for node_id in IDS}
        self.cut: set[tuple[int, int]] = set()
        self.now = 0
        self.heap: list[tuple[int, int, int, int, Message | None]] = []
        self.pushed = 0
        self.lease_reads = 0
        for node_id in IDS:
            self._push(self.rng.randrange(self.length[node_id]), _TICK, node_id)
        self._push(50, _FAULT, 0)

    def _push(self, at: int, kind: int, node_id: int, message: Message | None = None) -> None:
        self.pushed += 1
        heappush(self.heap, (at, self.pushed, kind, node_id, message))

    def run(self, until: int) -> Iterator[str]:
        """Run the simulation and yield a message whenever a lease is valid while a newer leader exists."""
        while self.heap[0][0] < until:
            self.now, _, kind, node_id, message = heappop(self.heap)
            if kind == _TICK:
                self._push(self.now + self.length[node_id], _TICK, node_id)
                self._step(node_id, Tick())
            elif kind == _DELIVER:
                assert message is not None
                if (message.sender, message.to) not in self.cut:
                    self._step(node_id, Receive(message))
            else:
                self._push(self.now + self.rng.randrange(20, 150), _FAULT, 0)
                self._nemesis()
            yield from self._stale_reads()

    def _nemesis(self) -> None:
        rng = self.rng.random()
        node_id = self.rng.choice(IDS)
        if rng < 0.5:
            self.cut = {(a, b) for a in IDS for b in IDS if a != b and node_id in (a, b)}
        elif rng < 0.8:
            self.cut = set()
        elif rng < 0.95:
            self._restart(node_id)
        else:
            self._step(node_id, TransferLeader(0))

    def _restart(self, node_id: int) -> None:
        self.states[node_id] = self.disks[node_id].restart(self.configs[node_id])

    def _step(self, node_id: int, event: Event) -> None:
        self.states[node_id], effects = step(self.states[node_id], event)
        self.disks[node_id].persist(effects.hard_state, effects.entries)
        for message in effects.send + effects.send_after_persist:
            self._push(self.now + self.rng.randrange(1, 8), _DELIVER, message.to, message)
        if effects.entries:
            last = effects.entries[-1]
            self._step(node_id, Persisted(last.index, last.term))
        if effects.committed:
            self._step(node_id, Applied(effects.committed[-1].index))

    def _stale_reads(self) -> Iterator[str]:
        leaders = [state for state in self.states.values() if state.role == Role.LEADER]
        for state in leaders:
            if valid(state):
                self.lease_reads += 1
                for other in leaders:
                    if other.current_term > state.current_term:
                        yield (
                            f"at {self.now}, node {state.config.node_id} holds a lease while a newer "
                            "leader exists"
                        )


@pytest.mark.costly
@pytest.mark.parametrize("block", [0, nightly(1)])
def test_lease_is_safe_within_the_drift_bound(block: int) -> None:
    """With promises of 10 ticks and leases of 5, clocks may run 9/5 times as fast as the leader's."""
    lease_reads = 0
    for seed in range(block * 25, block * 25 + 25):
        world = DriftingCluster(seed, slowest=18)
        assert list(world.run(20_000)) == [], f"seed {seed}"
        lease_reads += world.lease_reads
    assert lease_reads > 10_000


def test_lease_is_unsafe_beyond_the_drift_bound() -> None:
    violations = (
        violation for seed in range(60) for violation in DriftingCluster(seed, slowest=60).run(20_000)
    )
    assert next(violations, None) is not None


class MixedCluster(DriftingCluster):
    """Every process has its own tick length and election timeout, and some have no leases."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, slowest=10)
        for node_id in IDS:
            self._restart(node_id)

    def _restart(self, node_id: int) -> None:
        before = self.states[node_id]
        self.length[node_id] = self.rng.choice((5, 10, 20))
        config = replace(
            before.config,
            tick_ms=10 * self.length[node_id],
            election_ticks=self.rng.choice((5, 5, 40)),
            read_only_lease=self.rng.random() < 0.8,
            earlier_promise_ms=max(promise_ms(before.config), before.lease_guard * before.config.tick_ms),
        )
        self.states[node_id] = self.disks[node_id].restart(config)


def stale_reads_with_mixed_settings() -> Iterator[str]:
    lease_reads = 0
    for seed in range(20):
        world = MixedCluster(seed)
        yield from world.run(20_000)
        lease_reads += world.lease_reads
    assert lease_reads > 5_000


@pytest.mark.costly
def test_lease_is_safe_when_settings_differ_and_change_at_restarts() -> None:
    assert list(stale_reads_with_mixed_settings()) == []


@pytest.mark.costly
def test_lease_from_the_own_timeout_is_unsafe_when_settings_differ() -> None:
    with MUTATIONS["lease-from-own-timeout"].apply():
        assert next(stale_reads_with_mixed_settings(), None) is not None


def confirmed() -> RaftState:
    """Return a leader whose lease has just started."""
    node = leader(voters=(1, 2), check_quorum=True, read_only_lease=True)
    node.persist()
    node.receive(node.ack(2, 1))
    (beat,) = [each for each in node.tick(1) if isinstance(each, HeartbeatRequest)]
    node.receive(HeartbeatReply(sender=2, to=1, term=1, context=beat.context, promise_ms=1000))
    return node.state


def test_lease_expires_after_half_of_the_promise() -> None:
    state = confirmed()
    for _ in range(5):
        assert step(state, ReadIndex(1)).effects.reads
        state = step(state, Tick()).state
    assert not step(state, ReadIndex(1)).effects.reads


def test_transfer_revokes_the_lease() -> None:
    state = step(confirmed(), TransferLeader(2)).state
    assert not valid(state)


def beat(node: Node) -> int:
    """Tick once and return the round number of the heartbeats."""
    (context,) = {each.context for each in node.tick(1) if isinstance(each, HeartbeatRequest)}
    return context


def acknowledge(node: Node, member: int, context: int, promised_ms: int = 1000) -> bool:
    """Deliver a member's response to a round and return whether the lease is valid."""
    node.receive(
        HeartbeatReply(
            sender=member, to=1, term=node.state.current_term, context=context, promise_ms=promised_ms
        )
    )
    return valid(node.state)


def leasing(*voters: int, tick_ms: int = 100) -> Node:
    """Return leader 1 with its first entry applied and no heartbeat acknowledged yet."""
    node = leader(voters=voters, check_quorum=True, read_only_lease=True, tick_ms=tick_ms)
    node.persist()
    for member in voters[1 : len(voters) // 2 + 1]:
        node.receive(node.ack(member, 1))
    node.apply()
    return node


def remaining_ticks(node: Node) -> int:
    """Tick until the lease has expired, and return the number of ticks."""
    ticks = 0
    while valid(node.state):
        node.tick(1)
        ticks += 1
    return ticks


@pytest.mark.parametrize(
    ("tick_ms", "promised_ms", "lasts"),
    [(100, 1000, 5), (100, 600, 3), (250, 1000, 2), (1000, 1000, 0), (100, 0, 0), (100, 50_000, 5)],
)
def test_lease_lasts_half_of_the_promise_and_of_the_own_timeout(
    tick_ms: int, promised_ms: int, lasts: int
) -> None:
    node = leasing(1, 2, tick_ms=tick_ms)
    acknowledge(node, 2, beat(node), promised_ms)
    assert remaining_ticks(node) == lasts


def test_lease_lasts_as_long_as_the_promises_of_a_quorum() -> None:
    node = leasing(1, 2, 3, 4, 5)
    context = beat(node)
    for member, promised_ms in {2: 0, 3: 1000, 4: 400, 5: 600}.items():
        acknowledge(node, member, context, promised_ms)
    assert remaining_ticks(node) == 3


@pytest.mark.parametrize(("lease", "promised_ms"), [(True, 350), (False, 0)])
def test_follower_states_its_promise_in_milliseconds(lease: bool, promised_ms: int) -> None:
    config = Config(node_id=1, voters=IDS, election_ticks=7, tick_ms=50, read_only_lease=lease)
    node = Node(restart(config, HardState(1)))
    (reply,) = sent(node.receive(node.heartbeat(1)), HeartbeatReply)
    assert reply.promise_ms == promised_ms


@pytest.mark.parametrize("lease", [True, False])
@pytest.mark.parametrize(("tick_ms", "ticks"), [(100, 51), (400, 14)])
def test_restarted_node_keeps_a_longer_promise(lease: bool, tick_ms: int, ticks: int) -> None:
    """It neither votes nor campaigns, and a heartbeat does not shorten the promise."""
    config = Config(
        node_id=1,
        voters=IDS,
        election_ticks=5,
        tick_ms=tick_ms,
        read_only_lease=lease,
        earlier_promise_ms=5000,
    )
    node = Node(restart(config, HardState(1)))
    node.receive(node.heartbeat(1))
    assert not node.tick(ticks - 1)
    (reply,) = sent(node.receive(node.vote_request(2, 0, 0)), VoteReply)
    assert reply.rejection == "vote/leader-alive"
    assert {type(message) for message in node.tick(1)} == {VoteRequest}


def test_lease_needs_a_quorum() -> None:
    node = leasing(1, 2, 3, 4, 5)
    context = beat(node)
    assert [acknowledge(node, member, context) for member in (2, 2, 4)] == [False, False, True]


def test_lease_starts_when_the_newest_acknowledged_round_was_sent() -> None:
    node = leasing(1, 2, 3)
    rounds = [beat(node) for _ in range(3)]
    assert acknowledge(node, 2, rounds[1])
    left = 4  # one tick has passed since that round was sent
    node.tick(left - 1)
    assert valid(node.state)
    node.tick(1)
    assert not valid(node.state)
    assert not acknowledge(node, 3, rounds[0])
    node.tick(1)
    assert not acknowledge(node, 3, rounds[2])  # sent too long ago
    assert acknowledge(node, 3, beat(node))


def test_voter_change_resets_the_lease_and_in_flight_rounds() -> None:
    """Acknowledgments from the old configuration no longer count."""
    node = leasing(1, 2, 3, 4)
    earlier = beat(node)
    assert [acknowledge(node, member, earlier) for member in (2, 3)] == [False, True]
    in_flight = beat(node)
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 4),))))
    node.persist()
    for member in (2, 3):
        node.receive(node.ack(member, 2))
    node.apply()
    assert node.state.configuration.voters == (1, 2, 3)
    assert not valid(node.state)
    assert [acknowledge(node, member, in_flight) for member in (2, 3)] == [False, False]
    assert acknowledge(node, 2, beat(node))


@pytest.mark.parametrize(
    "settings",
    [
        {"check_quorum": False, "read_only_lease": True},
        {"tick_ms": 0},
        {"earlier_promise_ms": -1},
        {"max_inflight_bytes": -1},
        {"max_uncommitted_bytes": -1},
    ],
)
def test_invalid_lease_and_flow_settings_are_rejected(settings: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="need"):
        Config(node_id=1, voters=(1,), **settings)  # type: ignore[arg-type]


@pytest.mark.parametrize(("promised_ms", "ticks"), [(1000, 11), (1001, 12)])
def test_earlier_promise_is_rounded_up_to_whole_ticks(promised_ms: int, ticks: int) -> None:
    node = follower(election_ticks=2, tick_ms=100, earlier_promise_ms=promised_ms)
    assert not node.tick(ticks - 1)
    assert node.tick(1)


def test_change_before_the_first_tick_gives_no_lease() -> None:
    node = leader(read_only_lease=True, check_quorum=True)
    node.receive(node.ack(2, 1), node.ack(3, 1))
    node.do(ProposeConfChange(change_of(ChangeKind.ADD_LEARNER, 4)))
    node.persist()
    node.receive(node.ack(2, 2))
    assert node.apply().configuration is not None
    assert node.do(ReadIndex(7)).reads == ()


def test_deposed_leader_has_no_lease() -> None:
    node = leasing(1, 2, 3)
    assert acknowledge(node, 2, beat(node))
    node.receive(node.heartbeat(9))
    assert not valid(node.state)
