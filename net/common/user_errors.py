"""Format exceptions of the user's classes, whose special methods may raise.

For example, the error of an SDK may look unknown attributes up in a response, and raise ``KeyError``. Early
releases of Python 3.11 then cannot format it, because ``traceback`` asks for ``__notes__`` (CPython 113358).
"""

from __future__ import annotations

from traceback import TracebackException, format_exception_only
from types import TracebackType
from typing import Final

#: The causes that the substitute for an exception names.
_CAUSES_MAX: Final = 4


class UnprintableError(Exception):
    """Replaces an exception that ``traceback`` cannot format. It has that one's text and traceback."""


def message_of(error: BaseException) -> str:
    """Return ``str(error)``, or "" if that raises."""
    try:
        return str(error)
    except Exception:
        return ""


def last_line_of(error: BaseException) -> str:
    """Return the class and the message of an exception, as at the end of its traceback."""
    try:
        return "".join(format_exception_only(error)).strip()
    except Exception:
        return f"{type(error).__qualname__}: {message_of(error)}".removesuffix(": ")


def exc_info_of(error: BaseException) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """Return an ``exc_info`` that ``logging`` can format. It would ignore a bare exception that is false."""
    try:
        TracebackException.from_exception(error, limit=0)  # this visits the causes and the members of groups
    except Exception:
        error = _substitute_for(error)
    return type(error), error, error.__traceback__


def _substitute_for(error: BaseException) -> UnprintableError:
    lines: list[str] = []
    part: BaseException | None = error
    while part is not None and len(lines) <= _CAUSES_MAX:
        lines.append(last_line_of(part))
        if isinstance(part, BaseExceptionGroup):
            part = part.exceptions[0]
        else:
            part = part.__context__ if part.__cause__ is None else part.__cause__
    return UnprintableError("; ".join(lines)).with_traceback(error.__traceback__)
