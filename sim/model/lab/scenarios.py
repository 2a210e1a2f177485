"""Directed scenarios: scripts that lead a cluster into the states that random faults rarely reach.

A script watches the servers and decides on its next action, so it works for any style of solution. It checks
nothing itself. If a server does not do what the script expects, the script continues or ends early, and the
run is an ordinary run. Its actions form a ``Schedule`` that replays and shrinks like any other.

Source: Ongaro and Ousterhout 2014, figures 7 and 8; sections 4.1, 6.3 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from itertools import takewhile

from msgspec.structs import replace

from tercet.core.raft import RaftState

from ..random.choices import FixedChoices
from ..random.schedule import Action, ActionKind, Schedule, Settings
from .actions import CLIENTS, LabAction, pack_call, pack_groups, random_call
from .election_rules import MAX_IDLE_TIMEOUTS
from .rules import MAX_SILENCE
from .server import AppendEntries, AppendReply, InstallSnapshot, VoteReply
from .world import MIN_MEMBERS, LabWorld

__all__ = ["Scenario", "ScriptedChoices", "play", "scenario_for"]

_ROUNDS = 40  # heartbeats that a script waits for replication
_MAX_REPLAYS = 6  # per link and call
_ALL = 1000  # more entries or messages than any script causes
_HELD = 10  # message delays for which a script holds back messages; more than an election takes
_DOWN_US = 2_000
_FOREVER_US = 10_000_000  # longer than any script


class ScriptedChoices(FixedChoices):
    """The choices of a scripted run: only the actions that the script takes."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(Schedule(settings, ()))
        self.fault_free_messages = 1 << 60

    def liveness_phase(self, now: int) -> Action:
        return self.taken[-1]


class _Abandoned(Exception):
    """The cluster did not reach the state that the rest of the script needs."""


