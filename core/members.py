"""Cluster membership: the part of the replicated state that configuration changes modify.

A configuration change is one log entry of kind CONF_CHANGE. Raft reads the voter change from it. Its
``context`` is an ordinary command (header and request), which this module validates and executes at apply
time. The member reports rejected changes to Raft (``Applied.refused``), so the member list and the Raft
configuration always agree. Updates of peer URLs and member attributes are normal entries.

A removed id is never reused. A member that is added again gets a new id, derived from its URLs and the
current time as in etcd.

Source: Ongaro's thesis, chapter 4. Responses, their order and their errors match etcd.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from enum import IntEnum, StrEnum
from struct import Struct as Layout

import msgspec

from . import rpc_errors
from .mvcc.record import Delta
from .raft.types import (
    Change,
    ChangeKind,
    ConfChange,
    Entry,
    EntryKind,
    decode_conf_change,
    encode_conf_change,
)
from .wire.proto import internal_pb2 as internal
from .wire.proto import rpc_pb2 as rpc

#: The default maximum number of learners, as in etcd 3.4. An add request can override it.
LEARNERS_MAX = 1

MEMBERSHIP_CHANGING = rpc_errors.RpcRejected(
    rpc_errors.Status.FAILED_PRECONDITION, "the membership is changing"
)

_HEADER = Layout(">BQQ")
_BOOTSTRAP_TERM = 1

Handler = Callable[[bytes], tuple[bytes, Delta]]
#: Records a changed backend row: bucket, key, value (None deletes the row).
RecordChange = Callable[[str, bytes, "bytes | None"], None]


def _discard_change(bucket: str, key: bytes, value: bytes | None) -> None:
    """Discard the change. Used when there is no backend."""


class MemberCommand(IntEnum):
    """Membership commands. The numbers are stored in logs and never change their meaning."""

    ATTRIBUTES = 10
    ADD = 45  # the payload: ``added_member``
    REMOVE = 46
    UPDATE = 47
    PROMOTE = 48


class RemovalReason(StrEnum):
    """Why a member was removed. The value is stored in its row."""

    UNKNOWN = "removed"  # before the apply version ``REMOVAL_REASONS``
    REPAIR = "repair"  # it was damaged, and its node may join again (``core.repair``)
    OTHER = "other"


#: The command header of a bootstrap entry: it adds a member, and has no proposer and no sequence number.
_BOOTSTRAP_HEADER = _HEADER.pack(MemberCommand.ADD, 0, 0)

#: Published by a member without a client port. As in etcd, a member without client URLs has never run, and
#: so may start with an empty data directory.
NO_CLIENT_PORT = ("",)


class MemberView(msgspec.Struct, frozen=True, array_like=True):
    """The replicated description of one member."""

    id: int
    name: str  # "" if it has not started yet
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False
    peers: tuple[str, ...] = ()  # the sorted names in its ``--peers``; empty with etcd's flags

    @property
    def is_joining(self) -> bool:
        """Whether it is a learner that has ``peers``. Such a one does not count toward ``--max-learners``."""
        return self.is_learner and bool(self.peers)

    @property
    def is_started(self) -> bool:
        """Whether the member has a name, either from bootstrap or published by the member itself."""
        return bool(self.name)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The URLs that clients can dial."""
        return () if self.client_urls == NO_CLIENT_PORT else self.client_urls

    def message(self) -> rpc.Member:
        """Return the member as a protobuf message."""
        return rpc.Member(
            ID=self.id, name=self.name, peerURLs=self.peer_urls, clientURLs=self.client_urls,
            isLearner=self.is_learner,
        )  # fmt: skip

    def encode(self) -> bytes:
        """Return the member as the backend and an ADD command store it."""
        return (
            self.message().SerializeToString()
            + internal.MemberLifecycle(peers=self.peers).SerializeToString()
        )

    def listed(self) -> rpc.Member:
        """Return the member as clients see it."""
        return msgspec.structs.replace(self, client_urls=self.endpoints).message()


