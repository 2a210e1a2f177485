"""Check ``tercet.connect()`` and ``tercet top`` without arguments, on the ports of the README.

``test_cluster_identity.py`` runs this in namespaces of its own, whose end also kills the servers.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import tercet
from tercet.jepsen_like.real.port_reservation import HOST
from tercet.net.cli.ctl import top
from tercet.net.cli.ctl.settings import Settings
from tercet.net.client.rpc.identity import LOCAL_FALLBACKS
from tercet.net.real.launch import TERCET, member_flags

from .processes import TIMEOUT, Member, wait_until


def start_unrelated_server(port: int) -> Member:
    name = f"unrelated{port}"
    peer_url = f"http://{HOST}:{port + 5}"
    flags = member_flags(name, Path(name), f"http://{HOST}:{port}", peer_url, {name: peer_url}, "unrelated")
    member = Member(name, port, port + 5, Path(), flags)
    member.start()
    wait_until("the unrelated server is healthy", member.healthy)
    return member


def top_output() -> str:
    return " ".join(CliRunner().invoke(top.top, ["--once"]).output.split())


def check_unrelated_server_is_not_used_by_default() -> None:
    unrelated = start_unrelated_server(22379)
    reason = "is not that of `tercet cluster`"

    def is_rejected() -> bool:
        with tercet.connect_sync(timeout=1) as db, pytest.raises(tercet.Unreachable) as raised:
            db.put("a", "1")
        return reason in str(raised.value)

    wait_until("the client rejects the server", is_rejected)
    wait_until(top_output, lambda: reason in top_output())
    with tercet.connect_sync(unrelated.endpoint, timeout=TIMEOUT) as db:
        assert db.get("a") is None
    unrelated.stop()


def check_loss_of_n1() -> None:
    subprocess.Popen([*TERCET, "cluster"], stdin=subprocess.DEVNULL)
    wait_until(top_output, lambda: "3 of 3" in top_output())
    poller = top.StatusPoller(Settings(top.DEFAULT_ENDPOINTS, 1.0, None, None), LOCAL_FALLBACKS)
    wait_until("top lists the members", lambda: poller.poll().members)
    with tercet.connect_sync(timeout=TIMEOUT) as db:
        db.put("a", "1")
        subprocess.run([*TERCET, "cluster", "kill", "n1"], check=True)
        db.put("a", "2", idempotent=True)
        with tercet.connect_sync(timeout=TIMEOUT) as later:
            assert later.get("a") == "2"
        wait_until(top_output, lambda: "2 of 3" in top_output())

        # Another cluster takes over the port of n1.
        start_unrelated_server(2379)
        status = wait_until("top rejects it", lambda: _if_rejected(poller.poll()))
        assert [member.name for member in status.members] == ["n1", "n2", "n3"]


def _if_rejected(status: top.ClusterStatus) -> top.ClusterStatus | None:
    return status if any("instead of" in error for error in status.errors.values()) else None


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    check_unrelated_server_is_not_used_by_default()
    check_loss_of_n1()
