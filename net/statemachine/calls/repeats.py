"""Compare a call that repeats an idempotency key with the first call, which another release may have run.

The record of a key has the digest of the types with which its command ran. The active schema keeps the
descriptions of earlier classes, so the digest leads to the names of the parameters and to the result's type.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from ..classes.definition import Definition
from ..errors import Failure
from ..values.arguments import by_name
from ..values.call_types import Description
from ..values.names import ANY, misreading, receiving_parameters
from .attributes import unavailable
from .caller_types import description_of_caller
from .requests import Calls
from .sessions import DROPPED
from .versions import stored_result_for


class Repeat:
    """The calls of one method, as repeats of a call that ran with the types of ``first_digest``.

    Args:
        first_digest: 0 if an earlier build has run that call.
    """

    def __init__(self, active: Definition, calls: Calls, first_digest: int) -> None:
        self._active = active
        self._calls = calls
        self._first_digest = first_digest

    def other_forms(self, arguments: str) -> list[bytes] | Failure:
        """Return the canonical JSON of the same ``arguments`` in each form that the first call may have had.

        That call may have passed them by name or by position, and with the names of either class.
        """
        function = self._active.methods.get(self._calls.method)
        caller = description_of_caller(function, self._calls)
        if isinstance(caller, Failure):
            return caller
        first = self._first_description()
        if caller is None:  # a call by name has the parameters of the active class
            caller = first if function is None else function.types.description
        forms: list[Any] = []
        # Invalid arguments have no other form, and so differ from those of the first call.
        with suppress(msgspec.DecodeError, RecursionError, ValueError, LookupError):
            named = None if caller is None else by_name(msgspec.json.decode(arguments), list(caller.values))
            if caller is not None and named is not None:
                forms += _forms(named, list(caller.values))
                if first is not None:
                    first_names = receiving_parameters(caller.values, first.values)
                    forms += _forms({first_names[name]: named[name] for name in named}, list(first.values))
        return [msgspec.json.encode(form, order="sorted") for form in forms]

    def outcome_of(self, result: bytes, version: int) -> bytes | Failure:
        """Return the stored ``result`` of a class with ``version``, unless the caller could misread it."""
        calls = self._calls
        if not calls.version or calls.types_digest in (0, self._first_digest):
            return stored_result_for(self._active, calls, result, version, ANY)
        caller = description_of_caller(self._active.methods.get(calls.method), calls)
        assert caller is not None
        if isinstance(caller, Failure):
            return caller
        first = self._first_description()
        if first is None and self._first_digest:  # so many releases have followed that its type is unknown
            return DROPPED
        stored_type = ANY if first is None else first.result
        outcome = stored_result_for(self._active, calls, result, version, stored_type)
        if isinstance(outcome, bytes) and (problem := misreading("the result", stored_type, caller.result)):
            return unavailable(
                f"{self._active.name}.{calls.method[:100]} was applied earlier with this idempotency key, "
                f"and was not run again. This program cannot read the stored result, because {problem:.1000}"
            )
        return outcome

    def _first_description(self) -> Description | None:
        """Return the types with which the first call ran; None if the schema does not have them."""
        descriptions = self._active.active.descriptions_of(self._calls.method)
        # A record without a digest is older than every description, so the oldest one is the closest.
        matches = (known for known in descriptions if self._first_digest in (0, known.digest()))
        return next(matches, None)


def _forms(named: dict[str, Any], parameters: list[str]) -> Iterator[Any]:
    """Yield arguments by name, and by position unless they omit a parameter before the last one."""
    yield named
    first_parameters = parameters[: len(named)]
    if named.keys() == set(first_parameters):
        yield [named[name] for name in first_parameters]
