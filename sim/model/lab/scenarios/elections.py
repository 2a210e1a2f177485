"""Directed scenarios for terms and votes.

The scenarios check nothing themselves; the lab's rules watch every step. They use these steps of ``Script``:

- ``expire_timer`` causes an election timeout or, on a leader, a round of heartbeats.
- ``request_votes`` makes a server a candidate, and isolates it. Its requests arrive ``held_delays`` late.
- ``campaign`` runs elections until a voter votes for the server, and ``elect`` until it wins. Both then
  isolate all servers.
- ``connect`` connects the given servers, and isolates all others. ``slow`` delays the messages to a server.
- ``replicate_and_apply`` lets a leader replicate and commit its log with the given followers.
- ``replay`` delivers old messages to a server again.

Times are counted in message delays, the time that one message takes. ``LONG_DELAY`` is the default for
``held_delays``, and is longer than an election.
"""

from __future__ import annotations

from ..server import VoteReply
from .script import LONG_DELAY, Script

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
    script.wait(delays=6)


def late_votes(script: Script) -> None:
    """Some votes arrive after their candidate has started the next election. Then one new vote arrives."""
    candidate, *voters = script.servers
    script.request_votes(candidate, voters)
    # The first election's requests are still in flight. Either one voter or all of them will be able to
    # reply. In half of the runs, their votes are delayed until after the next election has started.
    script.slow([candidate], delays=script.rng.choice((0, 3 * LONG_DELAY)))
    replying_count = script.rng.choice((1, len(voters)))
    script.connect([candidate, *voters[:replying_count]])
    # Wait until the delayed requests have arrived and the voters have replied.
    script.wait(delays=LONG_DELAY + 3)
    script.slow([candidate], delays=0)
    # In the next election, only the third voter can reply, if there is one. Its vote and the candidate's own
    # are too few, because a cluster with a third voter has at least four servers.
    script.request_votes(candidate, voters, held_delays=2 * LONG_DELAY)
    third_voter_if_any = voters[2:3]
    script.connect([candidate, *third_voter_if_any])
    # Wait until the delayed votes of the first election and the new vote have arrived. The candidate may
    # count only the new one.
    script.wait(delays=4 * LONG_DELAY)


def late_vote_requests(script: Script) -> None:
    """A candidate's requests arrive after another election has begun, in the same term or a later one."""
    first, *others = script.servers
    script.request_votes(first, voters=others, held_delays=2 * LONG_DELAY)
    # While those requests are in flight, the same server (in one of three runs) or another one campaigns. It
    # does so once or twice, and each campaign raises its term.
    second = script.rng.choice((first, others[0], others[0]))
    voters = [server for server in others if server != second]
    for _ in range(script.rng.randint(1, 2)):
        script.request_votes(second, voters, held_delays=0)
        script.wait(delays=2)
    # Heal the network, so that the replies to the late requests arrive too.
    script.connect(script.servers)
    script.wait(delays=2 * LONG_DELAY)


def returning_leader(script: Script) -> None:
    """A replaced leader reaches a server of the next term, which may be a follower or a candidate."""
    old, new, *rest = script.servers
    script.elect(old, voters=[new, *rest])
    script.replicate_and_apply(old, followers=[new, *rest])
    # ``old`` is isolated during this election, and still believes that it leads.
    script.elect(new, voters=rest)
    # In half of the runs, a follower of the new leader has an election timeout.
    if script.rng.random() < 0.5:
        script.expire_timer(rest[0])
    # The old leader's heartbeats must be rejected, and the rejection must make it step down.
    script.replicate_and_apply(old, followers=[script.rng.choice((new, rest[0]))])


def rival_candidates(script: Script) -> None:
    """A candidate receives a heartbeat from the winner of its term, and then the replies to its requests."""
    winner, loser, *rest = script.servers
    # Both campaign in the same term. The loser's requests are delayed until the winner leads.
    script.request_votes(loser, voters=rest, held_delays=2 * LONG_DELAY)
    script.elect(winner, voters=rest)
    # The winner's heartbeats must turn the loser into a follower. It must remain one when its delayed
    # requests arrive and get their replies, during the wait.
    script.replicate_and_apply(winner, followers=[loser, *rest])
    script.wait(delays=2 * LONG_DELAY)


def votes_between_logs(script: Script) -> None:
    """Three servers with different logs request each other's votes.

    One log is the longest, one is the shortest, and one has the newest term. The two other servers keep empty
    logs, so that each of the three can win a majority in PreVote and become a candidate.
    """
    longest, shortest, newest, *empty = script.servers
    # The first leader replicates one command to ``shortest``, and appends more in isolation.
    script.elect(longest, voters=script.servers[1:])
    script.write(longest)
    script.replicate(longest, followers=[shortest])
    script.write(longest, count=3)
    script.expire_timer(longest)
    # The second leader appends a command with a later term in isolation.
    script.elect(newest, voters=empty)
    script.write(newest)
    script.expire_timer(newest)
    # The two leaders have the terms 1 and 2, and both still believe that they lead. Two campaigns take
    # ``shortest`` from term 1 to term 3, so that it rejects their requests and they step down.
    for _ in range(2):
        script.request_votes(shortest, voters=empty, held_delays=0)
        script.wait(delays=2)
    for leader in (longest, newest):
        script.replicate_and_apply(leader, followers=[shortest])
    # Each of the three servers with entries campaigns twice.
    # A voter must compare the last terms of the logs first, and their lengths only if those are equal.
    candidates = script.rng.sample((longest, shortest, newest), 3)
    for candidate in candidates * 2:
        script.request_votes(candidate, voters=script.others(candidate), held_delays=0)
        script.wait(delays=2)


def duplicate_votes(script: Script) -> None:
    """A candidate receives one vote twice. After a restart, it receives the votes of all servers.

    The cluster has five servers, so the candidate needs two votes besides its own.
    """
    candidate, *voters = script.servers
    # The candidate is isolated once it has sent its requests, so the votes are cast but do not arrive.
    script.request_votes(candidate, voters, held_delays=0)
    script.wait(delays=2)
    # Deliver the first voter's latest message, which is its vote, twice. It must count only once.
    for _ in range(2):
        script.replay_message(sender=voters[0], receiver=candidate, sent_by=script.world.now)
    # A restarted server is a follower, so the votes of its former election must not make it leader.
    script.restart(candidate)
    script.replay(to=candidate, kinds=[VoteReply])


def stale_votes(script: Script) -> None:
    """Votes arrive twice, and again after their candidate has started the next election."""
    first, second, voter, *rest = script.servers
    # ``first`` gets one vote, which is too few, and then a duplicate of it.
    script.campaign(first, voters=[voter])
    script.wait(delays=2)
    script.replay(to=first, kinds=[VoteReply])
    script.elect(second, voters=rest)
    # In a later term, ``first`` gets another server's vote, and then the old vote again.
    script.campaign(first, voters=[rest[0]])
    script.wait(delays=2)
    script.replay(to=first, kinds=[VoteReply])
    # If ``first`` has counted the old vote, it has three of five votes and wrongly leads. Finally, ``second``
    # seeks another term from the two servers that have received no request of that election.
    script.elect(second, voters=[voter, rest[1]])
