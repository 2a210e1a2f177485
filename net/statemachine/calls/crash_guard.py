"""Give up a call that keeps stopping this member, as a message queue gives up a poison message.

Before a member runs calls, it writes their fingerprints to a local *call record*, which outlives the process.
A *stop* is counted against a call only on this member's own evidence:

- The previous process has left the call's fingerprint in the record.
- The call ran for long enough to cause an election, and its outcome was lost with the leadership. A call that
  blocks the interpreter for a few seconds would otherwise depose one leader after another.

A kill can also hit a harmless call, and one write covers several calls of a batch. So the first stop only
makes a call a suspect, which is recorded alone and runs without delay. Its stops are forgotten once an equal
call has a committed outcome. A return is not enough: a timer that sets itself again may crash in its third
run of an entry, and every leader would repeat the first two.

The record needs no fsync, because a call does not cut the power. It needs no checksum, because each
fingerprint stands alone, and a damaged one matches no call.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from math import inf
from typing import Final

import msgspec

from ...world import Interrupted, UserCode
from .call_log import CallLog
from .transaction import Outcome, Transaction

#: A member gives up a call after this many stops.
STOPS_MAX: Final = 2
#: The outcome of such a call.
GIVEN_UP: Final = Interrupted("was not run again, because this member stopped or was blocked in it twice")
#: A call gets another attempt this long after its first rejection, because the cause may have gone away.
REJECTION_SECONDS: Final = 60.0  # Fixed: it only limits how often a harmful call runs.
#: One write of the record covers up to this many calls.
CALLS_PER_WRITE: Final = 128

# The record has the fingerprints of the running calls, and then one for each stop. Zeros pad both parts.
_RECORD_BYTES: Final = 4096
_FINGERPRINT_BYTES: Final = 4
_RUNNING_BYTES: Final = CALLS_PER_WRITE * _FINGERPRINT_BYTES
_STORED_STOPS_MAX: Final = (_RECORD_BYTES - _RUNNING_BYTES) // _FINGERPRINT_BYTES


class Evidence(msgspec.Struct):
    """The fingerprints of those calls of a job whose stops depend on what becomes of its outcomes."""

    suspects: set[int] = set()
    slow_calls: list[int] = []


class CrashGuard:
    """Counts the stops of the calls in a series of jobs, which must not overlap.

    The event loop calls only ``on_committed`` and ``on_deposed``. The jobs call the other methods, which may
    wait for the disk. If the record cannot be read or written, calls run without it.

    Args:
        record_name: Distinguishes the call records of one member.
        clock: Returns monotonic seconds.
        slow_seconds: The time for which a call must block a leader to cause an election.
    """

    def __init__(
        self, user_code: UserCode, record_name: str, clock: Callable[[], float], slow_seconds: float = inf
    ) -> None:
        self._user_code = user_code
        self._record_name = record_name
        self._clock = clock
        self._slow_seconds = slow_seconds
        self._is_loaded = False
        self._stops = array("I")  # a fingerprint for each stop, newest first
        self._suspects: frozenset[int] = frozenset()  # the same fingerprints
        self._first_rejected_at: dict[int, float] = {}

        # The event loop passes these fingerprints to the next job.
        self._committed: deque[int] = deque()
        self._deposed: deque[list[int]] = deque()

        # The state of the current job.
        self._log = CallLog()
        self._evidence = Evidence()
        self._running: Sequence[int] = ()
        self._running_since = 0.0

    def start_job(self, log: CallLog) -> None:
        """Bring the stops up to date. ``log`` receives an error of the disk."""
        self._log = log
        if not self._is_loaded:
            self._load()
        if self._committed:
            harmless = {self._committed.popleft() for _ in range(len(self._committed))}
            self._set_stops(stop for stop in self._stops if stop not in harmless)
        while self._deposed:
            self._count_stop(self._deposed.popleft())

    def admit(self, fingerprints: Sequence[int], *, is_permanent: bool = False) -> int:
        """Record that the earlier calls have returned, and that the first of these calls starts now.

        Args:
            fingerprints: Those of the next 1 to ``CALLS_PER_WRITE`` calls, in order.
            is_permanent: A rejection does not expire. This is for work that the member itself repeats.

        Returns:
            How many of the calls may run before the next ``admit``; 0 if the first one is given up.
        """
        first = fingerprints[0]
        if first in self._suspects:
            if self._is_given_up(first, is_permanent):
                return 0
            self._evidence.suspects.add(first)
        # A suspect must not be blamed for its neighbor.
        if self._suspects and not self._suspects.isdisjoint(fingerprints):
            fingerprints = [first]
        self._set_running(fingerprints)
        return len(fingerprints)

    def run(
        self, call: Transaction, fingerprint: int, *, is_permanent: bool = False
    ) -> Generator[Transaction, Outcome | Interrupted, Outcome | Interrupted]:
        """Admit one call and yield it to the runner of the job. Return its outcome, or ``GIVEN_UP``."""
        if not self.admit([fingerprint], is_permanent=is_permanent):
            return GIVEN_UP
        return (yield call)

    def end_job(self) -> Evidence | None:
        """Record that no call runs. Return the argument for ``on_committed`` or ``on_deposed``, if any."""
        if self._running:
            self._set_running(())
        evidence = self._evidence
        if not evidence.suspects and not evidence.slow_calls:
            return None
        self._evidence = Evidence()
        return evidence

    def on_committed(self, evidence: Evidence) -> None:
        """Forget the stops of a job's calls, because their outcomes are final."""
        self._committed.extend(evidence.suspects)

    def on_deposed(self, evidence: Evidence) -> None:
        """Count a stop for a job's slow calls, whose outcomes were lost with the leadership."""
        self._deposed.append(evidence.slow_calls)

    def _is_given_up(self, fingerprint: int, is_permanent: bool) -> bool:
        if self._stops.count(fingerprint) < STOPS_MAX:
            return False
        now = self._clock()
        first_rejected_at = self._first_rejected_at.setdefault(fingerprint, now)
        return is_permanent or now < first_rejected_at + REJECTION_SECONDS

    def _count_stop(self, fingerprints: Iterable[int]) -> None:
        distinct = sorted(set(fingerprints))
        for fingerprint in distinct:
            self._first_rejected_at.pop(fingerprint, None)
        self._set_stops([*distinct, *self._stops])

    def _set_stops(self, fingerprints: Iterable[int]) -> None:
        without_padding = [fingerprint for fingerprint in fingerprints if fingerprint != 0]
        self._stops = array("I", without_padding[:_STORED_STOPS_MAX])
        self._suspects = frozenset(self._stops)
        for forgotten in self._first_rejected_at.keys() - self._suspects:
            del self._first_rejected_at[forgotten]

    def _load(self) -> None:
        """Read the record, and count a stop for the calls during which the previous process has ended."""
        try:
            record = self._user_code.read_record(self._record_name, _RECORD_BYTES)
        except OSError as problem:
            self._log.disk_error = problem
            return
        self._is_loaded = True
        fingerprints = array("I", record.ljust(_RECORD_BYTES, b"\0"))
        self._set_stops(fingerprints[CALLS_PER_WRITE:])
        self._count_stop(fingerprints[:CALLS_PER_WRITE])

    def _set_running(self, fingerprints: Sequence[int]) -> None:
        if self._clock() - self._running_since >= self._slow_seconds:
            self._evidence.slow_calls.extend(self._running)
        running = array("I", fingerprints).tobytes()
        record = running.ljust(_RUNNING_BYTES, b"\0") + self._stops.tobytes()
        try:
            self._user_code.write_record(self._record_name, record.ljust(_RECORD_BYTES, b"\0"))
        except OSError as problem:
            self._log.disk_error = problem
        self._running = fingerprints
        self._running_since = self._clock()  # after the write, so that a slow disk makes no call slow
