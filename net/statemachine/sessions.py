"""Client sessions: apply each command at most once (Ongaro's thesis, section 6.3).

A client numbers its commands. Its session stores their results until the client reports that it will not
retry them (``first_pending``), and a retry gets the stored result instead of being evaluated. A command is
evaluated only if its session is open and its number is neither stored nor below the session's floor. Losing a
session or a result can therefore fail a retry, but never applies it twice.

The rows include the leader's pending writes. A retry of a pending command therefore finds its result, and
gets it only when a later entry is applied. A session belongs to its user, and all limits are per user.

The *floor* of a session is the lowest sequence number that may still run. The results below it may have been
deleted. The key of a session's own row is its ID in hexadecimal digits, and the keys of its rows of results
add "/" and a sequence number.
"""

from __future__ import annotations

from collections import OrderedDict
from heapq import heappop, heappush
from typing import Final

import msgspec

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc

from .codec import encode
from .errors import Failure
from .layout import SESSIONS, PendingRows
from .requests import Calls

__all__ = ["COMMANDS_MAX", "DROPPED", "IDLE_SECONDS", "ROW_BYTES_MAX", "SESSIONS_MAX", "Sessions"]

#: A session expires after this much replicated time without a command.
IDLE_SECONDS: Final = 600
#: Beyond these totals of a user, the least recently used sessions of that user expire.
SESSIONS_MAX: Final = 10_000
COMMANDS_MAX: Final = 200_000
#: Beyond this, a session forgets its oldest commands, so that one client cannot evict all others.
COMMANDS_PER_SESSION_MAX: Final = 50_000
#: Beyond this total of a user, the oldest results are dropped. A larger row is stored without results.
RESULT_BYTES_MAX: Final = 64 << 20
ROW_BYTES_MAX: Final = 2 << 20
#: Sessions of one user that expire in one second, to bound the size of an entry.
_EXPIRED_MAX: Final = 100
_EXPIRY_INTERVAL_SECONDS: Final = 1
_SEQUENCE_MAX: Final = 2**64 - 1

_MISNUMBERED: Final = Failure(
    Status.INVALID_ARGUMENT, "a session needs one distinct sequence number per call"
)
_EXPIRED: Final = Failure(Status.ABORTED, "the client session has expired", rpc.CallFailure.SESSION_EXPIRED)
DROPPED: Final = Failure(
    Status.ABORTED,
    "the command was processed, but its result is no longer stored",
    rpc.CallFailure.RESULT_DROPPED,
)


class _Results(msgspec.Struct, array_like=True, gc=False):
    """The row of the commands that one entry has applied. Its key is ``SESSION/LAST_SEQUENCE``."""

    used: float  # ``_Session.used`` at that time
    floor: int  # ``_Session.floor`` at that time
    sequences: list[int]  # the numbers of the commands
    outcomes: list[bytes | Failure] | None  # None: dropped


