"""Search for a planted bug in the full-stack simulator, then shrink and replay the failure.

The explorer (``model_search``) runs only the Raft core and is hundreds of times faster. Here the
bugs run in members with disks, sockets and clients, and are detected by history checkers or by the invariants
that are checked at every step.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from tercet.jepsen_like.campaign.constraints import Constraints, parse_constraints
from tercet.jepsen_like.campaign.plan import Plan, RunResult, run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.campaign.runner import run_campaign, shrink_run

from .results import MutationResult


class SearchHint(msgspec.Struct, frozen=True):
    """The constraints that make a bug likely to trigger.

    "" and 0 leave a setting to the planner.
    """

    scenarios: str = "scenarios"
    sizes: tuple[int, ...] = (3, 5)
    workload: str = ""
    pause_ms: int = 0
    seconds: float | None = 8.0  # None leaves it to the planner
    clients: int = 0
    once: bool = False  # the scenario occurs once per run, because overlapping ones would cost the quorum
    failpoint: str = ""  # instead of scenarios, the kinds of a fault at a failpoint and of its cause
    knobs: Mapping[str, int] = {}  # override those that the seed generates
    mixed_settings: bool = False  # as in ``Plan``


#: The hint for each bug. A bug without an entry is searched with all scenarios; the rule checker
#: finds most bugs of the Raft core in any run.
SEARCH_HINTS: Final[Mapping[str, SearchHint]] = MappingProxyType(
    {
        "single-node-early-read": SearchHint("scenarios:power-loss-all", (1,)),
        "promise-forgotten-at-restart": SearchHint("scenarios:rolling-crash", (3,), mixed_settings=True),
        "busy-peer-ends-keep-alive": SearchHint("all", (3,), "leases", seconds=3.0, mixed_settings=True),
        "compaction-cancels-watchers": SearchHint("compact", (3,), "watchers", seconds=3.0),
        "single-node-skips-fsync": SearchHint("scenarios:power-loss-all", (1,), "register", 100),
        "applied-index-not-atomic": SearchHint("disk-errors:committer.commit.before", (3,), "txn"),
        "trust-page-cache": SearchHint("scenarios:trusted-page-cache", (3,), "register", 50, clients=1),
        "auth-off-after-restart": SearchHint("scenarios:auth-enable-lag", (3,), "", 200),
        "watch-replays-after-snapshot": SearchHint("scenarios:snapshot-then-lead", (3,), "watch", 500, 5.0),
        "premature-progress": SearchHint("scenarios:slow-watchers,compacting", (3,), "watch", 100),
        "compaction-drops-tombstone": SearchHint("compact", (3,), "large-range", seconds=3.0),
        "slow-watch-drops-events": SearchHint("scenarios:slow-watchers", (3,), "watch", 60),
        "compaction-not-atomic": SearchHint(
            sizes=(3,), workload="txn", seconds=4.0, failpoint="crash-at-point:committer.purge.step,compact"
        ),
        "snapshot-replaced-during-install": SearchHint(
            "scenarios:two-snapshots", (3,), "append", 500, 7.0, clients=3, once=True
        ),
        "deposed-leader-expires-leases": SearchHint(
            "scenarios:stale-leader,deposed,leader-transfers", (3,), "lease-expiry"
        ),
        "lease-checkpoint-lost": SearchHint("scenarios:leader-transfers", (3,), "lease-checkpoint", 0, 24.0),
        "watch-resumes-from-now": SearchHint("slow-watcher", (3,), "watch", 500, 4.0),
        "retry-non-idempotent": SearchHint("crash-at-point:loop.applied", (3,), "append", 500, 4.0),
        "rejected-retry-is-definite": SearchHint("all", (3,), "client-api", seconds=3.0),
        "stale-batched-gets": SearchHint("isolate", (3,), "machine-register", 500, 4.0),
        "stale-batched-queries": SearchHint("isolate", (3,), "machine-register", 500, 4.0),
        "transaction-ignores-phantoms": SearchHint("all", (3,), "client-transactions", seconds=3.0),
        "view-watches-from-now": SearchHint("all", (3,), "watchers", seconds=3.0),
        "log-dropped-on-restart": SearchHint("scenarios:power-loss-all,rolling-crash", (3,), "append", 100),
        "stream-keeps-expired-token": SearchHint("all", (3,), "tokens"),
        "idle-token-never-expires": SearchHint("all", (3,), "tokens"),
        "jwt-expiry-checked-once": SearchHint("all", (3,), "signed-tokens"),
        "auto-compaction-ignores-retention": SearchHint("all", (3,), "auto-compaction"),
        "watch-skips-compacted": SearchHint("all", (3,), "auto-compaction"),
        "writes-without-predecessor": SearchHint("all", (3,), "exactly-once"),
        "predecessor-without-term": SearchHint(
            "scenarios:leader-transfers", (3,), "exactly-once", seconds=4.0
        ),
        "result-before-commit": SearchHint("all", (3,), "exactly-once"),
        "query-sees-pending-writes": SearchHint("all", (3,), "exactly-once"),
        "pending-retry-evaluated-again": SearchHint("all", (3,), "exactly-once"),
        "replaced-timer-keeps-row": SearchHint("all", (3,), "exactly-once"),
        "retry-without-session": SearchHint("scenarios:deposed,crash-at-commit", (3,), "exactly-once", 200),
        "overdue-timer-fires-twice": SearchHint("scenarios:deposed,rolling-crash", (3,), "exactly-once", 200),
        "subscription-resumes-from-now": SearchHint("scenarios:rolling-crash", (3,), "exactly-once", 200),
        "acknowledged-on-fetch": SearchHint("all", (3,), "machine-client", seconds=3.0),
        "batch-without-deadline": SearchHint("all", (3,), "machine-client", seconds=3.0),
        "v2-refresh-keeps-deadline": SearchHint("scenarios:leader-transfers", (3,), "v2", 60),
        "v2-events-not-persisted": SearchHint("scenarios:rolling-crash", (3,), "v2", 60),
        "read-released-early": SearchHint("all", (3,), "concurrent-calls", 0, 3.0),
        "snapshot-resumes-after-failed-write": SearchHint(
            sizes=(3,),
            workload="register",
            seconds=4.0,
            failpoint="disk-errors:snapshot.receive.written,black-hole",
        ),
        "failed-expiry-reported": SearchHint("overload", (3,), "leases"),
        "watch-before-compaction": SearchHint("all", (3,), "auto-compaction", seconds=3.0),
        "failed-proposal-keeps-bytes": SearchHint("isolate", (3,), "register", 200, clients=3),
        "read-does-not-wake-node": SearchHint("all", (3,), "register", 100, 2.0),
        "closed-stream-keeps-watchers": SearchHint("reset", (3,), "watch", 200, 2.0),
        "backlog-serializes-commands": SearchHint("kill", (3,), "fixed-rate", seconds=None),
        "every-call-logs-in": SearchHint("kill", (3,), "fixed-rate", seconds=None),
        "read-authorized-at-arrival": SearchHint("all", (3,), "revoked-reads"),
        "renewal-counts-after-apply": SearchHint("slow-apply", (3,), "lease-expiry"),
        "revoked-leases-delay-expiry": SearchHint("all", (3,), "leases"),
        "paused-leader-expires-leases": SearchHint("pause", (1, 3), "lease-expiry"),
        "watch-size-omits-previous": SearchHint("stalled-readers", (3,), "watch", 100, 4.0),
        "connection-memory-unlimited": SearchHint("stalled-readers", (3,), "watch", 100, 4.0),
        "commit-forgets-new-records": SearchHint("compact", (3,), "mix", 100, 4.0),
        "member-memory-unlimited": SearchHint("stalled-readers", (3,), "watch", 100, 4.0),
        "asyncio-cancels-once": SearchHint("all", (3,), "client-bridges", seconds=3.0),
        "asyncio-timeout-drops-event": SearchHint("all", (3,), "client-bridges", seconds=3.0),
        "blocking-call-ignores-loss": SearchHint("all", (3,), "client-bridges", seconds=3.0),
        "keys-only-lease": SearchHint("all", (3,), "lock"),
        "unreported-loss": SearchHint("all", (3,), "lock"),
        "spread-reuses-token": SearchHint("all", (3,), "spread-table"),
        "spread-releases-early": SearchHint("all", (3,), "spread"),
        "spread-settles-early": SearchHint("all", (3,), "spread"),
        "spread-ignores-deletion": SearchHint("all", (3,), "spread-table"),
        "mirror-age-from-response": SearchHint("all", (3,), "mirrors"),
        "mirror-poll-confirms": SearchHint("all", (3,), "mirrors"),
        "mirror-half-loaded": SearchHint("all", (3,), "mirrors"),
        "mirror-loses-change": SearchHint("all", (3,), "mirrors"),
        "call-sent-again": SearchHint("all", (3,), "remote-calls"),
        "call-lost-as-unavailable": SearchHint("all", (3,), "remote-calls"),
        "call-cancel-does-not-wait": SearchHint("all", (3,), "remote-calls"),
        "call-task-survives-caller": SearchHint("all", (3,), "remote-calls"),
        "call-owner-trusts-itself": SearchHint("all", (3,), "remote-calls"),
        "presence-misses-departure": SearchHint("all", (3,), "remote-calls"),
        "job-lost-on-failure": SearchHint("all", (3,), "jobs"),
        "job-finishes-twice": SearchHint("all", (3,), "jobs"),
        "job-stale-attempt-writes": SearchHint("all", (3,), "jobs"),
        "job-frees-place-early": SearchHint("all", (3,), "jobs"),
        "job-exceeds-slots": SearchHint("all", (3,), "jobs"),
        "job-overtakes-retry": SearchHint("all", (3,), "jobs"),
        "job-ignores-priority": SearchHint("all", (3,), "jobs"),
        "job-waits-beside-slot": SearchHint("all", (3,), "jobs"),
        "job-overtakes-on-failure": SearchHint("all", (3,), "jobs"),
        "job-keeps-lost-worker": SearchHint("all", (3,), "jobs"),
        "unwatched-key": SearchHint("all", (3,), "lock"),
        "snapshot-ahead-of-metadata": SearchHint(
            "scenarios:left-behind", (3,), "register", knobs={"backend.thread_delay_ms": 200}
        ),
        "slow-read-round-abandoned": SearchHint("lasting:long-round-trips", (3,)),
        "heartbeats-behind-entries": SearchHint("lasting:narrow-links", (3,)),
        "copy-blocks-commits": SearchHint("lasting:slow-copy", (3,)),
        "members-defragment-together": SearchHint("lasting:slow-copy", (3,)),
        "backlog-unlimited": SearchHint("lasting:slow-backend", (3,)),
        "quota-ignores-disk": SearchHint("lasting:small-disk", (3,)),
        "one-full-disk-stops-writes": SearchHint("lasting:full-disk", (3,)),
        "stuck-leader-stays": SearchHint("lasting:large-packet-loss", (3,)),
        "leader-never-blamed": SearchHint("lasting:leader-with-wrong-mtu", (3,)),
        "unfit-member-renews-leases": SearchHint("lasting:cannot-confirm-reads", (3,)),
        "replacement-trusts-heartbeats": SearchHint("lasting:hung-voter", (3,)),
        "health-counts-responding-voters": SearchHint("lasting:blocked-direction", (3,)),
        "serve-before-replay": SearchHint("scenarios:power-loss-all,rolling-crash", (3,)),
        "progress-below-start": SearchHint("scenarios:left-behind,slow-watchers", (3,), "watch", 100),
    }
)


def search_simulator(
    mutation: str,
    *,
    first_seed: int = 1,
    seeds: int = 500,
    cpu_seconds: float = 300.0,
    shrink_runs: int = 80,
    seconds: float | None = None,
    replays: int = 1,
) -> MutationResult:
    """Search for a run that detects one planted bug, and then shrink and replay that run.

    The bug's hint selects the fault scenarios; their timing and targets are random.

    Args:
        mutation: The name of the planted bug.
        seeds: The search gives up after this many seeds, starting at ``first_seed``.
        cpu_seconds: It also gives up once its runs have used this much CPU time.
        shrink_runs: The number of runs that the shrinking may use.
        seconds: The virtual length of each run. None uses that of the hint.
        replays: How often the shrunk plan is run again, >= 1.
    """
    seeds_tried = 0
    used_seconds = 0.0
    failure: RunResult | None = None
    outcomes = run_campaign(hinted_plans(mutation, first_seed, seeds, seconds))
    for outcome in outcomes:
        seeds_tried += 1
        used_seconds += outcome.cpu_seconds + outcome.check_seconds
        # A run that also fails without the planted bug has found something else.
        if outcome.verdict == "invalid" and _passes_without_mutation(outcome.plan):
            failure = outcome
            break
        if used_seconds > cpu_seconds:
            break
    outcomes.close()

    result = MutationResult(
        mutation=mutation,
        found=failure is not None,
        seeds_tried=seeds_tried,
        cpu_seconds=used_seconds,
        worst_seconds=used_seconds,
    )
    if failure is None:
        return result
    return _with_shrunk_failure(result, failure, shrink_runs, replays)


def _with_shrunk_failure(
    result: MutationResult, failure: RunResult, shrink_runs: int, replays: int
) -> MutationResult:
    """Shrink a failing run, check that the shrunk plan replays identically, and add both to ``result``."""
    shrunk, shrunk_run = shrink_run(failure.plan, runs=shrink_runs)
    replayed_runs = [run_plan(shrunk.plan)[0] for _ in range(replays)]
    is_reproducible = all(
        run.digest == shrunk_run.digest and run.verdict == shrunk_run.verdict for run in replayed_runs
    )
    return msgspec.structs.replace(
        result,
        violation=": ".join(shrunk_run.violations[0].cause()),
        reason=shrunk_run.reason,
        faults=len(failure.plan.schedule),
        shrunk_to=len(shrunk.plan.schedule),
        replays=replays,
        replayed=is_reproducible,
        valid_without_mutation=_passes_without_mutation(shrunk.plan),
        plan=shrunk.plan,
        is_hypothetical=shrunk_run.is_hypothetical,
    )


def _passes_without_mutation(plan: Plan) -> bool:
    """Return whether the plan passes without the mutation, which shows that the planted bug is the cause."""
    outcome, _ = run_plan(msgspec.structs.replace(plan, mutation="", until=None))
    return not outcome.violations  # a shrunk plan may have left its main workload nothing to check


def hinted_plans(
    mutation: str, first_seed: int, seeds: int, seconds: float | None, **changes: object
) -> Iterator[Plan]:
    """Yield a plan with the bug's hint for each seed. ``seconds`` and ``changes`` override the hint."""
    hint = SEARCH_HINTS.get(mutation, SearchHint())
    hint = msgspec.structs.replace(hint, seconds=seconds or hint.seconds, **changes)
    for plan in campaign_plans(range(first_seed, first_seed + seeds), _constraints_of(hint)):
        knobs = {**plan.knobs, **hint.knobs}
        yield msgspec.structs.replace(plan, mutation=mutation, knobs=knobs, fail_fast=False)


def _constraints_of(hint: SearchHint) -> Constraints:
    """Prefer the patterns whose clients run at full speed, and omit the rows that the hint does not name."""
    if hint.scenarios.startswith("lasting"):
        return parse_constraints(hint.scenarios, hint.workload, hint.sizes)
    constraints = msgspec.structs.replace(
        parse_constraints(hint.failpoint or hint.scenarios, hint.workload, hint.sizes, hint.seconds),
        feature_count=1,
        clients=hint.clients or None,
        pause_ms=hint.pause_ms or None,
    )
    constraints = constraints.with_only(runbook=(), settings=("mixed",) if hint.mixed_settings else ())
    if hint.scenarios == "all":
        return constraints.with_only(pattern=("random", "overlapping"), extra=("workload faults",))
    if hint.failpoint:
        pattern = "events"
    elif hint.scenarios.startswith("scenarios"):
        pattern = "scenario" if hint.once else "overlapping"
    else:
        pattern = "random"
    return constraints.with_only(pattern=(pattern,), event=(), noise=(), extra=())
