"""Raft rules that lessons and the player can disable. Each rule maps to a planted bug.

The player also plants the bug that a trace names, so that the trace replays and can be branched.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from typing import Final

from tercet.core.suggest import closest_match
from tercet.sim.model.transcript import BadCommand

#: Rule name -> (module in ``jepsen_like.mutations``, name of the planted bug that disables the rule).
WITHOUT: Final[dict[str, tuple[str, str]]] = {
    # Figure 2, persistent state
    "persistent term": ("raft_rules", "term-not-persisted"),
    "persistent vote": ("raft_rules", "vote-not-persisted"),
    "persistent log": ("raft_rules", "log-not-persisted"),
    "fsync before voting": ("raft_votes", "vote-before-fsync"),
    "fsync before acknowledging": ("raft_logs", "ack-before-fsync"),
    # Figure 2, AppendEntries
    "AppendEntries term check": ("raft_rules", "stale-append-accepted"),
    "consistency check": ("raft_rules", "previous-entry-unchecked"),
    "deletion of conflicting entries": ("raft_rules", "conflicting-entries-kept"),
    "truncation only on conflict": ("raft_rules", "later-entries-deleted"),
    "no duplicate entries": ("raft_rules", "known-entries-appended"),
    "commit from leaderCommit": ("raft_rules", "leader-commit-ignored"),
    "commit only matched entries": ("raft_rules", "commit-unchecked-entries"),
    # Figure 2, RequestVote
    "one vote per term": ("raft_votes", "double-vote"),
    "election restriction": ("raft_rules", "vote-ignores-log"),
    "log length comparison": ("raft_rules", "vote-ignores-log-length"),
    # Figure 2, all servers
    "apply only committed entries": ("raft_rules", "apply-before-commit"),
    "step down on a higher term": ("raft_rules", "higher-term-ignored"),
    "response term check": ("raft_rules", "stale-response-accepted"),
    # Figure 2, followers and candidates
    "election timeout": ("raft_rules", "follower-never-campaigns"),
    "timer reset by the leader": ("raft_rules", "follower-timer-not-reset"),
    "randomized timeouts": ("raft_rules", "equal-election-timeouts"),
    "new term for each election": ("raft_rules", "election-reuses-term"),
    "vote for self": ("raft_rules", "own-vote-omitted"),
    "timer reset for each election": ("raft_rules", "candidate-timer-not-reset"),
    "majority of votes": ("raft_rules", "leader-without-votes"),
    "candidate follows the winner": ("raft_rules", "candidate-ignores-leader"),
    "election retry": ("raft_rules", "election-not-repeated"),
    # Figure 2, leaders
    "heartbeats": ("raft_rules", "no-heartbeats"),
    "retransmission": ("raft_rules", "append-not-retransmitted"),
    "retry after rejection": ("raft_rules", "rejection-ignored"),
    "matchIndex starts at 0": ("raft_rules", "match-starts-at-last-index"),
    "majority for commit": ("raft_rules", "commit-without-majority"),
    "current-term commit rule": ("raft_logs", "commit-old-term"),
    # Beyond figure 2
    "no-op entry": ("raft_rules", "no-op-omitted"),
    "PreVote": ("raft_rules", "no-prevote"),
    "CheckQuorum": ("raft_rules", "no-check-quorum"),
    "one membership change at a time": ("raft_rules", "pending-change-ignored"),
    "joint quorum": ("raft_members", "joint-single-majority"),
    "ReadIndex quorum check": ("raft_reads", "read-without-quorum"),
    "lease shorter than election timeout": ("raft_rules", "lease-outlasts-timeout"),
    "only voters confirm the leader": ("raft_rules", "learners-confirm-leader"),
    "demoted leader steps down": ("raft_rules", "demoted-leader-stays"),
}

#: These rules, and those that a caption credits (``lessons.causes``) although the player has no switch.
_ALL_RULES: Final = WITHOUT | {"current-term commit before reads": ("raft_reads", "read-before-term-commit")}

#: The modules in ``jepsen_like.mutations`` whose bugs change the Raft core. They also run in a browser.
CORE_BUG_MODULES: Final = (
    "raft_logs", "raft_members", "raft_reads", "raft_rules", "raft_stability", "raft_votes",
)  # fmt: skip


def without(rule: str) -> AbstractContextManager[None]:
    """Return a context manager that disables ``rule`` in the Raft core, for the whole process.

    Raises:
        BadCommand: The rule is unknown. The message lists the valid rules.
    """
    if rule not in _ALL_RULES:
        nearest = closest_match(rule, WITHOUT)
        hint = f"did you mean {nearest!r}? Valid rules" if nearest else "valid rules"
        raise BadCommand(f"unknown rule {rule!r}; {hint}: {'; '.join(WITHOUT)}")
    module, name = _ALL_RULES[rule]
    mutations = import_module(f"tercet.jepsen_like.mutations.{module}").MUTATIONS
    mutation = next(mutation for mutation in mutations if mutation.name == name)
    planted: AbstractContextManager[None] = mutation.apply()
    return planted


def planted_in_core(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants the bug ``name`` in the Raft core, for the whole process.

    It does nothing for any other name. The other bugs are in the drivers, the store or the clients, which
    neither a replay nor a branch runs.
    """
    if not name:
        return nullcontext()
    for module in CORE_BUG_MODULES:
        for mutation in import_module(f"tercet.jepsen_like.mutations.{module}").MUTATIONS:
            if mutation.name == name:
                planted: AbstractContextManager[None] = mutation.apply()
                return planted
    return nullcontext()
