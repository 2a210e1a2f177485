"""Invalid invocations and corrupt data produce a clear error and exit status, and lose no data."""

from __future__ import annotations

import base64
import errno
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.e2e.processes import (
    HOST,
    TIMEOUT,
    Cluster,
    Member,
    environment,
    free_ports,
    set_failpoint,
    wait_until,
)
from tests.support.plugins.software import missing_program


def run(*args: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tercet", *args],
        capture_output=True, text=True, timeout=TIMEOUT, cwd=cwd, env=environment(),
    )  # fmt: skip


def put(member: Member, key: str, value: bytes = b"v") -> bool:
    body = {"key": base64.b64encode(key.encode()).decode(), "value": base64.b64encode(value).decode()}
    return member.http("/v3/kv/put", body, timeout=TIMEOUT) is not None


def count(member: Member) -> int:
    every = {"key": "AA==", "range_end": "AA==", "count_only": True}
    found = member.http("/v3/kv/range", every, timeout=TIMEOUT)
    assert found is not None
    return int(found.get("count", 0))


def last_line(text: str) -> str:
    """Return the final error line, ignoring any recovery hints after it."""
    lines = text.strip().splitlines()
    return next((line for line in reversed(lines) if line.startswith("tercet: ")), lines[-1])


@pytest.mark.costly
def test_unknown_flag_prints_usage_and_exits_with_2(tmp_path: Path) -> None:
    done = run("-nope", cwd=tmp_path)
    assert done.returncode == 2
    assert done.stderr.startswith("flag provided but not defined: -nope\nUsage:")
    assert len(done.stderr.splitlines()) < 10, "the error scrolls out of sight"


