"""Client sessions: apply each command at most once (Ongaro's thesis, section 6.3).

A client numbers its commands. Its session stores their results until the client reports that it will not
retry them (``first_pending``), and a retry gets the stored result instead of being applied. A command is
applied only if its session is open and its number is neither stored nor below the session's floor. Losing a
session or a result can therefore fail a retry, but never applies it twice.

Expiry depends only on the log: on the replicated time and on counts. The size of a result can differ between
correct members (``canonical``), so the limit on bytes drops only the result, not the record of the command.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from typing import Any, Final

import msgspec

from ..mvcc.incremental import Steps
from ..rpc_errors import Status
from .errors import RESULT_DROPPED, SESSION_EXPIRED, Failure, Outcomes
from .rows import Rows

__all__ = ["COMMANDS_MAX", "IDLE_SECONDS", "SESSIONS_MAX", "Sessions", "comparable_session_row"]

#: A session expires after this much replicated time without a command.
IDLE_SECONDS: Final = 600
#: Beyond these totals, the least recently used sessions expire.
SESSIONS_MAX: Final = 10_000
COMMANDS_MAX: Final = 200_000
#: Beyond this, a session forgets its oldest commands, so that one client cannot evict all others.
COMMANDS_PER_SESSION_MAX: Final = 50_000
#: Beyond this total, the oldest results are dropped.
RESULT_BYTES_MAX: Final = 64 << 20
#: Sessions that one entry expires by time, to bound its work.
_EXPIRED_PER_ENTRY: Final = 100

_MISNUMBERED: Final = Failure(
    Status.INVALID_ARGUMENT, "a session needs one distinct sequence number per call"
)
_EXPIRED: Final = Failure(Status.ABORTED, "the client session has expired", SESSION_EXPIRED)
_DROPPED: Final = Failure(
    Status.ABORTED, "the command was processed, but its result is no longer stored", RESULT_DROPPED
)


class _Group(msgspec.Struct, array_like=True):
    """The row of the commands that were applied by one request. Its key is ``SESSION/LAST_SEQUENCE``."""

    serial: int
    sequences: list[int]
    outcomes: Outcomes | None  # None: dropped


class _Session:
    """One open session. Its row, with the key ``SESSION``, holds ``serial``, ``used`` and ``floor``."""

    __slots__ = ("floor", "groups", "key", "row_of", "serial", "used")

    def __init__(self, key: bytes, serial: int = 0, used: float = 0.0, floor: int = 0) -> None:
        self.key = key
        self.serial = serial  # orders the sessions by their last use
        self.used = used  # replicated time
        self.floor = floor  # commands with lower numbers are rejected
        self.groups: list[tuple[int, bytes, list[int]]] = []  # a heap of (last sequence, row, sequences)
        self.row_of: dict[int, bytes] = {}  # by sequence


class Sessions:
    """The sessions of all clients, loaded from ``rows``."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._commands = self._bytes = 0
        self._sizes: OrderedDict[bytes, int] = OrderedDict()  # of the groups with results, oldest first
        sessions, groups = [], []
        for key, data in rows.stored.items():
            if b"/" in key:
                group = msgspec.msgpack.decode(data, type=_Group)
                groups.append((group.serial, key, group))
            else:
                sessions.append(_Session(key, *msgspec.msgpack.decode(data)))
        sessions.sort(key=lambda one: one.serial)
        self._open = OrderedDict((int(one.key, 16), one) for one in sessions)  # least recently used first
        for _, key, group in sorted(groups):
            self._index(self._open[int(key.partition(b"/")[0], 16)], key, group)

    def open(self, log_index: int, nonce: int, now: float) -> int:
        """Open a session and return its ID, which is never 0. The log index makes it unique."""
        number = int.from_bytes(blake2b(b"%d/%d" % (log_index, nonce), digest_size=8).digest(), "big") | 1
        self._touch(number, self._open.get(number) or _Session(b"%x" % number), now)
        self._enforce_limits()
        return number

    def expire(self, now: float) -> None:
        """Close the sessions that have been idle for too long."""
        for _ in range(min(len(self._open), _EXPIRED_PER_ENTRY)):
            if next(iter(self._open.values())).used + IDLE_SECONDS > now:
                return
            self._close_oldest()

    def apply(
        self, number: int, sequences: list[int], first_pending: int, now: float,
        arguments: list[str], run: Callable[[Sequence[str]], Steps[Outcomes]],
    ) -> Steps[Outcomes]:  # fmt: skip
        """Run the calls that the session has not seen, and return the outcomes of all.

        Args:
            number: the session's ID.
            sequences: one distinct number for each element of ``arguments``; otherwise all calls fail.
            arguments: those of each call; not empty.
            run: applies calls.
        """
        session = self._open.get(number)
        is_numbered = len(set(sequences)) == len(sequences) == len(arguments)
        if session is None or not is_numbered:
            failure = _EXPIRED if is_numbered else _MISNUMBERED
            return [b""] * len(arguments), dict.fromkeys(range(len(arguments)), failure)
        known = self._known(session, sequences)
        if known:
            arguments = [one for position, one in enumerate(arguments) if position not in known]
            sequences = [one for position, one in enumerate(sequences) if position not in known]
        outcomes = yield from run(arguments)
        session.floor = max(session.floor, first_pending)
        while session.groups and (
            session.groups[0][0] < session.floor or len(session.row_of) >= COMMANDS_PER_SESSION_MAX
        ):
            self._forget_oldest(session)
        self._touch(number, session, now)
        if sequences:
            key, group = b"%b/%x" % (session.key, max(sequences)), _Group(session.serial, sequences, outcomes)
            self._rows.put(key, group)
            self._index(session, key, group)
            self._enforce_limits()
        return _merged(outcomes, known) if known else outcomes

    def _known(self, session: _Session, sequences: list[int]) -> dict[int, bytes | Failure]:
        """Return the outcomes of the calls that must not be applied, by position."""
        known: dict[int, bytes | Failure] = {}
        if min(sequences) >= session.floor and session.row_of.keys().isdisjoint(sequences):
            return known
        stored: dict[int, bytes | Failure] = {}
        for position, sequence in enumerate(sequences):
            if sequence in session.row_of:
                if sequence not in stored:
                    stored |= self._outcomes_in(session.row_of[sequence])
                known[position] = stored[sequence]
            elif sequence < session.floor:
                known[position] = _EXPIRED
        return known

    def _outcomes_in(self, key: bytes) -> dict[int, bytes | Failure]:
        group = msgspec.msgpack.decode(self._rows.stored[key], type=_Group)
        if group.outcomes is None:
            return dict.fromkeys(group.sequences, _DROPPED)
        results, failures = group.outcomes
        return {
            one: failures.get(position, results[position]) for position, one in enumerate(group.sequences)
        }

    def _touch(self, number: int, session: _Session, now: float) -> None:
        session.serial = next(reversed(self._open.values())).serial + 1 if self._open else 1
        session.used = now
        self._open[number] = session
        self._open.move_to_end(number)
        self._rows.put(session.key, (session.serial, now, session.floor))

    def _index(self, session: _Session, key: bytes, group: _Group) -> None:
        heappush(session.groups, (max(group.sequences), key, group.sequences))
        session.row_of |= dict.fromkeys(group.sequences, key)
        self._commands += len(group.sequences)
        if group.outcomes is not None:
            size = self._sizes[key] = len(self._rows.stored[key])
            self._bytes += size

    def _forget_oldest(self, session: _Session) -> None:
        last, key, sequences = heappop(session.groups)
        session.floor = max(session.floor, min(last + 1, 2**64 - 1))
        for sequence in sequences:
            del session.row_of[sequence]
        self._commands -= len(sequences)
        self._bytes -= self._sizes.pop(key, 0)
        self._rows.delete(key)

    def _close_oldest(self) -> None:
        _, session = self._open.popitem(last=False)
        while session.groups:
            self._forget_oldest(session)
        self._rows.delete(session.key)

    def _enforce_limits(self) -> None:
        while len(self._open) > SESSIONS_MAX or self._commands > COMMANDS_MAX:
            self._close_oldest()
        while self._bytes > RESULT_BYTES_MAX:
            key, size = self._sizes.popitem(last=False)
            self._bytes -= size
            group = msgspec.msgpack.decode(self._rows.stored[key], type=_Group)
            self._rows.put(key, _Group(group.serial, group.sequences, None))


def _merged(fresh: Outcomes, known: dict[int, bytes | Failure]) -> Outcomes:
    """Insert the known outcomes at their positions among the fresh ones."""
    others = (fresh[1].get(position, result) for position, result in enumerate(fresh[0]))
    found = [
        known[position] if position in known else next(others)
        for position in range(len(known) + len(fresh[0]))
    ]
    failures = {position: one for position, one in enumerate(found) if isinstance(one, Failure)}
    return [one if isinstance(one, bytes) else b"" for one in found], failures


def comparable_session_row(key: bytes, data: bytes) -> Any:
    """Return the part of a row that is equal on all correct members: all but the results."""
    return msgspec.msgpack.decode(data, type=list[msgspec.Raw])[:2] if b"/" in key else data
