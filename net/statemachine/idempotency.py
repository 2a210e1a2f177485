"""Idempotency keys: the caller names a command, and a call with the same name gets the stored outcome.

A session lasts only as long as its client. A key comes from the application, so it survives a restart. Keys
belong to one user and one state machine, and so do their limits. The keys of a user are numbered in the order
of their first use, and the oldest expires first.

| Group            | Key                        | Value         |
|------------------|----------------------------|---------------|
| `NAME/key-users` | USER, the hash of its name | ``_Usage``    |
| `NAME/keys`      | USER and a number          | ``_Record``   |
| `NAME/key-index` | the hash of USER and a key | USER, number  |

A record identifies its call by the request alone, never by the class. Every release therefore recognizes a
retry, even one that lacks the command.

The leader keeps no index of its own, so a new leader does no work that grows with the number of keys.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import msgspec

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc

from .errors import Failure, size_of
from .layout import PendingRows
from .requests import Calls
from .sessions import DROPPED, ROW_BYTES_MAX

__all__ = ["KEYS_MAX", "OUTCOME_BYTES_MAX", "RETENTION_SECONDS", "IdempotencyKeys", "KeyedCall"]

#: A key expires this much replicated time after its first use.
RETENTION_SECONDS: Final = 86_400
#: Beyond this number of keys of one user for one state machine, the oldest expires early.
KEYS_MAX: Final = 200_000
#: Beyond this total of such keys, the oldest lose their outcomes. Their commands are still not run again.
OUTCOME_BYTES_MAX: Final = 64 << 20
#: Keys that expire, or lose their outcomes, in one step.
_STEP_KEYS: Final = 500
_USERS, _RECORDS, _INDEX = "/key-users", "/keys", "/key-index"


class _Usage(msgspec.Struct, array_like=True):
    """The keys of one user, which have the numbers from ``first`` to ``end - 1``."""

    first: int = 0
    first_outcome: int = 0  # keys with lower numbers have no outcome
    end: int = 0
    outcome_bytes: int = 0


class _Record(msgspec.Struct, array_like=True):
    """The first use of a key."""

    index: bytes  # its row in the index
    time: float  # a value of ``Time.elapsed``
    method: str
    arguments: bytes  # their hash
    outcome: bytes | Failure | None  # None: dropped


class KeyedCall:
    """The hashes that identify a call with an idempotency key."""

    def __init__(self, user: str, key: str, calls: Calls) -> None:
        self.user = _hash(user.encode())
        self.index = _hash(self.user + key.encode())
        self.key = key
        self.method = calls.method
        self.arguments = _hash(_canonical(calls.arguments[0]))


class IdempotencyKeys:
    """A view of the keys of one state machine. Times are values of ``Time.elapsed``."""

    def __init__(self, rows: PendingRows, machine: str) -> None:
        self._rows = rows
        self._users, self._records, self._index = machine + _USERS, machine + _RECORDS, machine + _INDEX

    def find(self, call: KeyedCall) -> bytes | Failure | None:
        """Return the outcome of a call whose key is in use; None if the key is new."""
        row = self._rows[self._index].get(call.index)
        if row is None:
            return None
        record = self._load(row)
        if (record.method, record.arguments) != (call.method, call.arguments):
            return _mismatch(call, record)
        return DROPPED if record.outcome is None else record.outcome

    def record(self, call: KeyedCall, outcome: bytes | Failure, now: float) -> int:
        """Store the outcome of a call with a new key, and return the number of bytes written.

        Only a result or a ``Rejected`` of the method uses up the key. Any other failure, such as a full
        database or a bug, has had no effect, and the same call may succeed later.
        """
        if isinstance(outcome, Failure) and (
            outcome.code != Status.FAILED_PRECONDITION or outcome.cause != rpc.CallFailure.REJECTED
        ):
            return 0
        usage, size = self._usage(call.user), size_of(outcome)
        kept = outcome if size <= ROW_BYTES_MAX else None
        row = _row(call.user, usage.end)
        data = msgspec.msgpack.encode(_Record(call.index, now, call.method, call.arguments, kept))
        self._rows.write(self._records, row, data)
        self._rows.write(self._index, call.index, row)
        usage.end += 1
        usage.outcome_bytes += 0 if kept is None else size
        if usage.end - usage.first > KEYS_MAX:
            self._delete_oldest(call.user, usage)
        written = len(data)
        if usage.outcome_bytes > OUTCOME_BYTES_MAX:
            written += self._drop_outcomes(call.user, usage)
        if usage.outcome_bytes > OUTCOME_BYTES_MAX:
            # One step over many small outcomes has not made room for this large one.
            written += self._drop_outcome(row, usage)
        self._store(call.user, usage)
        return written

    def expire(self, now: float) -> bool:
        """Delete a bounded number of expired keys. Return whether more may have expired."""
        left, size = _STEP_KEYS, 0
        for user in list(self._rows[self._users]):
            usage, before = self._usage(user), left
            while left and size < ROW_BYTES_MAX and usage.first < usage.end:
                record = self._load(_row(user, usage.first))
                if record.time + RETENTION_SECONDS > now:
                    break
                size += self._delete_oldest(user, usage)
                left -= 1
            if left < before:
                self._store(user, usage)
            if not left or size >= ROW_BYTES_MAX:
                return True
        return False

    def _usage(self, user: bytes) -> _Usage:
        data = self._rows[self._users].get(user)
        return _Usage() if data is None else msgspec.msgpack.decode(data, type=_Usage)

    def _store(self, user: bytes, usage: _Usage) -> None:
        self._rows.write(
            self._users, user, msgspec.msgpack.encode(usage) if usage.first < usage.end else None
        )

    def _load(self, row: bytes) -> _Record:
        return msgspec.msgpack.decode(self._rows[self._records][row], type=_Record)

    def _delete_oldest(self, user: bytes, usage: _Usage) -> int:
        """Delete a key, and return the size of its outcome."""
        row = _row(user, usage.first)
        record = self._load(row)
        self._rows.write(self._records, row, None)
        self._rows.write(self._index, record.index, None)
        size = 0 if record.outcome is None else size_of(record.outcome)
        usage.first += 1
        usage.first_outcome = max(usage.first_outcome, usage.first)
        usage.outcome_bytes -= size
        return size

    def _drop_outcomes(self, user: bytes, usage: _Usage) -> int:
        written = 0
        for _ in range(_STEP_KEYS):
            if usage.outcome_bytes <= OUTCOME_BYTES_MAX:
                break
            written += self._drop_outcome(_row(user, usage.first_outcome), usage)
            usage.first_outcome += 1
        return written

    def _drop_outcome(self, row: bytes, usage: _Usage) -> int:
        record = self._load(row)
        if record.outcome is None:
            return 0
        usage.outcome_bytes -= size_of(record.outcome)
        record.outcome = None
        data = msgspec.msgpack.encode(record)
        self._rows.write(self._records, row, data)
        return len(data)


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


def _row(user: bytes, number: int) -> bytes:
    return user + number.to_bytes(8)


def _canonical(arguments: str) -> bytes:
    """Return JSON arguments without whitespace, and with sorted objects."""
    try:
        given = msgspec.json.decode(arguments or "[]")
        return msgspec.json.encode([] if given == {} else given, order="sorted")
    except (msgspec.MsgspecError, RecursionError):
        return arguments.encode()


def _mismatch(call: KeyedCall, record: _Record) -> Failure:
    """Return the failure of a call whose key belongs to another request.

    The caller may be a retry from a changed program, so the message must not suggest another key.
    """
    other = "other arguments" if record.method == call.method else f"the command {record.method}"
    if record.outcome is None:
        fate = "may have been applied"
    elif isinstance(record.outcome, Failure):
        fate = "was rejected"
    else:
        fate = "was applied"
    return Failure(
        Status.INVALID_ARGUMENT,
        f"the idempotency key {call.key!r} was already used with {other}, and that first call {fate}. "
        "This call was not run. To get the first outcome, repeat the first call exactly",
    )
