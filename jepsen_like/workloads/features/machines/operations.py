"""Drive imports, renamings and deletions, and check their rules on names that have no class.

An operation is an import, a renaming or a deletion of a state machine. A client drives it with ``Manage``
requests, which all carry the operation's ID and may be repeated. An export consists of a schema and of rows,
and an import sends those rows in several requests, called parts. A row's ``group`` names the table or the
internal collection, such as the timers, that it belongs to.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import msgpack
from msgspec.structs import replace

from tercet.core.machine_rows import Fence
from tercet.core.rpc_errors import NO_SPACE, RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.admin import protocol
from tercet.net.statemachine.evolution.schema import Schema
from tercet.net.statemachine.rows.layout import EVENTS, TIMERS, Event, Timer
from tercet.sim.common.objects import ObjectId

from ..base import FeatureClient, Indeterminate, retry_if_unknown
from .requests import (
    expect_ok,
    expect_status,
    export,
    poll_until_timeout,
    send_allowing_rejection,
    unique_number,
    was_time_reset,
)

Manage: TypeAlias = rpc.ManageRequest
_Row: TypeAlias = rpc.MachineRow
_ROWS_PER_PART: Final = 20  # of an import, unless the member's limit is lower


class _InvalidRequest(NamedTuple):
    """A request to the Machines service, and the status with which it must fail."""

    method: str
    request: Any
    expected_status: Status


def random_operation_id(rng: Random) -> int:
    """Return an ID for an import, a renaming or a deletion: any 64-bit number but 0."""
    return rng.randrange(1, 1 << 64)


def import_request(exported: rpc.ExportResponse, machine: str, operation_id: int) -> Manage:
    """Return the request that starts an import of ``exported`` under the name ``machine``.

    The request has no rows; later requests send those. With ``replace``, the cluster first deletes any state
    that the name already has. ``time_shift`` is how far ``ResetTime`` had set the replicated time back when
    the state was exported.
    """
    return Manage(
        kind=Manage.IMPORT,
        id=operation_id,
        machine=machine,
        replace=True,
        schema=exported.schema,
        row_count=exported.row_count,
        time_shift=exported.time_shift,
        # The checksum identifies the data of an import. Any text that is unique to this import will do.
        checksum=str(operation_id),
        size=sum(len(row.key) + len(row.value) for row in exported.rows),
    )


def _copy_with(request: Manage, **changes: Any) -> Manage:
    """Return a copy of a request with other values for some fields."""
    fields = {field.name: value for field, value in request.ListFields()}
    fields.update(changes)
    return Manage(**fields)


async def _send_and_get_progress(feature: FeatureClient, request: Manage) -> Any:
    """Send a ``Manage`` request, and return the response, which has the progress of its operation.

    Raises:
        Indeterminate: The outcome is unknown, or the database is full.
        Anomaly: The cluster has rejected the request for another reason.
    """
    response = await send_allowing_rejection(feature, "Manage", request)
    if isinstance(response, RpcError) and response.code == Status.RESOURCE_EXHAUSTED:
        raise Indeterminate(NO_SPACE.message) from NO_SPACE.fresh()
    feature.check(not isinstance(response, RpcError), f"an operation on {request.machine} failed: {response}")
    return response


async def complete_operation(feature: FeatureClient, request: Manage, rows: Sequence[_Row] = ()) -> None:
    """Start or continue an import, a renaming or a deletion, and wait until it is done.

    After ``Indeterminate``, it is safe to call this again with the same arguments.

    Args:
        request: The request that starts the operation.
        rows: All rows of an import. The other operations have none.
    """
    async for _ in poll_until_timeout(feature, waiting_for=f"an operation on {request.machine}"):
        # The first of these requests starts the operation. The repetitions only ask for its progress.
        progress = await _send_and_get_progress(feature, request)
        while rows and _accepts_rows(progress):
            progress = await _send_next_rows(feature, request, rows, start=progress.rows_stored)
        if progress.is_done:
            return


def _accepts_rows(progress: Any) -> bool:
    """Return whether an import waits for rows. With ``replace``, the leader first deletes the old ones."""
    return not progress.is_done and not progress.is_deleting


async def _send_next_rows(feature: FeatureClient, request: Manage, rows: Sequence[_Row], start: int) -> Any:
    """Send the next rows of an import, check that the cluster has stored them, and return its progress.

    Args:
        request: The request that has started the import.
        rows: All rows of the import.
        start: The number of rows that the cluster already has.
    """
    part_size = min(protocol.ROWS_MAX, _ROWS_PER_PART)
    end = min(len(rows), start + part_size)
    part = _copy_with(
        request,
        has_started=True,
        schema=b"",  # only the starting request needs it
        offset=start,
        rows=rows[start:end],
        is_last=end == len(rows),
    )
    # A quarter of the parts are sent twice. The cluster must ignore the duplicate.
    copies = feature.rng.choice((1, 1, 1, 2))
    for _ in range(copies):
        progress = await retry_if_unknown(partial(_send_and_get_progress, feature, part))
    _check_import_progress(feature, progress, rows_sent=end, rows_total=len(rows))
    return progress


def _check_import_progress(feature: FeatureClient, progress: Any, *, rows_sent: int, rows_total: int) -> None:
    """Check that an import is either done, or has stored the rows sent so far and still lacks others."""
    has_all_sent_rows = progress.rows_stored >= rows_sent
    lacks_rows = progress.rows_stored < rows_total  # the last row must complete the import
    text = f"an import has {progress.rows_stored} rows and is not done after {rows_sent} of {rows_total}"
    feature.check(progress.is_done or (has_all_sent_rows and lacks_rows), text)


async def delete_if_stored(feature: FeatureClient, name: str) -> None:
    """Delete the state or the unfinished import with this name, if there is one."""
    deletion = Manage(kind=Manage.DELETE, id=unique_number(feature), machine=name)
    async for _ in poll_until_timeout(feature, waiting_for=f"the deletion of {name}"):
        response = await send_allowing_rejection(feature, "Manage", deletion)
        if not isinstance(response, RpcError):
            if response.is_done:
                return
        elif response.code == Status.NOT_FOUND:
            return


async def check_operations(feature: FeatureClient, exported: rpc.ExportResponse, name: str) -> None:
    """Check that an import reproduces an exported state under a new name, and that a deletion removes it.

    No member has a class for that name, and no later check uses it, so a delayed request can do no harm.
    """
    feature.involve(ObjectId.machine(name))
    # An import must keep the position of a subscription, but drop the lock of its consumer.
    consumer_lock = Fence(key=b"lock", create_revision=1, lease=0)
    state_to_import = _with_subscription_and_timer(exported, consumer_lock)
    expected_state = _with_subscription_and_timer(exported, consumer_lock=None)

    request = await _start_import(feature, name, state_to_import)
    await _check_rejections_during_import(feature, request)
    await _check_not_listed_as_usable(feature, name)
    if feature.rng.random() < 0.7:  # otherwise the deletion abandons the unfinished import
        await _finish_import(feature, request, state_to_import.rows)
        await _compare_exported_state(feature, name, expected_state)
    await _check_deletion(feature, name, state_to_import.rows)


async def _start_import(feature: FeatureClient, new_name: str, state: rpc.ExportResponse) -> Manage:
    """Start to import a state under an unused name, without sending rows. Return the starting request."""
    request = import_request(state, new_name, operation_id=unique_number(feature))
    # The name is new, so the import must work with and without ``replace``.
    request = _copy_with(request, replace=feature.rng.random() < 0.5)
    await _send_and_get_progress(feature, request)
    return request


async def _check_rejections_during_import(feature: FeatureClient, request: Manage) -> None:
    """Check that some random invalid requests are rejected while the import of ``request`` is unfinished."""
    candidates = [*_invalid_operations(feature, request), *_invalid_reads(request.machine)]
    invalid_requests = feature.rng.sample(candidates, k=4)
    checks = [
        partial(expect_status, feature, invalid.method, invalid.request, invalid.expected_status)
        for invalid in invalid_requests
    ]
    await feature.concurrently(*checks)


def _invalid_operations(feature: FeatureClient, request: Manage) -> list[_InvalidRequest]:
    """Return ``Manage`` requests that must fail while the import of ``request`` is unfinished."""
    name = request.machine
    other_name = f"{name}-2"

    # Each of the following has a new ID, so the cluster cannot take it for a repetition of ``request``.
    # This one claims to continue an import, although none has started with its ID.
    part_of_unknown_import = _copy_with(request, id=unique_number(feature), has_started=True)
    # A new ID may take over the unfinished import only if it has the same checksum.
    import_of_other_data = _copy_with(request, id=unique_number(feature), checksum="other")
    # A state machine cannot be renamed before its import is complete.
    renaming = Manage(kind=Manage.RENAME, id=unique_number(feature), machine=other_name, source=name)
    return [
        _InvalidRequest("Manage", part_of_unknown_import, Status.FAILED_PRECONDITION),
        _InvalidRequest("Manage", import_of_other_data, Status.FAILED_PRECONDITION),
        _InvalidRequest("Manage", renaming, Status.FAILED_PRECONDITION),
    ]


def _invalid_reads(name: str) -> list[_InvalidRequest]:
    """Return the reads of a state machine, all of which must fail while it is being imported."""
    return [
        _InvalidRequest("Inspect", rpc.InspectRequest(machine=name), Status.FAILED_PRECONDITION),
        _InvalidRequest("Events", rpc.EventsRequest(machine=name), Status.FAILED_PRECONDITION),
        _InvalidRequest("Call", rpc.CallRequest(machine=name, method="read"), Status.FAILED_PRECONDITION),
    ]


async def _check_not_listed_as_usable(feature: FeatureClient, name: str) -> None:
    """Check that ``List`` omits a state machine that is being imported, or shows it with a problem."""
    listed = await expect_ok(feature, "List", rpc.ListMachinesRequest())
    is_usable = any(machine.name == name and not machine.problem for machine in listed.machines)
    feature.check(not is_usable, f"{name} is listed without a problem during its import")


async def _finish_import(feature: FeatureClient, request: Manage, rows: Sequence[_Row]) -> None:
    """Finish the import that ``request`` has started, and check that its name is then taken."""
    # Continue under the same ID, or under a new one, as when an operator runs the import command again.
    operation_id = feature.rng.choice((request.id, unique_number(feature)))
    await retry_if_unknown(partial(complete_operation, feature, _copy_with(request, id=operation_id), rows))
    # The name now exists, so another import needs ``replace``.
    second_import = _copy_with(request, id=unique_number(feature), replace=False)
    await expect_status(feature, "Manage", second_import, Status.ALREADY_EXISTS)


async def _compare_exported_state(feature: FeatureClient, name: str, expected: rpc.ExportResponse) -> None:
    """Export a state machine, and check that it has the expected schema and rows."""
    actual = await export(feature, name)
    feature.check_equal(
        "the schema after an import",
        _schema_without_row_summary(actual),
        _schema_without_row_summary(expected),
    )
    feature.check_equal(
        "the rows after an import", _comparable_rows(feature, actual), _comparable_rows(feature, expected)
    )


async def _check_deletion(feature: FeatureClient, name: str, rows: Sequence[_Row]) -> None:
    """Delete a state machine while a subscriber waits for its next event, and check that it is gone.

    Args:
        rows: The state machine's rows, which show the number of its last event.
    """
    events = [msgpack.decode(row.value, type=Event) for row in rows if row.group == EVENTS]
    last_event = max(event.number for event in events)
    deletion = Manage(kind=Manage.DELETE, id=unique_number(feature), machine=name)

    subscribe = partial(_check_no_event_arrives, feature, name, after=last_event)
    delete = partial(retry_if_unknown, partial(complete_operation, feature, deletion))
    await feature.concurrently(subscribe, delete)
    await expect_status(feature, "Inspect", rpc.InspectRequest(machine=name), Status.NOT_FOUND)


async def _check_no_event_arrives(feature: FeatureClient, name: str, after: int) -> None:
    """Wait briefly for an event of a state machine that is being deleted. Accept an error, but no event."""
    response = await send_allowing_rejection(
        feature, "Events", rpc.EventsRequest(machine=name, after=after, wait_ms=100)
    )
    feature.check(isinstance(response, RpcError) or not response.events, f"a deletion has emitted {response}")


def _with_subscription_and_timer(
    exported: rpc.ExportResponse, consumer_lock: Fence | None
) -> rpc.ExportResponse:
    """Return a copy of an export with two rows that the workload's own state never has.

    These are a named subscription that has acknowledged the first event, and a timer that is long overdue.

    Args:
        consumer_lock: The lock of the subscription's consumer, or None if it has none.
    """
    position = 1
    subscription_row = _Row(group="/subscriptions", key=b"s", value=msgpack.encode([position, consumer_lock]))
    timer = Timer(name="overdue", due=0.0, method="ship", arguments="")
    timer_row = _Row(group=TIMERS, key=timer.name.encode(), value=msgpack.encode(timer))
    rows = [*exported.rows, subscription_row, timer_row]
    # An export is ordered by group. The sort is stable, so it keeps the order within each group.
    rows.sort(key=lambda row: row.group)
    return rpc.ExportResponse(
        schema=exported.schema, time_shift=exported.time_shift, row_count=len(rows), rows=rows
    )


def _schema_without_row_summary(exported: rpc.ExportResponse) -> bytes:
    """Return an export's encoded schema without ``exported``, its summary of the rows.

    The check adds rows to an export without updating that summary, so the summaries are not comparable.
    """
    schema = msgpack.decode(exported.schema, type=Schema)
    return msgpack.encode(replace(schema, exported=None))


def _comparable_rows(feature: FeatureClient, exported: rpc.ExportResponse) -> list[tuple[str, bytes, bytes]]:
    """Return the group, key and value of each row of an export, as far as an import must preserve them."""
    # After a reset of the replicated time, an import adjusts the times of timers and keys, so omit those.
    are_times_adjusted = was_time_reset(feature)
    rows = []
    for row in exported.rows:
        may_have_changed = are_times_adjusted and row.group in (TIMERS, "/keys")
        value = b"" if may_have_changed else row.value
        rows.append((row.group, row.key, value))
    return rows
