"""Tests for the cost fuzzer's search and inputs. The tool ``fuzz-cost`` runs it against a real member."""

from __future__ import annotations

import pytest

from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.limits import Http2Limits
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.http2.streams import UnaryRequest

from tests.tools.fuzz.cost import SEARCH_BYTES, costliest
from tests.tools.fuzz.cost_inputs import Pattern, grpc_session


@pytest.mark.costly
def test_search_keeps_the_costliest_pattern_of_each_family() -> None:
    tried: dict[str, list[float]] = {}

    def cost_of(pattern: Pattern) -> float:
        assert pattern.build(SEARCH_BYTES)
        tried.setdefault(pattern.family, []).append(len(pattern.description))
        return len(pattern.description)

    found = costliest(cost_of, seed=1, examples=100, keep=1)
    assert {pattern.family: cost for cost, pattern in found} == {name: max(tried[name]) for name in tried}
    assert len(found) > 1


def test_generated_session_reaches_the_handlers() -> None:
    messages = [b"", b"short", bytes(40_000)]
    server = ServerConnection(Http2Limits(), {"/a/B": Route(streaming=False, handler=None)}, [])
    events = server.receive(grpc_session("/a/B", list(map(frame_message, messages))), 0.0)
    assert [event.message for event in events if type(event) is UnaryRequest] == messages
