"""Bootstrap through a discovery URL, with another cluster as the discovery service."""

from __future__ import annotations

import base64
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, Cluster, wait_until

SIZE = 3


def put(url: str, value: str) -> None:
    request = urllib.request.Request(url, data=f"value={value}".encode(), method="PUT")
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        assert response.status == 201


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start the discovery service and yield the base URL for tokens."""
    with Cluster(tmp_path_factory.mktemp("service"), flags=("--enable-v2",)) as made:
        yield f"http://{made.members[0].endpoint}/v2/keys/discovery"


@pytest.mark.costly
def test_members_bootstrap_through_v3_discovery(service: str, tmp_path: Path) -> None:
    endpoint = service.removesuffix("/v2/keys/discovery")
    size = {"key": _base64("/_etcd/registry/tok/_config/size"), "value": _base64("2")}
    request = urllib.request.Request(f"{endpoint}/v3/kv/put", data=json.dumps(size).encode(), method="POST")
    urllib.request.urlopen(request, timeout=TIMEOUT).close()
    cluster = discovery_cluster(tmp_path, 2, "")
    for member in cluster.members:
        member.arguments[-2:] = ["--discovery-token", "tok", "--discovery-endpoints", endpoint]
    with cluster:
        found = cluster.members[0].http("/v3/cluster/member/list", {})
        assert {row["name"] for row in found["members"]} == {"n1", "n2"}


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def discovery_cluster(directory: Path, size: int, url: str) -> Cluster:
    """Return an unstarted cluster whose members use ``--discovery`` instead of ``--initial-cluster``."""
    cluster = Cluster(directory, size)
    for member in cluster.members:
        known = member.arguments.index("--initial-cluster")
        member.arguments[known:] = ["--discovery", url]
    return cluster


@pytest.mark.nightly
def test_extra_member_becomes_a_proxy_or_exits_when_the_cluster_is_full(service: str, tmp_path: Path) -> None:
    put(f"{service}/three/_config/size", str(SIZE))
    cluster = discovery_cluster(tmp_path, SIZE + 2, f"{service}/three")
    *first, proxy, late = cluster.members
    late.arguments += ["--discovery-fallback", "exit"]
    try:
        for member in first:
            member.start()
        cluster.wait_healthy(first)
        found = first[0].http("/v3/cluster/member/list", {})
        assert {row["name"] for row in found["members"]} == {member.name for member in first}
        late.start()
        wait_until("the extra member exits", lambda: not late.running())
        assert "discovery: cluster is full" in late.log
        proxy.start()
        cluster.wait_healthy([proxy])
        assert proxy.http("/v2/config/local/proxy")["endpoints"]
        assert (proxy.data_dir / "proxy" / "cluster").is_file()
        assert proxy.stop() == 0
        first[0].stop()
        first[0].start()  # a member with a WAL skips discovery
        cluster.wait_healthy(first)
    finally:
        cluster.kill_all()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("url", "reason"), [("", "100: Key not found (/discovery"), ("host/token", "need http://HOST")]
)
def test_invalid_discovery_url_fails_startup(service: str, tmp_path: Path, url: str, reason: str) -> None:
    cluster = discovery_cluster(tmp_path, 1, url or f"{service}/none")
    cluster.members[0].start()
    try:
        wait_until("the member exits", lambda: not cluster.members[0].running())
        assert reason in cluster.members[0].log
    finally:
        cluster.kill_all()
