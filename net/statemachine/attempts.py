"""Count the attempts of calls that may have blocked or stopped an earlier leader (safety rule 9).

A *suspect* is a call that a client retries, a timer that was due when the leader changed, an upgrade, or
one of a leader's first batches of a rewrite. The leader runs one only after an entry with an ``Attempt`` has
taken effect. The entry with the outcome deletes that row. A leader that finds the row therefore knows of an
attempt without an outcome.

An ordinary crash or election also leaves such a row. So the leader asks the member that made the attempt
whether its process ended inside the call (``UserCode.has_stopped_in``). Only then does the attempt count as a
failure, or if that member does not respond (``server.machines.attempt_checks``). One attempt is replicated at
a time, so that a member which stays down does not make other calls fail.

Equal calls of one user share a row, so that a caller which repeats a harmful call gets the same rejection.
But all calls of a method without arguments are equal. An attempt whose member does not respond therefore
delays and fails only its own request. The next request with an equal call gets an attempt. If the member of
that one does not respond either, all equal calls wait.
"""

from __future__ import annotations

from enum import Enum, auto
from hashlib import blake2b
from typing import Final

import msgspec

from .layout import ATTEMPTS, PendingRows

__all__ = [
    "ATTEMPTS_MAX",
    "FAILURES_MAX",
    "GIVEN_UP",
    "Attempts",
    "Decision",
    "Suspect",
    "code_identity",
    "suspect",
]

#: A suspect is given up after this many attempts that have stopped a member.
FAILURES_MAX: Final = 2
#: It is also given up after this many counted attempts without an outcome, whatever the members report. A
#: call can end the process just after it has returned.
ATTEMPTS_MAX: Final = 8
#: Follows the name of such a call in a message.
GIVEN_UP: Final = "was not run again, because members stopped or were blocked during its earlier attempts"
_KEPT_SECONDS: Final = 600.0  # an attempt whose caller has not come back
_REJECTED_SECONDS: Final = 60.0  # retries of equal calls share a rejection for this long


class Decision(Enum):
    """What a leader does with a suspect."""

    RUN = auto()
    GIVE_UP = auto()
    AWAIT_ENTRY = auto()  # its attempt is being replicated
    AWAIT_TURN = auto()  # the attempt of another suspect is being replicated
    AWAIT_MEMBER = auto()  # the member that made the last attempt has not reported on it


class Suspect(msgspec.Struct, frozen=True):
    """The place of the row of a suspect."""

    group: str
    key: bytes
    is_upgrade: bool  # every attempt is counted, and a rejection lasts
    request: bytes = b""  # distinguishes the requests with equal calls; b"": this is not a call


class Attempt(msgspec.Struct, frozen=True, array_like=True):
    """The last attempt of a suspect."""

    count: int  # of the attempts in the log
    failures: int  # earlier attempts that have stopped a member
    member: int  # 0: the suspect was given up
    time: float  # a value of ``Time.elapsed``
    is_upgrade: bool
    request: bytes  # the only request that is blamed if the member does not respond; b"": all are


def suspect(machine: str, *identity: object, is_upgrade: bool = False, request: object = None) -> Suspect:
    """Return the suspect that ``identity`` distinguishes in a state machine.

    Args:
        identity: Values that msgpack can encode.
        request: For a call, such a value that only the attempts of one request have in common.
    """
    return Suspect(
        machine + ATTEMPTS, _hash(identity), is_upgrade, b"" if request is None else _hash(request)
    )


def _hash(value: object) -> bytes:
    return blake2b(msgspec.msgpack.encode(value), digest_size=16).digest()


def code_identity(function: object) -> tuple[object, ...]:
    """Return what changes with the code of a function, so that a corrected release gets new attempts."""
    code = getattr(function, "__code__", None)
    if code is None:
        return ()
    constants = [repr(one) for one in code.co_consts if isinstance(one, str | bytes | int | float)]
    return code.co_code, code.co_names, constants


