"""The steps that directed scenarios consist of, and a scenario that takes them at random."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

from tercet.core.raft import RaftState

from ...random.choices import FixedChoices
from ...random.schedule import Action, ActionKind, Schedule, Settings
from ..actions import CLIENTS, LabAction, pack_call, pack_groups, random_call
from ..world import LabWorld

__all__ = [
    "ALL",
    "FOREVER_US",
    "HELD",
    "Abandoned",
    "Script",
    "ScriptedChoices",
    "elect_any",
    "random_script",
]


_ROUNDS = 40  # heartbeats that a script waits for replication
_MAX_REPLAYS = 6  # per link and call
ALL = 1000  # more entries or messages than any script causes
HELD = 10  # message delays for which a script holds back messages; more than an election takes
_DOWN_US = 2_000
FOREVER_US = 10_000_000  # longer than any script


class ScriptedChoices(FixedChoices):
    """The choices of a scripted run: only the actions that the script takes."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(Schedule(settings, ()))
        self.fault_free_messages = 1 << 60

    def liveness_phase(self, now: int) -> Action:
        return self.taken[-1]


class Abandoned(Exception):
    """The cluster did not reach the state that the rest of the script needs."""


class Script:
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
        raise Abandoned

    def slow(self, servers: Iterable[int], latencies: float) -> None:
        """Add some message delays to the messages that are sent to these servers from now on."""
        for server in servers:
            self.act(ActionKind.PRIORITY, server, int(latencies * self._latency) // 2 * 2)

    def request_votes(self, candidate: int, voters: Sequence[int], held: int = HELD) -> None:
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
        raise Abandoned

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

    def probe(self, leader: int, follower: int, previous: int, count: int = ALL) -> None:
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
        self, to: int, kinds: Collection[type] = (), limit: int = _MAX_REPLAYS, before: int = FOREVER_US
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


def elect_any(script: Script) -> int:
    """Let random servers campaign in random groups until one wins. Return it, or 0."""
    rng, ids = script.rng, script.world.ids
    for candidate in rng.sample(ids, 3):
        others = [each for each in ids if each != candidate]
        with suppress(Abandoned):
            script.campaign(candidate, rng.sample(others, rng.randint(len(ids) // 2, len(others))))
            if script.wait(2, lambda: candidate in script.world.leaders()):  # noqa: B023
                return candidate
    return 0


def random_script(script: Script) -> None:
    """Random steps of the other scenarios: short terms, partial replication and old messages."""
    rng, world = script.rng, script.world
    for _ in range(rng.randint(3, 6)):
        elect_any(script)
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
