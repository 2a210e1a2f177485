"""Directed scenarios for the key-value store: sessions and reads.

The scenarios check nothing themselves; the lab's rules and the linearizability checker watch every step. They
use these steps of ``Script``:

- ``elect`` makes a server leader with the given voters, and then isolates all servers.
- ``replicate_and_apply`` lets a leader replicate and commit its log with the given followers.
- ``elect_and_commit`` elects a leader, and lets it commit one command.
- ``expire_timer`` makes a leader send heartbeats.
- ``call`` lets a client make a call. A client that still waits for a response retries that call instead,
  whatever ``operation`` says. With ``lost``, the response does not reach the client.
- ``replay`` delivers old messages to a server again, and ``repeat_write`` an old request of a client.
- ``stall`` keeps a server from applying entries. ``wait`` counts in the time that one message takes.

With ReadIndex, a leader may answer a get only after a majority has confirmed its leadership by replying to a
later round of heartbeats. Solutions often number these rounds.
"""

from __future__ import annotations

from ..actions import CLIENTS
from ..server import AppendEntries, AppendReply, InstallSnapshot
from .script import ALL, Script

__all__ = [
    "deposed_leader",
    "late_confirmation",
    "many_clients",
    "read_at_new_leader",
    "repeated_writes",
    "replaced_requests",
    "retry_at_new_leader",
    "rounds_of_earlier_term",
]

_MANY_CLIENTS = 20


def retry_at_new_leader(script: Script) -> None:
    """Responses are lost. The clients retry at a server that has restarted or has needed a snapshot.

    A *session* is a server's record of a client's latest write and its result. The new leader needs the
    sessions to serve the retries without executing the writes again.
    """
    leader, behind, *rest = script.servers
    script.elect(leader, voters=rest)
    # Each client completes one write, and loses the response to a second one.
    for client in range(1, CLIENTS + 1):
        script.call(leader, client=client, operation=script.rng.choice(("append", "put")))
        script.replicate_and_apply(leader, followers=rest)
        script.call(leader, client=client, operation="append", lost=True)
    # The leader compacts its log, so ``behind`` can learn the sessions only from a snapshot.
    script.write(leader, count=script.world.settings.snapshot_every + 1)
    script.replicate_and_apply(leader, followers=rest)
    script.replicate_and_apply(leader, followers=[behind, *rest])
    # Duplicates of the leader's requests must not take ``behind`` back to older sessions.
    script.replay(to=behind, kinds=[AppendEntries, InstallSnapshot])
    # In half of the runs, all servers must also rebuild their sessions from their disks.
    if script.rng.random() < 0.5:
        script.restart(*script.servers)
    script.elect(behind, voters=rest)
    script.replicate_and_apply(behind, followers=rest)
    # ``behind`` now leads. It receives copies of a few random writes (each client has made two), and then the
    # clients' retries.
    for _ in range(3):
        script.repeat_write(behind, writes_ago=script.rng.randrange(2 * CLIENTS))
    for client in range(1, CLIENTS + 1):
        # A client that still waits for a response ignores ``operation`` and retries. So this is not a get,
        # but a retry of the append whose response was lost.
        script.call(behind, client=client, operation="get")
    script.replicate_and_apply(behind, followers=rest)


def replaced_requests(script: Script) -> None:
    """A leader's requests are overwritten. It applies other requests at their indexes, perhaps as leader.

    A solution that remembers its pending requests only by their log indexes then responds to them with the
    results of the other requests.
    """
    rng = script.rng
    old, new, *rest = script.servers
    script.elect_and_commit(old, followers=[new, *rest])
    # The old leader receives two requests in isolation.
    script.isolate_all()
    for client in (1, 2):
        script.call(old, client=client, operation=rng.choice(("append", "append", "get")))
    script.expire_timer(old)
    # The new leader commits the writes of a third client at the same indexes.
    script.elect(new, voters=rest)
    for _ in range(2):
        script.call(new, client=3, operation="append")
        script.replicate_and_apply(new, followers=rest)
    # The old leader applies those writes either immediately or only after it leads again.
    # A stall of 2 microseconds ends at once, and one of 150 ms lasts beyond its next election.
    script.stall(old, duration_us=rng.choice((2, 150_000)))
    script.replicate_and_apply(new, followers=[old, *rest])
    script.elect_and_commit(old, followers=rest)
    # A message delay is 2 ms, so the longer stall ends during this wait.
    script.wait(delays=75)
    # Keep all servers running after the scenario, so that the old leader can still give a wrong response.
    script.survivors = script.servers


