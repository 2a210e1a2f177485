"""Directed scenarios for log replication and commitment.

The scenarios check nothing themselves; the lab's rules watch every step. They use these steps of ``Script``:

- ``elect`` makes a server leader with the given voters, and then isolates all servers.
- ``write`` gives a leader commands. ``expire_timer`` makes it send heartbeats, and often follows ``write``,
  because a solution may act on new commands only then.
- ``replicate`` copies a leader's log to the given followers, and then isolates all servers.
  ``replicate_and_apply`` also lets them learn what is committed.
- ``elect_and_commit`` elects a leader, and lets it commit one command with the given followers.
- ``deliver_entries`` delivers a request that the lab builds from a leader's log, even across a partition.
  ``replicate_exactly`` does that for several followers, and lets the leader receive their replies.
- ``replay`` delivers old messages to a server again.
- ``wait`` counts in message delays, the time that one message takes.

``script.survivors`` is the majority that keeps running after the scenario, and must then make progress. The
figures are those of the Raft paper (Ongaro and Ousterhout 2014).
"""

from __future__ import annotations

from typing import NamedTuple

from ...random.schedule import ActionKind
from ..actions import node_mask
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


_OUTGOING_ONLY = 1  # the ``extra`` of a PARTITION action that loses only the messages from its side


class _Request(NamedTuple):
    """An AppendEntries request that the lab builds from a leader's log."""

    after_index: int  # its ``prev_log_index``
    entries: int  # the most entries that it carries


