"""The servers under test: real processes with etcd's flags on loopback, with their data on the same disk."""

from __future__ import annotations

import http.client
import json
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tercet.jepsen_like.real.processes import ProcessCluster
from tercet.net.real.launch import TERCET, wait_or_kill

from tests.tools.cpu_time import cpu_seconds


def command_of(name: str) -> Sequence[str]:
    """Return the command of a target: this Tercet, or any command line that accepts etcd's flags."""
    return TERCET if name == "tercet" else shlex.split(name)


class TargetFailed(RuntimeError):
    """A server failed to start or died. The message may end with the last lines of its log."""


class Target:
    """A cluster of one server program. It is a context manager that stops its processes at exit.

    ``flags`` are passed to every member.
    """

    def __init__(self, name: str, members: int, directory: Path, flags: Sequence[str] = ()) -> None:
        self.name = name
        self.flags = flags
        directory /= f"{name.replace('/', '_').replace(' ', '_')}-{members}"
        directory.mkdir(parents=True)
        self.cluster = ProcessCluster(directory, members, (), command_of(name))
        self.leader_port = self.cluster.client_ports["n1"]

    def __enter__(self) -> Target:
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()
        self.cluster.__exit__()

    def _start(self, seconds: float = 90.0) -> None:
        """Start all members and find the leader. Raise ``TargetFailed`` unless all get ready in time."""
        cluster = self.cluster
        for name in cluster.names:
            cluster.start(name, cluster.names, flags=self.flags)
        deadline = time.monotonic() + seconds
        for name, port in cluster.client_ports.items():
            while not _is_healthy(port):
                if name not in cluster.running() or time.monotonic() > deadline:
                    raise TargetFailed(f"{self.name} member {name} is not ready\n{cluster.tail(name)}")
                time.sleep(0.1)
        self._find_leader()

    def _stop(self) -> None:
        for process in self.cluster.processes.values():
            process.terminate()
        for process in self.cluster.processes.values():
            wait_or_kill(process, 10)

    def _find_leader(self) -> None:
        for port in self.cluster.client_ports.values():
            status = _gateway(port, "/v3/maintenance/status")
            if status.get("leader") == status["header"]["member_id"]:
                self.leader_port = port
                return
        raise TargetFailed(f"{self.name}: no member reports itself as the leader")

    def url(self, path: str) -> str:
        """Return the leader's URL for a path."""
        return f"http://127.0.0.1:{self.leader_port}{path}"

    def term(self) -> int:
        """Return the leader's term."""
        return int(_gateway(self.leader_port, "/v3/maintenance/status")["raftTerm"])

    def revision(self) -> int:
        """Return the leader's revision, which shows whether writes took effect."""
        return int(_gateway(self.leader_port, "/v3/maintenance/status")["header"].get("revision", 0))

    def v2_index(self) -> int:
        """Return the index of the leader's v2 store."""
        with urlopen(self.url("/v2/keys"), timeout=10) as response:
            return int(response.headers["X-Etcd-Index"])

    def cpu_seconds(self) -> float:
        """Return the user and system CPU time of all members."""
        processes = self.cluster.processes.values()
        for process in processes:
            if process.poll() is not None:
                raise TargetFailed(f"a member of {self.name} exited with status {process.returncode}")
        return sum(cpu_seconds(process.pid) for process in processes)

    def memory_bytes(self) -> int:
        """Return the resident memory of all members, excluding pages of mapped files."""
        return sum(self.cluster.memory_bytes(name) for name in self.cluster.names)

    def restart(self, seconds: float) -> None:
        """Restart every member on its data, and wait up to ``seconds`` until all are ready."""
        self._stop()
        self._start(seconds)


def _gateway(port: int, path: str) -> Any:
    """Post an empty request to the JSON gateway, and return the decoded response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        connection.request("POST", path, "{}", {"Content-Type": "application/json"})
        return json.loads(connection.getresponse().read())
    finally:
        connection.close()


def _is_healthy(port: int) -> bool:
    try:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
        try:
            connection.request("GET", "/health")
            return b'"true"' in connection.getresponse().read()
        finally:
            connection.close()
    except (OSError, http.client.HTTPException):
        return False