class _Script:
    """The vocabulary of scenarios.

    Attributes:
        servers: All server IDs, in random order. The members of the first configuration come first.
        survivors: The majority of the liveness phase.
    """

    def __init__(self, world: LabWorld) -> None:
        self.world = world
        self.rng = rng = random.Random(f"{world.settings.seed}/script")
        members = world.rules.configurations[0][1]
        self.servers = rng.sample(members, len(members)) + [each for each in world.ids if each not in members]
        self.survivors = rng.sample(world.ids, rng.randint(len(world.ids) // 2 + 1, len(world.ids)))
        self._latency = world.settings.latency_us
        self._groups = pack_groups([world.ids])

    def state(self, server: int) -> RaftState:
        return self.world.servers[server].state

    def act(self, kind: int, node: int = 0, amount: int = 0, extra: int = 0) -> None:
        world = self.world
        action = Action(kind, world.now + 1 | 1, node, amount, extra)
        world.run_until(action.at)
        world.choices.taken.append(action)
        world.perform(action)

    def wait(self, latencies: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Wait for some message delays. Return True as soon as ``until`` holds."""
        for _ in range(int(2 * latencies)):
            if until():
                return True
            self.world.run_until(self.world.now + self._latency // 2)
        return until()

    def connect(self, *groups: Iterable[int]) -> None:
        """Connect the servers within each group, and isolate all others."""
        packed = pack_groups(groups)
        if packed != self._groups:
            self._groups = packed
            self.act(LabAction.SPLIT, amount=packed)

    def expire_timer(self, server: int) -> None:
        self.act(ActionKind.HURRY, server, 1)

    def restart(self, *servers: int) -> None:
        for server in servers:
            self.act(ActionKind.CRASH, server, _DOWN_US)
        self.world.run_until(self.world.now + _DOWN_US + 2)

    def campaign(self, candidate: int, voters: Sequence[int]) -> None:
        """Collect votes, and isolate the candidate while they are in flight."""
        first = self.state(candidate).current_term

        def have_voted() -> bool:
            term = self.state(candidate).current_term
            votes = [(self.state(each).current_term, self.state(each).voted_for) for each in voters]
            return term > first and (term, candidate) in votes

        for attempt in range(5):
            if attempt == 2:  # voters that still trust a leader may ignore the candidate (thesis 4.2.3)
                self.connect()
                for voter in voters:
                    self.expire_timer(voter)
            self.connect([candidate, *voters])
            self.expire_timer(candidate)
            if self.wait(4, have_voted):
                self.connect()
                return
        raise _Abandoned

    def slow(self, servers: Iterable[int], latencies: float) -> None:
        """Add some message delays to the messages that are sent to these servers from now on."""
        for server in servers:
            self.act(ActionKind.PRIORITY, server, int(latencies * self._latency) // 2 * 2)

    def request_votes(self, candidate: int, voters: Sequence[int], held: int = _HELD) -> None:
        """Make a server a candidate, and isolate it. Its requests arrive ``held`` message delays late.

        Isolation alone is not enough, because a server with PreVote would never become a candidate.
        """
        term = self.state(candidate).current_term

        def is_candidate() -> bool:
            return self.state(candidate).current_term > term and self.state(candidate).voted_for == candidate

        self.slow(voters, held)
        self.connect([candidate, *voters])
        for _ in range(3):
            self.expire_timer(candidate)
            if self.wait(held + 3, is_candidate):
                break
        self.connect()
        self.slow(voters, 0)

    def elect(self, candidate: int, voters: Sequence[int]) -> None:
        """Elect a leader and leave it isolated, so that no server receives its first entries."""
        for _ in range(3):
            self.campaign(candidate, voters)
            if self.wait(2, lambda: candidate in self.world.leaders()):
                return
        raise _Abandoned

    def write(self, leader: int, count: int = 1) -> None:
        self.act(ActionKind.PROPOSE, leader, count)

    def call(self, leader: int, client: int, operation: str, *, lost: bool = False) -> None:
        self.act(LabAction.CALL, leader, pack_call(operation, "x", lost=lost), client)

    def replicate(self, leader: int, followers: Sequence[int], index: int = 0) -> None:
        """Copy the leader's log up to ``index`` (0: all), and isolate it while the replies are in flight."""
        self.connect([leader, *followers])

        def is_done() -> bool:
            log = self.state(leader).log
            goal = min(index or log.last_index, log.last_index)
            return all(self.world.servers[each].seen.holds(goal, log.term_at(goal)) for each in followers)

        for _ in range(_ROUNDS):
            if leader not in self.world.leaders():
                break
            self.expire_timer(leader)
            if self.wait(1) or self.wait(5, is_done):
                break
        self.connect()
        self.wait(1.5)

    def settle(self, leader: int, followers: Sequence[int]) -> None:
        """Replicate the leader's log, and let all of these servers apply it."""
        self.replicate(leader, followers)
        self.connect([leader, *followers])
        for _ in range(2):
            if leader in self.world.leaders():
                self.expire_timer(leader)
            self.wait(3)

    def probe(self, leader: int, follower: int, previous: int, count: int = _ALL) -> None:
        """Deliver ``count`` of the leader's entries after index ``previous``, or its snapshot."""
        self.act(LabAction.PROBE, leader * 16 + follower, previous, count)

    def acknowledge(self, leader: int, followers: Sequence[int], previous: int, count: int) -> None:
        """Let followers acknowledge only ``count`` entries after ``previous``, and isolate the leader."""
        self.connect([leader, *followers])
        for follower in followers:
            self.probe(leader, follower, previous, count)
        self.connect()
        self.wait(2)
        self.expire_timer(leader)  # it may commit only with its heartbeats
        self.wait(2)

    def peers(self, server: int) -> list[int]:
        """Return the other members of a server's configuration."""
        return [each for each in self.world.servers[server].members if each != server]

    def lead(self, leader: int, followers: Sequence[int]) -> None:
        """Elect a leader, and let it commit an entry of its term."""
        self.elect(leader, followers)
        self.write(leader)
        self.settle(leader, followers)

    def compact(self, leader: int, followers: Sequence[int]) -> None:
        """Commit entries until the leader takes a snapshot, so that few entries or none follow it."""
        last = self.state(leader).log.last_index
        self.settle(leader, followers)
        for _ in range(self.world.settings.snapshot_every + 1):
            if self.state(leader).log.base_index >= last:
                return
            self.write(leader)
            self.replicate(leader, followers)

    def replay(
        self, to: int, kinds: Collection[type] = (), limit: int = _MAX_REPLAYS, before: int = _FOREVER_US
    ) -> None:
        """Deliver old messages of the given kinds (default: any) to a server again.

        Args:
            limit: The highest number of messages per link.
            before: Only messages that were sent before this time, in microseconds.
        """
        if LabAction.REPLAY not in self.world.acts:
            return
        for sender in self.servers:
            sent = [each for each in self.world.history.get(sender * 16 + to, []) if each[0] < before]
            # Equal messages, such as heartbeats, count once.
            positions = {
                repr(envelope.message) if isinstance(envelope.message, tuple) else position: position
                for position, (_, envelope) in enumerate(sent)
                if type(envelope.message) in kinds or not kinds
            }
            for position in self.rng.sample(list(positions.values()), min(limit, len(positions))):
                at = sent[position][0]
                later = sum(other == at for other, _ in sent[position + 1 :])
                self.act(LabAction.REPLAY, sender * 16 + to, at, later)


def _split_vote(script: _Script) -> None:
    """All servers campaign at the same moment, so only another election can succeed."""
    for server in script.servers:
        script.expire_timer(server)
    script.wait(6)


def _late_votes(script: _Script) -> None:
    """Some votes arrive after their candidate has started the next election. Then one new vote arrives."""
    candidate, *voters = script.servers
    script.request_votes(candidate, voters)
    script.slow([candidate], script.rng.choice((0, 3 * _HELD)))
    script.connect([candidate, *voters[: script.rng.choice((1, len(voters)))]])
    script.wait(_HELD + 3)
    script.slow([candidate], 0)
    script.request_votes(candidate, voters, 2 * _HELD)
    script.connect([candidate, *voters[2:3]])
    script.wait(4 * _HELD)


def _late_vote_requests(script: _Script) -> None:
    """A candidate's requests arrive after another election has begun, in the same term or a later one."""
    first, *others = script.servers
    script.request_votes(first, others, 2 * _HELD)
    second = script.rng.choice((first, others[0], others[0]))
    for _ in range(script.rng.randint(1, 2)):
        script.request_votes(second, [each for each in others if each != second], 0)
        script.wait(2)
    script.connect(script.servers)
    script.wait(2 * _HELD)


def _returning_leader(script: _Script) -> None:
    """A replaced leader reaches a server of the next term, which may be a follower or a candidate."""
    old, new, *rest = script.servers
    script.elect(old, [new, *rest])
    script.settle(old, [new, *rest])
    script.elect(new, rest)
    if script.rng.random() < 0.5:
        script.expire_timer(rest[0])
    script.settle(old, [script.rng.choice((new, rest[0]))])


def _rival_candidates(script: _Script) -> None:
    """A candidate receives a heartbeat from the winner of its term, and then the replies to its requests."""
    winner, loser, *rest = script.servers
    script.request_votes(loser, rest, 2 * _HELD)
    script.elect(winner, rest)
    script.settle(winner, [loser, *rest])
    script.wait(2 * _HELD)


def _votes_between_logs(script: _Script) -> None:
    """Servers with different logs request each other's votes. Two empty logs let them all pass PreVote."""
    long, short, recent, *empty = script.servers
    script.elect(long, script.servers[1:])
    script.write(long)
    script.replicate(long, [short])
    script.write(long, 3)
    script.expire_timer(long)
    script.elect(recent, empty)
    script.write(recent)
    script.expire_timer(recent)
    script.request_votes(short, empty, 0)
    script.request_votes(short, empty, 0)
    script.wait(2)
    for leader in (long, recent):
        script.settle(leader, [short])  # the rejection deposes it
    for candidate in script.rng.sample((long, short, recent), 3) * 2:
        script.request_votes(candidate, [each for each in script.servers if each != candidate], 0)
        script.wait(2)


def _idle_leader(script: _Script) -> None:
    """A leader sends many heartbeats and has no entries to send. The messages must come to an end."""
    leader, *followers = script.servers
    script.lead(leader, followers)
    for _ in range(20):
        script.expire_timer(leader)
    script.wait(400)


def _duplicate_votes(script: _Script) -> None:
    """A candidate that needs two votes receives one vote twice. After a restart, it receives all."""
    candidate, *voters = script.servers
    script.request_votes(candidate, voters, 0)
    script.wait(2)
    for _ in range(2):
        script.act(LabAction.REPLAY, voters[0] * 16 + candidate, script.world.now)
    script.restart(candidate)
    script.replay(candidate, [VoteReply])


def _figure_8(script: _Script) -> None:
    """An entry of an earlier term reaches a majority, and is then overwritten."""
    s1, s2, s3, s4, s5 = script.servers
    script.elect(s1, [s2, s3, s4, s5])
    script.write(s1, script.rng.choice((1, 1, 4, 12)))
    script.replicate(s1, [s2])
    index = script.state(s1).log.last_index
    script.elect(s5, [s3, s4])
    script.write(s5)
    script.expire_timer(s5)
    script.elect(s1, [s2, s3, s4])
    script.replicate(s1, [s2])
    script.replicate(s1, [s3], script.rng.choice((index, max(1, index // 2))))
    script.elect(s5, [s3, s4, s2])
    script.settle(s5, [s1, s2, s3, s4])


def _earlier_term_on_majority(script: _Script) -> None:
    """As in figure 8, a majority acknowledges an old entry, but not the leader's no-op entry after it."""
    leader, rival, *rest = script.servers
    script.elect(leader, [rival, *rest])
    script.write(leader)
    script.expire_timer(leader)
    index = script.state(leader).log.last_index
    script.elect(rival, rest)
    script.write(rival)
    script.settle(leader, rest)  # the rejections depose it
    script.elect(leader, rest)
    script.write(leader)
    script.acknowledge(leader, rest, 0, index)
    script.settle(rival, rest)
    script.elect(rival, rest)


def _uneven_followers(script: _Script) -> None:
    """A majority stores a leader's first entry, but no two of its logs have the same length."""
    leader, *followers = script.servers
    script.elect(leader, followers)
    script.write(leader, 3)
    script.expire_timer(leader)
    for count, follower in enumerate(followers[:2], 1):
        script.acknowledge(leader, [follower], 0, count)
    for _ in range(MAX_SILENCE):
        script.expire_timer(leader)


def _partial_requests(script: _Script) -> None:
    """A follower with stale entries gets short requests that start anywhere in the leader's log."""
    rng = script.rng
    old, new, *rest = script.servers
    script.lead(old, [new, *rest])
    common = script.state(old).log.last_index
    script.connect()
    script.write(old, rng.randint(2, 5))
    script.expire_timer(old)
    script.elect(new, rest)
    script.write(new, rng.randint(2, 4))
    script.settle(new, rest)
    script.connect()
    script.write(new, 2)
    last = script.state(new).log.last_index
    before_repair = [(common, 0), (max(0, common - 1), 1), (common + 1, 0), (common + 1, 1), (last, 0)]
    rng.shuffle(before_repair)
    for previous, count in (*before_repair, (common, 1), (common, _ALL), (last - 2, 1), (common, 0), (0, 1)):
        script.probe(new, old, max(0, previous), count)


def _divergent_logs(script: _Script) -> None:
    """One log is longer and another has a later term. The majority that remains includes both."""
    long, recent, *rest = script.servers
    script.elect(long, [recent, *rest])
    script.write(long)
    script.settle(long, [recent, *rest])
    script.connect()
    script.write(long, script.rng.randint(2, 6))
    script.expire_timer(long)
    script.elect(recent, rest)
    script.write(recent)
    script.replicate(recent, script.rng.choice((rest, [])))
    script.survivors = [long, recent, rest[0]][: len(script.servers) // 2 + 1]
    if ActionKind.CRASH in script.world.acts:
        script.restart(long, recent)
    script.elect(long, script.rng.choice(([recent], [recent, *rest])))  # this also deposes the leader


def _stale_votes(script: _Script) -> None:
    """Votes arrive twice, and again after their candidate has started the next election."""
    first, second, voter, *rest = script.servers
    script.campaign(first, [voter])
    script.wait(2)
    script.replay(first, [VoteReply])
    script.elect(second, rest)
    script.campaign(first, [rest[0]])
    script.wait(2)
    script.replay(first, [VoteReply])
    script.elect(second, [voter, rest[1]])


def _stale_replies(script: _Script) -> None:
    """A leader's entries are overwritten. It leads again, and the replies from its first term arrive."""
    leader, follower, other, *rest = script.servers
    script.elect(leader, [follower, other, *rest])
    script.write(leader, script.rng.randint(2, 4))
    script.replicate(leader, [follower])
    script.elect(other, rest)
    script.write(other)
    script.settle(other, [leader, *rest])
    script.elect(leader, rest)
    script.write(leader, script.rng.randint(1, 4))
    script.replicate(leader, rest[:1])
    script.replay(leader, [AppendReply])


def _stale_requests(script: _Script) -> None:
    """Followers receive the requests of their leader and of its predecessor again, in any order."""
    for leader in script.servers[:2]:
        followers = [each for each in script.servers if each != leader]
        script.elect(leader, followers)
        for _ in range(3):
            script.write(leader, script.rng.randint(1, 3))
            script.replicate(leader, followers)
        script.replay(followers[-1], [AppendEntries, InstallSnapshot])


def _lost_replies(script: _Script) -> None:
    """Followers store entries, but their replies are lost. The leader then depends on these followers."""
    leader, *followers = script.servers
    script.elect(leader, followers)
    script.settle(leader, followers)
    script.survivors = script.servers[: len(script.servers) // 2 + 1]
    for silent in (followers[:1], followers):
        script.act(ActionKind.PARTITION, sum(1 << each for each in silent), _FOREVER_US, 1)
        for _ in range(script.rng.randint(1, 4)):
            script.write(leader, script.rng.randint(1, 3) + script.world.settings.snapshot_every // 3)
            for _ in range(2):
                script.expire_timer(leader)
                script.wait(3)


def _repeated_rejections(script: _Script) -> None:
    """Duplicates of a rejection make a leader back up too far, to a follower that has stale entries."""
    rng = script.rng
    old, new, *rest = script.servers
    script.elect(old, [new, *rest])
    script.write(old, rng.randint(1, 3) + script.world.settings.snapshot_every)
    script.settle(old, [new, *rest])
    script.connect()
    script.write(old, rng.randint(2, 5))
    script.elect(new, rest)
    script.write(new, rng.randint(1, 2))
    script.replicate(new, rest)
    script.elect(rest[0], [new, *rest[1:]])
    script.connect([rest[0], old])
    script.expire_timer(rest[0])
    script.wait(1.5)
    script.connect()
    for _ in range(rng.randint(2, 12)):
        script.replay(rest[0], [AppendReply])
    script.settle(rest[0], [old])


def _retry_at_new_leader(script: _Script) -> None:
    """Responses are lost. The clients retry at a server that has restarted or has needed a snapshot."""
    leader, behind, *rest = script.servers
    script.elect(leader, rest)
    for client in range(1, CLIENTS + 1):
        script.call(leader, client, script.rng.choice(("append", "put")))
        script.settle(leader, rest)
        script.call(leader, client, "append", lost=True)
    script.write(leader, script.world.settings.snapshot_every + 1)
    script.settle(leader, rest)
    script.settle(leader, [behind, *rest])
    script.replay(behind, [AppendEntries, InstallSnapshot])
    if script.rng.random() < 0.5:
        script.restart(*script.servers)
    script.elect(behind, rest)
    script.settle(behind, rest)
    for _ in range(3):
        script.act(LabAction.REPEAT, behind, script.rng.randrange(2 * CLIENTS))
    for client in range(1, CLIENTS + 1):
        script.call(behind, client, "get")
    script.settle(behind, rest)


def _replaced_requests(script: _Script) -> None:
    """A leader's requests are overwritten. It applies other requests at their indexes, perhaps as leader."""
    rng = script.rng
    old, new, *rest = script.servers
    script.lead(old, [new, *rest])
    script.connect()
    for client in (1, 2):
        script.call(old, client, rng.choice(("append", "append", "get")))
    script.expire_timer(old)
    script.elect(new, rest)
    for _ in range(2):
        script.call(new, 3, "append")
        script.settle(new, rest)
    script.act(ActionKind.STALL, old, rng.choice((2, 150_000)))
    script.settle(new, [old, *rest])
    script.lead(old, rest)
    script.wait(75)
    script.survivors = script.servers  # the clients retry at the same server


def _repeated_writes(script: _Script) -> None:
    """A write is retried before it is committed, after another client's write, and after its successor."""
    leader, *followers = script.servers
    script.lead(leader, followers)
    for operation in ("put", "append"):
        for client, lost in ((1, True), (2, False), (1, True)):
            script.call(leader, client, operation if client == 1 else "append", lost=lost)
        for _ in range(2):  # the retry, and then the next write
            script.settle(leader, followers)
            script.call(leader, 1, "append")
        script.settle(leader, followers)
        script.act(LabAction.REPEAT, leader, 2)
        script.call(leader, 3, "append")
        script.settle(leader, followers)


def _deposed_leader(script: _Script) -> None:
    """A leader gets a read after its successor has completed a write. It reaches only a minority."""
    old, loyal, new, *rest = script.servers
    script.elect(old, [loyal, new, *rest])
    for operation in ("append", "get", "get"):
        script.call(old, 1, operation)
        script.settle(old, [loyal, new, *rest])
    if script.rng.random() < 0.5:  # a counter of heartbeat rounds starts again, so old replies look new
        script.restart(old)
        script.elect(old, [loyal, new, *rest])
        script.settle(old, [loyal, new, *rest])
    script.elect(new, rest)
    script.call(new, 2, "append")
    script.settle(new, rest)
    script.call(old, 3, "get")
    script.settle(old, [loyal])
    script.replay(old, script.rng.choice(([AppendReply], [])))
    script.settle(old, [loyal])
    script.settle(old, [loyal, *rest])  # the rejections must not confirm the read
    script.act(ActionKind.STALL, old, 200_000)  # it leads again before it has applied the write
    script.settle(new, [old, *rest])
    script.elect(old, rest)
    for _ in range(4):  # new rounds must not confirm the get of the earlier term
        script.call(old, 1, "get")
    script.settle(old, rest)


def _late_confirmation(script: _Script) -> None:
    """The replies that confirm a get arrive after the leader was replaced, and after the next get."""
    old, new, *rest = script.servers
    script.elect(old, [new, *rest])
    script.call(old, 1, "append")
    script.settle(old, [new, *rest])
    script.call(old, 3, "get")
    script.expire_timer(old)
    script.connect()  # the requests are in flight, and the replies are lost
    script.wait(2)
    script.elect(new, rest)
    for client, operation in ((3, "get"), (2, "append")):
        script.call(new, client, operation)
        script.settle(new, rest)
    script.call(old, script.rng.choice((3, 3, 3, 1)), "get")
    script.replay(old, [AppendReply])


def _rounds_of_earlier_term(script: _Script) -> None:
    """Followers reject a leader's requests from its earlier term. The rejections have its current term."""
    leader, new, *rest = script.servers
    followers = [new, *rest]
    script.lead(leader, followers)
    for _ in range(5):  # more rounds than in its next term
        script.call(leader, 1, "get")
        script.settle(leader, followers)
    script.restart(leader)
    script.lead(leader, followers)
    script.connect()
    for follower in followers[: len(script.servers) // 2]:
        script.replay(follower, limit=_ALL)
    replaced_at = script.world.now + 1
    script.elect(new, rest)
    script.call(new, 2, "append")
    script.settle(new, rest)
    script.call(leader, 3, "get")
    script.expire_timer(leader)
    script.replay(leader, limit=_ALL, before=replaced_at)
    script.expire_timer(leader)


def _read_at_new_leader(script: _Script) -> None:
    """A new leader gets a read before it knows that a completed write is committed, or has applied it."""
    old, new, *rest = script.servers
    if script.rng.random() < 0.6:  # what it knew in an earlier term must not count
        script.elect(new, [old, *rest])
        script.call(new, 2, "get")
        script.settle(new, [old, *rest])
    script.elect(old, [new, *rest])
    script.settle(old, [new, *rest])
    script.call(old, 1, "append")
    script.replicate(old, [new, *rest[: len(rest) // 2]])
    script.wait(2)
    script.elect(new, rest)
    if script.rng.random() < 0.5:
        script.act(ActionKind.STALL, new, 60_000)
    script.call(new, 2, "get")
    script.settle(new, rest)
    script.act(ActionKind.STALL, new, 100_000)  # the same for an entry of its own term
    for client, operation in ((1, "append"), (3, "get")):
        script.call(new, client, operation)
        script.settle(new, rest)


def _snapshot_within_log(script: _Script) -> None:
    """A snapshot ends within a follower's log, which matches it or not. Older requests follow it."""
    rng, limit = script.rng, script.world.settings.snapshot_every
    old, new, *rest = script.servers
    script.elect(old, [new, *rest])
    script.write(old, limit + 6)
    script.expire_timer(old)
    script.elect(new, rest)
    script.write(new, limit + 1)
    script.expire_timer(new)
    count = script.state(new).log.last_index
    script.write(new, 2)
    if rng.random() < 0.5:
        script.probe(new, old, 0)
    script.acknowledge(new, rest, 0, count)
    for _ in range(2):
        script.probe(new, old, 0)
    script.settle(new, [old, *rest])
    script.replay(old, [AppendEntries, InstallSnapshot])
    script.probe(new, old, 0)
    script.elect(old, rest)
    script.probe(new, rest[0], 0)  # from an earlier term
    script.probe(old, new, 0)  # the first message of a later term


def _snapshot_of_earlier_term(script: _Script) -> None:
    """A snapshot's last entry has an earlier term than the follower's entry at that index."""
    limit = script.world.settings.snapshot_every
    leader, follower, *rest = script.servers
    for server, count in ((leader, limit + script.rng.randint(0, 2)), (follower, limit + 6)):
        script.elect(server, rest)
        script.write(server, count)
        script.expire_timer(server)
    script.settle(leader, rest)  # the rejections depose it
    script.lead(leader, rest)
    script.probe(leader, follower, 0)


def _snapshot_at_candidate(script: _Script) -> None:
    """A candidate's first message from the winner of its term is a snapshot. An older snapshot follows."""
    leader, candidate, *rest = script.servers
    script.request_votes(candidate, rest)
    script.elect(leader, rest)
    for _ in range(2):
        script.write(leader, script.world.settings.snapshot_every + 1)
        script.settle(leader, rest)
    script.probe(leader, candidate, 0)
    script.replay(candidate, [InstallSnapshot])


def _changed_majority(script: _Script) -> None:
    """A change reaches few servers, and the cluster continues on either side of it."""
    rng, world = script.rng, script.world
    leader = script.servers[0]
    script.elect(leader, script.servers[1:])
    for _ in range(rng.randint(2, 5)):
        script.write(leader, rng.randint(1, 3))
        script.settle(leader, script.peers(leader))
        script.connect()
        script.act(LabAction.RECONFIGURE, leader, rng.choice([leader, *world.ids]))
        script.write(leader)
        peers = script.peers(leader)
        script.replicate(leader, rng.sample(peers, rng.randint(0, len(peers))))
        if rng.random() < 0.3:
            script.restart(rng.choice(world.ids))
        if leader not in world.leaders() or rng.random() < 0.6:
            leader = _elect_any(script) or leader


def _overwritten_change(script: _Script) -> None:
    """Entries remove a change from a server's log. That server then campaigns."""
    _miss_entries(script, is_overwritten=True, by_snapshot=False)


def _discarded_change(script: _Script) -> None:
    """A snapshot removes a change from a server's log. That server then campaigns."""
    _miss_entries(script, is_overwritten=True, by_snapshot=True)


def _change_in_snapshot(script: _Script) -> None:
    """A server learns of a change only from a snapshot, and then campaigns."""
    _miss_entries(script, is_overwritten=False, by_snapshot=True)


def _miss_entries(script: _Script, *, is_overwritten: bool, by_snapshot: bool) -> None:
    rng, world = script.rng, script.world
    size = len(world.rules.configurations[0][1])
    old, new, *rest = script.servers[:size]
    script.lead(old, [new, *rest])
    if size == MIN_MEMBERS and not by_snapshot:  # the configuration to return to is then in the log
        rest.append(script.servers[size])
        script.act(LabAction.RECONFIGURE, old, rest[-1])
        script.settle(old, [new, *rest])
    common = script.state(old).log.last_index
    script.connect()
    removable = [rest[0], old if is_overwritten else rest[0]] if rest[1:] else []
    changed = rng.choice([script.servers[-1], *removable])
    if is_overwritten:
        # The change is at the first index that differs, later, or beyond the end of the snapshot.
        late = world.settings.snapshot_every + 4
        for _ in range(rng.choice((0, late, late) if by_snapshot else (0, 0, 2))):
            script.write(old)
        script.act(LabAction.RECONFIGURE, old, changed)
    script.elect(new, rest)
    script.write(new)
    if by_snapshot:
        if not is_overwritten:
            script.settle(new, rest)
            script.act(LabAction.RECONFIGURE, new, changed)
        script.compact(new, [each for each in script.peers(new) if each != old])
        script.connect()
        script.probe(new, old, 0)
        common = script.state(new).log.base_index
    script.expire_timer(new)
    if common < script.state(new).log.last_index:
        script.probe(new, old, common, _ALL if by_snapshot else rng.choice((1, 1, _ALL)))
    _use_configuration(script, old, changed)


def _change_after_snapshot(script: _Script) -> None:
    """A server installs a snapshot, keeps a change that follows it in its log, and then campaigns."""
    leader, follower, *rest = script.servers
    script.lead(leader, script.peers(leader))
    script.connect()
    common = script.state(leader).log.last_index
    script.write(leader, script.world.settings.snapshot_every + 1)
    script.expire_timer(leader)
    count = script.state(leader).log.last_index - common
    script.act(LabAction.RECONFIGURE, leader, rest[-1])
    script.probe(leader, follower, common)
    script.acknowledge(leader, [follower, *rest[:-1]], common, count)
    script.probe(leader, follower, 0)
    _use_configuration(script, follower, rest[-1])


def _restart_after_change(script: _Script) -> None:
    """A server restarts with a change in its log or in its snapshot, and then campaigns."""
    rng = script.rng
    leader, follower, *_ = script.servers
    script.elect(leader, script.peers(leader))
    changed = (
        rng.choice(script.servers[2:]) if len(script.peers(leader)) >= MIN_MEMBERS else script.servers[-1]
    )
    script.act(LabAction.RECONFIGURE, leader, changed)  # too early
    script.write(leader)
    script.settle(leader, script.peers(leader))
    script.act(LabAction.RECONFIGURE, leader, changed)
    rng.choice((script.replicate, script.compact))(leader, script.peers(leader))
    script.replay(leader, [AppendReply])  # also those of a removed server
    server = rng.choice((leader, follower))
    script.restart(server)
    _use_configuration(script, server, changed)


def _unknown_member(script: _Script) -> None:
    """A new member campaigns and leads. One of the other members does not know that it has joined."""
    leader, behind, *_, joined = script.servers
    script.lead(leader, script.peers(leader))
    script.connect()
    script.act(LabAction.RECONFIGURE, leader, joined)
    script.settle(leader, [each for each in script.peers(leader) if each != behind])
    script.restart(*script.servers)  # no server trusts the leader any longer
    script.lead(joined, script.peers(joined))


def _minority_becomes_majority(script: _Script) -> None:
    """A minority confirms a get at a replaced leader. Two removals then make that minority a majority."""
    old, loyal, new, *rest = script.servers
    script.lead(old, [loyal, new, *rest])
    script.elect(new, rest)
    script.call(new, 2, "append")
    script.settle(new, rest)
    script.call(old, 3, "get")
    script.settle(old, [loyal])
    for removed in rest:
        script.act(LabAction.RECONFIGURE, new, removed)
        script.settle(new, [loyal, rest[1]] if removed == rest[0] else [old])


def _leader_removes_itself(script: _Script) -> None:
    """A leader that is not a member lacks one server for a read, for a commit, and then for an election."""
    leader = script.servers[0]
    script.lead(leader, script.peers(leader))
    if len(script.peers(leader)) < MIN_MEMBERS:
        script.act(LabAction.RECONFIGURE, leader, script.servers[-1])
        script.settle(leader, script.peers(leader))
    script.connect()
    script.act(LabAction.RECONFIGURE, leader, leader)
    members = script.peers(leader)
    script.call(leader, 1, "get")
    script.settle(leader, members[: len(members) // 2])
    script.restart(leader)
    _use_configuration(script, leader, leader)


def _use_configuration(script: _Script, server: int, changed: int) -> None:
    """Let a server show by an election, a commit and a change whether it counts ``changed`` as a member."""
    rng, world = script.rng, script.world
    others = [each for each in script.servers if each != server]
    script.connect()
    script.restart(*[each for each in world.leaders() if each != server])  # a leader may ignore candidates
    for _ in range(MAX_IDLE_TIMEOUTS + 1):
        script.expire_timer(server)
        if not world.servers[server].idle_timeouts:
            break
    # The replies of ``changed`` arrive first, so they decide at which moment the server has a majority.
    script.slow([each for each in others if each != changed], 0.05)
    script.elect(server, others)
    script.write(server)
    script.call(server, 2, "get")
    script.connect(script.servers)
    script.expire_timer(server)
    script.wait(3)
    script.settle(server, script.peers(server))
    for other in rng.sample(world.ids, 3):  # the leader ignores all but the first possible change
        script.act(LabAction.RECONFIGURE, server, other)


def _elect_any(script: _Script) -> int:
    """Let random servers campaign in random groups until one wins. Return it, or 0."""
    rng, ids = script.rng, script.world.ids
    for candidate in rng.sample(ids, 3):
        others = [each for each in ids if each != candidate]
        with suppress(_Abandoned):
            script.campaign(candidate, rng.sample(others, rng.randint(len(ids) // 2, len(others))))
            if script.wait(2, lambda: candidate in script.world.leaders()):  # noqa: B023
                return candidate
    return 0


def _random_script(script: _Script) -> None:
    """Random steps of the other scenarios: short terms, partial replication and old messages."""
    rng, world = script.rng, script.world
    for _ in range(rng.randint(3, 6)):
        _elect_any(script)
        for _ in range(rng.randint(1, 4)):
            if not (leaders := world.leaders()):
                break
            leader = leaders[0] if rng.random() < 0.8 else rng.choice(leaders)
            if rng.random() < 0.6:
                script.write(leader, rng.randint(1, 3))
            if LabAction.CALL in world.acts:
                script.act(LabAction.CALL, leader, random_call(rng), rng.randint(1, CLIENTS))
            if LabAction.RECONFIGURE in world.acts and rng.random() < 0.5:
                script.act(LabAction.RECONFIGURE, leader, rng.choice(world.ids))
            others = script.peers(leader)
            followers = rng.sample(others, rng.randint(1, len(others)))
            if rng.random() < 0.7:
                rng.choice((script.replicate, script.settle))(leader, followers)
            if rng.random() < 0.2:
                script.replay(rng.choice((leader, followers[0])))
            if ActionKind.CRASH in world.acts and rng.random() < 0.2:
                script.restart(rng.choice((leader, *followers)))


#: A script, and the number of servers that it needs (0: any).
Scenario = tuple[Callable[[_Script], None], int]


#: The scenarios that each part of the lab introduces.
_SCENARIOS: dict[str, list[Scenario]] = {
    "election": [
        (_split_vote, 0), (_returning_leader, 0), (_rival_candidates, 0), (_late_votes, 0),
        (_late_vote_requests, 0),
    ],
    "log": [
        (_figure_8, 5), (_divergent_logs, 0), (_stale_replies, 5), (_lost_replies, 0), (_partial_requests, 0),
        (_earlier_term_on_majority, 0), (_votes_between_logs, 5), (_idle_leader, 0), (_uneven_followers, 5),
    ],
    "crashes": [(_divergent_logs, 0), (_partial_requests, 0)],
    "network": [
        (_stale_votes, 5), (_duplicate_votes, 5), (_stale_replies, 5), (_stale_requests, 0),
        (_repeated_rejections, 0), (_lost_replies, 0),
    ],
    "kv": [(_retry_at_new_leader, 0), (_deposed_leader, 5), (_replaced_requests, 0), (_repeated_writes, 0)],
    "reads": [
        (_deposed_leader, 5), (_read_at_new_leader, 0), (_late_confirmation, 0), (_rounds_of_earlier_term, 0),
    ],
    "snapshots": [
        (_snapshot_within_log, 0), (_retry_at_new_leader, 0), (_lost_replies, 0), (_repeated_rejections, 0),
        (_snapshot_of_earlier_term, 0), (_snapshot_at_candidate, 0),
    ],
    "membership": [
        (_changed_majority, 0), (_overwritten_change, 0), (_discarded_change, 0), (_change_in_snapshot, 0),
        (_change_after_snapshot, 0), (_restart_after_change, 0), (_leader_removes_itself, 0),
        (_unknown_member, 0), (_minority_becomes_majority, 5),
    ],
}  # fmt: skip


def scenario_for(part: str, seed: int) -> Scenario | None:
    """Return the scenario of a run of the named part, or None if the run has random faults.

    Of every 7 seeds, 3 have random faults, 3 a scenario that the part introduces, and 1 an earlier scenario.
    """
    cycle, position = divmod(seed, 7)
    earlier = [each for name in takewhile(part.__ne__, _SCENARIOS) for each in _SCENARIOS[name]]
    if position % 2:
        own = _SCENARIOS[part] + [(_random_script, 0)] * bool(earlier)  # part 1 has no commands
        return own[(3 * cycle + position // 2) % len(own)]
    return earlier[cycle % len(earlier)] if position == 6 and earlier else None


def play(world: LabWorld, scenario: Scenario) -> None:
    """Run a scenario as the fault phase of a world that has ``ScriptedChoices`` and has just started."""
    script = _Script(world)
    try:
        with suppress(_Abandoned):
            scenario[0](script)
        world.run_until((world.now | 1) + 1)
        mask = sum(1 << server for server in script.survivors)
        world.choices.taken.append(Action(ActionKind.FINALE, world.now, mask))
    finally:  # the fault phase of a replay must end at the same time
        has_ended = bool(world.choices.taken) and world.choices.taken[-1].act == ActionKind.FINALE
        world.settings = replace(world.settings, duration_us=world.now + 2 * (not has_ended))
