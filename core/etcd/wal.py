"""Read etcd's write-ahead log, so that a member can take over an etcd data directory.

A segment is a sequence of frames: an 8-byte length, whose top byte encodes the padding to a multiple of 8,
then a protobuf record with type, checksum and data. The checksum is the CRC-32C over the data of all records
since the last ``crc`` record, which carries the checksum from one segment to the next. Zeros end the log.

``read_log`` returns the member's identity, hard state and entries. ``convert`` translates the entries that
the database does not include yet. Both systems encode requests as protobuf, so they are copied unchanged.
A request keeps its user, so the state machine authorizes it as etcd would have.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from struct import Struct as Layout

import google_crc32c
import msgspec
from google.protobuf.message import DecodeError

from ..auth.commands import AUTH_COMMANDS, USER_ADD, USER_CHANGE_PASSWORD, wrap
from ..auth.values import Identity
from ..command import HEADER
from ..errors import Corruption, Rejected
from ..machine import Command, encode_command
from ..members import MemberCommand, MemberView, added_member, conf_change
from ..raft.types import Entry, EntryKind, HardState, encode_conf_change
from ..v2.store import V2Store
from ..versions import minor_version
from ..wire.proto import internal_pb2 as internal
from ..wire.proto import rpc_pb2 as rpc
from ..wire.proto import stored_pb2 as stored
from .schema import StoredMember
from .v2_store import apply_v2, read_store, v2_command

_LENGTH = Layout("<Q")
_SECTOR = 512
_METADATA = 1
_ENTRY = 2
_STATE = 3
_CRC = 4
_SNAPSHOT = 5
_NORMAL = 0
#: The type of an entry with a configuration change, and two types of such a change.
CONF_CHANGE = 1
REMOVE = 1
UPDATE = 2
_ANY_LEARNERS = (1 << 31) - 1

_COMMANDS: dict[str, int] = {
    "put": Command.PUT,
    "delete_range": Command.DELETE_RANGE,
    "txn": Command.TXN,
    "compaction": Command.COMPACTION,
    "lease_grant": Command.LEASE_GRANT,
    "lease_revoke": Command.LEASE_REVOKE,
    "alarm": Command.ALARM,
    "lease_checkpoint": Command.LEASE_CHECKPOINT,
    **AUTH_COMMANDS,
}
#: Requests that are repeated at every start, are read-only, or concern only etcd's own versions.
_WITHOUT_EFFECT = (
    "range", "cluster_version", "member_attributes", "authenticate", "auth_user_get", "auth_user_list",
    "auth_role_list", "auth_role_get", "auth_status", "downgrade",
)  # fmt: skip


class ChangedMember(StoredMember, frozen=True, kw_only=True, omit_defaults=True):
    """The member in a configuration change."""

    promoted: bool = msgspec.field(name="isPromote", default=False)


class MigrationError(Rejected):
    """An etcd data directory cannot be migrated; it is unchanged."""


class EtcdLog(msgspec.Struct):
    """The content of a WAL. Entry indexes are contiguous and may start anywhere."""

    member_id: int = 0
    cluster_id: int = 0
    hard_state: HardState = HardState()
    entries: dict[int, stored.RaftEntry] = {}
    snapshots: dict[int, int] = {}  # index -> term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is unknown."""
        entry = self.entries.get(index)
        return entry.term if entry is not None else self.snapshots.get(index)


def is_etcd_log(head: bytes) -> bool:
    """Return whether a file that starts with ``head`` is an etcd WAL, whose first record is a checksum."""
    # After the frame's length come the field ``type`` with the value ``_CRC``, and the tag of ``crc``.
    return head[8:11] == b"\x08\x04\x10"


def read_log(files: Iterable[tuple[str, bytes]]) -> EtcdLog:
    """Read a WAL from its (name, content) segments in order.

    Raises:
        Corruption: a record is corrupt.
    """
    log = EtcdLog(entries={}, snapshots={})
    for _, record in records(files):
        _apply_record(log, record)
    return log