def repeated_writes(script: Script) -> None:
    """A client's write reaches the leader several times, but must be executed only once.

    The copies arrive before the write is committed, after another client's write to the same key, and after
    the same client's next write.
    """
    leader, *followers = script.servers
    script.elect_and_commit(leader, followers)
    for operation in ("put", "append"):
        # Client 1 loses the response to its write, and client 2 writes to the same key.
        script.call(leader, client=1, operation=operation, lost=True)
        script.call(leader, client=2, operation="append")
        # Client 1 retries before its first attempt is committed.
        script.call(leader, client=1, operation=operation, lost=True)
        # Client 1 calls twice more. It still waits for its write, so the first call is another retry, and
        # this time the response arrives. The second call is then a new write.
        for _ in range(2):
            script.replicate_and_apply(leader, followers)
            script.call(leader, client=1, operation="append")
        script.replicate_and_apply(leader, followers)
        # A late copy of client 1's first write arrives. Two writes have begun since then: that of client 2,
        # and client 1's new one. An append returns the whole value, so client 3 sees whether the server has
        # executed the copy.
        script.repeat_write(leader, writes_ago=2)
        script.call(leader, client=3, operation="append")
        script.replicate_and_apply(leader, followers)


def many_clients(script: Script) -> None:
    """Many clients write once each. Copies of all requests then arrive, so every session is still needed."""
    leader, *followers = script.servers
    script.elect_and_commit(leader, followers)
    # The other scenarios use the IDs up to ``CLIENTS``, and the liveness phase uses one more for its gets.
    first_client = CLIENTS + 2
    for client in range(first_client, first_client + _MANY_CLIENTS):
        script.call(leader, client=client, operation="append")
        script.replicate_and_apply(leader, followers)
        # If the write has not completed, give up. Further writes would all be concurrent with it and perhaps
        # with each other, which would make the history expensive to check.
        if script.world.clients.pending:
            return
    # A server that has forgotten a client's session executes that client's write again.
    for writes_ago in range(_MANY_CLIENTS):
        script.repeat_write(leader, writes_ago)
    script.replicate_and_apply(leader, followers)


def deposed_leader(script: Script) -> None:
    """A replaced leader receives a get after its successor has completed a write.

    The old leader's store lacks that write, so it must not serve the get. The scenario offers it three kinds
    of false confirmation: replies from too few followers, old replies, and rejections.
    """
    old, loyal, new, *rest = script.servers
    script.elect(old, voters=[loyal, new, *rest])
    # These calls leave replies on the links, which are delivered again below.
    for operation in ("append", "get", "get"):
        script.call(old, client=1, operation=operation)
        script.replicate_and_apply(old, followers=[loyal, new, *rest])
    # After a restart, a solution numbers its rounds of heartbeats from the beginning again. The numbers in
    # the old replies may then look like those of new rounds.
    if script.rng.random() < 0.5:
        script.restart(old)
        script.elect(old, voters=[loyal, new, *rest])
        script.replicate_and_apply(old, followers=[loyal, new, *rest])
    # A new leader completes a write. The old leader and ``loyal`` do not learn of it.
    script.elect(new, voters=rest)
    script.call(new, client=2, operation="append")
    script.replicate_and_apply(new, followers=rest)
    # The old leader reaches only ``loyal``, and two of five servers are no majority. The old replies, which
    # are then delivered again, were sent before the get arrived, so they must not count.
    script.call(old, client=3, operation="get")
    script.replicate_and_apply(old, followers=[loyal])
    replayed_kinds = script.rng.choice(([AppendReply], []))  # the empty list selects all kinds
    script.replay(to=old, kinds=replayed_kinds)
    script.replicate_and_apply(old, followers=[loyal])
    # The servers in ``rest`` are in a later term, and reject the old leader's heartbeats. Those replies must
    # not confirm the get either.
    script.replicate_and_apply(old, followers=[loyal, *rest])
    _reelect_with_stale_store(script, old=old, new=new, rest=rest)


def _reelect_with_stale_store(script: Script, *, old: int, new: int, rest: list[int]) -> None:
    """Elect an old leader again while a get from its earlier term is still pending.

    A leader numbers its rounds of heartbeats, and serves a get once a majority has replied to the get's
    round. A solution that keeps its pending gets when it steps down takes a round of its new term as the
    confirmation of the old get. It then responds from a store that lacks the write of the leader ``new``.
    """
    # The log of ``old`` catches up, so that it can win. But the stall keeps it from applying the write.
    script.stall(old, duration_us=200_000)
    script.replicate_and_apply(new, followers=[old, *rest])
    script.elect(old, voters=rest)
    # One new get and three retries of it. Each may start a round, so a solution that counts its rounds from 0
    # in each term reaches the round number of the old get again.
    for _ in range(4):
        script.call(old, client=1, operation="get")
    script.replicate_and_apply(old, followers=rest)


