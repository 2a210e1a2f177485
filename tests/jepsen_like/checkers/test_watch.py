"""The watch checker: each guarantee, upheld and violated."""

import random

import pytest
from msgspec.structs import replace

from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.checkers.kubernetes import normalize_to_etcd
from tercet.jepsen_like.checkers.watch import without_progress
from tercet.jepsen_like.history.etcd_ranges import in_range
from tercet.jepsen_like.history.format import (
    Header,
    History,
    Kv,
    Operation,
    Response,
    View,
    Watch,
    WatchBatch,
    WatchEvent,
)
from tercet.sim.common.objects import ObjectId

from tests.support.plugins.tiers import nightly

A2 = Kv("a", "1", 2, 2, 1)
A3 = Kv("a", "2", 2, 3, 2)
B4 = Kv("b", "1", 4, 4, 1)
A6 = Kv("a", "3", 6, 6, 1)
GONE = Kv("a", "", 0, 5, 0)
A3_ANEW = Kv("a", "2", 3, 3, 1)
GONE_EARLY = Kv("a", "", 0, 3, 0)


def put(at: int, kv: Kv) -> Operation:
    return Operation(1, "put", at, at + 1, "ok", key=kv.key, value=kv.value, result=Response(kv.mod_revision))


OPERATIONS = (
    put(10, A2),
    put(20, A3),
    put(30, B4),
    Operation(1, "delete", 40, 41, "ok", key="a", result=Response(5, count=1)),
    put(50, A6),
)
EVENTS = (
    WatchEvent("put", A2),
    WatchEvent("put", A3, A2),
    WatchEvent("delete", GONE, A3),
    WatchEvent("put", A6),
)


def batches(*events: WatchEvent) -> tuple[WatchBatch, ...]:
    return tuple(WatchBatch(100 + n, event.kv.mod_revision, (event,)) for n, event in enumerate(events))


def check(watch: Watch) -> str:
    verdict = check_history(History(OPERATIONS, (watch,)))
    assert (verdict.verdict == "valid") == (not verdict.reason)
    return verdict.reason and f"{verdict.property}: {verdict.reason}"


def watch(*received: WatchBatch, **options: object) -> Watch:
    fields: dict[str, object] = {"start_revision": 2, "prev_kv": True, **options}
    return Watch(7, "a", 1, batches=received, **fields)  # type: ignore[arg-type]


def test_correct_watch_is_valid() -> None:
    progress = WatchBatch(200, 6)
    assert check(watch(*batches(*EVENTS), progress)) == ""


def test_watch_may_end_early() -> None:
    assert check(watch(*batches(*EVENTS[:2]))) == ""


def test_watch_without_start_revision_starts_after_its_creation() -> None:
    assert check(watch(*batches(*EVENTS[2:]), start_revision=0, created_revision=3)) == ""
    assert "reliable" in check(watch(*batches(*EVENTS[3:]), start_revision=0, created_revision=3))


@pytest.mark.parametrize(
    ("promise", "received"),
    [
        ("unique", batches(EVENTS[0], EVENTS[1], EVENTS[1])),
        ("ordered", batches(EVENTS[1], EVENTS[0])),
        ("reliable", batches(EVENTS[0], *EVENTS[2:])),
        ("bookmarkable", (WatchBatch(90, 3), *batches(*EVENTS[1:]))),
        ("reliable", batches(WatchEvent("put", replace(A2, value="9")))),
        ("reliable", batches(EVENTS[0], WatchEvent("delete", GONE_EARLY, A2))),
        ("is_create", batches(EVENTS[0], WatchEvent("put", A3_ANEW, A2))),
        ("prev_kv", batches(EVENTS[0], WatchEvent("put", A3))),
        ("prev_kv", batches(EVENTS[0], EVENTS[1], WatchEvent("delete", GONE, A2))),
    ],
)  # fmt: skip
def test_violated_guarantee_is_named(promise: str, received: tuple[WatchBatch, ...]) -> None:
    reason = check(watch(*received))
    assert reason, "the watch must not pass"
    # Watch events are evidence, so a wrong value may be reported as a wrong revision instead.
    assert promise in reason or "revision" in reason


