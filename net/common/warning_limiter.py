"""Limit the rate of warnings and errors in a log. Every ``Probe`` does so, and its callers need not.

The first line with a message starts an interval. Within it, ``LINES_MAX`` lines with that message are logged,
and no two with the same fields. Each pause in them allows ``LINES_PER_PAUSE`` more, so that a past burst
hides no later event. After the interval, one line reports how many were suppressed. So a frequent message
hides no other message, and a lasting cause, such as one peer that is down, hides no other cause.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

INTERVAL_SECONDS: Final = 30.0  # Fixed: affects only the log.
LINES_MAX: Final = 10
PAUSE_SECONDS: Final = 1.25  # Fixed: affects only the log.
LINES_PER_PAUSE: Final = 3
#: The number of messages with an interval of their own. Further ones share that of ``_OTHER_MESSAGES``.
MESSAGES_MAX: Final = 256
SUMMARY: Final = "suppressed repeated log lines"
_OTHER_MESSAGES: Final = "(other messages)"
_LIMITED_LEVELS: Final = ("warn", "error")
#: These fields are not compared, because a client that reconnects has another port each time.
_ADDRESS_FIELDS: Final = ("remote", "remote-addr")


@dataclass(slots=True)
class _Interval:
    level: str
    ends_at: float
    logged_fields: list[dict[str, object]] = field(default_factory=list)
    suppressed: int = 0
    lines_max: int = LINES_MAX
    last_line_at: float = 0.0  # logged or suppressed


class WarningLimiter:
    """Decides which lines of one log are written. Any thread may call it; a race can only miscount lines.

    Args:
        now: Returns monotonic seconds.
        write: Logs a summary without a limit. It takes the level, the message and the fields.
    """

    def __init__(
        self, now: Callable[[], float], write: Callable[[str, str, dict[str, object]], None]
    ) -> None:
        self._now = now
        self._write = write
        self._intervals: dict[str, _Interval] = {}  # by message

    def try_admit(self, level: str, message: str, fields: Mapping[str, object]) -> bool:
        """Count a line, and return whether to write it. Only the levels warn and error are limited."""
        if level not in _LIMITED_LEVELS:
            return True
        if self.try_suppress(message):
            return False
        self.end_due_intervals()
        if message not in self._intervals and len(self._intervals) >= MESSAGES_MAX:
            message = _OTHER_MESSAGES
        interval = self._intervals.setdefault(message, _Interval(level, self._now() + INTERVAL_SECONDS))
        compared = {name: value for name, value in fields.items() if name not in _ADDRESS_FIELDS}
        interval.last_line_at = self._now()
        if len(interval.logged_fields) >= interval.lines_max or compared in interval.logged_fields:
            interval.suppressed += 1
            return False
        interval.logged_fields.append(compared)
        return True

    def try_suppress(self, message: str) -> bool:
        """If ``message`` has reached its limit, count a suppressed line and return True.

        Call this before building the fields of a warning that every request can cause.
        """
        interval = self._intervals.get(message)
        now = self._now()
        if interval is None or now >= interval.ends_at:
            return False
        if now - interval.last_line_at >= PAUSE_SECONDS:
            interval.lines_max = max(interval.lines_max, len(interval.logged_fields) + LINES_PER_PAUSE)
        interval.last_line_at = now
        if len(interval.logged_fields) < interval.lines_max:
            return False
        interval.suppressed += 1
        return True

    def end_due_intervals(self) -> None:
        """Write the summaries that are due. Without periodic calls, they wait for the next warning."""
        for message, interval in self._intervals.copy().items():
            if self._now() >= interval.ends_at:
                self._end_interval(message)

    def end_all_intervals(self) -> None:
        """Write all summaries now, because the log is about to end."""
        for message in self._intervals.copy():
            self._end_interval(message)

    def _end_interval(self, message: str) -> None:
        interval = self._intervals.pop(message, None)  # None: another thread has ended it
        if interval is not None and interval.suppressed:
            self._write(interval.level, SUMMARY, {"message": message, "suppressed": interval.suppressed})