def records(files: Iterable[tuple[str, bytes]]) -> Iterator[tuple[str, stored.WalRecord]]:
    """Yield each record with its segment name, skipping ``crc`` records.

    A torn record, which a killed etcd wrote only in part and never acknowledged, ends its segment.

    Raises:
        Corruption: a record is corrupt.
    """
    checksum = 0
    for name, data in files:
        offset = 0
        while offset + _LENGTH.size <= len(data):
            (length_field,) = _LENGTH.unpack_from(data, offset)
            if not length_field:  # zeros end the log
                break
            record_bytes, padding_bytes = _frame_sizes(length_field)
            start = offset + _LENGTH.size
            end = start + record_bytes
            if end > len(data):
                raise Corruption(f"etcd's log {name} is truncated in the record at offset {offset}")
            record = _intact_record(data[start:end], checksum)
            if record is None:
                if _is_torn(data, start, end):
                    break
                raise Corruption(f"etcd's log {name} is damaged at offset {offset}")
            if record.type == _CRC:
                # ``checksum`` is still 0 in the oldest segment, whose predecessor may have been deleted.
                if checksum and record.crc != checksum:
                    raise Corruption(f"etcd's log {name} does not continue the previous segment")
            else:
                yield name, record
            checksum = record.crc
            offset = end + padding_bytes


def _frame_sizes(length_field: int) -> tuple[int, int]:
    """Decode the length field of a frame into the bytes of its record and of its padding."""
    top_byte, record_bytes = divmod(length_field, 1 << 56)
    is_padded = top_byte & 0x80
    return record_bytes, top_byte & 7 if is_padded else 0


def _is_torn(segment: bytes, start: int, end: int) -> bool:
    """Return whether the segment has only zeros from the last sector of the record [start, end) on."""
    last_sector = (end - 1) // _SECTOR * _SECTOR
    return last_sector >= start and segment.count(0, last_sector) == len(segment) - last_sector


def _intact_record(data: bytes, checksum: int) -> stored.WalRecord | None:
    """Decode a record. Return None if it is malformed or does not continue ``checksum``."""
    try:
        record = stored.WalRecord.FromString(data)
    except DecodeError:
        return None
    if record.type == _CRC or google_crc32c.extend(checksum, record.data) == record.crc:
        return record
    return None


def _apply_record(log: EtcdLog, record: stored.WalRecord) -> None:
    try:
        _apply_record_data(log, record)
    except DecodeError as error:
        raise Corruption(f"etcd's log has a record of type {record.type} that cannot be read") from error


def _apply_record_data(log: EtcdLog, record: stored.WalRecord) -> None:
    """Update ``log`` with one record. Other record types are ignored. May raise ``DecodeError``."""
    if record.type == _METADATA:
        metadata = stored.WalMetadata.FromString(record.data)
        log.member_id = metadata.member_id
        log.cluster_id = metadata.cluster_id
    elif record.type == _STATE:
        state = stored.RaftHardState.FromString(record.data)
        log.hard_state = HardState(state.term, state.vote, state.commit)
    elif record.type == _SNAPSHOT:
        snapshot = stored.RaftSnapshot.FromString(record.data)
        log.snapshots[snapshot.index] = snapshot.term
    elif record.type == _ENTRY:
        entry = stored.RaftEntry.FromString(record.data)
        log.entries[entry.index] = entry
        index = entry.index + 1
        while index in log.entries:  # an overwrite truncates the later entries
            del log.entries[index]
            index += 1


def v2_store_at(log: EtcdLog, applied: int, files: Iterable[bytes]) -> V2Store | None:
    """Return the v2 store at index ``applied``, replaying the log onto the newest usable ``.snap`` file.

    Args:
        files: the contents of ``snap/*.snap``, newest first.

    Returns:
        None if the files and the log do not cover the whole history.

    Raises:
        Corruption: the history has a gap, and a newer file is unreadable.
    """
    file_index, store, damage = _newest_usable_store(files, applied)
    for index in range(file_index + 1, applied + 1):
        entry = log.entries.get(index)
        if entry is None:
            if damage is not None:
                raise damage
            return None
        if entry.type == _NORMAL:
            apply_v2(store, entry.data)
        else:
            # A removal changes two nodes: it deletes the member, and lists it as removed.
            is_removal = stored.ConfChange.FromString(entry.data).type == REMOVE
            store.count(2 if is_removal else 1)
    store.unpublished.clear()
    return store


