"""A member whose event loop is blocked logs the stall and still stops on a second signal."""

from __future__ import annotations

import os
import signal
import urllib.request
from pathlib import Path

import pytest

from .processes import HOST, TIMEOUT, Cluster, free_ports, wait_until

STALL_MESSAGE = "the event loop has stalled for 3 s"


def hang(port: int, terms: str) -> None:
    """Block the event loop at the next WAL write, through the failpoint server on ``port``."""
    url = f"http://{HOST}:{port}/raftBeforeSave"
    request = urllib.request.Request(url, data=terms.encode(), method="PUT")
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        assert response.status == 204


def test_stalled_member_logs_the_stall_and_exits_on_a_second_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_ports(1)[0]
    monkeypatch.setitem(os.environ, "GOFAIL_HTTP", f"{HOST}:{port}")
    with Cluster(tmp_path) as cluster:
        member = cluster.members[0]
        hang(port, 'sleep("1h")')
        assert member.http("/v3/kv/put", {"key": "aw==", "value": "dg=="}, timeout=1) is None
        wait_until("the stall is logged", lambda: STALL_MESSAGE in member.log)

        def exits_on_signal() -> bool:
            assert member.process is not None
            member.process.send_signal(signal.SIGTERM)
            return not member.running()

        wait_until("the member exits", exits_on_signal)
