"""Continuous slow writes, so that members are killed while they have much work in flight.

Each write is guarded by a comparison over 1,000 constant keys, so a member's background work is likely to
overlap with applying it. After a series of writes, every acknowledged write must be visible.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tercet.net.client.rpc.values import Compare, Put

from ..workload import feature_workload
from .base import FeatureClient

_WRITES: Final = 40  # writes per iteration
_KEYS: Final = 1000
_BATCH: Final = 100  # puts per transaction; etcd allows 128
_GUARD_PREFIX: Final = b"g/rush/ledger/"
_GUARD_END: Final = b"g/rush/ledger0"


@feature_workload(
    "heavy-writes",
    checks="write integrity",
    pause_ms=5,
    summary=(
        "No acknowledged write is lost when members are killed while applying. Chosen by default only"
        " for real processes."
    ),
    hosts=4,
    drawn=False,
)
async def run_heavy_writes(feature: FeatureClient) -> None:
    """Write consecutive numbers to a key, then verify the last one."""
    client = feature.client
    key = feature.name()
    existing = await feature.expect_ok(
        "count", partial(client.get, _GUARD_PREFIX, range_end=_GUARD_END, count_only=True)
    )
    if existing.count < _KEYS:
        await _write_guard_keys(feature)
    guard = Compare.version(_GUARD_PREFIX, ">", 0, _GUARD_END)
    for number in range(1, _WRITES + 1):
        put = Put(key.encode(), b"%d" % number)
        response = await feature.expect_ok(
            "write", partial(client.txn, [guard], [put]), key=key, value=number
        )
        feature.check(response.succeeded, f"keys of {_GUARD_PREFIX.decode()} are missing", feature.last_call)
    read = await feature.expect_ok("read", partial(client.get, key.encode()), key=key)
    stored = [(row.value, row.version) for row in read.kvs]
    feature.check_equal(f"value and version of {key}", stored, [(b"%d" % _WRITES, _WRITES)])


async def _write_guard_keys(feature: FeatureClient) -> None:
    """Write the constant keys. Idempotent."""
    for first in range(0, _KEYS, _BATCH):
        puts = [Put(_GUARD_PREFIX + b"%04d" % number, b"") for number in range(first, first + _BATCH)]
        await feature.expect_ok("open", partial(feature.client.txn, [], puts), value=first)
