"""The console's reads of state machines on the serving member: workers, rows by bucket, and whole values.

All need the permission of the ``Inspect`` RPC, which the caller checks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from typing import Any, Final

import msgspec
import trio

from tercet.core.assignment import bucket_of_row
from tercet.core.group import Group
from tercet.core.mvcc.incremental import Pace
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.net.statemachine.admin.key_selection import ALL_KEYS, search_range
from tercet.net.statemachine.admin.operations import require_schema_row
from tercet.net.statemachine.admin.preview import complete_json, preview
from tercet.net.statemachine.deployment.rewrite import locate_values
from tercet.net.statemachine.evolution.schema import Schema
from tercet.net.statemachine.jobs.stored import INCONSISTENT_ROWS, StoredJobs, stored_job_tables
from tercet.net.statemachine.rows.layout import SCHEMAS, Rows
from tercet.net.statemachine.rows.table_keys import decode_key
from tercet.net.values.codec import encode
from tercet.net.values.shape import TABLE
from tercet.net.values.unset_fields import json_without_marks
from tercet.net.world import Compute

#: The most rows of a table that one response names.
ROWS_MAX: Final = 1000
_JOBS_PER_WORKER_MAX: Final = 10
_KEYS_PER_NAMED_ROW: Final = 10  # the work for one, in the unit of ``Pace``
_NO_ROWS: Final = Group()


class Worker(msgspec.Struct):
    """A worker of a job table."""

    table: str  # ``MACHINE.FIELD``
    node: str
    process_id: int  # as in ``WorkerRow``
    job_count: int  # of its running jobs
    jobs: list[str]  # the keys of the oldest of them, as JSON


class BucketedRows(msgspec.Struct):
    """The rows of a table in the buckets of ``db.spread``."""

    counts: dict[str, int]  # of all rows, by bucket
    rows: list[tuple[str, str]]  # the first ones that match the search: the key as JSON, and its bucket
    match_count: int
    search_problem: str  # why the search fits no key; otherwise ""


class WholeValue(msgspec.Struct):
    """A value that is not cut."""

    digest: str
    json: str | None  # as text, so that the page rounds no number; None: the page has sent this digest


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


async def list_rows(groups: Rows, machine: str, field: str, search: str) -> BucketedRows:
    """Count all rows of a table, and name the first that match an ``InspectRequest.search``, or "" for all.

    Raises ``RpcRejected`` if there is no such table.
    """
    schema = msgspec.msgpack.decode(require_schema_row(groups, machine), type=Schema)
    if field not in schema.stored or schema.stored[field].shape.kind != TABLE:
        raise RpcRejected(Status.NOT_FOUND, f"{machine} has no table {field[:100]!r}")
    search_problem = ""
    try:
        start, stop = (
            search_range(schema.stored[field].shape.parts["key"], field, search) if search else ALL_KEYS
        )
    except RpcRejected as error:  # the shares are still known
        search_problem = error.message
        start = stop = b""
    group, _ = locate_values(machine, schema, field)
    counts = Counter[str]()
    rows: list[tuple[str, str]] = []
    match_count = 0
    pace = Pace()
    for row_key in groups.get(group, _NO_ROWS).copy():
        bucket = bucket_of_row(row_key)
        counts[bucket] += 1
        is_match = start <= row_key and (stop is None or row_key < stop)
        match_count += is_match
        is_named = is_match and len(rows) < ROWS_MAX
        if is_named:
            rows.append((_as_json(decode_key(row_key)), bucket))
        if pace.add(keys=_KEYS_PER_NAMED_ROW if is_named else 1):
            await trio.lowlevel.checkpoint()
    return BucketedRows(counts, rows, match_count, search_problem)


async def read_whole_value(compute: Compute, data: bytes, known_digest: str) -> WholeValue:
    """Convert a result of ``read_stored_value``, unless the page has it. A long list can take a second."""
    digest = blake2b(data, digest_size=16).hexdigest()
    if digest == known_digest:
        return WholeValue(digest, json=None)
    return WholeValue(digest, await compute.run(lambda: json_without_marks(complete_json(data))))


def _as_json(key: Any) -> str:
    return preview(encode(key)).json
