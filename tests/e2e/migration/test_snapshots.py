"""Snapshot interoperability with etcd in both directions: keys, history, leases, users and hashes."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.snapshot import Import
from tercet.core.mvcc.record import value_of
from tercet.net.real.world import real_world
from tercet.net.startup.restore import RestoreError, RestoreOptions, restore

from tests.support.e2e.processes import TIMEOUT, Cluster, Member, environment, wait_until
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.needs("etcd", "etcdctl")

PASSWORD = ["--user", "root:secret"]


def single_member(directory: Path, program: str) -> Cluster:
    """Return a one-member cluster that runs ``etcd`` or ``tercet``."""
    cluster = Cluster(directory, token="travel", flags=("--bcrypt-cost", "4"))  # every command authenticates
    use(cluster.members[0], program)
    return cluster


def use(member: Member, program: str) -> None:
    member.program = ["etcd"] if program == "etcd" else [sys.executable, "-m", "tercet"]


def write_history(cluster: Cluster) -> None:
    """Write puts, deletes, a transaction, a compaction, large values, a lease and users."""
    ctl = cluster.etcdctl
    for number in range(8):
        ctl("put", f"key/{number}", f"value {number}")
    for number in range(4):
        ctl("put", f"key/{number}", "again " * (number * 700))
    ctl("del", "key/7")
    ctl("txn", stdin="\n\nput txn/a 1\nput txn/b 2\ndel key/6\n\n\n\n")
    ctl("compaction", "12")
    lease = ctl("lease", "grant", "5000").split()[1]
    ctl("put", "leased", "x", f"--lease={lease}")
    ctl("del", "key/5")
    ctl("role", "add", "reader")
    ctl("role", "grant-permission", "reader", "read", "key/", "--prefix")
    ctl("user", "add", "root:secret")
    ctl("user", "add", "joe:pw")
    ctl("user", "grant-role", "joe", "reader")
    ctl("auth", "enable")


def visible_state(cluster: Cluster) -> dict[str, Any]:
    """Return the client-visible state, without cluster-specific fields."""
    ctl = cluster.etcdctl
    found = json.loads(ctl(*PASSWORD, "get", "", "--prefix", "-w", "json"))
    past = json.loads(ctl(*PASSWORD, "get", "", "--prefix", "--rev=13", "-w", "json"))
    leases = {
        lease: ctl(*PASSWORD, "lease", "timetolive", lease, "--keys").split("attached")[1]
        for lease in ctl(*PASSWORD, "lease", "list").split()[3:]
    }
    hashed = ctl(*PASSWORD, "endpoint", "hashkv").split(", ")[1]
    return {
        "revision": found["header"]["revision"],
        "now": found["kvs"],
        "past": past["kvs"],
        "compacted": "compacted" in ctl(*PASSWORD, "get", "key/1", "--rev=11", check=False),
        "leases": leases,
        "hashkv": hashed.strip(),
        "users": ctl(*PASSWORD, "user", "list").split(),
        "role": ctl(*PASSWORD, "role", "get", "reader"),
        "joe": ctl("--user", "joe:pw", "get", "key/1", "--print-value-only"),
        "refused": "permission denied" in ctl("--user", "joe:pw", "put", "key/1", "x", check=False),
    }


def restore_with_tercet(snapshot: Path, cluster: Cluster, **options: Any) -> str:
    """Restore a snapshot for the first member of ``cluster`` with Tercet's implementation."""
    members = {member.name: (peer_url(member),) for member in cluster.members}
    first = cluster.members[0]
    wanted = RestoreOptions(**{
        "name": first.name, "data_dir": str(first.data_dir), "initial_cluster": members,
        "initial_cluster_token": "travel", "initial_advertise_peer_urls": members[first.name], **options,
    })  # fmt: skip
    return trio.run(restore, real_world("restore", write_log=lambda line: None), str(snapshot), wanted)


def peer_url(member: Member) -> str:
    return member.arguments[member.arguments.index("--initial-advertise-peer-urls") + 1]


