"""The handle of what a block holds."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias, TypeVar

from ..rpc.encoding import decode
from ..rpc.values import Compare
from .fencing import Unfenced
from .lease import Lease, LeaseLost
from .ownership import OwnedKey

T = TypeVar("T")


class LockHandle:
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
        lease: The lease that the key is attached to.
    """

    def __init__(self, key: bytes, revision: int, lease: Lease) -> None:
        self.key = key
        self.revision = revision
        self.lease = lease

    def __repr__(self) -> str:
        return f"<{decode(self.key)} held at revision {self.revision}, {self.lease!r}>"

    @property
    def lost(self) -> bool:
        """Whether ownership was lost or released, as far as the client knows. No request; thread-safe."""
        return self.lease.lost

    def check(self) -> None:
        """Raise ``LeaseLost`` if ``lost`` is true. Call it between the steps of blocking work."""
        if self.lost:
            raise LeaseLost(f"{decode(self.key)!r} is no longer held at revision {self.revision}")

    def is_held(self) -> Compare:
        """Return the condition that the key has not been deleted. Passing ``held`` also checks its lease."""
        return Compare.create_revision(self.key, "=", self.revision)

    def conditions(self) -> list[Compare]:
        """Internal: return the conditions of a fenced write. The key was not deleted, and has its lease.

        Waiters ignore a key that was overwritten without its lease, so the next holder may have started.
        """
        return [self.is_held(), Compare.lease(self.key, "=", self.lease.id)]

    @property
    def plain_handle(self) -> LockHandle:
        """Internal: an equivalent handle that a write can use on any client's loop."""
        return self

    def fenced_call(self, send: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Internal: make one attempt of a write with this handle."""
        return send()


#: The ``held`` argument of a write. None counts as an omission.
Fence: TypeAlias = LockHandle | Unfenced | None


def owned_key(held: LockHandle) -> OwnedKey:
    """Return the key that represents ``held``, for ``guard_key``."""
    return OwnedKey(held.key, held.revision, held.lease.id, held.lease.ttl)
