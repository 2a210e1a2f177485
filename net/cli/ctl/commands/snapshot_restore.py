"""``snapshot restore``: create a data directory from a file in etcd's own format."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from tercet.core.data_format import UnsupportedFormat
from tercet.core.data_paths import DataPaths
from tercet.core.errors import CannotApply
from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.net.common.portable import locked_directory
from tercet.net.common.user_input import split_addresses
from tercet.net.config.urls import check_url, parse_cluster
from tercet.net.real.client_world import client_world
from tercet.net.startup.restore import RestoreError, RestoreOptions
from tercet.net.startup.restore import restore as restore_data_dir

from ..context import Context
from ..errors import ERROR, Failure
from ..files import reason
from ..output import log
from ..snapshot_source import as_snapshot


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
    # A pipe or a backend needs a temporary file. Put that on the disk that must hold the data anyway.
    parent = os.path.dirname(os.path.abspath(data_dir))
    export_directory = parent if os.path.isdir(parent) else None
    with as_snapshot(path, allow_damaged=options.skip_hash_check, directory=export_directory) as source:
        context.run(_restore, source, options, log_fields)


def _restore_options(context: Context) -> RestoreOptions:
    """Return the options that the flags select. Raise ``Failure`` for an invalid peer URL."""
    try:
        urls = sorted(map(check_url, split_addresses(context.text("initial-advertise-peer-urls")) or ("",)))
        cluster = parse_cluster(split_addresses(context.text("initial-cluster")))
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


def _one_at_a_time(data_dir: str) -> AbstractContextManager[None]:
    """Wait for another restore into this directory, so that the later one finds it in use."""
    # The directory itself must not exist before the checks have passed, so lock the nearest one above it.
    parent = next(filter(os.path.isdir, Path(data_dir).resolve().parents), "/")
    return locked_directory(str(parent), wait=True)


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
    log("info", "restoring snapshot", **paths)
    try:
        with _one_at_a_time(paths["data-dir"]), _removed_on_failure(paths["data-dir"], paths["wal-dir"]):
            await restore_data_dir(client_world("ctl"), path, options)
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
