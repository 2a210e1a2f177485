"""Check that the public client rejects invalid arguments with the documented errors, and sends nothing."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial
from inspect import isawaitable
from typing import Any, Final

from tercet.core.errors import Rejected, TercetError
from tercet.net.client.bridges.trio_thread import ClientClosed
from tercet.net.client.connect import connect
from tercet.net.client.transaction import Transaction
from tercet.net.client.txn_builder import Key

from ..base import Anomaly
from .session import Session, abandon

__all__ = ["check_invalid_arguments"]

_TOO_MANY_KEYS: Final = 129  # for the default --max-txn-ops


async def check_invalid_arguments(session: Session) -> None:
    """Make each invalid call."""
    calls_before = session.proxy.calls.total()
    for name, (expected, call) in _invalid_calls(session).items():
        try:
            result = call()
            if isawaitable(result):
                await result
        except expected:
            continue
        raise Anomaly(f"the client accepted {name}, instead of raising {expected.__name__}")
    session.feature.check_equal(
        "the requests of invalid calls", session.proxy.calls.total() - calls_before, 0
    )
    if session.feature.rng.random() < 0.3:
        await _check_large_transaction(session)


def _invalid_calls(session: Session) -> dict[str, tuple[type[Exception], Callable[[], object]]]:
    """Return the expected error and a call, by description."""
    db: Any = session.db  # the calls violate its types
    world = session.proxy.world
    key = session.feature.name()
    unclear = dataclasses.replace(world, environment={"ETCDCTL_INSECURE_TRANSPORT": "maybe"})
    return {
        "a number as a value": (TypeError, partial(db.put, key, 1)),
        "both a TTL and a lease": (TypeError, partial(db.put, key, "", ttl=5, lease=_SomeLease)),
        "a TTL of 0": (ValueError, partial(db.put, key, "", ttl=0)),
        "a deletion without a key": (TypeError, db.delete),
        "both a key and a prefix": (TypeError, partial(db.delete, key, prefix=key)),
        "a negative limit": (ValueError, partial(db.range, prefix=key, limit=-1)),
        "after= without a prefix": (TypeError, partial(db.range, key, after=key)),
        "empty pages": (ValueError, partial(db.pages, prefix=key, size=0)),
        "text as a version": (TypeError, lambda: Key(key).version == "1"),
        "a bool as a condition": (TypeError, partial(db.txn, when=[True])),
        "a condition as an operation": (TypeError, partial(db.txn, then=[Key(key).exists])),
        "a transaction that is not async": (TypeError, partial(db.transaction, lambda _: None)),
        "a timeout of 0": (ValueError, partial(connect, timeout=0, world=world)),
        "no endpoint": (ValueError, partial(connect, [], world=world)),
        "an invalid variable": (ValueError, partial(connect, world=unclear)),
        "a call before async with": (ClientClosed, lambda: connect(world=world).get(key)),
    }


class _SomeLease:
    """Stands for a ``Lease`` in a call that must fail before it is sent."""

    id = 1


async def _check_large_transaction(session: Session) -> None:
    """A transaction with too many writes must fail definitely, with advice, and must not be retried."""
    prefix = session.feature.name()

    async def delete_many(txn: Transaction) -> None:
        for number in range(_TOO_MANY_KEYS):
            txn.delete(f"{prefix}/{number}")

    outcome = await session.attempt("large", partial(session.db.transaction, delete_many))
    if isinstance(outcome, Rejected) and "--max-txn-ops" in str(outcome):
        return
    if isinstance(outcome, TercetError):  # a real cluster may have a higher limit
        abandon("a large transaction", outcome)
