"""Recovery from a lost quorum: turn one surviving member's log into the log of a single-member cluster.

After a permanent loss of quorum, no entry can commit, including one that removes the lost members. Only the
operator can know that the loss is permanent. The survivor then appends configuration changes that remove all
other members and marks them committed. The new entries get a new term, so they cannot match any entry of a
removed member that comes back.

The survivor keeps its whole log, committed or not, because an entry may have been acknowledged without its
knowledge. etcd differs: it drops the entries that the member does not know to be committed.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct as Layout

from .errors import Rejected
from .members import MemberCommand, conf_change
from .raft.types import (
    ChangeKind,
    Entry,
    EntryKind,
    HardState,
    SnapshotMeta,
    decode_conf_change,
    encode_conf_change,
)
from .wire.proto import rpc_pb2 as rpc

__all__ = ["ForceNewClusterError", "force_new_cluster"]

_HEADER = Layout(">BQQ")


class ForceNewClusterError(Rejected):
    """This member's data cannot be turned into a single-member cluster. Nothing was written."""


def force_new_cluster(
    own_id: int,
    hard_state: HardState,
    entries: tuple[Entry, ...],
    configuration: SnapshotMeta | None,
    own_urls: tuple[str, ...] = (),
) -> tuple[HardState, tuple[Entry, ...]]:
    """Compute the hard state and log entries that make this member the only one.

    Args:
        own_id: The surviving member.
        hard_state: Its persisted hard state.
        entries: The retained part of its log.
        configuration: The applied configuration and its index; None if the log is complete.
        own_urls: Its peer URLs. Used if the log has no members at all, as in an etcdctl backup.

    Returns:
        The hard state and the entries to append. There are no entries if it is already the only voter and has
            no learners.

    Raises:
        ForceNewClusterError: The member was removed or never added, or the configuration is joint.
    """
    voters, learners, applied = _configuration(configuration)
    for entry in entries:
        if entry.kind == EntryKind.CONF_CHANGE and entry.index > applied:
            _change(voters, learners, entry)
    last = entries[-1] if entries else None
    end = last.index if last is not None else applied
    member_ids = sorted({**voters, **learners})
    if member_ids and own_id not in member_ids:
        raise ForceNewClusterError(
            f"member {own_id:x} is not a member according to its own log: it was removed or never added"
        )
    commands: list[tuple[MemberCommand, rpc.Member]] = []
    if own_id not in voters:
        command = MemberCommand.PROMOTE if member_ids else MemberCommand.ADD
        commands.append((command, rpc.Member(ID=own_id, peerURLs=() if member_ids else own_urls)))
    commands += [(MemberCommand.REMOVE, rpc.Member(ID=other)) for other in member_ids if other != own_id]
    term = hard_state.current_term + 1
    added = tuple(
        Entry(term, end + number, _command(command, member), EntryKind.CONF_CHANGE)
        for number, (command, member) in enumerate(commands, 1)
    )
    return HardState(term, 0, end + len(added)), added


def _configuration(meta: SnapshotMeta | None) -> tuple[dict[int, None], dict[int, None], int]:
    if meta is None or not meta.index:
        return {}, {}, 0
    if meta.outgoing:
        raise ForceNewClusterError(
            "cannot force a new cluster while a joint configuration change is in progress"
        )
    return dict.fromkeys(meta.voters), dict.fromkeys(meta.learners), meta.index


def _change(voters: dict[int, None], learners: dict[int, None], entry: Entry) -> None:
    changes: Iterable[tuple[ChangeKind, int]] = (
        (one.kind, one.node_id) for one in decode_conf_change(entry.data).changes
    )
    for kind, member_id in changes:
        voters.pop(member_id, None)
        learners.pop(member_id, None)
        if kind == ChangeKind.ADD_VOTER:
            voters[member_id] = None
        elif kind == ChangeKind.ADD_LEARNER:
            learners[member_id] = None


def _command(command: MemberCommand, member: rpc.Member) -> bytes:
    """Encode a membership change. Promote and remove requests share their first field, the id, with
    ``Member``.
    """
    return encode_conf_change(conf_change(command, member.SerializeToString(), _HEADER.pack(command, 0, 0)))
