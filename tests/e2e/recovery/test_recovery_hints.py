"""Recovery from disk corruption: the commands that the error message suggests work verbatim."""

from __future__ import annotations

import base64
import json
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.processes import (
    CTL_TIMEOUT_ENV,
    HOST,
    TIMEOUT,
    Cluster,
    Member,
    environment,
    free_ports,
    wait_until,
)
from tests.support.net.tls.certificates import Authority
from tests.support.plugins.tiers import nightly


def flip(path: Path, text: bytes) -> None:
    """Flip one bit in every occurrence of ``text``, because a database also contains stale pages."""
    data = path.read_bytes()
    assert text in data
    path.write_bytes(data.replace(text, bytes([text[0] ^ 1]) + text[1:]))


def log_of(member: Member) -> Path:
    return min((member.data_dir / "member" / "wal").glob("*.wal"))


def failed_start(member: Member) -> str:
    """Start a member that must fail, and return its error message."""
    before = len(member.log)
    member.start()
    assert member.process is not None and member.process.wait(TIMEOUT) == 1
    return "\n".join(line for line in member.log[before:].splitlines() if not line.startswith("{"))


def run_suggested_commands(member: Member, message: str) -> str:
    """Run the commands in a message. The last one starts the member; return the output of the others."""
    *steps, start = [shlex.split(line) for line in re.findall(r"^  (.*)$", message, re.MULTILINE)]
    output = ""
    for step in steps:
        done = subprocess.run(
            step, env=environment() | CTL_TIMEOUT_ENV, capture_output=True, text=True, timeout=TIMEOUT
        )
        assert done.returncode == 0, f"{step}: {done.stderr}"
        output += done.stdout + done.stderr
    member.program, member.arguments = start[:1], start[1:]
    member.start()
    return output


def text(value: str) -> str:
    return base64.b64encode(value.encode()).decode()


def put(member: Member, key: str, value: str) -> None:
    assert member.http("/v3/kv/put", {"key": text(key), "value": text(value)}) is not None


def get(member: Member, key: str) -> bytes:
    return base64.b64decode(member.http("/v3/kv/range", {"key": text(key)})["kvs"][0]["value"])


def status_of(member: Member) -> subprocess.CompletedProcess[str]:
    """Run ``snapshot status`` on the member's data directory."""
    program = Path(sys.executable).with_name("tercetutl")
    command = [program, "snapshot", "status", member.data_dir]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=TIMEOUT)


