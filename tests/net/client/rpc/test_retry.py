"""The retry policy's decision for each kind of failure."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from tercet.core.errors import OutcomeUnknown, TercetError, Unavailable
from tercet.core.rpc_errors import (
    INVALID_AUTH_TOKEN,
    NO_LEADER,
    NOT_SUPPORTED_FOR_LEARNER,
    PAUSED,
    PERMISSION_DENIED,
    TIMEOUT,
    TIMEOUT_LEADER_FAIL,
    UNFIT,
    USER_EMPTY,
)
from tercet.net.client.rpc.errors import ConnectionLost, NotProcessed, RequestTimedOut, rpc_error
from tercet.net.client.rpc.hedge import SentRequest
from tercet.net.client.rpc.retry import (
    LEARNERS_MAX,
    STALE_AUTH_RETRIES_MAX,
    RetryDecision,
    RetryState,
    timeout_error,
)
from tercet.net.client.rpc.values import Delete, Get, Put, Txn
from tercet.net.common.quorum_advice import LOST_QUORUM_ADVICE

UNAVAILABLE, UNKNOWN = 14, 2
FAIL_OVER = RetryDecision(switch_endpoint=True)
GIVE_UP = RetryDecision(give_up=True)
GIVE_UP_AND_SWITCH = RetryDecision(switch_endpoint=True, give_up=True)
LOG_IN = RetryDecision(log_in=True)


def sent_state(idempotent: bool = False) -> RetryState:
    state = RetryState("/a/B", b"", idempotent)
    state.begin()
    return state


@pytest.mark.parametrize(
    ("error", "read", "write"),
    [
        (NotProcessed("refused"), FAIL_OVER, FAIL_OVER),
        (ConnectionLost("gone"), FAIL_OVER, GIVE_UP_AND_SWITCH),
        (rpc_error(UNAVAILABLE, "the server says no"), FAIL_OVER, GIVE_UP_AND_SWITCH),
        (rpc_error(UNAVAILABLE, "etcdserver: request timed out"), FAIL_OVER, GIVE_UP_AND_SWITCH),
        (rpc_error(UNAVAILABLE, "etcdserver: leader changed"), RetryDecision(), GIVE_UP),
        (rpc_error(4, "context deadline exceeded"), FAIL_OVER, GIVE_UP_AND_SWITCH),
        (rpc_error(UNKNOWN, "auth: user name is empty"), GIVE_UP, GIVE_UP),
        (PERMISSION_DENIED, GIVE_UP, GIVE_UP),
        (USER_EMPTY, GIVE_UP, GIVE_UP),
        (PAUSED, FAIL_OVER, FAIL_OVER),
        (UNFIT, FAIL_OVER, FAIL_OVER),
        (NO_LEADER, GIVE_UP_AND_SWITCH, GIVE_UP_AND_SWITCH),
        (TIMEOUT_LEADER_FAIL, RetryDecision(), GIVE_UP),
    ],
)
def test_reads_are_retried_but_writes_only_if_not_processed(
    error: TercetError, read: RetryDecision, write: RetryDecision
) -> None:
    assert sent_state(idempotent=True).decide(error, has_token=False) == read
    assert sent_state(idempotent=False).decide(error, has_token=False) == write


def test_learner_rejection_is_retried_on_a_few_other_endpoints() -> None:
    state = sent_state()
    decisions = [state.decide(NOT_SUPPORTED_FOR_LEARNER, has_token=False) for _ in range(LEARNERS_MAX + 1)]
    assert decisions == [FAIL_OVER] * LEARNERS_MAX + [GIVE_UP_AND_SWITCH]


def test_invalid_token_is_renewed_twice() -> None:
    state, error = sent_state(), rpc_error(16, "etcdserver: invalid auth token")
    assert state.decide(error, has_token=True) == LOG_IN
    assert state.decide(error, has_token=True) == LOG_IN
    assert state.decide(error, has_token=True) == GIVE_UP


def test_missing_user_triggers_two_logins_if_there_are_credentials() -> None:
    state, error = sent_state(), rpc_error(3, "etcdserver: user name is empty")
    assert state.decide(error, has_token=False, has_login=True) == LOG_IN
    assert state.decide(error, has_token=False, has_login=True) == LOG_IN
    assert state.decide(error, has_token=False, has_login=True) == GIVE_UP
    assert sent_state().decide(error, has_token=False, has_login=False) == GIVE_UP


def test_invalid_token_error_without_a_token_is_final() -> None:
    assert sent_state().decide(rpc_error(16, "etcdserver: invalid auth token"), has_token=False) == GIVE_UP


def test_stale_auth_revision_is_retried_up_to_a_limit() -> None:
    state, error = sent_state(), rpc_error(3, "etcdserver: revision of auth store is old")
    decisions = [state.decide(error, has_token=True) for _ in range(STALE_AUTH_RETRIES_MAX + 1)]
    assert decisions == [LOG_IN] * STALE_AUTH_RETRIES_MAX + [GIVE_UP]


def test_sent_request_has_unknown_outcome_unless_reported_not_processed() -> None:
    state = RetryState("/a/B", b"", False)
    assert state.error_at_timeout() is None
    state.begin()
    assert isinstance(state.error_at_timeout(), RequestTimedOut)
    state.decide(NotProcessed("refused"), has_token=False)
    assert isinstance(state.error_at_timeout(), NotProcessed)


def test_write_with_unknown_outcome_is_not_retried_even_if_an_earlier_attempt_was_rejected() -> None:
    state = sent_state()
    assert state.decide(NotProcessed("refused"), has_token=False) == FAIL_OVER
    state.begin()
    assert state.decide(ConnectionLost("gone"), has_token=False) == GIVE_UP_AND_SWITCH


def test_other_rejections_cause_no_login() -> None:
    assert sent_state().decide(PERMISSION_DENIED, has_token=True, has_login=True) == GIVE_UP


@pytest.mark.parametrize("rejection", [NotProcessed("refused"), INVALID_AUTH_TOKEN])
def test_timeout_after_a_rejection_keeps_an_earlier_unknown_outcome(rejection: TercetError) -> None:
    state = sent_state(idempotent=True)
    state.decide(rejection, has_token=True)
    assert isinstance(state.error_at_timeout(), Unavailable)
    state.decide(TIMEOUT, has_token=True)
    state.decide(rejection, has_token=True)
    assert state.error_at_timeout() == TIMEOUT


def test_rejection_is_definite_unless_a_write_may_have_been_applied() -> None:
    read = RetryState("/KV/Range", b"", idempotent=True)
    read.decide(TIMEOUT, has_token=False)
    read.check_definite(PERMISSION_DENIED)
    write = RetryState("/KV/Put", b"", idempotent=True)
    write.decide(PAUSED, has_token=False)
    write.check_definite(PERMISSION_DENIED)
    write.decide(TIMEOUT, has_token=False)
    with pytest.raises(OutcomeUnknown):
        write.check_definite(PERMISSION_DENIED)


@pytest.mark.parametrize(
    ("txn", "is_read"),
    [
        (Txn((), (), ()), True),
        (Txn((), (Get(b"a"), Get(b"b")), (Get(b"c"),)), True),
        (Txn((), (Txn((), (Get(b"a"),), ()),), ()), True),
        (Txn((), (Get(b"a"), Put(b"b")), ()), False),
        (Txn((), (Get(b"a"),), (Delete(b"b"),)), False),
        (Txn((), (), (Txn((), (Get(b"a"),), (Put(b"b"),)),)), False),
    ],
)
def test_transaction_is_a_read_unless_a_branch_writes(txn: Txn, is_read: bool) -> None:
    message = txn.request().SerializeToString()
    state = RetryState("/KV/Txn", message, idempotent=False)
    assert state.decide(TIMEOUT, has_token=False) == (FAIL_OVER if is_read else GIVE_UP_AND_SWITCH)
    with nullcontext() if is_read else pytest.raises(OutcomeUnknown):
        state.check_definite(PERMISSION_DENIED)
    assert SentRequest("/KV/Txn", message, (), 0.0).is_write != is_read


def test_timeout_names_the_method_and_blames_the_quorum_only_without_a_leader() -> None:
    assert "Put" in str(timeout_error("/KV/Put"))
    assert LOST_QUORUM_ADVICE not in str(sent_state().error_at_timeout())
    assert LOST_QUORUM_ADVICE in str(sent_state().error_at_timeout(lacks_leader=True))
