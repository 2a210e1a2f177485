"""The options of a snapshot download, which a client sends as gRPC metadata."""

from __future__ import annotations

from typing import Final

#: Tercet's own metadata key for ``Maintenance.Snapshot``, which etcd ignores. With "current", the member
#: first waits for a ReadIndex, and confirms that with a message that has only a header. With "current" or
#: "stale", it sends empty messages while it scans its data.
SNAPSHOT_MODE: Final = "tercet-snapshot"
#: Another such key. With "true", the call fails once a CORRUPT alarm names the member.
SNAPSHOT_INTACT: Final = "tercet-snapshot-intact"