def test_missing_event_names_the_first_response_that_has_passed_it() -> None:
    later = (WatchBatch(200, 6, EVENTS[3:]), WatchBatch(201, 6))
    after_event = check(watch(*batches(EVENTS[0], EVENTS[2]), *later))
    assert after_event.endswith("'a' at revision 3 is missing, but revision 5 was delivered")
    after_progress = check(watch(*batches(EVENTS[0]), WatchBatch(150, 4), *later))
    assert "progress notification for revision 4, 'a' at revision 3 was still undelivered" in after_progress


def test_premature_progress_has_one_cause_for_late_and_lost_events() -> None:
    late = check(watch(WatchBatch(90, 5), *batches(*EVENTS)))
    never = check(watch(WatchBatch(90, 5)))
    assert late.startswith(
        "bookmarkable: the watch of process 7 on 'a' is wrong: after a progress notification"
    )
    assert "for revision 5, 'a' at revision 2 was still undelivered; it arrived later" in late
    assert never.startswith("bookmarkable: ")
    assert never.endswith("it never arrived")


@pytest.mark.parametrize(
    ("recorded", "bound"),
    [
        (watch(WatchBatch(90, 3), start_revision=5), "its start revision 5"),
        (watch(WatchBatch(90, 2), start_revision=0, created_revision=3), "its start revision 4"),
        (watch(*batches(*EVENTS[:2]), WatchBatch(200, 2)), "revision 3, which it had already reached"),
        (
            watch(*batches(*EVENTS[:2]), WatchBatch(200, 4), WatchBatch(201, 3)),
            "revision 4, which it had already reached",
        ),
    ],
)
def test_progress_that_moves_the_resume_revision_backward_is_invalid(recorded: Watch, bound: str) -> None:
    reason = check(recorded)
    assert reason.startswith("monotonic progress: ")
    assert reason.endswith(bound)


def test_progress_that_keeps_the_resume_revision_is_valid() -> None:
    assert check(watch(WatchBatch(90, 4), start_revision=5)) == ""
    assert check(watch(WatchBatch(90, 3), start_revision=0, created_revision=3)) == ""
    assert check(watch(*batches(*EVENTS[:2]), WatchBatch(200, 3), WatchBatch(201, 3))) == ""


def test_ignoring_progress_still_finds_missing_events() -> None:
    early = History(OPERATIONS, (watch(WatchBatch(90, 5), *batches(*EVENTS)),))
    assert check_history(early).verdict == "invalid"
    assert check_history(without_progress(early)).verdict == "valid"
    lost = History(OPERATIONS, (watch(WatchBatch(90, 5), *batches(EVENTS[0], *EVENTS[2:])),))
    assert "'a' at revision 3 is missing" in check_history(without_progress(lost)).reason


def test_missing_deletion_at_the_start_revision_has_its_own_message() -> None:
    """Old etcd versions drop it when that revision is compacted."""
    lost = History(OPERATIONS, (watch(*batches(WatchEvent("put", A6)), start_revision=5),))
    verdict = check_history(lost)
    assert "the deletion of 'a' at revision 5, its start revision, is missing" in verdict.reason
    assert verdict.objects == (ObjectId.key("a"), ObjectId.revision(5))
    assert verdict.expected == "an event for the deletion of 'a' at revision 5"


def test_event_before_the_start_revision_is_invalid() -> None:
    assert "resumable" in check(watch(*batches(*EVENTS), start_revision=3))


def test_filtered_event_is_invalid() -> None:
    assert "filtered" in check(watch(*batches(*EVENTS), filters=("delete",)))
    wanted = batches(EVENTS[0], EVENTS[1], EVENTS[3])
    assert check(watch(*wanted, filters=("delete",))) == ""


