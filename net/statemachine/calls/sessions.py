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

from ...values.codec import encode
from ..errors import Failure
from ..rows.layout import SESSIONS, PendingRows
from .requests import Calls

#: A session expires after this much replicated time without a command.
IDLE_SECONDS: Final = 600  # Fixed: above the longest request timeout.
#: Beyond these totals of a user, the least recently used sessions of that user expire.
SESSIONS_MAX: Final = 10_000
COMMANDS_MAX: Final = 200_000
#: Beyond this, a session forgets its oldest commands, so that one client cannot evict all others.
COMMANDS_PER_SESSION_MAX: Final = 50_000
#: Beyond this total of a user, the oldest results are dropped. A larger row is stored without results.
RESULT_BYTES_MAX: Final = 64 << 20
ROW_BYTES_MAX: Final = 2 << 20
#: Under a small quota, stored results take at most the quota divided by this, or else the minimum.
_QUOTA_DIVISOR: Final = 16
_RESULT_BYTES_MIN: Final = 256 << 10
#: Sessions of one user that expire in one second, to bound the size of an entry.
_EXPIRED_PER_CHECK_MAX: Final = 100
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

    used: float  # ``_Session.last_used`` at that time
    floor: int  # ``_Session.floor`` at that time
    sequences: list[int]  # the numbers of the commands
    outcomes: list[bytes | Failure] | None  # None: dropped


class _UserSessions:
    """The sessions of one user."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, _Session] = OrderedDict()  # least recently used first
        #: The size of each row that still has its outcomes, by key, oldest first.
        self.result_sizes: OrderedDict[bytes, int] = OrderedDict()
        self.command_count = 0  # the number of commands that the sessions remember
        self.result_bytes = 0  # the sum of ``result_sizes``


class _Session:
    """One open session. Its row, with the key ``SESSION``, holds its user and the time of its opening."""

    __slots__ = ("floor", "key", "last_used", "result_rows", "row_by_sequence", "user")

    def __init__(self, session_id: int, user: _UserSessions, last_used: float) -> None:
        self.key = b"%x" % session_id  # of its row
        self.user = user
        self.last_used = last_used  # the replicated time of its last command, or of its opening
        self.floor = 0  # the lowest sequence number that may still run; results below it may be deleted
        #: The rows that store the results of its commands, for retries. Each item of this heap is a tuple of
        #: the row's highest sequence number, the row's key, and all sequence numbers in the row.
        self.result_rows: list[tuple[int, bytes, list[int]]] = []
        self.row_by_sequence: dict[int, bytes] = {}  # the key of the row with each sequence number


def share_of_quota(quota_bytes: float) -> float:
    """Return the bytes that one user's results may take. Nobody can delete them to free space."""
    return max(quota_bytes / _QUOTA_DIVISOR, _RESULT_BYTES_MIN)


def _session_id(row_key: bytes) -> int:
    """Return the ID of the session to which a row belongs. Its key starts with that in hexadecimal digits."""
    digits, _, _ = row_key.partition(b"/")
    return int(digits, 16)


