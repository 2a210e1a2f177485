"""Run tercetctl and tercetutl as processes against real members."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tercet.core import __version__

from tests.support.e2e.processes import (
    CTL,
    CTL_TIMEOUT_ENV,
    TIMEOUT,
    UTL,
    Cluster,
    environment,
    free_ports,
    wait_until,
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("tercetctl")) as running:
        yield running


def run(
    cluster: Cluster, *args: str, stdin: str = "", program: list[str] = CTL, **env: str
) -> subprocess.CompletedProcess[str]:
    variables = environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_ENDPOINTS": cluster.members[0].endpoint} | env
    return subprocess.run(
        [*program, *args], input=stdin, capture_output=True, text=True, timeout=TIMEOUT, env=variables
    )


def output_of(cluster: Cluster, *args: str, stdin: str = "", program: list[str] = CTL) -> str:
    done = run(cluster, *args, stdin=stdin, program=program)
    assert done.returncode == 0, done.stderr
    return done.stdout


def spawn(cluster: Cluster, *args: str) -> subprocess.Popen[str]:
    variables = environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_ENDPOINTS": cluster.members[0].endpoint}
    return subprocess.Popen(
        [*CTL, *args], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        env=variables,
    )  # fmt: skip


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def test_put_accepts_binary_keys_and_a_value_from_stdin(cluster: Cluster) -> None:
    assert output_of(cluster, "put", "ctl/in", stdin="two\nlines\n") == "OK\n"
    assert output_of(cluster, "get", "ctl/in") == "ctl/in\ntwo\nlines\n\n"
    raw = [os.fsencode(word) for word in CTL] + [b"put", b"ctl/\xff", b"\xfe"]
    variables = environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_ENDPOINTS": cluster.members[0].endpoint}
    assert subprocess.run(raw, env=variables, timeout=TIMEOUT, capture_output=True).stdout == b"OK\n"
    assert output_of(cluster, "get", "ctl/", "--prefix", "--hex").endswith(
        "\\x63\\x74\\x6c\\x2f\\xff\n\\xfe\n"
    )


def test_txn_reads_its_script_from_stdin(cluster: Cluster) -> None:
    script = 'ver("ctl/txn") = "0"\n\nput ctl/txn "first value"\n\nget ctl/txn\n\n'
    assert output_of(cluster, "txn", stdin=script) == "SUCCESS\n\nOK\n"
    assert output_of(cluster, "txn", stdin=script) == "FAILURE\n\nctl/txn\nfirst value\n"


def test_watch_prints_events_unbuffered_and_exits_on_sigint(cluster: Cluster) -> None:
    watching = spawn(cluster, "watch", "ctl/w", "--prev-kv")
    reached = wait_until("the watch is created", lambda: _watchers(cluster))
    assert reached
    output_of(cluster, "put", "ctl/w", "1")
    assert [line(watching) for _ in range(3)] == ["PUT\n", "ctl/w\n", "1\n"]
    watching.send_signal(signal.SIGINT)
    assert watching.wait(TIMEOUT) == -signal.SIGINT
    watching.communicate()


def _watchers(cluster: Cluster) -> bool:
    import urllib.request

    with urllib.request.urlopen(f"http://{cluster.members[0].endpoint}/metrics", timeout=TIMEOUT) as response:
        text = response.read().decode()
    found = re.search(r"^etcd_debugging_mvcc_watcher_total (\d+)", text, re.M)
    return bool(found) and int(found[1]) > 0


@pytest.mark.costly
def test_watch_runs_a_command_for_each_event(cluster: Cluster) -> None:
    output_of(cluster, "put", "ctl/exec", "v")
    script = "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE; exit 3"
    done = run(cluster, "watch", "ctl/exec", "--rev=1", "--", "sh", "-c", script)
    assert done.returncode == 1
    assert done.stdout == 'PUT\nctl/exec\nv\n"PUT" "ctl/exec" "v"\n'
    assert done.stderr == f'command ["sh" "-c" {json.dumps(script)}] error (exit status 3)\n'


@pytest.mark.costly
def test_lock_is_held_while_its_command_runs(cluster: Cluster) -> None:
    holder = spawn(cluster, "lock", "ctl/lock")
    key = line(holder).strip()
    assert key.startswith("ctl/lock/")
    waiter = spawn(cluster, "lock", "ctl/lock", "--", "sh", "-c", "echo $ETCD_LOCK_KEY")
    keys = ("get", "ctl/lock", "--prefix", "--keys-only")
    wait_until("the second contender waits", lambda: output_of(cluster, *keys).count("ctl/lock/") == 2)
    assert waiter.poll() is None
    holder.send_signal(signal.SIGINT)
    assert holder.wait(TIMEOUT) == 0
    out, _ = waiter.communicate(timeout=TIMEOUT)
    assert waiter.returncode == 0
    assert out.startswith("ctl/lock/")
    assert out.strip() != key
    assert output_of(cluster, *keys) == ""
    holder.communicate()


@pytest.mark.costly
def test_lock_terminates_its_command_when_the_key_is_deleted(cluster: Cluster) -> None:
    holder = spawn(cluster, "lock", "ctl/lost", "--", "sh", "-c", "echo $ETCD_LOCK_KEY; exec sleep 600")
    output_of(cluster, "del", line(holder).strip())
    _, error = holder.communicate(timeout=TIMEOUT)
    assert (holder.returncode, error) == (1, "Error: session expired\n")


@pytest.mark.costly
def test_lock_does_not_run_its_command_when_the_key_was_deleted_during_the_wait(cluster: Cluster) -> None:
    output_of(cluster, "put", "ctl/gone/holder", "x")
    waiter = spawn(cluster, "lock", "ctl/gone", "--", "echo", "ran")
    keys = ("get", "ctl/gone/", "--prefix", "--keys-only")
    wait_until("the contender waits", lambda: output_of(cluster, *keys).count("ctl/gone/") == 2)
    output_of(cluster, "del", "ctl/gone/", "--prefix")
    assert waiter.communicate(timeout=TIMEOUT) == ("", "Error: session expired\n")


@pytest.mark.costly
def test_elect_exits_when_the_leader_key_is_deleted(cluster: Cluster) -> None:
    leader = spawn(cluster, "elect", "ctl/deposed", "me")
    output_of(cluster, "del", line(leader).strip())
    _, error = leader.communicate(timeout=TIMEOUT)
    assert (leader.returncode, error) == (1, "Error: elect: session expired\n")


@pytest.mark.nightly
def test_elect_hands_over_when_the_leader_resigns(cluster: Cluster) -> None:
    first = spawn(cluster, "elect", "ctl/el", "one")
    assert line(first).startswith("ctl/el/")
    assert line(first) == "one\n"
    watching = spawn(cluster, "elect", "-l", "ctl/el")
    assert [line(watching)[:7], line(watching)] == ["ctl/el/", "one\n"]
    second = spawn(cluster, "elect", "ctl/el", "two")
    keys = ("get", "ctl/el", "--prefix", "--keys-only")
    wait_until("the second candidate waits", lambda: output_of(cluster, *keys).count("ctl/el/") == 2)
    first.send_signal(signal.SIGINT)
    assert first.wait(TIMEOUT) == 0
    assert [line(second)[:7], line(second)] == ["ctl/el/", "two\n"]
    assert [line(watching)[:7], line(watching)] == ["ctl/el/", "two\n"]
    for process in (second, watching):
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 0
        process.communicate()
    first.communicate()


@pytest.mark.costly
def test_lease_is_kept_alive_until_revoked(cluster: Cluster) -> None:
    lease = output_of(cluster, "lease", "grant", "30").split()[1]
    keep_alive = spawn(cluster, "lease", "keep-alive", lease)
    assert line(keep_alive) == f"lease {lease} keepalived with TTL(30)\n"
    once = output_of(cluster, "lease", "keep-alive", "--once", lease, "-w", "json")
    assert json.loads(once)["TTL"] == 30
    assert lease in output_of(cluster, "lease", "list")
    assert output_of(cluster, "lease", "revoke", lease) == f"lease {lease} revoked\n"
    keep_alive.kill()
    keep_alive.communicate()
    gone = run(cluster, "lease", "keep-alive", lease)
    assert (gone.returncode, gone.stdout) == (0, f"lease {lease} expired or revoked.\n")


def test_max_recv_bytes_limits_the_messages_of_a_stream(cluster: Cluster, tmp_path: Path) -> None:
    done = run(cluster, "--max-recv-bytes=200", "snapshot", "save", str(tmp_path / "db"))
    assert done.returncode and "received message larger than max" in done.stderr


def test_unreachable_endpoint_is_reported_after_the_timeout(cluster: Cluster) -> None:
    (port,) = free_ports(1)
    done = run(cluster, "get", "k", ETCDCTL_COMMAND_TIMEOUT="300ms", ETCDCTL_ENDPOINTS=f"127.0.0.1:{port}")
    cause, error = done.stderr.splitlines()
    assert (done.returncode, error) == (1, "Error: context deadline exceeded")
    assert f"127.0.0.1:{port}: connection refused" in json.loads(cause)["error"]


@pytest.mark.costly
def test_snapshot_save_status_and_restore(cluster: Cluster, tmp_path: Path) -> None:
    output_of(cluster, "put", "ctl/snap", "kept")
    file = str(tmp_path / "a.db")
    assert output_of(cluster, "snapshot", "save", file) == f"Snapshot saved at {file}\nServer version 3.7.0\n"
    status = json.loads(output_of(cluster, "snapshot", "status", file, "-w", "json"))
    assert list(status) == ["hash", "revision", "totalKey", "totalSize", "version"]
    assert output_of(cluster, "snapshot", "status", file, program=UTL).split(", ")[0] == f"{status['hash']:x}"
    of_file = output_of(cluster, "hashkv", file, program=UTL).split(", ")
    member = cluster.members[0].endpoint
    assert output_of(cluster, "endpoint", "hashkv") == f"{member}, {of_file[0]}, {of_file[1]}\n"
    assert int(of_file[1]) == status["revision"]
    restored = str(tmp_path / "restored")
    for program in (CTL, UTL):
        done = run(cluster, "snapshot", "restore", file, "--data-dir", restored, program=program)
        if program is CTL:
            assert done.returncode == 0, done.stderr
            assert '"msg":"added member"' in done.stderr
        else:
            assert done.returncode == 1
            assert done.stderr.endswith(f'Error: data-dir "{restored}" not empty or could not be read\n')
    assert output_of(cluster, "defrag", "--data-dir", restored, program=UTL) == ""


@pytest.mark.costly
def test_snapshot_status_rejects_an_invalid_file(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "garbage.db"
    file.write_bytes(b"no database" * 1000)
    done = run(cluster, "snapshot", "status", str(file))
    assert (done.returncode, done.stderr) == (1, "Error: invalid database\n")


@pytest.mark.nightly
def test_make_mirror_copies_existing_keys_and_later_changes(cluster: Cluster, tmp_path: Path) -> None:
    with Cluster(tmp_path / "other", token="mirror") as other:
        output_of(cluster, "put", "ctl/m/1", "old")
        destination = other.members[0].endpoint
        mirror = spawn(cluster, "make-mirror", "--prefix", "ctl/m/", "--dest-prefix", "copy/", destination)
        read = ("get", "copy/", "--prefix")
        wait_until("the existing key is mirrored", lambda: output_of(other, *read) == "copy/1\nold\n")
        output_of(cluster, "put", "ctl/m/2", "new")
        output_of(cluster, "del", "ctl/m/1")
        wait_until("the changes are mirrored", lambda: output_of(other, *read) == "copy/2\nnew\n")
        mirror.kill()
        mirror.communicate()


@pytest.mark.costly
def test_auth_commands_and_password_prompt(tmp_path: Path) -> None:
    with Cluster(tmp_path, token="auth") as cluster:
        output_of(cluster, "user", "add", "root:secret")
        made = output_of(cluster, "user", "add", "ann", "--interactive=false", stdin="pw\n")
        assert made == "User ann created\n"
        output_of(cluster, "role", "add", "reader")
        output_of(cluster, "role", "grant-permission", "reader", "read", "a", "--prefix")
        assert (
            output_of(cluster, "user", "grant-role", "ann", "reader")
            == "Role reader is granted to user ann\n"
        )
        assert output_of(cluster, "auth", "enable") == "Authentication Enabled\n"
        assert run(cluster, "get", "a").stderr == "Error: etcdserver: user name is empty\n"
        assert output_of(cluster, "get", "a", "--user", "ann:pw") == ""
        denied = run(cluster, "put", "a", "1", "--user", "ann", "--password", "pw")
        assert (denied.returncode, denied.stderr) == (1, "Error: etcdserver: permission denied\n")
        assert " is healthy" in output_of(cluster, "endpoint", "health", "--cluster", "--user", "ann:pw")
        token = cluster.members[0].http("/v3/auth/authenticate", {"name": "root", "password": "secret"})[
            "token"
        ]
        assert output_of(cluster, "--auth-jwt-token", token, "user", "list") == "ann\nroot\n"
        assert output_of(cluster, "--auth-jwt-token", token, "lock", "l", "echo", "held") == "held\n"
        wrong = run(cluster, "get", "a", "--user", "ann:no")
        assert wrong.returncode == 2
        assert wrong.stderr == "Error: etcdserver: authentication failed, invalid user ID or password\n"
        assert (
            _run_with_prompt(cluster, "secret\n", "user", "list", "--user", "root")
            == "Password: \nann\nroot\n"
        )
        assert output_of(cluster, "auth", "status", "--user", "root:secret").startswith(
            "Authentication Status: true\nAuthRevision: "
        )
        assert output_of(cluster, "auth", "disable", "--user", "root:secret") == "Authentication Disabled\n"


def _run_with_prompt(cluster: Cluster, text: str, *args: str) -> str:
    """Run a command, type ``text`` at its password prompt, and return its output."""
    ours, theirs = pty.openpty()
    variables = environment() | CTL_TIMEOUT_ENV | {"ETCDCTL_ENDPOINTS": cluster.members[0].endpoint}
    command = [*CTL, *args]
    with subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, text=True, env=variables) as process:
        os.close(theirs)
        assert process.stdout is not None
        prompt = process.stdout.read(len("Password: "))
        os.write(ours, text.encode())
        out = prompt + process.stdout.read()
    assert process.returncode == 0
    os.close(ours)
    return out


@pytest.mark.costly
@pytest.mark.parametrize(
    ("tool", "api", "version"), [("ctl", "3", "version"), ("ctl", "2", "--version"), ("utl", "3", "version")]
)
def test_tool_shows_its_own_name_unless_it_is_called_by_etcds(
    tool: str, api: str, version: str, tmp_path: Path
) -> None:
    def output_of(program: Path, argument: str) -> str:
        variables = environment() | {"ETCDCTL_API": api}
        result = subprocess.run([program, argument], capture_output=True, text=True, env=variables)
        return result.stdout + result.stderr

    def names_in_output(program: Path, argument: str) -> set[str]:
        return set(re.findall(rf"\w+{tool}", output_of(program, argument)))

    installed = Path(sys.executable).with_name(f"tercet{tool}")
    link = tmp_path / f"etcd{tool}"
    link.symlink_to(installed)
    for program in (installed, link):
        assert names_in_output(program, "--help") == {program.name}
        assert names_in_output(program, "--no-such-flag") == {program.name}
    assert names_in_output(installed, version) == {link.name}
    assert f"Tercet Version: {__version__}\n" in output_of(installed, "--version")
    assert __version__ not in output_of(link, "--version")
