"""The stored timers of a state machine. Only running or cancelling a timer removes it.

The group ``NAME/due`` orders the timers by due time, so a new leader builds no index. A suspended timer has
no row there. ``NAME/timer-counts`` counts the timers of each command, so that a deployment scans none.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from .layout import DUE, TIMER_COUNTS, TIMERS, PendingRows, Rows, Timer, short_key

#: A timer is suspended after this many failures, which take about four minutes.
TIMER_FAILURES_MAX: Final = 20
_BACKOFF_SECONDS: Final = 0.5  # after the first failure
_BACKOFF_FACTOR: Final = 1.3
_ERROR_CHARACTERS_MAX: Final = 300
_DUE_TIME: Final = struct.Struct(">d")  # the bytes of numbers >= 0 sort as the numbers do
_NIL: Final = b"\xc0"  # None in msgpack; a row of ``NAME/due`` needs only its key

_decode: Final = msgspec.msgpack.Decoder(Timer).decode


def suspended_count(groups: Rows, machine: str) -> int:
    """Return the number of suspended timers of a state machine."""
    # Only the timers that are not suspended have a row in the index of due times.
    return len(groups.get(machine + TIMERS, ())) - len(groups.get(machine + DUE, ()))


def has_timers(groups: Rows, machine: str, command: str, *, by_name: bool) -> bool:
    """Return whether a command has timers, also suspended ones, with arguments by name or by position."""
    return _count_key(command, by_name) in groups.get(machine + TIMER_COUNTS, ())


class TimerQueue:
    """A view of the timers of one state machine in the leader's rows. Times are ``Time.elapsed``."""

    def __init__(self, rows: PendingRows, machine: str) -> None:
        self._rows = rows
        self._timers_group = machine + TIMERS
        self._due_group = machine + DUE
        self._counts_group = machine + TIMER_COUNTS

    def get(self, name: str) -> Timer | None:
        """Return the timer with this name, also a suspended one; None if there is none."""
        data = self._rows[self._timers_group].get(short_key(name.encode()))
        return None if data is None else _decode(data)

    def next_due(self) -> float | None:
        """Return when the earliest timer is due; None if all are suspended."""
        key = next(iter(self._rows[self._due_group]), None)
        if key is None:
            return None
        due: float = _DUE_TIME.unpack_from(key)[0]  # the keys of the index start with the due time
        return due

    def first_due(self, now: float) -> Timer | None:
        """Return the earliest timer that is due; None if there is none. Equal times are ordered by key."""
        # The index is sorted by key, and each key is a due time followed by the key of that timer's row.
        index_key = next(iter(self._rows[self._due_group]), None)
        if index_key is None:
            return None
        due = _DUE_TIME.unpack_from(index_key)[0]
        if due > now:
            return None
        timer_key = index_key[_DUE_TIME.size :]
        return _decode(self._rows[self._timers_group][timer_key])

    def update_indexes(self, timers: Mapping[str, Timer | None]) -> None:
        """Update the index of due times and the counts per command for timers that are about to be written.

        Call this before the rows of the timers are written, because it looks up the timers that they replace.

        Args:
            timers: The new timer for each name; None: the timer is deleted.
        """
        for name, timer in timers.items():
            replaced = self.get(name)
            if replaced is not None:
                self._rows.write(self._due_group, _due_key(replaced), None)
                self._adjust_count(replaced, -1)
            if timer is not None:
                self._adjust_count(timer, +1)
                # A suspended timer must not fire, so the index omits it. Only the key of a row matters there.
                if not timer.is_suspended:
                    self._rows.write(self._due_group, _due_key(timer), _NIL)

    def _adjust_count(self, timer: Timer, change: int) -> None:
        """Add ``change`` to the number of timers that have the command and the calling style of ``timer``."""
        # A timer stores its arguments by name, as a JSON object. That of a failed job stores them by
        # position, and so may one from an earlier build. While one is pending, no parameter can move.
        key = _count_key(timer.method, by_name=timer.arguments.startswith("{"))
        row = self._rows[self._counts_group].get(key)
        count = 0 if row is None else msgspec.msgpack.decode(row)
        count += change
        if count > 0:
            self._rows.write(self._counts_group, key, msgspec.msgpack.encode(count))
        else:
            self._rows.write(self._counts_group, key, None)

    def remove(self, timer: Timer) -> int:
        """Delete a stored timer and its entry in the index of due times, and stop counting it.

        Returns:
            The size of the timer's row in bytes, which is the space that this frees in the database's quota.
        """
        key = short_key(timer.name.encode())
        size = len(key) + len(self._rows[self._timers_group][key])
        self._rows.write(self._due_group, _due_key(timer), None)
        self._rows.write(self._timers_group, key, None)
        self._adjust_count(timer, -1)
        return size

    def put(self, timer: Timer) -> None:
        """Store a timer, in place of one with the same name."""
        self.update_indexes({timer.name: timer})
        self._rows.write(self._timers_group, short_key(timer.name.encode()), msgspec.msgpack.encode(timer))

    def put_failed(self, timer: Timer, now: float, error: str, *, suspend: bool = False) -> Timer:
        """Store a timer whose command has failed, with a later due time or as suspended, and return it.

        A suspended timer does not fire again until an operator retries it.

        Args:
            suspend: Suspend the timer even if it has not yet failed ``TIMER_FAILURES_MAX`` times.
        """
        is_suspended = suspend or timer.failures + 1 >= TIMER_FAILURES_MAX
        if is_suspended:
            delay = 0.0  # it never fires, so its ``due`` records when it was suspended
        else:
            delay = _BACKOFF_SECONDS * _BACKOFF_FACTOR**timer.failures
        failed = replace(
            timer,
            due=now + delay,
            failures=timer.failures + 1,
            error=error[:_ERROR_CHARACTERS_MAX],
            is_suspended=is_suspended,
        )
        self.put(failed)
        return failed

    def retry(self, timer: Timer, now: float) -> None:
        """Make a timer that has failed due now, with a new series of retries."""
        self.put(replace(timer, due=now, failures=0, error="", is_suspended=False))


def _due_key(timer: Timer) -> bytes:
    """Return the key of a timer in ``NAME/due``: its due time, followed by the key of its own row."""
    return _DUE_TIME.pack(timer.due) + short_key(timer.name.encode())


def _count_key(command: str, by_name: bool) -> bytes:
    """Return the key of the row that counts a command's timers with arguments by name, or by position.

    The key starts like the JSON of such arguments, which is an object or an array.
    """
    prefix = b"{" if by_name else b"["
    return prefix + short_key(command.encode())
