"""The low-level Trio client for the KV, Watch and Lease services, on real and simulated hosts.

Names are imported on first use. A command-line tool that makes one call needs only the framing and the
errors, and importing everything would take longer than the call.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .client import RpcClient, open_client
    from .connection import KeepaliveParams
    from .errors import (
        ClusterMismatch,
        ClusterRestored,
        Compacted,
        ConnectionLost,
        NotProcessed,
        RequestTimedOut,
        Unreachable,
        WatchCancelled,
    )
    from .lease import KeepAlive
    from .prefix import prefix_end
    from .values import (
        Compare,
        Delete,
        DeleteResult,
        Event,
        Get,
        GetResult,
        Header,
        KeyValue,
        LeaseGrant,
        LeaseState,
        Member,
        Put,
        PutResult,
        Status,
        Txn,
        TxnResult,
        WatchBatch,
    )
    from .watch import Watch

__all__ = [
    "ClusterMismatch",
    "ClusterRestored",
    "Compacted",
    "Compare",
    "ConnectionLost",
    "Delete",
    "DeleteResult",
    "Event",
    "Get",
    "GetResult",
    "Header",
    "KeepAlive",
    "KeepaliveParams",
    "KeyValue",
    "LeaseGrant",
    "LeaseState",
    "Member",
    "NotProcessed",
    "Put",
    "PutResult",
    "RequestTimedOut",
    "RpcClient",
    "Status",
    "Txn",
    "TxnResult",
    "Unreachable",
    "Watch",
    "WatchBatch",
    "WatchCancelled",
    "open_client",
    "prefix_end",
]

_EXPORTS = {
    "client": ("RpcClient", "open_client"),
    "connection": ("KeepaliveParams",),
    "errors": (
        "ClusterMismatch",
        "ClusterRestored",
        "Compacted",
        "ConnectionLost",
        "NotProcessed",
        "RequestTimedOut",
        "Unreachable",
        "WatchCancelled",
    ),
    "lease": ("KeepAlive",),
    "prefix": ("prefix_end",),
    "watch": ("Watch",),
}
_MODULES = {name: module for module, names in _EXPORTS.items() for name in names}


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = import_module(f".{_MODULES.get(name, 'values')}", __name__)
    value = getattr(module, name)
    globals()[name] = value  # later lookups do not get here
    return value
