"""Client sessions: apply each command at most once (Ongaro's thesis, section 6.3).

A client numbers its commands. Its session stores their results until the client reports that it will not
retry them (``first_pending``), and a retry gets the stored result instead of being evaluated. A command is
evaluated only if its session is open and its number is neither stored nor below the session's floor. Losing a
session or a result can therefore fail a retry, but never applies it twice.

The rows include the leader's pending writes. A retry of a pending command therefore finds its result, and
gets it only when a later entry is applied. A session belongs to its user, and all limits are per user.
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

    used: float  # these two describe the session at that time
    floor: int
    sequences: list[int]
    outcomes: list[bytes | Failure] | None  # None: dropped


class _User:
    """The sessions of one user."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, _Session] = OrderedDict()  # least recently used first
        self.sizes: OrderedDict[bytes, int] = OrderedDict()  # of the rows with results, oldest first
        self.commands = self.bytes = 0


class _Session:
    """One open session. Its row, with the key ``SESSION``, holds its user and the time of its opening."""

    __slots__ = ("floor", "key", "row_of", "rows", "used", "user")

    def __init__(self, number: int, user: _User, used: float) -> None:
        self.key = b"%x" % number
        self.user = user
        self.used = used  # replicated time
        self.floor = 0  # commands with lower numbers are rejected
        self.rows: list[tuple[int, bytes, list[int]]] = []  # a heap of (last sequence, key, sequences)
        self.row_of: dict[int, bytes] = {}  # by sequence


class Sessions:
    """The leader's index of the sessions in ``rows``. Times are values of ``Time.elapsed``."""

    def __init__(self, rows: PendingRows) -> None:
        self._rows = rows
        self._users: dict[str, _User] = {}
        self._expired_at = 0.0
        self._decoded: tuple[bytes, dict[int, bytes | Failure]] = b"", {}  # the last row, by sequence
        sessions: dict[int, _Session] = {}
        results = []
        for key, data in rows[SESSIONS].items():
            if b"/" in key:
                results.append((msgspec.msgpack.decode(data, type=_Results), key, len(data)))
            else:
                name, used = msgspec.msgpack.decode(data)
                sessions[int(key, 16)] = _Session(int(key, 16), self._user(name), used)
        for row, key, size in sorted(results, key=lambda one: one[0].used):
            session = sessions[int(key.partition(b"/")[0], 16)]
            session.used, session.floor = row.used, max(session.floor, row.floor)
            self._index(session, key, row, size)
        for number, session in sorted(sessions.items(), key=lambda one: one[1].used):
            session.user.sessions[number] = session

    def _user(self, name: str) -> _User:
        return self._users.get(name) or self._users.setdefault(name, _User())

    def open(self, name: str, number: int, now: float) -> None:
        """Open a session for the user ``name``. Its ID is a random number other than 0."""
        session = _Session(number, self._user(name), now)
        if session.key not in self._rows[SESSIONS]:
            session.user.sessions[number] = session
            self._rows.write(SESSIONS, session.key, encode((name, now)))
            self._enforce_limits(session.user)

    def expire(self, now: float) -> None:
        """Close the sessions that have been idle for too long."""
        if now >= self._expired_at + 1:
            self._expired_at = now
            for user in self._users.values():
                for _ in range(min(len(user.sessions), _EXPIRED_MAX)):
                    if next(iter(user.sessions.values())).used + IDLE_SECONDS > now:
                        break
                    self._close_oldest(user)

    def known(self, name: str, calls: Calls) -> dict[int, bytes | Failure]:
        """Return the calls that must not be evaluated, by position: a failure, or a row for ``outcome``."""
        session, sequences = self._user(name).sessions.get(calls.session), calls.sequences
        is_numbered = len(set(sequences)) == len(sequences) == len(calls.arguments)
        if session is None or not is_numbered:
            return dict.fromkeys(range(len(calls.arguments)), _EXPIRED if is_numbered else _MISNUMBERED)
        known: dict[int, bytes | Failure] = {}
        if min(sequences, default=0) >= session.floor and session.row_of.keys().isdisjoint(sequences):
            return known
        for position, sequence in enumerate(sequences):
            if sequence in session.row_of:
                known[position] = session.row_of[sequence]
            elif sequence < session.floor:
                known[position] = _EXPIRED
        return known

    def outcome(self, key: bytes, sequence: int) -> tuple[bytes | Failure, int]:
        """Return the stored outcome of a ``known`` call, and the number of bytes that were decoded for it."""
        data, size = self._rows[SESSIONS][key], 0
        if self._decoded[0] is not data:
            row, size = self._load(key), len(data)
            outcomes = row.outcomes or [DROPPED] * len(row.sequences)
            self._decoded = data, dict(zip(row.sequences, outcomes, strict=True))
        return self._decoded[1][sequence], size

    def record(
        self, name: str, calls: Calls, sequences: list[int], outcomes: list[bytes | Failure], now: float
    ) -> int:
        """Store the outcomes of some of ``calls``, which were not ``known``. Return the bytes written."""
        user = self._users[name]
        session = user.sessions[calls.session]
        user.sessions.move_to_end(calls.session)
        session.used, session.floor = now, max(session.floor, calls.first_pending)
        while session.rows and (
            session.rows[0][0] < session.floor or len(session.row_of) >= COMMANDS_PER_SESSION_MAX
        ):
            self._forget_oldest(session)
        key, row = b"%b/%x" % (session.key, max(sequences)), _Results(now, session.floor, sequences, outcomes)
        data = encode(row)
        if len(data) > ROW_BYTES_MAX:
            row.outcomes = None
            data = encode(row)
        self._rows.write(SESSIONS, key, data)
        self._index(session, key, row, len(data))
        self._enforce_limits(user)
        return len(data)

    def _load(self, key: bytes) -> _Results:
        return msgspec.msgpack.decode(self._rows[SESSIONS][key], type=_Results)

    def _index(self, session: _Session, key: bytes, row: _Results, size: int) -> None:
        heappush(session.rows, (max(row.sequences), key, row.sequences))
        session.row_of |= dict.fromkeys(row.sequences, key)
        session.user.commands += len(row.sequences)
        if row.outcomes is not None:
            session.user.sizes[key] = size
            session.user.bytes += size

    def _forget_oldest(self, session: _Session) -> None:
        last, key, sequences = heappop(session.rows)
        session.floor = max(session.floor, min(last + 1, 2**64 - 1))
        for sequence in sequences:
            del session.row_of[sequence]
        session.user.commands -= len(sequences)
        session.user.bytes -= session.user.sizes.pop(key, 0)
        self._rows.write(SESSIONS, key, None)

    def _close_oldest(self, user: _User) -> None:
        _, session = user.sessions.popitem(last=False)
        while session.rows:
            self._forget_oldest(session)
        self._rows.write(SESSIONS, session.key, None)

    def _enforce_limits(self, user: _User) -> None:
        while len(user.sessions) > SESSIONS_MAX or user.commands > COMMANDS_MAX:
            self._close_oldest(user)
        while user.bytes > RESULT_BYTES_MAX:
            key, size = user.sizes.popitem(last=False)
            user.bytes -= size
            self._rows.write(SESSIONS, key, encode(msgspec.structs.replace(self._load(key), outcomes=None)))