@pytest.mark.costly
def test_single_member_recovers_from_a_corrupt_wal_and_backend(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        [member] = cluster.members
        put(member, "first", "one")
        put(member, "second", "two")
        assert "the data directory is in use" in status_of(member).stderr
        assert member.stop() == 0
        assert status_of(member).stdout.split(", ")[1] == "3"
        flip(log_of(member), b"one")
        flip(log_of(member), b"two")  # the last entry, which a start cannot skip
        message = failed_start(member)
        assert "The database is intact up to revision 3;" in message
        run_suggested_commands(member, message)
        cluster.wait_healthy()
        assert [get(member, key) for key in ("first", "second")] == [b"one", b"two"]

        put(member, "third", "three")
        assert member.stop() == 0
        flip(log_of(member), b"three")
        flip(member.data_dir / "member" / "backend", b"one")
        message = failed_start(member)
        assert "The database is also corrupt." in message
        assert "values of these keys are damaged: 'first', 'second'" in run_suggested_commands(
            member, message
        )
        cluster.wait_healthy()
        assert [get(member, key) for key in ("first", "second")] == [b"nne", b"two"]


@pytest.mark.nightly
def test_member_with_lost_data_rejoins_with_the_suggested_commands(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, flags=["--strict-reconfig-check=false"]) as cluster:
        member = cluster.members[2]
        put(member, "key", "value")
        member.stop(signal.SIGKILL)
        shutil.rmtree(member.data_dir)
        message = failed_start(member)
        assert f"If the member's data is not in {member.data_dir}, point" in message
        run_suggested_commands(member, message)
        cluster.wait_healthy()
        assert get(member, "key") == b"value"


@pytest.mark.costly
@pytest.mark.parametrize("source", [nightly("file"), "variables"])
def test_suggested_commands_work_with_mutual_tls_a_learner_and_settings_that_are_not_flags(
    tmp_path: Path, source: str
) -> None:
    authority = Authority(tmp_path)
    pair = authority.sign("member", hosts=[HOST])
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(pair.cert_file, pair.key_file)
    flags = [
        f"--cert-file={pair.cert_file}", f"--key-file={pair.key_file}", f"--trusted-ca-file={authority.file}",
        "--strict-reconfig-check=false", "--grpc-keepalive-interval=1m30s",
    ]  # fmt: skip
    with Cluster(tmp_path / "data", 3, flags=flags, tls=context) as cluster:
        member = cluster.members[2]
        put(member, "key", "value")
        learner = {"peerURLs": [f"http://{HOST}:{free_ports(1)[0]}"], "isLearner": True}
        assert member.http("/v3/cluster/member/add", learner)
        for one in cluster.members:
            get(one, "key")  # it has applied the addition
        member.stop(signal.SIGKILL)
        shutil.rmtree(member.data_dir)
        settings = dict(re.findall(r"--([\w-]+)[= ](\S+)", " ".join(member.arguments)))
        if source == "file":
            (tmp_path / "n3.yml").write_text(json.dumps(settings))
            member.arguments = ["--config-file", str(tmp_path / "n3.yml")]
        else:
            variables = [f"ETCD_{name.upper().replace('-', '_')}={text}" for name, text in settings.items()]
            member.program, member.arguments = ["env", *variables, *member.program], []
        program, arguments, message = member.program, member.arguments, failed_start(member)
        assert "instead of running the last command: set initial-cluster to " in message
        if source == "variables":  # the user's shell may also have them
            message = message.replace("  env -u", f"  {shlex.join(['env', *variables])} env -u")
        run_suggested_commands(member, message)
        cluster.wait_healthy()
        assert member.stop() == 0
        member.program, member.arguments = program, arguments
        member.start()
        cluster.wait_healthy()
        assert get(member, "key") == b"value"


@pytest.mark.costly
def test_corrupt_member_is_identified_and_replaced_after_a_full_restart(tmp_path: Path) -> None:
    """The initial corruption check must not blame the healthy members for one member's bad byte."""
    flags = ["--experimental-initial-corrupt-check", "--strict-reconfig-check=false"]  # no waiting
    with Cluster(tmp_path, 3, flags=flags) as cluster:
        member = cluster.members[2]
        put(member, "key", "value")
        backend = member.data_dir / "member" / "backend"
        known = [b"value", *(other.endpoint.encode() for other in cluster.members)]
        wait_until(
            "the backend has the key and the members",
            lambda: all(one in backend.read_bytes() for one in known),
        )
        for one in cluster.members:
            one.stop(signal.SIGKILL)
        flip(backend, b"value")
        for one in cluster.members[:2]:
            one.start()
        message = failed_start(member)
        assert "does not match its checksum" in message
        assert "The other members have all the data." in message
        cluster.wait_healthy(cluster.members[:2])
        run_suggested_commands(member, message)
        cluster.wait_healthy()
        assert get(member, "key") == b"value"


def run_tool(name: str, *arguments: str | Path) -> None:
    command = [Path(sys.executable).with_name(name), *arguments]
    subprocess.run(command, env=environment() | CTL_TIMEOUT_ENV, check=True, timeout=TIMEOUT)


def damage_backend(member: Member) -> str:
    """Write a key, stop the member, damage the stored value, and return the error of the next start."""
    put(member, "key", "precious")
    assert member.stop() == 0
    flip(member.data_dir / "member" / "backend", b"precious")
    return failed_start(member)


@pytest.mark.costly
def test_corrupt_one_of_two_members_is_replaced_after_the_recovery_of_the_other(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as cluster:
        survivor, member = cluster.members
        message = damage_backend(member)
        assert "has all the data but no quorum. Stop it, run 'tercetutl recover'" in message
        survivor.stop()
        run_tool("tercetutl", "recover", survivor.data_dir)
        survivor.start()
        cluster.wait_healthy([survivor])
        run_suggested_commands(member, message)
        cluster.wait_healthy()
        assert get(member, "key") == b"precious"


@pytest.mark.costly
def test_single_member_without_a_readable_backend_is_restored_from_a_snapshot(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        [member] = cluster.members
        put(member, "key", "value")
        snapshot = tmp_path / "backup.db"
        run_tool("tercetctl", "--endpoints", member.endpoint, "snapshot", "save", snapshot)
        assert member.stop() == 0
        (member.data_dir / "member" / "backend").write_text("not a database")
        message = failed_start(member)
        assert "Restore the newest snapshot" in message
        run_suggested_commands(member, message.replace("SNAPSHOT", str(snapshot)))
        cluster.wait_healthy()
        assert get(member, "key") == b"value"


@pytest.mark.nightly
def test_corrupt_member_with_peers_is_replaced_after_the_suggested_move(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    peers = ",".join(f"n{number}={HOST}:{port}" for number, port in enumerate(free_ports(3)))
    for number, member in enumerate(cluster.members):
        url = f"http://{member.endpoint}"
        member.arguments = [
            f"--name=n{number}", f"--peers={peers}", f"--data-dir={member.data_dir}",
            f"--listen-client-urls={url}", f"--advertise-client-urls={url}",
        ]  # fmt: skip
    with cluster:
        member = cluster.members[2]
        (member.data_dir / "member.damaged").mkdir()  # so it does not repair itself
        message = damage_backend(member)
        assert "Move the data aside and start again" in message
        run_suggested_commands(member, f"{message}\n  {shlex.join([*member.program, *member.arguments])}")
        wait_until("the new member is a voter", lambda: member.http("/v3/kv/range", {"key": text("key")}))
        assert get(member, "key") == b"precious"
