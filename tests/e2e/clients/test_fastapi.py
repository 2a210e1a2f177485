"""The FastAPI application of docs/client.md under uvicorn, with disconnects and restarts, on three members.

``TERCET_FASTAPI_RESTARTS=20`` selects the full size, with over 1,000 requests. ``-s`` shows the counts.
"""

from __future__ import annotations

import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import tercet
from tercet.jepsen_like.real.port_reservation import HOST
from tercet.net.real.launch import spawn

from tests.support.e2e.processes import TIMEOUT, Cluster, environment, free_ports, wait_until
from tests.support.paths import ROOT, SUPPORT
from tests.support.plugins.tiers import nightly

RESTARTS = int(os.environ.get("TERCET_FASTAPI_RESTARTS", "4"))
REQUESTS_PER_RESTART = 56
CLIENTS = 6
ACCOUNTS = 3


class Server:
    """One uvicorn process, which keeps its port across restarts."""

    def __init__(self, directory: Path, endpoints: str) -> None:
        [self.port] = free_ports(1)
        self._log = directory / f"uvicorn-{self.port}.log"
        self._environment = environment() | {
            "ETCDCTL_ENDPOINTS": endpoints,
            "PYTHONPATH": f"{directory}{os.pathsep}{SUPPORT / 'e2e'}",
            "EVENTS": str(directory / "events"),
        }
        self.process = self._spawn()

    def _spawn(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "uvicorn", "fastapi_observer:app", "--no-access-log"]
        return spawn([*command, f"--host={HOST}", f"--port={self.port}"], self._log, self._environment)

    def is_listening(self) -> bool:
        assert self.process.poll() is None, self._log.read_text()
        with suppress(ConnectionError), socket.create_connection((HOST, self.port)):
            return True
        return False

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        # uvicorn raises the signal again after its shutdown.
        assert self.process.wait(TIMEOUT) in (0, -signal.SIGTERM), self._log.read_text()

    def start(self) -> None:
        self.process = self._spawn()
        wait_until("uvicorn listens", self.is_listening)


def deposit(port: int, account: int, seconds: float) -> None:
    """Send a request, and disconnect at its response or after ``seconds``. The server may be stopping."""
    with suppress(ConnectionError), socket.create_connection((HOST, port), TIMEOUT) as connection:
        connection.sendall(f"POST /accounts/{account}/deposits HTTP/1.1\r\nHost: test\r\n\r\n".encode())
        connection.settimeout(seconds)
        with suppress(TimeoutError):
            connection.recv(1024)


def read_events(directory: Path) -> list[tuple[str, int]]:
    """Return the name and the process ID of each event so far."""
    lines = re.findall(r"(\w+) (\d+)\n", (directory / "events").read_text())
    return [(name, int(process)) for name, process in lines]


def current_leader(directory: Path) -> int | None:
    """Return the ID of the process that runs the scheduler. Fail if two have ever done so together."""
    leader = None
    for name, process in read_events(directory):
        if name == "elected":
            assert leader is None, f"the leaders {leader} and {process} overlapped"
            leader = process
        elif name == "resigned":
            leader = None
    return leader


def disconnect_and_restart(directory: Path, servers: list[Server]) -> None:
    rng = random.Random(0)
    started = time.monotonic()
    deposit(servers[0].port, 0, TIMEOUT)
    latency = time.monotonic() - started  # so that disconnects hit every phase on a host of any speed
    for _ in range(RESTARTS):
        # A leader that exits without resigning blocks the election for the whole TTL.
        leader_id = wait_until("a leader is elected", lambda: current_leader(directory))
        [leader] = [server for server in servers if server.process.pid == leader_id]
        with ThreadPoolExecutor(CLIENTS) as clients:
            requests = [
                clients.submit(
                    deposit, rng.choice(servers).port, rng.randrange(ACCOUNTS), latency * rng.uniform(0.01, 5)
                )
                for _ in range(REQUESTS_PER_RESTART)
            ]
            requests[-CLIENTS].result()
            leader.stop()  # while the last requests are in flight
        for request in requests:
            request.result()
        leader.start()
    wait_until("a leader is elected", lambda: current_leader(directory))
    for server in servers:
        server.stop()


def documented_application() -> str:
    guide = (ROOT / "docs" / "client.md").read_text()
    [application] = re.findall(r"```python\n(# service\.py\n.*?)```", guide, re.DOTALL)
    return str(application)


def fetch(port: int, path: str, method: str = "GET") -> str:
    """Return the body of a successful response, or ""."""
    url = urllib.request.Request(f"http://{HOST}:{port}{path}", method=method)
    with suppress(OSError), urllib.request.urlopen(url, timeout=TIMEOUT) as response:
        return str(response.read().decode())
    return ""


