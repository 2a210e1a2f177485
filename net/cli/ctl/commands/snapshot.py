"""``snapshot save``, ``status`` and ``restore``: files in etcd's own format."""

from __future__ import annotations

import math
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from tercet.core.data_format import UnsupportedFormat
from tercet.core.data_paths import DataPaths
from tercet.core.errors import CannotApply, TercetError
from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.net.common.safeguards import Safeguard
from tercet.net.common.user_input import split_list
from tercet.net.config.goflags.go_format import size_text
from tercet.net.config.urls import check_url, parse_cluster

from ..calls import DEADLINE, report_error
from ..context import Context
from ..errors import BAD_CONNECTION, ERROR, INTERRUPTED, Failure
from ..output import log, write
from ..settings import Settings

if TYPE_CHECKING:
    from tercet.core.etcd.snapshot import Import
    from tercet.net.client.snapshot_download import Download
    from tercet.net.startup.restore import RestoreOptions
    from tercet.net.statemachine.admin.inspection import Summary

_LOGIN_ADVICE: Final = (
    "a login with a password needs a quorum; without one, pass the client certificate of a user with the root"
    " role, or stop the member and copy its data directory"
)


def save(context: Context) -> None:
    """Run ``snapshot save``. Only an explicit ``--command-timeout`` limits the whole command."""
    context.require(len(context.arguments) == 1, "snapshot save expects one argument <filename>")
    path = context.arguments[0]
    settings = context.settings()
    if len(settings.endpoints) != 1:
        several = " ".join(settings.endpoints)
        raise Failure(
            INTERRUPTED, f"snapshot must be requested to one selected node, not multiple [{several}]"
        )
    timeout_seconds = max(settings.command_timeout, 0.0) if "command-timeout" in context.chosen else math.inf
    allow_stale = context.flag("allow-stale") or not Safeguard.STALE_SNAPSHOT.is_enabled(context.environment)
    allow_corrupt = context.flag("allow-stale") or not Safeguard.CORRUPT_SNAPSHOT.is_enabled(
        context.environment
    )
    try:
        download = context.run(_save, settings, path, timeout_seconds, allow_stale, allow_corrupt)
    except Failure as failure:
        has_login_failed = failure.status == BAD_CONNECTION and settings.login is not None
        if has_login_failed and allow_stale:
            log("warn", _LOGIN_ADVICE)
        # etcdctl exits with the status INTERRUPTED for any error of the download.
        raise Failure(INTERRUPTED if failure.status == ERROR else failure.status, failure.text) from None
    write(f"Snapshot saved at {path}\n")
    if download.version:
        write(f"Server version {download.version}\n")
    if allow_stale:
        write(f"Revision {download.revision}, possibly stale: the cluster may have later writes\n")


async def _save(
    settings: Settings, path: str, timeout_seconds: float, allow_stale: bool, allow_corrupt: bool
) -> Download:
    """Save a snapshot to a file within ``timeout_seconds``."""
    from ..connect import world

    with world().clock.timeout(timeout_seconds):
        return await _fetch(settings, path, allow_stale, allow_corrupt)
    raise Failure(ERROR, DEADLINE)


async def _fetch(settings: Settings, path: str, allow_stale: bool, allow_corrupt: bool) -> Download:
    """Download a snapshot to ``path``, which appears only once it is verified. Log each step."""
    from tercet.net.client.snapshot_download import SnapshotFailed, download_snapshot
    from tercet.net.real.part_file import PartFile

    from ..connect import connect

    endpoint = settings.endpoints[0]
    file = PartFile(path)
    try:
        log("info", "created temporary db file", path=file.part)
        started = time.monotonic()
        async with connect(settings) as client:
            log("info", "fetching snapshot", endpoint=endpoint)
            download = await download_snapshot(
                client, file, allow_stale=allow_stale, allow_corrupt=allow_corrupt
            )
        took = round(time.monotonic() - started, 6)
        log("info", "fetched snapshot", endpoint=endpoint, size=size_text(download.size), took=took)
        file.finish()
        log("info", "saved", path=path, revision=download.revision)
        return download
    except SnapshotFailed as error:
        advice = ""
        if error.safeguard is not None:
            advice = f"; to save it anyway, pass --allow-stale or set {error.safeguard.override}"
        raise Failure(INTERRUPTED, f"{error}{advice}") from None
    except TercetError as error:
        raise Failure(ERROR, report_error(error)) from None
    finally:
        file.close()


