"""A recorded workload against real members, and its evaluation.

The clients are those of the simulated campaigns, on real sockets. Their history is checked for
linearizability using etcd's revisions, which also detects lost writes. It also yields the longest period
without an acknowledged write.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any, cast

import msgspec
import trio

from tercet.net.client.rpc import RpcClient, open_client
from tercet.net.real.world import real_world
from tercet.net.telemetry.latencies import PERCENTILES, Latencies
from tercet.net.world import World

from ..checkers.dispatch import check_history
from ..checkers.verdict import Limits, Verdict
from ..history.format import History, Operation, Response
from ..workloads.kv import KvClient, Requests
from ..workloads.registry import Workload, WorkloadRun
from .processes import ProcessCluster

__all__ = ["Load", "RealClientContext", "Report"]

_REQUESTS = Requests({"put": 40, "get": 25, "delete": 5, "cas": 10, "swap": 10, "range": 5})
_WORKLOAD = Workload("load", KvClient(_REQUESTS, watchers=1), pause_ms=10)
_WRITES = ("put", "delete", "txn")
_CHECK_SECONDS = 120.0


class Report(msgspec.Struct, kw_only=True):
    """The result of a scenario; one line of ``--json``."""

    scenario: str
    verdict: str
    reason: str = ""
    seconds: float
    operations: int
    unknown_operations: int
    longest_unavailable_ms: float  # the longest period without an acknowledged write
    latency_ms: dict[str, float] = {}  # of successful operations, by percentile
    numbers: dict[str, float] = {}  # measurements specific to the scenario


class RealClientContext:
    """The counterpart of ``sim.run.ClientContext`` for real clients. Time is relative to ``began_ns``."""

    timeout_factor = 5.0  # the host may be busy with other work

    def __init__(
        self,
        urls: Callable[[], tuple[str, ...]],
        number: int,
        count: int,
        stop: trio.Event,
        began_ns: int = 0,
    ) -> None:
        self.number, self.count, self.stop = number, count, stop
        self.host = f"c{number + 1}"
        self.world: World = real_world(self.host, seed=number + 1, write_log=lambda line: None)
        self._urls, self._began_ns = urls, began_ns

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The current client URLs of all members."""
        return self._urls()

    def is_paused(self, number: int) -> bool:
        """Return False: real clients are never paused."""
        return False

    def should_retry(self) -> bool:
        """Return False: real clients never retry an operation with an unknown outcome."""
        return False

    def now(self) -> int:
        return time.monotonic_ns() - self._began_ns

    def client(
        self,
        endpoint: int | None = None,
        request_timeout: float = 5.0,
        login: tuple[str, str] | None = None,
    ) -> RpcClient:
        known = self._urls()
        first = (self.number if endpoint is None else endpoint) % len(known)
        urls = (*known[first:], *known[:first]) if endpoint is None else (known[first],)
        return open_client(self.world, urls, request_timeout=request_timeout, login=login)


class Load:
    """An async context manager that runs workload clients against a ``ProcessCluster``."""

    def __init__(self, cluster: ProcessCluster, clients: int = 8) -> None:
        self._cluster = cluster
        self._clients = clients
        self._workload = WorkloadRun(0, _WORKLOAD)
        self._stop = trio.Event()
        self._started = 0.0
        self._began_ns = 0

    async def put_bulk(self, client: RpcClient, process: int, key: str, data: bytes) -> None:
        """Write a large value that is never read. The history records only its key."""

        async def action() -> Response:
            found = await client.put(key.encode(), data)
            return Response(found.header.revision)

        operation = Operation(process, "put", 0, key=key, value=key)
        await self._workload.recorder.call(operation, action, time.monotonic_ns)

    async def __aenter__(self) -> Load:
        self._started = time.monotonic()
        self._began_ns = time.monotonic_ns()
        self._manager = trio.open_nursery()
        nursery = await self._manager.__aenter__()
        for number in range(self._clients):
            context = RealClientContext(lambda: self._cluster.urls, number, self._clients, self._stop)
            nursery.start_soon(self._workload.client, cast(Any, context))
        return self

    async def __aexit__(self, *exc: Any) -> None:
        self._stop.set()
        await self._manager.__aexit__(*exc)

    def unavailable_ms(self, since_ns: int) -> float:
        """Return the longest gap between two acknowledged writes after ``since_ns``."""
        return round(_longest_gap(self._workload.history(), since_ns) / 1e6, 1)

    def report(self, scenario: str, numbers: dict[str, float] | None = None) -> Report:
        """Check the history and return the report. Call this after the clients have stopped."""
        seconds = time.monotonic() - self._started
        history = self._workload.history()
        limits = Limits(seconds=_CHECK_SECONDS, clock=time.process_time)
        verdict: Verdict = check_history(history, limits=limits)
        return Report(
            scenario=scenario,
            verdict=verdict.verdict,
            reason=verdict.reason,
            seconds=round(seconds, 2),
            operations=len(history.operations),
            unknown_operations=sum(one.outcome == "info" for one in history.operations),
            longest_unavailable_ms=self.unavailable_ms(self._began_ns),
            latency_ms=_latencies(history),
            numbers=numbers or {},
        )


def _latencies(history: History) -> dict[str, float]:
    found = Latencies()
    for one in history.operations:
        if one.outcome == "ok" and one.returned is not None:
            found.record((one.returned - one.invoke) / 1e9)
    return {f"p{percent:g}": round(found.at(percent) * 1000, 3) for percent in PERCENTILES}


def _longest_gap(history: History, since: int) -> int:
    """Return the longest gap in ns between two write acknowledgments after ``since``."""
    ends = sorted(
        one.returned for one in history.operations
        if one.outcome == "ok" and one.f in _WRITES and one.returned is not None and one.returned > since
    )  # fmt: skip
    return max((after - before for before, after in pairwise(ends)), default=0)
