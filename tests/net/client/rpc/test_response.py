"""The outcome of a response that comes from a proxy instead of a gRPC server."""

from __future__ import annotations

import pytest

from tercet.core.rpc_errors import RpcUnknown, Status
from tercet.net.client.rpc.response import Reply, framed
from tercet.net.client.rpc.retry import RetryDecision, RetryState


def error_page(status: int) -> Reply:
    reply = Reply()
    reply.read_fields([(b":status", b"%d" % status), (b"content-type", b"text/html")])
    reply.feed(framed(b"a body that looks like a message"))
    return reply


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (200, Status.UNKNOWN),
        (400, Status.INTERNAL),
        (401, Status.UNAUTHENTICATED),
        (403, Status.PERMISSION_DENIED),
        (404, Status.UNIMPLEMENTED),
        (429, Status.UNAVAILABLE),
        (500, Status.UNKNOWN),
        (502, Status.UNAVAILABLE),
        (503, Status.UNAVAILABLE),
        (504, Status.UNAVAILABLE),
    ],
)
def test_http_status_has_the_code_of_the_specification_and_is_indefinite(status: int, code: Status) -> None:
    reply = error_page(status)
    error = reply.outcome()
    assert isinstance(error, RpcUnknown)
    assert error.code == code
    assert f"HTTP status {status}" in error.message
    assert not reply.messages


@pytest.mark.parametrize("idempotent", [True, False])
def test_unavailable_proxy_is_left_but_only_an_idempotent_call_is_repeated(idempotent: bool) -> None:
    error = error_page(503).outcome()
    assert error is not None
    decision = RetryState("/etcdserverpb.KV/Put", b"", idempotent).decide(error, has_token=False)
    assert decision == RetryDecision(switch_endpoint=True, give_up=not idempotent)


def test_grpc_status_takes_precedence_over_the_http_status() -> None:
    reply = Reply()
    reply.read_fields([(b"grpc-status", b"7"), (b":status", b"503")])
    assert reply.outcome().code == Status.PERMISSION_DENIED


def test_informational_response_is_ignored() -> None:
    reply = Reply()
    reply.read_fields([(b":status", b"103")])
    reply.read_fields([(b":status", b"200"), (b"content-type", b"application/grpc+proto")])
    reply.feed(framed(b"message"))
    reply.read_fields([(b"grpc-status", b"0")])
    assert (reply.outcome(), reply.take()) == (None, b"message")
