"""Directed scenarios for InstallSnapshot.

The scenarios check nothing themselves; the lab's rules watch every step. They use these steps of ``Script``:

- ``elect`` makes a server leader with the given voters, and then isolates all servers.
- ``write`` gives a leader commands, and ``expire_timer`` makes it send heartbeats.
- ``settle`` lets a leader replicate and commit its log with the given followers. ``lead`` is ``elect``,
  ``write`` and ``settle``.
- ``probe`` delivers a request that the lab builds from a leader's state, even across a partition. With
  ``after_index=0``, that is the leader's snapshot if it has one, and otherwise its whole log.
- ``replay`` delivers old messages to a server again.

A server must take a snapshot once its log holds more than ``snapshot_every`` applied entries.
"""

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
    # It is longer than the snapshot that the new leader will take, so the snapshot ends within it.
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
    # The first copy ends within its log, and the second one is a duplicate.
    for _ in range(2):
        script.probe(new, old, after_index=0)
    script.settle(new, [old, *rest])
    # After the old leader has caught up, it receives outdated entries and snapshots.
    script.replay(old, kinds=[AppendEntries, InstallSnapshot])
    # A snapshot that it has already passed must not shorten its log.
    script.probe(new, old, after_index=0)
    # The old leader wins another term. ``new`` is isolated, and still believes that it leads.
    script.elect(old, rest)
    # A follower must reject the snapshot of ``new``, which now comes from an earlier term.
    script.probe(new, rest[0], after_index=0)
    # ``new`` must step down when it receives a request from the later term.
    script.probe(old, new, after_index=0)


def snapshot_of_earlier_term(script: Script) -> None:
    """A snapshot's last entry has an earlier term than the follower's entry at that index."""
    log_limit = script.world.settings.snapshot_every
    leader, follower, *rest = script.servers
    # Both lead in turn and append in isolation, so the follower's entries have the later term.
    # The leader's log is about long enough for a snapshot, and the follower's extends beyond it.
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
    # Both servers campaign in the same term, but the candidate's requests are delayed, so it loses.
    script.request_votes(candidate, rest)
    script.elect(leader, rest)
    # The leader takes two snapshots while the candidate is isolated.
    for _ in range(2):
        script.write(leader, count=script.world.settings.snapshot_every + 1)
        script.settle(leader, rest)
    # The candidate receives the latest snapshot, and then those that the leader has sent it earlier.
    script.probe(leader, candidate, after_index=0)
    script.replay(candidate, kinds=[InstallSnapshot])
