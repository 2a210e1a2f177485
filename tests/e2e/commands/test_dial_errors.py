"""The command-line tools name the reason why they cannot reach a member, and reach link-local addresses."""

from __future__ import annotations

import shlex
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.net.cli.ctl import top
from tercet.net.real.launch import TERCET, member_flags

from tests.support.e2e.processes import (
    CTL,
    CTL_TIMEOUT_FLAGS,
    HOST,
    TIMEOUT,
    Cluster,
    environment,
    wait_until,
)
from tests.support.net.tls.certificates import Authority
from tests.support.plugins.software import missing_program

NO_CERTIFICATE = "the member requires a client certificate: pass --cert and --key"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a member that requires client certificates. Its directory has the CA's in ``ca.pem``."""
    directory = tmp_path_factory.mktemp("tls")
    authority = Authority(directory)
    pair = authority.sign("member", hosts=[HOST])
    (directory / "ca.pem").write_bytes(Path(authority.file).read_bytes())
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(pair.cert_file, pair.key_file)
    flags = [
        f"--cert-file={pair.cert_file}",
        f"--key-file={pair.key_file}",
        f"--trusted-ca-file={authority.file}",
    ]
    with Cluster(directory, flags=flags, tls=context) as running:
        yield running


@pytest.mark.costly
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        *(
            (f"--cacert=ca.pem {command}", NO_CERTIFICATE)
            for command in (
                "get a", "put a b", "--user=a:b get a", "endpoint health", "endpoint status", "lease grant 5",
                "watch a", "lock a", "snapshot save a.db", "register web 10.0.0.1:80",
            )
        ),
        ("--insecure-transport=false get a", "pass the CA of the member's certificate with --cacert"),
        ("get a", "whether it needs https://"),
    ],
)  # fmt: skip
def test_tercetctl_names_the_tls_problem(cluster: Cluster, arguments: str, expected: str) -> None:
    argv = [*CTL, "--command-timeout=300ms", f"--endpoints={cluster.endpoints}", *arguments.split()]

    def first_line() -> str:
        """Some commands wait indefinitely. On a busy host, others may time out before the handshake."""
        with subprocess.Popen(
            argv, stderr=subprocess.PIPE, text=True, cwd=cluster.directory, env=environment()
        ) as process:
            line = next((line for line in process.stderr or () if '"info"' not in line), "")
            process.kill()
        return line

    wait_until(first_line, lambda: expected in first_line())


def test_tercetctl_suggests_http_if_the_peer_closes_the_connection_during_the_handshake() -> None:
    class Close(socketserver.BaseRequestHandler):  # as a client port of etcd without TLS does
        def handle(self) -> None:
            self.request.recv(65536)

    with socketserver.TCPServer((HOST, 0), Close) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        argv = [*CTL, "--command-timeout=300ms", f"--endpoints=https://{HOST}:{server.server_address[1]}"]

        def errors() -> str:
            done = subprocess.run([*argv, "get", "a"], capture_output=True, text=True, env=environment())
            return done.stderr

        try:
            wait_until(errors, lambda: "try http://" in errors())
        finally:
            server.shutdown()


@pytest.mark.costly
def test_top_prints_once_without_a_terminal() -> None:
    argv = [*TERCET, "top", f"--endpoints={HOST}:1"]
    done = subprocess.run(argv, capture_output=True, text=True, env=environment(), timeout=TIMEOUT)
    assert done.returncode == 1 and "refused" in done.stdout


def test_top_names_the_missing_certificate(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(top, "ONCE_TIMEOUT_SECONDS", 0.3)
    arguments = ["--once", f"--endpoints={cluster.endpoints}", f"--cacert={cluster.directory}/ca.pem"]

    def output() -> str:
        return " ".join(CliRunner().invoke(top.top, arguments).output.split())

    wait_until(output, lambda: NO_CERTIFICATE in output())


@pytest.mark.needs("ip")
@pytest.mark.costly
def test_members_and_clients_connect_to_link_local_addresses_with_a_zone(tmp_path: Path) -> None:
    namespace = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "sh", "-ec"]
    setup = "ip link set lo up; ip address add fe80::1/64 dev lo nodad"
    if subprocess.run([*namespace, setup], capture_output=True).returncode:
        missing_program("this host does not allow a network namespace with IPv6")
    host = "[fe80::1%25lo]"
    peers = {f"n{n}": f"https://{host}:{n}2380" for n in (1, 2)}
    members = [
        [*TERCET, *member_flags(name, tmp_path / name, f"http://{host}:{name[1]}2379", url, peers, "zone")]
        for name, url in peers.items()
    ]
    ctl = shlex.join([*CTL, *CTL_TIMEOUT_FLAGS, f"--endpoints={host}:12379"])
    script = [setup, *(f"{shlex.join(one)} --peer-auto-tls &" for one in members), f"{ctl} get a"]
    script.append(f"{ctl} lock a echo locked")  # uses the Trio client
    done = subprocess.run(
        [*namespace, "\n".join(script)], capture_output=True, text=True, env=environment(), timeout=TIMEOUT
    )
    assert done.stdout == "locked\n", done.stderr
