"""Rolling downgrade of a cluster from version 3.7 to 3.6, followed by a rolling upgrade."""

from __future__ import annotations

import signal
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until


def downgrade(member: Member, body: str) -> str:
    """Send a downgrade request to the gateway; return the response body, even for an error."""
    request = urllib.request.Request(f"http://{member.endpoint}/v3/maintenance/downgrade", data=body.encode())
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


def restart_as(member: Member, version: str) -> None:
    """Restart the member with another ``--reported-version``."""
    if member.running():
        assert member.stop(signal.SIGTERM) == 0
    member.arguments = [*member.arguments[:-1], version]
    member.start()


@pytest.mark.nightly
def test_cluster_downgrades_one_minor_version_and_upgrades_again(tmp_path: Path) -> None:
    flags = ("--downgrade-check-time", "200ms", "--reported-version", "3.7.5")
    with Cluster(tmp_path, 3, flags=flags) as cluster:
        first = cluster.members[0]

        def version() -> str:
            found = first.http("/version")
            return "" if found is None else str(found["etcdcluster"])

        wait_until("the version is decided", lambda: version() == "3.7.0")
        assert '"version":"3.7"' in downgrade(first, '{"action":"VALIDATE","version":"3.6"}')
        assert "invalid downgrade target version" in downgrade(first, '{"action":"ENABLE","version":"3.5"}')
        downgrade(first, '{"action":"ENABLE","version":"3.6"}')
        wait_until("the cluster version drops", lambda: version() == "3.6.0")
        status = first.status()
        assert status["storageVersion"] == "3.6.0"
        assert status["downgradeInfo"] == {"enabled": True, "targetVersion": "3.6.0"}
        for member in cluster.members:
            restart_as(member, "3.6.9")
            cluster.wait_healthy()
        wait_until("the downgrade ends", lambda: first.status()["downgradeInfo"] == {})
        for member in cluster.members:
            assert version() == "3.6.0"
            restart_as(member, "3.7.5")
            cluster.wait_healthy()
        wait_until("the cluster is upgraded again", lambda: version() == "3.7.0")
