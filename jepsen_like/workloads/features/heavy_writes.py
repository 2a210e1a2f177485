"""Writes that never rest and take long, so that members are killed in the middle of much.

Each is guarded by a look at a thousand keys that never change: whatever a member does beside applying meets
it half done. Some numbers after the last one was answered, all that was acknowledged must be there.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tercet.net.client.rpc import Compare, Put

from .base import FeatureClient

__all__ = ["play_rush"]

_NUMBERS: Final = 40  # written in a scene
_KEYS: Final = 1000
_AT_ONCE: Final = 100  # puts in a transaction; etcd takes 128
_LEDGER: Final = (b"g/rush/ledger/", b"g/rush/ledger0")


async def play_rush(feature: FeatureClient) -> None:
    """Write number after number into a key, and read the last one."""
    client, key = feature.client, feature.name()
    there = await feature.ask("count", partial(client.get, _LEDGER[0], range_end=_LEDGER[1], count_only=True))
    if there.count < _KEYS:
        await _open_ledger(feature)
    guard = Compare.version(_LEDGER[0], ">", 0, _LEDGER[1])
    for number in range(1, _NUMBERS + 1):
        put = Put(key.encode(), b"%d" % number)
        answer = await feature.ask("write", partial(client.txn, [guard], [put]), key=key, value=number)
        feature.must(answer.succeeded, f"keys of {_LEDGER[0].decode()} are missing")
    found = (await feature.ask("read", partial(client.get, key.encode()), key=key)).kvs
    feature.same(f"value and version of {key}", [(row.value, row.version) for row in found],
               [(b"%d" % _NUMBERS, _NUMBERS)])  # fmt: skip


async def _open_ledger(feature: FeatureClient) -> None:
    """Write the keys that never change; that they are there already does not matter."""
    for first in range(0, _KEYS, _AT_ONCE):
        puts = [Put(_LEDGER[0] + b"%04d" % number, b"") for number in range(first, first + _AT_ONCE)]
        await feature.ask("open", partial(feature.client.txn, [], puts), value=first)
