"""``backup`` of a Tercet data directory, for use with ``--force-new-cluster``.

The member may be running. LMDB provides a snapshot of the last commit, and later entries are read from the
WAL up to its current end, so no acknowledged write is missing. As with etcd directories, the copy gets a new
cluster ID and includes v3 keys only with ``--with-v3``.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import lmdb
import trio
from msgspec.structs import replace

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, decode_meta, encode_meta
from tercet.core.command import Command
from tercet.core.data_paths import DataPaths
from tercet.core.errors import TercetError
from tercet.core.mvcc.chunks import DATA_BUCKET, GONE_BUCKET, INDEX_BUCKET
from tercet.core.raft.types import Entry, EntryKind, HardState
from tercet.core.wal import Identity, recover
from tercet.net.config.data_directory import DataDirectory
from tercet.net.real.backend import RealBackend, map_bytes
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage.verification import verify_backend
from tercet.net.storage.wal import Storage
from tercet.net.world import Change

from ..ctl.connect import world
from .errors import plain

_V3_COMMANDS: Final = (
    Command.PUT, Command.DELETE_RANGE, Command.TXN, Command.COMPACTION, Command.LEASE_GRANT,
    Command.LEASE_REVOKE, Command.LEASE_CHECKPOINT,
)  # fmt: skip


def back_up_member(source: DataPaths, target: DataPaths, *, with_v3: bool) -> None:
    """Copy a member's data. The target directories must exist and be empty.

    Raises:
        Failure: The source is unreadable, or its log was truncated during the copy.
    """
    try:
        _copy_backend(source.backend, target.backend)
        # Read the WAL after the backend, so that it reaches at least as far as the copied state.
        segments = ((path.name, path.read_bytes()) for path in sorted(Path(source.wal).glob("*.wal")))
        recovered = recover(segments, None)
        if recovered.tail is None:
            raise plain(f"there is no WAL in {source.wal}: specify its directory with --wal-dir")
        with closing(RealBackend(target.backend, DiskThreads(1))) as backend:
            verify_backend(backend)
            meta = decode_meta(backend.get(META_BUCKET, META_KEY) or b"")
            entries = _entries_after(meta.index, recovered.entries)
            backend.commit_now(_changes(backend, meta, with_v3=with_v3))
        if not with_v3:
            # The v3 entries become no-ops, so that the other entries keep their indexes.
            entries = tuple(replace(entry, data=b"") if _is_v3_entry(entry) else entry for entry in entries)
        identity = replace(recovered.tail.header.identity, cluster_id=secrets.randbits(63))
        trio.run(_write_log, target, identity, meta, recovered.hard_state, entries)
    except (TercetError, lmdb.Error) as problem:
        raise plain(f"{source.member} cannot be copied: {problem}") from None


def _copy_backend(source: str, target: str) -> None:
    with lmdb.open(source, subdir=False, readonly=True, map_size=map_bytes(source)) as database:
        database.copy(target)


def _entries_after(applied_index: int, log: Iterable[Entry]) -> tuple[Entry, ...]:
    """Return the entries that the copied backend has not applied. Raise ``Failure`` if some are missing."""
    entries = tuple(entry for entry in log if entry.index > applied_index)
    if entries and entries[0].index > applied_index + 1:
        raise plain("the member truncated its log during the backup; retry")
    return entries


def _changes(backend: RealBackend, meta: Meta, *, with_v3: bool) -> Iterator[Change]:
    """Yield changes that set the log base to the applied index and drop v3 keys unless ``with_v3``."""
    if not with_v3:
        for bucket in (DATA_BUCKET, INDEX_BUCKET, GONE_BUCKET):
            for key, _ in list(backend.scan(bucket)):
                yield bucket, key, None
    meta = replace(meta, base_index=meta.index, base_term=meta.term, installed=False)
    yield META_BUCKET, META_KEY, encode_meta(meta)


def _is_v3_entry(entry: Entry) -> bool:
    return entry.kind == EntryKind.NORMAL and entry.data[:1] in {bytes([command]) for command in _V3_COMMANDS}


async def _write_log(
    target: DataPaths,
    identity: Identity,
    meta: Meta,
    hard_state: HardState,
    entries: tuple[Entry, ...],
) -> None:
    """Create a WAL that begins after the applied index of the copied backend, and append ``entries``."""
    storage, _ = await Storage.open(world(), target.data_dir, identity, directory=target.wal)
    try:
        DataDirectory(world(), target.data_dir).write_placeholder()
        commit = max(hard_state.commit_index, meta.index)
        await storage.restart_at(meta.index, meta.term, replace(hard_state, commit_index=commit))
        if entries:
            await storage.append(None, entries)
    finally:
        storage.close()
