"""Look into exception groups."""

from __future__ import annotations

from tercet.core.errors import TercetError


def only_leaf(group: BaseException) -> BaseException:
    """Unwrap nested single-element groups and return the first exception that is not such a group."""
    error = group
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def is_client_error(error: BaseException | None) -> bool:
    """Return whether ``error`` is a client error, or a group that contains only client errors."""
    if isinstance(error, TercetError):
        return True
    if not isinstance(error, ExceptionGroup):
        return False
    _, other_errors = error.split(TercetError)
    return other_errors is None
