"""The retry policy's decision for each kind of failure."""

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
def test_reads_are_retried_but_writes_only_if_not_processed(
    error: TercetError, read: RetryDecision, write: RetryDecision
) -> None:
    assert begun(idempotent=True).judge(error, has_token=False) == read
    assert begun(idempotent=False).judge(error, has_token=False) == write


def test_learner_rejection_is_retried_on_a_few_other_endpoints() -> None:
    attempts = begun()
    verdicts = [attempts.judge(NOT_SUPPORTED_FOR_LEARNER, has_token=False) for _ in range(5)]
    assert verdicts[:2] == [ELSEWHERE, ELSEWHERE]
    assert verdicts[-1] == END_AND_LEAVE


def test_invalid_token_is_renewed_once() -> None:
    attempts, error = begun(), rpc_error(16, "etcdserver: invalid auth token")
    assert attempts.judge(error, has_token=True) == LOG_IN
    assert attempts.judge(error, has_token=True) == END


def test_missing_user_triggers_one_login_if_there_are_credentials() -> None:
    attempts, error = begun(), rpc_error(3, "etcdserver: user name is empty")
    assert attempts.judge(error, has_token=False, has_login=True) == LOG_IN
    assert attempts.judge(error, has_token=False, has_login=True) == END
    assert begun().judge(error, has_token=False, has_login=False) == END


def test_invalid_token_error_without_a_token_is_final() -> None:
    assert begun().judge(rpc_error(16, "etcdserver: invalid auth token"), has_token=False) == END


def test_stale_auth_revision_is_retried_up_to_a_limit() -> None:
    attempts, error = begun(), rpc_error(3, "etcdserver: revision of auth store is old")
    verdicts = [attempts.judge(error, has_token=True) for _ in range(200)]
    assert verdicts[0] == LOG_IN
    assert verdicts[-1] == END


def test_sent_request_has_unknown_outcome_unless_reported_not_processed() -> None:
    attempts = RetryState("/a/B", b"", False)
    assert attempts.last is None
    attempts.begin()
    assert isinstance(attempts.last, RequestTimedOut)
    attempts.judge(NotProcessed("refused"), has_token=False)
    assert isinstance(attempts.last, NotProcessed)
