"""The replicated lessor, and the leader's deadline heap against a reference model."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core import rpc_errors
from tercet.core.lease.deadlines import Deadlines
from tercet.core.lease.lessor import MAX_TTL, Lessor, minimum_ttl


@pytest.mark.parametrize(("election_timeout_ms", "seconds"), [(1000, 2), (100, 1), (2000, 3), (2001, 4)])
def test_minimum_ttl_is_one_and_a_half_election_timeouts(election_timeout_ms: int, seconds: int) -> None:
    assert minimum_ttl(election_timeout_ms) == seconds


def test_grant_rejects_duplicate_id_zero_id_and_excessive_ttl() -> None:
    lessor = Lessor()
    assert lessor.grant(7, MAX_TTL) is None
    assert lessor.grant(7, 10) == rpc_errors.LEASE_EXISTS
    assert lessor.grant(8, MAX_TTL + 1) == rpc_errors.LEASE_TTL_TOO_LARGE
    assert lessor.grant(0, 10) == rpc_errors.LEASE_NOT_FOUND
    assert [lease.id for lease in lessor] == [7]


def test_take_granted_returns_each_existing_lease_once() -> None:
    lessor = Lessor()
    lessor.grant(1, 10)
    lessor.grant(2, 10)
    lessor.remove(1)
    assert [lease.id for lease in lessor.take_granted()] == [2]
    assert lessor.take_granted() == []


def test_take_granted_discards_the_grants_of_earlier_terms() -> None:
    lessor = Lessor()
    for lease_id, term in [(9, 1), (4, 2), (7, 2), (5, 3)]:
        lessor.grant(lease_id, 10, term)
    assert [lease.id for lease in lessor.take_granted(2)] == [4, 7, 5]
    assert lessor.take_granted() == []


def test_take_removed_returns_once_each_lease_that_was_taken_as_granted() -> None:
    lessor = Lessor()
    lessor.grant(1, 10)
    lessor.take_granted()
    lessor.grant(2, 10)
    for lease_id in (1, 1, 2, 3):
        lessor.remove(lease_id)
    assert lessor.take_removed() == [1]
    assert lessor.take_removed() == []


def test_keys_attach_only_to_existing_leases() -> None:
    lessor = Lessor()
    lessor.grant(1, 10)
    lessor.attach(1, b"a")
    lessor.attach(2, b"b")
    lessor.detach(1, b"zz")
    lessor.detach(2, b"b")
    lessor.checkpoint(2, 5)
    lease = lessor.get(1)
    assert lease is not None and list(lease.keys) == [b"a"]
    lessor.detach(1, b"a")
    assert not lease.keys


def test_checkpoint_cannot_extend_a_lease() -> None:
    lessor = Lessor()
    lessor.grant(1, 10)
    lessor.checkpoint(1, 99)
    lease = lessor.get(1)
    assert lease is not None and lease.remaining == 10
    lessor.checkpoint(1, 4)
    assert lease.remaining == 4


LEASES = st.integers(1, 6)
TIMES = st.integers(0, 50).map(float)


@given(
    st.lists(st.tuples(st.sampled_from(["set", "drop", "due"]), LEASES, TIMES), max_size=200),
    st.integers(1, 4),
)
def test_deadlines_match_a_dict_model(steps: list[tuple[str, int, float]], limit: int) -> None:
    deadlines, model = Deadlines(), dict[int, float]()
    for step, lease_id, moment in steps:
        if step == "set":
            deadlines.set(lease_id, moment)
            model[lease_id] = moment
        elif step == "drop":
            deadlines.drop(lease_id)
            model.pop(lease_id, None)
        else:
            expected = sorted((end, key) for key, end in model.items() if end <= moment)[:limit]
            assert deadlines.due(moment, limit) == [key for _, key in expected]
        assert deadlines.next_deadline() == min(model.values(), default=None)
        assert len(deadlines) == len(model)
        assert deadlines.get(lease_id) == model.get(lease_id)


def test_repeated_renewals_keep_the_heap_bounded() -> None:
    deadlines = Deadlines()
    for moment in range(10_000):
        deadlines.set(moment % 8, float(moment))
    assert len(deadlines._heap) <= 128
    assert deadlines.due(1e9, 100) == [moment % 8 for moment in range(9_992, 10_000)]


def test_earliest_deadlines_are_due_after_every_renewal() -> None:
    """There are enough renewals to rebuild the heap several times."""
    deadlines = Deadlines[int]()
    for lease_id in (1, 2, 3):
        deadlines.set(lease_id, 0)
    deadlines.set(0, -1)  # stays at the top, so that stale entries accumulate
    for moment in range(300):
        deadlines.set(1 + moment % 3, moment)
        assert deadlines.due(moment, 1) == [0]
    assert deadlines.due(300, 3) == [0, 1, 2]


def test_renewing_many_leases_takes_a_linear_number_of_comparisons() -> None:
    comparisons = 0

    class Time(float):
        def __lt__(self, other: float) -> bool:
            nonlocal comparisons
            comparisons += 1
            return super().__lt__(other)

    deadlines = Deadlines[int]()
    for moment in range(2_000):
        deadlines.set(moment % 200, Time(moment))
    assert comparisons < 10 * 2_000


def test_cleared_deadlines_are_never_due() -> None:
    deadlines = Deadlines[int]()
    deadlines.set(1, 5)
    deadlines.clear()
    assert (len(deadlines), deadlines.get(1), deadlines.due(9, 9)) == (0, None, [])
