"""Directed scenarios for log replication and commitment."""

from __future__ import annotations

from ...random.schedule import ActionKind
from ..rules import MAX_SILENCE
from ..server import AppendEntries, AppendReply, InstallSnapshot
from .script import ALL, FOREVER_US, Script

__all__ = [
    "divergent_logs",
    "earlier_term_on_majority",
    "figure_8",
    "idle_leader",
    "lost_replies",
    "partial_requests",
    "repeated_rejections",
    "stale_replies",
    "stale_requests",
    "uneven_followers",
]


def figure_8(script: Script) -> None:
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


def earlier_term_on_majority(script: Script) -> None:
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


def uneven_followers(script: Script) -> None:
    """A majority stores a leader's first entry, but no two of its logs have the same length."""
    leader, *followers = script.servers
    script.elect(leader, followers)
    script.write(leader, 3)
    script.expire_timer(leader)
    for count, follower in enumerate(followers[:2], 1):
        script.acknowledge(leader, [follower], 0, count)
    for _ in range(MAX_SILENCE):
        script.expire_timer(leader)


def partial_requests(script: Script) -> None:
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
    for previous, count in (*before_repair, (common, 1), (common, ALL), (last - 2, 1), (common, 0), (0, 1)):
        script.probe(new, old, max(0, previous), count)


def divergent_logs(script: Script) -> None:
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
    script.elect(long, script.rng.choice(([recent], [recent, *rest])))


def idle_leader(script: Script) -> None:
    """A leader sends many heartbeats and has no entries to send. The messages must come to an end."""
    leader, *followers = script.servers
    script.lead(leader, followers)
    for _ in range(20):
        script.expire_timer(leader)
    script.wait(400)


def stale_replies(script: Script) -> None:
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


def stale_requests(script: Script) -> None:
    """Followers receive the requests of their leader and of its predecessor again, in any order."""
    for leader in script.servers[:2]:
        followers = [each for each in script.servers if each != leader]
        script.elect(leader, followers)
        for _ in range(3):
            script.write(leader, script.rng.randint(1, 3))
            script.replicate(leader, followers)
        script.replay(followers[-1], [AppendEntries, InstallSnapshot])


def lost_replies(script: Script) -> None:
    """Followers store entries, but their replies are lost. The leader then depends on these followers."""
    leader, *followers = script.servers
    script.elect(leader, followers)
    script.settle(leader, followers)
    script.survivors = script.servers[: len(script.servers) // 2 + 1]
    for silent in (followers[:1], followers):
        script.act(ActionKind.PARTITION, sum(1 << each for each in silent), FOREVER_US, 1)
        for _ in range(script.rng.randint(1, 4)):
            script.write(leader, script.rng.randint(1, 3) + script.world.settings.snapshot_every // 3)
            for _ in range(2):
                script.expire_timer(leader)
                script.wait(3)


def repeated_rejections(script: Script) -> None:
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
    script.restart(new)  # a leader may ignore candidates
    script.elect(rest[0], [new, *rest[1:]])
    script.connect([rest[0], old])
    script.expire_timer(rest[0])
    script.wait(1.5)
    script.connect()
    for _ in range(rng.randint(2, 12)):
        script.replay(rest[0], [AppendReply])
    script.settle(rest[0], [old])
