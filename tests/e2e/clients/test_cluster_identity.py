"""A client stays with its cluster on real servers, and finds the default local cluster without arguments."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

import tercet
from tercet.jepsen_like.real.port_reservation import HOST
from tercet.net.real.launch import member_flags

from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, environment, free_ports, wait_until
from tests.support.paths import ROOT
from tests.support.plugins.software import missing_program

pytestmark = pytest.mark.costly


def start(stack: ExitStack, member: Member) -> None:
    member.start()
    assert member.process is not None
    stack.callback(member.process.wait)
    stack.callback(member.process.kill)
    wait_until(lambda: member.log, lambda: member.http("/health") or member.http("/version"))


def start_learner(stack: ExitStack, cluster: Cluster) -> Member:
    """Add a learner to a cluster of one member, and start it."""
    [voter] = cluster.members
    client_port, peer_port = free_ports(2)
    peers = {"n1": f"http://{HOST}:{voter.peer_port}", "n2": f"http://{HOST}:{peer_port}"}
    cluster.etcdctl("member", "add", "n2", "--learner", f"--peer-urls={peers['n2']}")
    url = f"http://{HOST}:{client_port}"
    flags = member_flags("n2", cluster.directory / "n2", url, peers["n2"], peers, "e2e")
    flags = [*flags, "--initial-cluster-state=existing"]
    learner = Member("n2", client_port, peer_port, cluster.directory, flags)
    learner.program = voter.program
    start(stack, learner)
    return learner


def start_proxy(stack: ExitStack, cluster: Cluster) -> Member:
    """Start the gRPC proxy of the cluster's own program."""
    [port] = free_ports(1)
    flags = [f"--endpoints={cluster.endpoints}", f"--listen-addr={HOST}:{port}"]
    proxy = Member("proxy", port, 0, cluster.directory, ["grpc-proxy", "start", *flags])
    proxy.program = cluster.members[0].program
    start(stack, proxy)
    return proxy


@pytest.mark.needs("etcdctl")
@pytest.mark.parametrize("server", ["tercet", *etcd_cases(in_ci=[])])
def test_client_with_auth_uses_its_voter_learner_and_proxy_but_no_other_cluster(
    server: str, tmp_path: Path
) -> None:
    async def main(endpoints: list[str]) -> None:
        async with tercet.connect(endpoints, user="root", password="r", timeout=TIMEOUT) as db:
            cluster_id = (await db.status()).header.cluster_id
            used: set[int] = set()  # indexes of endpoints
            with trio.fail_after(TIMEOUT):
                while len(used) < 3:
                    db._client.rotate()
                    assert (await db.status()).header.cluster_id == cluster_id
                    used.add(db._client.connector.endpoints.position % len(endpoints))
            assert used == {0, 2, 3}

    with ExitStack() as stack:
        ours = stack.enter_context(cluster_of(server, tmp_path / "ours"))
        other = stack.enter_context(cluster_of(server, tmp_path / "other"))
        learner = start_learner(stack, ours)
        proxy = start_proxy(stack, ours)
        for cluster in (ours, other):
            cluster.etcdctl("user", "add", "root:r")
            cluster.etcdctl("auth", "enable")
        trio.run(main, [ours.endpoints, other.endpoints, learner.endpoint, proxy.endpoint])


@pytest.mark.needs("ip")
def test_connect_and_top_without_arguments_use_only_the_default_local_cluster(tmp_path: Path) -> None:
    """The ports are fixed, so ``default_endpoints.py`` runs in a network namespace."""
    namespace = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec"]
    if subprocess.run([*namespace, "ip link set lo up"], capture_output=True).returncode:
        missing_program("this host does not allow a network namespace")
    script = 'ip link set lo up; "$0" -m tests.support.e2e.default_endpoints "$1"'
    done = subprocess.run(
        [*namespace, script, sys.executable, str(tmp_path)],
        cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=4 * TIMEOUT,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
