"""The member process: log outputs and formats, systemd notification and separate listeners."""

from __future__ import annotations

import json
import resource
import signal
import socket
import subprocess
import sys
import textwrap
import urllib.request
from pathlib import Path

import pytest

from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, environment, free_ports, wait_until

READY = "ready to serve client requests"


@pytest.mark.costly
def test_log_is_written_to_every_configured_output(tmp_path: Path) -> None:
    one, two = tmp_path / "one.log", tmp_path / "two.log"
    with Cluster(tmp_path / "data", flags=[f"--log-outputs={one},stdout,{two}"]) as cluster:
        wait_until("the member is ready", lambda: READY in cluster.members[0].log)
        assert cluster.members[0].stop() == 0
        assert one.read_bytes() == two.read_bytes() == cluster.members[0].log_path.read_bytes()
        lines = [json.loads(line) for line in one.read_text().splitlines()]
        assert {"level", "ts", "msg"} <= lines[0].keys()
        assert READY in [line["msg"] for line in lines]


@pytest.mark.costly
def test_member_warns_about_a_library_that_runs_in_pure_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python")
    with Cluster(tmp_path) as cluster:
        wait_until("the log record", lambda: "protobuf runs in pure Python" in cluster.members[0].log)
        assert "google-crc32c runs in pure Python" not in cluster.members[0].log


@pytest.mark.costly
def test_embedded_member_warns_about_a_library_that_runs_in_pure_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python")
    program = textwrap.dedent("""
        import tercet, trio

        async def main():
            async with tercet.member("n1", listen_peer_urls=[], listen_client_urls=[], timeout=60):
                pass

        trio.run(main)
    """)
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("n1: protobuf runs in pure Python") == 1


@pytest.mark.costly
def test_console_log_format_is_tab_separated(tmp_path: Path) -> None:
    with Cluster(tmp_path, flags=["--log-format=console"]) as cluster:
        cluster.members[0].stop()
        time, level, message, *_ = cluster.members[0].log.splitlines()[0].split("\t")
        assert time.endswith("Z")
        assert (level, bool(message)) == ("info", True)


@pytest.mark.costly
@pytest.mark.parametrize(("flags", "words"), [
    (["--log-outputs=/nope/x"],
     'error verifying flags, open sink "/nope/x": open /nope/x: no such file or directory. See'),
    (["--log-level=foo"], 'unknown level "foo"'),
])  # fmt: skip
def test_invalid_log_flags_fail_at_startup(flags: list[str], words: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tercet", *flags],
        capture_output=True,
        text=True,
        env=environment(),
        timeout=TIMEOUT,
    )
    assert done.returncode == 1
    assert words in done.stderr


@pytest.mark.costly
def test_readiness_is_logged_and_sent_to_systemd_only_with_a_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        cluster = Cluster(tmp_path / "data", size=2)
        first, second = cluster.members
        try:
            first.start()
            wait_until("the first member listens", lambda: first.http("/version"))
            for path in ("/livez", "/metrics"):
                with urllib.request.urlopen(f"http://{first.endpoint}{path}", timeout=TIMEOUT) as response:
                    assert response.status == 200
            assert READY not in first.log
            with pytest.raises(BlockingIOError):
                supervisor.recv(100, socket.MSG_DONTWAIT)

            monkeypatch.delenv("NOTIFY_SOCKET")
            second.start()
            supervisor.settimeout(TIMEOUT)
            assert supervisor.recv(100) == b"READY=1"
            wait_until("the log record", lambda: READY in first.log)
        finally:
            cluster.kill_all()


