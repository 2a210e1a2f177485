"""``tercet backup``: save a snapshot into a directory that may share its disk with the member."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from ...common.portable import limit_own_file_size, locked_directory, require_unix
from ...common.python_command import python_command
from ...common.secret_variables import has_secret
from ...config.goflags.parser import Parsed
from ...storage.quota import DEFAULT_QUOTA_BYTES
from ...tls.mismatch import SecretMismatch
from .blocking_client import dial_http1, read_metrics
from .context import Context
from .definitions.etcdctl import ETCDCTL
from .errors import Failure
from .settings import Settings

_TERCETCTL: Final = python_command("-m", "tercet.net.cli.ctl")
#: The first time orders the snapshots as they were saved. If the clock had another one, that follows.
_NAME: Final = re.compile(r"(?P<date>\d{8})T(?P<time>\d{6})Z(-\d{8}T\d{6}Z)?\.db")
_SNAPSHOTS_MAX: Final = 48
#: A member needs this multiple of its quota, and space for its log (docs/storage.md).
_QUOTA_FACTOR: Final = 3.5
_LOG_BYTES: Final = 200 << 20
#: One more segment of the log, and a margin.
_LOG_BYTES_MIN: Final = 80 << 20
#: Less than any member takes, because it preallocates a segment of the log.
_MEMBER_BYTES_MIN: Final = 32 << 20
#: The snapshot of a small database consists mostly of partly filled pages.
_SNAPSHOT_OVERHEAD_BYTES: Final = 1 << 20
_METRICS_SECONDS: Final = 30.0  # Fixed: the backup continues without the metrics.
_RESPONSE_SECONDS: Final = 30.0  # Fixed: a member on the same host that is silent for this long is hung.


@click.command()
@click.argument("directory", type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path))
def backup(directory: Path) -> None:
    """Save a snapshot in DIRECTORY, named after the time in UTC, and keep up to 48.

    The command first deletes the oldest snapshots if that makes needed room: for the new one, and for a
    member on the same disk. It never deletes the newest, which has the last name even if the clock has gone
    back.

    Set ETCDCTL_ENDPOINTS to the member on this host. The other variables of tercetctl also apply, such as
    TERCET_SECRET or ETCDCTL_CACERT.
    """
    require_unix()
    try:
        # A second command would delete this one's unfinished file, and count on the same room.
        with locked_directory(str(directory)):
            _back_up(directory)
    except BlockingIOError:
        raise click.ClickException(
            f"no snapshot was saved or deleted: another backup into {directory} is still running"
        ) from None


def _back_up(directory: Path) -> None:
    for interrupted in directory.glob("*.part"):
        if _NAME.fullmatch(interrupted.stem):
            interrupted.unlink()
    query = subprocess.run([*_TERCETCTL, "endpoint", "status", "-w", "json"], stdout=subprocess.PIPE)
    if query.returncode:
        settings = _connection_settings()
        if any(_responds(settings, endpoint) for endpoint in settings.endpoints):
            raise click.ClickException(
                "no snapshot was saved or deleted: the member is running, but the request for its size "
                f"failed; check the error above, ETCDCTL_ENDPOINTS and the credentials ({_tls_variables()})"
            )
        if _may_contain_member(directory):
            _make_room(directory, [_LOG_BYTES])  # a full disk may be what keeps the member from starting
        raise click.ClickException("no snapshot was saved, because the member does not respond")
    report = json.loads(query.stdout)[0]
    status = report["Status"]
    used_bytes = status["dbSizeInUse"]
    if _may_share_disk(directory, report["Endpoint"], status["dbSize"]):
        quota_bytes = max(status.get("dbSizeQuota", DEFAULT_QUOTA_BYTES), used_bytes)
        reserved_bytes = used_bytes + _LOG_BYTES_MIN  # to defragment, and to extend the log
        # If the disk is too small for the quota, the database can at least double until the next backup.
        goals = [
            int(_QUOTA_FACTOR * size) + _LOG_BYTES - status["dbSize"] + used_bytes
            for size in (quota_bytes, min(quota_bytes, 2 * used_bytes))
        ]
        goals.append(reserved_bytes)
    else:
        reserved_bytes = 0
        goals = []
    # A snapshot may be larger than the database, so prefer room for twice that size.
    goals += [reserved_bytes + size + _SNAPSHOT_OVERHEAD_BYTES for size in (2 * used_bytes, used_bytes)]
    _make_room(directory, goals)
    _save(directory, used_bytes, reserved_bytes)
    for snapshot in _snapshots(directory)[:-_SNAPSHOTS_MAX]:
        snapshot.unlink()


def _connection_settings() -> Settings:
    """Return tercetctl's settings, without a login. Raises ``click.ClickException`` if they are invalid."""
    # A user without a password would cause another prompt.
    variables = {name: value for name, value in os.environ.items() if name != "ETCDCTL_USER"}
    try:
        return Context(ETCDCTL, (ETCDCTL.root,), Parsed({}, arguments=[]), variables).settings()
    except Failure as failure:
        raise click.ClickException(
            f"no snapshot was saved or deleted: {failure.text} ({_tls_variables()})"
        ) from None


