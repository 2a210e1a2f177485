"""``tercet cluster``: start, operate and stop a local three-member cluster."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
import trio

from tercet.net.cli.cluster import launcher as launching
from tercet.net.cli.cluster.layout import ClusterLayout, lay_out

from tests.support.e2e.launcher import Launcher, port
from tests.support.e2e.processes import (
    CTL,
    CTL_TIMEOUT_ENV,
    CTL_TIMEOUT_FLAGS,
    TIMEOUT,
    UTL,
    Cluster,
    environment,
    wait_until,
)

__all__ = ["port"]


def assert_foreign_pages_are_rejected(port: int) -> None:
    def status(port: int, request: str, headers: dict[str, str]) -> int:
        method, path = request.split()
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
            connection.request(method, path, b'{"key": "eA=="}' if method == "POST" else None, headers)
            return connection.getresponse().status

    upgrade = {
        "Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
    }  # fmt: skip
    for target, request, headers, success in (
        (port, "POST /v3/kv/deleterange", {}, 200),
        (port + 20, "POST /v3/kv/range", {}, 200),
        (port, "GET /v3/watch", upgrade, 101),
        (port, "GET /v2/keys/", {}, 200),
        (port, "GET /ui/cluster", {"X-Tercet-Console": "1"}, 200),
        (port + 1, "GET /members", {}, 200),
    ):
        assert status(target, request, headers) == success
        own = {"Origin": f"http://localhost:{port}", "Host": f"localhost:{target}"}
        assert status(target, request, headers | own) == success
        assert status(target, request, headers | {"Origin": "https://other.example"}) == 403
        rebound = {"Host": f"other.example:{target}"}
        assert status(target, request, headers | rebound) == 421
        assert status(target, request, headers | rebound | {"Origin": f"http://{rebound['Host']}"}) == 421


@pytest.mark.costly
@pytest.mark.needs("etcdctl")
def test_cluster_prints_a_banner_serves_and_persists_its_data(tmp_path: Path, port: int) -> None:
    launcher = Launcher(tmp_path, port)
    try:
        wait_until("the startup banner", lambda: "Ctrl-C stops the cluster" in launcher.text)
        assert len(re.findall(r"^  n[123] .* leader$", launcher.text, re.MULTILINE)) == 1
        frozen_features = r"\b(?:v2|dns|dig|tercetctl|gateway|grpc-proxy)\b"
        assert re.findall(frozen_features, launcher.text.replace(str(tmp_path), "")) == []
        put, get, status = re.findall(r"^  (etcdctl --endpoints \S+ .*)$", launcher.text, re.MULTILINE)
        shell = environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_API": "3"}
        assert subprocess.check_output(put.split(), env=shell, text=True) == "OK\n"
        assert subprocess.check_output(get.split(), env=shell, text=True) == "hello\nworld\n"
        assert subprocess.check_output(status.split(), env=shell, text=True).count("3.7.5") == 3

        assert_foreign_pages_are_rejected(port)

        second = Launcher(tmp_path / "..", port)
        assert second.process.wait(TIMEOUT) == 1
        assert f"port {port}, " in second.text
        second.out.unlink()

        assert launcher.stop() == 0
        assert launcher.text.endswith("\nstopping ...\nstopped\n")
        launcher = Launcher(tmp_path, port)
        wait_until("the second startup banner", lambda: launcher.text.count("Ctrl-C stops the cluster") == 2)
        assert subprocess.check_output(get.split(), env=shell, text=True) == "hello\nworld\n"
    finally:
        assert launcher.stop() == 0


def wait_for_output(launcher: Launcher, pattern: str) -> str:
    """Wait until the output matches ``pattern``, and return the last match."""
    found = wait_until(pattern, lambda: re.findall(pattern, launcher.text))
    return str(found[-1])


def members_of(port: int, token: str = "") -> dict[str, str]:
    """Return the member IDs by name."""
    url = f"http://127.0.0.1:{port}/v3/cluster/member/list"
    request = urllib.request.Request(url, b"{}", {"Authorization": token})
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return {row.get("name", ""): row["ID"] for row in json.load(response)["members"]}


@pytest.mark.nightly
def test_suggested_commands_restart_and_replace_a_member(tmp_path: Path, port: int) -> None:
    """Kill a member, then remove it. The next launch starts the remaining members and can replace it."""
    launcher = Launcher(tmp_path, port)

    def run(command: str) -> str:
        return subprocess.run(command.split(), capture_output=True, text=True, timeout=TIMEOUT).stdout

    try:
        wait_until("the startup banner", lambda: "Ctrl-C stops the cluster" in launcher.text)
        children = Path(f"/proc/{launcher.process.pid}/task/{launcher.process.pid}/children")
        os.kill(int(children.read_text().split()[1]), signal.SIGKILL)
        restart = wait_for_output(
            launcher, r"n2 was killed \(SIGKILL\). Degraded: 2 of 3 voters up.*\n.*Restart it: (.*)"
        )
        assert "n2 is running again. Healthy: 3 of 3 voters up" in run(restart)

        body = json.dumps({"ID": members_of(port)["n2"]}).encode()
        wait_until("n2 is removed", lambda: try_remove(port, body))
        replace = wait_for_output(launcher, r"n2 was removed from the cluster .*All voters up.*\n.*it: (.*)")
        assert launcher.stop() == 0

        launcher = Launcher(tmp_path, port)
        wait_until("the second startup banner", lambda: launcher.text.count("Ctrl-C stops the cluster") == 2)
        assert sorted(members_of(port)) == ["n1", "n3"]
        token = enable_auth(port)
        assert "n2 was replaced by a new member" in run(replace)
        wait_until(
            "the new member has published its name",
            lambda: sorted(members_of(port, token)) == ["n1", "n2", "n3"],
        )
        paused = run(replace.replace("replace", "pause"))
        assert "n2 is paused" in paused and "the next failure loses quorum" in paused
        assert "n2 is running again" in run(paused.partition("Resume it: ")[2])
        second = subprocess.run(
            replace.replace("replace n2", "").split(), capture_output=True, text=True, timeout=TIMEOUT
        )
        status = second.stderr.partition("Show its status: ")[2]
        assert "Healthy: 3 of 3 voters up" in run(status)
        assert subprocess.run(status.split(), capture_output=True, timeout=TIMEOUT).returncode == 0
        run(replace.replace("replace", "pause"))
        assert "Quorum lost" in run(replace.replace("replace n2", "pause n3"))
        assert subprocess.run(status.split(), capture_output=True, timeout=TIMEOUT).returncode == 1
    finally:
        assert launcher.stop() == 0


@pytest.mark.costly
def test_start_reports_a_member_that_fails_and_its_suggested_command_repairs_it(
    tmp_path: Path, port: int
) -> None:
    launcher = Launcher(tmp_path, port)

    def run(command: str) -> tuple[int, str]:
        done = subprocess.run(command.split(), capture_output=True, text=True, timeout=TIMEOUT)
        return done.returncode, done.stdout

    try:
        kill = wait_for_output(launcher, r"  (.* kill n3 .*)")
        assert run(kill)[0] == 0
        with socket.create_server(("127.0.0.1", port + 31)):  # its peer port
            status, output = run(kill.replace(" kill ", " start "))
            assert status == 1 and "n3 failed to start" in output and "address already in use" in output
            replace = output.partition("replace it: ")[2]
            status, output = run(replace)
            assert status == 1 and "address already in use" in output
        status, output = run(replace)
        assert status == 0 and "n3 was replaced by a new member" in output
    finally:
        assert launcher.stop() == 0


def enable_auth(port: int) -> str:
    """Enable authentication and return root's token."""
    for path, body in {
        "user/add": {"name": "root", "password": "secret"},
        "role/add": {"name": "root"},
        "user/grant": {"user": "root", "role": "root"},
        "enable": {},
        "authenticate": {"name": "root", "password": "secret"},
    }.items():
        request = urllib.request.Request(f"http://127.0.0.1:{port}/v3/auth/{path}", json.dumps(body).encode())
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            found = json.load(response)
    return str(found["token"])


