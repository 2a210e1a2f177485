"""v2 API metrics under etcd's names, collected at scrape time."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from tercet.core.v2.store import V2Store
from tercet.net.telemetry.metrics import Sample

from .watch import Watchers

__all__ = ["v2_samples"]

#: The action label of each write counter.
_WRITES: Final = {
    "sets": "set", "create": "create", "update": "update", "delete": "delete",
    "compareAndSwap": "compareAndSwap", "compareAndDelete": "compareAndDelete",
}  # fmt: skip


def v2_samples(store: V2Store, watchers: Watchers, received: Mapping[str, int]) -> Iterator[Sample]:
    """Yield one member's current samples. ``received`` counts requests by method."""
    counters, name = store.counters, "etcd_debugging_store_"
    recursive = counters["recursive"]
    for action, reads in (("get", counters["getsSuccess"] - recursive), ("getRecursive", recursive)):
        yield Sample(f"{name}reads_total", float(reads), (("action", action),))
    for count, action in _WRITES.items():
        yield Sample(f"{name}writes_total", float(counters[f"{count}Success"]), (("action", action),))
    yield Sample(f"{name}expires_total", float(counters["expireCount"]))
    yield Sample(f"{name}watch_requests_total", float(watchers.registered_total))
    yield Sample(f"{name}watchers", float(watchers.count))
    for method, requests in received.items():
        yield Sample("etcd_http_received_total", float(requests), (("method", method),))
