"""The part of the life cycle (``core.lifecycle``) that replaces a damaged voter without a person.

In a repair, the node requests its own removal. Once that is final, it moves its data aside, and joins as an
empty node. ``net.membership.lifecycle.repair`` executes the decisions.

Invariants:

- Remove first, move second. Until its removal is final, the data stays in place and may still start, so a
  passing misread costs no vote.
- Only a removal that the cluster has recorded as a repair lets the node return. Under an older apply version,
  which records no reason, the node relies on its own record of its request.
- A node gives up only its own place: its cluster, ID, incarnation, name and address must all match.
- Only the build that has last loaded the data may condemn it, and the leader first verifies its own copy. So
  neither an upgrade nor a faulty check gives up all copies in turn.
- Members that still work give up their votes one at a time.
- Nothing is deleted.

Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018), section 2.3,
describes the risks of deleting and rebuilding a damaged replica.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from .incarnation import Incarnation, Relation, compare
from .lifecycle import (
    Change,
    NodeReport,
    Removed,
    Reports,
    RequestChange,
    Stop,
    Wait,
    _is_majority,
    _label,
    _listed_nodes,
    address_problems,
    decide_join,
    has_address,
)
from .members import MemberView

#: With fewer voters, the removal would leave the data on one member, or on none.
VOTERS_MIN: Final = 3


class StoredVoter(Struct, frozen=True):
    """The voter as which a data directory has last served."""

    cluster_id: int
    member_id: int
    incarnation: Incarnation
    #: The node stores these two before it first requests its own removal.
    damage: str = ""
    requester_url: str = ""

    def has_requested_removal(self, url: str) -> bool:
        """Return whether the node at ``url`` has. A copy of its data must not take its place afterward."""
        return has_address([self.requester_url], url)


class DamagedNode(Struct, frozen=True, kw_only=True):
    """What a damaged node knows without its WAL, its backend and its peers."""

    peer_count: int  # including itself; 0 with etcd's flags
    has_wal_dir: bool  # the WAL is outside the directory that a repair renames
    has_force_flag: bool
    voter: StoredVoter | None
    build: str
    stored_build: str  # the last one that has loaded the data
    kept_copy: str  # the path of the data that was moved aside earlier, or ""
    has_room: bool  # for a second copy of the data


# The decisions of the damaged node.


def find_obstacle(node: DamagedNode) -> str:
    """Return why the damage of a node waits for a person, or "" if the node may request its removal."""
    if node.peer_count < VOTERS_MIN:
        return f"a repair needs peers with at least {VOTERS_MIN} nodes"
    if node.has_wal_dir:
        return "a repair cannot move the data aside in one step, because the member has --wal-dir"
    if node.has_force_flag:
        return "it has --force-new-cluster, so its data may be meant to replace that of the others"
    if node.voter is None:
        return "this data has not served as a voter since its join, recovery or restore"
    if node.stored_build != node.build:
        return f"this build has never loaded the data: first try the build that has ({node.stored_build})"
    if node.kept_copy:
        return f"it was damaged before: check its disk and its memory, and then move {node.kept_copy} away"
    if not node.has_room:
        return "its disk has no room for a second copy of the data"
    return ""


def decide_damaged(
    own: NodeReport, reports: Reports, *, has_requested: bool
) -> RequestChange | Removed | Wait | Stop:
    """Decide what a voter does whose start has found damage. After ``Removed``, it moves its data aside.

    Args:
        has_requested: It has requested its removal, in this process or in an earlier one.
    """
    nodes = [node for node in _listed_nodes(own, reports) if node.name != own.name and node.cluster_id]
    for node in nodes:
        if not node.shares_incarnation(own):
            return Stop(f"{node.name} has another incarnation, which may lack writes that this data has")
    if any(node.has_removed_sender for node in nodes):
        # A member that an operator has removed must not return.
        is_repair = has_requested and not any(node.is_no_repair for node in nodes)
        return Removed() if is_repair else Stop("it was removed from the cluster")
    for node in nodes:
        member = node.member(own.member_id)
        # Without the member, a removal is not final yet. A request now would make an operator's removal
        # look like a repair.
        if node.has_leader and member is not None:
            if not _is_place_of(member, own):
                return Stop(_describe_owner(member))
            return RequestChange(own.peers[node.name])
    no_leader = "this node's data is damaged, and the others have no leader to replace it"
    return Wait("; ".join([no_leader, *address_problems(own, reports)]), lacks_quorum=True)


# The decisions of the leader.


def decide_repair(leader: NodeReport, node: NodeReport) -> Change | Wait | None:
    """Decide whether a damaged voter is removed; None if it already is.

    Before it makes the change, the leader must also verify its own data, and check ``has_quorum_without``.
    """
    member = leader.member(node.member_id)
    if member is None:
        return None
    is_same_incarnation = compare(leader.claim, node.claim) is Relation.SAME
    if node.cluster_id != leader.cluster_id or not is_same_incarnation:
        return Wait(f"the leader {leader.name} has another incarnation, which may lack this node's writes")
    if not _is_place_of(member, node):
        return Wait(_describe_owner(member))
    if leader.is_damaged:
        return Wait(f"the leader {leader.name} is damaged, so it cannot send its data")
    voters = {other.name for other in leader.members if not other.is_learner}
    if len(voters) < VOTERS_MIN:
        return Wait(f"a voter is replaced only while {VOTERS_MIN - 1} others remain")
    # Otherwise damaged members that still work could all give up their votes before the first has rejoined.
    missing = sorted(node.peers.keys() - voters)
    if node.is_running and missing:
        return Wait(f"{missing[0]} is listed, but is no voter: wait for its join, or restart this member")
    # A removal must not strand the node, so it needs all that the later join needs.
    decision = decide_join(leader.members, replace(node, member_id=0), absent=[member.id])
    if isinstance(decision, Change) and decision.member.id == member.id:
        return replace(decision, is_repair=True)
    return decision


def has_quorum_without(member_id: int, stored_indexes: Mapping[int, int], index: int) -> bool:
    """Return whether a majority of the other voters has stored the entry at ``index``.

    For a new entry, that proves that they can work without the member. A commit does not, because the member
    may have completed it. Nor does a heartbeat, to which a voter with a hung disk still responds.

    Args:
        stored_indexes: The last index in the WAL of each voter, as far as the leader knows, by ID.
    """
    others = [stored for voter, stored in stored_indexes.items() if voter != member_id]
    return _is_majority(sum(stored >= index for stored in others), others)


def _is_place_of(member: MemberView, node: NodeReport) -> bool:
    return member.name == node.name and has_address(member.peer_urls, node.url)


def _describe_owner(member: MemberView) -> str:
    return f"this data belongs to {_label(member)} at {', '.join(member.peer_urls)}"
