"""The sans-I/O part of failover: a client's endpoints, their rotation, and why each has last failed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from tercet.net.common.address import Address, read_url
from tercet.net.common.simulation_hook import SimulationHook

from .errors import Unreachable


class Endpoint(NamedTuple):
    """A client URL, and the ``:authority`` of the requests that go to it."""

    url: str
    authority: str


class Endpoints:
    """The endpoints of one client, in the order in which it dials them. There must be at least one."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.configured = tuple(urls)
        self.all = [Endpoint(url, read_url(url).authority) for url in urls]
        #: Grows as the client moves on: ``divmod`` by the number of endpoints gives the lap and the endpoint.
        self.position = 0
        self.errors: dict[str, OSError] = {}  # by URL, since the last successful dial

    def __len__(self) -> int:
        return len(self.all)

    @property
    def urls(self) -> tuple[str, ...]:
        """The client URLs, in order."""
        return tuple(endpoint.url for endpoint in self.all)

    @property
    def lap(self) -> int:
        """How often the client has gone through all endpoints."""
        return self.position // len(self.all)

    @property
    def selected(self) -> Endpoint:
        """The endpoint that is connected, or else the next one to dial."""
        return self.all[self.position % len(self.all)]

    @property
    def have_all_failed(self) -> bool:
        """Whether every endpoint has failed or not responded since the last successful dial."""
        return self.errors.keys() >= set(self.urls)

    def advance(self) -> None:
        """Select the next endpoint. The first one follows the last."""
        self.position += 1

    def on_connected(self, url: str, position: int) -> None:
        """Return to ``url``, which was selected at ``position``. Later attempts have moved on since."""
        urls = self.urls
        if urls[position % len(urls)] == url:
            self.position = position
        elif url in urls:  # the endpoints have changed during the attempt
            self.position = urls.index(url)
        self.errors.clear()

    def replace(self, urls: Sequence[str]) -> bool:
        """Replace the endpoints, without duplicates, and return whether they have changed.

        The rotation continues at the same address. If that is gone, it continues at the first endpoint.
        """
        by_address: dict[Address, Endpoint] = {}
        for url in urls:
            by_address.setdefault(_address_of(url), Endpoint(url, read_url(url).authority))
        endpoints = list(by_address.values())
        if endpoints == self.all:
            return False
        current_address = _address_of(self.selected.url)
        new_index = list(by_address).index(current_address) if current_address in by_address else 0
        self.position = self.lap * len(endpoints) + new_index
        self.all = endpoints
        return True

    def describe(self) -> str:
        """Return the URLs for an error message, each with its last dial error."""
        failed = self.errors
        return ", ".join(f"{url} ({failed[url]})" if url in failed else url for url in self.urls)

    def unreachable(self) -> Unreachable:
        """Return the error for a timeout while connecting, with the cause for each endpoint."""
        urls = self.describe()
        error = Unreachable(
            f"timed out connecting to {urls}; check that the cluster is running and the settings match it"
        )
        error.__cause__ = next(iter(self.errors.values()), None)
        return error


#: For a simulated test: the endpoints of a client that was created without any.
IMPLICIT_ENDPOINTS: Final = SimulationHook[Endpoints]()


def _address_of(url: str) -> Address:
    """Return a value that is equal for URLs that differ only in their scheme."""
    return read_url(url)._replace(secure=None)
