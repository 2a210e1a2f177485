"""Directed scenarios for terms and votes."""

from __future__ import annotations

from ..actions import LabAction
from ..server import VoteReply
from .script import HELD, Script

__all__ = [
    "duplicate_votes",
    "late_vote_requests",
    "late_votes",
    "returning_leader",
    "rival_candidates",
    "split_vote",
    "stale_votes",
    "votes_between_logs",
]


def split_vote(script: Script) -> None:
    """All servers campaign at the same moment, so only another election can succeed."""
    for server in script.servers:
        script.expire_timer(server)
    script.wait(6)


def late_votes(script: Script) -> None:
    """Some votes arrive after their candidate has started the next election. Then one new vote arrives."""
    candidate, *voters = script.servers
    script.request_votes(candidate, voters)
    script.slow([candidate], script.rng.choice((0, 3 * HELD)))
    script.connect([candidate, *voters[: script.rng.choice((1, len(voters)))]])
    script.wait(HELD + 3)
    script.slow([candidate], 0)
    script.request_votes(candidate, voters, 2 * HELD)
    script.connect([candidate, *voters[2:3]])
    script.wait(4 * HELD)


def late_vote_requests(script: Script) -> None:
    """A candidate's requests arrive after another election has begun, in the same term or a later one."""
    first, *others = script.servers
    script.request_votes(first, others, 2 * HELD)
    second = script.rng.choice((first, others[0], others[0]))
    for _ in range(script.rng.randint(1, 2)):
        script.request_votes(second, [each for each in others if each != second], 0)
        script.wait(2)
    script.connect(script.servers)
    script.wait(2 * HELD)


def returning_leader(script: Script) -> None:
    """A replaced leader reaches a server of the next term, which may be a follower or a candidate."""
    old, new, *rest = script.servers
    script.elect(old, [new, *rest])
    script.settle(old, [new, *rest])
    script.elect(new, rest)
    if script.rng.random() < 0.5:
        script.expire_timer(rest[0])
    script.settle(old, [script.rng.choice((new, rest[0]))])


def rival_candidates(script: Script) -> None:
    """A candidate receives a heartbeat from the winner of its term, and then the replies to its requests."""
    winner, loser, *rest = script.servers
    script.request_votes(loser, rest, 2 * HELD)
    script.elect(winner, rest)
    script.settle(winner, [loser, *rest])
    script.wait(2 * HELD)


def votes_between_logs(script: Script) -> None:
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
    for _ in range(2):
        script.request_votes(short, empty, 0)
        script.wait(2)
    for leader in (long, recent):
        script.settle(leader, [short])  # the rejection deposes it
    for candidate in script.rng.sample((long, short, recent), 3) * 2:
        script.request_votes(candidate, [each for each in script.servers if each != candidate], 0)
        script.wait(2)


def duplicate_votes(script: Script) -> None:
    """A candidate that needs two votes receives one vote twice. After a restart, it receives all."""
    candidate, *voters = script.servers
    script.request_votes(candidate, voters, 0)
    script.wait(2)
    for _ in range(2):
        script.act(LabAction.REPLAY, voters[0] * 16 + candidate, script.world.now)
    script.restart(candidate)
    script.replay(candidate, [VoteReply])


def stale_votes(script: Script) -> None:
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
