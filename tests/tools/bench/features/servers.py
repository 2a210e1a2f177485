"""The members and the command-line tools of Tercet or etcd, and the data that the loads expect."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import click

import tercet
from tercet.jepsen_like.real.port_reservation import held_ports
from tercet.net.real.launch import environment, member_flags, spawn

from .catalog import FEATURES, STORED, VALUE, VIEWED, key_of
from .shop import Shop, steps
from tests.support.paths import ROOT, TOOLS
from tests.tools.bench.nodes import TIMEOUT_SECONDS


class Programs(NamedTuple):
    server: Path
    ctl: Path
    utl: Path


TERCET: Final = Programs(*(Path(sys.executable).with_name(f"tercet{end}") for end in ("", "ctl", "utl")))
ETCD: Final = Programs(*(TOOLS / f"bin/etcd{end}37" for end in ("", "ctl", "utl")))
_TERCET_FLAGS: Final = (
    f"--machine={Shop.__module__}:Shop",
    "--auto-compaction-retention=0",  # watches start at the first revision
    "--corrupt-check-time=0s",  # as in etcd; the check would fall into some samples
)


class Cluster:
    """Members on loopback, which are killed when ``stack`` closes. ``endpoint`` is the leader's.

    Args:
        secret: The cluster's secret; "" for none.
    """

    def __init__(self, stack: ExitStack, directory: Path, programs: Programs, secret: str = "") -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.programs = programs
        self.secret = secret
        self.pids: list[int] = []
        self._stack = stack
        self._variables = environment() | {"PYTHONPATH": str(ROOT)}
        if secret:
            self._variables["TERCET_SECRET"] = secret
        self._prepared: set[str] = set()

    def start(self, members: int) -> None:
        """Start the members n0, n1 and so on, and wait until they have a leader."""
        client_ports = held_ports(members, self._stack)
        peer_urls = {
            f"n{n}": f"http://127.0.0.1:{port}" for n, port in enumerate(held_ports(members, self._stack))
        }
        for (name, peer_url), port in zip(peer_urls.items(), client_ports, strict=True):
            flags = member_flags(
                name, self.directory / name, f"http://127.0.0.1:{port}", peer_url, peer_urls, "bench"
            )
            flags += _TERCET_FLAGS if self.programs is TERCET else ()
            process = spawn(
                [str(self.programs.server), *flags], self.directory / f"{name}.log", self._variables
            )
            self._stack.callback(process.wait)
            self._stack.callback(process.kill)
            self.pids.append(process.pid)
        for port in client_ports:
            self.endpoint = f"127.0.0.1:{port}"
            self.db = tercet.connect_sync(self.endpoint, secret=self.secret or False, timeout=TIMEOUT_SECONDS)
            self._stack.enter_context(self.db).get("ready")
            status = self.db.status()
            if status.leader == status.header.member_id:
                break

    def run(self, program: Path, *arguments: object, stdin: bytes = b"") -> bytes:
        """Return the output of a tool. Raise ``ClickException`` if it fails."""
        argv = [str(program), *map(str, arguments)]
        result = subprocess.run(
            argv, input=stdin, capture_output=True, cwd=self.directory, env=self._variables
        )
        if result.returncode:
            raise click.ClickException(f"{program.name} has failed: {result.stderr.decode()}")
        return result.stdout

    def ctl(self, *arguments: object, stdin: bytes = b"") -> bytes:
        options = (f"--endpoints={self.endpoint}", f"--command-timeout={TIMEOUT_SECONDS}s")
        return self.run(self.programs.ctl, *options, *arguments, stdin=stdin)

    def restore(self) -> Path:
        """Restore the saved snapshot, and return the directory for a ``Cluster`` with one member."""
        directory = self.directory / "restored"
        shutil.rmtree(directory, ignore_errors=True)
        self.run(self.programs.utl, "snapshot", "restore", "snapshot.db", f"--data-dir={directory}/n0")
        return directory

    def prepare(self, feature: str, scale: str) -> None:
        """Write what the loads of a feature read. ``scale`` is "small" or "large"."""

        def is_due(name: str) -> bool:
            was_prepared = name in self._prepared
            self._prepared.add(name)
            return not was_prepared

        size = getattr(FEATURES[feature], scale)
        rows = getattr(FEATURES["listing"], scale)
        if is_due("keys"):
            self._put_keys(STORED, rows)
            self.ctl("snapshot", "save", "snapshot.db")
        if feature == "get":
            self.db.put(b"value", b"v" * size)
        elif feature == "views":
            self._put_keys(VIEWED, size)
        elif self.programs is ETCD:
            return
        elif feature == "subscribe":
            for start, stop in steps(size):
                self.db.call(Shop.sell, start, stop)
        elif feature.startswith(("query", "mirror", "export", "import")) and is_due("rows"):
            for start, stop in steps(rows):
                self.db.call(Shop.stock, start, stop, time.time_ns())

    def _put_keys(self, prefix: bytes, count: int) -> None:
        for start, stop in steps(count, 125):  # a transaction has at most 128 operations
            self.db.txn(then=[tercet.Key(key_of(prefix, number)).put(VALUE) for number in range(start, stop)])
