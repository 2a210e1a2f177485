"""Compare a call that repeats an idempotency key with the first call, which another release may have run.

The record of a key has the digest of the types with which its command ran. The active schema keeps the
descriptions of earlier classes, so the digest leads to the names of the parameters and to the result's type.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

import msgspec

from ...values.arguments import by_name
from ...values.call_types import Description
from ...values.names import ANY, misreading, receiving_parameters
from ...values.shape import Shape
from ...values.unknown_attributes import (
    Typed,
    add_absent_attributes,
    default_as_json,
    remove_attributes,
    unknown_attributes,
)
from ..classes.definition import Definition
from ..errors import Failure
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

    @property
    def has_first_types(self) -> bool:
        """Whether the caller has the types with which the first call ran, or describes none."""
        if not self._calls.version or self._calls.types_digest in (0, self._first_digest):
            return True
        function = self._active.methods.get(self._calls.method)
        if function is None or self._calls.types_digest != function.types.digest:
            return False
        return function.types.names_digest == self._first_digest

    def forms(self, arguments: str) -> list[bytes] | Failure:
        """Return the canonical JSON of the same ``arguments`` in each form that the first call may have had.

        That call may have passed them by name or by position, and may have come from another release.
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
        with suppress(msgspec.DecodeError, RecursionError, ValueError, TypeError, LookupError):
            named = None if caller is None else by_name(msgspec.json.decode(arguments), list(caller.values))
            if caller is not None and named is not None:
                # If a parameter has moved, the same positional arguments are another request.
                if first is None or not self._first_digest or not _has_moved_parameter(caller, first):
                    forms += _forms(named, list(caller.values))
                if first is not None:
                    for request in self._in_each_release(named, caller, first):
                        forms += _forms(request, list(first.values))
        return [msgspec.json.encode(form, order="sorted") for form in forms]

    def _in_each_release(
        self, named: dict[str, Any], caller: Description, first: Description
    ) -> Iterator[dict[str, Any]]:
        """Yield a request as each release would make it, with the parameter names of the ``first`` class."""
        first_names = receiving_parameters(caller.values, first.values)

        def renamed(values: dict[str, Any]) -> dict[str, Any]:
            return {first_names.get(name, name): value for name, value in values.items()}

        for release in self._active.active.descriptions_of(self._calls.method):
            with suppress(ValueError):  # the names of that release are ambiguous
                yield renamed(_without_added_defaults(named, caller, release))

        # A newer caller also sends the defaults that this one lacks. Only the active class has those.
        function = self._active.methods.get(self._calls.method)
        if function is not None and not self.has_first_types:
            parameters = function.types.description.values
            request = deepcopy(renamed(named))
            for name in request.keys() & parameters.keys():
                add_absent_attributes(request[name], parameters[name])
            yield request
            yield request | {
                name: default_as_json(shape.default)
                for name, shape in parameters.items()
                if name not in first_names.values() and shape.default is not None
            }

    def outcome_of(self, result: bytes, version: int) -> bytes | Failure:
        """Return the stored ``result`` of a class with ``version``, unless the caller could misread it."""
        calls = self._calls
        if self.has_first_types:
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


def _has_moved_parameter(caller: Description, first: Description) -> bool:
    """Return whether two classes have a parameter at different positions. May raise ``ValueError``."""
    own_order = list(caller.values)
    first_order = list(first.values)
    shared = receiving_parameters(caller.values, first.values)
    return any(own_order.index(own) != first_order.index(other) for own, other in shared.items())


def _without_added_defaults(named: dict[str, Any], caller: Description, other: Description) -> dict[str, Any]:
    """Return a copy of arguments without the parameters and attributes that ``other`` lacks, if unused."""
    other_names = receiving_parameters(caller.values, other.values)
    sender = Typed(Shape("record", caller.values))
    receiver = Typed(Shape("record", {own: other.values[name] for own, name in other_names.items()}))
    request = deepcopy(named)
    unknown = list(unknown_attributes("", request, sender, receiver))
    if all(part.has_default(default_as_json) for part in unknown):
        remove_attributes(unknown)
    return request


def _forms(named: dict[str, Any], parameters: list[str]) -> Iterator[Any]:
    """Yield arguments by name, and by position unless they omit a parameter before the last one."""
    yield named
    first_parameters = parameters[: len(named)]
    if named.keys() == set(first_parameters):
        yield [named[name] for name in first_parameters]
