"""When a range is asked for as a stream (``KV.RangeStream``, etcd 3.7), so that its size does not matter.

A member that does not have it answers Unimplemented; then the range is asked for in one piece.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tercet.core.wire.proto import rpc_pb2 as rpc

__all__ = ["RANGE_STREAM", "may_be_long"]

RANGE_STREAM: Final = "/etcdserverpb.KV/RangeStream"
_FEW: Final = 1_000  # keys


def may_be_long(request: rpc.RangeRequest) -> bool:
    """Nothing bounds the answer, and a stream can give it."""
    bounded = not request.range_end or request.count_only or 0 < request.limit <= _FEW
    return not bounded and not (request.sort_order or request.sort_target)
