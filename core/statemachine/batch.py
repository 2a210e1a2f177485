"""Batch several calls into one log entry to amortize the per-entry cost.

The entry holds the ``CallManyRequest`` as sent, plus the active versions, in a ``CallRequest`` for the
reserved state machine name ``**``. Members announce support for batches under that name, as they announce
their state machines. A member whose code is too old therefore stops at such an entry instead of diverging.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ..wire.proto import machines_pb2 as rpc

__all__ = ["BATCH", "CALLS_MAX", "calls_in", "count_calls"]

BATCH: Final = "**"
#: Maximum number of calls per entry.
CALLS_MAX: Final = 1024


def calls_in(request: rpc.CallRequest) -> Sequence[rpc.Calls]:
    """Return the calls of a logged request, which holds either one call or a batch."""
    if request.machine == BATCH:
        return request.batch.calls[:]  # iterating a list is faster
    machine, method = request.machine, request.method
    return [rpc.Calls(machine=machine, method=method, version=request.version, arguments=[request.arguments])]


def count_calls(request: rpc.CallManyRequest) -> int:
    """Return the number of calls in a batch."""
    return sum([len(calls.arguments) for calls in request.calls[:]])
