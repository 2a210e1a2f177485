"""The life cycle of a node that is configured with ``peers``: found, join, replace, move and leave.

An *empty node* has no log yet. Each node reports its state on its peer port. The functions here decide
on those reports, and ``net.lifecycle`` executes them.

Invariants:

- An empty node has a new random member ID. So a node that has lost its disk never gets its old vote back.
- A founding needs all listed nodes to be empty, and each voter lists a majority of the voters. So the nodes
  of a cluster found another one only after a majority has lost its disks.
- The leader makes one change at a time, which takes effect only in the membership that it has checked.
- A voter is removed only at its own request, or for an empty node with its name.

Source: Ongaro's thesis, sections 4.2.1 (catching up) and 4.4 (system integration).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, TypeAlias

from msgspec import Struct

from .incarnation import NO_INCARNATION, Incarnation
from .members import MemberCommand, MemberView, initial_voters
from .raft.types import Entry

#: A member can be replaced once the leader has had no connection to it for this many peer timeouts.
ABSENT_TIMEOUTS: Final = 5
PEERS_MAX: Final = 64  # nodes in one list


class NodeReport(Struct, frozen=True):
    """A node's settings and state."""

    name: str
    peers: dict[str, str]  # peer URLs by name; empty with etcd's flags
    url: str  # its own peer URL
    member_id: int
    cluster_id: int = 0  # 0: it is empty
    incarnation: Incarnation = NO_INCARNATION
    #: As it has applied them or, before it runs, as at the end of its log.
    members: tuple[MemberView, ...] = ()
    founding_entries: tuple[Entry, ...] = ()  # empty once they are compacted
    last_index: int = 0
    is_running: bool = False  # it takes part in Raft
    has_leader: bool = False
    has_removed_sender: bool = False  # the node that has requested this report was removed for good

    def member(self, member_id: int) -> MemberView | None:
        return next((member for member in self.members if member.id == member_id), None)

    def shares_history(self, other: NodeReport) -> bool:
        """Return whether both nodes are of one cluster, and not known to be of different incarnations."""
        incarnations = {self.incarnation.id, other.incarnation.id} - {0}
        return self.cluster_id == other.cluster_id and len(incarnations) < 2

    def is_copy_of(self, other: NodeReport) -> bool:
        """Return whether both nodes have the data of one member, at different addresses."""
        return self.member_id == other.member_id and self.shares_history(other) and self.url != other.url


#: By peer URL: the report from there, or the reason why there is none.
Reports: TypeAlias = Mapping[str, NodeReport | str]


class Found(Struct, frozen=True):
    """Start a new cluster."""

    members: tuple[MemberView, ...]


class TakePlace(Struct, frozen=True):
    """Start as the member that has this node's ID in the cluster of ``source``."""

    source: NodeReport
    founding_entries: tuple[Entry, ...]  # empty unless this node is among their voters


class StartOver(Struct, frozen=True):
    """Continue with a new member ID."""


class Restart(Struct, frozen=True):
    """Run on the stored data."""


class RequestChange(Struct, frozen=True):
    """Request a join or a move through the member at ``url``, and then decide again."""

    url: str


class Wait(Struct, frozen=True):
    """Decide again later."""

    reason: str
    lacks_quorum: bool = False


class Stop(Struct, frozen=True):
    """Do not run on this data."""

    reason: str


class Change(Struct, frozen=True):
    """Propose a membership change. ``member`` is the result of an addition or an update."""

    command: MemberCommand
    member: MemberView


Decision: TypeAlias = Found | TakePlace | StartOver | Restart | RequestChange | Wait | Stop


# The decisions of a node.


def decide_empty(own: NodeReport, reports: Reports) -> Decision:
    """Decide what an empty node does. ``reports`` has an item for each of its peers, including itself."""
    # A typo in an address must not lead into another cluster, so only a node with the listed name counts.
    nodes = [
        node
        for name, url in sorted(own.peers.items())
        if isinstance(node := reports[url], NodeReport) and node.name == name
    ]
    for node in nodes:
        place = node.member(own.member_id)
        # A member with client URLs has run, so this directory is a copy from before that.
        if node.has_removed_sender or (place is not None and place.client_urls):
            return StartOver()
    for node in nodes:
        if own.member_id in initial_voters(node.founding_entries):
            return TakePlace(node, node.founding_entries)
        # The addition may be uncommitted in the log of a node that does not run.
        if node.is_running and node.incarnation.id and node.member(own.member_id):
            return TakePlace(node, ())

    with_leader = [node for node in nodes if node.has_leader]
    for node in with_leader:
        if not node.shares_history(with_leader[0]):
            return Wait(f"{with_leader[0].name} and {node.name} belong to different clusters: stop one")
    if with_leader:
        return RequestChange(own.peers[with_leader[0].name])

    problems = address_problems(own, reports)
    with_data = [node.name for node in nodes if node.cluster_id]
    if with_data:
        no_leader = f"the cluster of {', '.join(with_data)} has no leader to admit this node"
        return Wait("; ".join([no_leader, *problems]), lacks_quorum=True)
    problems += [_difference(own, node) for node in nodes if node.peers != own.peers]
    if problems:
        no_cluster = "found no cluster to join, and a new one needs all of its nodes, with equal peers"
        return Wait("; ".join([no_cluster, *problems, "start the listed nodes, or correct the lists"]))
    if own.name != min(own.peers):
        return Wait(f"{min(own.peers)} has yet to found the cluster: see its log")
    return Found(tuple(_as_member(node, is_learner=False) for node in nodes))


