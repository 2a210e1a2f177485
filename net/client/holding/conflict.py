"""Conditional and fenced writes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from tercet.core.errors import OutcomeUnknown, Rejected

from ..rpc.client import RpcClient
from ..rpc.encoding import decode
from ..rpc.values import Compare, Get, GetResult, Operation, Txn, TxnResult
from .handle import LockHandle


class Conflict(Rejected):
    """A conditional write was not applied, because another client changed what it depended on.

    Example::

        try:
            await db.put("leader", "me", if_revision=0)
        except tercet.Conflict:
            print(await db.get("leader"), "is already the leader")
    """


async def write_if(
    client: RpcClient,
    conditions: Sequence[Compare],
    operations: Sequence[Operation],
    held: LockHandle | None,
    *,
    otherwise: Sequence[Operation] = (),
    idempotent: bool = False,
) -> TxnResult:
    """Apply ``operations`` if all conditions are true, or else ``otherwise``. Return that branch's results.

    With ``held``, both branches require that lock. With ``idempotent``, an unknown outcome is retried.

    Raises:
        Conflict: ``held`` is no longer held. Nothing was written.
        Rejected: The conditions or operations exceed ``--max-txn-ops``.
    """
    if held is None:
        return await client.txn(conditions, operations, otherwise, idempotent=idempotent)
    result = await _fenced_txn(client, conditions, operations, otherwise, held, idempotent=idempotent)
    if result.succeeded:
        return result
    # The failure branch has read the lock's key, which shows whether it was the lock's condition that failed.
    lock_key_read = result.responses[0]
    assert isinstance(lock_key_read, GetResult)
    is_still_held = any(map(held.fence.matches, lock_key_read.kvs))
    if not is_still_held:
        raise Conflict(f"{decode(held.key)!r} is no longer held at revision {held.revision}")
    nested = result.responses[-1]
    return TxnResult(result.header, False, nested.responses if isinstance(nested, TxnResult) else ())


async def _fenced_txn(
    client: RpcClient,
    conditions: Sequence[Compare],
    operations: Sequence[Operation],
    otherwise: Sequence[Operation],
    held: LockHandle,
    *,
    idempotent: bool,
) -> TxnResult:
    """Run a transaction that also requires ``held``, and whose failure branch reads the lock's key.

    With ``idempotent``, an unknown outcome is retried for the rest of the client's timeout.
    """
    failure: list[Operation] = [Get(held.key)]
    if otherwise:  # the failure branch also runs after a loss, so it needs its own fence
        failure.append(Txn(tuple(held.fence.conditions()), tuple(otherwise)))
    write = partial(client.txn, [*conditions, *held.fence.conditions()], operations, failure)
    deadline = client.world.clock.monotonic() + client.request_timeout
    try:
        return await held.fenced_call(write)
    except OutcomeUnknown:
        seconds_left = deadline - client.world.clock.monotonic()
        if not idempotent or seconds_left <= 0:
            raise
        # The first attempt may have been applied before the lock was lost, so only a success is definite.
        # After any other result, the first attempt's ``OutcomeUnknown`` is raised again.
        with suppress(Rejected):
            result = await held.fenced_call(partial(write, timeout=seconds_left, idempotent=True))
            if result.succeeded:
                return result
        raise
