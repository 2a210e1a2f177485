"""Derive a cluster's configuration history from its committed log.

The explorer must know the membership independently of any node, so that it wipes only disks that no quorum
depends on, and so that the nodes left in the liveness phase form a quorum of every configuration that may be
in effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

from tercet.core.raft import Entry, EntryKind, RaftState
from tercet.core.raft.membership import ImpossibleChange, apply_change, decode_change
from tercet.core.raft.quorum import Configuration, VoteResult, configuration_of, vote_result
from tercet.sim.checkers.invariants import RuleViolation

from ..disk import Disk

__all__ = ["Configurations", "after_change", "quorums_intersect"]


class Configurations:
    """The chain of committed configurations, read from the committed log as it grows."""

    def __init__(self, voters: Sequence[int], committed: list[Entry]) -> None:
        self._committed = committed
        self._read = 0
        self._chain: list[tuple[int, Configuration]] = [(0, configuration_of(voters))]
        self._voted = dict.fromkeys(voters)

    def _catch_up(self) -> None:
        for entry in self._committed[self._read :]:
            if entry.kind == EntryKind.CONF_CHANGE:
                before = self._chain[-1][1]
                configuration = after_change(before, entry)
                if not quorums_intersect(before, configuration):
                    description = f"{before} and {configuration} (entry {entry.index}) have disjoint quorums"
                    raise RuleViolation("joint safety", description)
                self._chain.append((entry.index, configuration))
                self._voted.update(dict.fromkeys(configuration.voters))
        self._read = len(self._committed)

    def was_voter(self, node: int) -> bool:
        """Return whether the node has ever been a voter."""
        self._catch_up()
        return node in self._voted

    def is_member(self, node: int) -> bool:
        """Return whether the node is in the latest committed configuration."""
        self._catch_up()
        return node in self._chain[-1][1].members

    def is_quorum(self, nodes: Sequence[int]) -> bool:
        """Return whether ``nodes`` form a quorum of the latest committed configuration."""
        self._catch_up()
        return vote_result(self._chain[-1][1], nodes) == VoteResult.WON

    def extend_to_quorum(self, mask: int, nodes: Iterable[tuple[Disk, RaftState | None]], size: int) -> int:
        """Extend ``mask`` with nodes up to ``size`` until it is a quorum of every possible configuration.

        A node may not have applied the latest configurations yet, and uncommitted changes may still commit.
        """
        self._catch_up()
        possible = self._possible(tuple(nodes))
        for node in range(1, size + 1):
            chosen = [each for each in range(1, size + 1) if mask >> each & 1]
            if all(vote_result(each, chosen) == VoteResult.WON for each in possible):
                break
            mask |= 1 << node
        return mask

    def _possible(self, nodes: tuple[tuple[Disk, RaftState | None], ...]) -> list[Configuration]:
        newest_index, newest = self._chain[-1]
        if not newest_index and all(_no_changes(disk, state) for disk, state in nodes):
            return [newest]
        known = min(_known(disk, state) for disk, state in nodes)
        current = max(index for index, _ in self._chain if index <= known)
        found = [configuration for index, configuration in self._chain if index >= current]
        for disk, state in nodes:
            found += _ahead(newest, _log(disk, state), len(self._committed))
            if state is not None and state.configuration.members:
                found.append(state.configuration)
        return found


@lru_cache(maxsize=4096)
def quorums_intersect(one: Configuration, other: Configuration) -> bool:
    """Return whether every quorum of one configuration intersects every quorum of the other.

    This must hold for consecutive configurations (section 6), but not for the configurations of any two
    nodes: a node that lags by several changes cannot win an election with its log. The check enumerates
    subsets instead of using the core's quorum arithmetic, so that a bug there cannot mask itself. A
    configuration without voters has no quorum.
    """
    if not one.voters or not other.voters:
        return True
    either = sorted({*one.voters, *one.outgoing, *other.voters, *other.outgoing})
    bit = {node: 1 << number for number, node in enumerate(either)}
    groups, others = (
        [(sum([bit[node] for node in group]), len(group)) for group in (each.voters, each.outgoing) if group]
        for each in (one, other)
    )
    full = (1 << len(either)) - 1
    return not any(
        all(2 * (side & mask).bit_count() > size for mask, size in groups)
        and all(2 * (~side & mask).bit_count() > size for mask, size in others)
        for side in range(full + 1)
    )


def after_change(configuration: Configuration, entry: Entry) -> Configuration:
    """Return the configuration after the change in ``entry``, or the same one if the change is invalid."""
    try:
        return apply_change(configuration, decode_change(entry.data))
    except ImpossibleChange:
        return configuration


def _log(disk: Disk, state: RaftState | None) -> Sequence[Entry]:
    if state is None:
        return disk.entries
    return state.log.entries(state.log.base_index + 1, state.log.last_index)


def _no_changes(disk: Disk, state: RaftState | None) -> bool:
    return not any(entry.kind for entry in _log(disk, state)) and disk.snapshot is None


def _known(disk: Disk, state: RaftState | None) -> int:
    if state is not None:
        return state.applied_index
    return max(disk.hard_state.commit_index, 0 if disk.snapshot is None else disk.snapshot.index)


def _ahead(newest: Configuration, log: Iterable[Entry], committed: int) -> list[Configuration]:
    found = []
    for entry in log:
        if entry.kind == EntryKind.CONF_CHANGE and entry.index > committed:
            newest = after_change(newest, entry)
            found.append(newest)
    return found