def _decode_member(data: bytes) -> MemberView:
    message = rpc.Member.FromString(data)
    peers = tuple(internal.MemberLifecycle.FromString(data).peers)
    peer_urls = tuple(message.peerURLs)
    client_urls = tuple(message.clientURLs)
    return MemberView(message.ID, message.name, peer_urls, client_urls, message.isLearner, peers)


class Members:
    """The members by id, and the removed ids. Only the state machine modifies it.

    ``version`` increases with every change, so that drivers can detect changes cheaply.

    Args:
        records_reasons: Returns whether the active apply version stores the reason for a removal.
    """

    def __init__(
        self,
        record_change: RecordChange = _discard_change,
        records_reasons: Callable[[], bool] = lambda: False,
    ) -> None:
        self._members: dict[int, MemberView] = {}
        self._record_change = record_change
        self._records_reasons = records_reasons
        self.removed: dict[int, None] = {}
        self.removal_reasons: dict[int, RemovalReason] = {}  # those that are known
        self.version = 0

    # ---- reads

    def all(self) -> tuple[MemberView, ...]:
        """Return all members, sorted by id."""
        return tuple(self._members[member_id] for member_id in sorted(self._members))

    def voters(self) -> tuple[MemberView, ...]:
        """Return the voting members, sorted by id."""
        return tuple(member for member in self.all() if not member.is_learner)

    def get(self, member_id: int) -> MemberView | None:
        """Return the member with this id, or None if it is unknown or removed."""
        return self._members.get(member_id)

    def is_no_repair(self, member_id: int) -> bool:
        """Return whether a member is known to have been removed for another reason than a repair."""
        return self.removal_reasons.get(member_id) is RemovalReason.OTHER

    def digest(self) -> bytes:
        """Return a hash of the membership, for ``conditional_change``. It is equal on all members."""
        rows = [
            (member.id, sorted(member.peer_urls), member.is_learner, member.peers) for member in self.all()
        ]
        return hashlib.blake2b(msgspec.msgpack.encode((rows, len(self.removed))), digest_size=16).digest()

    def __len__(self) -> int:
        return len(self._members)

    # ---- snapshots

    def dump(self) -> tuple[list[MemberView], list[int]]:
        """Return the members and the removed ids, both sorted by id."""
        return list(self.all()), sorted(self.removed)

    def load(self, members: Iterable[MemberView], removed: Iterable[int]) -> None:
        """Restore the result of ``dump`` without recording row changes."""
        self._members = {member.id: member for member in members}
        self.removed = dict.fromkeys(removed)
        self.version += 1

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """Return the row loader of each bucket. Call the loaders before applying any entry."""
        return {"members": self._load_member, "members_removed": self._load_removed}

    def _load_member(self, key: bytes, value: bytes) -> None:
        member = _decode_member(value)
        self._members[member.id] = member
        self.version += 1

    def _load_removed(self, key: bytes, value: bytes) -> None:
        self._note_removal(int.from_bytes(key, "big"), RemovalReason(value.decode()))

    def _note_removal(self, member_id: int, reason: RemovalReason) -> None:
        self.removed[member_id] = None
        if reason is not RemovalReason.UNKNOWN:
            self.removal_reasons[member_id] = reason
        self.version += 1

    # ---- command handlers

    def handlers(self) -> dict[int, Handler]:
        """Return the handler of each command. A handler raises ``RpcError`` to reject the command."""
        return {
            MemberCommand.ADD: self._add,
            MemberCommand.REMOVE: self._remove,
            MemberCommand.UPDATE: self._update,
            MemberCommand.PROMOTE: self._promote,
        }

    def _put_member(self, member: MemberView) -> None:
        """Add or replace a member, and record its row."""
        self._members[member.id] = member
        self._record_change("members", member.id.to_bytes(8, "big"), member.encode())
        self.version += 1

    def _delete_member(self, member_id: int, reason: RemovalReason) -> None:
        """Remove a member and record its ID as removed, so that the ID can never return."""
        key = member_id.to_bytes(8, "big")
        del self._members[member_id]
        self._note_removal(member_id, reason)
        self._record_change("members", key, None)
        self._record_change("members_removed", key, reason.encode())

    def _add(self, payload: bytes) -> tuple[bytes, Delta]:
        """Add a member, unless its ID or a peer URL is taken, or it would exceed the limit on learners."""
        self._check_condition(payload)
        request = rpc.Member.FromString(payload)
        if request.ID in self.removed:
            raise rpc_errors.MEMBER_NOT_FOUND.fresh()
        if request.ID in self._members:
            raise rpc_errors.MEMBER_EXISTS.fresh()
        self._check_urls_unused(request.peerURLs, except_of=0)
        added = _decode_member(payload)
        learner_count = sum(member.is_learner and not member.is_joining for member in self.all())
        if added.is_learner and not added.is_joining and learner_count >= _max_learners(payload):
            raise rpc_errors.TOO_MANY_LEARNERS.fresh()
        self._put_member(added)
        reported_member = rpc.Member(ID=request.ID, peerURLs=request.peerURLs, isLearner=request.isLearner)
        return rpc.MemberAddResponse(member=reported_member, members=self._messages()).SerializeToString(), ()

    def _remove(self, payload: bytes) -> tuple[bytes, Delta]:
        self._check_condition(payload)
        member_id = rpc.MemberRemoveRequest.FromString(payload).ID
        self._require(member_id)
        reason = RemovalReason.UNKNOWN
        if self._records_reasons():
            is_repair = internal.MemberLifecycle.FromString(payload).is_repair
            reason = RemovalReason.REPAIR if is_repair else RemovalReason.OTHER
        self._delete_member(member_id, reason)
        return list_body(self), ()

    def _promote(self, payload: bytes) -> tuple[bytes, Delta]:
        self._check_condition(payload)
        member = self._require(rpc.MemberPromoteRequest.FromString(payload).ID)
        if not member.is_learner:
            raise rpc_errors.MEMBER_NOT_LEARNER.fresh()
        self._put_member(msgspec.structs.replace(member, is_learner=False))
        return list_body(self), ()

    def _update(self, payload: bytes) -> tuple[bytes, Delta]:
        request = rpc.MemberUpdateRequest.FromString(payload)
        member = self._require(request.ID)
        # The leader has found the member at this URL. Two that have swapped addresses are updated in turn.
        is_confirmed = self._check_condition(payload)
        if not is_confirmed:
            self._check_urls_unused(request.peerURLs, except_of=request.ID)
        self._put_member(msgspec.structs.replace(member, peer_urls=tuple(request.peerURLs)))
        return list_body(self), ()

    def publish(self, request: internal.MemberAttributes) -> None:
        """Publish a member's name, client URLs and peers. Do nothing if the member has been removed."""
        member = self._members.get(request.member_id)
        if member is not None:
            urls = tuple(request.client_urls)
            self._put_member(
                msgspec.structs.replace(
                    member, name=request.name, client_urls=urls, peers=tuple(request.peers)
                )
            )

    def _check_condition(self, payload: bytes) -> bool:
        """Return whether a command is conditional. Raise MEMBERSHIP_CHANGING if its condition fails."""
        expected = internal.MemberLifecycle.FromString(payload).if_membership
        if expected and expected != self.digest():
            raise MEMBERSHIP_CHANGING.fresh()
        return bool(expected)

    def _require(self, member_id: int) -> MemberView:
        member = self._members.get(member_id)
        if member is None:
            raise rpc_errors.MEMBER_NOT_FOUND.fresh()
        return member

    def _check_urls_unused(self, urls: Iterable[str], *, except_of: int) -> None:
        """Raise PEER_URL_EXISTS if a member other than ``except_of`` has one of the peer URLs."""
        taken_urls: set[str] = set()
        for member in self._members.values():
            if member.id != except_of:
                taken_urls.update(member.peer_urls)
        if not taken_urls.isdisjoint(urls):
            raise rpc_errors.PEER_URL_EXISTS.fresh()

    def _messages(self) -> list[rpc.Member]:
        return [member.listed() for member in self.all()]


