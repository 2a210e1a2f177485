"""Keep a member with its incarnation: apply ``core.incarnation_rule``, and react to other incarnations.

A recovery or a restore removes the other members without their knowledge, and they could form a second
quorum. So a member that has no leader, and finds a successor at the address of a peer, is superseded: it
does not vote, and then stops for good. One that has a leader continues: the successor may be a mistake.

With etcd's flags, a founder that has lost its disk bootstraps again. It is *displaced*, and rejects requests,
while it is the only member and an incarnation with a leader keeps dialing its ID.
"""

from __future__ import annotations

from math import inf
from typing import Final, NamedTuple

import trio

from tercet.core import incarnation_rule as rule
from tercet.core.incarnation import Claim, Incarnation, Relation, compare
from tercet.core.raft import RaftState
from tercet.core.raft.types import Message, VoteReply, VoteRequest
from tercet.core.revision_raise import date_after

from ..common.safeguards import Safeguard
from ..world import World
from .removal import Removal

#: Peer timeouts without a leader that an ordinary election does not take.
LEADERLESS_TIMEOUTS: Final = 5
#: Peer timeouts for which another incarnation counts as running. It allows for dialing other addresses.
_CONTACT_TIMEOUTS: Final = 15
_REMEDY: Final = (
    "each incarnation may have acknowledged writes that the other lacks; decide which to keep, stop the "
    "members of the other one, move their data directories aside, and add them as new members"
)


class Unverified(NamedTuple):
    """A peer's message that must pass ``IncarnationGuard.accepts`` immediately before Raft handles it."""

    message: Message
    claim: Claim


def new_incarnation_id(world: World) -> int:
    """Return a random ID above 0."""
    return world.rng.stream("secret/incarnation").randrange(1, 2**63)


