"""Run etcdctl commands against a three-member cluster."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import CTL_TIMEOUT_ENV, TIMEOUT, Cluster, environment, wait_until

pytestmark = pytest.mark.needs("etcdctl")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("etcdctl"), 3) as running:
        yield running


def test_put_is_visible_on_every_member(cluster: Cluster) -> None:
    assert cluster.etcdctl("put", "kv/a", "1") == "OK\n"
    for member in cluster.members:
        assert cluster.etcdctl("--endpoints", member.endpoint, "get", "kv/a") == "kv/a\n1\n"


def test_get_honors_range_sort_and_format_flags(cluster: Cluster) -> None:
    for key in ("range/a", "range/b", "range/c"):
        cluster.etcdctl("put", key, key.upper())
    get = cluster.etcdctl
    assert get("get", "range/", "--prefix", "--keys-only") == "range/a\n\nrange/b\n\nrange/c\n\n"
    assert get("get", "range/a", "range/c", "--print-value-only") == "RANGE/A\nRANGE/B\n"
    assert get("get", "range/b", "--from-key", "--limit=1") == "range/b\nRANGE/B\n"
    last = get("get", "range/", "--prefix", "--order=DESCEND", "--sort-by=KEY", "--limit=1")
    assert last == "range/c\nRANGE/C\n"
    assert '"Count" : 3' in get("get", "range/", "--prefix", "--limit=1", "-w", "fields")
    assert get("get", "range/a", "--consistency=s") == "range/a\nRANGE/A\n"


def test_get_at_an_old_revision(cluster: Cluster) -> None:
    first = json.loads(cluster.etcdctl("put", "old", "1", "-w", "json"))["header"]["revision"]
    cluster.etcdctl("put", "old", "2")
    assert cluster.etcdctl("get", "old", f"--rev={first}") == "old\n1\n"
    assert cluster.etcdctl("get", "old") == "old\n2\n"


def test_del_prints_the_count_and_previous_values(cluster: Cluster) -> None:
    cluster.etcdctl("put", "del/a", "1")
    cluster.etcdctl("put", "del/b", "2")
    assert cluster.etcdctl("del", "del/", "--prefix", "--prev-kv") == "2\ndel/a\n1\ndel/b\n2\n"
    assert cluster.etcdctl("del", "del/a") == "0\n"


@pytest.mark.parametrize(("value", "response"), [("1", "SUCCESS"), ("2", "FAILURE")])
def test_txn_selects_the_branch_by_its_comparison(cluster: Cluster, value: str, response: str) -> None:
    cluster.etcdctl("put", "txn", "1")
    script = f'value("txn") = "{value}"\n\nget txn\n\nput txn/no 1\n\n'
    assert cluster.etcdctl("txn", stdin=script).startswith(response)


class Watcher:
    """An ``etcdctl watch`` process that runs in the background."""

    def __init__(self, cluster: Cluster, directory: Path, *args: str) -> None:
        self.path = directory / "watch.out"
        with open(self.path, "wb") as out:
            self.process = subprocess.Popen(
                ["etcdctl", "--endpoints", cluster.endpoints, "watch", *args],
                stdout=out,
                stderr=subprocess.STDOUT,
                env=environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_API": "3"},
            )

    def seen(self) -> list[str]:
        return self.path.read_text().split()

    def stop(self) -> None:
        self.process.terminate()  # SIGINT may be ignored, depending on how pytest was started
        self.process.wait(TIMEOUT)


def test_watch_from_an_old_revision_replays_history(cluster: Cluster, tmp_path: Path) -> None:
    first = json.loads(cluster.etcdctl("put", "w/old", "1", "-w", "json"))["header"]["revision"]
    cluster.etcdctl("put", "w/old", "2")
    cluster.etcdctl("del", "w/old")
    watcher = Watcher(cluster, tmp_path, "w/old", f"--rev={first}")
    try:
        wait_until("three old events", lambda: watcher.seen() == ["PUT", "w/old", "1", "PUT", "w/old", "2",
                                                                  "DELETE", "w/old"])  # fmt: skip
        cluster.etcdctl("put", "w/old", "3")
        wait_until("the new event", lambda: watcher.seen()[-3:] == ["PUT", "w/old", "3"])
    finally:
        watcher.stop()


def test_lease_expiry_deletes_attached_keys(cluster: Cluster) -> None:

    def leased() -> str:
        lease = cluster.etcdctl("lease", "grant", "2").split()[1]
        output = cluster.etcdctl("put", f"--lease={lease}", "leased", "x", check=False)
        return lease if output == "OK\n" else ""  # the 2 s lease may expire before etcdctl runs

    lease = wait_until("a put succeeds before its lease expires", leased)
    wait_until("the key is gone", lambda: cluster.etcdctl("get", "leased") == "")
    assert "already expired" in cluster.etcdctl("lease", "timetolive", lease)


def test_lease_keep_alive_and_revoke(cluster: Cluster) -> None:
    lease = cluster.etcdctl("lease", "grant", "1000").split()[1]
    assert "keepalived with TTL(1000)" in cluster.etcdctl("lease", "keep-alive", "--once", lease)
    assert lease in cluster.etcdctl("lease", "list")
    cluster.etcdctl("put", f"--lease={lease}", "revoked", "x")
    assert "attached keys([revoked])" in cluster.etcdctl("lease", "timetolive", lease, "--keys")
    cluster.etcdctl("lease", "revoke", lease)
    assert cluster.etcdctl("get", "revoked") == ""


def test_read_of_a_compacted_revision_is_rejected(cluster: Cluster) -> None:
    first = json.loads(cluster.etcdctl("put", "c", "1", "-w", "json"))["header"]["revision"]
    now = json.loads(cluster.etcdctl("put", "c", "2", "-w", "json"))["header"]["revision"]
    assert cluster.etcdctl("compact", str(now)) == f"compacted revision {now}\n"
    error = cluster.etcdctl("get", "c", f"--rev={first}", check=False)
    assert "etcdserver: mvcc: required revision has been compacted" in error


@pytest.mark.parametrize("form", ["simple", "json", "fields", "table"])
def test_member_list_and_endpoint_status_in_every_format(cluster: Cluster, form: str) -> None:
    listed = cluster.etcdctl("member", "list", "-w", form)
    status = cluster.etcdctl("endpoint", "status", "-w", form)
    for member in cluster.members:
        assert member.name in listed
        assert f"127.0.0.1:{member.client_port}" in listed
        assert member.endpoint in status
    if form == "json":
        rows = json.loads(status)
        assert {row["Status"]["version"] for row in rows} == {"3.7.5"}
        assert len({row["Status"]["leader"] for row in rows}) == 1


def test_endpoint_health_in_every_format(cluster: Cluster) -> None:
    assert cluster.etcdctl("endpoint", "health", check=False).count("is healthy") == 3
    assert all(row["health"] for row in json.loads(cluster.etcdctl("endpoint", "health", "-w", "json")))
    assert cluster.etcdctl("endpoint", "health", "-w", "table").count("true") == 3


def test_binary_and_large_values_round_trip_up_to_the_size_limit(cluster: Cluster) -> None:
    blob = os.urandom(1000)
    body = {"key": base64.b64encode(b"blob").decode(), "value": base64.b64encode(blob).decode()}
    assert cluster.members[0].http("/v3/kv/put", body) is not None
    found = cluster.members[1].http("/v3/kv/range", {"key": body["key"]})
    assert found["kvs"][0]["value"] == body["value"]
    large = "x" * 1_500_000
    cluster.etcdctl("put", "large", stdin=large)
    assert len(cluster.etcdctl("get", "large", "--print-value-only")) == len(large) + 1
    error = cluster.etcdctl("put", "huge", stdin="x" * 1_600_000, check=False)
    assert "etcdserver: request is too large" in error


def test_lock_provides_mutual_exclusion(cluster: Cluster) -> None:
    script = cluster.directory / "count"
    script.write_text(
        "#!/bin/sh\nset -e\n"
        "found=$(etcdctl get counted --print-value-only)\netcdctl put counted $((found+1))\n"
    )
    script.chmod(0o700)
    cluster.etcdctl("put", "counted", "0")
    shared = environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": cluster.endpoints}
    holders = [
        subprocess.Popen(["etcdctl", "lock", "counter", str(script)], stdout=subprocess.DEVNULL, env=shared)
        for _ in range(4)
    ]
    assert [holder.wait(TIMEOUT) for holder in holders] == [0, 0, 0, 0]
    assert cluster.etcdctl("get", "counted", "--print-value-only") == "4\n"


@pytest.mark.nightly
def test_watch_survives_the_crash_of_its_member(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", 3) as cluster:
        watcher = Watcher(cluster, tmp_path, "crash/", "--prefix", "--rev=1")
        try:
            expected = []
            for number in range(6):
                if number in (1, 3):  # kill two members in turn, restarting each before the next kill
                    victim = cluster.members[number // 2]
                    victim.stop(signal.SIGKILL)
                if number in (2, 4):
                    victim.start()
                    cluster.wait_healthy()
                wait_until("a write succeeds", lambda n=number: "OK" in cluster.etcdctl(
                    "put", f"crash/{n}", str(n), check=False))  # fmt: skip
                expected.append(f"crash/{number}")
            wait_until("every event arrived", lambda: watcher.seen()[1::3][-1:] == expected[-1:])
            keys = watcher.seen()[1::3]
            assert list(dict.fromkeys(keys)) == expected
        finally:
            watcher.stop()
