"""A download is accepted only if it is a complete database with the confirmed revision."""

from __future__ import annotations

import hashlib

import pytest

from tercet.core.etcd.schema import EtcdState
from tercet.core.rpc_errors import PERMISSION_DENIED, RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.cluster.snapshot_receiver import Download, SnapshotFailed, SnapshotReceiver

from tests.support.core.etcd.snapshots import history, save
from tests.support.net.client.interruptions import MemoryFile

SNAPSHOT = save(EtcdState(), history(3000))
REVISION = 3003
FOREIGN = b"x" * 8192


def receive(data: bytes, confirmed: int | None = REVISION, chunk_bytes: int = 32_768) -> Download:
    """Receive a file from a learner, which first confirms a revision unless that is None."""
    file = MemoryFile()
    receiver = SnapshotReceiver(file, allow_stale=False, allow_corrupt=False)
    header = rpc.ResponseHeader(revision=confirmed)
    responses = [] if confirmed is None else [rpc.SnapshotResponse(header=header)]
    for start in range(0, len(data), chunk_bytes):
        responses.append(rpc.SnapshotResponse(header=header, blob=data[start : start + chunk_bytes]))
    for response in responses:
        if receiver.receive(response.SerializeToString()):
            receiver.write()
    download = receiver.finish()
    assert file.data == data
    return download


@pytest.mark.parametrize("chunk_bytes", [1000, len(SNAPSHOT) - 7, len(SNAPSHOT)])
def test_file_is_complete_wherever_the_writes_split_it(chunk_bytes: int) -> None:
    assert receive(SNAPSHOT, chunk_bytes=chunk_bytes) == Download(len(SNAPSHOT), "", REVISION)


@pytest.mark.parametrize(
    ("data", "confirmed", "problem"),
    [
        pytest.param(SNAPSHOT[:-1], REVISION, "do not match its hash", id="truncated"),
        pytest.param(
            SNAPSHOT.replace(b"key-5", b"key-6", 1), REVISION, "do not match its hash", id="damaged"
        ),
        pytest.param(FOREIGN + hashlib.sha256(FOREIGN).digest(), 1, "invalid database", id="foreign"),
        pytest.param(SNAPSHOT, REVISION + 1, "the cluster had reached 3004", id="stale"),
        pytest.param(SNAPSHOT, None, "etcd learner", id="unconfirmed"),
        pytest.param(b"", None, "etcd learner", id="empty"),
    ],
)
def test_unusable_file_is_rejected(data: bytes, confirmed: int | None, problem: str) -> None:
    with pytest.raises(SnapshotFailed, match=problem):
        receive(data, confirmed)


@pytest.mark.parametrize(("revision", "blob"), [(0, b""), (REVISION, SNAPSHOT[:100])], ids=["empty", "data"])
def test_only_a_revision_without_data_is_a_confirmation(revision: int, blob: bytes) -> None:
    receiver = SnapshotReceiver(MemoryFile(), allow_stale=False, allow_corrupt=False)
    first = rpc.SnapshotResponse(header=rpc.ResponseHeader(revision=revision), blob=blob)
    with pytest.raises(SnapshotFailed, match="etcd learner"):
        receiver.receive(first.SerializeToString())


def test_rejected_read_is_not_taken_for_that_of_a_learner() -> None:
    receiver = SnapshotReceiver(MemoryFile(), allow_stale=False, allow_corrupt=False)
    with pytest.raises(RpcError), receiver.reading():
        raise PERMISSION_DENIED.fresh()
