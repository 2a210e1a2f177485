"""``etcdutl defrag``, ``hashkv`` and ``migrate``, which work offline on files."""

from __future__ import annotations

from dataclasses import dataclass

import google_crc32c

from tercet.core.etcd.bbolt import Database
from tercet.core.etcd.schema import decode_record
from tercet.core.etcd.snapshot import Import
from tercet.net.config.goflags.go_format import parse_int, quoted

from ..context import Context
from ..data_dir import defragment, set_storage_version
from ..errors import BAD_ARGS, ERROR, Failure
from ..files import opened
from ..snapshot_source import as_snapshot


@dataclass(frozen=True, slots=True)
class _Entry:
    """One record of the key bucket."""

    revision: int
    deleted: bool
    sort_key: bytes
    value: bytes


def defrag(context: Context) -> None:
    """Run ``defrag`` on the data directory of a stopped member."""
    data_dir = context.text("data-dir")
    try:
        defragment(data_dir, context.text("wal-dir"), context.seconds("timeout"))
    except Failure as failure:
        raise Failure(ERROR, f"Failed to defragment etcd data[{data_dir}] ({failure.text})") from None


def migrate(context: Context) -> None:
    """Run ``migrate``: set the storage version of a stopped etcd's data directory."""
    text = context.text("target-version")
    context.require(text.count(".") == 1, f'wrong target version format, expected "X.Y", got {quoted(text)}')
    try:
        major, minor = map(parse_int, text.split("."))
    except ValueError as error:
        raise Failure(BAD_ARGS, f"failed to parse target version: {error}") from None
    context.require(
        (major, minor) >= (3, 5), f'target version "{major}.{minor}" not supported. Minimal "3.5"'
    )
    set_storage_version(
        context.text("data-dir"), (major, minor), context.flag("force"), context.seconds("timeout")
    )


def hashkv(context: Context) -> None:
    """Run ``hashkv``: compute from a snapshot file the hash that members report for the same history."""
    printer = context.printer
    with as_snapshot(context.arguments[0]) as path, opened(path, "stat") as (read, size):
        source = Import(read, size)
        compacted = source.state().compacted
        histories, newest = _histories(Database(read, size))
    newest = max(newest, compacted)  # after a restore has raised the revision, no record has it
    revision = context.number("rev") or newest
    if revision > newest:
        raise Failure(ERROR, "mvcc: required revision is a future revision")
    if 0 < revision < compacted:
        raise Failure(ERROR, "mvcc: required revision has been compacted")
    checksum = _checksum(_hashed_entries(histories, compacted, revision))
    printer.show("db_hash", (checksum, revision, compacted))


def _histories(database: Database) -> tuple[dict[bytes, list[_Entry]], int]:
    """Return each key's records in order, and the highest revision (1 if there are none)."""
    histories: dict[bytes, list[_Entry]] = {}
    newest = 1
    bucket = database.bucket(b"key")
    if bucket is None:
        return histories, newest
    for name, value in bucket.items():
        if not value:
            # A record without a value only raises the revision, which is in the first 8 bytes of its name.
            newest = int.from_bytes(name[:8], "big")
            continue
        newest, _, deleted, content = decode_record(name, value)
        histories.setdefault(content.key, []).append(_Entry(newest, deleted, name, value))
    return histories, newest


def _hashed_entries(histories: dict[bytes, list[_Entry]], compacted: int, revision: int) -> list[_Entry]:
    """Return the records that ``core.mvcc.hashing`` includes in the hash at ``revision``.

    All records after the compaction count. An older one counts only if it is the newest of its key at
    ``revision``. But if no key exists at ``revision``, all records that the compaction has kept count.
    """
    counted: list[_Entry] = []
    compaction_survivors: list[_Entry] = []
    current_survivors: list[_Entry] = []  # those whose key has not changed again up to ``revision``
    has_live_key = False
    for history in histories.values():
        up_to_compaction = [entry for entry in history if entry.revision <= compacted]
        after_compaction = [entry for entry in history if compacted < entry.revision <= revision]
        counted += after_compaction
        if _ends_alive(up_to_compaction):
            compaction_survivors.append(up_to_compaction[-1])
            if not after_compaction:
                current_survivors.append(up_to_compaction[-1])
        if _ends_alive(up_to_compaction + after_compaction):
            has_live_key = True
    return counted + (current_survivors if has_live_key else compaction_survivors)


def _ends_alive(history: list[_Entry]) -> bool:
    """Return whether a key exists after these of its records."""
    return bool(history) and not history[-1].deleted


def _checksum(entries: list[_Entry]) -> int:
    """Return the CRC-32C of the bucket's name and of the entries in revision order."""
    checksum = google_crc32c.value(b"key")
    for entry in sorted(entries, key=lambda entry: entry.sort_key):
        checksum = google_crc32c.extend(checksum, entry.sort_key)
        checksum = google_crc32c.extend(checksum, entry.value)
    return int(checksum)
