"""The low-level Trio client for the KV, Watch and Lease services, on real and simulated hosts.

Each of these modules makes one kind of decision:

- ``client``: when to repeat a call and to log in. It also has etcd's methods.
- ``endpoints``: which endpoint is next, and why each has failed. It does no I/O.
- ``connector``: which connection is current. It dials, adopts and rotates, and knows no request or token.
- ``cluster_connector``: whether a server belongs to the client's cluster, and when to follow a restore.
- ``window``: how many calls the current connection carries, and whether its member is slow.
- ``retry``: whether an error calls for a retry, another endpoint or a new token. It does no I/O.
- ``hedge``: which overdue requests may also be sent to another member.
- ``member_check``: when to leave a member although no call has timed out.
- ``batcher``: which concurrent state machine calls share a request.
- ``commands``: which session a command belongs to, so that the cluster applies it once.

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
