"""Continuous slow writes, so that members are killed while they have much work in flight.

Each write is guarded by a comparison over 1,000 constant keys, so a member's background work is likely to
overlap with applying it. After a series of writes, every acknowledged write must be visible.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tercet.net.client.rpc import Compare, Put

from .base import FeatureClient

__all__ = ["play_rush"]

_NUMBERS: Final = 40  # writes per iteration
_KEYS: Final = 1000
_AT_ONCE: Final = 100  # puts per transaction; etcd allows 128
_LEDGER: Final = (b"g/rush/ledger/", b"g/rush/ledger0")


async def play_rush(feature: FeatureClient) -> None:
    """Write consecutive numbers to a key, then verify the last one."""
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
    """Write the constant keys. Idempotent."""
    for first in range(0, _KEYS, _AT_ONCE):
        puts = [Put(_LEDGER[0] + b"%04d" % number, b"") for number in range(first, first + _AT_ONCE)]
        await feature.ask("open", partial(feature.client.txn, [], puts), value=first)