def figure_8(script: Script) -> None:
    """An entry of an earlier term reaches a majority, and is then overwritten.

    This is figure 8 of the Raft paper, with its steps (a) to (d). It catches a leader that commits an entry
    of an earlier term because a majority stores it.
    """
    s1, s2, s3, s4, s5 = script.servers
    # (a) S1 leads, and replicates its entries only to S2. The figure has one entry. Some runs have more, so
    # that a solution that sends them in batches can be stopped before the entries of its next term.
    script.elect(s1, voters=[s2, s3, s4, s5])
    script.write(s1, count=script.rng.choice((1, 1, 4, 12)))
    script.replicate(s1, followers=[s2])
    last_old_index = script.state(s1).log.last_index
    # (b) S5 leads, and appends a different entry in isolation.
    script.elect(s5, voters=[s3, s4])
    script.write(s5)
    script.expire_timer(s5)
    # (c) S1 leads again. S2 acknowledges the old entries in this term too, and S3 receives all or half of
    # them. Three of five servers then store those, and S1 knows it.
    script.elect(s1, voters=[s2, s3, s4])
    script.replicate(s1, followers=[s2])
    half_index = max(1, last_old_index // 2)
    script.replicate(s1, followers=[s3], up_to_index=script.rng.choice((last_old_index, half_index)))
    # (d) S5 leads again and overwrites them, so S1 must not have committed them.
    script.elect(s5, voters=[s3, s4, s2])
    script.replicate_and_apply(s5, followers=[s1, s2, s3, s4])


def earlier_term_on_majority(script: Script) -> None:
    """As in figure 8, a majority acknowledges an old entry, but no entry of the leader's current term."""
    leader, rival, *rest = script.servers
    # The leader and its rival lead in turn, and each appends an entry in isolation.
    script.elect(leader, voters=[rival, *rest])
    script.write(leader)
    script.expire_timer(leader)
    last_old_index = script.state(leader).log.last_index
    script.elect(rival, voters=rest)
    script.write(rival)
    # ``leader`` still believes that it leads. The followers reject its requests, so it steps down.
    script.replicate_and_apply(leader, followers=rest)
    # The leader is elected again, and appends an entry of its new term. The followers acknowledge only the
    # entries of its first term, so it must not commit those yet.
    script.elect(leader, voters=rest)
    script.write(leader)
    script.replicate_exactly(leader, followers=rest, after_index=0, count=last_old_index)
    # The rival's last entry has a later term than those entries, so the rival can still win and overwrite
    # them. But it still believes that it leads, so first let the followers reject its requests, which makes
    # it step down.
    script.replicate_and_apply(rival, followers=rest)
    script.elect(rival, voters=rest)


def uneven_followers(script: Script) -> None:
    """A majority stores a leader's first entry, but the logs in that majority all have different lengths.

    The leader must count every follower whose ``match_index`` is at least the entry's index, and not only
    those whose ``match_index`` equals it.
    """
    leader, *followers = script.servers
    script.elect(leader, voters=followers)
    script.write(leader, count=3)
    script.expire_timer(leader)
    # One follower acknowledges one entry, and another two.
    for count, follower in enumerate(followers[:2], 1):
        script.replicate_exactly(leader, followers=[follower], after_index=0, count=count)
    # With the leader itself, three of five servers store the first entry. The lab's rules require that the
    # leader commits it within ``MAX_SILENCE`` heartbeats.
    for _ in range(MAX_SILENCE):
        script.expire_timer(leader)


def partial_requests(script: Script) -> None:
    """A follower with stale entries gets short requests that start anywhere in the leader's log."""
    rng = script.rng
    old, new, *rest = script.servers
    script.elect_and_commit(old, followers=[new, *rest])
    last_common = script.state(old).log.last_index
    # The old leader appends entries in isolation, and the new leader commits others at their indexes.
    script.isolate_all()
    script.write(old, count=rng.randint(2, 5))
    script.expire_timer(old)
    script.elect(new, voters=rest)
    script.write(new, count=rng.randint(2, 4))
    script.replicate_and_apply(new, followers=rest)
    script.isolate_all()
    # These entries stay uncommitted, so the leader's log extends beyond its commit index.
    script.write(new, count=2)
    last_index = script.state(new).log.last_index

    # The old leader's entries after ``last_common`` are stale. As a follower, it now gets three groups of
    # requests: those after which it keeps the stale entries, those that repair its log, and late ones.
    before_repair = _requests_without_conflict(last_common, last_index)
    rng.shuffle(before_repair)
    repair = [
        _Request(after_index=last_common, entries=1),  # a conflicting entry, which removes all stale ones
        _Request(after_index=last_common, entries=ALL),  # the rest of the leader's log
    ]
    # These look like delayed requests. The follower has their entries, and must not shorten its log.
    after_repair = [
        _Request(after_index=last_index - 2, entries=1),  # the last entry but one
        _Request(after_index=last_common, entries=0),  # a heartbeat for the middle of the log
        _Request(after_index=0, entries=1),  # the very first entry
    ]
    for request in before_repair + repair + after_repair:
        # One request of ``before_repair`` starts at ``last_common - 1``, which is -1 if no entry is common.
        after_index = max(0, request.after_index)
        script.deliver_entries(leader=new, follower=old, after_index=after_index, count=request.entries)


def _requests_without_conflict(last_common: int, last_index: int) -> list[_Request]:
    """Return requests after which a follower still has its stale entries.

    Each request carries the leader's commit index, which lies beyond ``last_common``. The follower's entries
    there differ from the leader's, so it must not advance its own commit index over them.

    Args:
        last_common: The last index at which the follower's log matches the leader's.
        last_index: The end of the leader's log.
    """
    first_stale = last_common + 1
    return [
        _Request(after_index=last_common, entries=0),  # a heartbeat that matches before the stale entries
        _Request(after_index=last_common - 1, entries=1),  # the last common entry, which it already has
        _Request(after_index=first_stale, entries=0),  # a heartbeat that fails the consistency check
        _Request(after_index=first_stale, entries=1),  # an entry that fails the consistency check
        _Request(after_index=last_index, entries=0),  # a heartbeat for the end of the leader's log
    ]


def divergent_logs(script: Script) -> None:
    """One log is longer and another has a later term. The majority that remains includes both."""
    longer, newer, *rest = script.servers
    script.elect(longer, voters=[newer, *rest])
    script.write(longer)
    script.replicate_and_apply(longer, followers=[newer, *rest])
    # The first leader appends several entries in isolation.
    script.isolate_all()
    script.write(longer, count=script.rng.randint(2, 6))
    script.expire_timer(longer)
    # The second leader appends one entry, which it may or may not replicate.
    script.elect(newer, voters=rest)
    script.write(newer)
    script.replicate(newer, followers=script.rng.choice((rest, [])))
    # Only a bare majority keeps running after the scenario: these two, and a third server in a cluster of
    # four or five. The cluster can then commit only if one of the two logs replaces the other's entries.
    majority_size = len(script.servers) // 2 + 1
    script.survivors = [longer, newer, rest[0]][:majority_size]
    # If this part of the lab has crashes, both logs must also survive a restart.
    if ActionKind.CRASH in script.world.acts:
        script.restart(longer, newer)
    # The longer log is less up-to-date, so ``newer`` must not vote for it.
    script.elect(longer, voters=script.rng.choice(([newer], [newer, *rest])))


def idle_leader(script: Script) -> None:
    """A leader sends many heartbeats and has no entries to send. The messages must come to an end.

    A leader that sends another request for every reply starts an endless exchange with each heartbeat.
    """
    leader, *followers = script.servers
    script.elect_and_commit(leader, followers)
    # The lab reports a storm after 15,000 messages in a row that change nothing. An endless exchange delivers
    # one message per delay, so 20 heartbeats to two followers exceed that within 400 delays.
    for _ in range(20):
        script.expire_timer(leader)
    script.wait(delays=400)


def stale_replies(script: Script) -> None:
    """A leader's entries are overwritten. It leads again, and the replies from its first term arrive."""
    leader, follower, other, *rest = script.servers
    # One of four followers acknowledges the leader's entries, so they are not committed.
    script.elect(leader, voters=[follower, other, *rest])
    script.write(leader, count=script.rng.randint(2, 4))
    script.replicate(leader, followers=[follower])
    # Another leader overwrites them.
    script.elect(other, voters=rest)
    script.write(other)
    script.replicate_and_apply(other, followers=[leader, *rest])
    # The first leader leads again, and one follower acknowledges its new entries. Then the replies from its
    # first term arrive again. If it counted those, it would see three of five replicas, and wrongly commit.
    script.elect(leader, voters=rest)
    script.write(leader, count=script.rng.randint(1, 4))
    script.replicate(leader, followers=rest[:1])
    script.replay(to=leader, kinds=[AppendReply])


def stale_requests(script: Script) -> None:
    """Followers receive the requests of their leader and of its predecessor again, in any order."""
    # Two servers lead in turn. In the second round, the old messages include those of the first leader.
    for leader in script.servers[:2]:
        followers = script.others(leader)
        script.elect(leader, voters=followers)
        # Replicate in three batches, so that there are old requests with different entries.
        for _ in range(3):
            script.write(leader, count=script.rng.randint(1, 3))
            script.replicate(leader, followers)
        script.replay(to=followers[-1], kinds=[AppendEntries, InstallSnapshot])


def lost_replies(script: Script) -> None:
    """Followers store entries, but their replies are lost. The leader then depends on these followers."""
    rng = script.rng
    leader, *followers = script.servers
    script.elect(leader, voters=followers)
    script.replicate_and_apply(leader, followers)
    majority_size = len(script.servers) // 2 + 1
    # After the scenario, only a bare majority runs. It includes the first follower, whose replies are lost in
    # both rounds below. So the cluster can commit only if replication to that follower recovers.
    script.survivors = script.servers[:majority_size]
    # ``snapshot_every`` is the limit on applied entries in a log (0: none). With a third of it added to each
    # batch below, a few batches can make the leader take a snapshot.
    extra_commands = script.world.settings.snapshot_every // 3
    # First the replies of one follower are lost, and then those of all.
    for silent in (followers[:1], followers):
        # These followers still receive requests, but all their own messages are lost.
        script.act(ActionKind.PARTITION, node=node_mask(silent), amount=FOREVER_US, extra=_OUTGOING_ONLY)
        for _ in range(rng.randint(1, 4)):
            script.write(leader, count=rng.randint(1, 3) + extra_commands)
            # The leader sends the new entries, and has a chance to repeat them when no reply comes.
            for _ in range(2):
                script.expire_timer(leader)
                script.wait(delays=3)


def repeated_rejections(script: Script) -> None:
    """A leader receives one rejection many times, from a follower that has stale entries.

    A solution that lowers ``next_index`` for each copy moves it back too far, perhaps below 1 or into its
    snapshot. It must still repair the follower's log.
    """
    rng = script.rng
    old, new, *rest = script.servers
    script.elect(old, voters=[new, *rest])
    # The common prefix is long enough for a snapshot, so the leader may back up into discarded entries.
    script.write(old, count=rng.randint(1, 3) + script.world.settings.snapshot_every)
    script.replicate_and_apply(old, followers=[new, *rest])
    # The old leader appends entries in isolation, and the new leader replicates others at their indexes.
    script.isolate_all()
    script.write(old, count=rng.randint(2, 5))
    script.elect(new, voters=rest)
    script.write(new, count=rng.randint(1, 2))
    script.replicate(new, followers=rest)
    # A third server takes over. The restart ends the leadership of ``new``, which might ignore candidates.
    third, *others = rest
    script.restart(new)
    script.elect(third, voters=[new, *others])
    # The third leader's first request fails the consistency check at the old leader.
    script.connect([third, old])
    script.expire_timer(third)
    # The request arrives, and the rejection is in flight when the servers are isolated.
    script.wait(delays=1.5)
    script.isolate_all()
    # The third leader receives that rejection many times before it can repair the log.
    for _ in range(rng.randint(2, 12)):
        script.replay(to=third, kinds=[AppendReply])
    script.replicate_and_apply(third, followers=[old])
