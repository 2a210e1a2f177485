"""The stored form of a served instance: the leased row ``tercet/serve/CLASS/KEY/ENDPOINT-NUMBER``.

Each instance has a row of its own, so a late exit cannot delete a successor. One transaction deletes the
predecessor's row and creates the new one, whose create revision is the fencing token. A row without a lease
stands for no instance.
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final, NamedTuple

SERVED_PREFIX: Final = b"tercet/serve/"
#: The longest key, in bytes of UTF-8. A NUL counts twice. So each key fits in a presence table.
KEY_BYTES_MAX: Final = 198

#: The description of a class follows the name of the process, as a part of which version 0.3 shows it.
_CLASS_START: Final = b'[["'
_ROW: Final = re.compile(
    rb"tercet/serve/([^/]+)/((?:[^/%]|%2[5F])+)/([0-9a-f]{16})-(0|[1-9a-f][0-9a-f]{0,14})"
)


class Tenure(StrEnum):
    """How an instance holds its key. This decides which other ``serve`` may take the key."""

    KEY = "key"  # a ``serve`` with a key
    HELD = "held"  # one with ``held`` too
    PROCESS = "process"  # one without a key


class Address(NamedTuple):
    """What the name of a row says."""

    service: str  # the name of the class that declares the remote methods
    key: str
    endpoint: int
    instance: int  # unique within the endpoint

    def row(self) -> bytes:
        """Return the name of the row."""
        return key_prefix(self.service, self.key) + b"%016x-%x" % (self.endpoint, self.instance)


def service_prefix(service: str) -> bytes:
    """Return the prefix of the rows of a class."""
    return SERVED_PREFIX + service.encode() + b"/"


def call_prefix(service: str) -> bytes:
    """Return the prefix on which a caller needs permissions. Nothing is stored there."""
    return b"remote/" + service.encode() + b"/"


def key_prefix(service: str, key: str) -> bytes:
    """Return the prefix of the rows of one key."""
    return service_prefix(service) + key.replace("%", "%25").replace("/", "%2F").encode() + b"/"


def end_of(prefix: bytes) -> bytes:
    """Return the exclusive end of one of the prefixes above."""
    return prefix.removesuffix(b"/") + b"0"


def address_of(row: bytes) -> Address | None:
    """Return what the name of a row says; None if ``serve`` writes no such row."""
    match = _ROW.fullmatch(row)
    if match is None:
        return None
    service, key, endpoint, instance = match.groups()
    try:
        text = key.decode().replace("%2F", "/").replace("%25", "%")
        return Address(service.decode(), text, int(endpoint, 16), int(instance, 16))
    except UnicodeDecodeError:
        return None


def row_value(tenure: Tenure, process: str, served_class: bytes = b"") -> bytes:
    """Return the value of a row.

    Args:
        process: Names the serving process for an operator.
        served_class: Describes the instance's class, as nested JSON arrays; b"": it is unknown.
    """
    holder = f"{tenure} {process}".encode(errors="replace")
    return holder + b" " + served_class if served_class else holder


def read_value(value: bytes) -> tuple[str, str]:
    """Return the tenure and the process in the value of a row."""
    holder, _, _ = value.partition(b" " + _CLASS_START)
    tenure, _, process = holder.decode(errors="replace").partition(" ")
    return tenure, process


def read_class(value: bytes) -> bytes:
    """Return the ``served_class`` in the value of a row."""
    _, separator, rest = value.partition(b" " + _CLASS_START)
    return _CLASS_START + rest if separator else b""


def check_key(key: object) -> None:
    """Raise ``TypeError`` or ``ValueError`` unless an instance can have this key."""
    if not isinstance(key, str):
        raise TypeError(f"the key of an instance must be a str, got {key!r:.100}")
    try:
        size = len(key.encode()) + key.count("\0")
    except UnicodeEncodeError:
        raise ValueError(f"the key of an instance must be valid Unicode, got {key!r:.100}") from None
    if not 1 <= size <= KEY_BYTES_MAX:
        raise ValueError(f"the key of an instance must have 1 to {KEY_BYTES_MAX} bytes, got {key!r:.100}")
