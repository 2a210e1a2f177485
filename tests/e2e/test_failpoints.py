"""Crash a real member at each failpoint and check that it recovers every acknowledged write."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from .processes import HOST, TIMEOUT, Cluster, crash_at_failpoint, free_ports, wait_until

pytestmark = pytest.mark.needs("etcdctl")


@pytest.mark.parametrize("name", ["raftBeforeSave", "raftAfterSave", "beforeCommit", "afterCommit"])
def test_crash_at_a_failpoint_loses_no_acknowledged_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    port = free_ports(1)[0]
    monkeypatch.setitem(os.environ, "GOFAIL_HTTP", f"{HOST}:{port}")
    with Cluster(tmp_path) as cluster:
        member = cluster.members[0]
        done = [key for key in range(5) if cluster.etcdctl("put", f"k{key}", "v") == "OK\n"]
        crash_at_failpoint(port, name)
        member.http("/v3/kv/put", {"key": "bGFzdA==", "value": "dg=="})  # may or may not get a response
        assert member.process is not None
        assert member.process.wait(TIMEOUT) == 2
        assert f"panic: failpoint panic: {name}" in member.log
        member.start()
        wait_until("the member is healthy again", member.healthy)
        assert len(cluster.etcdctl("get", "k", "--prefix", "--keys-only").split()) == len(done) == 5
