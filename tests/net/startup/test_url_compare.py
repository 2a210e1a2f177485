"""Tests of peer URL comparison and parsing."""

from __future__ import annotations

import pytest

from tercet.net.common.address import read_url
from tercet.net.real.world import real_world
from tercet.net.startup.url_compare import same_urls


@pytest.mark.parametrize(("one", "other", "same"), [
    ("[::1]", "[0:0:0:0:0:0:0:01]", True), ("[2001:DB8::1]", "[2001:db8:0::1]", True),
    ("[::ffff:192.0.2.1]", "192.0.2.1", True), ("[::1]", "[::2]", False),
])  # fmt: skip
async def test_ip_addresses_are_compared_by_value(one: str, other: str, same: bool) -> None:
    assert await same_urls(real_world("test"), [f"http://{one}:2380"], [f"http://{other}:2380"]) == same


async def test_names_with_several_addresses_match_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    records = {"a": ("10.0.0.1", "10.0.0.2"), "b": ("10.0.0.2", "10.0.0.1")}

    async def lookup_host(host: str) -> tuple[str, ...]:
        return records[host]

    world = real_world("test")
    monkeypatch.setattr(world.net, "lookup_host", lookup_host)
    assert await same_urls(world, ["http://a:1"], ["http://b:1"])
    assert await same_urls(world, ["http://a:1"], ["http://10.0.0.2:1"])
    assert not await same_urls(world, ["http://a:1"], ["http://10.0.0.3:1"])
    assert await same_urls(world, ["http://a:1", "http://no-record:1"], ["http://b:1", "http://no-record:1"])


def test_unix_url_may_omit_the_empty_host() -> None:
    assert read_url("unixs:/run/a.sock") == read_url("unixs:///run/a.sock")
