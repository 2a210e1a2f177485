"""Decompression of gRPC messages, compared with the module ``gzip``."""

from __future__ import annotations

import gzip
import tracemalloc
from random import Random

import pytest

from tercet.core.mvcc.incremental import finish
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.compression import TINY_BYTES, Compressed, decompress, decompress_if_tiny, measure

VALID = gzip.compress(bytes(1000))


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("size", [0, 1, 16 << 10, 128 << 10, 300_000])
@pytest.mark.parametrize("is_random", [False, True])
def test_content_up_to_the_limit_is_restored(size: int, members: int, is_random: bool) -> None:
    content = Random(size).randbytes(size) if is_random else bytes(size)
    message = Compressed(gzip.compress(content, 1) * members)
    assert finish(measure(message, size * members)) == size * members
    assert finish(decompress(message)) == content * members


def test_content_above_the_limit_is_rejected_without_being_kept() -> None:
    message = Compressed(gzip.compress(bytes(1 << 20)) * 1000)
    tracemalloc.start()
    try:
        with pytest.raises(RpcRejected) as raised:
            finish(measure(message, 8 << 20))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert raised.value.code == Status.RESOURCE_EXHAUSTED
    assert peak_bytes < 1 << 20


@pytest.mark.parametrize(
    "message",
    [b"", b"plain", VALID[:-1], VALID[:12], VALID + b"more", VALID[:-4] + bytes(4)],
    ids=["empty", "not gzip", "no end", "only a header", "trailing bytes", "wrong size"],
)
def test_invalid_gzip_is_rejected(message: bytes) -> None:
    with pytest.raises(RpcRejected) as raised:
        finish(measure(Compressed(message), 1 << 20))
    assert raised.value.code == Status.INTERNAL


def test_only_a_tiny_message_is_decompressed_immediately() -> None:
    assert decompress_if_tiny(gzip.compress(bytes(TINY_BYTES))) == bytes(TINY_BYTES)
    for message in (gzip.compress(bytes(TINY_BYTES + 1)), gzip.compress(b"") * 100):
        assert type(decompress_if_tiny(message)) is Compressed
