"""Planted bugs in the client's lock recipes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import msgspec
import trio

from tercet.core.mvcc import pagination, ranges
from tercet.core.mvcc.record import Record, make_record, without_value
from tercet.net.client.holding import lease, ownership
from tercet.net.client.recipes import mutex
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.client.rpc.values import Get

from .mutation import Mutation, replaced

_keep_alive_exit = KeepAlive.__aexit__
_revoke = lease._revoke


def _without_value_and_lease(record: Record) -> bytes:
    bare = make_record(record.key, record.create_revision, record.mod_revision, 0, record.version, b"", 0)
    return without_value(bare)


@contextmanager
def keys_only_without_lease() -> Iterator[None]:
    """Make servers in this process omit the lease from ``keys_only`` ranges, as etcd 3.7 does. Not a bug."""
    with (
        replaced(ranges, "without_value", _without_value_and_lease),
        replaced(pagination, "without_value", _without_value_and_lease),
    ):
        yield


def _get_keys_only(*arguments: Any, **options: Any) -> Get:
    get = Get(*arguments, **options)
    return msgspec.structs.replace(get, keys_only=bool(get.range_end))


@contextmanager
def _keys_only_lease() -> Iterator[None]:
    with keys_only_without_lease(), replaced(mutex, "Get", _get_keys_only):
        yield


async def _never_raise(*_: object) -> None:
    await trio.sleep_forever()


def _unwatched_key() -> AbstractContextManager[None]:
    return replaced(ownership, "_raise_on_loss", _never_raise)


async def _exit_without_clock_check(self: KeepAlive, *error: Any) -> bool:
    self.alive_until = float("inf")
    return await _keep_alive_exit(self, *error)


async def _revoke_unchecked(*arguments: Any) -> lease._Revocation:
    await _revoke(*arguments)
    return lease._Revocation.ENDED


async def _skip_confirmation(*_: object) -> None:
    """Assume that the key is still owned."""


@contextmanager
def _unreported_loss() -> Iterator[None]:
    with (
        replaced(KeepAlive, "__aexit__", _exit_without_clock_check),
        replaced(lease, "_revoke", _revoke_unchecked),
        replaced(ownership, "confirm_key", _skip_confirmation),
    ):
        yield


MUTATIONS = (
    Mutation(
        "keys-only-lease",
        "Tercet on etcd 3.7",
        "A waiter identifies contenders by the lease in a keys_only range, and the server omits it.",
        "two clients that contend for a lock",
        _keys_only_lease,
        world="simulated",
    ),
    Mutation(
        "unwatched-key",
        "Tercet, kazoo 555",
        "A holder does not watch its key, and keeps running after the key is deleted.",
        "an operator that deletes a holder's key",
        _unwatched_key,
        world="simulated",
    ),
    Mutation(
        "unreported-loss",
        "Tercet",
        "A scope does not check at exit whether it still has its lease and its key.",
        "a body that ends after the loss, before a watch or a renewal detects it",
        _unreported_loss,
        world="simulated",
    ),
)
