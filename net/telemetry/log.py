"""Structured logging with one JSON object per line, in the format of etcd's zap logger.

Each line starts with ``level``, ``ts``, ``caller`` (module and line) and ``msg``, followed by the caller's
fields in order. Bytes are shown as text if printable and as hexadecimal otherwise; exceptions as ``Type:
message``. The logger never raises on a value it cannot encode and never affects behavior.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime

import msgspec

#: Severity by level name, as in etcd's ``--log-level``. Tercet never logs at panic level.
LEVELS = {"debug": 0, "info": 1, "warn": 2, "error": 3, "dpanic": 4, "panic": 5, "fatal": 6}
_RESERVED_FIELDS = ("level", "ts", "caller", "msg")


class LineWithException(str):
    """A formatted line that also carries its exception, for an output that passes it to ``logging``."""

    exception: BaseException


class JsonLog:
    """Format and filter log lines.

    Args:
        write: Receives each line, including the newline.
        wall: Returns the member's Unix time in seconds.
        level: Minimum level to write; one of ``LEVELS``.
        console: Write human-readable, tab-separated lines instead of JSON.

    Raises:
        ValueError: The level is unknown.
    """

    __slots__ = ("_console", "_severity_min", "_wall", "_write")

    def __init__(
        self,
        write: Callable[[str], object],
        wall: Callable[[], float],
        level: str = "info",
        *,
        console: bool = False,
    ) -> None:
        if level not in LEVELS:
            raise ValueError(f'unrecognized level: "{level}"')
        self._console = console
        self._write = write
        self._wall = wall
        self._severity_min = LEVELS[level]

    def set_level(self, level: str) -> None:
        """Set the minimum level; one of ``LEVELS``."""
        self._severity_min = LEVELS[level]

    def enabled(self, level: str) -> bool:
        """Return whether this level is written, so that callers can skip building a line."""
        return LEVELS.get(level, LEVELS["error"]) >= self._severity_min

    def log(
        self,
        level: str,
        message: str,
        fields: dict[str, object],
        caller: str = "",
        exception: BaseException | None = None,
    ) -> None:
        """Write one line unless its level is below the threshold.

        Args:
            caller: The source location as ``module:line``, or "" to omit it.
            exception: Makes the line a ``LineWithException``, with the same text.
        """
        if not self.enabled(level):
            return
        time = _timestamp(self._wall())
        # A field such as "msg" is renamed to "msg_", so that it does not replace the line's own.
        readable = {
            f"{name}_" if name in _RESERVED_FIELDS else name: _readable(value)
            for name, value in fields.items()
        }
        format_line = _console_line if self._console else _json_line
        line = format_line(time, level, caller, message, readable)
        if exception is not None:
            line = LineWithException(line)
            line.exception = exception
        self._write(line)


def _console_line(time: str, level: str, caller: str, message: str, fields: dict[str, object]) -> str:
    """Format tab-separated columns. The message is put on one line, and the fields are a JSON object."""
    columns = [time, level]
    if caller:
        columns.append(caller)
    columns.append(" ".join(message.split()))
    if fields:
        columns.append(msgspec.json.encode(fields).decode())
    return "\t".join(columns) + "\n"


def _json_line(time: str, level: str, caller: str, message: str, fields: dict[str, object]) -> str:
    location = {"caller": caller} if caller else {}
    line = {"level": level, "ts": time, **location, "msg": message, **fields}
    return msgspec.json.encode(line).decode() + "\n"


def _readable(value: object) -> object:
    """Convert any value to a JSON-serializable one."""
    match value:
        case None | bool() | int() | float() | str():
            return value
        case bytes() | bytearray() | memoryview():
            raw = bytes(value)
            return raw.decode() if raw.isascii() and raw.decode().isprintable() else raw.hex()
        case dict():
            return {str(key): _readable(item) for key, item in value.items()}
        case list() | tuple():
            return [_readable(item) for item in value]
        case BaseException():
            return f"{type(value).__name__}: {value}"
        case _:
            return str(value)


def _timestamp(unix_seconds: float) -> str:
    """Format a time like etcd 3.4 and later: ``2026-01-31T12:34:56.789Z``."""
    moment = datetime.fromtimestamp(unix_seconds, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{moment.microsecond // 1000:03d}Z"