def late_confirmation(script: Script) -> None:
    """The replies that confirm a get arrive after the leader was replaced, and after the next get."""
    old, new, *rest = script.servers
    script.elect(old, voters=[new, *rest])
    script.call(old, client=1, operation="append")
    script.replicate_and_apply(old, followers=[new, *rest])
    # The old leader starts a round of heartbeats for a get.
    script.call(old, client=3, operation="get")
    script.expire_timer(old)
    # The heartbeats in flight still arrive, but the replies are lost. ``replay`` can deliver them later,
    # because the lab records every message that is sent.
    script.isolate_all()
    script.wait(delays=2)
    # The client retries its get at a new leader, which then completes a write.
    script.elect(new, voters=rest)
    script.call(new, client=3, operation="get")
    script.replicate_and_apply(new, followers=rest)
    script.call(new, client=2, operation="append")
    script.replicate_and_apply(new, followers=rest)
    # The old leader receives another get, and then the replies that were meant for the first one. The second
    # get usually comes from the same client, in case the solution tracks its gets by client.
    script.call(old, client=script.rng.choice((3, 3, 3, 1)), operation="get")
    script.replay(to=old, kinds=[AppendReply])


def rounds_of_earlier_term(script: Script) -> None:
    """A replaced leader receives rejections that look as if they confirmed a get.

    The followers reject requests from an earlier term of the same leader. A rejection may echo the round
    number of its request, which is higher than any round of the leader's current term. But it carries the
    follower's own term, which is the leader's current one, so the leader cannot discard it as outdated.
    """
    leader, new, *rest = script.servers
    followers = [new, *rest]
    script.elect_and_commit(leader, followers)
    # Each get starts a round of heartbeats. Any count will do that exceeds the rounds of the next term.
    for _ in range(5):
        script.call(leader, client=1, operation="get")
        script.replicate_and_apply(leader, followers)
    # After a restart, the leader begins a new term, and its count of rounds starts again.
    script.restart(leader)
    script.elect_and_commit(leader, followers)
    # Enough followers for a majority receive the requests of the earlier term again, and reject them. The
    # isolation drops the rejections, but the lab records them, so ``replay`` can deliver them below.
    script.isolate_all()
    followers_for_majority = len(script.servers) // 2
    for follower in followers[:followers_for_majority]:
        script.replay(to=follower, limit=ALL)
    # Only the messages sent so far will be delivered again. ``replay`` excludes the given time, so add 1.
    replaced_at = script.world.now + 1
    # A new leader completes a write.
    script.elect(new, voters=rest)
    script.call(new, client=2, operation="append")
    script.replicate_and_apply(new, followers=rest)
    # The replaced leader receives a get, and then the rejections, which must not confirm it. The timer
    # expires before and after those, because a solution may start rounds and serve gets only then.
    script.call(leader, client=3, operation="get")
    script.expire_timer(leader)
    script.replay(to=leader, limit=ALL, before=replaced_at)
    script.expire_timer(leader)


def read_at_new_leader(script: Script) -> None:
    """A new leader gets a read before it knows that a completed write is committed, or has applied it."""
    old, new, *rest = script.servers
    # A leader may serve gets only after it has committed an entry of its current term. Often, let ``new``
    # reach that point in an earlier term first, in case the solution remembers it in a flag that it never
    # resets.
    if script.rng.random() < 0.6:
        script.elect(new, voters=[old, *rest])
        script.call(new, client=2, operation="get")
        script.replicate_and_apply(new, followers=[old, *rest])
    script.elect(old, voters=[new, *rest])
    script.replicate_and_apply(old, followers=[new, *rest])
    # The old leader completes a write, but is isolated before its followers learn of the commit.
    script.call(old, client=1, operation="append")
    # The write reaches a bare majority, which includes the next leader.
    script.replicate(old, followers=[new, *rest[: len(rest) // 2]])
    script.wait(delays=2)
    script.elect(new, voters=rest)
    # The new leader has the write in its log, but does not know yet that it is committed. It receives a get,
    # possibly while it cannot apply entries.
    if script.rng.random() < 0.5:
        script.stall(new, duration_us=60_000)
    script.call(new, client=2, operation="get")
    script.replicate_and_apply(new, followers=rest)
    # Finally, a get follows a write of the new leader's own term, which it has committed but cannot apply
    # yet. It must not serve the get until it has applied that write.
    script.stall(new, duration_us=100_000)
    script.call(new, client=1, operation="append")
    script.replicate_and_apply(new, followers=rest)
    script.call(new, client=3, operation="get")
    script.replicate_and_apply(new, followers=rest)
