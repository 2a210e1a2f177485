"""Save sample data with the build of a commit: ``python -m tests.support.e2e.stored_data COMMIT``.

This adds a backup to ``tests/e2e/stored_data``. If the commit has the current data format, it also adds a
data directory and an export. Each name has the format version and the commit, and no file is ever replaced.
"""

from __future__ import annotations

import lzma
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

import tercet
from tercet.core.data_format import DATA_FORMAT
from tercet.core.etcd.snapshot import Import

from . import shop
from .builds import install_build
from .processes import CTL_TIMEOUT_FLAGS, HOST, TIMEOUT, Cluster
from .shop import CENTURY_SECONDS, Shop, Sold
from tests.support.paths import TESTS

DIRECTORY = TESTS / "e2e" / "stored_data"
MACHINE_FLAGS = ("--machine", f"{shop.__file__}:Shop")
FLAGS = (*MACHINE_FLAGS, "--enable-v2", "--bcrypt-cost", "4")
LEASE = 0x77
_COMMANDS = (
    "put /app/key first",
    "put /app/key old",
    "put /app/key new",
    "put /app/deleted value",
    "del /app/deleted",
    "compact 3",
    f"put /app/leased value --lease {LEASE:x}",
    "user add root:secret",
    "user grant-role root root",
    "role add app",
    "role grant-permission app readwrite /app/ --prefix",
    "user add ann:secret",
    "user grant-role ann app",
    "auth enable",
)


def read_backup(data: bytes) -> Import:
    return Import(lambda offset, length: data[offset : offset + length], len(data))


def use_peers(cluster: Cluster, *flags: str) -> None:
    """Replace the flags of all members with ``--peers`` and ``flags``."""
    peers = ",".join(f"{member.name}={HOST}:{member.peer_port}" for member in cluster.members)
    for member in cluster.members:
        member.arguments = [
            "--name", member.name, "--data-dir", str(member.data_dir), "--peers", peers,
            "--listen-client-urls", f"http://{member.endpoint}", *flags,
        ]  # fmt: skip


def _fill(cluster: Cluster) -> None:
    [member] = cluster.members
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        db.call(Shop.sell, "tea")
        db.call(Shop.sell, "jam", idempotency_key="jam")
        db.call(Shop.sell_later, "wine", CENTURY_SECONDS)
        db.call(Shop.swap_note, "saved")
        with db.subscribe(Shop, Sold, name="mailer", since=1):
            pass
    assert member.http("/v3/lease/grant", {"ID": LEASE, "TTL": 3600})
    assert member.http("/v2/keys/queue?value=saved", {})
    for command in _COMMANDS:
        cluster.etcdctl(*command.split())


def _store(name: str, data: bytes) -> None:
    with lzma.open(DIRECTORY / f"{name}.xz", "x") as file:
        file.write(data)


def save(commit: str, python: Path, directory: Path) -> None:
    """Run the build of ``python`` in the empty ``directory``, and store its files."""
    cluster = Cluster(directory, flags=FLAGS)
    [member] = cluster.members
    member.program = [str(python.with_name("tercet"))]
    if b"--peers" in subprocess.check_output([*member.program, "--help-flags"], stderr=subprocess.STDOUT):
        use_peers(cluster, *FLAGS)  # the backup then has a cluster ID
    ctl = [str(python.with_name("tercetctl")), *CTL_TIMEOUT_FLAGS, f"--endpoints={member.endpoint}"]
    with cluster:
        _fill(cluster)
        for command in ("snapshot save backup", "machine export shop export"):
            subprocess.run([*ctl, "--user=root:secret", *command.split()], cwd=directory, check=True)
        assert member.stop() == 0
    backup = (directory / "backup").read_bytes()
    _store(f"backup-{read_backup(backup).versions.format}-{commit}.db", backup)
    if int((member.data_dir / "member/format").read_text().split()[0]) == DATA_FORMAT:
        archive = shutil.make_archive(str(directory / "archive"), "tar", member.data_dir)
        _store(f"data-{DATA_FORMAT}-{commit}.tar", Path(archive).read_bytes())
        export = (directory / "export").read_bytes()
        header = msgspec.json.decode(export.splitlines()[0])
        _store(f"export-{header['format_version']}-{commit}.jsonl", export)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        save(sys.argv[1], install_build(sys.argv[1], Path(temporary)), Path(temporary, "member"))
