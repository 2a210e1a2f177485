"""Unwrap exception groups that contain a single exception."""

from __future__ import annotations

__all__ = ["only_leaf"]


def only_leaf(group: BaseException) -> BaseException:
    """Unwrap nested single-element groups and return the first exception that is not such a group."""
    found = group
    while isinstance(found, BaseExceptionGroup) and len(found.exceptions) == 1:
        found = found.exceptions[0]
    return found
