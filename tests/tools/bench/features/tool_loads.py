"""The loads of the command-line tools. Each runs a tool once. ``ETCD_LOADS`` also work with etcd's tools."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from .catalog import STORED, VALUE, key_of
from .servers import Cluster
from .shop import Shop, steps
from .stopwatch import Sample, Stopwatch

ETCD_LOADS: Final = (
    "save", "status", "restore", "first_start", "later_start", "listing", "json_listing", "health", "get",
    "put", "txn", "lock",
)  # fmt: skip


def save(cluster: Cluster, _size: int, measured: Stopwatch) -> None:
    with measured:
        cluster.ctl("snapshot", "save", "saved.db")


def status(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        output = cluster.run(cluster.programs.utl, "snapshot", "status", "-w", "json", "snapshot.db")
    assert json.loads(output)["totalKey"] >= size


def restore(cluster: Cluster, _size: int, measured: Stopwatch) -> None:
    with measured:
        cluster.restore()


def _start(cluster: Cluster, directory: Path, size: int) -> Sample:
    """Return the CPU time in which a member starts and serves a read."""
    with ExitStack() as stack:
        restored = Cluster(stack, directory, cluster.programs, cluster.secret)
        restored.start(members=1)
        assert restored.db.get(key_of(STORED, size - 1)) == VALUE
        return Sample(0, Stopwatch(restored.pids).read().members)


def first_start(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    measured.sample = _start(cluster, cluster.restore(), size)


def later_start(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    directory = cluster.restore()
    _start(cluster, directory, size)
    measured.sample = _start(cluster, directory, size)


def listing(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        output = cluster.ctl("get", "--prefix", STORED.decode())
    assert output.count(VALUE) == size


def json_listing(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        output = cluster.ctl("get", "--prefix", STORED.decode(), "-w", "json")
    assert len(json.loads(output)["kvs"]) == size


def health(cluster: Cluster, _size: int, measured: Stopwatch) -> None:
    with measured:
        cluster.ctl("endpoint", "health")


def get(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        assert b"v" * size in cluster.ctl("get", "value")


def put(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        cluster.ctl("put", "written", stdin=b"v" * size)


def txn(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    puts = b"".join(b"put %s %s\n" % (key_of(b"txn/", number), VALUE) for number in range(size))
    with measured:
        assert cluster.ctl("txn", stdin=b"\n" + puts + b"\n\n").startswith(b"SUCCESS")


def lock(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            cluster.ctl("lock", "lock", "true")


def command(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        cluster.ctl("call", "shop.stock", 0, size, 1)


def query(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    with measured:
        output = cluster.ctl("call", "shop.first_items", size)
    assert len(json.loads(output)) == size


def export(cluster: Cluster, _size: int, measured: Stopwatch) -> None:
    (cluster.directory / "shop.jsonl").unlink(missing_ok=True)
    with measured:
        cluster.ctl("machine", "export", "shop", "shop.jsonl")


def import_(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    export(cluster, size, measured)
    with measured:
        cluster.ctl("machine", "import", "shop.jsonl", "copy", "--replace")


def retry_jobs(cluster: Cluster, size: int, measured: Stopwatch) -> None:
    for start, stop in steps(size):
        cluster.db.call(Shop.schedule, start, stop)
    with measured:
        output = cluster.ctl("machine", "retry-job", "shop", "later", "--state=scheduled")
    assert b"%d of %d" % (size, size) in output.replace(b",", b"")