def _newest_usable_store(files: Iterable[bytes], applied: int) -> tuple[int, V2Store, Corruption | None]:
    """Read the newest intact ``.snap`` file whose index is at most ``applied``.

    If there is no such file, the result is an empty store at index 0.

    Returns:
        The file's log index, its store, and the error of the last damaged file that was skipped, if any.
    """
    damage: Corruption | None = None
    for data in files:
        try:
            file_index, store = read_store(data)
        except Corruption as problem:  # truncated by a crash; fall back to the previous one, like etcd
            damage = problem
            continue
        # A follower saves the file of a received snapshot before its database, so a file may be too new.
        if file_index <= applied:
            return file_index, store, damage
    return 0, V2Store(), damage


def newest_version(log: EtcdLog) -> tuple[int, int]:
    """Return the highest cluster version (major, minor) set after the last snapshot, or (0, 0)."""
    newest = (0, 0)
    snapshot_index = max(log.snapshots, default=0)
    for entry in log.entries.values():
        if entry.index > snapshot_index and entry.type == _NORMAL:
            with suppress(DecodeError):  # a v2 request cannot be decoded
                data = stored.RaftRequest.FromString(entry.data).cluster_version
                version = minor_version(internal.ClusterVersion.FromString(data).version)
                if version is not None:
                    newest = max(newest, version)
    return newest


def padded_to(log: EtcdLog, index: int) -> EtcdLog:
    """Return the log, padded with empty, committed entries up to ``index`` if it is shorter."""
    last_index = max((0, *log.entries, *log.snapshots))
    term = log.hard_state.current_term
    if last_index >= index:
        return log
    empty_entries = {
        new_index: stored.RaftEntry(term=term, index=new_index)
        for new_index in range(last_index + 1, index + 1)
    }
    state = msgspec.structs.replace(log.hard_state, commit_index=index)
    return msgspec.structs.replace(log, hard_state=state, entries=log.entries | empty_entries)


def is_new(log: EtcdLog, applied: int) -> bool:
    """Return whether all entries up to ``applied`` are configuration changes, as after a restore."""
    entries = (log.entries.get(index) for index in range(1, applied + 1))
    return all(entry is not None and entry.type == CONF_CHANGE for entry in entries)


def member_view(member: StoredMember) -> MemberView:
    """Convert a member from etcd's encoding."""
    peer_urls = tuple(member.peer_urls or ())
    client_urls = tuple(member.client_urls or ())
    return MemberView(member.id, member.name, peer_urls, client_urls, member.is_learner)


def convert(log: EtcdLog, applied: int, rejected: Container[int] = ()) -> tuple[Entry, ...]:
    """Convert the entries after ``applied`` to Tercet entries.

    Args:
        rejected: the indexes of the configuration changes that etcd rejects. They become empty entries.

    Raises:
        MigrationError: an entry cannot be converted, or the entries do not continue the database.
    """
    _require_installed_snapshots(log, applied)
    entries: list[Entry] = []
    index = applied + 1
    while index in log.entries:
        entry = log.entries[index]
        if index in rejected:
            entries.append(Entry(entry.term, index, b""))
        elif entry.type == CONF_CHANGE:
            entries.append(_convert_conf_change(entry))
        else:
            entries.append(Entry(entry.term, index, _convert_command(entry) if entry.data else b""))
        index += 1
    return tuple(entries)


