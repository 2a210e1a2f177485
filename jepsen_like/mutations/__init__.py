"""Planted bugs (mutations) that the harness must detect. Production code has no switch for them.

This package has only the bugs and their list. The search for them belongs in ``tests/tools/zoo``.
"""

from __future__ import annotations

from tercet.core.suggest import unknown_name_message

from . import (
    auto_compaction,
    backlog,
    bridges,
    clients,
    corruption_check,
    deferred_work,
    drivers,
    health,
    jobs,
    lease_auth,
    liveness,
    locks,
    mirrors,
    raft_logs,
    raft_members,
    raft_reads,
    raft_stability,
    raft_votes,
    remote_calls,
    repair,
    shared_limits,
    slowness,
    spread,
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
        clients, tokens, auto_compaction, v2, corruption_check, locks, state_machines, drivers,
        deferred_work, liveness, shared_limits, slowness, bridges, health, backlog, spread, jobs,
        repair, mirrors, remote_calls,
    )
    for mutation in module.MUTATIONS
}  # fmt: skip


def resolve_mutation(name: str) -> Mutation:
    """Return the mutation called ``name``.

    Raises:
        ValueError: There is no such mutation. The message lists the valid names.
    """
    if name not in MUTATIONS:
        raise ValueError(unknown_name_message("planted bug", name, MUTATIONS))
    return MUTATIONS[name]
