"""Write and read the files in ``stored_data``, whose names are ``[TOPIC-]KIND-FORMAT-COMMIT``."""

from __future__ import annotations

import io
import lzma
import subprocess
import tarfile
from operator import attrgetter
from pathlib import Path

import msgspec
import pytest

from tercet.core.etcd.snapshot import Import
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program

from .processes import CTL, CTL_TIMEOUT_FLAGS, HOST, TIMEOUT, Cluster, Member, environment
from tests.support.paths import TESTS

DIRECTORY = TESTS / "e2e" / "upgrades" / "stored_data"


def read_backup(data: bytes) -> Import:
    return Import(lambda offset, length: data[offset : offset + length], len(data))


def data_format_of(data_dir: Path) -> int:
    return int((data_dir / "member/format").read_text().split()[0])


def archive_of(directory: Path) -> bytes:
    """Return a tar file of the directory's contents, without owners."""

    def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return entry

    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        archive.add(directory, ".", filter=without_owner)
    return output.getvalue()


def use_peers(cluster: Cluster, *flags: str) -> None:
    """Replace the flags of all members with ``--peers`` and ``flags``."""
    peers = ",".join(f"{member.name}={HOST}:{member.peer_port}" for member in cluster.members)
    for member in cluster.members:
        member.arguments = [
            "--name", member.name, "--data-dir", str(member.data_dir), "--peers", peers,
            "--listen-client-urls", f"http://{member.endpoint}", *flags,
        ]  # fmt: skip


class Samples:
    """Collects the files of one build, so that a run which fails stores none."""

    def __init__(self, commit: str, python: Path) -> None:
        self.commit = commit
        self.python = python
        self._files: dict[str, bytes] = {}

    def program(self, name: str) -> str:
        return str(self.python.with_name(name))

    def ctl(self, member: Member, *arguments: object) -> str:
        return tercetctl(member, *arguments, program=[self.program("tercetctl")])

    def add(self, kind: str, version: int, extension: str, data: bytes) -> None:
        self._files[f"{kind}-{version}-{self.commit}.{extension}.xz"] = data

    def add_data(self, data_dir: Path, kind: str = "data") -> None:
        self.add(kind, data_format_of(data_dir), "tar", archive_of(data_dir))

    def add_backup(self, file: Path, kind: str = "backup") -> None:
        self.add(kind, read_backup(file.read_bytes()).versions.format, "db", file.read_bytes())

    def add_export(self, file: Path, kind: str = "export") -> None:
        header = msgspec.json.decode(file.read_bytes().splitlines()[0])
        self.add(kind, header["format_version"], "jsonl", file.read_bytes())

    def store(self) -> None:
        """Write the files that do not exist yet."""
        for name, data in self._files.items():
            if not (DIRECTORY / name).exists():
                (DIRECTORY / name).write_bytes(lzma.compress(data))
                print(f"added {name}")


def each_stored(*kinds: str) -> pytest.MarkDecorator:
    """Run a test for each sample of these kinds, as its parameter ``stored``."""
    files = [file for kind in kinds for file in sorted(DIRECTORY.glob(f"{kind}-*"))]
    return pytest.mark.parametrize("stored", files, ids=attrgetter("name"))


def unpack(stored: Path, directory: Path) -> str:
    (directory / stored.stem).write_bytes(lzma.decompress(stored.read_bytes()))
    return str(directory / stored.stem)


def extract(stored: Path, target: Path) -> None:
    """Create the directory ``target`` from a stored tar file."""
    target.mkdir(0o700)
    subprocess.run(["tar", "-x"], input=lzma.decompress(stored.read_bytes()), cwd=target, check=True)


def restore(stored: Path, member: Member) -> None:
    """Restore a stored backup as the only member of a cluster with the token "etcd-cluster"."""
    url = f"http://{HOST}:{member.peer_port}"
    command = [
        "snapshot", "restore", unpack(stored, member.data_dir.parent), f"--data-dir={member.data_dir}",
        f"--name={member.name}", f"--initial-cluster={member.name}={url}",
        f"--initial-advertise-peer-urls={url}",
    ]  # fmt: skip
    assert run_program(ETCDUTL, command, {}) == 0


def tercetctl(member: Member, *arguments: object, program: list[str] = CTL) -> str:
    """Run a command that must succeed, and return its output."""
    command = [*program, *CTL_TIMEOUT_FLAGS, f"--endpoints={member.endpoint}", *map(str, arguments)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout
