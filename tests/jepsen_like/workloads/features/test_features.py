"""Feature workloads accept the shipped code and detect planted bugs."""

import gc
import re
from collections.abc import Callable
from contextlib import suppress
from math import inf
from random import Random
from typing import Any

import msgspec
import pytest
import trio

from tercet.core import machine_rows, rpc_errors
from tercet.core.auth.store import IntervalSet
from tercet.core.lease.deadlines import Deadlines
from tercet.core.lease.lessor import Lessor
from tercet.core.members import Members
from tercet.core.mvcc import compare, watch_index
from tercet.core.mvcc.incremental import Steps
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.core.v2 import auth, tree
from tercet.core.v2.store import V2Store
from tercet.core.v2.values import Expiry
from tercet.jepsen_like.campaign.plan import Record, RunResult, run_plan
from tercet.jepsen_like.campaign.scenarios import SCENARIOS
from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.history.format import Header
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.jepsen_like.mutations.locks import keys_only_without_lease
from tercet.jepsen_like.real.load import RealClientContext
from tercet.jepsen_like.workloads.features import leases, membership
from tercet.jepsen_like.workloads.features.auth.revoke import error_of
from tercet.jepsen_like.workloads.features.base import FeatureClient, Indeterminate
from tercet.jepsen_like.workloads.features.machines import failures, lifecycle, tables
from tercet.jepsen_like.workloads.features.machines.upgrades import TallyNext
from tercet.jepsen_like.workloads.features.v2 import keys as features_tree
from tercet.jepsen_like.workloads.features.v2 import ttl
from tercet.jepsen_like.workloads.recorder import Recorder
from tercet.jepsen_like.workloads.registry import workload_names
from tercet.net.background.compactor import Compactor
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.background.v2_expiry import V2Expiry
from tercet.net.client.holding import lease
from tercet.net.client.holding.handle import KeyFence
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.keys.txn_builder import Key
from tercet.net.client.recipes import barrier
from tercet.net.client.recipes.backlog import Backlog
from tercet.net.client.recipes.election import LeaderHandle
from tercet.net.client.recipes.mutex import WaitQueue
from tercet.net.client.recipes.registry import Registration
from tercet.net.client.rpc import batcher, watch
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.values import Compare, GetResult
from tercet.net.replica.read_index import Done, ReadIndexQueue
from tercet.net.replica.startup_gate import StartupGate
from tercet.net.server.services.caller import Caller
from tercet.net.server.services.concurrency import LockQueue, Waiter
from tercet.net.statemachine.calls import crash_guard, subscriptions, transaction
from tercet.net.statemachine.calls.idempotency import IdempotencyKeys
from tercet.net.statemachine.deployment.activation import Activation
from tercet.net.statemachine.evolution.conversion import StampedCodec
from tercet.net.statemachine.rows.timers import TimerQueue
from tercet.sim.common.objects import ObjectKind
from tercet.sim.faults.catalog import Fault

from tests.support.plans import faults_for, seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly, nightly_except

#: Faults that a workload does not request itself but needs in order to find its bug.
FAULTS = {"monotonic-reads": (Fault(1000, "power-cut-all", 300, (), 0),)}


def run_workload(
    feature: str, seconds: float = 3.0, seed: int = 3, nodes: int = 3
) -> tuple[RunResult, Record]:
    return run_plan(
        seeded_plan(
            seed=seed, nodes=nodes, seconds=seconds, workloads=("register", feature), clients=3,
            pause_ms=2000, schedule=faults_for((feature,), FAULTS.get(feature, ()), seconds),
        )
    )  # fmt: skip


async def do_nothing(*_: object) -> None:
    """Do nothing. As ``WaitQueue._predecessors``, report that there is no earlier waiter."""


def _look_at_first_keys(patch: pytest.MonkeyPatch) -> None:
    """Check permissions only for the first key of a range."""
    covers = IntervalSet.covers
    patch.setattr(IntervalSet, "covers", lambda known, start, _: covers(known, start, start + b"\0"))


def _holds_never(*_: object) -> Steps[bool]:
    """Fail every comparison over a range."""
    yield from ()
    return False


def _forget_pins(patch: pytest.MonkeyPatch) -> None:
    """Let a compaction drop data that an in-flight read still needs."""
    patch.setattr(Store, "pin", lambda *_: None)
    patch.setattr(Store, "unpin", lambda *_: None)


