"""Directed scenarios for InstallSnapshot."""

from __future__ import annotations

from ..server import AppendEntries, InstallSnapshot
from .script import Script

__all__ = ["snapshot_at_candidate", "snapshot_of_earlier_term", "snapshot_within_log"]


def snapshot_within_log(script: Script) -> None:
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
    script.probe(old, new, 0)


def snapshot_of_earlier_term(script: Script) -> None:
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


def snapshot_at_candidate(script: Script) -> None:
    """A candidate's first message from the winner of its term is a snapshot. An older snapshot follows."""
    leader, candidate, *rest = script.servers
    script.request_votes(candidate, rest)
    script.elect(leader, rest)
    for _ in range(2):
        script.write(leader, script.world.settings.snapshot_every + 1)
        script.settle(leader, rest)
    script.probe(leader, candidate, 0)
    script.replay(candidate, [InstallSnapshot])
