"""Guide the etcd checker with the changes that simulated members applied (``sim.checkers.change_log``).

The changes are added to the history as watches, which show the search the writer of each revision. They need
not be trusted: an order that explains the history with these watches also explains it without them.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from msgspec.structs import replace

from tercet.core.mvcc.record import Record
from tercet.core.wire.proto import kv_pb2

from ..history.format import History, Watch, WatchBatch, WatchEvent
from ..workloads.clients.operations import kv_of
from ..workloads.generator import PREFIX, PREFIX_END

__all__ = ["with_applied_changes"]


def with_applied_changes(history: History, records: Iterable[Record], end: int) -> History:
    """Return the history with watches that deliver the changes of its keys at ``end``, the run's last ns.

    Each watch covers consecutive revisions. Those that members applied only while starting are not recorded.
    """
    runs: list[list[list[Record]]] = []
    for revision, group in groupby(records, key=lambda record: record.mod_revision):
        changes = list(group)
        if any(one.data is None for one in changes):
            continue
        if not runs or runs[-1][-1][0].mod_revision != revision - 1:
            runs.append([])
        runs[-1].append(changes)
    return replace(history, watches=(*history.watches, *(_watch(run, end) for run in runs)))


def _watch(revisions: list[list[Record]], end: int) -> Watch:
    batches = [
        WatchBatch(end, changes[0].mod_revision, events)
        for changes in revisions
        if (events := tuple(_event(one) for one in changes if one.key.startswith(PREFIX.encode())))
    ]
    first = revisions[0][0].mod_revision
    last = revisions[-1][0].mod_revision
    batches.append(WatchBatch(end, last))  # the other revisions changed only the keys of feature workloads
    return Watch(0, PREFIX, end, PREFIX_END, start_revision=first, batches=tuple(batches))


def _event(record: Record) -> WatchEvent:
    return WatchEvent(
        "put" if record.version else "delete", kv_of(kv_pb2.KeyValue.FromString(record.data or b""))
    )
