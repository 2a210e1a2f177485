"""How ``Client.spread`` and ``Client.work`` treat the errors of the user's tasks."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice
from traceback import walk_tb
from typing import Final

from tercet.net.common.user_errors import last_line_of
from tercet.net.statemachine.errors import StateMachineError
from tercet.net.statemachine.jobs.options import ERROR_CHARACTERS_MAX, storable_error

#: Limits on the work for one error. The traceback of an exception grows each time that it is raised again.
_EXCEPTIONS_MAX: Final = 1000
_FRAMES_MAX: Final = 1000
#: The exceptions in a stored error. With more, each text would be too short to read.
_DESCRIBED_MAX: Final = 4
_SEPARATOR: Final = "; "


def is_bug(error: BaseException) -> bool:
    """Return whether a task's exception fails a simulated test. Others are usually caused by its faults."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_bug, error.exceptions))
    is_built_in = type(error).__module__ == "builtins" and not isinstance(error, OSError)
    return is_built_in or isinstance(error, AssertionError | StateMachineError)


def class_names(error: BaseException) -> tuple[str, ...]:
    """Return the name of an exception's class or, for a group, the distinct names of its leaves."""
    if isinstance(error, BaseExceptionGroup):
        return tuple(sorted({name for child in error.exceptions for name in class_names(child)}))
    return (type(error).__name__,)


def describe_error(error: BaseException) -> str:
    """Return an error as a job stores it: the leaves of its groups, each followed by its causes."""
    parts = _leaves_and_causes(error) or [error]
    described = _most_informative(parts)
    texts = list(dict.fromkeys(map(last_line_of, described)))
    if len(parts) > len(described):
        texts.append(f"and {len(parts) - len(described)} more")
    # Shorten only the longest texts, so that a long message does not displace its cause.
    space = ERROR_CHARACTERS_MAX - len(_SEPARATOR) * (len(texts) - 1)
    shortened: dict[str, str] = {}
    for text in sorted(texts, key=len):
        share = space // (len(texts) - len(shortened))
        shortened[text] = text[:share]
        space -= len(shortened[text])
    return storable_error(_SEPARATOR.join(shortened[text] for text in texts))


def _most_informative(parts: list[BaseException]) -> list[BaseException]:
    """Choose the first, the last (the root of a chain), and then one of each class. Keep their order."""
    first_of_class: dict[type, int] = {}
    for index, part in enumerate(parts):
        first_of_class.setdefault(type(part), index)
    ranked = dict.fromkeys([0, len(parts) - 1, *first_of_class.values(), *range(len(parts))])
    return [parts[index] for index in sorted(islice(ranked, _DESCRIBED_MAX))]


@dataclass(frozen=True)
class ErrorSource:
    """The classes and traceback lines of an error's leaves and causes. Repeated failures have equal ones.

    The last line would not suffice, because unrelated callers fail in the same line of a library.
    """

    names: tuple[str, ...]
    lines: frozenset[tuple[type, str, int]]  # the class, the file and the line number

    @classmethod
    def of(cls, error: BaseException) -> ErrorSource:
        lines = frozenset(
            (type(part), frame.f_code.co_filename, line_number)
            for part in _leaves_and_causes(error)
            for frame, line_number in islice(walk_tb(part.__traceback__), _FRAMES_MAX)
        )
        return cls(class_names(error), lines)

    def __str__(self) -> str:
        return f"a task has failed with {', '.join(self.names)}"


def _leaves_and_causes(error: BaseException) -> list[BaseException]:
    """Return the exceptions that a traceback of ``error`` shows, each before its cause, but no groups."""
    parts = []
    pending = [error]
    seen: set[int] = set()  # causes may form a cycle
    while pending and len(seen) < _EXCEPTIONS_MAX:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        cause = current.__cause__
        if cause is None and not current.__suppress_context__:
            cause = current.__context__
        if isinstance(cause, Exception):  # the cancellation behind a timeout explains nothing
            pending.append(cause)
        if isinstance(current, BaseExceptionGroup):
            pending.extend(reversed(current.exceptions))
        else:
            parts.append(current)
    return parts