@pytest.mark.costly
def test_http_and_metrics_can_use_separate_ports(tmp_path: Path) -> None:
    """With separate gRPC, HTTP and metrics listeners, each serves only its own protocol."""
    http, metrics = free_ports(2)
    flags = [
        f"--listen-{kind}-urls=http://{HOST}:{port}"
        for kind, port in (("client-http", http), ("metrics", metrics))
    ]
    cluster = Cluster(tmp_path, flags=flags)
    member = cluster.members[0]
    grpc_port, member.client_port = member.client_port, http
    with cluster:
        assert member.http("/version")["etcdserver"] == "3.7.5"
        result = member.http("/v3/kv/put", {"key": "YQ==", "value": "YQ=="})
        assert result["header"]["revision"] == "2"
        with urllib.request.urlopen(f"http://{HOST}:{metrics}/metrics", timeout=TIMEOUT) as response:
            assert b"etcd_server_has_leader 1" in response.read()
        with socket.create_connection((HOST, grpc_port), timeout=TIMEOUT) as plain:
            plain.sendall(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
            assert plain.recv(1000) == b""


@pytest.mark.costly
def test_unsafe_no_fsync_logs_a_warning_and_serves(tmp_path: Path) -> None:
    with Cluster(tmp_path, flags=["--unsafe-no-fsync"]) as cluster:
        member = cluster.members[0]
        wait_until("the log record", lambda: "--unsafe-no-fsync" in member.log)
        member.http("/v3/kv/put", {"key": "YQ==", "value": "Yg=="})
        member.stop()
        member.start()
        cluster.wait_healthy()
        assert member.http("/v3/kv/range", {"key": "YQ=="})["kvs"][0]["value"] == "Yg=="


@pytest.mark.costly
def test_log_level_can_be_raised_at_runtime(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        member = cluster.members[0]
        request = urllib.request.Request(
            f"http://{member.endpoint}/config/local/log", data=b'{"Level":"ERROR"}', method="PUT"
        )
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            assert response.status == 204
        member.stop()
        wait_until("the member exits", lambda: not member.running())
        assert "received signal" not in member.log and "closed etcd server" not in member.log


@pytest.mark.nightly
def test_force_new_cluster_recovers_from_a_single_survivor(tmp_path: Path) -> None:
    """After the permanent loss of 2 of 3 members, the survivor keeps its data and accepts writes."""
    with Cluster(tmp_path, 3) as cluster:
        cluster.members[0].http("/v3/kv/put", {"key": "YQ==", "value": "Yg=="})
        survivor, *lost = cluster.members
        wait_until("the survivor has the key", lambda: survivor.http(
            "/v3/kv/range", {"key": "YQ==", "serializable": True})["kvs"])  # fmt: skip
        for member in cluster.members:
            member.stop()
        survivor.arguments.append("--force-new-cluster")
        survivor.start()
        cluster.wait_healthy([survivor])
        assert survivor.http("/v3/kv/range", {"key": "YQ=="})["kvs"][0]["value"] == "Yg=="
        members = survivor.http("/v3/cluster/member/list", {})["members"]
        assert [member["name"] for member in members] == ["n1"]
        assert survivor.http("/v3/kv/put", {"key": "YQ==", "value": "Yw=="})["header"]["revision"] == "3"
        survivor.stop()
        survivor.arguments.remove("--force-new-cluster")
        survivor.start()
        cluster.wait_healthy([survivor])
        assert survivor.http("/v3/kv/range", {"key": "YQ=="})["kvs"][0]["value"] == "Yw=="
        lost[0].start()  # no longer a member
        wait_until("the removed member exits", lambda: not lost[0].running())


@pytest.mark.costly
@pytest.mark.parametrize(
    ("number", "message"),
    [(signal.SIGBUS, "Fatal Python error: Bus error"), (signal.SIGQUIT, "Current thread")],
)
def test_fatal_signal_prints_the_stacks(tmp_path: Path, number: signal.Signals, message: str) -> None:
    # A shell starts a background job with SIGQUIT ignored, which the member would inherit.
    previous_handler = signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    try:
        with Cluster(tmp_path) as cluster:
            [member] = cluster.members
            assert member.process is not None
            resource.prlimit(member.process.pid, resource.RLIMIT_CORE, (0, 0))
            assert member.stop(number) == -number
    finally:
        signal.signal(signal.SIGQUIT, previous_handler)
    assert message in member.log
    assert "in run_command_line" in member.log


EMBEDDING_PROGRAM = """
import faulthandler, signal, sys, tercet, trio

async def main():
    url = "http://127.0.0.1:0"
    async with tercet.member(data_dir=sys.argv[1], listen_peer_urls=url, listen_client_urls=url):
        print(faulthandler.is_enabled(), faulthandler.unregister(signal.SIGQUIT))

trio.run(main)
"""


@pytest.mark.costly
def test_embedded_member_leaves_fatal_signals_to_its_program(tmp_path: Path) -> None:
    command = [sys.executable, "-E", "-c", EMBEDDING_PROGRAM, str(tmp_path / "data")]
    assert subprocess.check_output(command, text=True, timeout=TIMEOUT) == "False False\n"
