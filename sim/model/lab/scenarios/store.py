"""Directed scenarios for the key-value store: sessions and reads."""

from __future__ import annotations

from ...random.schedule import ActionKind
from ..actions import CLIENTS, LabAction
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


def replaced_requests(script: Script) -> None:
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
    script.survivors = script.servers


def repeated_writes(script: Script) -> None:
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


def many_clients(script: Script) -> None:
    """Many clients write once each. Copies of all requests then arrive, so every session is still needed."""
    leader, *followers = script.servers
    script.lead(leader, followers)
    for number in range(_MANY_CLIENTS):
        script.call(leader, CLIENTS + 2 + number, "append")  # the liveness phase uses the lower IDs
        script.settle(leader, followers)
        if script.world.clients.pending:  # many concurrent calls would make the history expensive to check
            return
    for number in range(_MANY_CLIENTS):
        script.act(LabAction.REPEAT, leader, number)
    script.settle(leader, followers)


def deposed_leader(script: Script) -> None:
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


def late_confirmation(script: Script) -> None:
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


def rounds_of_earlier_term(script: Script) -> None:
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
        script.replay(follower, limit=ALL)
    replaced_at = script.world.now + 1
    script.elect(new, rest)
    script.call(new, 2, "append")
    script.settle(new, rest)
    script.call(leader, 3, "get")
    script.expire_timer(leader)
    script.replay(leader, limit=ALL, before=replaced_at)
    script.expire_timer(leader)


def read_at_new_leader(script: Script) -> None:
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
