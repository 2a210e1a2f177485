"""An anomaly of a feature workload is one sentence about the first difference."""

import pytest
from msgspec.structs import replace

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.workloads.features.mismatch import ModelEvent, describe_mismatch, describe_wrong_event
from tercet.net.client.rpc.values import KeyValue
from tercet.sim.common.objects import ObjectId

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan

ROWS = [
    KeyValue(key=b"k", value=b"v" * 200, create_revision=1, mod_revision=revision, version=revision, lease=0)
    for revision in range(1, 14)
]
EVENTS: list[ModelEvent] = [ModelEvent(row.mod_revision, row.key, row) for row in ROWS]


@pytest.mark.parametrize(("received", "sentence"), [
    (EVENTS[:10] + EVENTS[11:], "the event of revision 11 is missing from the watch"),
    (EVENTS[:-1], "the event of revision 13 is missing from the watch"),
    (EVENTS[:3] + EVENTS[2:], "the event of revision 3 was delivered twice to the watch"),
    ([*EVENTS, ModelEvent(14, b"x", None)],
     "an event of revision 14 for b'x' should not have reached the watch"),
    (EVENTS[::-1], "the event of revision 1 reached the watch out of order"),
    ([ModelEvent(1, b"k", replace(ROWS[0], lease=7))],
     "in the event of revision 1 of the watch, kv.lease: 7, should be 0"),
])  # fmt: skip
def test_first_wrong_event_is_named(received: list[ModelEvent], sentence: str) -> None:
    assert describe_wrong_event("the watch", received, EVENTS).detail == sentence


@pytest.mark.parametrize(("found", "expected", "start"), [
    (0, 1, "rows: 0, should be 1"),
    ([*ROWS[:12], replace(ROWS[12], version=2)], ROWS, "rows[12].version: 2, should be 13"),
    (ROWS[:12], ROWS, "rows[12] is missing: KeyValue("),
    ({"a": ROWS, "b": 1}, {"a": ROWS}, "rows['b'] should not exist: 1"),
    (b"v" * 200 + b"a", b"v" * 200 + b"b", "rows[200:240]: b'a', should be b'b'"),
    (None, ROWS, "rows: None, should be [KeyValue("),
])  # fmt: skip
def test_first_difference_is_named(found: object, expected: object, start: str) -> None:
    sentence = describe_mismatch("rows", found, expected).detail
    assert sentence.startswith(start)
    assert len(sentence) < 120


def test_missing_event_names_its_key_and_what_came_instead() -> None:
    _, objects, expected, seen = describe_wrong_event("the watch", EVENTS[:10] + EVENTS[11:], EVENTS)
    assert objects == (ObjectId.key("k"), ObjectId.revision(11))
    assert expected == "event 11 is the put of 'k' at revision 11"
    assert seen == "event 11 is the put of 'k' at revision 12"


ROW_A = replace(ROWS[0], key=b"g/a")
ROW_B = replace(ROWS[0], key=b"g/b")


@pytest.mark.parametrize(("found", "expected", "key"), [
    ([ROW_A, replace(ROW_B, version=2)], [ROW_A, ROW_B], "g/b"),
    ([ROW_A], [ROW_A, ROW_B], "g/b"),
    (None, ROW_A, "g/a"),
    ({b"g/a": b"1", b"g/b": b"2"}, {b"g/a": b"1", b"g/b": b"3"}, "g/b"),
    ({"action": "set", "node": {"key": "/g/a"}}, {"action": "create", "node": {"key": "/g/a"}}, "/g/a"),
])  # fmt: skip
def test_mismatch_names_the_key_that_differs(found: object, expected: object, key: str) -> None:
    assert describe_mismatch("rows", found, expected).objects == (ObjectId.key(key),)


@pytest.mark.costly
def test_watch_that_skips_an_event_is_reported_in_one_sentence(scan: Scan) -> None:
    for seed in scan(range(1, 10)):
        plan = seeded_plan(
            seed=seed,
            clients=5,
            pause_ms=1000,
            seconds=4.0,
            workloads=("register", "auto-compaction"),
            schedule=(),
            mutation="watch-skips-compacted",
            fail_fast=True,
        )
        outcome, _ = run_plan(plan)
        if "is missing from" in outcome.reason:
            assert outcome.violations[0].detail.startswith("the event of revision ")
            assert len(outcome.violations[0].detail) < 160
            return
    pytest.fail("no watch has missed an event")
