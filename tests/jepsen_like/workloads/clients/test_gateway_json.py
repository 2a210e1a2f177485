"""Tests for how the campaign's gateway client decodes responses."""

from __future__ import annotations

import base64

import pytest
from google.protobuf.json_format import MessageToDict

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.jepsen_like.workloads.clients.gateway_json import serialize_response


@pytest.mark.parametrize("proto_names", [True, False])
def test_bytes_do_not_depend_on_a_lenient_base64_decoder(
    proto_names: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python 3.15 warns that ``urlsafe_b64decode`` will discard "+" and "/". This test discards them."""
    decode = base64.urlsafe_b64decode
    monkeypatch.setattr(base64, "urlsafe_b64decode", lambda data: decode(data.translate(None, b"+/")))
    response = rpc.TxnResponse()
    response.responses.add().response_range.kvs.add(key=b"\xfb\xef\xbe", value=b"\xff\xff\xff")
    document = MessageToDict(response, preserving_proto_field_name=proto_names)
    assert "++++" in str(document) and "////" in str(document)
    assert serialize_response(document, METHODS["/etcdserverpb.KV/Txn"]) == response.SerializeToString()
