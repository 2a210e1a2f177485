"""Describe the exceptions that programs log or exit with.

This happens during the run, so it calls none of a program's code, such as a ``__str__``, where a thread could
be preempted.
"""

from __future__ import annotations

import logging
from traceback import walk_tb
from types import WrapperDescriptorType
from typing import Final

from tercet.net.common.exception_groups import only_leaf

from ..engine.origins import ORIGINS, TESTED
from ..protocols.exchange import abbreviate
from ..recording.timeline import RaisedError, SourceLine
from .client_calls import ADDRESS
from .own_code import is_own

_MESSAGE_CHARS: Final = 200
_PLAIN_TYPES: Final = (str, bytes, int, float, bool, type(None))


def logged_error(record: logging.LogRecord) -> RaisedError | None:
    """Return the exception in the ``exc_info`` of a warning or an error, or among its arguments; or None."""
    if record.levelno < logging.WARNING:
        return None
    candidates: list[object] = [record.exc_info[1] if record.exc_info else None, record.msg]
    candidates += record.args if isinstance(record.args, tuple) else ()
    for candidate in candidates:
        if isinstance(candidate, BaseException):
            return raised_error(only_leaf(candidate))
    return None


def raised_error(error: BaseException) -> RaisedError:
    """Return the type and the message of an exception, and up to two lines of its traceback.

    These are the innermost line of the user's own code and, if it differs, the innermost line of all code
    under test, which includes installed packages.
    """
    own_line = None
    tested_line = None
    for frame, number in walk_tb(error.__traceback__):
        line = SourceLine(frame.f_code.co_filename, number or 0, frame.f_code.co_name)
        if ORIGINS[frame.f_globals.get("__name__")] == TESTED:
            tested_line = line
        if is_own(frame):
            own_line = line
    first_line, _, _ = ADDRESS.sub("", _message_of(error)).strip().partition("\n")
    headline = f"{type(error).__name__}: {abbreviate(first_line, _MESSAGE_CHARS)}".removesuffix(": ")
    return RaisedError(headline, own_line, None if tested_line == own_line else tested_line)


def _message_of(error: BaseException) -> str:
    """Return the text of an exception, without calling a ``__str__`` that is written in Python."""
    plain_args = [value for value in error.args if type(value) in _PLAIN_TYPES]
    # A ``__str__`` in C is safe to call, unless it would format an argument of the program's own class.
    if isinstance(type(error).__str__, WrapperDescriptorType) and len(plain_args) == len(error.args):
        return str(error)
    # An error that wraps another one often has no text of its own, as with requests.
    wrapped_errors = [
        value for value in error.args if isinstance(value, BaseException) and value is not error
    ]
    wrapped_texts = [
        f"{type(value).__name__}{[item for item in value.args if type(item) is str]}"
        for value in wrapped_errors
    ]
    return ", ".join([*map(str, plain_args), *wrapped_texts])
