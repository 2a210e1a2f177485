"""Planted bugs, by name: what the harness must find. The shipped code has no switch for them."""

from __future__ import annotations

from tercet.core.suggest import no_such

from . import (
    auto_compaction,
    clients,
    corruption_check,
    lease_auth,
    locks,
    raft_logs,
    raft_members,
    raft_reads,
    raft_stability,
    raft_votes,
    state_machines,
    storage,
    tokens,
    v2,
    watches,
)
from .mutation import Mutation

__all__ = ["MUTATIONS", "Mutation", "resolve_mutation"]

MUTATIONS: dict[str, Mutation] = {
    mutation.name: mutation
    for module in (
        raft_votes, raft_logs, raft_members, raft_reads, raft_stability, storage, lease_auth, watches,
        clients, tokens, auto_compaction, v2, corruption_check, locks, state_machines,
    )
    for mutation in module.MUTATIONS
}  # fmt: skip


def resolve_mutation(name: str) -> Mutation:
    """The mutation of that name.

    Raises:
        ValueError: there is none; the message lists those there are.
    """
    if name not in MUTATIONS:
        raise ValueError(no_such("planted bug", name, MUTATIONS))
    return MUTATIONS[name]
