"""The pending proposals of a member: each callback is called exactly once."""

from __future__ import annotations

from tercet.core.rpc_errors import NOT_PROPOSED, STOPPED, TIMEOUT
from tercet.net.replica.pending import PendingProposals


def test_each_proposal_gets_only_its_first_result_and_releases_its_bytes() -> None:
    pending = PendingProposals(100)
    results: list[list[object]] = [[], [], []]
    sequences = [pending.add(results[n].append, deadline, 10**n) for n, deadline in enumerate((1, 1, 9))]
    assert (sequences, pending.total_bytes) == ([101, 102, 103], 111)
    assert pending.expire(1, NOT_PROPOSED, among=(102, 103, 7)) == 1 and pending.total_bytes == 101
    assert pending.expire(1, TIMEOUT) == 1 and pending.total_bytes == 100
    assert not pending.complete(101, STOPPED) and pending.fail((101, 102), STOPPED) == 0
    pending.fail_all(STOPPED)
    assert results == [[TIMEOUT], [NOT_PROPOSED], [STOPPED]]
    assert (len(pending), pending.total_bytes) == (0, 0)


def test_callback_may_add_and_fail_proposals_during_expiry() -> None:
    pending = PendingProposals()
    results: list[object] = []

    def retry(_: object) -> None:
        pending.fail((2,), STOPPED)
        pending.add(results.append, 0, 5)

    pending.add(retry, 0, 1)
    pending.add(results.append, 0, 1)
    assert pending.expire(1, TIMEOUT) == 1
    assert results == [STOPPED] and 3 in pending and pending.total_bytes == 5