def added_member(member: rpc.Member, max_learners: int) -> bytes:
    """Return the payload of an ADD command.

    Args:
        max_learners: The maximum number of learners, including the new member. It is part of the entry, so
            all members decide the same way regardless of their own flags.
    """
    return member.SerializeToString() + internal.MemberLimits(max_learners=max_learners).SerializeToString()


def conditional_change(
    command: MemberCommand, member: MemberView, digest: bytes, *, is_repair: bool = False
) -> bytes:
    """Return the payload of a command that takes effect only if the membership still has ``digest``.

    Args:
        is_repair: Marks a removal. Older apply versions ignore that in every build, so the leader need not
            know which version will be active at the entry's index.
    """
    if command == MemberCommand.ADD:
        request = member.encode()
    elif command == MemberCommand.UPDATE:
        request = rpc.MemberUpdateRequest(ID=member.id, peerURLs=member.peer_urls).SerializeToString()
    else:  # a promotion has the same layout
        request = rpc.MemberRemoveRequest(ID=member.id).SerializeToString()
    return request + internal.MemberLifecycle(if_membership=digest, is_repair=is_repair).SerializeToString()


def _max_learners(payload: bytes) -> int:
    return internal.MemberLimits.FromString(payload).max_learners or LEARNERS_MAX


