"""Tests for conversion between protobuf and the gateway's JSON."""

from __future__ import annotations

import json
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.election_pb2 import LeaderKey
from tercet.core.wire.proto.machines_pb2 import EventsRequest, SubscriptionRequest
from tercet.net.server.gateway.json_codec import InputError, documents, from_json, to_json
from tercet.net.server.gateway.protojson import parse_protojson

KEYS = st.binary(max_size=9)
INT64 = st.integers(-(1 << 63), (1 << 63) - 1)
PUTS = st.builds(rpc.PutRequest, key=KEYS, value=KEYS, lease=INT64, prev_kv=st.booleans())
RANGES = st.builds(
    rpc.RangeRequest, key=KEYS, range_end=KEYS, limit=INT64, revision=INT64,
    sort_order=st.sampled_from([0, 1, 2]), sort_target=st.integers(0, 4), serializable=st.booleans(),
)  # fmt: skip
OPERATIONS = st.one_of(
    st.builds(rpc.RequestOp, request_put=PUTS), st.builds(rpc.RequestOp, request_range=RANGES)
)
BRANCHES = st.lists(OPERATIONS, max_size=3)
TXNS = st.builds(rpc.TxnRequest, success=BRANCHES, failure=BRANCHES)
NAMES = ["key", "value", "lease", "limit", "success", "compare", "sortOrder", "request_put", "x"]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(NAMES), inner, max_size=4),
    max_leaves=12,
)


@settings(max_examples=50)
@given(TXNS)
def test_messages_round_trip_through_json(message: rpc.TxnRequest) -> None:
    assert from_json(rpc.TxnRequest, json.loads(to_json(message))) == message
    assert list(parse_protojson(rpc.TxnRequest, to_json(message).encode())) == [message]


@pytest.mark.costly
@given(JSON)
def test_parsers_raise_only_input_error(value: object) -> None:
    for message_class in (rpc.TxnRequest, rpc.RangeRequest, rpc.PutRequest, rpc.WatchRequest):
        with suppress(InputError):
            from_json(message_class, value).SerializeToString()
        with suppress(InputError):
            next(parse_protojson(message_class, json.dumps(value).encode())).SerializeToString()


@given(st.text(max_size=30))
def test_documents_raises_only_input_error(text: str) -> None:
    try:
        list(documents(text))
    except InputError as error:
        assert str(error)


def test_snake_case_and_camel_case_names_are_equivalent() -> None:
    one = from_json(rpc.RangeRequest, {"range_end": "Yg==", "minModRevision": "3", "sort_order": "ASCEND"})
    two = from_json(rpc.RangeRequest, {"rangeEnd": "Yg==", "min_mod_revision": 3, "sortOrder": 1})
    assert one == two


def test_only_64_bit_integers_are_encoded_as_strings() -> None:
    assert to_json(rpc.LeaseGrantResponse(ID=1 << 60, TTL=5)) == '{"ID":"1152921504606846976","TTL":"5"}'
    assert to_json(rpc.HashKVResponse(hash=7)) == '{"hash":7}'


def test_zero_fields_are_omitted_and_empty_messages_are_kept() -> None:
    assert to_json(rpc.TxnResponse(responses=[rpc.ResponseOp(response_put=rpc.PutResponse())])) == (
        '{"responses":[{"response_put":{}}]}'
    )


def test_html_characters_are_escaped_as_in_go() -> None:
    member = rpc.Member(name="<a&b>")
    assert to_json(member) == '{"name":"\\u003ca\\u0026b\\u003e"}'


@pytest.mark.parametrize(("value", "text"), [
    ({"key": "!!!"}, "illegal base64 data at input byte 0"),
    ({"key": "Zm9"}, "illegal base64 data at input byte 0"),
    ({"key": 5}, "json: cannot unmarshal number into Go value of type []uint8"),
    ([], "json: cannot unmarshal array into Go value of type map[string]json.RawMessage"),
    ({"limit": "abc"}, "invalid character 'a' looking for beginning of value"),
    ({"limit": "NaN"}, "invalid character 'N' looking for beginning of value"),
    ({"limit": "abc", "key": "!!!"}, "illegal base64 data at input byte 0"),
    ({"limit": 1.5}, "json: cannot unmarshal number 1.5 into Go value of type int64"),
    ({"serializable": "true"}, "json: cannot unmarshal string into Go value of type bool"),
    ({"sort_order": "UP"}, 'unknown value "UP" for enum etcdserverpb.RangeRequest_SortOrder'),
])  # fmt: skip
def test_invalid_input_gives_gos_error_message(value: object, text: str) -> None:
    with pytest.raises(InputError) as caught:
        from_json(rpc.RangeRequest, value)
    assert str(caught.value) == text


def test_camel_case_wins_and_oneof_fields_are_decoded_last() -> None:
    both = {"range_end": "Yg==", "rangeEnd": "Yw=="}
    for value in (both, dict(reversed(both.items()))):
        assert from_json(rpc.RangeRequest, value).range_end == b"c"
    assert from_json(rpc.RangeRequest, {**both, "rangeEnd": None}).range_end == b""
    with pytest.raises(InputError, match="into Go value of type"):
        from_json(rpc.Compare, {"version": "abc", "range_end": 5})


def test_transaction_nesting_depth_is_limited() -> None:
    value: dict[str, object] = {}
    for _ in range(120):
        value = {"success": [{"request_txn": value}]}
    with pytest.raises(InputError, match="exceeded max depth"):
        from_json(rpc.TxnRequest, value)


def test_truncated_document_gives_unexpected_eof() -> None:
    with pytest.raises(InputError, match="unexpected EOF"):
        list(documents('{"key":'))
    assert list(documents('{"a":1} {"b":2}\n')) == [(0, {"a": 1}), (8, {"b": 2})]


@pytest.mark.parametrize(
    ("message_class", "body", "is_accepted"),
    [
        (rpc.WatchCreateRequest, b'{"start_revision": 1.7994441210594e+15}', False),
        (rpc.Compare, b'{"modRevision": "1E14"}', False),
        (EventsRequest, b'{"after": 1.7994441210594e+15}', False),
        (SubscriptionRequest, b'{"position": 1.7994441210594e+15}', False),
        (LeaderKey, b'{"rev": 1.7994441210594e+15}', False),
        (rpc.WatchCreateRequest, b'{"start_revision": 1799444121059351}', True),
        (rpc.WatchCreateRequest, b'{"start_revision": 9.9999999999999e+13}', True),
        (rpc.RangeRequest, b'{"max_mod_revision": 1e18}', True),
        (rpc.RangeRequest, b'{"limit": 1e15}', True),
    ],
)
def test_revision_that_may_be_rounded_is_rejected(message_class: Any, body: bytes, is_accepted: bool) -> None:
    with nullcontext() if is_accepted else pytest.raises(InputError, match="write all its digits"):
        assert next(parse_protojson(message_class, body)).ListFields()
