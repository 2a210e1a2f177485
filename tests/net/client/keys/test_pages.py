"""Range reads build each row once, in the caller's string type."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.net.client.keys import values
from tercet.net.client.rpc import values as rpc_values

from tests.support.net.client.world import ClusterEnv, with_cluster


@pytest.mark.parametrize("prefix", ["k/", b"k/"])
@pytest.mark.parametrize("limit", [0, 10], ids=["RangeStream", "Range"])
def test_range_builds_each_row_once(prefix: Any, limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    built: list[object] = []

    class CountedKeyValue(rpc_values.KeyValue[Any], frozen=True):
        def __post_init__(self) -> None:
            built.append(self.key)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.lease() as lease:
            await db.put(b"k/a", b"")
            await db.put(b"k/b\xff", b"\xfe", lease=lease)
            for module in (values, rpc_values):
                monkeypatch.setattr(module, "KeyValue", CountedKeyValue)
            rows = await db.range(prefix=prefix, limit=limit)
            assert built == [row.key for row in rows]
            assert [row.lease for row in rows] == [0, lease.id]
            if isinstance(prefix, str):
                assert rows.as_dict() == {"k/a": "", "k/b\udcff": "\udcfe"}
            else:
                assert rows.as_dict() == {b"k/a": b"", b"k/b\xff": b"\xfe"}

    with_cluster(test, members=1)
