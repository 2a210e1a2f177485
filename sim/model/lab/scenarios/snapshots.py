"""Directed scenarios for InstallSnapshot."""

from __future__ import annotations

from ..server import AppendEntries, InstallSnapshot
from .script import Script

__all__ = ["snapshot_at_candidate", "snapshot_of_earlier_term", "snapshot_within_log"]


def snapshot_within_log(script: Script) -> None:
    """A snapshot ends within a follower's log, which matches it or not. Older requests follow it."""
    rng = script.rng
    log_limit = script.world.settings.snapshot_every
    old, new, *rest = script.servers
    # The old leader appends a long log in isolation.
    script.elect(old, [new, *rest])
    script.write(old, count=log_limit + 6)
    script.expire_timer(old)
    # The new leader appends enough entries for a snapshot, and two more.
    script.elect(new, rest)
    script.write(new, count=log_limit + 1)
    script.expire_timer(new)
    committed_count = script.state(new).log.last_index
    script.write(new, count=2)
    # In half of the runs, its entries replace those of the old leader first.
    if rng.random() < 0.5:
        script.probe(new, old, after_index=0)
    # It commits all but the last two entries and compacts its log. The old leader gets the snapshot twice.
    script.acknowledge(new, rest, after_index=0, count=committed_count)
    for _ in range(2):
        script.probe(new, old, after_index=0)
    script.settle(new, [old, *rest])
    # After the old leader has caught up, it receives outdated entries and snapshots.
    script.replay(old, kinds=[AppendEntries, InstallSnapshot])
    script.probe(new, old, after_index=0)
    script.elect(old, rest)
    script.probe(new, rest[0], after_index=0)  # from an earlier term
    script.probe(old, new, after_index=0)


def snapshot_of_earlier_term(script: Script) -> None:
    """A snapshot's last entry has an earlier term than the follower's entry at that index."""
    log_limit = script.world.settings.snapshot_every
    leader, follower, *rest = script.servers
    # Both lead in turn and append in isolation, so the follower's entries have the later term.
    for server, count in ((leader, log_limit + script.rng.randint(0, 2)), (follower, log_limit + 6)):
        script.elect(server, rest)
        script.write(server, count)
        script.expire_timer(server)
    script.settle(leader, rest)  # the rejections depose it
    # The first leader is elected again, commits its old entries, and sends a snapshot of them.
    script.lead(leader, rest)
    script.probe(leader, follower, after_index=0)


def snapshot_at_candidate(script: Script) -> None:
    """A candidate's first message from the winner of its term is a snapshot. An older snapshot follows."""
    leader, candidate, *rest = script.servers
    script.request_votes(candidate, rest)
    script.elect(leader, rest)
    # The leader takes two snapshots while the candidate is isolated.
    for _ in range(2):
        script.write(leader, count=script.world.settings.snapshot_every + 1)
        script.settle(leader, rest)
    script.probe(leader, candidate, after_index=0)
    script.replay(candidate, kinds=[InstallSnapshot])