def restore_with_etcdctl(snapshot: Path, cluster: Cluster) -> None:
    first = cluster.members[0]
    done = subprocess.run(
        ["etcdctl", "snapshot", "restore", str(snapshot), "--data-dir", str(first.data_dir),
         "--name", first.name, "--initial-cluster", f"{first.name}={peer_url(first)}",
         "--initial-cluster-token", "travel", "--initial-advertise-peer-urls", peer_url(first)],
        capture_output=True, text=True, timeout=TIMEOUT, env=environment() | {"ETCDCTL_API": "3"},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


@pytest.mark.costly
@pytest.mark.parametrize(
    ("source", "restoring", "target"),
    [
        ("etcd", restore_with_tercet, "tercet"),
        nightly("tercet", restore_with_tercet, "tercet"),
        nightly("tercet", restore_with_tercet, "etcd"),
        ("tercet", restore_with_etcdctl, "etcd"),
    ],
)
def test_snapshot_restores_across_implementations(
    tmp_path: Path, source: str, restoring: Callable[[Path, Cluster], object], target: str
) -> None:
    snapshot = tmp_path / "snapshot.db"
    with single_member(tmp_path / "source", source) as cluster:
        write_history(cluster)
        before = visible_state(cluster)
        cluster.etcdctl(*PASSWORD, "snapshot", "save", str(snapshot))
    cluster = single_member(tmp_path / "target", target)
    restoring(snapshot, cluster)
    with cluster:
        assert visible_state(cluster) == before
        cluster.etcdctl(*PASSWORD, "put", "key/new", "1")
        members = cluster.etcdctl(*PASSWORD, "member", "list")
        assert "started, n1" in members and len(members.splitlines()) == 1
        if target == "tercet":  # writes after the restore must survive a crash
            cluster.members[0].stop(signal.SIGKILL)
            cluster.members[0].start()
            cluster.wait_healthy()
            assert cluster.etcdctl(*PASSWORD, "get", "key/new", "--print-value-only") == "1\n"


def v2_request(cluster: Cluster, target: str, form: str | None = None) -> str:
    """GET a v2 API path, or PUT ``form`` to it."""
    url = f"http://{cluster.members[0].endpoint}/v2/{target}"
    data = None if form is None else form.encode()
    request = urllib.request.Request(url, data, method="GET" if form is None else "PUT")
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return str(response.read().decode())


@pytest.mark.costly
@pytest.mark.parametrize(("restorer", "target"), [("ours", "etcd"), nightly("etcdctl", "tercet")])
def test_snapshots_include_v2_keys(tmp_path: Path, restorer: str, target: str) -> None:
    """Cover both restore tools and both servers."""
    source, other = single_member(tmp_path / "a", "tercet"), single_member(tmp_path / "b", target)
    for member in (*source.members, *other.members):
        member.arguments.append("--enable-v2")
    snapshot = tmp_path / "s.db"
    paths = ("keys/?recursive=true&sorted=true", "keys/_hidden/c", "auth/users/ann")
    with source:
        for key, form in (("a", "value=1"), ("a", "value=2"), ("dir/b", "value=%C3%A9&ttl=5000"),
                          ("_hidden/c", "value=3"), ("empty", "dir=true")):  # fmt: skip
            v2_request(source, f"keys/{key}", form)
        v2_request(source, "auth/users/ann", '{"user":"ann","password":"pw"}')
        before = [_without_ttl(v2_request(source, path)) for path in paths]
        source.etcdctl("put", "k", "v")
        source.etcdctl("snapshot", "save", str(snapshot))
    if restorer == "ours":
        restore_with_tercet(snapshot, other)
    else:
        restore_with_etcdctl(snapshot, other)
    with other:
        assert [_without_ttl(v2_request(other, path)) for path in paths] == before
        assert other.etcdctl("get", "k", "--print-value-only") == "v\n"
        made = json.loads(v2_request(other, "keys/new", "value=1"))["node"]["createdIndex"]
        newest = json.loads(before[0])["node"]["nodes"][-1]["modifiedIndex"]
        assert made > newest


def _without_ttl(text: str) -> str:
    return re.sub(r'"ttl":\d+', '"ttl":0', text)


@pytest.mark.costly
@pytest.mark.parametrize("target", ["tercet", nightly("etcd")])
def test_bump_revision_skips_revisions_that_clients_have_seen(tmp_path: Path, target: str) -> None:
    snapshot = tmp_path / "snapshot.db"
    with single_member(tmp_path / "source", "tercet") as cluster:
        for number in range(5):
            cluster.etcdctl("put", f"key/{number}", "v")
        cluster.etcdctl("put", "key/1", "w")
        cluster.etcdctl("snapshot", "save", str(snapshot))
    cluster = single_member(tmp_path / "target", target)
    with pytest.raises(RestoreError, match="--mark-compacted required"):
        restore_with_tercet(snapshot, cluster, bump_revision=5)
    restore_with_tercet(snapshot, cluster, bump_revision=1000, mark_compacted=True)
    with cluster:
        found = json.loads(cluster.etcdctl("get", "key/1", "-w", "json"))
        assert (found["header"]["revision"], found["kvs"][0]["mod_revision"]) == (1007, 7)
        assert "compacted" in cluster.etcdctl("get", "key/1", "--rev=7", check=False)
        assert json.loads(cluster.etcdctl("put", "key/2", "x", "-w", "json"))["header"]["revision"] == 1008


@pytest.mark.costly
def test_backend_hash_matches_etcd_for_the_same_history(tmp_path: Path) -> None:
    cluster = single_member(tmp_path / "both", "etcd")
    found = []
    for program, flags in (("etcd", []), ("tercet", ["--reported-version=3.4.23"])):  # the version is hashed
        use(cluster.members[0], program)
        cluster.members[0].arguments += flags
        with cluster:
            for number in range(30):
                cluster.etcdctl("put", f"key/{number}", "v" * number)
            cluster.etcdctl("del", "key/1", "key/2")
            found.append(cluster.members[0].http("/v3/maintenance/hash", {})["hash"])
        shutil.rmtree(cluster.members[0].data_dir)
    assert found[0] == found[1]


@pytest.mark.nightly
def test_three_members_restore_from_one_snapshot_and_agree(tmp_path: Path) -> None:
    snapshot = tmp_path / "snapshot.db"
    with single_member(tmp_path / "source", "tercet") as source:
        for number in range(50):
            source.etcdctl("put", f"key/{number}", "v" * 1000)
        source.etcdctl("snapshot", "save", str(snapshot))
    cluster = Cluster(tmp_path / "three", 3, token="travel")
    for member in cluster.members:
        restore_with_tercet(
            snapshot, cluster, name=member.name, data_dir=str(member.data_dir),
            initial_advertise_peer_urls=(peer_url(member),),
        )  # fmt: skip
    with cluster:
        cluster.etcdctl("put", "key/new", "1")

        def hashes() -> set[str]:
            rows = cluster.etcdctl("endpoint", "hashkv").split()
            return set(rows[1::2])

        wait_until("all members agree", lambda: len(hashes()) == 1)
        assert len(cluster.etcdctl("get", "key/", "--prefix", "--keys-only").split()) == 51


@pytest.mark.costly
def test_invalid_restores_fail_with_etcd_error_messages(tmp_path: Path) -> None:
    cluster = single_member(tmp_path / "source", "tercet")
    with cluster:
        for number in range(20):
            cluster.etcdctl("put", f"key/{number}", "v" * 400)
        cluster.etcdctl("snapshot", "save", str(tmp_path / "good.db"))
    data = (tmp_path / "good.db").read_bytes()
    flipped = bytearray(data)
    flipped[5000] ^= 255
    for name, content in {
        "flipped": bytes(flipped), "short": data[:-7], "bare": data[:-32], "garbage": b"not a database",
    }.items():  # fmt: skip
        (tmp_path / name).write_bytes(content)
    target = single_member(tmp_path / "target", "tercet")
    errors = {
        "flipped": "expected sha256 [", "short": "snapshot missing hash but --skip-hash-check=false",
        "bare": "snapshot missing hash but --skip-hash-check=false",
        "missing": f"open {tmp_path}/missing: no such file or directory",
    }  # fmt: skip
    for name, message in errors.items():
        with pytest.raises(RestoreError) as caught:
            restore_with_tercet(tmp_path / name, target)
        assert str(caught.value).startswith(message)
        assert not target.members[0].data_dir.exists()
    with pytest.raises(RestoreError, match='couldn\'t find local name "nX" in the initial cluster'):
        restore_with_tercet(tmp_path / "good.db", target, name="nX")
    with pytest.raises(RestoreError, match="missing from --initial-cluster=n1="):
        restore_with_tercet(tmp_path / "good.db", target, initial_advertise_peer_urls=("http://127.0.0.1:1",))
    with pytest.raises(DamagedDatabase, match="invalid database"):
        restore_with_tercet(tmp_path / "garbage", target, skip_hash_check=True)
    assert restore_with_tercet(tmp_path / "bare", target, skip_hash_check=True) == str(
        target.members[0].data_dir
    )
    with pytest.raises(RestoreError, match="not empty or could not be read"):
        restore_with_tercet(tmp_path / "good.db", target)


@pytest.mark.costly
def test_snapshot_is_consistent_under_concurrent_writes(tmp_path: Path) -> None:
    """Two keys are always written in one transaction, so they must match in every snapshot."""
    with single_member(tmp_path / "source", "tercet") as cluster:
        member = cluster.members[0]
        for number in range(30):
            cluster_put(member, f"fill/{number}", "v" * 30_000)
        writer = subprocess.Popen(
            [sys.executable, "-c", WRITER, f"http://{member.endpoint}/v3/kv/txn"], stdout=subprocess.PIPE
        )
        try:
            assert writer.stdout is not None
            writer.stdout.readline()
            snapshots = [tmp_path / f"{number}.db" for number in range(8)]
            for snapshot in snapshots:
                cluster.etcdctl("snapshot", "save", str(snapshot))
        finally:
            writer.kill()
            writer.communicate()
    pairs = [pair_in(snapshot.read_bytes()) for snapshot in snapshots]
    for left, right in pairs:
        assert left == right
    assert len(set(pairs)) > 1, "no write happened between the snapshots"
    target = single_member(tmp_path / "target", "tercet")
    restore_with_tercet(snapshots[-1], target)
    with target:
        got = target.etcdctl("get", "pair/", "--prefix", "--print-value-only").split()
    assert tuple(got) == tuple(value.decode() for _, value in pairs[-1])


def pair_in(data: bytes) -> tuple[tuple[int, bytes], ...]:
    """Return the revision and value of the two keys in a snapshot."""
    source = Import(lambda offset, length: data[offset : offset + length], len(data))
    newest = {record.key: record for record in source.records() if record.key.startswith(b"pair/")}
    found = [newest[key] for key in (b"pair/a", b"pair/b")]
    return tuple((record.mod_revision, value_of(record.data or b"")) for record in found)


def cluster_put(member: Member, key: str, value: str) -> None:
    response = member.http("/v3/kv/put", {"key": to_base64(key), "value": to_base64(value)})
    assert response is not None and response["header"]["revision"]


def to_base64(text: str) -> str:
    import base64

    return base64.b64encode(text.encode()).decode()


WRITER = """
import base64, json, sys, urllib.request
code = lambda text: base64.b64encode(text.encode()).decode()
number = 0
while True:
    puts = [{"request_put": {"key": code(key), "value": code(str(number))}} for key in ("pair/a", "pair/b")]
    request = urllib.request.Request(sys.argv[1], data=json.dumps({"success": puts}).encode())
    urllib.request.urlopen(request).read()
    number += 1
    print(number, flush=True) if number == 1 else None
"""