def _join_any_round(patch: pytest.MonkeyPatch) -> None:
    """Serve a read from a ReadIndex round that started before the request."""

    def ask(reads: ReadIndexQueue, done: Done, deadline: float) -> None:
        [reads._waiting, *reads._requested.values()][-1].append((done, deadline))

    patch.setattr(ReadIndexQueue, "enqueue", ask)


def _sort_renewals(patch: pytest.MonkeyPatch) -> None:
    """Return the results of a batch of renewals in another order than the requests."""
    renew = LeaseExpirer.renew_batch
    patch.setattr(LeaseExpirer, "renew_batch", lambda expirer, ids: renew(expirer, sorted(ids)))


def _drop_all(index: watch_index.WatchIndex[object], start: bytes, end: bytes | None, _: object) -> None:
    """Drop all watches of a range when one of them is canceled."""
    index._watchers.get(watch_index._interval(start, end), {}).clear()


class _Unclearable(dict[object, object]):
    """A dict that ignores ``clear``."""

    def clear(self) -> None:
        pass

    def __len__(self) -> int:
        """Hide the keys from the check of a member's counters, which would end the run at healing."""
        return 0


def _keep_effects(call: Any, run: Callable[[Any], Any] = transaction.Transaction.run) -> Any:
    """Commit the timers and events of a call that has failed."""
    outcome = run(call)
    if outcome.failure:
        writes = call._timer_writes(call.timers)
        if call.events:
            writes += call._event_writes(call.events)
        for write in writes:
            call.scope.rows.write(*write)
    return outcome


#: Longer runs for workloads that need contention or must wait for authentication.
SECONDS = {
    "lock": 9.0, "leases": 6.0, "auto-compaction": 6.0, "permissions": 6.0, "signed-tokens": 8.0,
    "tokens": 8.0, "upgrades": 7.0, "monotonic-reads": 6.0,
}  # fmt: skip


def _keep_deleted_rows(patch: pytest.MonkeyPatch) -> None:
    decode = machine_rows.decode_writes

    def decode_writes(payload: bytes) -> machine_rows.Writes:
        writes = decode(payload)
        if "ledger.accounts" in writes.groups:
            writes.groups["ledger.accounts"].delete = {}
        return writes

    patch.setattr(machine_rows, "decode_writes", decode_writes)


def _deletes_nothing(*_: object) -> Steps[list[object]]:
    """Find no key to delete."""
    yield from ()
    return []


def _retry_commit_after_timeout(patch: pytest.MonkeyPatch) -> None:
    commit = Transaction.commit

    async def commit_or_retry(self: Transaction) -> bool:
        try:
            return await commit(self)
        except rpc_errors.RpcError as error:
            if error != rpc_errors.TIMEOUT:
                raise
            return False

    patch.setattr(Transaction, "commit", commit_or_retry)


#: For each feature workload, a bug that it must find.
BUGS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "v2-keys": lambda patch: patch.setattr(tree, "is_hidden", lambda _: False),
    "lock": lambda patch: patch.setattr(WaitQueue, "_predecessors", do_nothing),
    "stale-read": _join_any_round,
    "leases": lambda patch: patch.setattr(Lessor, "detach", lambda *_: None),
    "concurrent-calls": _sort_renewals,
    "client-api": lambda patch: patch.setattr(Key, "missing", Key.exists),
    "client-transactions": _retry_commit_after_timeout,
    "barriers": lambda patch: patch.setattr(barrier._Barrier, "leave", do_nothing),
    "registries": lambda patch: patch.setattr(Registration, "_follow_health", do_nothing),
    "election": lambda patch: patch.setattr(LeaderHandle, "proclaim", do_nothing),
    "semaphore": lambda patch: patch.setattr(WaitQueue, "_predecessors", do_nothing),
    "machine-events": lambda patch: patch.setattr(subscriptions, "_why_not_acknowledged", lambda *_: None),
    "machine-timers": lambda patch: patch.setattr(TimerQueue, "retry", lambda *_: None),
    "client-leases": lambda patch: patch.setattr(
        KeyFence, "conditions", lambda fence: [Compare.version(fence.key, ">", -1)]
    ),
    "machines": _keep_deleted_rows,
    "exactly-once": lambda patch: patch.setattr(transaction.Transaction, "run", _keep_effects),
    "machine-calls": lambda patch: patch.setattr(IdempotencyKeys, "find", lambda *_: None),
    "machine-client": lambda patch: patch.setattr(batcher._Batch, "leave", lambda *_: None),
    "machine-failures": lambda patch: patch.setattr(Activation, "_check_not_renamed", lambda *_: None),
    "unusual-requests": lambda patch: patch.setattr(WriteTxn, "delete_range", _deletes_nothing),
    "machine-lifecycle": lambda patch: patch.setattr(StampedCodec, "is_current", lambda *_: True),
    "members": lambda patch: patch.setattr(Members, "_check_urls_unused", lambda *_, **__: None),
    "monotonic-reads": lambda patch: patch.setattr(StartupGate, "_has_caught_up", lambda _: True),
    "auto-compaction": lambda patch: patch.setattr(Compactor, "compact", do_nothing),
    "permissions": _look_at_first_keys,
    "queues": lambda patch: patch.setattr(
        KeyFence, "conditions", lambda fence: [Compare.version(fence.key, "=", 0)]
    ),
    "large-range": _forget_pins,
    "heavy-writes": lambda patch: patch.setattr(compare, "_range_holds", _holds_never),
    "signed-tokens": lambda patch: patch.setattr(watch, "_RENEWALS_MAX", 0),
    "tokens": lambda patch: patch.setattr(RpcClient, "lacks_token", lambda *_: False),
    "transactions": lambda patch: patch.setattr(compare, "_range_holds", _holds_never),
    "ttls": lambda patch: patch.setattr(V2Expiry, "_on_events", lambda *_: None),
    "upgrades": lambda patch: patch.setattr(TallyNext, "upgrade", lambda *_: None),
    "watchers": lambda patch: patch.setattr(watch_index.WatchIndex, "remove", _drop_all),
}


@pytest.mark.costly
def test_upgrades_workload_accepts_a_machine_that_starts_at_version_2(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    check = FeatureClient.check
    counts = []

    def check_and_record(self: FeatureClient, condition: bool, message: str) -> None:
        if message.startswith("version 1 counted"):
            counts.append(message)
        check(self, condition, message)

    monkeypatch.setattr(FeatureClient, "check", check_and_record)
    schedule = (Fault(0, "rolling-restart"),)
    for seed in range(1, 30):  # the restart must overtake the activation of version 1
        workloads = ("register", "upgrades")
        plan = seeded_plan(
            seed=seed, pause_ms=500, nodes=1, seconds=1.0, workloads=workloads, clients=1, schedule=schedule
        )
        outcome, _ = run_plan(plan)
        assert outcome.verdict == "valid", outcome.reason
        if "-1" in counts[-1]:
            break
    assert counts[-1] == "version 1 counted 0 calls, but its count was -1 at the upgrade"


@pytest.mark.costly
@pytest.mark.parametrize("place", nightly_except(["command", "timer", "upgrade", "item"], {"command"}))
def test_user_code_that_keeps_ending_its_member_is_reported(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for mistakes in ("_FATAL_MISTAKES", "_NONFATAL_MISTAKES"):
        monkeypatch.setattr(failures, mistakes, [(place, "exit")])
    outcome, _ = run_workload("machine-failures", nodes=1)
    assert outcome.verdict == "valid", outcome.reason
    monkeypatch.setattr(crash_guard, "STOPS_MAX", 100)
    outcomes = (run_workload("machine-failures", seed=seed, nodes=1)[0] for seed in range(3, 12))
    causes = (violation.cause() for outcome in outcomes for violation in outcome.violations)
    assert ("driver", "bounded attempts") in causes


@pytest.mark.costly
def test_watch_that_forgets_its_start_before_its_first_event_is_found(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    def created(own: watch.Watch, revision: int) -> None:
        own.next_revision = own.next_revision or revision + 1

    monkeypatch.setattr(watch.Watch, "_on_created", created)
    plans = (
        seeded_plan(
            seed=seed, clients=5, pause_ms=1000, nodes=1, seconds=1, workloads=("watch",), schedule=()
        )
        for seed in scan(range(30))
    )
    assert any(outcome.checker == "watch" for outcome, _ in map(run_plan, plans))


@pytest.mark.costly
def test_member_that_loops_forever_ends_the_run_with_its_stack(monkeypatch: pytest.MonkeyPatch) -> None:
    def spin(*_: object) -> None:
        while True:
            pass

    monkeypatch.setattr("tercet.sim.run.STEP_CPU_SECONDS", 1.0)
    monkeypatch.setattr(Lessor, "detach", spin)
    gc.disable()  # in a process that has run many tests, one collection can take as long as that limit
    try:
        outcome, _ = run_workload("leases", nodes=1)
    finally:
        gc.enable()
    assert outcome.violations[0].cause() == ("liveness", "bounded step")
    assert "in spin" in outcome.reason


def test_machines_workload_finds_a_missing_last_observation(monkeypatch: pytest.MonkeyPatch) -> None:
    run_on_model = vars(tables)["run_program"]
    monkeypatch.setattr(tables, "run_program", lambda *args: [*run_on_model(*args), "one more"])
    outcome, _ = run_workload("machines", 1.0, nodes=1)
    assert "observed None, but 'one more'" in outcome.reason


def test_lifecycle_workload_finds_a_missing_last_item(monkeypatch: pytest.MonkeyPatch) -> None:
    inspect_all_pages = vars(lifecycle)["inspect_all_pages"]

    async def without_last_item(feature: FeatureClient, elements: str, **fields: Any) -> Any:
        inspected = await inspect_all_pages(feature, elements, **fields)
        return inspected[:-1] if elements == "items" else inspected

    monkeypatch.setattr(lifecycle, "inspect_all_pages", without_last_item)
    outcomes = (run_workload("machine-lifecycle", seed=seed, nodes=1)[0] for seed in range(3, 7))
    assert any("stored items instead of" in outcome.reason for outcome in outcomes)


def test_every_feature_has_a_planted_bug() -> None:
    elsewhere = ["revoked-reads"]  # it needs faults of its own: see test_deferred_work.py
    elsewhere.append("client-bridges")  # see test_client_bridges.py
    elsewhere += ["spread", "spread-table"]  # see test_spread_bugs.py
    elsewhere += ["mirrors"]  # see test_mirror_bugs.py
    elsewhere += ["remote-calls"]  # see test_remote_call_bugs.py
    elsewhere += ["jobs"]  # see test_job_bugs.py
    assert sorted([*BUGS, *elsewhere]) == sorted(workload_names(features=True))


#: A sample of the bugs that lose data, give a wrong result or grant access.
IN_CI = {"stale-read", "transactions", "leases", "permissions"}


@pytest.mark.costly
@pytest.mark.parametrize("feature", nightly_except(sorted(BUGS), IN_CI))
def test_feature_workload_finds_its_planted_bug(
    feature: str, monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    """Try several seeds, because in some runs the bug does not occur, or another check fails first."""
    BUGS[feature](monkeypatch)
    runs = (run_workload(feature, SECONDS.get(feature, 3.0), seed) for seed in scan(range(3, 13)))
    outcome, record = next(
        run for run in runs if run[0].checker not in ("", "invariants", "driver", "liveness", "crash")
    )
    assert (outcome.verdict, outcome.checker) == ("invalid", feature), outcome.reason
    anomaly = record.verdict.core[-1].error.partition("client ")[0]  # the reason names clients by host
    assert outcome.violations[0].detail.startswith(anomaly), "the anomaly must come first"
    has_object = any(item.kind != ObjectKind.CLIENT for item in outcome.violations[0].objects)
    assert has_object or record.verdict.core[:-1], "an anomaly must name an object or a call"


@pytest.mark.nightly
@pytest.mark.parametrize("mutation", ["writes-without-predecessor", "predecessor-without-term"])
def test_driver_checker_finds_writes_of_a_deposed_leader(mutation: str, scan: Scan) -> None:
    plans = (
        seeded_plan(
            seed=seed, nodes=3, seconds=4.0, clients=2, faults="move-leader", pause_ms=500,
            workloads=("register", "exactly-once"), mutation=mutation,
        )
        for seed in scan(range(1, 40))
    )  # fmt: skip
    # In some runs, the writes fail another check first.
    causes = (one.cause() for outcome, _ in map(run_plan, plans) for one in outcome.violations)
    assert ("driver", "writes follow their state") in causes


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "anomaly"),
    [
        ("retry-without-session", "exactly-once"),
        ("overdue-timer-fires-twice", "after it had fired"),
        ("subscription-resumes-from-now", "event"),
        ("replaced-timer-keeps-row", "timer"),
        ("result-before-commit", "fresh read"),
        ("query-sees-pending-writes", "a query saw event"),
        ("pending-retry-evaluated-again", "exactly-once"),
    ],
)
def test_exactly_once_workload_finds_a_bug_in_each_mechanism(mutation: str, anomaly: str, scan: Scan) -> None:
    plans = (
        seeded_plan(
            seed=seed, nodes=3, seconds=4.0, clients=2, faults="scenarios:deposed,rolling-crash",
            pause_ms=500, workloads=("register", "exactly-once"), mutation=mutation,
        )
        for seed in scan(range(1, 60))
    )  # fmt: skip
    outcome = next(outcome for outcome, _ in map(run_plan, plans) if outcome.checker not in ("", "driver"))
    assert (outcome.verdict, outcome.checker) == ("invalid", "exactly-once"), outcome.reason
    assert anomaly in outcome.reason


@pytest.mark.nightly
def test_auto_compaction_workload_finds_early_compaction(monkeypatch: pytest.MonkeyPatch, scan: Scan) -> None:
    compact = Compactor.compact

    async def compact_all(compactor: Compactor, _: int) -> bool:
        return await compact(compactor, compactor._replica.machine.revision)

    monkeypatch.setattr(Compactor, "compact", compact_all)
    outcomes = (run_workload("auto-compaction", 6.0, seed)[0] for seed in scan(range(3, 13)))
    assert any("must be retained" in one.reason for one in outcomes)


@pytest.mark.costly
def test_v2_watch_works_on_a_single_member() -> None:
    """Requests made during the watch use another connection."""
    outcome, record = run_workload("v2-keys", nodes=1)
    assert outcome.verdict == "valid", outcome.reason
    assert any(call.f == "v2-keys.told" and call.outcome == "ok" for call in record.history.operations)


def test_ttls_workload_accepts_only_permanent_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ttl, "_TTLS", (0,))
    outcome, record = run_workload("ttls", nodes=1)
    assert outcome.verdict == "valid", outcome.reason
    calls = [call for call in record.history.operations if call.outcome == "ok"]
    puts = [call for call in calls if call.f == "ttls.PUT" and not call.key.endswith("/race")]
    assert puts and not any("ttl" in str(put.value) for put in puts)
    assert any(call.f == "ttls.GET" for call in calls), "the check after an iteration has run"


@pytest.mark.nightly
def test_large_range_finds_lost_deletion_at_the_compact_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch may start at the compact revision and must receive all of its events."""

    def forget_deletions(store: Store, revision: int, *args: Any) -> Any:
        events, after = yield from events_in_pages(store, revision, *args)
        records = [(one, one.record) for one in events]
        return [one for one, it in records if it.version or it.mod_revision > store.compacted], after

    events_in_pages = Store.events_in_pages
    monkeypatch.setattr(Store, "events_in_pages", forget_deletions)
    outcome, _ = run_workload("large-range")
    assert outcome.checker == "large-range"
    assert "a watch from revision" in outcome.reason


@pytest.mark.nightly
def test_leases_workload_finds_renewal_of_an_expiring_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease whose revocation is already in the log must not be renewable."""
    monkeypatch.setattr(leases, "_EXPIRY_FRACTION", 1.0)
    assert run_workload("leases", 6.0)[0].verdict == "valid"
    monkeypatch.setattr(Deadlines, "get", lambda known, lease: inf if lease in known._ends else None)
    outcome, _ = run_workload("leases", 6.0)
    assert outcome.checker == "leases"
    assert "the key count of renewed lease" in outcome.reason and ": 0, should be 1" in outcome.reason


@pytest.mark.nightly
def test_lease_workload_finds_missed_expiry_after_leader_flap(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    """A reelected leader wrongly assumes that the expiries it had started are complete."""
    begin = LeaseExpirer.__init__

    def patched_init(expirer: LeaseExpirer, *arguments: Any, **named: Any) -> None:
        begin(expirer, *arguments, **named)
        expirer._expiring = _Unclearable()  # type: ignore[assignment]

    monkeypatch.setattr(LeaseExpirer, "__init__", patched_init)
    plans = (
        seeded_plan(
            seed=seed,
            clients=5,
            pause_ms=1000,
            workloads=("lease-expiry",),
            schedule=tuple(SCENARIOS["leader-flap"](Random(seed), ["n2"], 0)),
        )
        for seed in scan(range(10))
    )
    outcome = next(outcome for outcome, _ in map(run_plan, plans) if outcome.verdict != "valid")
    assert "still existed" in outcome.reason


@pytest.mark.costly
def test_renewal_without_a_quorum_round_is_found_without_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.net.background.lease_expiry._wait_read_index", do_nothing)
    outcome, _ = run_plan(
        seeded_plan(seed=1, pause_ms=2000, seconds=2.0, clients=2, workloads=("lease-expiry",), schedule=())
    )
    assert outcome.checker == "driver" and "the keepalive of" in outcome.reason
    assert "no ReadIndex round began after it" in outcome.reason


@pytest.mark.nightly
def test_call_that_hangs_after_healing_is_invalid(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(Caller, "propose_as_user", hang)  # LeaseRevoke
    outcome, _ = run_workload("leases", 1.0, seed=4)
    assert (outcome.verdict, outcome.checker) == ("invalid", "leases")
    assert "no iteration completed after all faults had healed" in outcome.reason


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "feature", "violated"),
    [
        ("rejected-retry-is-definite", "client-api", "definite errors"),
        ("transaction-ignores-phantoms", "client-transactions", "serializability"),
        ("view-watches-from-now", "watchers", "progress"),
    ],
)
def test_proxy_workloads_find_client_bugs_without_cluster_faults(
    mutation: str, feature: str, violated: str, scan: Scan
) -> None:
    with MUTATIONS[mutation].apply():
        outcomes = (run_workload(feature, 1.0, seed, nodes=1)[0] for seed in scan(range(3, 23)))
        outcome = next(outcome for outcome in outcomes if outcome.verdict != "valid")
    assert outcome.violations[0].cause() == (feature, violated), outcome.reason


@pytest.mark.nightly
def test_client_api_finds_transaction_reads_at_mixed_revisions(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    read = Transaction._read

    async def read_the_newest(transaction: Transaction, start: bytes, end: bytes) -> GetResult:
        transaction._revision = 0
        return await read(transaction, start, end)

    monkeypatch.setattr(Transaction, "_read", read_the_newest)
    outcomes = (run_workload("client-transactions", seed=seed)[0] for seed in scan(range(3, 13)))
    # With some seeds, the first symptom is a needless retry.
    causes = (outcome.violations[0].cause() for outcome in outcomes if outcome.violations)
    assert ("client-transactions", "serializability") in causes


@pytest.mark.nightly
def test_client_api_finds_missed_deletion_in_a_transaction_range(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    """A commit that compares only the existing keys misses deletions."""
    monkeypatch.setattr(
        Transaction,
        "_unchanged",
        lambda own, span, _: [Compare.mod_revision(span[0], "<", own._revision + 1, span[1])],
    )
    outcomes = (run_workload("client-transactions", seed=seed)[0] for seed in scan(range(3, 13)))
    assert any("what it had read has changed" in one.reason for one in outcomes)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("owner", "farewell"), [(LockQueue, "_withdraw"), (lease, "_revoke")], ids=["service", "client-api"]
)
def test_lock_workload_finds_canceled_waiter_left_in_queue(
    owner: object, farewell: str, monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    async def keep_lease(*_: object) -> lease._Revocation:
        return lease._Revocation.ENDED

    monkeypatch.setattr(owner, farewell, keep_lease if owner is lease else lambda *_: None)
    outcomes = (run_workload("lock", seed=seed)[0] for seed in scan(range(3, 13)))
    assert any("blocked by an earlier waiter that had canceled" in one.reason for one in outcomes)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("checks_own_key", "symptom"),
    [(True, "before its holder had released it"), (False, "although its key was deleted")],
    ids=["waits-once", "ignores-own-key"],
)
def test_lock_workload_finds_waiter_that_acquires_wrongly(
    checks_own_key: bool, symptom: str, monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    wait_for_turn, predecessor = LockQueue.wait_for_turn, LockQueue._predecessor
    searched: set[bytes] = set()

    async def first_predecessor_only(self: LockQueue, waiter: Waiter) -> object:
        is_first = waiter.key not in searched
        searched.add(waiter.key)
        return await predecessor(self, waiter) if is_first else None

    async def wait_and_ignore_loss(self: LockQueue, *arguments: Any) -> None:
        with suppress(LookupError):
            await wait_for_turn(self, *arguments)

    if checks_own_key:
        monkeypatch.setattr(LockQueue, "_predecessor", first_predecessor_only)
    else:
        monkeypatch.setattr(LockQueue, "wait_for_turn", wait_and_ignore_loss)
    assert any(symptom in run_workload("lock", seed=seed)[0].reason for seed in scan(range(3, 23)))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "symptom"),
    [
        ("keys-only-lease", "mutual exclusion on c"),
        ("unwatched-key", "after its eviction"),
        ("unreported-loss", "ended without an error"),
    ],
)
def test_lock_workload_finds_planted_bug(mutation: str, symptom: str, scan: Scan) -> None:
    with MUTATIONS[mutation].apply():
        assert any(symptom in run_workload("lock", seed=seed)[0].reason for seed in scan(range(3, 13)))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "symptom"),
    [("acknowledged-on-fetch", "at-least-once"), ("batch-without-deadline", "progress")],
)
def test_machine_client_workload_finds_planted_bug(mutation: str, symptom: str, scan: Scan) -> None:
    with MUTATIONS[mutation].apply():
        outcomes = (run_workload("machine-client", 1.0, seed, nodes=1)[0] for seed in scan(range(3, 23)))
        assert any(("machine-client", symptom) == one.cause() for run in outcomes for one in run.violations)


@pytest.mark.costly
def test_campaign_accepts_keys_only_ranges_without_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Locks and queues must not take the leases of other contenders from such ranges."""
    predecessor = WaitQueue._predecessors
    load = Backlog._load
    reached: set[str] = set()

    async def predecessor_and_record(*arguments: Any) -> Any:
        earlier = await predecessor(*arguments)
        if earlier is not None:
            reached.add("a contended lock")
        return earlier

    async def load_and_record(backlog: Backlog) -> int:
        revision = await load(backlog)
        if backlog._claims:
            reached.add("a claimed job")
        return revision

    monkeypatch.setattr(WaitQueue, "_predecessors", predecessor_and_record)
    monkeypatch.setattr(Backlog, "_load", load_and_record)
    with keys_only_without_lease():
        outcome, _ = run_plan(
            seeded_plan(
                seed=3, clients=6, pause_ms=500, seconds=3.0, workloads=("txn", "lock", "queues"), schedule=()
            )
        )
    assert outcome.verdict == "valid", outcome.reason
    assert reached == {"a contended lock", "a claimed job"}


@pytest.mark.nightly
def test_v2_workload_finds_wrong_role_matching(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(features_tree, "_AUTH_FRACTION", 1.0)
    assert run_workload("v2-keys", seed=7)[0].verdict == "valid"
    monkeypatch.setattr(auth, "_covers", lambda pattern, key, **_: key.startswith(pattern.rstrip("*")))
    outcome, _ = run_workload("v2-keys", seed=7)
    assert outcome.checker == "v2-keys"
    assert "whether a client may" in outcome.reason
    assert not re.search(r"set\(\)|\{'[^']*'[,}]", outcome.reason), "a set's order depends on the hash seed"


@pytest.mark.costly
def test_v2_watch_on_a_lagging_member_may_see_earlier_changes(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    wait_for = features_tree._Tree.wait_for
    earlier_changes = []

    async def wait_and_record(self: features_tree._Tree, inner: str) -> None:
        check_equal = self.feature.check_equal

        def check_and_record(what: str, actual: Any, expected: Any) -> None:
            if what == "the watch event" and actual != self.responses[-1]:
                earlier_changes.append(actual)
            check_equal(what, actual, expected)

        with monkeypatch.context() as patch:
            patch.setattr(self.feature, "check_equal", check_and_record)
            await wait_for(self, inner)

    monkeypatch.setattr(features_tree._Tree, "wait_for", wait_and_record)
    behind = tuple(Fault(at, "no-appends", 300, (f"n{at // 500 % 3 + 1}",)) for at in range(0, 3000, 500))
    workloads = ("register", "v2-keys")
    for seed in scan(range(10, 110)):
        plan = seeded_plan(
            seed=seed, seconds=3.0, workloads=workloads, clients=1, pause_ms=2000, schedule=behind
        )
        outcome, _ = run_plan(plan)
        assert outcome.verdict == "valid", outcome.reason
        if earlier_changes:
            return
    pytest.fail("no watch saw an earlier change")


@pytest.mark.costly
@pytest.mark.parametrize("feature", ["lock", nightly("queues")])
def test_clock_jumps_cause_no_false_alarm_about_leases(feature: str) -> None:
    leaps = tuple(Fault(at, "clock-leap", 0, (f"n{at // 500 % 3 + 1}",), 2500) for at in range(0, 4000, 500))
    workloads = ("register", feature)
    outcome, record = run_plan(
        seeded_plan(seed=7, seconds=4.0, workloads=workloads, clients=3, pause_ms=2000, schedule=leaps)
    )
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.faults_fired["clock-leap"] == len(leaps)
    assert any(call.f == f"{feature}.hold" and call.outcome == "ok" for call in record.history.operations)


@pytest.mark.nightly
def test_killed_client_restarts_as_a_new_process() -> None:
    faults = (Fault(500, "kill", 300, ("c2",)), Fault(500, "pause", 2000, ("c1",)))
    outcome, record = run_plan(
        seeded_plan(
            seed=4, pause_ms=1000, seconds=3.0, workloads=("register", "lock"), clients=3, schedule=faults
        )
    )
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.faults_fired.items() >= {("kill", 1), ("pause", 1)}
    processes = {one.process for one in record.history.operations if one.f == "lock.checked"}
    assert processes == {0, 1, 2, 1 + 3}
    silent = [one for one in record.history.operations if one.process == 0 and one.returned]
    assert not any(1.6e9 < (one.returned or 0) < 3.4e9 for one in silent), "a paused client receives nothing"


@pytest.mark.costly
def test_feature_without_checks_makes_the_verdict_unknown() -> None:
    _, record = run_workload("leases", 0.5, nodes=1)
    assert record.verdict.verdict == "valid", record.verdict.reason
    idle = [one for one in record.history.operations if one.f != "leases.checked"]
    assert check_history(msgspec.structs.replace(record.history, operations=tuple(idle))).verdict == "unknown"


@pytest.mark.nightly
def test_feature_does_not_retry_indeterminate_calls() -> None:
    """A retry could be rejected because of the first attempt, which the model would not predict."""
    schedule = (
        Fault(0, "client-retry", 4000),
        *(Fault(at, "stall-after-apply", 300, (f"n{number}",), 400) for at in range(200, 4000, 600)
          for number in (1, 2, 3)),
        *(Fault(at, "kill", 200, (f"n{at // 400 % 3 + 1}",)) for at in range(300, 4000, 400)),
    )  # fmt: skip
    plan = seeded_plan(
        seed=14, seconds=4.0, workloads=("register", "v2-keys"), clients=1, pause_ms=2000,
        schedule=schedule,
    )  # fmt: skip
    outcome, record = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    own = [one for one in record.history.operations if one.f.startswith("v2-keys.")]
    assert any(one.outcome == "info" for one in own)
    requests = [(one.f, one.key, one.value) for one in own if one.outcome == "info"]
    assert len(requests) == len(set(requests))


async def test_member_that_stops_is_not_evidence_about_permissions() -> None:
    async def fail(error: rpc_errors.RpcError) -> None:
        raise error.fresh()

    context = RealClientContext(lambda: ("http://unused:2379",), 0, 1, trio.Event())
    feature = FeatureClient("permissions", Recorder(Header()), context, context.client())
    assert await error_of(feature, "get", lambda: fail(rpc_errors.AUTH_FAILED)) == rpc_errors.AUTH_FAILED
    with pytest.raises(Indeterminate):
        await error_of(feature, "get", lambda: fail(rpc_errors.STOPPED))
    assert len(feature.recorder.history()) == 2, "a report needs both calls"


@pytest.mark.nightly
def test_ttls_workload_stops_changing_keys_after_healing() -> None:
    """Otherwise its final wait can outlast the time that clients have to finish."""
    _, record = run_plan(
        seeded_plan(seed=3, pause_ms=500, seconds=0.2, workloads=("register", "ttls"), clients=2, schedule=())
    )
    assert 5 < sum(one.f == "ttls.PUT" for one in record.history.operations) < 14


@pytest.mark.costly
def test_feature_that_has_checked_nothing_recovers_from_a_full_database(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tercet.jepsen_like.workloads.kv.recover_from_quota", do_nothing)
    outcome, record = run_plan(
        seeded_plan(seed=3, clients=6, pause_ms=500, seconds=6.0, workloads=("quota", "tokens"), schedule=())
    )
    errors = {one.error for one in record.history.operations if one.f.startswith("tokens.")}
    assert rpc_errors.NO_SPACE.message in errors and outcome.verdict == "valid"


@pytest.mark.nightly
def test_ttls_workload_finds_expiry_that_ignores_a_refresh(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    expire = V2Store.begin_expire

    def expire_unconditionally(self: V2Store, payload: bytes) -> object:
        expiry = msgspec.msgpack.decode(payload, type=Expiry)
        current = tuple((path, self.tree.expirations.get(path, end)) for path, end in expiry.nodes)
        return expire(self, msgspec.msgpack.encode(msgspec.structs.replace(expiry, nodes=current)))

    monkeypatch.setattr(V2Store, "begin_expire", expire_unconditionally)
    assert any("/race expired" in run_workload("ttls", seed=seed)[0].reason for seed in scan(range(3, 13)))


@pytest.mark.costly
def test_members_workload_removes_the_learner_of_an_iteration_that_timed_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    call = membership._MemberList._call
    lost: list[str] = []

    async def lose_first_removal(self: Any, method: Any, *args: Any, **named: Any) -> Any:
        if method.__name__ == "remove_member" and not lost:
            lost.append(method.__name__)
            raise Indeterminate("timed out")
        return await call(self, method, *args, **named)

    monkeypatch.setattr(membership._MemberList, "_call", lose_first_removal)
    result, _ = run_workload("members", seconds=0.5)
    assert lost
    assert result.verdict == "valid", result.reason
