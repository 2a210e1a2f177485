"""``tercet grpc-proxy`` in front of real members, with Debian's etcdctl as the client."""

from __future__ import annotations

import json
import signal
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from tests.support.e2e.echo import check_call, check_cannot_relay
from tests.support.e2e.processes import (
    CTL_TIMEOUT_FLAGS,
    HOST,
    TIMEOUT,
    Cluster,
    environment,
    free_ports,
    wait_until,
)
from tests.support.net.tls.certificates import Authority

pytestmark = pytest.mark.needs("etcd", "etcdctl")


def start(args: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as file:
        return subprocess.Popen(
            [sys.executable, "-m", "tercet", "grpc-proxy", "start", *args],
            stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment(),
        )  # fmt: skip


@contextmanager
def proxy(cluster: Cluster, *args: str) -> Iterator[str]:
    """Run a proxy in front of the cluster and yield its address."""
    address = f"{HOST}:{free_ports(1)[0]}"
    log = cluster.directory / f"proxy-{address.rpartition(':')[2]}.log"
    address_flags = ["--listen-addr", address, "--advertise-client-url", address]
    process = start(["--endpoints", cluster.endpoints, *address_flags, *args], log)
    try:
        wait_until("the proxy has started", lambda: "started gRPC proxy" in log.read_text())
        yield address
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT) == 0
    finally:
        process.kill()
        process.wait()


def etcdctl(address: str, *args: str, stdin: str = "") -> str:
    done = subprocess.run(
        ["etcdctl", *CTL_TIMEOUT_FLAGS, "--endpoints", address, *args],
        input=stdin, capture_output=True, text=True, timeout=TIMEOUT,
        env=environment() | {"ETCDCTL_API": "3"},
    )  # fmt: skip
    return done.stdout + done.stderr


@pytest.mark.nightly
def test_proxy_forwards_every_call_type_and_survives_a_member_failure(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster, proxy(cluster) as address:
        watch = subprocess.Popen(
            ["etcdctl", *CTL_TIMEOUT_FLAGS, "--endpoints", address, "watch", "--prefix", "k"],
            stdout=subprocess.PIPE, text=True, env=environment() | {"ETCDCTL_API": "3"},
        )  # fmt: skip
        try:
            assert watch.stdout is not None
            assert etcdctl(address, "put", "warm", "up") == "OK\n"
            metrics = f"http://{address}/metrics"

            def watching() -> bool:
                with urllib.request.urlopen(metrics, timeout=TIMEOUT) as page:
                    text = page.read().decode()
                return 'grpc_server_msg_sent_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch"' \
                    ',grpc_type="bidi_stream"} 1.0' in text  # fmt: skip

            wait_until("the watch is created", watching)
            assert etcdctl(address, "put", "k1", "v1") == "OK\n"
            assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "k1\n", "v1\n"]
        finally:
            watch.kill()
            watch.communicate()
        assert etcdctl(address, "txn", stdin='val("k1") = "v1"\n\nput k2 v2\n\n\n\n').startswith("SUCCESS")
        lease = etcdctl(address, "lease", "grant", "60").split()[1]
        assert "keepalived with TTL(60)" in etcdctl(address, "lease", "keep-alive", "--once", lease)
        assert etcdctl(address, "lock", "m", "echo", "held") == "held\n"
        assert "Snapshot saved" in etcdctl(address, "snapshot", "save", str(tmp_path / "s.db"))
        assert "required revision is a future revision" in etcdctl(address, "get", "k", "--rev=10000")
        cluster.members[0].stop(signal.SIGKILL)
        cluster.leader()
        wait_until(
            "reads succeed again", lambda: etcdctl(address, "get", "k2", "--print-value-only") == "v2\n"
        )
        wait_until("writes succeed again", lambda: etcdctl(address, "put", "k3", "v3") == "OK\n")


@pytest.mark.costly
def test_namespace_isolates_keys_and_proxy_lists_only_itself(tmp_path: Path) -> None:
    metrics = f"http://{HOST}:{free_ports(1)[0]}"
    args = ("--namespace", "team/", "--metrics-addr", metrics, "--max-send-bytes", "5000")
    with Cluster(tmp_path) as cluster, proxy(cluster, *args) as address:
        cluster.etcdctl("put", "outside", "x")
        assert etcdctl(address, "put", "inside", "y") == "OK\n"
        assert etcdctl(address, "get", "", "--from-key", "--keys-only").split() == ["inside"]
        assert cluster.etcdctl("get", "", "--prefix", "--keys-only").split() == ["outside", "team/inside"]
        assert etcdctl(address, "del", "", "--prefix") == "1\n"
        assert cluster.etcdctl("get", "", "--prefix", "--keys-only").split() == ["outside"]
        listed = json.loads(etcdctl(address, "member", "list", "-w", "json"))["members"]
        assert [member["clientURLs"] for member in listed] == [[address]]
        assert "larger than max" in etcdctl(address, "put", "k", "x" * 6000)
        with urllib.request.urlopen(f"{metrics}/health", timeout=TIMEOUT) as page:
            assert page.read() == b'{"health":"true"}'