def test_revision_split_across_batches_is_invalid() -> None:
    swap = (
        Operation(1, "put", 10, 11, "ok", key="a", value="1", result=Response(2)),
        Operation(1, "put", 20, 21, "ok", key="b", value="1", result=Response(3)),
        Operation(1, "delete", 30, 31, "ok", key="a", range_end="c", result=Response(4, count=2)),
    )
    gone = [WatchEvent("delete", Kv(key, "", 0, 4, 0)) for key in "ab"]
    together = Watch(7, "a", 1, range_end="c", start_revision=4, batches=(WatchBatch(50, 4, tuple(gone)),))
    apart = Watch(7, "a", 1, range_end="c", start_revision=4, batches=batches(*gone))
    assert check_history(History(swap, (together,))).verdict == "valid"
    assert "atomic" in check_history(History(swap, (apart,))).property


def test_read_older_than_a_delivered_event_is_invalid() -> None:
    recorded = Watch(7, "a", 1, start_revision=2, batches=batches(*EVENTS[:2]))  # delivered at 100 and 101
    old = Operation(2, "get", 15, 16, "ok", key="a", result=Response(2, kvs=(A2,), count=1))
    stale = replace(old, invoke=105, returned=106)
    lost = (OPERATIONS[0], Operation(1, "put", 20, key="a", value="2"))
    assert check_history(History((*lost, old), (recorded,))).verdict == "valid"
    found = check_history(History((*lost, stale), (recorded,)))
    assert "a watch had seen revision 3" in found.reason


def test_event_before_its_write_is_invalid() -> None:
    early = Watch(7, "a", 1, start_revision=2, batches=(WatchBatch(5, 2, EVENTS[:1]),))
    found = check_history(History(OPERATIONS, (early,)))
    assert found.verdict == "invalid"
    assert "before it was invoked" in found.reason


def test_watch_event_is_evidence_for_an_indeterminate_put() -> None:
    lost = (OPERATIONS[0], Operation(1, "put", 20, key="a", value="2"), *OPERATIONS[2:])
    recorded = Watch(7, "a", 1, start_revision=2, batches=batches(*EVENTS))
    assert check_history(History(lost, (recorded,))).verdict == "valid"
    wrong = (EVENTS[0], WatchEvent("put", replace(A3, value="other")), *EVENTS[2:])
    found = check_history(History(lost, (replace(recorded, batches=batches(*wrong)),)))
    assert found.verdict == "invalid"
    assert "other" in found.reason


@pytest.mark.parametrize(("created", "verdict"), [(3, "valid"), (4, "invalid")])
def test_event_create_revision_constrains_gaps(created: int, verdict: str) -> None:
    """Revisions 2 and 3 come from two indeterminate puts or from feature workloads."""
    history = History(
        (
            Operation(1, "put", 1, None, "info", key="a", value="1"),
            Operation(2, "put", 2, None, "info", key="b", value="2"),
            Operation(3, "get", 3, 10, "ok", key="b", result=Response(3, (), 1), view=View(count_only=True)),
            Operation(3, "put", 11, 12, "ok", key="a", value="3", result=Response(4)),
            Operation(5, "leases.checked", 13, 14, "ok", value=1),
        ),
        (
            Watch(
                4, "a", 3, start_revision=4, created_revision=3,
                batches=(WatchBatch(13, 4, (WatchEvent("put", Kv("a", "3", created, 4, 2)),)),),
            ),
        ),
        Header(features=("leases",)),
    )  # fmt: skip
    found = check_history(history)
    assert found.verdict == verdict, found.reason
    assert verdict == "valid" or found.checker == "watch"


def test_missing_event_counts_against_a_guess_not_the_watch() -> None:
    """One of two indeterminate writes took effect, and a watch on one of their keys has no event."""
    lost = (Operation(1, "put", 10, key="a", value="1"), Operation(2, "put", 11, key="b", value="1"))
    history = History((*lost, put(50, Kv("c", "1", 3, 3, 1))), (watch(WatchBatch(60, 3)),))
    assert check_history(history).verdict == "valid"
    known = replace(history, operations=(put(10, A2), *history.operations[1:]))
    assert "'a' at revision 2 was still undelivered" in check_history(known).reason


