"""``tercet backup``: save a snapshot into a directory that may share its disk with the member."""

from __future__ import annotations

import json
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from ...common.portable import limit_own_file_size, require_unix
from ...common.python_command import python_command
from ...storage.quota import DEFAULT_QUOTA_BYTES

_TERCETCTL: Final = python_command("-m", "tercet.net.cli.ctl")
_NAME_PATTERN: Final = "????????T??????Z.db"
_SNAPSHOTS_MAX: Final = 48
#: A member needs this multiple of its quota, and space for its log (docs/storage.md).
_QUOTA_FACTOR: Final = 3.5
_LOG_BYTES: Final = 200 << 20
#: One more segment of the log, and a margin.
_LOG_BYTES_MIN: Final = 80 << 20


@click.command()
@click.argument("directory", type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path))
def backup(directory: Path) -> None:
    """Save a snapshot in DIRECTORY, named after the time in UTC, and keep up to 48.

    The command first deletes the oldest snapshots until the disk has room for the new one and for the member.
    It never deletes the newest. Set ETCDCTL_ENDPOINTS to the member on this host. The other variables of
    tercetctl also apply, such as ETCDCTL_CACERT.
    """
    require_unix()
    for interrupted in directory.glob(f"{_NAME_PATTERN}.part"):
        interrupted.unlink()
    query = subprocess.run([*_TERCETCTL, "endpoint", "status", "-w", "json"], stdout=subprocess.PIPE)
    if query.returncode:
        _make_room(directory, _LOG_BYTES)  # a full disk may be what keeps the member from starting
        raise click.ClickException("no snapshot was saved, because the member did not report its size")
    status = json.loads(query.stdout)[0]["Status"]
    used_bytes = status["dbSizeInUse"]
    quota_bytes = max(status.get("dbSizeQuota", DEFAULT_QUOTA_BYTES), used_bytes)
    growth_bytes = int(_QUOTA_FACTOR * quota_bytes) + _LOG_BYTES - status["dbSize"]
    _make_room(directory, growth_bytes + used_bytes)
    _save(directory, used_bytes)
    excess_count = max(0, len(list(directory.glob(_NAME_PATTERN))) - _SNAPSHOTS_MAX)
    for snapshot in _older_snapshots(directory)[:excess_count]:
        snapshot.unlink()


def _current_name() -> str:
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}.db"


def _older_snapshots(directory: Path) -> list[Path]:
    """Return the snapshots that may be deleted, in the order of deletion."""
    snapshots = sorted(directory.glob(_NAME_PATTERN))
    current_name = _current_name()
    past = [snapshot for snapshot in snapshots if snapshot.name <= current_name]
    # After the clock was set back, the last one of either group may be the newest.
    future = snapshots[len(past) :]
    return future[:-1] + past[:-1]


def _make_room(directory: Path, needed_bytes: int) -> None:
    """Delete the oldest snapshots until ``needed_bytes`` are free, or only the newest is left."""
    # Measure once, because some file systems report freed space only after a delay.
    free_bytes = shutil.disk_usage(directory).free
    for snapshot in _older_snapshots(directory):
        if free_bytes >= needed_bytes:
            return
        free_bytes += snapshot.stat().st_size
        snapshot.unlink()
        click.echo(f"deleted {snapshot} to leave the member its disk space")


def _save(directory: Path, used_bytes: int) -> None:
    """Save a snapshot, unless the member could then no longer defragment or extend its log."""
    room_bytes = shutil.disk_usage(directory).free - used_bytes - _LOG_BYTES_MIN
    if room_bytes < used_bytes:
        raise click.ClickException(
            f"{directory} lacks {used_bytes - room_bytes:,} bytes for a snapshot; enlarge the disk"
        )
    # A snapshot may be larger than the database was a moment ago. tercetctl inherits this limit.
    limit_own_file_size(room_bytes)
    path = directory / _current_name()
    if subprocess.call([*_TERCETCTL, "snapshot", "save", path]):
        raise click.ClickException("no snapshot was saved")
