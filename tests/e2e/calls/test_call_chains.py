"""Calls between six uvicorn workers on three hosts with a secret: no task outlives its caller.

The hosts are network namespaces. Each has a standalone member, and the two workers of ``chain_app``.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.e2e.namespaces import Process, needs_namespaces
from tests.support.e2e.processes import CTL, UTL, wait_until
from tests.support.e2e.secret_nodes import (
    CURRENT,
    SECRET,
    Node,
    Workstation,
    add_nodes,
    found_cluster,
    searched_network,
    start_all,
    with_secret,
)
from tests.support.paths import SUPPORT

pytestmark = [pytest.mark.costly, needs_namespaces, pytest.mark.needs("curl")]

# uvicorn would replace a frozen worker after 5 s.
UVICORN = (
    "-m",
    "uvicorn",
    "chain_app:app",
    "--host=0.0.0.0",
    "--workers=2",
    "--timeout-worker-healthcheck=600",
)


class Site:
    """The web servers. A worker is given as its process ID."""

    def __init__(self, nodes: Sequence[Node], workstation: Workstation) -> None:
        self._nodes = nodes
        self._workstation = workstation
        self._events = workstation.host.directory / "events"
        self._events.touch()
        self._killed: set[int] = set()
        self.servers = [self._start_server(node) for node in nodes]
        wait_until("six workers", lambda: all(len(self.workers(node)) == 2 for node in nodes))
        self._keys: dict[int, str] = {}
        wait_until("their keys", lambda: self._read_keys() == 6)

    def _start_server(self, node: Node) -> Process:
        endpoints = [node.endpoint, *(other.endpoint for other in self._nodes if other is not node)]
        variables = with_secret(
            SECRET,
            ETCDCTL_ENDPOINTS=",".join(endpoints),
            EVENTS=str(self._events),
            NODE=node.name,
            PYTHONPATH=str(SUPPORT / "e2e"),
        )
        return node.host.start(CURRENT, *UVICORN, variables=variables)

    def _read_keys(self) -> int:
        for row in json.loads(self._workstation.retry(*CTL, "served", "Worker", "-w", "json"))["served"]:
            self._keys[int(row["process"].rpartition(":")[2])] = row["key"]
        return len(self._keys)

    def _processes(self, event: str, name: str) -> list[int]:
        lines = (line.split() for line in self._events.read_text().splitlines())
        return [int(words[2]) for words in lines if words[:2] == [event, name]]

    def workers(self, node: Node) -> list[int]:
        """Return the live ones of the two that a node has started with."""
        return [worker for worker in self._processes("ready", node.name)[:2] if worker not in self._killed]

    def tasks(self, chain: str) -> set[int]:
        """Return the live workers in which a task of the chain runs."""
        return set(self._processes("start", chain)) - set(self._processes("end", chain)) - self._killed

    def kill(self, worker: int) -> None:
        os.kill(worker, signal.SIGKILL)
        self._killed.add(worker)

    def request(self, path: str, workers: Sequence[int]) -> Process:
        keys = ",".join(self._keys[worker] for worker in workers)
        url = f"http://{self._nodes[0].host.address}:8000/{path}?keys={keys}"
        return self._workstation.start(
            "curl", "--silent", "--no-buffer", "--retry-connrefused", "--retry", "9", url
        )

    def open_chain(self, chain: str) -> tuple[Process, int]:
        """Return an HTTP client whose request has a task on each host, and the worker in the middle."""
        middle, last = (self.workers(node)[0] for node in self._nodes[1:])
        client = self.request(f"chain/{chain}", [middle, last])
        wait_until(lambda: f"three tasks of {chain}: {client.output}", lambda: len(self.tasks(chain)) == 3)
        return client, middle

    def expect_failure(self, chain: str, client: Process) -> None:
        assert client.wait().output.startswith(("OutcomeUnknown", "RemoteError"))
        self.expect_tasks(chain, set())

    def expect_tasks(self, chain: str, workers: set[int]) -> None:
        wait_until(lambda: f"{chain}: {self.tasks(chain)} is {workers}", lambda: self.tasks(chain) == workers)


def restore(nodes: Sequence[Node], snapshot: Path) -> None:
    """Follow docs/backup.md, after the members were killed."""
    first = nodes[0]
    for node in nodes:
        node.data_dir.rename(node.data_dir.with_name("aside"))
    url = f"http://{first.host.address}:2380"
    Workstation(first.host, [first.endpoint]).run(
        *UTL, "snapshot", "restore", snapshot, "--name=n1", "--data-dir=data", f"--initial-cluster=n1={url}",
        f"--initial-advertise-peer-urls={url}",
    )  # fmt: skip
    start_all(nodes, SECRET)


def restart_members_under_short_calls(site: Site, nodes: Sequence[Node]) -> None:
    client = site.request("calls", [worker for node in nodes for worker in site.workers(node)])
    wait_until("the first rounds", lambda: len(client.output.splitlines()) > 4)
    for node in nodes:
        node.stop()
        start_all([node], SECRET)
        client.expect("returned", after=len(client.output))
    client.stop()
    assert set(client.output.splitlines()) == {"returned"}


def test_no_task_outlasts_a_disconnect_a_freeze_a_kill_a_rolling_restart_or_a_restore(tmp_path: Path) -> None:
    with searched_network(tmp_path) as network:
        nodes = add_nodes(network)
        workstation = Workstation(network.add_host("workstation"), [node.endpoint for node in nodes])
        found_cluster(nodes, SECRET)
        workstation.ctl("snapshot", "save", "saved.db", ETCDCTL_ENDPOINTS=nodes[0].endpoint)
        site = Site(nodes, workstation)

        client, _ = site.open_chain("disconnect")
        client.stop(signal.SIGKILL)
        site.expect_tasks("disconnect", set())

        client, middle = site.open_chain("freeze")
        os.kill(middle, signal.SIGSTOP)
        site.expect_tasks("freeze", {middle})
        os.kill(middle, signal.SIGCONT)
        site.expect_failure("freeze", client)

        client, middle = site.open_chain("kill")
        site.kill(middle)
        site.expect_failure("kill", client)

        client, _ = site.open_chain("restart")
        restart_members_under_short_calls(site, nodes)
        site.expect_failure("restart", client)

        client, _ = site.open_chain("restore")
        for node in nodes:
            node.process.stop(signal.SIGKILL)
        site.expect_failure("restore", client)
        restore(nodes, workstation.host.directory / "saved.db")  # which has no served key
        client, _ = site.open_chain("restored")
        client.stop(signal.SIGKILL)
        site.expect_tasks("restored", set())

        for process in (*site.servers, *(node.process for node in nodes)):
            assert "Traceback" not in process.output, process.output
