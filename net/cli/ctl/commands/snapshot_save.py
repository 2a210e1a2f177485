"""``snapshot save``: download a file in etcd's own format."""

from __future__ import annotations

import math
import time
from typing import Final

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.cluster.snapshot_receiver import (
    SNAPSHOT_PATH,
    STALL_SECONDS,
    Download,
    SnapshotFailed,
    SnapshotReceiver,
)
from tercet.net.client.rpc.errors import RequestTimedOut
from tercet.net.common.safeguards import Safeguard
from tercet.net.config.goflags.go_format import size_text
from tercet.net.real.pipes import messages_apart_from, open_output

from ..blocking_client import BlockingClient
from ..calls import DEADLINE, report_error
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
    with messages_apart_from(path):
        _save_and_report(context, path)


def _save_and_report(context: Context, path: str) -> None:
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
        download = _save(settings, path, timeout_seconds, allow_stale, allow_corrupt)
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


def _save(
    settings: Settings, path: str, timeout_seconds: float, allow_stale: bool, allow_corrupt: bool
) -> Download:
    """Download a snapshot to ``path``, which appears only once it is verified. Log each step."""
    deadline = time.monotonic() + timeout_seconds
    request_seconds = min(max(settings.command_timeout, settings.dial_timeout, 0.0), timeout_seconds)
    endpoint = settings.endpoints[0]
    file = open_output(path)
    try:
        log("info", "created temporary db file", path=file.part)
        started = time.monotonic()
        receiver = SnapshotReceiver(file, allow_stale=allow_stale, allow_corrupt=allow_corrupt)
        with BlockingClient(settings._replace(command_timeout=request_seconds)) as client:
            log("info", "fetching snapshot", endpoint=endpoint)
            if not allow_stale:
                with receiver.reading():
                    receiver.revision_min = _read_current_revision(client)
            _receive(client, receiver, max(STALL_SECONDS, request_seconds), deadline)
        download = receiver.finish()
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


def _read_current_revision(client: BlockingClient) -> int:
    """Wait until the member is current, and return its revision."""
    request = rpc.RangeRequest(key=b"\0", count_only=True)
    try:
        return client.call("/etcdserverpb.KV/Range", request, rpc.RangeResponse).header.revision
    except RequestTimedOut as timeout:
        # The cause shows whether the member is down, or lacks a quorum. --allow-stale helps with the latter.
        if isinstance(timeout.__cause__, TercetError):
            raise timeout.__cause__ from None
        raise


def _receive(
    client: BlockingClient, receiver: SnapshotReceiver, stall_seconds: float, deadline: float
) -> None:
    """Pass the whole stream to the receiver by the ``deadline``, a time of the monotonic clock."""
    messages = client.stream(SNAPSHOT_PATH, rpc.SnapshotRequest(), receiver.metadata, stall_seconds, deadline)
    try:
        with receiver.streaming():
            for message in messages:
                if receiver.receive(message):
                    receiver.write()
    except TimeoutError:
        if time.monotonic() >= deadline:
            raise Failure(ERROR, DEADLINE) from None
        raise receiver.stalled(stall_seconds) from None
