"""``snapshot status``: verify a file in etcd's own format, and summarize it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from tercet.core.etcd.snapshot import SECTOR_BYTES, Import, has_hash, snapshot_status

from ..context import Context
from ..errors import ERROR, Failure
from ..files import opened, verify_checksum
from ..output import log
from ..snapshot_source import as_snapshot, is_backend

if TYPE_CHECKING:
    from tercet.net.statemachine.admin.inspection import Summary


def status(context: Context) -> None:
    """Run ``snapshot status``, which verifies the file's checksum and scans every entry."""
    context.require(len(context.arguments) == 1, "snapshot status requires exactly one argument")
    printer = context.printer
    with as_snapshot(context.arguments[0]) as path, opened(path, "stat") as (read, size):
        if has_hash(size):
            verify_checksum(read, size, progress=lambda _: None)
        summary = snapshot_status(read, size)
        source = Import(read, size)
        machines = _machines(source)
    if not has_hash(size):
        if size % SECTOR_BYTES:
            raise Failure(ERROR, "the snapshot has an incomplete end: it is truncated. Use another one")
        # The database of an etcd member has no checksum either.
        log("warn", "the file has no checksum, so it was not verified; if it is a backup, it is truncated")
    # JSON output is one object, which includes the state machines. Other formats list them afterwards.
    if printer.format == "json":
        printer.show("db_status", summary, *machines)
        return
    # Scripts parse etcd's standard output. The temporary export of a backend would only name this build.
    if source.versions.build and not is_backend(context.arguments[0]):
        log("info", "saved by Tercet", build=source.versions.build, format=source.versions.format)
    printer.show("db_status", summary)
    if machines:
        printer.show("db_machines", machines)


def _machines(source: Import) -> list[Summary]:
    """Return the user state machines in a snapshot file."""
    if not any(source.machines()):
        return []
    from tercet.net.statemachine.admin.backup_rows import machine_rows_of
    from tercet.net.statemachine.admin.inspection import summarize

    try:
        return summarize(machine_rows_of(source))
    except (msgspec.DecodeError, UnicodeDecodeError) as problem:
        raise Failure(ERROR, f"the state machines in the snapshot are damaged: {problem}") from None
