"""What follows from a call's failure, case by case."""

from __future__ import annotations

import pytest

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import NOT_SUPPORTED_FOR_LEARNER, PERMISSION_DENIED
from tercet.net.client.rpc.errors import ConnectionLost, NotProcessed, RequestTimedOut, rpc_error
from tercet.net.client.rpc.retry import RetryDecision, RetryState

UNAVAILABLE, UNKNOWN = 14, 2
ELSEWHERE = RetryDecision(leave=True)
END = RetryDecision(give_up=True)
END_AND_LEAVE = RetryDecision(leave=True, give_up=True)
LOG_IN = RetryDecision(log_in=True)


def begun(idempotent: bool = False) -> RetryState:
    attempts = RetryState("/a/B", b"", idempotent)
    attempts.begin()
    return attempts


@pytest.mark.parametrize(
    ("error", "read", "write"),
    [
        (NotProcessed("refused"), ELSEWHERE, ELSEWHERE),
        (ConnectionLost("gone"), ELSEWHERE, END_AND_LEAVE),
        (rpc_error(UNAVAILABLE, "the server says no"), ELSEWHERE, END_AND_LEAVE),
        (rpc_error(UNAVAILABLE, "etcdserver: request timed out"), ELSEWHERE, END_AND_LEAVE),
        (rpc_error(UNAVAILABLE, "etcdserver: leader changed"), ELSEWHERE, END_AND_LEAVE),
        (rpc_error(UNKNOWN, "auth: user name is empty"), END, END),
        (PERMISSION_DENIED, END, END),
    ],
)
def test_reads_are_tried_elsewhere_and_writes_only_when_nobody_looked_at_them(
    error: TercetError, read: RetryDecision, write: RetryDecision
) -> None:
    assert begun(idempotent=True).judge(error, has_token=False) == read
    assert begun(idempotent=False).judge(error, has_token=False) == write


def test_what_a_learner_does_not_serve_is_asked_of_others_a_few_times() -> None:
    attempts = begun()
    verdicts = [attempts.judge(NOT_SUPPORTED_FOR_LEARNER, has_token=False) for _ in range(5)]
    assert verdicts[:2] == [ELSEWHERE, ELSEWHERE]
    assert verdicts[-1] == END_AND_LEAVE


def test_a_token_is_renewed_once() -> None:
    attempts, error = begun(), rpc_error(16, "etcdserver: invalid auth token")
    assert attempts.judge(error, has_token=True) == LOG_IN
    assert attempts.judge(error, has_token=True) == END


def test_who_has_a_name_says_it_once_it_is_asked_for() -> None:
    attempts, error = begun(), rpc_error(3, "etcdserver: user name is empty")
    assert attempts.judge(error, has_token=False, has_login=True) == LOG_IN
    assert attempts.judge(error, has_token=False, has_login=True) == END
    assert begun().judge(error, has_token=False, has_login=False) == END


def test_without_a_token_there_is_none_to_renew() -> None:
    assert begun().judge(rpc_error(16, "etcdserver: invalid auth token"), has_token=False) == END


def test_changes_of_users_that_overtake_a_call_are_borne_with_for_a_while() -> None:
    attempts, error = begun(), rpc_error(3, "etcdserver: revision of auth store is old")
    verdicts = [attempts.judge(error, has_token=True) for _ in range(200)]
    assert verdicts[0] == LOG_IN
    assert verdicts[-1] == END


def test_what_was_sent_once_is_of_unknown_outcome_until_it_is_known_that_nobody_looked_at_it() -> None:
    attempts = RetryState("/a/B", b"", False)
    assert attempts.last is None
    attempts.begin()
    assert isinstance(attempts.last, RequestTimedOut)
    attempts.judge(NotProcessed("refused"), has_token=False)
    assert isinstance(attempts.last, NotProcessed)