class IncarnationGuard:
    """The claim of one member, and its checks of other members' claims.

    With ``has_peers``, a restore supersedes it too.
    """

    PENDING_WORK = ("is_superseded",)

    def __init__(
        self, world: World, claim: Claim, removal: Removal, peer_timeout: float, *, has_peers: bool = False
    ) -> None:
        self._has_peers = has_peers
        self._world = world
        self._removal = removal
        self._leaderless_seconds = LEADERLESS_TIMEOUTS * peer_timeout
        self._contact_seconds = _CONTACT_TIMEOUTS * peer_timeout
        self.claim = claim  # final once it is committed
        self.committed = trio.Event()
        self.is_superseded = False
        #: The claim with which each peer has last opened a snapshot connection.
        self.snapshot_claims: dict[int, Claim] = {}
        self._started_at = world.clock.monotonic()
        self._leader_lost_at = -inf  # inf while there is a leader
        self._successor_first_seen_at = -inf
        self._successor_last_seen_at = -inf
        self._split_seen_at = -inf
        self._displaced_at = -inf
        self.update(claim)

    def update(self, claim: Claim) -> None:
        """Record the claim that follows from the current log."""
        self.claim = claim
        if claim.is_committed:
            self.committed.set()

    def proposal(self) -> bytes:
        """Return a new encoded incarnation for one entry, or b"" if the cluster is known to have one."""
        if self.claim.is_committed:
            return b""
        world = self._world
        own = self.claim.incarnation
        now = world.clock.wall()
        # An uncommitted proposal already is dated after the snapshot's incarnation.
        created_at = max(now, own.created_at) if own.id else date_after(own.created_at, now)
        return Incarnation(new_incarnation_id(world), origin=own.origin, created_at=created_at).encode()

    def check_peer(self, member_id: int, claim: Claim, *, has_leader: bool = False) -> str:
        """Log and return why this member must not be connected to a peer, or return ""."""
        relation = compare(self.claim, claim)
        if not relation.is_conflict:
            return ""
        if has_leader:
            self._split_seen_at = self._world.clock.monotonic()
        cause = "one of the two belongs to a cluster that was recovered without the other"
        if relation is Relation.FOREIGN:
            cause = "the cluster was bootstrapped, recovered or restored twice, or not from the same snapshot"
        self._warn(member_id, claim, cause)
        return f"incarnation mismatch: {cause}"

    def on_dialed_by_other_cluster(self) -> None:
        """Record that a member of another incarnation, which has a leader, has dialed this member's ID."""
        own = self.claim.incarnation
        was_bootstrapped = own.origin == 0 and not own.ancestors
        if was_bootstrapped and Safeguard.DISPLACED_FOUNDER.is_enabled(self._world.environment):
            self._displaced_at = self._world.clock.monotonic()

    @property
    def is_displaced(self) -> bool:
        """Whether this member must reject requests if it is the only one."""
        return self._is_recent(self._displaced_at)

    @property
    def is_split(self) -> bool:
        """Whether this member is in contact with another incarnation that has a leader."""
        return self._is_recent(self._split_seen_at)

    def screen(self, messages: tuple[Message, ...], claim: Claim) -> tuple[Message | Unverified, ...]:
        """Return the messages of a peer with ``claim``, as ``Unverified`` if they need a check."""
        own = self.claim
        if own.is_committed and own.incarnation.id == claim.incarnation.id and self._leader_lost_at == inf:
            return messages
        return tuple(Unverified(message, claim) for message in messages)

    def accepts(self, state: RaftState, message: Message, claim: Claim) -> bool:
        """Return whether Raft may handle a message from a peer with ``claim``."""
        if isinstance(message, VoteRequest | VoteReply) and self._abstains():
            return False
        if rule.accepts(self.claim, state.log, claim, message):
            return True
        # While a member installs a snapshot, its claim lags behind its log.
        is_exact = claim.incarnation.id and state.installing is None
        if is_exact and rule.matches_falsely(self.claim, state.log, claim, message):
            self._warn(message.sender, claim, "the two have different entries with the same index and term")
        return False

    def on_leader_changed(self, leader_id: int) -> None:
        """Record this member's new leader; 0 if it has lost its leader."""
        self._leader_lost_at = inf if leader_id else self._world.clock.monotonic()

    @property
    def is_leaderless(self) -> bool:
        """Whether this member has been running without a leader for longer than an election takes."""
        return self._stays_leaderless(since=self._started_at)

    def on_claim_at(self, url: str, claim: Claim) -> None:
        """Record the claim of the node at a peer's URL, and stop this member when it is superseded."""
        if compare(self.claim, claim, by_clock=self._has_peers) is not Relation.SUCCESSOR:
            return
        now = self._world.clock.monotonic()
        if not self._is_recent(self._successor_last_seen_at):
            self._successor_first_seen_at = now
        self._successor_last_seen_at = now
        if self._stays_leaderless(since=self._successor_first_seen_at) and not self.is_superseded:
            self.is_superseded = True
            message = "stopping: this member has no leader, and its cluster has continued without it"
            self._world.probe.log("warn", message, url=url, hint=_REMEDY)
            self._removal.release()

    def _stays_leaderless(self, since: float) -> bool:
        return self._world.clock.monotonic() - max(since, self._leader_lost_at) >= self._leaderless_seconds

    def _is_recent(self, seen_at: float) -> bool:
        return seen_at > -inf and self._world.clock.monotonic() - seen_at < self._contact_seconds

    def _abstains(self) -> bool:
        # Two old members boot together after a recovery, and would elect a leader before they stop.
        # A member that has just lost its leader still votes, so that a working cluster survives an election.
        return self._is_recent(self._successor_last_seen_at) and self._stays_leaderless(since=-inf)

    def _warn(self, member_id: int, claim: Claim, cause: str) -> None:
        self._world.probe.log(
            "warn",
            "a peer belongs to another incarnation of this cluster",
            peer=f"{member_id:x}",
            incarnation=f"{self.claim.incarnation.id:x}",
            peer_incarnation=f"{claim.incarnation.id:x}",
            cause=cause,
            hint=_REMEDY,
        )