class Sessions:
    """The leader's index of the sessions in ``rows``. Times are values of ``Time.elapsed``."""

    def __init__(self, rows: PendingRows) -> None:
        self._rows = rows
        self._users: dict[str, _UserSessions] = {}  # by name
        self._last_expiry_check = 0.0  # when ``expire`` last looked for idle sessions
        # A cache for ``stored_outcome``: the last row that it decoded, and its outcomes by sequence number.
        self._cached_row = b""
        self._cached_outcomes: dict[int, bytes | Failure] = {}
        self._rebuild_index()

    def _rebuild_index(self) -> None:
        """Read all sessions and their results from the rows, as a new leader must."""
        sessions: dict[int, _Session] = {}  # by ID
        results_by_key: dict[bytes, _Results] = {}
        for key, data in self._rows[SESSIONS].items():
            # The key is "SESSION/LAST_SEQUENCE" for a row of results, and "SESSION" for the session itself.
            if b"/" in key:
                results_by_key[key] = msgspec.msgpack.decode(data, type=_Results)
            else:
                user_name, opened_at = msgspec.msgpack.decode(data)
                session_id = _session_id(key)
                sessions[session_id] = _Session(session_id, self._user(user_name), last_used=opened_at)
        self._replay_results(results_by_key, sessions)

        # Add the sessions to their users, the least recently used first.
        for session_id in sorted(sessions, key=lambda session_id: sessions[session_id].last_used):
            session = sessions[session_id]
            session.user.sessions[session_id] = session

    def _replay_results(self, results_by_key: dict[bytes, _Results], sessions: dict[int, _Session]) -> None:
        """Add stored rows of results to their ``sessions``, the oldest row first.

        This also restores each session's floor and time of last use. Only the rows of results store those,
        because the session's own row never changes.
        """
        for key in sorted(results_by_key, key=lambda key: results_by_key[key].used):
            results = results_by_key[key]
            session = sessions[_session_id(key)]
            session.last_used = results.used
            session.floor = max(session.floor, results.floor)
            self._add_to_index(session, key, results, size=len(self._rows[SESSIONS][key]))

    def _user(self, name: str) -> _UserSessions:
        """Return the sessions of a user, creating the entry if there is none."""
        if name not in self._users:
            self._users[name] = _UserSessions()
        return self._users[name]

    def open(self, user_name: str, session_id: int, now: float) -> None:
        """Open a session for a user. Its ID is a random number other than 0."""
        user = self._user(user_name)
        session = _Session(session_id, user, last_used=now)
        if session.key in self._rows[SESSIONS]:
            return  # the session is already open, so this request is a retry
        user.sessions[session_id] = session
        self._rows.write(SESSIONS, session.key, encode((user_name, now)))
        # The new session may exceed the user's limit, which closes the least recently used one.
        self._enforce_limits(user)

    def expire(self, now: float) -> None:
        """Close a bounded number of the sessions that have been idle for too long."""
        # This is called for every entry, but it looks at the sessions at most once per interval.
        if now < self._last_expiry_check + _EXPIRY_INTERVAL_SECONDS:
            return
        self._last_expiry_check = now
        for user in self._users.values():
            self._close_idle_sessions(user, now)

    def _close_idle_sessions(self, user: _UserSessions, now: float) -> None:
        """Close up to ``_EXPIRED_PER_CHECK_MAX`` sessions of a user that were idle for ``IDLE_SECONDS``."""
        for _ in range(min(len(user.sessions), _EXPIRED_PER_CHECK_MAX)):
            least_recently_used = next(iter(user.sessions.values()))
            if least_recently_used.last_used + IDLE_SECONDS > now:
                break
            self._close_least_recently_used(user)

    def calls_to_skip(self, user_name: str, calls: Calls) -> dict[int, bytes | Failure]:
        """Find the calls that must not run, and return a value for each by its position in ``calls``.

        For a retry of a call that has run, the value is the key of the row with its outcome; pass that to
        ``stored_outcome``. For a call that the session rejects, the value is the failure.
        """
        session = self._user(user_name).sessions.get(calls.session)
        sequences = calls.sequences
        call_count = len(calls.arguments)
        has_distinct_number_per_call = len(sequences) == call_count and len(set(sequences)) == call_count
        if not has_distinct_number_per_call:
            return dict.fromkeys(range(call_count), _MISNUMBERED)
        if session is None:
            return dict.fromkeys(range(call_count), _EXPIRED)
        # ``floor`` is the lowest sequence number that may still run, and ``row_by_sequence`` has the numbers
        # that have run. Usually all calls are new, and this shortcut saves the loop below.
        are_all_recent = min(sequences, default=0) >= session.floor
        if are_all_recent and session.row_by_sequence.keys().isdisjoint(sequences):
            return {}

        by_position: dict[int, bytes | Failure] = {}
        for position, sequence in enumerate(sequences):
            if sequence in session.row_by_sequence:
                by_position[position] = session.row_by_sequence[sequence]
            elif sequence < session.floor:
                # The command may have run, but its result has been deleted, so it must not run again.
                by_position[position] = _EXPIRED
        return by_position

    def stored_outcome(self, key: bytes, sequence: int) -> tuple[bytes | Failure, int]:
        """Return the outcome of a command from the row ``key``, and how many bytes were decoded for it.

        The caller counts those bytes toward the size of the entry, which bounds the work that retries cause.
        """
        data = self._rows[SESSIONS][key]
        # When a client retries many commands together, their outcomes are often in the same row. The cache
        # avoids decoding that row again for each of them.
        if data is self._cached_row:
            return self._cached_outcomes[sequence], 0
        row = self._load_results(key)
        if row.outcomes:
            self._cached_outcomes = dict(zip(row.sequences, row.outcomes, strict=True))
        else:
            # The outcomes were dropped to save space. The row still proves that these commands have run.
            self._cached_outcomes = dict.fromkeys(row.sequences, DROPPED)
        self._cached_row = data
        return self._cached_outcomes[sequence], len(data)

    def record(
        self, user_name: str, calls: Calls, sequences: list[int], outcomes: list[bytes | Failure], now: float,
        quota_bytes: float,
    ) -> int:  # fmt: skip
        """Store the outcomes of calls that have just run in one new row, and return its size in bytes.

        This also marks the session as used, and deletes the results that the client no longer needs. If the
        user then exceeds a limit, the user's oldest sessions or outcomes are dropped.

        Args:
            calls: The part of the request that contains these calls. It names the session.
            sequences: The sequence number of the call for each of the ``outcomes``.
            quota_bytes: The leader's quota; infinity if it has none.
        """
        user = self._users[user_name]
        session = user.sessions[calls.session]
        user.sessions.move_to_end(calls.session)
        session.last_used = now
        # The session rejects the sequence numbers below ``floor``, and so needs no results for them. The
        # client never retries a command below ``first_pending``, so the floor can rise to that number.
        session.floor = max(session.floor, calls.first_pending)

        # Delete the oldest results while the client no longer needs them, or the session has too many.
        while session.result_rows:
            last_sequence_in_oldest_row, _key, _sequences = session.result_rows[0]
            may_be_retried = last_sequence_in_oldest_row >= session.floor
            has_room = len(session.row_by_sequence) < COMMANDS_PER_SESSION_MAX
            if may_be_retried and has_room:
                break
            self._delete_oldest_results(session)

        key = b"%b/%x" % (session.key, max(sequences))  # SESSION/LAST_SEQUENCE
        row = _Results(now, session.floor, sequences, outcomes)
        data = encode(row)
        share = share_of_quota(quota_bytes)
        if len(data) > min(ROW_BYTES_MAX, share):
            # Store only the sequence numbers. A retry then fails instead of running again.
            row.outcomes = None
            data = encode(row)
        self._rows.write(SESSIONS, key, data)
        self._add_to_index(session, key, row, len(data))
        self._enforce_limits(user)
        while user.result_bytes > min(RESULT_BYTES_MAX, share):
            self._drop_oldest_outcomes(user)
        return len(data)

    def _load_results(self, key: bytes) -> _Results:
        return msgspec.msgpack.decode(self._rows[SESSIONS][key], type=_Results)

    def _add_to_index(self, session: _Session, key: bytes, row: _Results, size: int) -> None:
        """Add a row of results with ``size`` bytes to its session and to the totals of its user."""
        last_sequence = max(row.sequences)
        # Rows are deleted in the order of their last sequence numbers, so the heap is ordered by those.
        heappush(session.result_rows, (last_sequence, key, row.sequences))
        session.row_by_sequence |= dict.fromkeys(row.sequences, key)
        session.user.command_count += len(row.sequences)
        # A user that exceeds its limit in bytes loses the outcomes of old rows, and keeps only their sequence
        # numbers. Such a row cannot shrink any further, so it does not count toward that limit.
        if row.outcomes is not None:
            session.user.result_sizes[key] = size
            session.user.result_bytes += size

    def _delete_oldest_results(self, session: _Session) -> None:
        """Delete a session's oldest row of results, and make the session reject its commands from now on.

        Without their results, a retry of one of these commands would otherwise run it a second time.
        """
        last_sequence, key, sequences = heappop(session.result_rows)
        first_allowed = min(last_sequence + 1, _SEQUENCE_MAX)  # msgpack cannot store a larger number
        session.floor = max(session.floor, first_allowed)  # the session rejects all lower sequence numbers
        for sequence in sequences:
            del session.row_by_sequence[sequence]
        session.user.command_count -= len(sequences)
        # The row's size may have been subtracted already, if its outcomes were dropped earlier to save space.
        session.user.result_bytes -= session.user.result_sizes.pop(key, 0)
        self._rows.write(SESSIONS, key, None)

    def _close_least_recently_used(self, user: _UserSessions) -> None:
        """Delete the least recently used session of a user, with its results."""
        _, session = user.sessions.popitem(last=False)
        while session.result_rows:
            self._delete_oldest_results(session)
        self._rows.write(SESSIONS, session.key, None)

    def _enforce_limits(self, user: _UserSessions) -> None:
        """Close the oldest sessions until a user is within the limits on sessions and commands."""
        while len(user.sessions) > SESSIONS_MAX or user.command_count > COMMANDS_MAX:
            self._close_least_recently_used(user)

    def _drop_oldest_outcomes(self, user: _UserSessions) -> None:
        """Remove the outcomes from the oldest of a user's rows of results that still has them."""
        key, size = user.result_sizes.popitem(last=False)
        user.result_bytes -= size
        # Keep the row with its sequence numbers, so that a retry fails instead of running again.
        row = self._load_results(key)
        row.outcomes = None
        self._rows.write(SESSIONS, key, encode(row))
