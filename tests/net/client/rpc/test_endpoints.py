"""The rotation of a client's endpoints stays fair and keeps its place when they change."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.net.client.rpc.endpoints import Endpoints

URLS = [f"{scheme}{host}:2379" for scheme in ("", "http://") for host in "abcd"]
url_lists = st.lists(st.sampled_from(URLS), min_size=1, max_size=6)


def address_of(url: str) -> str:
    return url.removeprefix("http://")


@settings(max_examples=50)
@given(configured=url_lists, advances=st.integers(0, 12), urls=url_lists)
def test_replace_keeps_the_selection_and_a_lap_visits_each_address_once(
    configured: list[str], advances: int, urls: list[str]
) -> None:
    endpoints = Endpoints(configured)
    for _ in range(advances):
        endpoints.advance()
    selected = address_of(endpoints.selected.url)
    lap = endpoints.lap
    addresses = [address_of(url) for url in urls]

    endpoints.replace(urls)

    visited = []
    for _ in range(len(endpoints)):
        visited.append(address_of(endpoints.selected.url))
        endpoints.advance()
    assert visited[0] == (selected if selected in addresses else addresses[0])
    assert sorted(visited) == sorted(set(addresses))
    assert endpoints.lap == lap + 1
    assert not endpoints.replace(urls)


def test_slow_dial_selects_its_endpoint_after_the_order_has_changed() -> None:
    endpoints = Endpoints(["a:2379", "b:2379"])
    endpoints.advance()
    endpoints.replace(["c:2379", "b:2379", "a:2379"])
    endpoints.on_connected("a:2379", position=0)
    assert endpoints.selected.url == "a:2379"
