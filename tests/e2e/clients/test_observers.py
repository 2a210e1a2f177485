"""Observers follow real servers: Tercet, and etcd 3.4 to 3.7."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import tercet

from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import TIMEOUT

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("server", ["tercet", *etcd_cases(in_ci=["etcd34"])])
async def test_each_view_equals_a_listing_after_the_writes_of_another_client(
    server: str, tmp_path: Path
) -> None:
    with cluster_of(server, tmp_path) as cluster:
        async with (
            tercet.connect(cluster.members[0].endpoint, timeout=TIMEOUT) as db,
            tercet.connect(cluster.members[-1].endpoint, timeout=TIMEOUT) as writer,
        ):
            views = db.views(prefix="web/")
            assert await anext(views) == {}
            for number in range(12):
                # The large values exceed the flow-control window of a watch.
                value = str(number) * (300_000 if number == 5 else 1)
                for key in range(number % 6 + 1):
                    await writer.put(f"web/{(number + key) * 7 % 10}", value)
                await writer.delete(f"web/{number * 3 % 10}")
                written = await writer.txn(when=[], then=[tercet.Key("web/last").put(str(number))])
                if number % 2:
                    await writer.put("other", "")
                if number == 8:
                    await writer._client.compact(written.revision)
                listing = (await writer.range(prefix="web/")).as_dict()
                with trio.fail_after(TIMEOUT):
                    assert list((await anext(views)).items()) == list(listing.items())
