"""The ``held`` of a block, and the fence with which the cluster checks its writes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

from ..rpc.encoding import decode
from ..rpc.values import Compare, KeyValue
from .fencing import Unfenced
from .lease import Lease, LeaseLost
from .loss import Handle

T = TypeVar("T")


@dataclass(slots=True)
class KeyFence:
    """One lifetime of a key, attached to the lease ``lease_id`` of ``ttl`` seconds."""

    key: bytes
    create_revision: int
    lease_id: int
    ttl: int

    def matches(self, row: KeyValue[bytes]) -> bool:
        """Return whether ``row`` is from this lifetime and still has the lease."""
        return row.create_revision == self.create_revision and row.lease == self.lease_id

    def conditions(self) -> list[Compare]:
        """Return the conditions of a fenced write: the key was not deleted, and has its lease.

        Waiters ignore a key that was overwritten without its lease, so the next holder may have started.
        """
        exists = Compare.create_revision(self.key, "=", self.create_revision)
        return [exists, Compare.lease(self.key, "=", self.lease_id)]

    def lost(self) -> LeaseLost:
        """Return the error that reports the loss of the key."""
        return LeaseLost(f"{decode(self.key)!r} was deleted or overwritten, or its lease was revoked")


class LockHandle(Handle):
    """Ownership of a lock, a semaphore slot, a leadership or a job.

    Pass the handle as ``held`` to make a write conditional on ownership. Inside the block that has yielded
    the handle, a write without ``held`` raises ``TypeError``; see ``UNFENCED``.

    To protect an external resource, send it the fencing token; the resource should remember the highest token
    it has seen and reject lower ones.

    Example::

        async with db.lock("backup") as held:
            await db.put("last-backup", "now", held=held)  # raises Conflict if the lock was lost
            print("fencing token:", held.revision)

    Attributes:
        key: The key that represents ownership.
        revision: The fencing token. Each holder's token is higher than those of earlier holders.
        lease: The lease that the key is attached to. In ``spread``, ``work`` and ``serve``, several handles
            share it, so it may outlive this one.
    """

    def __init__(self, key: bytes, revision: int, lease: Lease, parent: Handle | None = None) -> None:
        super().__init__(parent or lease)
        self.key = key
        self.revision = revision
        self.lease = lease

    def __repr__(self) -> str:
        return f"<{decode(self.key)} held at revision {self.revision}, {self.lease!r}>"

    def check(self) -> None:
        """Raise ``LeaseLost`` if ``lost`` is true. Call it between the steps of blocking work."""
        if self.lost:
            raise LeaseLost(f"{decode(self.key)!r} is no longer held at revision {self.revision}")

    def is_held(self) -> Compare:
        """Return the condition that the key has not been deleted. Passing ``held`` also checks its lease."""
        return self.fence.conditions()[0]

    @property
    def fence(self) -> KeyFence:
        """Internal: what the cluster checks before it applies a write with this handle."""
        return KeyFence(self.key, self.revision, self.lease.id, self.lease.ttl)

    @property
    def plain_handle(self) -> LockHandle:
        """Internal: an equivalent handle that a write can use on any client's loop."""
        return self

    def fenced_call(self, send: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Internal: make one attempt of a write with this handle."""
        return send()


#: The ``held`` argument of a write. None counts as an omission.
Fence: TypeAlias = LockHandle | Unfenced | None