def test_missed_event_is_blamed_on_the_watch_not_the_data() -> None:
    """Two indeterminate writes took effect, but a watch on all keys reports only the second."""
    lost = (Operation(1, "put", 10, key="a", value="1"), Operation(2, "put", 11, key="a", value="2"))
    received = batches(WatchEvent("put", A3), WatchEvent("put", B4))
    history = History((*lost, put(50, B4)), (watch(*received, range_end="z", prev_kv=False),))
    found = check_history(history)
    assert found.checker == "watch" and found.watch is not None
    assert found.watch.invoke == history.watches[0].invoke
    assert "'a' at revision 2 is missing" in found.reason
    whole = watch(*batches(WatchEvent("put", A2)), *received, range_end="z", prev_kv=False)
    assert check_history(replace(history, watches=(whole,))).verdict == "valid"


@pytest.mark.parametrize(("created", "verdict"), [(2, "valid"), (3, "valid"), (5, "valid"), (6, "invalid")])
def test_deletion_prev_kv_constrains_gaps(created: int, verdict: str) -> None:
    """Indeterminate writes created revisions 2, 3, 5 and 8. One of the first three created "a"."""
    last = Kv("a", "2", created, 7, 2)
    operations = (
        Operation(4, "put", 10, key="b", value="1"),
        Operation(5, "put", 11, key="a", value="1"),
        Operation(6, "put", 12, key="b", value="2"),
        Operation(1, "put", 9, 20, "ok", key="b", value="3", result=Response(4)),
        Operation(1, "delete", 30, 31, "ok", key="b", result=Response(6, count=1)),
        Operation(7, "delete", 40, key="a"),
        Operation(1, "put", 41, 50, "ok", key="a", value="2", result=Response(7)),
        Operation(1, "get", 60, 61, "ok", key="b", result=Response(8, count=0)),
    )
    received = WatchBatch(80, 8, (WatchEvent("delete", Kv("a", "", 0, 8, 0), last),))
    history = History(operations, (watch(received, start_revision=8),))
    assert check_history(history).verdict == verdict


def test_watch_must_deliver_an_indeterminate_write_that_has_no_alternative() -> None:
    """The watch does not cover "c", but only the put of "a" can have created revision 3."""
    operations = (put(10, Kv("c", "1", 2, 2, 1)), Operation(2, "put", 20, key="a", value="1"), put(30, B4))
    received = watch(*batches(WatchEvent("put", B4)), range_end="c")
    assert "'a' at revision 3 is missing" in check_history(History(operations, (received,))).reason


@pytest.mark.parametrize(("key", "progress", "verdict"), [
    ("b", 3, "valid"), ("a", 3, "invalid"), ("b", 4, "invalid"), ("b", 1 << 60, "invalid"),
])  # fmt: skip
def test_progress_needs_writes_that_explain_its_revision(key: str, progress: int, verdict: str) -> None:
    operations = (put(10, A2), Operation(2, "put", 20, key=key, value="2"))
    received = watch(WatchBatch(60, progress), start_revision=3)
    assert check_history(History(operations, (received,))).verdict == verdict


