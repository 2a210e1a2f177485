"""Read the revision of a snapshot file. A download needs only this, and ``snapshot`` is slow to import."""

from __future__ import annotations

from .bbolt import Database, Read


def snapshot_revision(read: Read, size: int) -> int:
    """Return the revision of the store in a file, without a scan. Raises ``DamagedDatabase``."""
    database = Database(read, size)
    keys = database.bucket(b"key")
    revision_keys = [b"" if keys is None else keys.last_key()]
    # A compaction may have removed the newest record, if that was a deletion.
    meta = database.bucket(b"meta")
    if meta is not None:
        revision_keys += [value for name, value in meta.items() if name.endswith(b"CompactRev")]
    revisions = [int.from_bytes(key[:8], "big") for key in revision_keys]  # 0 for an empty key
    return max(1, *revisions)  # an empty store has revision 1
