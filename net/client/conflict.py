"""Writes that depend on what others did not do meanwhile."""

from __future__ import annotations

from collections.abc import Sequence

from tercet.core.errors import Rejected

from .encoding import decode
from .recipes.mutex import LockHandle, owned_key
from .rpc.client import RpcClient
from .rpc.values import Compare, Get, GetResult, Operation

__all__ = ["Conflict", "write_if"]


class Conflict(Rejected):
    """Somebody else was first: what the write depended on is not so any more, and nothing was done.

    Example::

        try:
            await db.put("leader", "me", if_revision=0)
        except tercet.Conflict:
            print(await db.get("leader"), "was first")
    """


async def write_if(
    client: RpcClient,
    conditions: Sequence[Compare],
    operations: Sequence[Operation],
    held: LockHandle | None,
    *,
    idempotent: bool = False,
) -> int:
    """Do ``operations`` if all conditions hold; the revision, or 0 when they do not.

    Raises:
        Conflict: ``held`` is not held any more.
        Rejected: There are more conditions or operations than a member takes (``--max-txn-ops``).
    """
    if held is None:
        done = await client.txn(conditions, operations, idempotent=idempotent)
        return done.header.revision if done.succeeded else 0
    done = await client.txn(
        [*conditions, *held.conditions()], operations, [Get(held.key)], idempotent=idempotent
    )
    if done.succeeded:
        return done.header.revision
    [found] = done.responses
    assert isinstance(found, GetResult)
    if not any(map(owned_key(held).matches, found.kvs)):
        raise Conflict(f"{decode(held.key)!r} is not held at revision {held.revision} any more")
    return 0