def decide_restart(own: NodeReport, reports: Reports) -> Decision:
    """Decide what a node with data does. ``reports`` may be incomplete.

    At a new address it may be a copy of a member that still runs. The two would vote twice, so it waits for
    the leader. If too many have moved to elect one, it waits until a majority expects it at this address.
    """
    stored = own.member(own.member_id)
    if stored is not None and stored.name not in ("", own.name):
        return Stop(
            f"the data is that of {stored.name}, not of {own.name}: correct the name or the directory"
        )
    nodes = {
        url: node
        for url, node in sorted(reports.items())
        if isinstance(node, NodeReport) and node.shares_history(own) and node.url != own.url
    }
    newest = max(
        (own, *nodes.values()),
        key=lambda node: (node.member(own.member_id) is not None, node.has_leader, node.last_index),
    )
    stored = newest.member(own.member_id)
    has_moved = stored is not None and own.url not in stored.peer_urls
    for node in nodes.values():
        if node.is_copy_of(own) and (has_moved or (node.is_running and not own.is_running)):
            return Stop(f"{own.name} also runs at {node.url}, so this data is a copy: delete it")
    if not has_moved or any(node.has_removed_sender for node in nodes.values()):
        return Restart()  # a removed member then records its removal
    for url, node in nodes.items():
        if node.has_leader:
            return RequestChange(url)

    voters = [member for member in newest.members if not member.is_learner]
    expecting = {
        node.name
        for node in (own, *reports.values())
        if isinstance(node, NodeReport) and node.peers.get(own.name) == own.url
    }
    missing = sorted(voter.name for voter in voters if voter.name not in expecting)
    if _is_majority(len(voters) - len(missing), voters):
        return Restart()
    has_tls = own.url.startswith("https:")
    if stored is not None and all(url.startswith("https:") != has_tls for url in stored.peer_urls):
        return Wait(
            f"{own.name} now runs {'with' if has_tls else 'without'} TLS, unlike before: restore its tls= or "
            f"its peer certificate flags, or make the same change on {', '.join(missing)}"
        )
    moved = f"no leader confirms the move of {own.name}: start {', '.join(missing)} with {own.url} in peers"
    with_data = {node.member_id for node in (own, *nodes.values())}
    lacks_quorum = not _is_majority(sum(voter.id in with_data for voter in voters), voters)
    return Wait("; ".join([moved, *address_problems(own, reports)]), lacks_quorum)


def address_problems(own: NodeReport, reports: Reports) -> list[str]:
    """Return a clause for each listed address at which the expected node does not respond."""
    problems = []
    for name, url in sorted(own.peers.items()):
        node = reports.get(url, "no response")
        if isinstance(node, str):
            problems.append(f"cannot reach {name} at {url}: {node}")
        elif node.name != name:
            problems.append(f"peers has {name} at {url}, but {node.name} responds there")
        elif name == own.name and node.member_id != own.member_id:
            problems.append(f"another node with the name {name} responds at {url}")
        elif own.cluster_id and node.cluster_id and not node.shares_history(own):
            problems.append(f"{name} belongs to another cluster: delete the data of the obsolete one")
    return problems


def list_problems(own: NodeReport) -> list[str]:
    """Return a clause for each difference between a member's ``peers`` and the membership."""
    stored = {member.name: member.peer_urls for member in own.members}
    problems = []
    for name, url in sorted(own.peers.items()):
        if name not in stored:
            problems.append(f"{name} at {url} is not a member")
        elif url not in stored[name]:
            problems.append(f"{name} is at {', '.join(stored[name])}, not at {url}")
    voters = [member for member in own.members if not member.is_learner]
    problems += [f"the voter {voter.name} is not listed" for voter in voters if voter.name not in own.peers]
    if not _is_majority(sum(voter.name in own.peers for voter in voters), voters):
        problems.append(
            "the listed nodes are no majority, and would found a second cluster without their data"
        )
    return problems


