"""Short runs of the tools ``fuzz-calls`` and ``fuzz`` on the packets of calls."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

from tests.support.e2e.processes import HOST, Cluster
from tests.tools.fuzz.calls import fuzz_calls
from tests.tools.fuzz.run import Endpoint, FuzzTotals, fuzz
from tests.tools.fuzz.streams import stream_of

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seeds", [range(200), pytest.param(range(200, 10_000), marks=pytest.mark.nightly)])
def test_routers_and_endpoints_survive_changed_packets(seeds: range) -> None:
    assert fuzz_calls(seeds).keys() == {"router refused", "endpoint refused"}


def test_member_survives_fuzzed_links_for_calls(tmp_path: Path) -> None:
    numbers = [number for number in range(1000) if stream_of(1, number, ()).kind.startswith("client/calls/")]
    totals = FuzzTotals()
    with Cluster(tmp_path, 1) as cluster:
        [member] = cluster.members
        endpoints = [Endpoint((HOST, member.client_port))]
        trio.run(
            partial(
                fuzz, endpoints, seed=1, numbers=numbers, jobs=8, totals=totals,
                progress=lambda done: None, exit_report=lambda: "",
            )
        )  # fmt: skip
        assert member.healthy()
        assert "the limit is 16,384" in member.log  # the packets have reached the router
    assert totals.findings == []
    assert totals.streams > 100
