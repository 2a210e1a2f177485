"""Read the membership of an etcd data directory from the place where etcd itself reads it.

Before version 3.6, that is the newest ``.snap`` file and the configuration changes after it. The database
is unreliable: after a restore by etcdctl 3.4, it still has the members of the old cluster. From version 3.6
on, it is the database. There, the ``.snap`` files are unreliable: etcd 3.7 can write a change to them that
it has rejected.

etcd validates a configuration change only when it applies the entry, so its log also has rejected changes.
``_Replay`` repeats that validation (``ValidateConfigurationChange`` in etcd's ``membership/cluster.go``).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from ..errors import Corruption
from ..members import MemberView
from ..versions import minor_version
from ..wire.proto import stored_pb2 as stored
from .schema import EtcdState
from .v2_store import SnapMembers, read_members
from .wal import CONF_CHANGE, REMOVE, UPDATE, ChangedMember, EtcdLog, MigrationError, is_new, member_view

#: The first version of etcd that reads its members from its database.
_DATABASE_VERSION: Final = (3, 6)
_RESTORE_INSTEAD: Final = "save a snapshot with etcd, and restore it with `tercetutl snapshot restore`"


class Membership(NamedTuple):
    """The members at the applied index of etcd's database, and the fate of the later changes."""

    members: list[MemberView]  # by ascending ID
    rejected: set[int]  # the indexes of the later configuration changes that etcd rejects


def read_membership(log: EtcdLog, database: EtcdState, files: Iterable[bytes]) -> Membership:
    """Return the membership of an etcd data directory.

    Args:
        files: the contents of ``snap/*.snap``, newest first.

    Raises:
        MigrationError: the files do not determine the members.
    """
    applied = database.applied_index
    version = minor_version(database.cluster_version) or (0, 0)
    is_unused = is_new(log, applied)
    if is_unused:  # after a restore, the database may have the members and the version of the old cluster
        base = _no_members()
    elif version >= _DATABASE_VERSION:
        learners = {member.id for member in database.members if member.is_learner}
        term = log.term_at(applied) or 0
        base = SnapMembers(applied, term, list(database.members), learners, set(database.removed))
    else:
        base = _newest_usable_file(log, applied, files)

    replay = _Replay(base, database, version)
    for index in range(base.index + 1, applied + 1):
        if index not in log.entries:
            raise MigrationError(
                f"cannot determine etcd's members: its WAL lacks entry {index}, and no intact .snap file "
                f"includes that entry; {_RESTORE_INSTEAD}"
            )
        replay.apply(log.entries[index])
    # ``etcdctl backup`` gives its copy a new member ID, and clears the members only in the database.
    # ``--force-new-cluster`` then adds this member.
    if not database.members and log.member_id not in replay.members:
        replay.members.clear()
    members = [replay.members[member_id] for member_id in sorted(replay.members)]
    if not is_unused:
        members = _with_published_attributes(members, database)

    rejected = set()
    index = applied + 1
    while index in log.entries:
        if not replay.apply(log.entries[index]):
            rejected.add(index)
        index += 1
    return Membership(members, rejected)


def _no_members() -> SnapMembers:
    return SnapMembers(index=0, term=0, members=[], learners=set(), removed=set())


def _newest_usable_file(log: EtcdLog, applied: int, files: Iterable[bytes]) -> SnapMembers:
    """Read the newest intact ``.snap`` file up to ``applied``. Without one, the replay starts at entry 1."""
    for data in files:
        try:
            file = read_members(data)
        except Corruption:  # truncated by a crash; etcd also falls back to the previous one
            continue
        # Like etcd, ignore a file that the WAL does not record. It may be left from another cluster.
        if file.index <= applied and log.snapshots.get(file.index) == file.term:
            return file
    return _no_members()


def _with_published_attributes(members: list[MemberView], database: EtcdState) -> list[MemberView]:
    """Add the names and client URLs, which a member publishes in a normal entry at each start."""
    published = {member.id: member_view(member) for member in database.members if member.name}
    result = []
    for member in members:
        if member.id in published:
            attributes = published[member.id]
            member = replace(member, name=attributes.name, client_urls=attributes.client_urls)
        result.append(member)
    return result


class _Replay:
    """Applies configuration changes as etcd does.

    When etcd 3.4 updates the peer URLs of a learner, it lists that member as a voter from then on, and
    validates later changes accordingly. Raft still treats it as a learner. ``members`` follows Raft, so that
    the import does not change the quorum.
    """

    def __init__(self, base: SnapMembers, database: EtcdState, version: tuple[int, int]) -> None:
        self.members = {
            member.id: replace(member_view(member), is_learner=member.id in base.learners)
            for member in base.members
        }
        self._listed_learners = {member.id for member in base.members if member.is_learner}
        self._removed = set(base.removed)
        self._version = version
        self._applied = database.applied_index
        self._ids_in_database = {member.id for member in database.members} | set(database.removed)

    def apply(self, entry: stored.RaftEntry) -> bool:
        """Apply an entry. Return False if it is a configuration change that etcd rejects."""
        if entry.type != CONF_CHANGE:
            return True
        change = stored.ConfChange.FromString(entry.data)
        if change.member_id in self._removed:
            return False
        if change.type == REMOVE:
            return self._remove(change.member_id)
        changed = msgspec.json.decode(change.context, type=ChangedMember)
        if changed.promoted:
            return self._promote(change.member_id, entry.index)
        if change.type == UPDATE:
            return self._update(member_view(changed))
        return self._add(member_view(changed), entry.index)

    def _add(self, member: MemberView, index: int) -> bool:
        if member.id in self.members or self._has_url_of_another(member):
            return False
        if member.is_learner:
            if not self._has_room_for_learner(member.id, index):
                return False
            self._listed_learners.add(member.id)
        self.members[member.id] = member
        return True

    def _remove(self, member_id: int) -> bool:
        if member_id not in self.members:
            return False
        del self.members[member_id]
        self._listed_learners.discard(member_id)
        self._removed.add(member_id)
        return True

    def _promote(self, member_id: int, index: int) -> bool:
        member = self.members.get(member_id)
        if member is None or not member.is_learner:
            return False
        if member_id not in self._listed_learners:
            if self._version == (3, 4):
                return False
            raise MigrationError(
                f"cannot determine etcd's members: entry {index} promotes learner {member_id:x} after an "
                f"update of its peer URLs, which some releases of etcd reject; {_RESTORE_INSTEAD}"
            )
        self._listed_learners.remove(member_id)
        self.members[member_id] = replace(member, is_learner=False)
        return True

    def _update(self, member: MemberView) -> bool:
        if member.id not in self.members or self._has_url_of_another(member):
            return False
        self.members[member.id] = replace(self.members[member.id], peer_urls=member.peer_urls)
        if self._version < _DATABASE_VERSION:
            self._listed_learners.discard(member.id)
        return True

    def _has_url_of_another(self, member: MemberView) -> bool:
        others = (other for other in self.members.values() if other.id != member.id)
        return any(url in other.peer_urls for other in others for url in member.peer_urls)

    def _has_room_for_learner(self, member_id: int, index: int) -> bool:
        """Return whether etcd's limit on learners admits the one that the entry at ``index`` adds.

        The limit is at least 1. It can be a flag of etcd, so only the database shows the decision.
        """
        has_learner = any(member.is_learner for member in self.members.values())
        if not has_learner or member_id in self._ids_in_database:
            return True
        if index <= self._applied:
            return False
        raise MigrationError(
            f"cannot determine etcd's members: entry {index} adds a further learner, and the database does "
            "not show yet whether etcd accepts it; start etcd, write any key, and stop it"
        )