@pytest.mark.costly
@pytest.mark.parametrize("has_spread", [True, nightly(False)])
def test_workers_export_metrics_and_are_replaced_with_their_cluster(tmp_path: Path, has_spread: bool) -> None:
    application = documented_application()
    if not has_spread:  # then no block ends, and only calls raise ClusterMismatch
        first_response = ':\n        await db.get("a")'
        application, count = re.subn(r", db\.spread\(.*\):", first_response, application)
        assert count == 1
    (tmp_path / "service.py").write_text(application)
    log = tmp_path / "uvicorn.log"
    [port] = free_ports(1)
    processes: set[str] = set()

    def has_scraped_both() -> bool:
        processes.update(re.findall(r'tercet_spread_tasks\{.*process="(.+)"', fetch(port, "/metrics")))
        return len(processes) == 2

    def has_replaced_both() -> bool:
        if not has_spread:
            fetch(port, "/accounts/0/deposits", "POST")
        return log.read_text().count("startup complete") == 4

    with Cluster(tmp_path) as cluster:
        command = [sys.executable, "-m", "uvicorn", "service:app", "--workers=2", f"--app-dir={tmp_path}"]
        variables = environment() | {"ETCDCTL_ENDPOINTS": cluster.endpoints}
        server = spawn([*command, f"--host={HOST}", f"--port={port}"], log, variables)
        try:
            wait_until("both workers have started", lambda: log.read_text().count("startup complete") == 2)
            if has_spread:
                wait_until("both workers have been scraped", has_scraped_both)
            [member] = cluster.members
            member.stop()
            shutil.rmtree(member.data_dir)
            member.arguments.append("--initial-cluster-token=other")
            member.start()
            wait_until(log.read_text, has_replaced_both)
            assert log.read_text().count("this worker must stop") == 2
            assert fetch(port, "/accounts/1/deposits", "POST") == "1"
        finally:
            server.terminate()
            server.wait(TIMEOUT)


@pytest.mark.nightly
def test_disconnects_and_restarts_leave_no_lock_and_no_second_leader(tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(documented_application())
    (tmp_path / "events").touch()
    with Cluster(tmp_path, 3) as cluster, tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db:
        servers = [Server(tmp_path, cluster.endpoints) for _ in range(2)]
        try:
            for server in servers:
                wait_until("uvicorn listens", server.is_listening)
            disconnect_and_restart(tmp_path, servers)
        finally:
            for server in servers:
                server.process.kill()
                server.process.wait()
            counts = Counter(name for name, _ in read_events(tmp_path))
            print(dict(counts))
        # A block waits only 1 s for its revocation, which a slow disk may complete later.
        wait_until("all locks are released", lambda: not db.range(prefix="locks/").as_dict())
        wait_until("all nodes have left", lambda: not db.range(prefix="tercet/spread/").as_dict())
        balance = sum(map(int, db.range(prefix="balances/").as_dict().values()))
    assert current_leader(tmp_path) is None
    assert counts["elected"] > RESTARTS
    assert counts["cancelled"] > 0
    # A cancelled or failed deposit may have been applied, and a completed one must not be lost.
    assert counts["completed"] <= balance <= counts["started"]


PLAIN_APPLICATION = """
from contextlib import asynccontextmanager

from starlette.applications import Starlette

import tercet


@asynccontextmanager
async def lifespan(app):
    async with tercet.connect(timeout=60) as db, db.lock("scheduler"):
        yield


app = Starlette(lifespan=lifespan)
"""


@pytest.mark.costly
@pytest.mark.parametrize("server", ["hypercorn", "gunicorn --worker-class=asgi"])
def test_worker_with_a_plain_lifespan_is_replaced_after_a_lost_lock(tmp_path: Path, server: str) -> None:
    (tmp_path / "service.py").write_text(PLAIN_APPLICATION)
    log = tmp_path / "server.log"
    [port] = free_ports(1)

    def starts() -> int:
        return len(re.findall("Running on|ASGI server listening", log.read_text()))

    with Cluster(tmp_path) as cluster, tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db:
        variables = environment() | {"ETCDCTL_ENDPOINTS": cluster.endpoints, "PYTHONPATH": str(tmp_path)}
        variables["HOME"] = str(tmp_path)  # for gunicorn's control socket
        command = [sys.executable, "-m", *server.split(), f"--bind={HOST}:{port}", "service:app"]
        process = spawn(command, log, variables)
        try:
            wait_until(log.read_text, lambda: starts() == 1)
            db.delete(prefix="scheduler/")
            wait_until(log.read_text, lambda: starts() == 2)
            assert log.read_text().count("this worker must stop") == 1
        finally:
            process.terminate()
            process.wait(TIMEOUT)