def list_body(members: Members) -> bytes:
    """Return the response body shared by MemberRemove, MemberUpdate, MemberPromote and MemberList."""
    rows = [member.listed() for member in members.all()]
    return rpc.MemberListResponse(members=rows).SerializeToString()


def added_member_id(peer_urls: Iterable[str], unix_seconds: int) -> int:
    """Derive the id of a member added at the given time, as etcd does."""
    text = "".join(sorted(peer_urls)) + str(unix_seconds)
    return int.from_bytes(hashlib.sha1(text.encode()).digest()[:8], "big")


_KINDS = {
    MemberCommand.REMOVE: ChangeKind.REMOVE,
    MemberCommand.PROMOTE: ChangeKind.ADD_VOTER,
}


def conf_change(command: MemberCommand, payload: bytes, header: bytes) -> ConfChange:
    """Build the Raft configuration change for a command, with the command as its context.

    Args:
        command: ADD, REMOVE or PROMOTE.
        payload: The serialized request, which identifies the member.
        header: The usual command header.
    """
    if command == MemberCommand.ADD:
        added = rpc.Member.FromString(payload)
        kind = ChangeKind.ADD_LEARNER if added.isLearner else ChangeKind.ADD_VOTER
        member_id = added.ID
    else:
        kind = _KINDS[command]
        member_id = rpc.MemberRemoveRequest.FromString(payload).ID  # both requests have the same layout
    return ConfChange(changes=(Change(kind, member_id),), context=header + payload)


def bootstrap_entries(
    members: Iterable[tuple[int, str, tuple[str, ...]]], peers: tuple[str, ...] = ()
) -> tuple[Entry, ...]:
    """Return the committed entries that start every log: one per initial member, sorted by id.

    Args:
        members: The id, name and peer URLs of each member.
        peers: The ``MemberView.peers`` of them all.
    """
    entries: list[Entry] = []
    for member_id, name, urls in sorted(members):
        payload = MemberView(member_id, name, urls, peers=peers).encode()
        change = conf_change(MemberCommand.ADD, payload, _BOOTSTRAP_HEADER)
        data = encode_conf_change(change)
        entries.append(Entry(_BOOTSTRAP_TERM, len(entries) + 1, data, EntryKind.CONF_CHANGE))
    return tuple(entries)


def initial_voters(entries: Iterable[Entry]) -> tuple[int, ...]:
    """Return the initial voters from the bootstrap entries, or () if the log no longer has them.

    A restarting member reads them from its own disk, regardless of its current flags.
    """
    voters: list[int] = []
    for index, entry in enumerate(entries, 1):
        is_at_start_of_log = entry.index == index and entry.term == _BOOTSTRAP_TERM
        if not is_at_start_of_log or entry.kind != EntryKind.CONF_CHANGE:
            break
        change = decode_conf_change(entry.data)
        if not change.context.startswith(_BOOTSTRAP_HEADER):
            break
        voters += [added.node_id for added in change.changes]
    return tuple(voters)