def _difference(own: NodeReport, other: NodeReport) -> str:
    """Describe the items that only one of two nodes has in its ``peers``."""
    clauses = []
    for first, second in ((own, other), (other, own)):
        items = [f"{name}={url}" for name, url in sorted(first.peers.items() - second.peers.items())]
        if items:
            clauses.append(f"{first.name} lists {', '.join(items)}, but {second.name} does not")
    return "; ".join(clauses)


# The decisions of the leader. None means that no change is needed.


def decide_join(
    members: Sequence[MemberView], node: NodeReport, absent: Collection[int]
) -> Change | Wait | None:
    """Decide the next change for an empty node.

    Args:
        absent: The IDs that have had no connection for ``ABSENT_TIMEOUTS``, and do not respond.
    """
    if any(member.id == node.member_id for member in members):
        return None
    others = [member for member in members if member.name != node.name]
    learner = _as_member(node, is_learner=True)
    voters = [member for member in others if not member.is_learner]
    for voter in voters:
        if not voter.peers:
            return Wait(f"{_label(voter)} has not been started with peers: do that, or {_removal(voter)}")
    if refusal := check_lists([*voters, learner]):
        return refusal
    for member in others:
        if member.is_joining:
            if member.id in absent:
                return Change(MemberCommand.REMOVE, member)
            return Wait(f"{member.name} is joining, and nodes join one at a time")
    for member in others:
        if node.url in member.peer_urls:
            return Wait(f"{node.url} is the address of {_label(member)}: use its name, or {_removal(member)}")
    for member in members:
        if member.name == node.name:
            if member.id in absent:
                # Removing first keeps the lost member from counting toward a larger quorum.
                return Change(MemberCommand.REMOVE, member)
            return Wait(
                f"{member.name} is already a member at {', '.join(member.peer_urls)}; this node replaces it "
                f"once it has been unreachable for {ABSENT_TIMEOUTS} election timeouts"
            )
    return Change(MemberCommand.ADD, learner)


def decide_move(
    member: MemberView, node: NodeReport, match_index: int, *, is_elsewhere: bool
) -> Change | Wait | None:
    """Decide whether ``member`` gets the address of a node that has its data.

    Args:
        match_index: The last entry that the member had acknowledged before the node's report.
        is_elsewhere: Another process runs as this member.
    """
    if node.url in member.peer_urls:
        return None
    if is_elsewhere:
        return Wait(f"{member.name} still runs at {', '.join(member.peer_urls)}")
    if node.last_index < match_index:
        return Wait(f"the data is an outdated copy of {member.name}: delete it to replace the member")
    return Change(MemberCommand.UPDATE, _as_member(node, is_learner=member.is_learner))


def decide_leave(
    members: Sequence[MemberView], member: MemberView, connected: Collection[int]
) -> Change | Wait | None:
    """Decide whether a member may leave. ``connected`` has the leader's ID and those that it reaches."""
    if member.is_learner:
        return Change(MemberCommand.REMOVE, member)
    voters = [other for other in members if not other.is_learner and other.id != member.id]
    if not voters:
        return None
    down = [voter for voter in voters if voter.id not in connected]
    if not _is_majority(len(voters) - len(down), voters):
        return Wait(f"the others would have no quorum: start {_label(down[0])}, or {_removal(down[0])}")
    return check_lists(voters) or Change(MemberCommand.REMOVE, member)


def check_lists(voters: Sequence[MemberView]) -> Wait | None:
    """Reject a set of voters unless each one that has ``peers`` lists a majority of them."""
    names = sorted(voter.name for voter in voters)
    short = sorted(
        voter.name
        for voter in voters
        if voter.peers and not _is_majority(len(set(names) & set(voter.peers)), voters)
    )
    if not short:
        return None
    return Wait(
        f"each voter must list a majority of {', '.join(names)}: "
        f"extend peers on {', '.join(short)}, and restart"
    )


def _is_majority(count: int, voters: Sequence[MemberView]) -> bool:
    return 2 * count > len(voters)


def _as_member(node: NodeReport, *, is_learner: bool) -> MemberView:
    return MemberView(node.member_id, node.name, (node.url,), (), is_learner, tuple(sorted(node.peers)))


def _label(member: MemberView) -> str:
    return member.name or f"member {member.id:x}"


def _removal(member: MemberView) -> str:
    return f"remove it with 'tercetctl member remove {member.id:x}'"
