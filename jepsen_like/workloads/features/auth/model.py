"""A minimal model of authorization: grants, required permissions, and whether the grants cover them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

__all__ = ["KINDS", "READ", "READWRITE", "ROOT", "WRITE", "Grants", "Need", "covered"]

READ = 0
WRITE = 1
READWRITE = 2
KINDS: Final = (READ, WRITE, READWRITE)
#: The role that has all permissions.
ROOT: Final = "root"

#: A key and a range end, as in requests.
_Span: TypeAlias = tuple[bytes, bytes]
#: A required permission: READ or WRITE on every key in a range.
Need: TypeAlias = tuple[int, bytes, bytes]


class Grants(msgspec.Struct):
    """The permissions of one role. Granting a range again replaces its permission type."""

    kinds: dict[_Span, int] = {}

    def allowing(self, kind: int) -> list[_Span]:
        return [span for span, given in self.kinds.items() if given in (kind, READWRITE)]


def covered(needs: Iterable[Need], roles: Iterable[Grants]) -> bool:
    """Return whether these roles together have all required permissions."""
    known = list(roles)
    return all(
        _holds((key, end), [span for role in known for span in role.allowing(kind)])
        for kind, key, end in needs
    )


def _contains(span: _Span, key: bytes) -> bool:
    start, end = span
    return key == start if not end else start <= key and (end == b"\0" or key < end)


def _holds(wanted: _Span, spans: list[_Span]) -> bool:
    """Return whether a range is covered: its first key is, and so is each key at which a grant ends."""
    edges = [wanted[0], *(end if end else start + b"\0" for start, end in spans if end != b"\0")]
    inside = [edge for edge in edges if _contains(wanted, edge)]
    endless = wanted[1] == b"\0"
    return all(any(_contains(span, edge) for span in spans) for edge in inside) and (
        not endless or any(end == b"\0" for _, end in spans)
    )