def _require_installed_snapshots(log: EtcdLog, applied: int) -> None:
    """Raise ``MigrationError`` if etcd was killed while it installed a snapshot from its leader.

    A follower records the snapshot in its WAL before it replaces its database, and may acknowledge later
    entries meanwhile. The entries that follow the old database are then incomplete or uncommitted.
    """
    for index, term in log.snapshots.items():
        # etcd itself ignores a snapshot beyond its commit index.
        if not applied < index <= log.hard_state.commit_index:
            continue
        has_all_entries = all(earlier in log.entries for earlier in range(applied + 1, index + 1))
        if not has_all_entries or log.entries[index].term != term:
            raise MigrationError(
                f"etcd has not finished installing its snapshot at index {index}: "
                "start and stop etcd once more"
            )


def _convert_conf_change(entry: stored.RaftEntry) -> Entry:
    """Convert a configuration change. An update of peer URLs becomes a normal entry."""
    change = stored.ConfChange.FromString(entry.data)
    if change.type == REMOVE:
        command = MemberCommand.REMOVE
        payload = rpc.MemberRemoveRequest(ID=change.member_id)
        return _conf_change_entry(entry, command, payload.SerializeToString())
    changed_member = msgspec.json.decode(change.context, type=ChangedMember)
    view = member_view(changed_member)
    if change.type == UPDATE:
        update = rpc.MemberUpdateRequest(ID=view.id, peerURLs=view.peer_urls)
        data = encode_command(Command.MEMBER_UPDATE, 0, 0, update.SerializeToString())
        return Entry(entry.term, entry.index, data)
    if changed_member.promoted:
        promotion = rpc.MemberPromoteRequest(ID=view.id)
        return _conf_change_entry(entry, MemberCommand.PROMOTE, promotion.SerializeToString())
    return _conf_change_entry(entry, MemberCommand.ADD, member_add_payload(view))


def member_add_payload(member: MemberView) -> bytes:
    """Return the payload that adds a member which etcd has accepted under its own limit on learners."""
    return added_member(member.message(), max_learners=_ANY_LEARNERS)


def _conf_change_entry(entry: stored.RaftEntry, command: MemberCommand, payload: bytes) -> Entry:
    change = conf_change(command, payload, encode_command(Command(command), 0, 0, b""))
    return Entry(entry.term, entry.index, encode_conf_change(change), EntryKind.CONF_CHANGE)


def _convert_command(entry: stored.RaftEntry) -> bytes:
    """Convert a normal entry to a Tercet command; b"" if it has no effect. May raise ``MigrationError``."""
    try:
        request = stored.RaftRequest.FromString(entry.data)
    except DecodeError:  # a bare v2 request
        return v2_command(entry.data)
    if request.HasField("v2"):
        return v2_command(entry.data)
    # Besides its ID and its header, a request has one field, whose name is the kind of the request.
    for field, payload in request.ListFields():
        if field.name in _WITHOUT_EFFECT:
            return b""
        kind = _COMMANDS.get(field.name)
        if kind is not None and not _has_plain_password(kind, payload):
            user = Identity(request.header.username, request.header.auth_revision)
            return _encode_as_user(user, kind, payload)
    raise MigrationError(
        f"entry {entry.index}, which etcd has not applied to its database yet, has an unhashed password or "
        "an unknown request: start and stop etcd once more"
    )


def _encode_as_user(user: Identity, kind: int, payload: bytes) -> bytes:
    """Encode a command without a proposer. Wrap it in ``AS_USER`` unless the user is anonymous."""
    if user.name:
        payload = wrap(user, kind, payload)
        kind = Command.AS_USER
    return HEADER.pack(kind, 0, 0) + bytes(payload)


def _has_plain_password(kind: int, payload: bytes) -> bool:
    """Return whether a request has a password that etcd 3.4 hashes only when it applies the entry."""
    if kind == USER_ADD:
        added = rpc.AuthUserAddRequest.FromString(payload)
        return not (added.hashedPassword or added.options.no_password)
    if kind == USER_CHANGE_PASSWORD:
        return bool(rpc.AuthUserChangePasswordRequest.FromString(payload).password)
    return False
