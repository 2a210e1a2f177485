"""Settings of etcd 3.7 on real processes, and the errors for peers that are etcd members."""

from __future__ import annotations

import base64
import re
import subprocess
from pathlib import Path

import click
import pytest

from tercet.net.common.portable import memory_usage
from tercet.net.config.command_line import parse
from tercet.net.config.flag_table import FLAGS
from tercet.net.config.flag_values import read_value
from tercet.net.proxies.commands import gateway
from tercet.net.proxies.grpc.command import grpc_proxy
from tercet.net.server.http.parser import BODY_BYTES_MAX

from tests.support.e2e.etcd_servers import cluster_of
from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, Member, free_ports

#: Defaults that differ on purpose, or that etcd's help does not give in the flag's syntax.
OTHER_DEFAULTS = {
    "backend-batch-interval", "data-dir", "discovery-fallback", "initial-cluster", "log-rotation-config-json",
    "max-concurrent-streams",
}  # fmt: skip


def etcd_help(tmp_path: Path, *command: str) -> str:
    program = cluster_of("etcd37", tmp_path).members[0].program
    done = subprocess.run([*program, *command, "--help"], capture_output=True, text=True, timeout=TIMEOUT)
    return done.stdout


@pytest.mark.needs("etcd37")
def test_server_has_the_flags_defaults_and_gates_of_etcd(tmp_path: Path) -> None:
    text = etcd_help(tmp_path)
    flags = dict(re.findall(r"^  --([a-z0-9-]+) ?'?(.*?)'?$", text, re.MULTILINE))
    assert len(flags) > 100
    assert flags.keys() <= FLAGS.keys()
    for name, default in flags.items():
        if default and name not in OTHER_DEFAULTS:
            assert read_value(FLAGS[name], default) == read_value(FLAGS[name], FLAGS[name].default), name
    gates = re.findall(r"(\w+)=true\|false \((\w+) - default=(\w+)\)", text)
    assert {(name, stage, on == "true") for name, stage, on in gates} == set(
        parse([], {}).config.feature_gates
    )


@pytest.mark.costly
def test_memory_mlock_locks_the_process_or_says_why_not(tmp_path: Path) -> None:
    with Cluster(tmp_path, flags=["--memory-mlock", "--cert-file=unused"]) as cluster:
        (member,) = cluster.members
        assert member.process is not None
        locked = memory_usage(member.process.pid).get("VmLck", 0) > 0
        member.stop()  # which writes the queued log records
        assert locked != ("CAP_IPC_LOCK" in member.log)


@pytest.mark.parametrize(("name", "command"), [("gateway", gateway), ("grpc-proxy", grpc_proxy)])
@pytest.mark.needs("etcd37")
def test_proxies_accept_the_flags_of_etcd_in_its_syntax(
    tmp_path: Path, name: str, command: click.Command
) -> None:
    values = {"": "false", "string": "x", "strings": "a:1,b:1", "duration": "1m30s"}
    flags = re.findall(r"^      (--[a-z-]+) (\w*)", etcd_help(tmp_path, name, "start"), re.MULTILINE)
    arguments = [f"{flag}={values.get(kind, '0x10')}" for flag, kind in flags]
    given = command.make_context(name, ["start", *arguments, "--endpoints", "c:1"]).params
    assert (given["endpoints"], given["insecure_discovery"]) == (("a:1", "b:1", "c:1"), False)


@pytest.mark.needs("etcd37")
def test_joining_an_etcd_cluster_fails_with_an_explanation(tmp_path: Path) -> None:
    with cluster_of("etcd37", tmp_path) as cluster:
        etcd, (client, peer) = cluster.members[0], free_ports(2)
        url = f"http://{HOST}:{peer}"
        assert etcd.http("/v3/cluster/member/add", {"peerURLs": [url], "isLearner": True})
        joiner = Member("new", client, peer, tmp_path, [
            "--name=new", f"--data-dir={tmp_path / 'new'}", f"--listen-peer-urls={url}",
            f"--initial-advertise-peer-urls={url}", "--initial-cluster-state=existing",
            f"--initial-cluster=n1=http://{HOST}:{etcd.peer_port},new={url}",
            f"--listen-client-urls=http://{HOST}:{client}", f"--advertise-client-urls=http://{HOST}:{client}",
        ])  # fmt: skip
        joiner.start()
        assert joiner.process is not None
        try:
            assert joiner.process.wait(TIMEOUT) == 1
        finally:
            joiner.process.kill()
        assert "Tercet and etcd members cannot share a cluster" in joiner.log
        assert not joiner.data_dir.exists()


@pytest.mark.costly
def test_gateway_body_limit_follows_the_request_size(tmp_path: Path) -> None:
    value = base64.b64encode(bytes(BODY_BYTES_MAX)).decode()
    with Cluster(tmp_path, flags=("--max-request-bytes=33554432",)) as cluster:
        assert cluster.members[0].http("/v3/kv/put", {"key": "YQ==", "value": value}, TIMEOUT)