def try_remove(port: int, body: bytes) -> bool:
    """Try to remove a member. This is rejected until all members have been connected for a while."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v3/cluster/member/remove", data=body)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False


@pytest.mark.costly
def test_suggested_commands_recover_from_the_loss_of_two_data_directories(tmp_path: Path, port: int) -> None:
    launcher = Launcher(tmp_path, port)

    def run(command: str) -> tuple[int, str]:
        done = subprocess.run(command.split(), capture_output=True, text=True, timeout=TIMEOUT)
        return done.returncode, done.stdout

    try:
        template = wait_for_output(launcher, r"  (.* kill n3 .*)").replace("kill n3", "{}")
        status, output = run(template.format("recover"))
        assert status == 1 and "still has a quorum" in output
        members = members_of(port)
        for name in ("n2", "n3"):
            assert run(template.format(f"kill {name}"))[0] == 0
        status, output = run(template.format("recover"))
        assert status == 1 and "3 of 3 voters have their data" in output

        for name in ("n2", "n3"):
            shutil.rmtree(tmp_path / "tercet-data" / name)
        status, advice = run(template.format("start n2"))
        assert status == 1 and "cluster replace" not in advice
        assert launcher.stop() == 0
        launcher = Launcher(tmp_path, port)
        recover = wait_for_output(launcher, "No data for n2, n3: .* Recover from the newest data: (.*)")
        assert recover in advice
        status, output = run(recover)
        assert status == 0 and "n1 has the newest data" in output and "May be lost" in output
        assert members_of(port) == {"n1": members["n1"]}
        assert run(re.findall("Add a new n2: (.*)", output)[0])[0] == 0

        status, output = run(template.format("replace n2"))  # the other voter could not remove it
        assert status == 1 and "cannot be replaced without a quorum" in output
        assert run(template.format("kill n2"))[0] == 0
        status, output = run(template.format("replace n2"))
        assert status == 1 and "cannot be replaced without a quorum" in output and " recover " in output
    finally:
        assert launcher.stop() == 0


def test_subcommand_fails_when_no_cluster_is_running(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tercet", "cluster", "kill", "n1"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    assert f"no cluster is running in {tmp_path}/tercet-data. Start one with 'tercet cluster'" in done.stderr


def test_default_ports_follow_etcd_convention() -> None:
    assert [(plan.name, plan.ports) for plan in lay_out(Path("data"))] == [
        ("n1", (2379, 2380)), ("n2", (22379, 22380)), ("n3", (32379, 32380)),
    ]  # fmt: skip


@pytest.mark.costly
def test_banner_is_printed_even_if_the_election_is_slow(
    tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launching, "READY_SECONDS", 0.0)
    messages: list[str] = []
    plans: list[ClusterLayout] = lay_out(tmp_path, size=1, first_client_port=port)

    def on_message(text: str) -> None:
        messages.append(text)
        launcher.members["n1"].signal(signal.SIGCONT)

    launcher = launching.Launcher(plans, (), str, on_message)
    launcher.start_all()
    launcher.members["n1"].signal(signal.SIGSTOP)
    try:
        trio.run(launcher.print_banner, str)
    finally:
        launcher.stop_all()
    warning, banner = messages
    assert warning == f"no leader within 0 s; the logs are in {tmp_path}"
    assert "leader" in banner


@pytest.mark.costly
def test_empty_members_join_a_restored_one_without_advice_to_recover(tmp_path: Path, port: int) -> None:
    with Cluster(tmp_path / "original") as original:
        save = f"--endpoints {original.endpoints} snapshot save now.db"
        subprocess.run([*CTL, *CTL_TIMEOUT_FLAGS, *save.split()], cwd=tmp_path, check=True, timeout=TIMEOUT)
    url = f"http://127.0.0.1:{port + 1}"
    restore = (
        "snapshot restore now.db --name n1 --data-dir tercet-data/n1 "
        f"--initial-cluster n1={url} --initial-advertise-peer-urls {url}"
    )
    subprocess.run([*UTL, *restore.split()], cwd=tmp_path, check=True, timeout=TIMEOUT)
    launcher = Launcher(tmp_path, port)
    try:
        wait_for_output(launcher, "kill n|quorum is lost")
        assert "quorum is lost" not in launcher.text
        wait_until("all members have joined", lambda: members_of(port).keys() == {"n1", "n2", "n3"})
    finally:
        assert launcher.stop() == 0
