"""Log entries that write rows of user state machines, as a leader would propose them."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tercet.core.lease.workers import Join
from tercet.core.machine import Machine
from tercet.core.machine_rows import GroupWrites, Writes
from tercet.net.statemachine.evolution.schema import Schema, Stored
from tercet.net.statemachine.jobs.rows import WorkerRow
from tercet.net.statemachine.rows.layout import SCHEMAS
from tercet.net.statemachine.rows.table_keys import KeyCodec
from tercet.net.values.shape import Shape


def next_writes(
    machine: Machine, groups: dict[str, GroupWrites], term: int = 1, joins: Sequence[Join] = ()
) -> bytes:
    """Return the payload of a ``MACHINE_WRITES`` entry of ``term`` that takes effect on ``machine``."""
    last = machine.custom.last
    writes = Writes((term, last[1] + 1), last, machine.auth.active_revision, groups, joins=list(joins))
    return msgspec.msgpack.encode(writes)


def worker_rows(*, live: int, imported: int) -> dict[str, GroupWrites]:
    """Return the rows of the job table ``queue.jobs`` with two workers, given their leases."""
    schema = Schema(1, {}, stored={"jobs:workers": Stored("jobs:workers", Shape("any"))})
    keys = KeyCodec(int, "workers")
    workers = {}
    for lease in (live, imported):
        worker = WorkerRow("node", 1, [""], is_imported=lease == imported)
        workers[keys.encode_for_insert(lease)] = msgspec.msgpack.encode(worker)
    return {
        SCHEMAS: GroupWrites(put={b"queue": msgspec.msgpack.encode(schema)}),
        "queue.jobs:workers": GroupWrites(put=workers),
    }
