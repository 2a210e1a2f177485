"""``snapshot save``: download a file in etcd's own format."""

from __future__ import annotations

import math
import time
from typing import Final

from tercet.core.errors import TercetError
from tercet.net.client.snapshot_download import download_snapshot
from tercet.net.client.snapshot_receiver import Download, SnapshotFailed
from tercet.net.common.safeguards import Safeguard
from tercet.net.config.goflags.go_format import size_text
from tercet.net.real.part_file import PartFile

from ..calls import DEADLINE, report_error
from ..connect import connect, world
from ..context import Context
from ..errors import BAD_CONNECTION, ERROR, INTERRUPTED, Failure
from ..output import log, write
from ..settings import Settings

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
    with world().clock.timeout(timeout_seconds):
        return await _fetch(settings, path, allow_stale, allow_corrupt)
    raise Failure(ERROR, DEADLINE)


async def _fetch(settings: Settings, path: str, allow_stale: bool, allow_corrupt: bool) -> Download:
    """Download a snapshot to ``path``, which appears only once it is verified. Log each step."""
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
