"""What to do after a call failed: try again, elsewhere, with another token, or give up. No I/O.

Whatever drives a call asks here after each failure, so that the client on Trio and the blocking one of the
command line decide alike. A call that never reached a server is tried elsewhere; so is a read whose outcome
is unknown, because reading twice is harmless; a write never is (bug zoo retry-non-idempotent).
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import LEADER_CHANGED, NOT_SUPPORTED_FOR_LEARNER, RpcError
from tercet.core.rpc_errors import Status as Code

from .errors import NotProcessed, RequestTimedOut

__all__ = ["RETRY_SECONDS", "RetryDecision", "RetryState", "too_late", "wants_token"]

#: The pause before another attempt that needs no new token.
RETRY_SECONDS: Final = 0.05
INVALID_TOKEN: Final = "etcdserver: invalid auth token"
NO_NAME: Final = "etcdserver: user name is empty"
OLD_REVISION: Final = "etcdserver: revision of auth store is old"
OVERTAKEN_MAX: Final = 100
LEARNERS_MAX: Final = 3  # asked before it is believed that there is nobody else to ask


def too_late(path: str) -> RequestTimedOut:
    """The error of a call that got no answer within its timeout."""
    return RequestTimedOut(f"no answer to {path.rpartition('/')[2]} in time: do most of the members run?")


def wants_token(refusal: str) -> bool:
    """Whether a refusal, or its text within another, may be answered with a new token: the old one has run
    out, was given out before users or roles changed, or there was none yet."""
    return any(text in refusal for text in (INVALID_TOKEN, NO_NAME, OLD_REVISION))


class RetryDecision(NamedTuple):
    """What follows from a failure. ``leave``: this connection is no good; then raise it, or try again."""

    leave: bool = False
    give_up: bool = False
    log_in: bool = False  # again, and then at once


class RetryState:
    """One call's request, and how its last attempt failed; None: it was never sent.

    Args:
        path: Service and method.
        message: The request's bytes.
        idempotent: Doing it twice is harmless.
    """

    __slots__ = ("_before", "_idempotent", "_learners", "_overtaken", "_renewed", "last", "message", "path")

    def __init__(self, path: str, message: bytes, idempotent: bool) -> None:
        self.path = path
        self.message = message
        self.last: TercetError | None = None
        self._idempotent = idempotent
        self._before: TercetError | None = None
        self._renewed = False  # the token was, once
        self._learners = 0  # how often a learner was asked what it may not do
        self._overtaken = 0  # times that a change of users or roles came between asking and doing

    def begin(self) -> None:
        """It is about to be sent: from now on its outcome is unknown."""
        self._before, self.last = self.last, too_late(self.path)

    def judge(self, error: TercetError, has_token: bool, has_login: bool = False) -> RetryDecision:
        """What follows from ``error``; ``has_token`` when one went with the call, ``has_login`` when
        one can be had by a name."""
        if isinstance(error, NotProcessed):
            self.last = self._before or error
            return RetryDecision(leave=True)
        if isinstance(error, RpcError):
            renewable = {INVALID_TOKEN: has_token, NO_NAME: has_login}.get(error.message, False)
            if renewable and not self._renewed:
                self._renewed = True
                return RetryDecision(log_in=True)
            if error.message == OLD_REVISION and self._overtaken < OVERTAKEN_MAX:
                self._overtaken += 1
                return RetryDecision(log_in=True)
        self.last = error
        lost = not isinstance(error, RpcError) or error.code == Code.UNAVAILABLE
        if error == NOT_SUPPORTED_FOR_LEARNER:  # it has looked at nothing, and others may serve this
            self._learners += 1
            return RetryDecision(leave=True, give_up=self._learners > LEARNERS_MAX)
        # etcd answers reads so that an election has overtaken.
        passing = isinstance(error, OutcomeUnknown) or error == LEADER_CHANGED
        return RetryDecision(leave=lost, give_up=not (lost and self._idempotent and passing))
