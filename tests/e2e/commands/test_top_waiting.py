"""``tercet top`` against a real node that waits at its start, and so serves no gRPC."""

from __future__ import annotations

import base64
import signal
import subprocess
from pathlib import Path

import pytest
from rich.console import Console

from tercet.net.cli.ctl import top
from tercet.net.cli.ctl.settings import Settings
from tercet.net.real.launch import TERCET
from tercet.net.tls.settings import ClientTls

from tests.support.e2e.processes import TIMEOUT, Cluster, Member, free_ports, wait_until


def wait_for_view(settings: Settings, *texts: str) -> None:
    poller = top.StatusPoller(settings)
    console = Console(width=1000, record=True)

    def is_shown() -> bool:
        console.print(top.render(poller.poll()))
        view = console.export_text()
        return all(text in view for text in texts)

    wait_until(f"the view has {texts}", is_shown)


@pytest.mark.costly
def test_top_shows_why_the_node_at_a_tls_endpoint_waits(tmp_path: Path) -> None:
    create = [*TERCET, "certs", "--member", "n1=127.0.0.1", "--client", "root"]
    subprocess.run(create, cwd=tmp_path, check=True, timeout=TIMEOUT)
    certs = tmp_path / "certs"
    client_port, peer_port, unused_port = free_ports(3)
    url = f"https://127.0.0.1:{client_port}"
    flags = ["--name=n1", f"--data-dir={tmp_path}/n1", f"--tls-dir={certs}", f"--listen-client-urls={url}"]
    flags.append(f"--peers=n1=127.0.0.1:{peer_port},n2=127.0.0.1:{unused_port}")
    node = Member("n1", client_port, peer_port, tmp_path, flags)
    node.start()
    try:
        tls = ClientTls(
            ca_file=f"{certs}/ca.crt", cert_file=f"{certs}/root.crt", key_file=f"{certs}/root.key"
        )
        wait_for_view(Settings((url,), 1, tls, None), "n1 is waiting: found no cluster", "cannot reach n2")
    finally:
        node.stop()


@pytest.mark.nightly
def test_top_shows_why_a_discovered_member_waits(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as cluster:
        running, moved = cluster.members
        moved.stop()
        (new_port,) = free_ports(1)
        moved.arguments = [
            "--name=n2",
            f"--data-dir={moved.data_dir}",
            f"--listen-client-urls=http://{moved.endpoint}",
            f"--peers=n1=127.0.0.1:{running.peer_port},n2=127.0.0.1:{new_port}",
        ]
        moved.start()
        wait_for_view(Settings((running.endpoint,), 1, None, None), "n2 is waiting: this data belongs at")


@pytest.mark.costly
def test_top_shows_that_a_restarted_member_waits_for_a_quorum(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as cluster:

        def leave_uncommitted_entry() -> Member | None:
            """Return a member that has one, or None if the leader has stepped down before the write."""
            leader = cluster.leader()
            (follower,) = (member for member in cluster.members if member is not leader)
            follower.stop(signal.SIGKILL)
            leader.http("/v3/kv/put", {"key": base64.b64encode(b"uncommitted").decode()}, timeout=2)
            if any(b"uncommitted" in path.read_bytes() for path in Path(leader.data_dir).rglob("*.wal")):
                return leader
            follower.start()
            return None

        member = wait_until("a member has an uncommitted entry", leave_uncommitted_entry)
        member.stop(signal.SIGKILL)
        member.start()
        wait_for_view(Settings((member.endpoint,), 1, None, None), "is waiting: it has not caught up")
