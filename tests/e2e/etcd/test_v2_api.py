"""The v2 API on real members: third-party clients, and a member killed during writes and watches."""

from __future__ import annotations

import http.client
import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, wait_until
from tests.support.paths import SUPPORT, TOOLS

SCRIPTS = SUPPORT / "e2e"
WRITERS, WATCHERS = 12, 4
PAUSE = 0.01  # seconds between the requests of one writer
FLAGS = ("--enable-v2",)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("api2"), 3, flags=FLAGS) as made:
        yield made


def assert_succeeds(*command: str | Path) -> None:
    """Run a program and assert that it succeeds and reports success on its last line."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] == "ok all"


@pytest.mark.parametrize("script", ["python_etcd_client.py", "python_celery_task.py"])
@pytest.mark.nightly
def test_python_v2_clients_work(cluster: Cluster, script: str) -> None:
    assert_succeeds(sys.executable, SCRIPTS / script, HOST, str(cluster.members[1].client_port))


@pytest.mark.nightly
@pytest.mark.needs("node", TOOLS / "node-etcd" / "node_modules")
def test_node_v2_client_works(cluster: Cluster) -> None:
    module = TOOLS / "node-etcd" / "node_modules" / "node-etcd"
    urls = ",".join(f"http://{member.endpoint}" for member in cluster.members)
    assert_succeeds("node", SCRIPTS / "node_etcd_client.js", module, urls)


@pytest.mark.nightly
@pytest.mark.needs("curl", "ip", TOOLS / "vip-manager" / "usr")
def test_vip_manager_moves_the_address_with_the_leader(tmp_path: Path) -> None:
    manager = TOOLS / "vip-manager" / "usr" / "bin" / "vip-manager"
    unshare = ["unshare", "-n", "-r"]
    if subprocess.run([*unshare, "true"], stderr=subprocess.DEVNULL).returncode:
        pytest.skip("this host does not allow creating a network namespace")
    assert_succeeds(*unshare, "sh", SCRIPTS / "vip_manager.sh", sys.executable, manager, tmp_path)


def v2_request(
    cluster: Cluster, member: int, method: str, target: str, form: str | None = None
) -> dict[str, Any]:
    """Send one request. Raise ``OSError`` or ``HTTPException`` if the response is incomplete."""
    connection = http.client.HTTPConnection(cluster.members[member].endpoint, timeout=TIMEOUT)
    try:
        headers = {"Content-Type": "application/x-www-form-urlencoded"} if form is not None else {}
        connection.request(method, f"/v2/keys{target}", form, headers)
        found: dict[str, Any] = json.loads(connection.getresponse().read())
        return found
    finally:
        connection.close()


class Workload:
    """Clients that write keys, some with a TTL, and watch them through all members. One may be down."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stopping = threading.Event()
        self.written: set[str] = set()  # acknowledged values
        self.events: dict[int, list[tuple[int, str, str]]] = {number: [] for number in range(WATCHERS)}
        self._first = v2_request(cluster, 0, "PUT", "/crowd", "dir=true")["node"]["modifiedIndex"] + 1
        writers = [(self._write, number) for number in range(WRITERS)]
        watchers = [(self._watch, number) for number in self.events]
        self._writers, self._watchers = (
            [threading.Thread(target=role, args=(number,), daemon=True) for role, number in group]
            for group in (writers, watchers)
        )
        for thread in (*self._watchers, *self._writers):
            thread.start()

    def _write(self, writer: int) -> None:
        """Write until stopped. Every fourth writer sets a TTL of 1 s."""
        form = "&ttl=1" if writer % 4 == 0 else ""
        serial = 0
        while not self._stopping.wait(PAUSE):
            serial += 1
            value = f"{writer}.{serial}"
            try:
                done = v2_request(
                    self._cluster, (writer + serial) % 3, "POST", "/crowd", f"value={value}{form}"
                )
            except (OSError, http.client.HTTPException, ValueError):
                continue  # the outcome is unknown
            if "node" in done:
                self.written.add(value)

    def _watch(self, watcher: int) -> None:
        """Read the watch stream. If it breaks, resume after the last event on the next member."""
        events = self.events[watcher]
        member = 2  # the member that will be killed
        while True:
            next_index = events[-1][0] + 1 if events else self._first
            target = f"/v2/keys/crowd?wait=true&recursive=true&stream=true&waitIndex={next_index}"
            connection = http.client.HTTPConnection(self._cluster.members[member].endpoint, timeout=TIMEOUT)
            member = (member + 1) % 3
            try:
                connection.request("GET", target)
                response = connection.getresponse()
                while line := response.readline():
                    event = json.loads(line)
                    node, before = event["node"], event.get("prevNode", {})
                    value = node.get("value", before.get("value", ""))
                    events.append((node["modifiedIndex"], event["action"], value))
                    if value == "end":
                        return
            except (OSError, http.client.HTTPException, ValueError):
                pass
            finally:
                connection.close()

    def wait_for_writes(self, number: int) -> None:
        goal = len(self.written) + number
        wait_until(f"{number} more writes", lambda: len(self.written) >= goal)

    def end(self) -> None:
        """Stop the writers, wait for all TTLs to expire, and stop the watchers."""
        self._stopping.set()
        for thread in self._writers:
            thread.join(TIMEOUT)
        self._cluster.wait_healthy()

        def all_expired() -> bool:
            found = v2_request(self._cluster, 1, "GET", "/crowd?quorum=true")
            return "node" in found and not any("expiration" in node for node in found["node"]["nodes"])

        wait_until("all keys with a TTL expire", all_expired)
        v2_request(self._cluster, 1, "POST", "/crowd", "value=end")
        for thread in self._watchers:
            thread.join(TIMEOUT)


@pytest.mark.nightly
def test_no_write_or_event_is_lost_when_a_member_is_killed(cluster: Cluster) -> None:
    workload = Workload(cluster)
    for _ in range(2):
        workload.wait_for_writes(40)
        cluster.members[2].stop(signal.SIGKILL)
        workload.wait_for_writes(40)
        cluster.members[2].start()
    workload.end()

    nodes = v2_request(cluster, 2, "GET", "/crowd?quorum=true&sorted=true")["node"]["nodes"]
    first, *others = workload.events.values()
    assert all(events == first for events in others)
    indexes = [index for index, _, _ in first]
    assert indexes == sorted(set(indexes))
    created, expired = (
        [value for _, action, value in first if action == wanted] for wanted in ("create", "expire")
    )
    assert len(set(created)) == len(created)
    assert workload.written <= set(created)
    short = {value for value in created if value != "end" and int(value.partition(".")[0]) % 4 == 0}
    assert sorted(expired) == sorted(short)
    assert [node["value"] for node in nodes] == [value for value in created if value not in short]
