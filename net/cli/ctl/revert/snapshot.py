"""Load the target from a snapshot file of Tercet or etcd."""

from __future__ import annotations

from collections.abc import Callable

from tercet.core.etcd.bbolt import Read
from tercet.core.etcd.snapshot import Import
from tercet.core.mvcc.record import value_of

from ..errors import ERROR, Failure
from ..files import verify_checksum
from .plan import Plan


def load_snapshot(
    plan: Plan, read: Read, size: int, prefix: bytes, revision: int, progress: Callable[[str], None]
) -> int:
    """Verify a snapshot, and make its keys with ``prefix`` the target. Return the revision of the target.

    Args:
        size: The size of the file in bytes.
        revision: The revision to load; 0: the latest one in the snapshot.
        progress: Called often, with a description of the progress.

    Raises:
        Failure: The checksum is missing or wrong, or the snapshot does not have ``revision``.
        DamagedDatabase, UnsupportedFormat, CannotApply: See ``Import``.
    """
    verify_checksum(read, size, progress)
    snapshot = Import(read, size)
    oldest = max(snapshot.state().compacted, 1)
    # A compaction at the latest revision removes its records if they are deletions.
    latest = max(snapshot.last_revision(), oldest)
    revision = revision or latest
    if not oldest <= revision <= latest:
        raise Failure(
            ERROR,
            f"the snapshot does not have revision {revision}: its oldest available revision is {oldest}, "
            f"and its latest is {latest}. Choose one in this range, or another snapshot",
        )
    for record in snapshot.records():
        if record.mod_revision > revision:
            break
        progress(f"Reading the snapshot: revision {record.mod_revision} of {revision}")
        if not record.key.startswith(prefix):
            continue
        is_deletion = record.version == 0
        if is_deletion:
            plan.remove_target(record.key)
        else:
            assert record.data is not None
            plan.set_target(record.key, value_of(record.data), record.lease)
    return revision