def status(context: Context) -> None:
    """Run ``snapshot status``, which verifies the file's checksum and scans every entry."""
    context.require(len(context.arguments) == 1, "snapshot status requires exactly one argument")
    printer = context.printer
    from tercet.core.etcd.snapshot import SECTOR_BYTES, Import, has_hash, snapshot_status

    from ..backend_export import as_snapshot
    from ..files import opened, verify_checksum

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
    if source.versions.build and path == context.arguments[0]:
        log("info", "saved by Tercet", build=source.versions.build, format=source.versions.format)
    printer.show("db_status", summary)
    if machines:
        printer.show("db_machines", machines)


def _machines(source: Import) -> list[Summary]:
    """Return the user state machines in a snapshot file."""
    import msgspec

    if not any(source.machines()):
        return []
    from tercet.net.statemachine.admin.backup_rows import machine_rows_of
    from tercet.net.statemachine.admin.inspection import summarize

    try:
        return summarize(machine_rows_of(source))
    except (msgspec.DecodeError, UnicodeDecodeError) as problem:
        raise Failure(ERROR, f"the state machines in the snapshot are damaged: {problem}") from None


def restore(context: Context) -> None:
    """Run ``snapshot restore``: create the data directory for one member of a new cluster."""
    context.require(len(context.arguments) == 1, "snapshot restore requires exactly one argument")
    context.require(
        context.flag("mark-compacted") == (context.number("bump-revision") > 0),
        "--mark-compacted required if --revision-bump > 0",
    )
    path = context.arguments[0]
    options = _restore_options(context)
    data_dir = options.data_dir or f"{options.name}.etcd"
    log_fields = {
        "path": path,
        "wal-dir": DataPaths(data_dir, options.wal_dir).wal,
        "data-dir": data_dir,
        "snap-dir": DataPaths(data_dir).snap,
    }
    from ..backend_export import as_snapshot

    # A backend is first exported to a temporary file. Put that on the disk that must hold the data anyway.
    parent = os.path.dirname(os.path.abspath(data_dir))
    export_directory = parent if os.path.isdir(parent) else None
    with as_snapshot(path, allow_damaged=options.skip_hash_check, directory=export_directory) as source:
        context.run(_restore, source, options, log_fields)


def _restore_options(context: Context) -> RestoreOptions:
    """Return the options that the flags select. Raise ``Failure`` for an invalid peer URL."""
    from tercet.net.startup.restore import RestoreOptions

    try:
        urls = sorted(map(check_url, split_list(context.text("initial-advertise-peer-urls")) or ("",)))
        cluster = parse_cluster(split_list(context.text("initial-cluster")))
    except ValueError as error:
        raise Failure(ERROR, str(error)) from None
    return RestoreOptions(
        name=context.text("name"),
        data_dir=context.text("data-dir"),
        wal_dir=context.text("wal-dir"),
        initial_cluster=cluster,
        initial_cluster_token=context.text("initial-cluster-token"),
        initial_advertise_peer_urls=tuple(urls),
        skip_hash_check=context.flag("skip-hash-check"),
        bump_revision=context.number("bump-revision"),
        mark_compacted=context.flag("mark-compacted"),
    )


@contextmanager
def _removed_on_failure(data_dir: str, wal_dir: str) -> Iterator[None]:
    """Remove the directories that a failed restore has created, so that the command can be repeated."""
    paths = (wal_dir, DataPaths(data_dir).member, data_dir)
    new_paths = [path for path in paths if not os.path.lexists(path)]
    try:
        yield
    except (OSError, DamagedDatabase):
        for path in new_paths:
            shutil.rmtree(path, ignore_errors=True)
        raise


async def _restore(path: str, options: RestoreOptions, paths: dict[str, str]) -> None:
    """Create the data directory from a snapshot file. ``paths`` are the fields of the log lines."""
    from tercet.net.startup.restore import RestoreError
    from tercet.net.startup.restore import restore as restore_data_dir

    from ..connect import world
    from ..files import reason

    log("info", "restoring snapshot", **paths)
    try:
        with _removed_on_failure(paths["data-dir"], paths["wal-dir"]):
            await restore_data_dir(world(), path, options)
    except (RestoreError, UnsupportedFormat, CannotApply) as error:
        raise Failure(ERROR, str(error)) from None
    except DamagedDatabase:
        raise Failure(ERROR, "invalid database") from None
    except OSError as problem:
        text = reason(problem)
        if problem.filename:
            operation = "read" if problem.filename == path else "mkdir"
            text = f"{operation} {problem.filename}: {text}"
        raise Failure(ERROR, text) from None
    for member, _, urls in options.config().members():
        log("info", "added member", **{"added-peer-id": f"{member:x}", "added-peer-peer-urls": list(urls)})
    log("info", "restored snapshot", **paths)
