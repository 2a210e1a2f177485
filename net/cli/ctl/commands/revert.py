"""``revert``: restore the keys of a prefix from an earlier revision or a snapshot. A Tercet extension."""

from __future__ import annotations

import sqlite3
import sys
import time
from contextlib import closing
from typing import Final

import trio

from tercet.net.client.rpc.identity import ClusterIdentity

from ..connect import connect
from ..context import Context
from ..errors import BAD_ARGS, BAD_FEATURE, INTERRUPTED, IO, Failure
from ..output import write, write_error
from ..revert.plan import Plan
from ..revert.procedure import Options, run_revert
from ..settings import Settings

PROGRESS_SECONDS: Final = 2.0  # Fixed: only decides what is logged.


def revert(context: Context) -> None:
    """``revert``. SIGINT ends the process immediately, which is as safe as any other interruption."""
    _check_usage(context)
    snapshot_path = context.text("from-snapshot")
    revision = context.number("to-revision")
    settings = context.settings()
    if context.printer.format != "simple":
        raise Failure(BAD_FEATURE, "revert supports only --write-out=simple")
    prefix = context.raw(0)
    terminal = _Terminal(is_confirmed=context.flag("yes"))
    try:
        with closing(Plan()) as plan:
            if snapshot_path:
                revision = _load_file(plan, snapshot_path, prefix, revision, terminal)
            options = Options(
                prefix,
                revision,
                snapshot=snapshot_path,
                baseline=context.number("keep-changes-after"),
                send_limit=settings.send_limit,
            )
            context.run(_revert, settings, plan, options, terminal)
    except sqlite3.Error as error:
        raise Failure(
            IO,
            f"cannot use the temporary file: {error}. Set TMPDIR to a directory with room for "
            "the keys and values of the prefix, and run the command again",
        ) from None


def _check_usage(context: Context) -> None:
    """Raise ``Failure`` unless the command line has one prefix, valid revisions, and a target."""
    context.require(len(context.arguments) == 1, 'revert needs one prefix; "" selects all keys')
    for name in ("to-revision", "keep-changes-after"):
        if name in context.given:
            number = context.number(name)
            context.require(number >= 1, f"--{name} must be at least 1, got {number}")
    if "from-snapshot" in context.given:
        context.require(bool(context.text("from-snapshot")), "--from-snapshot needs a file name")
    else:
        context.require("to-revision" in context.given, "revert needs --to-revision or --from-snapshot")


def _load_file(plan: Plan, path: str, prefix: bytes, revision: int, terminal: _Terminal) -> int:
    """Load the target from a file, and return its revision. ``revision`` 0 selects the latest one."""
    from ..files import opened  # lazy: etcd's file formats are slow to import
    from ..revert.snapshot import load_snapshot
    from ..snapshot_source import as_snapshot

    with as_snapshot(path) as snapshot, opened(snapshot) as (read, size):
        return load_snapshot(plan, read, size, prefix, revision, terminal.progress)


async def _revert(settings: Settings, plan: Plan, options: Options, terminal: _Terminal) -> None:
    # Revisions and leases mean nothing in another cluster, so a failover must not reach one.
    async with connect(settings, identity=ClusterIdentity()) as client:
        await run_revert(client, plan, options, terminal)


class _Terminal:
    """The ``Operator`` on the standard streams."""

    def __init__(self, *, is_confirmed: bool) -> None:
        self._is_confirmed = is_confirmed
        self._next_progress_at = time.monotonic() + PROGRESS_SECONDS

    def show(self, line: str) -> None:
        write(f"{line}\n")

    def progress(self, line: str) -> None:
        if time.monotonic() >= self._next_progress_at:
            self._next_progress_at = time.monotonic() + PROGRESS_SECONDS
            write_error(f"{line}\n")

    async def confirm(self) -> None:
        if self._is_confirmed:
            return
        if sys.stdin is None or not sys.stdin.isatty():
            raise Failure(BAD_ARGS, "nothing was changed: without a terminal, confirm with --yes")
        write_error('Type "yes" to make these changes: ')
        # In a thread, so that the watch continues.
        answer = await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True)
        if answer.strip() != "yes":
            raise Failure(INTERRUPTED, "nothing was changed")
