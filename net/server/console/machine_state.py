"""The console's reads of state machines on the serving member: workers by lease, and rows by bucket.

Both need the permission of the ``Inspect`` RPC, which the caller checks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import msgspec
import trio

from tercet.core.assignment import bucket_of_row
from tercet.core.group import Group
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.net.statemachine.admin.operations import require_schema_row
from tercet.net.statemachine.admin.preview import preview
from tercet.net.statemachine.deployment.rewrite import locate_values
from tercet.net.statemachine.evolution.schema import Schema
from tercet.net.statemachine.jobs.stored import INCONSISTENT_ROWS, StoredJobs, stored_job_tables
from tercet.net.statemachine.rows.layout import SCHEMAS, Rows
from tercet.net.statemachine.rows.table_keys import decode_key
from tercet.net.statemachine.values.codec import encode
from tercet.net.statemachine.values.shape import TABLE

#: The most rows of a table in one response.
ROWS_MAX: Final = 1000
_JOBS_PER_WORKER_MAX: Final = 10
_ROWS_PER_STEP: Final = 100
_NO_ROWS: Final = Group()


class Worker(msgspec.Struct):
    """A worker of a job table."""

    table: str  # ``MACHINE.FIELD``
    node: str
    process_id: int  # as in ``WorkerRow``
    job_count: int  # of its running jobs
    jobs: list[str]  # the keys of the oldest of them, as JSON


class BucketedRows(msgspec.Struct):
    """The first rows of a table. The count includes all."""

    rows: list[tuple[str, str]]  # the key as JSON, and its bucket in ``db.spread``
    row_count: int


async def find_workers(
    groups: Rows, leases: Iterable[int], may_inspect: Callable[[str], bool]
) -> dict[int, list[Worker]]:
    """Return the workers of each lease, in the state machines whose names pass ``may_inspect``."""
    workers: dict[int, list[Worker]] = {lease: [] for lease in leases}
    for machine in filter(may_inspect, machine_names(groups)):
        for field, table in stored_job_tables(groups, machine).items():
            with suppress(*INCONSISTENT_ROWS):  # the State machines view reports such a table
                for lease in [lease for lease in workers if lease in table.workers]:
                    workers[lease].append(_describe_worker(f"{machine}.{field}", table, lease))
                    await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
    return workers


def machine_names(groups: Rows) -> list[str]:
    """Return the names of the active state machines."""
    return [name.decode() for name in groups.get(SCHEMAS, _NO_ROWS)]


def _describe_worker(name: str, table: StoredJobs, lease: int) -> Worker:
    row = table.workers[lease]
    keys = islice(table.running_keys(lease), _JOBS_PER_WORKER_MAX)
    job_count = row.busy - len(row.cancelled)
    return Worker(name, row.node, row.process_id, job_count, [_as_json(key) for key in keys])


async def list_rows(groups: Rows, machine: str, field: str) -> BucketedRows:
    """Return the first rows of a table. Raises ``RpcRejected`` if there is no such table."""
    schema = msgspec.msgpack.decode(require_schema_row(groups, machine), type=Schema)
    if field not in schema.stored or schema.stored[field].shape.kind != TABLE:
        raise RpcRejected(Status.NOT_FOUND, f"{machine} has no table {field[:100]!r}")
    group, _ = locate_values(machine, schema, field)
    table = groups.get(group, _NO_ROWS)
    rows = []
    for row_key, _value in islice(table.scan(), ROWS_MAX):
        rows.append((_as_json(decode_key(row_key)), bucket_of_row(row_key)))
        if len(rows) % _ROWS_PER_STEP == 0:
            await trio.lowlevel.checkpoint()
    return BucketedRows(rows, len(table))


def _as_json(key: Any) -> str:
    return preview(encode(key)).json
