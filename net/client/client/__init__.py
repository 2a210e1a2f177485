"""``Client``, the application's interface to a cluster. Each module has its methods for one subject."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..cluster.leadership import LeadershipChanges, LeadershipSource
from ..rpc.client import RpcClient
from .blocks import BlockMethods
from .cluster import ClusterMethods
from .keys import KeyMethods
from .machines import MachineMethods

if TYPE_CHECKING:
    from ..remote.interface import ClientEndpoints


class Client(KeyMethods, BlockMethods, ClusterMethods, MachineMethods):
    """A client for one cluster. Create it with ``connect`` and use it in ``async with``.

    Any number of tasks may share a client. Keys and values are ``str`` or ``bytes``, and results have the
    same type as the key that was passed in. Reads are linearizable: a read observes every write acknowledged
    before it started. With ``serializable=True``, the connected member responds from its own state instead.
    That needs no quorum, but the result may be stale, and older than that of an earlier read.

    A failed request raises ``Rejected`` if it had no effect, and ``OutcomeUnknown`` if a write may have been
    applied or may still be applied.

    Every async call is a checkpoint. One that starts in a cancelled scope sends nothing, so cleanup in a
    ``finally`` clause needs a shield. A write that is cancelled later has an unknown outcome.

    Iterators:
        Each step is a checkpoint, even if its item is buffered, and a cancelled step loses no item.
        Concurrent steps run one at a time, and each item goes to exactly one task or thread. A task that
        needs every item needs its own iterator.

    On asyncio:
        Every call yields to the loop. It sends nothing if it starts in a cancelled AnyIO scope, in a
        task with a pending cancellation, or in the body of a lost block. That includes the tasks that the
        body starts and awaits, as with ``asyncio.wait_for``. In these cases, a step takes no item.

        A watch or a subscription receives its events in batches, so a step may return without yielding. It
        yields at least every 128 events, and after 5 ms. ``position`` counts only delivered events.

        If the entry of a block is cancelled, the body does not run. Its lease is revoked, and a job stays in
        its queue. If the body or the exit is cancelled, a job may be redelivered, and a barrier stops
        waiting.

    With AnyIO:
        If a program on asyncio has imported AnyIO, a block with a lease or an embedded member is an AnyIO
        cancel scope. AnyIO's rules then apply:

        - The block must nest with AnyIO's other scopes, or they raise ``RuntimeError``. Close a generator
          that holds it with ``contextlib.aclosing``.
        - Leave the block in the task that has entered it.
        - AnyIO's shield does not protect a task that ``gather`` or an ``asyncio.TaskGroup`` cancels, because
          asyncio's own cancellation ignores shields.

    The background thread:
        On asyncio, and in ``SyncClient``, the client runs in a background thread.

        - If the process has no free thread or file descriptor for it, a call raises ``Unreachable``. The next
          call retries.
        - A ``report`` callback or a finalizer can block that thread. After the timeout, but at least 1 s, a
          call raises ``Unreachable`` if it had not started, and otherwise ``OutcomeUnknown``.
        - A call from such a callback or finalizer raises ``RuntimeError``. ``close`` and the end of a
          ``with`` block still take effect.
        - If gevent or eventlet has patched the process, a call raises ``RuntimeError``.

    Example::

        await db.put("greeting", "hello")
        assert await db.get("greeting") == "hello"
        assert await db.get(b"greeting") == b"hello"
        assert await db.delete(prefix="greet") == 1
    """

    def leadership(self) -> LeadershipChanges:
        """Observe the Raft leadership as the embedded member sees it.

        Returns:
            An async iterator that yields the current ``Leadership``, and again after it changes.

        Raises:
            RuntimeError: This client does not belong to an embedded member.
        """
        if self._leadership is None:
            raise RuntimeError(
                "leadership() needs the client of `tercet.member(...)`; to elect a leader among clients, "
                "use db.election(name)"
            )
        return LeadershipChanges(self._leadership)

    def leave(self) -> None:
        """Remove the embedded member from its cluster when its block exits. The last voter only stops.

        The exit then takes at most 10 s plus 4 election timeouts longer. It raises ``Rejected`` if the member
        remains, and ``OutcomeUnknown`` if the removal is unconfirmed: keep the data in both cases.

        Raises:
            RuntimeError: This client does not belong to an embedded member.
        """
        if self._leadership is None:
            raise RuntimeError("leave() needs the client of `tercet.member(...)`; use db.remove_member(id)")
        self._is_leaving = True


def rpc_client_of(db: Client) -> RpcClient:
    """Return the low-level client of ``db``, whether or not ``db`` is open. This is not public API."""
    return db._rpc


def remote_of(db: Client) -> ClientEndpoints:
    """Return the state of ``db`` for calls between processes. This is not public API."""
    return db._remote()


def attach_member(db: Client, name: str, source: LeadershipSource) -> None:
    """Make ``db`` the client of a member in this process. This is not public API."""
    db._member_name = name
    db._leadership = source


def is_leaving(db: Client) -> bool:
    """Return whether ``db.leave`` has been called. This is not public API."""
    return db._is_leaving
