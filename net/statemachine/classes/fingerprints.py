"""Compute fingerprints: 32-bit checksums by which a restarted member recognizes a call (``crash_guard``).

Each one covers the code of the whole class, so a release that corrects a helper method gets new attempts too.
"""

from __future__ import annotations

from collections.abc import Iterable
from inspect import unwrap
from types import CodeType, FunctionType
from typing import Any
from zlib import crc32

import msgspec

from ..declare import Method
from ..rows.layout import ATTEMPTS, PendingRows, Rows


def fingerprint_of(*values: object) -> int:
    """Return the fingerprint of values whose ``repr`` is the same in every process."""
    return crc32(repr(values).encode())


def call_fingerprints(method_fingerprint: int, arguments: Iterable[str]) -> list[int]:
    """Return a fingerprint for each call of one method, given the JSON of each call's arguments."""
    return [crc32(text.encode(), method_fingerprint) for text in arguments]


def background_fingerprint(rows: Rows, machine: str, *values: object) -> int:
    """Return the fingerprint of a timer, an upgrade or a conversion, which ``values`` identify."""
    last_reset = rows[machine + ATTEMPTS].get(b"")
    return fingerprint_of(last_reset, *values)


def reset_attempts(rows: PendingRows, machine: str, unique: float) -> None:
    """Change each ``background_fingerprint`` of a state machine, so that all members try that work again.

    Args:
        unique: A number that no earlier reset has used.
    """
    rows.write(machine + ATTEMPTS, b"", msgspec.msgpack.encode(unique))


def class_fingerprint(machine: type[Any]) -> int:
    """Return the fingerprint of the name, the version and the methods of a state machine class."""
    methods = []
    for base in machine.__mro__:
        for member in vars(base).values():
            function = member.function if isinstance(member, Method) else member
            if isinstance(function, FunctionType | staticmethod | classmethod):
                code = getattr(unwrap(function), "__code__", None)  # type: ignore[arg-type]
                methods.append(_stable_form(code))
    return fingerprint_of(machine.machine_name, machine.machine_version, methods)


def _stable_form(constant: object) -> object:
    """Return code or one of its constants in a form whose ``repr`` depends on no address or hash seed."""
    if isinstance(constant, CodeType):
        return constant.co_code, constant.co_names, [_stable_form(inner) for inner in constant.co_consts]
    if isinstance(constant, frozenset):
        return sorted(map(repr, constant))
    return constant