def _tls_variables() -> str:
    names = ("ETCDCTL_KEY", "ETCDCTL_CERT", "ETCDCTL_CACERT")
    paths = ", ".join(f"{name}={shlex.quote(os.environ.get(name, ''))}" for name in names)
    return f"{'a' if has_secret(os.environ) else 'no'} secret, {paths}"


def _responds(settings: Settings, endpoint: str) -> bool:
    """Return whether a server reacts to a request, even if it only rejects the connection's TLS."""
    try:
        with dial_http1(settings, endpoint, _RESPONSE_SECONDS) as connection:
            connection.settimeout(_RESPONSE_SECONDS)
            connection.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            connection.recv(1)
    except (ssl.SSLError, SecretMismatch, ConnectionResetError, BrokenPipeError):
        return True
    except OSError:
        return False
    except ValueError as error:
        raise click.ClickException(f"no snapshot was saved or deleted: ETCDCTL_ENDPOINTS: {error}") from None
    return True


def _snapshots(directory: Path) -> list[Path]:
    """Return all snapshots of this command, in the order in which they were saved."""
    return sorted(path for path in directory.iterdir() if _NAME.fullmatch(path.name))


def _next_name(directory: Path, now: datetime) -> str:
    """Return a name that has the time ``now``, and sorts after those of all snapshots.

    Either clock may be the wrong one. But deletions and the scripts that copy the newest need only the order.
    """
    time = f"{now:%Y%m%dT%H%M%SZ}"
    snapshots = _snapshots(directory)
    last = _NAME.fullmatch(snapshots[-1].name) if snapshots else None
    if last is None or last[0][: len(time)] < time:
        return f"{time}.db"
    click.echo(
        f"{snapshots[-1]} is not dated before {time}: check this host's clock. If it is right, move the "
        "snapshots whose names start with a later time to another directory",
        err=True,
    )
    digits = f"{int(last['date'] + last['time']) + 1:014}"
    return f"{digits[:8]}T{digits[8:]}Z-{time}.db"


def _may_contain_member(directory: Path) -> bool:
    """Return whether the volume has enough data besides the snapshots to be that of a stopped member."""
    snapshot_bytes = sum(path.lstat().st_blocks * 512 for path in directory.glob("*.db"))
    return shutil.disk_usage(directory).used - snapshot_bytes >= _MEMBER_BYTES_MIN


def _may_share_disk(directory: Path, endpoint: str, database_bytes: int) -> bool:
    """Return False only if the free space of the member's disks clearly differs from that of ``directory``.

    Device numbers would not do: the volumes of one ZFS or Btrfs pool have their own, but share their space.
    """
    try:
        metrics = read_metrics(_connection_settings(), endpoint, _METRICS_SECONDS)
        values = re.findall(rb"^tercet_disk_free_bytes\S* (\S+)$", metrics, re.MULTILINE)
        reported = [float(value) for value in values]
    except (OSError, ValueError):
        return True
    free_bytes = shutil.disk_usage(directory).free
    # Since its measurement, the member may have copied its database and extended its log.
    tolerance_bytes = database_bytes + _LOG_BYTES
    return not reported or any(abs(value - free_bytes) <= tolerance_bytes for value in reported)


def _make_room(directory: Path, goals: Sequence[int]) -> None:
    """Delete the oldest snapshots to reach the largest of ``goals`` (free bytes) that is within reach."""
    # Measure once, because some file systems report freed space only after a delay.
    free_bytes = shutil.disk_usage(directory).free
    sizes = {}
    for snapshot in _snapshots(directory)[:-1]:
        status = snapshot.lstat()
        if status.st_nlink == 1 and status.st_blocks:  # deleting a link frees nothing
            sizes[snapshot] = status.st_blocks * 512
    reachable_bytes = free_bytes + sum(sizes.values())
    needed_bytes = max((goal for goal in goals if goal <= reachable_bytes), default=0)
    for snapshot, size in sizes.items():
        if free_bytes >= needed_bytes:
            return
        free_bytes += size
        snapshot.unlink()
        click.echo(f"deleted {snapshot}, because {needed_bytes:,} bytes must be free")


def _save(directory: Path, used_bytes: int, reserved_bytes: int) -> None:
    """Save a snapshot, unless it would leave less than ``reserved_bytes`` free."""
    room_bytes = shutil.disk_usage(directory).free - reserved_bytes
    if room_bytes < used_bytes:
        raise click.ClickException(
            f"{directory} lacks {used_bytes - room_bytes:,} bytes for a snapshot; enlarge the disk"
        )
    # A snapshot may be larger than the database was a moment ago. tercetctl inherits this limit.
    limit_own_file_size(room_bytes)
    path = directory / _next_name(directory, datetime.now(UTC))
    if subprocess.call([*_TERCETCTL, "snapshot", "save", path]):
        raise click.ClickException("no snapshot was saved")