class Attempts:
    """The attempts in the rows of one leader. The event loop may use the public attributes during a job."""

    def __init__(self, rows: PendingRows, member: int) -> None:
        #: The token of the attempt whose entry has not taken effect yet; "": there is none.
        self.replicating = ""
        #: The members to ask about attempts, by token.
        self.questions: dict[str, int] = {}
        #: Whether the member stopped in an attempt, by token.
        self.answers: dict[str, bool] = {}
        #: The tokens whose members have not responded to the last question.
        self.unanswered: set[str] = set()
        self._rows = rows
        self._member = member
        self._has_written = False
        self._own: set[tuple[str, bytes]] = set()  # the rows of the attempts that this leader has written

    def has(self, one: Suspect) -> bool:
        """Return whether a suspect has an attempt without an outcome."""
        return one.key in self._rows[one.group]

    def token(self, one: Suspect) -> str:
        """Return the name of the stored attempt of a suspect, in hexadecimal digits."""
        return blake2b(one.key + self._rows[one.group][one.key], digest_size=16).hexdigest()

    def decide(self, one: Suspect, now: float) -> Decision:
        """Return what to do with a suspect, and write its next attempt if it is its turn."""
        if (one.group, one.key) in self._own and self.has(one):
            return Decision.AWAIT_ENTRY if self.token(one) == self.replicating else Decision.RUN
        count = 0
        # The first attempt of a call or a timer is not in the log, and is what makes it a suspect.
        failures = 0 if one.is_upgrade else 1
        request = one.request
        blamed = b""  # the request that a rejection applies to; b"": all
        last = self._load(one, now)
        if last is not None:
            token = self.token(one)
            count = last.count
            is_unproven = not last.member or token in self.unanswered
            if is_unproven and last.request not in (b"", one.request):
                # A leader has crashed for good during another request, which may have been harmless.
                request = b""
            elif not last.member:
                return Decision.GIVE_UP
            elif token not in self.answers:
                self.questions[token] = last.member
                return Decision.AWAIT_MEMBER
            else:
                failures = last.failures + self.answers[token]
                blamed = last.request if is_unproven else b""
        if failures >= FAILURES_MAX or count >= ATTEMPTS_MAX:
            self._store(one, Attempt(count, failures, 0, now, one.is_upgrade, blamed))
            return Decision.GIVE_UP
        if self.replicating:
            return Decision.AWAIT_TURN
        self._store(one, Attempt(count + 1, failures, self._member, now, one.is_upgrade, request))
        self._own.add((one.group, one.key))
        self.replicating = self.token(one)
        self._has_written = True
        return Decision.AWAIT_ENTRY

    def take_written(self) -> bool:
        """Return whether an attempt was written since the last call.

        The leader clears ``replicating`` when the entry with that attempt has taken effect.
        """
        has_written, self._has_written = self._has_written, False
        return has_written

    def forget(self, one: Suspect) -> None:
        """Delete the row of a suspect, in the entry that has its outcome."""
        self._own.discard((one.group, one.key))
        self._rows.write(one.group, one.key, None)

    def _load(self, one: Suspect, now: float) -> Attempt | None:
        data = self._rows[one.group].get(one.key)
        last = None if data is None else _decode(data)
        return None if last is None or (not last.member and _has_expired(last, now)) else last

    def _store(self, one: Suspect, attempt: Attempt) -> None:
        for key, data in list(self._rows[one.group].items()):
            if key != one.key and _has_expired(_decode(data), attempt.time):
                self.forget(Suspect(one.group, key, False))
        self._rows.write(one.group, one.key, msgspec.msgpack.encode(attempt))


_decode: Final = msgspec.msgpack.Decoder(Attempt).decode


def _has_expired(attempt: Attempt, now: float) -> bool:
    seconds = _KEPT_SECONDS if attempt.member else _REJECTED_SECONDS
    return not attempt.is_upgrade and now >= attempt.time + seconds
