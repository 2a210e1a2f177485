"""Raft rules that lessons and the player can disable. Each rule maps to a planted bug."""

from __future__ import annotations

from contextlib import AbstractContextManager
from importlib import import_module
from typing import Final

from tercet.sim.model.transcript import BadCommand

__all__ = ["WITHOUT", "without"]

#: Rule name -> (module in ``jepsen_like.mutations``, name of the planted bug that disables the rule).
WITHOUT: Final[dict[str, tuple[str, str]]] = {
    "one vote in a term": ("raft_votes", "double-vote"),
    "votes on disk before they are given": ("raft_votes", "vote-before-fsync"),
    "the newer log wins": ("raft_votes", "vote-ignores-last-term"),
    "old terms are not counted": ("raft_logs", "commit-old-term"),
    "entries on disk before they are confirmed": ("raft_logs", "ack-before-fsync"),
    "an old append cuts nothing": ("raft_logs", "truncate-without-conflict"),
    "no change before the new leader has committed": ("raft_members", "overlapping-conf-change"),
    "both majorities of a joint change": ("raft_members", "joint-single-majority"),
    "a leader asks a majority before it reads": ("raft_reads", "read-without-quorum"),
    "a lease is shorter than the voters' promise": ("raft_reads", "leader-lease-too-long"),
}


def without(rule: str) -> AbstractContextManager[None]:
    """Return a context manager that disables ``rule`` in the Raft core, for the whole process.

    Raises:
        BadCommand: The rule is unknown. The message lists the valid rules.
    """
    if rule not in WITHOUT:
        raise BadCommand(f"unknown rule {rule!r}; valid rules: {'; '.join(WITHOUT)}")
    module, name = WITHOUT[rule]
    mutations = import_module(f"tercet.jepsen_like.mutations.{module}").MUTATIONS
    found: AbstractContextManager[None] = next(each for each in mutations if each.name == name).apply()
    return found