class _User:
    """The sessions of one user."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, _Session] = OrderedDict()  # least recently used first
        self.sizes: OrderedDict[bytes, int] = OrderedDict()  # of the rows with results, oldest first
        self.commands = 0  # the number of commands that the sessions remember
        self.bytes = 0  # the sum of ``sizes``


class _Session:
    """One open session. Its row, with the key ``SESSION``, holds its user and the time of its opening."""

    __slots__ = ("floor", "key", "row_of", "rows", "used", "user")

    def __init__(self, number: int, user: _User, used: float) -> None:
        self.key = b"%x" % number  # of its row
        self.user = user
        self.used = used  # the replicated time of its last command, or of its opening
        self.floor = 0  # commands with lower numbers are rejected
        #: A heap of its rows of results, each as its last sequence number, its key and all its numbers.
        self.rows: list[tuple[int, bytes, list[int]]] = []
        self.row_of: dict[int, bytes] = {}  # the key of the row with each sequence number


class Sessions:
    """The leader's index of the sessions in ``rows``. Times are values of ``Time.elapsed``."""

    def __init__(self, rows: PendingRows) -> None:
        self._rows = rows
        self._users: dict[str, _User] = {}  # by name
        self._expired_at = 0.0  # when ``expire`` last looked for idle sessions
        # A cache for ``outcome``: the last row that it decoded, and its outcomes by sequence number.
        self._cached_row = b""
        self._cached_outcomes: dict[int, bytes | Failure] = {}
        self._rebuild_index()

    def _rebuild_index(self) -> None:
        """Read all sessions and their results from the rows, as a new leader must."""
        rows = self._rows[SESSIONS]
        sessions: dict[int, _Session] = {}  # by ID
        results: dict[bytes, _Results] = {}  # by key
        for key, data in rows.items():
            # The key is "SESSION/LAST_SEQUENCE" for a row of results, and "SESSION" for the session itself.
            if b"/" in key:
                results[key] = msgspec.msgpack.decode(data, type=_Results)
            else:
                number = int(key, 16)
                user_name, opened_at = msgspec.msgpack.decode(data)
                sessions[number] = _Session(number, self._user(user_name), opened_at)

        # Replay the results in the order in which they were recorded.
        for key in sorted(results, key=lambda key: results[key].used):
            row = results[key]
            session_key, _, _ = key.partition(b"/")
            session = sessions[int(session_key, 16)]
            session.used = row.used
            session.floor = max(session.floor, row.floor)
            self._index(session, key, row, size=len(rows[key]))

        # Each user's sessions are ordered by their last use.
        for number in sorted(sessions, key=lambda number: sessions[number].used):
            session = sessions[number]
            session.user.sessions[number] = session

    def _user(self, name: str) -> _User:
        """Return the sessions of a user, creating the entry if there is none."""
        if name not in self._users:
            self._users[name] = _User()
        return self._users[name]

    def open(self, name: str, number: int, now: float) -> None:
        """Open a session for the user ``name``. Its ID ``number`` is a random number other than 0."""
        user = self._user(name)
        session = _Session(number, user, now)
        if session.key in self._rows[SESSIONS]:
            return  # a retry
        user.sessions[number] = session
        self._rows.write(SESSIONS, session.key, encode((name, now)))
        # The new session may exceed the user's limit, which closes the least recently used one.
        self._enforce_limits(user)

    def expire(self, now: float) -> None:
        """Close a bounded number of the sessions that have been idle for too long."""
        # This is called for every entry, but it looks at the sessions at most once per interval.
        if now < self._expired_at + _EXPIRY_INTERVAL_SECONDS:
            return
        self._expired_at = now
        for user in self._users.values():
            for _ in range(min(len(user.sessions), _EXPIRED_MAX)):
                # The sessions are ordered by their last use, so none after a recently used one is idle.
                oldest = next(iter(user.sessions.values()))
                if oldest.used + IDLE_SECONDS > now:
                    break
                self._close_oldest(user)

    def known(self, name: str, calls: Calls) -> dict[int, bytes | Failure]:
        """Return those of the calls of the user ``name`` that must not be evaluated, by position.

        A value is either the failure of the call, or the key of the row from which ``outcome`` reads its
        stored outcome.
        """
        session = self._user(name).sessions.get(calls.session)
        sequences = calls.sequences
        call_count = len(calls.arguments)
        if len(sequences) != call_count or len(set(sequences)) != call_count:
            return dict.fromkeys(range(call_count), _MISNUMBERED)
        if session is None:
            return dict.fromkeys(range(call_count), _EXPIRED)
        if min(sequences, default=0) >= session.floor and session.row_of.keys().isdisjoint(sequences):
            return {}  # the usual case: all calls are new

        by_position: dict[int, bytes | Failure] = {}
        for position, sequence in enumerate(sequences):
            if sequence in session.row_of:
                by_position[position] = session.row_of[sequence]
            elif sequence < session.floor:
                # The command may have run, but its result has been deleted, so it must not run again.
                by_position[position] = _EXPIRED
        return by_position

    def outcome(self, key: bytes, sequence: int) -> tuple[bytes | Failure, int]:
        """Return the outcome of a command from the row ``key``, and how many bytes were decoded for it.

        The caller counts those bytes toward the size of the entry, which bounds the work that retries cause.
        """
        data = self._rows[SESSIONS][key]
        if data is self._cached_row:  # the retry of a batch reads one row many times
            return self._cached_outcomes[sequence], 0
        row = self._load(key)
        if row.outcomes:
            self._cached_outcomes = dict(zip(row.sequences, row.outcomes, strict=True))
        else:
            # The outcomes were dropped to save space. The row still proves that these commands have run.
            self._cached_outcomes = dict.fromkeys(row.sequences, DROPPED)
        self._cached_row = data
        return self._cached_outcomes[sequence], len(data)

    def record(
        self, name: str, calls: Calls, sequences: list[int], outcomes: list[bytes | Failure], now: float
    ) -> int:
        """Store the outcomes of those of ``calls`` that have run, in one row. Return the bytes written.

        Args:
            name: The user.
            sequences: The number of the call for each outcome.
        """
        user = self._users[name]
        session = user.sessions[calls.session]
        user.sessions.move_to_end(calls.session)
        session.used = now
        # The client promises never to retry a command with a number below ``first_pending``.
        session.floor = max(session.floor, calls.first_pending)

        # Forget the results that the client will not ask for again, and those beyond the limit.
        while session.rows:
            last_sequence, _, _ = session.rows[0]
            if last_sequence >= session.floor and len(session.row_of) < COMMANDS_PER_SESSION_MAX:
                break
            self._forget_oldest(session)

        key = b"%b/%x" % (session.key, max(sequences))
        row = _Results(now, session.floor, sequences, outcomes)
        data = encode(row)
        if len(data) > ROW_BYTES_MAX:
            # If the outcomes are too large, store only the numbers. A retry then fails instead of running
            # again.
            row.outcomes = None
            data = encode(row)
        self._rows.write(SESSIONS, key, data)
        self._index(session, key, row, len(data))
        self._enforce_limits(user)
        return len(data)

    def _load(self, key: bytes) -> _Results:
        return msgspec.msgpack.decode(self._rows[SESSIONS][key], type=_Results)

    def _index(self, session: _Session, key: bytes, row: _Results, size: int) -> None:
        """Add a row of results with ``size`` bytes to its session and to the totals of its user."""
        heappush(session.rows, (max(row.sequences), key, row.sequences))
        session.row_of |= dict.fromkeys(row.sequences, key)
        session.user.commands += len(row.sequences)
        if row.outcomes is not None:
            session.user.sizes[key] = size
            session.user.bytes += size

    def _forget_oldest(self, session: _Session) -> None:
        """Delete the oldest row of results, and raise the floor so that its commands cannot run again."""
        last_sequence, key, sequences = heappop(session.rows)
        # The floor is stored in msgpack, whose integers have at most 64 bits.
        above_row = min(last_sequence + 1, _SEQUENCE_MAX)
        session.floor = max(session.floor, above_row)
        for sequence in sequences:
            del session.row_of[sequence]
        session.user.commands -= len(sequences)
        # A row whose outcomes were dropped is no longer in ``sizes``.
        session.user.bytes -= session.user.sizes.pop(key, 0)
        self._rows.write(SESSIONS, key, None)

    def _close_oldest(self, user: _User) -> None:
        """Delete the least recently used session of a user, with its results."""
        _, session = user.sessions.popitem(last=False)
        while session.rows:
            self._forget_oldest(session)
        self._rows.write(SESSIONS, session.key, None)

    def _enforce_limits(self, user: _User) -> None:
        """Close the oldest sessions and drop the oldest outcomes until a user is within all limits."""
        while len(user.sessions) > SESSIONS_MAX or user.commands > COMMANDS_MAX:
            self._close_oldest(user)
        while user.bytes > RESULT_BYTES_MAX:
            key, size = user.sizes.popitem(last=False)
            user.bytes -= size
            # Keep the row with its sequence numbers, so that a retry fails instead of running again.
            row = self._load(key)
            row.outcomes = None
            self._rows.write(SESSIONS, key, encode(row))
