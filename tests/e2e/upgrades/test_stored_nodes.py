"""Nodes continue where an earlier build has left them (``tests.support.e2e.stored_nodes``)."""

from __future__ import annotations

import io
import json
import lzma
import subprocess
from pathlib import Path
from typing import Any

import cbor2
import lmdb
import pytest

from tercet.jepsen_like.history.format import decode, encode
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.real.launch import TERCET

from tests.support.e2e.processes import TIMEOUT, Cluster, Member, environment, wait_until
from tests.support.e2e.samples import each_stored, extract, restore, tercetctl
from tests.support.e2e.stored_nodes import FLAGS, KEYS, sample_nodes, start_waiting

pytestmark = pytest.mark.costly

SIDE_FILES = {"format", "identity", "peers", "voter", "vote-promise", "start-count", "revision-samples"}


def has_alarm(stored: Path) -> bool:
    """Return whether a survivor has kept its alarm. One had ended it before its samples were saved."""
    return "ae1c9f39" not in stored.name


def side_file(member: Member, name: str) -> Any:
    return json.loads((member.data_dir / "member" / name).read_text())


def files_of(member: Member) -> set[str]:
    return {path.name for path in (member.data_dir / "member").iterdir()}


def run_tool(*arguments: object) -> str:
    command = [*TERCET, *map(str, arguments)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def items_of(sequence: bytes) -> list[dict[str, Any]]:
    """Decode a CBOR sequence, as an array of indefinite length."""
    return list(cbor2.load(io.BytesIO(b"\x9f" + sequence + b"\xff")))


def check_keys_and_users(member: Member) -> None:
    found = tercetctl(member, "get", "", "--prefix").split()
    assert dict(zip(found[::2], found[1::2], strict=True)) == KEYS | {"color": "red", "last": "value"}
    assert member.http("/v2/auth/users/ann")["user"] == "ann"


@each_stored("waiting")
def test_waiting_node_waits_again_and_joins_with_its_id(stored: Path, tmp_path: Path) -> None:
    with sample_nodes(tmp_path) as cluster:
        founder, waiting = cluster.members
        extract(stored, waiting.data_dir)
        join = side_file(waiting, "identity")["join"]
        start_waiting(waiting)
        assert side_file(waiting, "identity")["join"] == join
        founder.start()
        cluster.wait_healthy()
        assert int(waiting.status()["header"]["member_id"]) == join["member_id"]
        tercetctl(waiting, "put", "key", "value")


@each_stored("excluded")
def test_excluded_node_repeats_its_diagnosis(stored: Path, tmp_path: Path) -> None:
    with sample_nodes(tmp_path) as cluster:
        member = cluster.members[1]  # n1 does not run, so only the directory knows of the removal
        extract(stored, member.data_dir)
        identity = side_file(member, "identity")
        assert identity["exclusion"]["cause"] == "removed"
        [wal] = member.data_dir.glob("member/wal/*.wal")
        log = wal.read_bytes()
        member.start()
        assert member.process is not None
        assert member.process.wait(TIMEOUT) == 0  # as after its removal
    assert identity["exclusion"]["message"] in member.log
    assert '"listening"' not in member.log and "Traceback" not in member.log
    assert side_file(member, "identity") == identity
    assert wal.read_bytes() == log


@each_stored("survivor-data")
def test_member_with_every_side_file_restarts(stored: Path, tmp_path: Path) -> None:
    with sample_nodes(tmp_path) as cluster:
        member = cluster.members[0]
        extract(stored, member.data_dir)
        files = files_of(member)
        assert files >= SIDE_FILES
        saved = {name: side_file(member, name) for name in ("identity", "peers", "voter", "start-count")}
        promise = side_file(member, "vote-promise")
        samples = member.data_dir / "member/revision-samples"
        saved_samples = samples.read_bytes()
        member.arguments += ["--election-timeout", str(promise // 2), "--heartbeat-interval", "50"]
        member.start()
        wait_until(lambda: member.log, lambda: member.http("/v3/kv/range", {"key": "AA=="}))

        header = member.status()["header"]
        assert [int(header[name]) for name in ("cluster_id", "member_id")] == [
            saved["voter"][name] for name in ("cluster_id", "member_id")
        ]
        check_keys_and_users(member)
        if has_alarm(stored):
            wait_until("the member ends its alarm, as it has room", lambda: "alarm disarmed" in member.log)
        assert len(tercetctl(member, "member", "list").splitlines()) == 1
        assert f'"promise":"{promise}ms"' in member.log
        wait_until("the samples are saved again", lambda: samples.read_bytes() != saved_samples)
        # After a checksum and an age, the file has the revision of the oldest sample.
        assert samples.read_bytes()[12:20] == saved_samples[12:20]
        assert member.stop() == 0
    saved["start-count"] += 1
    assert {name: side_file(member, name) for name in saved} == saved
    assert not files_of(member) - files, "these have no sample: see 'Change a format' in CONTRIBUTING.md"


@each_stored("survivor-backup")
def test_backup_of_a_recovered_member_is_restored(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    restore(stored, member)
    member.start()
    try:
        wait_until(lambda: member.log, member.knows_version)
        check_keys_and_users(member)
        assert ("NOSPACE" in tercetctl(member, "alarm", "list")) == has_alarm(stored)
    finally:
        cluster.kill_all()


@each_stored("repaired-data")
def test_member_remembers_a_repair_and_is_recovered(stored: Path, tmp_path: Path) -> None:
    with sample_nodes(tmp_path, 3) as cluster:
        member = cluster.members[0]
        extract(stored, member.data_dir)
        assert run_program(ETCDUTL, ["recover", str(member.data_dir)], {}) == 0
        member.start()
        cluster.wait_healthy([member])
        assert tercetctl(member, "get", "key", "--print-value-only").strip() == "the value that is damaged"
        assert member.stop() == 0
    backend = str(member.data_dir / "member/backend")
    with lmdb.open(backend, subdir=False, readonly=True, lock=False) as db, db.begin() as rows:
        reasons = [row for key, row in rows.cursor() if key.startswith(b"members_removed\0")]
    assert sorted(b"repair" in row for row in reasons) == [False, False, True]


@each_stored("trace")
def test_trace_is_verified(stored: Path, tmp_path: Path) -> None:
    extract(stored, tmp_path / "traces")
    output = run_tool("trace", "verify", *sorted((tmp_path / "traces").iterdir()))
    assert output.startswith("valid") and "2 nodes" in output
    assert "color=red" in run_tool("trace", "show", *sorted((tmp_path / "traces").iterdir()))


@each_stored("history")
def test_history_is_checked(stored: Path) -> None:
    verdict = json.loads(run_tool("check", "--json", stored))["verdict"]
    assert verdict["verdict"] == "valid" and verdict["checked"] == verdict["total"] > 0
    data = lzma.decompress(stored.read_bytes())
    saved, rewritten = items_of(data), items_of(encode(decode(data)))
    assert len(rewritten) == len(saved)
    for old, new in zip(saved[1:], rewritten[1:], strict=True):  # the first item has the format's version
        assert {name: new.get(name) for name in old} == old
