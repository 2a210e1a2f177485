"""Client errors, classified by whether the request may have taken effect.

``RpcRejected`` and ``Unreachable`` are definite: the request had no effect. ``RpcUnknown``,
``RequestTimedOut`` and ``ConnectionLost`` are indefinite: a write may have been applied, or may still be. A
history records definite errors as ``fail`` and indefinite ones as ``info``.
"""

from __future__ import annotations

from typing import Final

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown, Rejected, Unavailable
from tercet.core.rpc_errors import DatabaseFull, RpcError, RpcRejected, RpcUnknown, Status


class Unreachable(Unavailable):
    """The client could not connect to any endpoint within its timeout. The request was never sent.

    The message gives the cause for each endpoint. A watch that cannot be opened in time raises this too,
    and so does a call to a state machine that a member has not announced yet.

    Example::

        try:
            async with tercet.connect("localhost:1", timeout=1) as client:
                await client.get("greeting")
        except tercet.Unreachable:
            print("is the cluster running?")
    """


class ClusterMismatch(Rejected):
    """The client's endpoints now belong to another cluster than the one that sent its first response.

    A restore from a backup with another cluster token or other peer URLs has this effect. The client raises
    it if no endpoint has its cluster ID and more than half have another one. The request was never sent.
    The message names both IDs. Only a new client follows the other cluster.

    Example::

        try:
            await db.put("greeting", "hello")
        except tercet.ClusterMismatch:
            print("the cluster was restored or replaced: connect again if that was intended")
    """


class NotProcessed(Unavailable):
    """The server closed the connection or refused the stream before it processed the request."""


class NotSent(Unavailable):
    """The request has waited behind the client's earlier ones for so long that it could not finish."""


class RequestTimedOut(OutcomeUnknown):
    """No response arrived within the call's timeout."""


class ConnectionLost(OutcomeUnknown):
    """The connection ended after the request had been sent."""


class SessionExpired(OutcomeUnknown):
    """A command was retried, but the cluster no longer stores its outcome. It was applied at most once.

    The client opens a new session for later commands. Read the state to find out what happened.

    Example::

        try:
            await db.call("counter.add", 1)
        except tercet.SessionExpired:
            print("the counter may or may not include this call")
        except tercet.Rejected:
            print("the counter does not include this call")
    """


class Compacted(Rejected):
    """A watch needs revisions that have been compacted. List the keys and watch from the listing's revision.

    Example::

        await db.put("jobs/1", "new")
        try:
            async for event in db.watch(prefix="jobs/", since=1):
                break
        except tercet.Compacted:
            jobs = await db.range(prefix="jobs/")  # then watch with since=jobs.revision

    Attributes:
        compact_revision: The oldest revision that is still available.
    """

    def __init__(self, compact_revision: int) -> None:
        super().__init__(f"revisions before {compact_revision} have been compacted")
        self.compact_revision = compact_revision


class ClusterRestored(Compacted):
    """The cluster is no longer the incarnation that a watch has seen: it was restored or replaced.

    Events that the watch delivered may have been undone. Recover as from ``Compacted``: discard what was
    derived from the watch, list the keys, and watch from the listing's revision. ``compact_revision`` is 0.

    Example::

        try:
            async for event in db.watch(prefix="jobs/", since=1_000_000):  # saved before the restore
                break
        except tercet.ClusterRestored:
            jobs = await db.range(prefix="jobs/")  # then watch with since=jobs.revision
    """

    def __init__(self, evidence: str) -> None:
        super().__init__(0)
        self.args = (f"{evidence}: the cluster was restored or replaced; list the keys and watch again",)


class WatchCancelled(Rejected):
    """The server cancelled a watch for a reason other than compaction."""


#: Without NOT_PROPOSED: the same status ends a request whose gRPC deadline expired after it was proposed.
_KNOWN: Final = {
    (int(value.code), value.message): value
    for value in vars(rpc_errors).values()
    if isinstance(value, RpcError) and value is not rpc_errors.NOT_PROPOSED
}
#: Codes that a server also returns when it stops waiting for an operation that may still complete.
_INDEFINITE: Final = frozenset(
    {
        Status.CANCELLED,
        Status.UNKNOWN,
        Status.DEADLINE_EXCEEDED,
        Status.ABORTED,
        Status.INTERNAL,
        Status.UNAVAILABLE,
    }
)
_CAUSES_MAX: Final = 10  # a chain of exceptions may have a cycle


def message_too_large(size: int, limit: float) -> RpcError:
    """Return gRPC's error for a response above the client's limit. The request may have taken effect."""
    text = f"grpc: received message larger than max ({size} vs. {limit})"
    return RpcUnknown(Status.RESOURCE_EXHAUSTED, text)


def is_caused_by_full_database(error: BaseException) -> bool:
    """Return whether ``error`` is a ``DatabaseFull``, or was raised from one or while one was handled.

    For example, the rejected retry of a write raises ``OutcomeUnknown``, and a task may raise its own class.
    """
    for _ in range(_CAUSES_MAX):
        if isinstance(error, DatabaseFull):
            return True
        error = error.__cause__ or error.__context__ or error
    return False


def rpc_error(code: int, message: str) -> RpcError:
    """Return the error for a non-OK status. An unrecognized message with an ambiguous code is indefinite."""
    known = _KNOWN.get((code, message))
    if known is not None:
        return type(known)(known.code, message)
    try:
        status = Status(code)
    except ValueError:
        status = Status.UNKNOWN
    return (RpcUnknown if status in _INDEFINITE else RpcRejected)(status, message)
