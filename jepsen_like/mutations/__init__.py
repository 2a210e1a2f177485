"""Planted bugs, by name: what the harness must find. The shipped code has no switch for them."""

from __future__ import annotations

from tercet.core.naming import no_such

from . import (
    clients,
    corruption_check,
    locks,
    old_api,
    raft_logs,
    raft_members,
    raft_reads,
    raft_stability,
    raft_votes,
    replicated,
    retention,
    state_machines,
    storage,
    tokens,
    watches,
)
from .mutation import Mutation

__all__ = ["MUTATIONS", "Mutation", "resolve_mutation"]

MUTATIONS: dict[str, Mutation] = {
    mutation.name: mutation
    for module in (
        raft_votes, raft_logs, raft_members, raft_reads, raft_stability, storage, replicated, watches,
        clients, tokens, retention, old_api, corruption_check, locks, state_machines,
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