@pytest.mark.nightly
def test_proxies_with_one_resolver_prefix_list_each_other_while_alive(tmp_path: Path) -> None:
    """One of the two proxies is etcd's."""
    args = ("--resolver-prefix", "proxies", "--resolver-ttl", "1")
    with Cluster(tmp_path) as cluster, proxy(cluster, *args) as address:
        other = f"{HOST}:{free_ports(1)[0]}"

        def listed(at: str) -> list[str]:
            found = json.loads(etcdctl(at, "member", "list", "-w", "json"))["members"]
            return sorted(member["clientURLs"][0] for member in found)

        flags = ["--endpoints", cluster.endpoints, "--listen-addr", other, "--advertise-client-url", other]
        process = subprocess.Popen(["etcd", "grpc-proxy", "start", *flags, *args], stderr=subprocess.DEVNULL)
        try:
            both = sorted((address, other))
            wait_until("Tercet's proxy lists both", lambda: listed(address) == both)
            wait_until("etcd's proxy lists both", lambda: listed(other) == both)
        finally:
            process.kill()
            process.wait()
        wait_until("the killed proxy is no longer listed", lambda: listed(address) == [address])


@pytest.mark.costly
def test_proxy_forwards_auth_tokens_but_no_calls_between_processes(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, proxy(cluster) as address:
        trio.run(check_cannot_relay, address)
        trio.run(check_call, [address, cluster.endpoints], [address, cluster.endpoints])
        for args in (("user", "add", "root:r"), ("auth", "enable")):
            etcdctl(address, *args)
        assert "user name is empty" in etcdctl(address, "get", "k")
        assert etcdctl(address, "put", "k", "v", "--user=root:r") == "OK\n"
        assert "authentication failed" in etcdctl(address, "put", "k", "v", "--user=root:wrong")


@pytest.mark.nightly
@pytest.mark.parametrize(("words", "output"), [
    (("--resolver-prefix", "x"), "invalid resolver-ttl 0"),
    (("--resolver-ttl", "4"), 'invalid resolver-prefix ""'),
    (("--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2", "--debug=false"), "is greater than max"),
    (("--listen-cipher-suites", "NOPE"), 'unexpected TLS cipher suite "NOPE"'),
    (("--cert-file", "only"), "KeyFile and CertFile must both be present"),
    (("--cert", "/nope", "--key", "/nope"), "open /nope: no such file or directory"),
])  # fmt: skip
def test_invalid_flags_exit_with_an_error(tmp_path: Path, words: tuple[str, ...], output: str) -> None:
    log = tmp_path / "log"
    assert start([*words, "--listen-addr", f"{HOST}:0"], log).wait(TIMEOUT) == 1
    assert output in log.read_text()


@pytest.mark.costly
def test_proxy_client_certificate_must_have_no_common_name(tmp_path: Path) -> None:
    """Otherwise the cluster would authenticate every client of the proxy as that user."""
    pair = Authority(tmp_path).sign("somebody")
    log = tmp_path / "log"
    args = ["--cert", pair.cert_file, "--key", pair.key_file, "--listen-addr", f"{HOST}:0"]
    assert start(args, log).wait(TIMEOUT) == 1
    assert "cert has non empty Common Name (somebody)" in log.read_text()


@pytest.mark.nightly
def test_proxy_supports_tls_to_clients_and_members(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server, nameless = authority.sign("server", hosts=[HOST]), authority.sign("")
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(nameless.cert_file, nameless.key_file)
    flags = ("--cert-file", server.cert_file, "--key-file", server.key_file,
             "--client-cert-auth", "--trusted-ca-file", authority.file)  # fmt: skip
    args = ("--cert", nameless.cert_file, "--key", nameless.key_file, "--cacert", authority.file,
             "--cert-file", server.cert_file, "--key-file", server.key_file)  # fmt: skip
    with Cluster(tmp_path / "c", flags=flags, tls=context) as cluster, proxy(cluster, *args) as address:
        tls = ("--cacert", authority.file)
        assert etcdctl(f"https://{address}", *tls, "put", "k", "v") == "OK\n"
        assert etcdctl(f"https://{address}", *tls, "get", "k", "--print-value-only") == "v\n"


@pytest.mark.nightly
def test_proxy_syncs_endpoints_orders_reads_and_logs_messages(tmp_path: Path) -> None:
    flags = (
        "--endpoints-auto-sync-interval=100ms", "--experimental-serializable-ordering=true",
        "--experimental-enable-grpc-logging", "--dial-keepalive-time=30s", "--permit-without-stream",
    )  # fmt: skip
    with Cluster(tmp_path) as cluster, proxy(cluster, *flags) as address:
        (log,) = tmp_path.glob("proxy-*.log")
        wait_until("the endpoints are updated", lambda: f'["http://{cluster.endpoints}"]' in log.read_text())
        assert etcdctl(address, "put", "k", "private") == "OK\n"
        assert etcdctl(address, "get", "k", "--consistency=s") == "k\nprivate\n"
        wait_until("the log record", lambda: '"method":"/etcdserverpb.KV/Put"' in log.read_text())
        assert "private" not in log.read_text()