def sparsely_observed(seed: int) -> History:
    """Return a correct history with many indeterminate writes, and watches on parts of it."""
    rng = random.Random(seed)
    ranges = [("a", ""), ("b", ""), ("c", ""), ("a", "c"), ("b", "d"), ("a", "d")]
    store: dict[str, Kv] = {}
    operations: list[Operation] = []
    log: dict[int, list[WatchEvent]] = {}
    for number in range(rng.randrange(4, 12)):
        f = rng.choice(["put", "put", "delete"])
        key, end = rng.choice(ranges[:3] if f == "put" else ranges)
        value = str(number) if f == "put" else None
        operations.append(Operation(number, f, 10 * number, key=key, value=value, range_end=end))
        fate = rng.choice(["acknowledged", "applied", "dropped"])
        if fate == "dropped":
            continue
        revision, old = len(log) + 2, store.get(key)
        if value is not None:
            created, version = (old.create_revision, old.version + 1) if old else (revision, 1)
            store[key] = Kv(key, value, created, revision, version)
            events = [WatchEvent("put", store[key], old)]
        else:
            deleted = sorted(one for one in store if in_range(one, key, end))
            events = [WatchEvent("delete", Kv(one, "", 0, revision, 0), store.pop(one)) for one in deleted]
        if events:
            log[revision] = events
        if fate == "acknowledged":
            response = Response(len(log) + 1, count=len(events) if f == "delete" else 0)
            operations[-1] = replace(operations[-1], returned=10 * number + 1, outcome="ok", result=response)
    watches = []
    for _ in range(rng.randrange(1, 3) if log else 0):
        (key, end), prev_kv = rng.choice(ranges), rng.random() < 0.3
        filters = rng.choice([(), (), ("put",), ("delete",)])
        first, last = sorted(rng.choices(list(log), k=2))
        received = []
        for revision in range(first, last + 1):
            matching = [e for e in log[revision] if in_range(e.kv.key, key, end) and e.f not in filters]
            sent = tuple(event if prev_kv else replace(event, prev=None) for event in matching)
            if sent or rng.random() < 0.5:
                received.append(WatchBatch(200 + revision, revision, sent))
        options = {"start_revision": first, "range_end": end, "prev_kv": prev_kv, "filters": filters}
        watches.append(replace(watch(*received, **options), key=key))
    return History(tuple(operations), tuple(watches))


@pytest.mark.costly
@pytest.mark.parametrize("seeds", [1000, nightly(5000)])
def test_no_choice_among_indeterminate_writes_is_held_against_a_correct_watch(seeds: int) -> None:
    reasons = {seed: check_history(sparsely_observed(seed)).reason for seed in range(seeds)}
    assert {seed: reason for seed, reason in reasons.items() if reason} == {}


def test_fields_that_kubernetes_does_not_need_are_optional() -> None:
    """Versions may be 0, and deletions may include the create revision."""
    bare = [replace(kv, version=0) for kv in (A2, A3, A6)]
    gone = Kv("a", "", 2, 5, 0)
    events = (
        WatchEvent("put", bare[0]), WatchEvent("put", bare[1], bare[0]), WatchEvent("delete", gone, bare[1]),
        WatchEvent("put", bare[2]),
    )  # fmt: skip
    history = History(OPERATIONS, (watch(*batches(*events)),))
    assert check_history(history).verdict == "invalid"
    assert check_history(normalize_to_etcd(history)).verdict == "valid"
    lost = History(OPERATIONS, (watch(*batches(events[0], *events[2:])),))
    assert "'a' at revision 3 is missing" in check_history(normalize_to_etcd(lost)).reason


@pytest.mark.parametrize("name", ["reliable", "unique"])
def test_counterexample_has_only_the_events_that_matter(name: str) -> None:
    revisions = range(2, 1002)
    puts = tuple(Operation(1, "put", 2 * r, 2 * r + 1, "ok", "a", str(r), Response(r)) for r in revisions)
    delivered = (
        [r for r in revisions if r != 500] if name == "reliable" else [*revisions[:600], *revisions[599:]]
    )
    received = (
        WatchBatch(5000 + n, r, (WatchEvent("put", Kv("a", str(r), 2, r, r - 1)),))
        for n, r in enumerate(delivered)
    )
    found = check_history(History(puts, (watch(*received, prev_kv=False),)))
    assert found.property == name and found.watch is not None
    assert len(found.watch.batches) == (1 if name == "reliable" else 2) and len(found.core) == 1
