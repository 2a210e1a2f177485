"""A recorded write load on a ``ProcessCluster``, for tests that reconfigure it by hand."""

from __future__ import annotations

import time
from typing import Any, cast

import msgspec
import trio

from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.checkers.verdict import Limits, Verdict
from tercet.jepsen_like.history.format import Operation, Response
from tercet.jepsen_like.real.load import RealClientContext, longest_write_gap_ms
from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.jepsen_like.workloads.kv import KvClient, Requests
from tercet.jepsen_like.workloads.registry import WorkloadRun
from tercet.jepsen_like.workloads.workload import Workload
from tercet.net.client.rpc.client import RpcClient

__all__ = ["Load", "Report"]

_REQUESTS = Requests({"put": 40, "get": 25, "delete": 5, "cas": 10, "swap": 10, "range": 5})
_WORKLOAD = Workload("load", KvClient(_REQUESTS, watchers=1), pause_ms=40)
_CHECK_SECONDS = 120.0


class Report(msgspec.Struct, kw_only=True):
    """The result of a scenario."""

    scenario: str
    verdict: str
    reason: str = ""
    seconds: float
    operations: int
    unknown_operations: int
    longest_unavailable_ms: float  # the longest period without an acknowledged write
    numbers: dict[str, float] = {}  # measurements specific to the scenario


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
        return longest_write_gap_ms(self._workload.history(), since_ns)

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
            numbers=numbers or {},
        )
