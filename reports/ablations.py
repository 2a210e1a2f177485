"""Raft rules that lessons and the player can disable. Each rule maps to a planted bug."""

from __future__ import annotations

from contextlib import AbstractContextManager
from importlib import import_module
from typing import Final

from tercet.sim.model.transcript import BadCommand

__all__ = ["WITHOUT", "without"]

#: Rule name -> (module in ``jepsen_like.mutations``, name of the planted bug that disables the rule).
WITHOUT: Final[dict[str, tuple[str, str]]] = {
    "one vote per term": ("raft_votes", "double-vote"),
    "fsync before voting": ("raft_votes", "vote-before-fsync"),
    "election restriction": ("raft_votes", "vote-ignores-last-term"),
    "current-term commit rule": ("raft_logs", "commit-old-term"),
    "fsync before acknowledging": ("raft_logs", "ack-before-fsync"),
    "truncation only on conflict": ("raft_logs", "truncate-without-conflict"),
    "current-term commit before reconfiguration": ("raft_members", "overlapping-conf-change"),
    "joint quorum": ("raft_members", "joint-single-majority"),
    "ReadIndex quorum check": ("raft_reads", "read-without-quorum"),
    "lease shorter than election timeout": ("raft_reads", "leader-lease-too-long"),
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
