"""Cues describe a server's latest action, in terms that fit every protocol.

A server has changed a field of its exposed state, sent a kind of message, or begun to sync a file. Unlike
"the 14th send", a cue such as "change.role=leader" keeps its meaning after a fault.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

_PREFIX_BYTES: Final = 32  # of a message, in which its kind is sought
_WORDS_PER_KIND: Final = 2
#: A word of only hexadecimal digits is probably a part of an ID.
_WORD: Final = re.compile(rb"(?![a-f]+\b)\b[A-Za-z_]{4,}\b")
_LABEL_CHARS_MIN: Final = 3  # a shorter word is probably the name of a host, or a value
_MS: Final = 1_000_000


class Cue(NamedTuple):
    """One occurrence of a cue."""

    at_ns: int  # since the start of the schedule
    host: str
    event: str  # "change", "message" or "sync"
    detail: str = ""  # the field or the kind of message
    receiver: str = ""  # of a message

    @property
    def name(self) -> str:
        """What all occurrences share, such as "change.role=leader" or "sync"."""
        return f"{self.event}.{self.detail}" if self.detail else self.event


def message_kind(data: bytes) -> str:
    """Return the first words of a message, or else the number of bits in its size, as in "size7"."""
    words = _WORD.findall(bytes(data[:_PREFIX_BYTES]))[:_WORDS_PER_KIND]
    return b"-".join(words).decode() or f"size{len(data).bit_length()}"


def changed_fields(old: Mapping[Any, Any], new: Mapping[Any, Any]) -> Iterator[str]:
    """Yield "role=leader" for a field that has a new label, and "log" for any other changed field."""
    for name, value in new.items():
        if old.get(name) != value and str(name).isidentifier():
            label = _label_of(value)
            yield f"{name}={label}" if label else str(name)


def _label_of(value: object) -> str:
    """Return the name of a value that is probably one of a few, or ""."""
    if isinstance(value, Enum):
        return value.name if str(value.name).isidentifier() else ""  # a combination of flags has none
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, str) and value.isalpha() and len(value) >= _LABEL_CHARS_MIN:
        return value
    return ""


class NewsFilter:
    """Tells news from routine. A message is routine if its link has had that kind within half a timeout."""

    def __init__(self, timeout_ms: int) -> None:
        self._silence_ns = timeout_ms * _MS // 2
        self._sent_at: dict[tuple[str, str, str], int] = {}  # by sender, receiver and kind

    def add(self, cue: Cue) -> bool:
        """Record a cue, and return whether it is news."""
        if cue.event != "message":
            return True
        key = (cue.host, cue.receiver, cue.detail)
        previous_ns = self._sent_at.get(key)
        self._sent_at[key] = cue.at_ns
        return previous_ns is None or cue.at_ns - previous_ns > self._silence_ns


def count_cues(cues: Sequence[Cue], servers: Collection[str], timeout_ms: int) -> Counter[str]:
    """Count the servers' news by name. Messages to clients count only if no server sends to another one."""
    of_servers = [cue for cue in cues if cue.host in servers]
    if any(cue.receiver in servers for cue in of_servers):
        of_servers = [cue for cue in of_servers if not cue.receiver or cue.receiver in servers]
    news = NewsFilter(timeout_ms)
    return Counter(cue.name for cue in of_servers if news.add(cue))
