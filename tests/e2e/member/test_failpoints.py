"""Crash or stall a real member at its failpoints."""

from __future__ import annotations

import base64
import os
from pathlib import Path

import pytest

from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, free_ports, set_failpoint, wait_until
from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.needs("etcdctl")

NAMES = ("raftBeforeSave", "raftAfterSave", "beforeCommit", "afterCommit", "compactBeforeSetFinishedCompact")


@pytest.mark.costly
@pytest.mark.parametrize("name", nightly_except(NAMES, ["beforeCommit", "compactBeforeSetFinishedCompact"]))
def test_crash_at_a_failpoint_loses_no_acknowledged_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    port = free_ports(1)[0]
    monkeypatch.setitem(os.environ, "GOFAIL_HTTP", f"{HOST}:{port}")
    with Cluster(tmp_path) as cluster:
        member = cluster.members[0]
        done = [key for key in range(5) if cluster.etcdctl("put", f"k{key}", "v") == "OK\n"]
        set_failpoint(port, name)
        member.http("/v3/kv/put", {"key": "bGFzdA==", "value": "dg=="})  # may or may not get a response
        member.http("/v3/kv/compaction", {"revision": 5})
        assert member.process is not None
        assert member.process.wait(TIMEOUT) == 2
        assert f"panic: failpoint panic: {name}" in member.log
        member.start()
        wait_until("the member is healthy again", member.healthy)
        assert len(cluster.etcdctl("get", "k", "--prefix", "--keys-only").split()) == len(done) == 5


@pytest.mark.costly
def test_failpoints_of_a_received_snapshot_ignore_the_truncation_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_ports(1)[0]
    monkeypatch.setitem(os.environ, "GOFAIL_HTTP", f"{HOST}:{port}")
    put = {"key": "aw==", "value": base64.b64encode(bytes(1 << 20)).decode()}
    with Cluster(tmp_path, flags=["--snapshot-count=2", "--snapshot-catchup-entries=2"]) as cluster:
        member = cluster.members[0]
        for name in ("raftAfterSaveSnap", "raftAfterWALRelease"):
            set_failpoint(port, name)

        def has_released_a_segment() -> bool:
            assert member.http("/v3/kv/put", put), member.log
            return "released a WAL segment" in member.log

        wait_until("the log is truncated", has_released_a_segment)


@pytest.mark.costly
def test_sleep_at_a_failpoint_blocks_only_its_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_ports(1)[0]
    monkeypatch.setitem(os.environ, "GOFAIL_HTTP", f"{HOST}:{port}")
    with Cluster(tmp_path) as cluster:
        member = cluster.members[0]
        cluster.etcdctl("put", "k", "old")
        set_failpoint(port, "raftBeforeSave", 'sleep("1h")')
        member.http("/v3/kv/put", {"key": "bGFzdA==", "value": "dg=="})  # may or may not get a response
        wait_until("linearizable reads time out", lambda: not member.healthy())
        assert cluster.etcdctl("get", "k", "--consistency=s").split() == ["k", "old"]
