"""Varints and the response header, compared with the protobuf package."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.response_header import HeaderPrefix
from tercet.core.wire.varint import encode_varint

_U64 = st.integers(0, 2**64 - 1)
_I64 = st.integers(-(2**63), 2**63 - 1)
_EDGES = [power + step for power in (2**7, 2**14, 2**21, 2**28) for step in (-1, 0, 1)]
_REVISIONS = st.sampled_from(_EDGES) | st.integers(0, 2**29) | _I64


@given(st.sampled_from(_EDGES) | _U64.filter(bool))
def test_encode_varint_matches_protobuf(number: int) -> None:
    assert b"\x08" + encode_varint(number) == rpc.ResponseHeader(cluster_id=number).SerializeToString()


@pytest.mark.parametrize("number", [2**64, -(2**63) - 1])
def test_encode_varint_rejects_more_than_64_bits(number: int) -> None:
    with pytest.raises(ValueError, match="got"):
        encode_varint(number)


def protobuf_header(cluster: int, member: int, revision: int, term: int) -> bytes:
    message = rpc.PutResponse()
    message.header.SetInParent()
    message.header.cluster_id = cluster
    message.header.member_id = member
    message.header.revision = revision
    message.header.raft_term = term
    return message.SerializeToString()


@given(_U64, _U64, _I64, _U64)
def test_response_header_matches_protobuf(cluster: int, member: int, revision: int, term: int) -> None:
    expected = protobuf_header(cluster, member, revision, term)
    assert HeaderPrefix(cluster, member).encode(revision, term) == expected


@given(_U64, _U64, st.lists(st.tuples(_REVISIONS, st.integers(0, 3) | _U64), max_size=8))
def test_cached_header_is_never_stale(cluster: int, member: int, uses: list[tuple[int, int]]) -> None:
    prefix = HeaderPrefix(cluster, member)
    for revision, term in uses:
        assert prefix.encode(revision, term) == protobuf_header(cluster, member, revision, term)