@pytest.mark.costly
def test_invalid_configuration_prints_one_line_and_exits_with_1(tmp_path: Path) -> None:
    done = run("--election-timeout", "100", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == (
        "error verifying flags, --election-timeout[100ms] should be at least as 5 times as"
        " --heartbeat-interval[100ms]. See 'tercet --help-flags'.\n"
    )


@pytest.mark.costly
def test_version_is_printed_on_the_first_line(tmp_path: Path) -> None:
    done = run("--version", cwd=tmp_path)
    assert (done.returncode, done.stdout.splitlines()[0]) == (0, "etcd Version: 3.7.5")


def test_unknown_command_is_reported(tmp_path: Path) -> None:
    done = run("nonsense", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (1, "tercet: unknown command 'nonsense'; see 'tercet --help'\n")


@pytest.mark.costly
def test_campaign_reports_an_unreachable_cluster_without_a_traceback(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    args = ("--endpoints", f"{HOST}:{port}", "--seeds", "1..1", "--seconds", "0.1")
    done = run("campaign", "run", *args, cwd=tmp_path)
    assert done.returncode == 2
    expected = f"Error: cannot use the cluster: timed out connecting to http://{HOST}:{port}"
    assert done.stderr.splitlines()[-1].startswith(expected)
    assert "Traceback" not in done.stderr


@pytest.mark.costly
def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind((HOST, 0))
        taken.listen()
        port = taken.getsockname()[1]
        url = f"http://{HOST}:{port}"
        done = run("--listen-client-urls", url, "--advertise-client-urls", url,
                   "--listen-peer-urls", f"http://{HOST}:0", cwd=tmp_path)  # fmt: skip
    assert done.returncode == 1
    assert "address already in use" in last_line(done.stderr)
    assert str(port) in last_line(done.stderr)
    _, holder, flag = done.stderr.splitlines()[-3:]
    assert "is already listening on this address. Stop it or use another port" in holder
    assert flag == f"The address comes from --listen-client-urls={url}"
    assert not (tmp_path / "default.etcd").exists()


@pytest.mark.costly
def test_file_in_place_of_a_data_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "data" / "member").mkdir(parents=True)
    (tmp_path / "data" / "member" / "wal").touch()
    done = run("--listen-peer-urls", f"http://{HOST}:0", "--data-dir", "data", cwd=tmp_path)
    assert done.returncode == 1
    assert last_line(done.stderr).startswith("tercet: ")
    assert "--data-dir=data must be a directory" in done.stderr.splitlines()[-1]


@pytest.mark.costly
def test_data_directory_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    with Cluster(tmp_path / "one", 1, token="one") as first:
        assert put(first.members[0], "mine")
        first.members[0].stop()
        other = Cluster(tmp_path / "two", 1, token="two")
        foreign = other.members[0]
        shutil.copytree(first.members[0].data_dir, foreign.data_dir)
        foreign.start()
        assert foreign.process is not None
        assert foreign.process.wait(TIMEOUT) == 1
        assert 'of another cluster: its token is "one", not "two"' in last_line(foreign.log)
        first.members[0].start()
        first.wait_healthy()
        assert count(first.members[0]) == 1


@pytest.mark.costly
def test_member_with_lost_data_is_rejected_while_the_others_serve(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        first, second, lost = cluster.members
        assert put(first, "kept")
        lost.stop(signal.SIGKILL)
        shutil.rmtree(lost.data_dir)
        lost.start()
        assert lost.process is not None
        assert lost.process.wait(TIMEOUT) == 1
        assert "has already been bootstrapped" in last_line(lost.log)
        assert put(second, "more")
        assert count(first) == 2


@pytest.mark.costly
def test_joining_an_unreachable_cluster_fails(tmp_path: Path) -> None:
    done = run("--initial-cluster-state", "existing", cwd=tmp_path)
    assert done.returncode == 1
    assert "could not retrieve cluster information from the given URLs" in last_line(done.stderr)


@pytest.mark.costly
def test_corrupt_record_that_the_backend_lacks_prevents_startup(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        member = cluster.members[0]
        for number in range(50):
            assert put(member, f"key{number}", b"value-%d" % number)
        member.stop(signal.SIGKILL)
        (segment,) = sorted((member.data_dir / "member" / "wal").glob("*.wal"))
        data = bytearray(segment.read_bytes())
        (member.data_dir / "member" / "backend").unlink()
        at = data.index(b"value-25")
        data[at] ^= 0x01
        segment.write_bytes(data)
        member.start()
        assert member.process is not None
        assert member.process.wait(TIMEOUT) == 1
        line = last_line(member.log)
        assert segment.name in line
        assert line.startswith("tercet: ")
        assert "Traceback" not in member.log
        assert segment.read_bytes() == bytes(data)  # the corrupt file is left unchanged


@pytest.mark.costly
def test_torn_wal_tail_is_truncated_and_earlier_writes_are_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Crash before the last entry is applied, because the loss of an applied entry is reported as an
    error.
    """
    (port,) = free_ports(1)
    monkeypatch.setitem(os.environ, "GOFAIL_HTTP", f"{HOST}:{port}")
    with Cluster(tmp_path, 1) as cluster:
        member = cluster.members[0]
        for number in range(19):
            assert put(member, f"key{number}")
        set_failpoint(port, "raftAfterSave")
        assert not put(member, "torn", b"z" * 8192)
        assert member.process is not None
        assert member.process.wait(TIMEOUT) == 2
        (segment,) = sorted((member.data_dir / "member" / "wal").glob("*.wal"))
        data = segment.read_bytes()
        sector = (data.index(b"z" * 8192) // 512 + 4) * 512
        segment.write_bytes(data[:sector] + bytes(len(data) - sector))
        member.start()
        cluster.wait_healthy()
        assert count(member) == 19


@contextmanager
def on_tmpfs(tmp_path: Path, options: str) -> Iterator[Cluster]:
    """Run one member on a new tmpfs. If it exits, start it again with 1,000 inodes."""
    directory = tmp_path / "disk"
    directory.mkdir()
    mount = ["unshare", "-rm", "mount", "-t", "tmpfs", "tmpfs", str(directory)]
    probe = subprocess.run(mount, capture_output=True)
    if probe.returncode != 0:
        missing_program("this host does not allow mounting a tmpfs (unshare -rm)")
    cluster = Cluster(directory, 1)
    member = cluster.members[0]
    member.log_path = tmp_path / "log"
    command = " ".join([sys.executable, "-m", "tercet", *member.arguments])
    # By default, a remount repeats the option uid=N of an ordinary user, whose ID the namespace does not map.
    script = (
        f"mount -t tmpfs -o {options} tmpfs {directory} || exit 9\n{command}\necho ended with $?\n"
        f"mount --options-mode=ignore -o remount,nr_inodes=1000 {directory}\nexec {command}\n"
    )
    with open(member.log_path, "wb") as log:
        member.process = subprocess.Popen(
            ["unshare", "-rm", "sh", "-c", script], stdout=log, stderr=log, env=environment(),
            start_new_session=True,
        )  # fmt: skip
    try:
        cluster.wait_healthy()
        yield cluster
    finally:
        os.killpg(member.process.pid, signal.SIGKILL)  # the member can be a child of the shell
        cluster.kill_all()


def put_until_rejected(member: Member) -> int:
    """Write values of 1 MB until one fails, and return the number that succeeded."""
    value = b"x" * 1_000_000
    acknowledged = 0
    while acknowledged < 200 and put(member, f"key{acknowledged}", value):
        acknowledged += 1
    assert 10 < acknowledged < 200
    return acknowledged


@pytest.mark.costly
def test_full_disk_stops_the_member_without_losing_writes(tmp_path: Path) -> None:
    """The disk runs out of inodes, which the member does not see in the free space."""
    with on_tmpfs(tmp_path, "size=300m,nr_inodes=50") as cluster:
        member = cluster.members[0]
        assert member.process is not None
        with pytest.raises(OSError, match="No space"):
            for number in range(50):
                Path(f"/proc/{member.process.pid}/root{cluster.directory}/{number}").touch()
        acknowledged = put_until_rejected(member)
        wait_until("the member exits", lambda: "ended with 1" in member.log)
        assert "no space left" in member.log
        assert "Traceback" not in member.log
        cluster.wait_healthy()
        assert count(member) >= acknowledged


@pytest.mark.costly
def test_small_disk_rejects_puts_without_an_alarm_and_a_deletion_makes_room(tmp_path: Path) -> None:
    with on_tmpfs(tmp_path, "size=100m") as cluster:
        member = cluster.members[0]
        assert "the disk is too small for the quota" in member.log
        put_until_rejected(member)
        assert "alarms" not in member.http("/v3/maintenance/alarm", {})
        deleted = member.http("/v3/kv/deleterange", {"key": "AA==", "range_end": "AA=="})
        assert member.http("/v3/kv/compaction", {"revision": deleted["header"]["revision"], "physical": True})
        assert put(member, "key", b"value")
        assert "ended with" not in member.log


@pytest.mark.costly
def test_garbage_on_client_and_peer_ports_is_harmless(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        member = cluster.members[0]
        peer_port = int(member.arguments[member.arguments.index("--listen-peer-urls") + 1].rsplit(":", 1)[1])
        garbage = (
            b"\x00" * 64,
            b"GARBAGE\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 64,
            b"GET / HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
            b"\xff" * 100_000,
        )
        for port in (member.client_port, peer_port):
            for data in garbage:
                with socket.create_connection((HOST, port), timeout=TIMEOUT) as connection:
                    deadline = time.monotonic() + TIMEOUT
                    try:
                        connection.sendall(data)
                        connection.shutdown(socket.SHUT_WR)
                        while connection.recv(65536):
                            assert time.monotonic() < deadline
                    except OSError as error:  # the server closed; any of the three calls may fail
                        assert error.errno in (errno.ECONNRESET, errno.EPIPE, errno.ENOTCONN)
        assert put(member, "after")
        log = [json.loads(line) for line in member.log.splitlines()]
        assert not [line for line in log if line["level"] in ("error", "fatal")]
