"""The environment of workload clients that use real sockets, and the availability that they observed."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import pairwise

import trio

from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.real.world import real_world
from tercet.net.world import World
from tercet.sim.faults.nemesis import Nemesis

from ..history.format import History

_WRITES = ("put", "delete", "txn")


class RealClientContext:
    """The ``sim.run.ClientContext`` of a real client. Time is relative to ``began_ns``."""

    timeout_factor = 5.0  # the host may be busy with other work

    def __init__(
        self,
        urls: Callable[[], tuple[str, ...]],
        number: int,
        count: int,
        stop: trio.Event,
        began_ns: int = 0,
        nemesis: Nemesis | None = None,
    ) -> None:
        self.number = number
        self.count = count
        self.stop = stop
        self.host = f"c{number + 1}"
        self.world: World = real_world(self.host, seed=number + 1, write_log=lambda line: None)
        self._urls = urls
        self._began_ns = began_ns
        self._nemesis = nemesis  # None if the run has no faults

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The current client URLs of all members."""
        return self._urls()

    def is_paused(self, number: int) -> bool:
        """Return False: real clients are never paused."""
        return False

    def running_replica(self, endpoint: str) -> None:
        """Return None: real members run in other processes."""

    async def run_embedded(
        self, program: object, login: tuple[str, str], endpoint: int | None = None, request_timeout: float = 0
    ) -> None:
        """Raise ``ValueError``: real members run in other processes."""
        raise ValueError("an embedded client runs only in the simulator")

    def should_retry(self) -> bool:
        """Return False: real clients never retry an operation with an unknown outcome."""
        return False

    def report_fault(self, description: str) -> None:
        """See ``ClientContext``. Only feature workloads have proxies, and their runs have a nemesis."""
        assert self._nemesis is not None
        self._nemesis.add_proxy_fault(self.host, description)

    def now(self) -> int:
        return time.monotonic_ns() - self._began_ns

    def client(
        self,
        endpoint: int | None = None,
        request_timeout: float = 5.0,
        login: tuple[str, str] | None = None,
    ) -> RpcClient:
        """Return a client for the member at index ``endpoint``, or for all members if that is None."""
        all_urls = self._urls()
        if endpoint is None:
            first = self.number % len(all_urls)  # spreads the clients over the members
            urls = (*all_urls[first:], *all_urls[:first])
        else:
            urls = (all_urls[endpoint % len(all_urls)],)
        return self._open(urls, request_timeout, login)

    def _open(
        self, urls: tuple[str, ...], request_timeout: float, login: tuple[str, str] | None
    ) -> RpcClient:
        return open_client(self.world, urls, request_timeout=request_timeout, login=login)


def longest_write_gap_ms(history: History, since: int = 0) -> float:
    """Return the longest time between two acknowledged writes after ``since`` (ns), or 0 without two."""
    writes = [call for call in history.operations if call.outcome == "ok" and call.f in _WRITES]
    times = sorted(
        write.returned for write in writes if write.returned is not None and write.returned > since
    )
    longest_ns = max((later - earlier for earlier, later in pairwise(times)), default=0)
    return round(longest_ns / 1e6, 1)
