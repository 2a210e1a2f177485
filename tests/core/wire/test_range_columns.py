"""The columns of a range response equal the fields that protobuf reads row by row."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.range_columns import RangeColumns, stream_parts

NUMBERS = st.sampled_from([0, 1, -1, 2**63 - 1])
ROWS = st.builds(
    kv_pb2.KeyValue,
    key=st.binary(min_size=1, max_size=3),
    value=st.binary(max_size=1),
    create_revision=NUMBERS,
    mod_revision=NUMBERS,
    version=NUMBERS,
    lease=NUMBERS,
)


@settings(max_examples=50)
@given(st.lists(ROWS, max_size=4))
def test_columns_match_the_rows_whichever_fields_are_omitted(rows: list[kv_pb2.KeyValue]) -> None:
    response = rpc.RangeResponse(header=rpc.ResponseHeader(revision=7), kvs=rows, count=9, more=True)
    columns = RangeColumns(response.SerializeToString())
    for name in kv_pb2.KeyValue.DESCRIPTOR.fields_by_name:
        assert list(columns.column(name)) == [getattr(row, name) for row in rows]
    response.ClearField("kvs")
    assert rpc.RangeResponse.FromString(columns.without_rows) == response


@settings(max_examples=50)
@given(st.lists(st.lists(ROWS, max_size=3), min_size=1, max_size=3), st.sampled_from([b"", b"\x10\x01"]))
def test_parts_merge_to_the_response(parts: list[list[kv_pb2.KeyValue]], unknown_field: bytes) -> None:
    messages = [rpc.RangeStreamResponse(range_response=rpc.RangeResponse(kvs=rows)) for rows in parts]
    data = unknown_field.join(message.SerializeToString() for message in messages)
    merged = rpc.RangeResponse.FromString(b"".join(stream_parts(data)))
    assert merged == rpc.RangeStreamResponse.FromString(data).range_response
    with pytest.raises(DecodeError):
        list(stream_parts(data + b"\x0a\x05"))
