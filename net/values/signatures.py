"""The one comparison of a caller's signature with that of a command, a query or a remote method.

``compare`` runs once for each kind of caller, and ``remove_unknown_defaults`` for each of its calls.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from .call_types import Description
from .filled_attributes import Lacked, lacked_attributes
from .names import misreading, places, receiving_parameters
from .shape import Shape
from .unknown_attributes import Typed, remove_attributes, unknown_attributes

#: Ends the message about a parameter that only one of two releases has.
RENAME_ADVICE: Final = 'Declare a renamed parameter in its decorator, as in formerly={"new": "old"}'
_PATH_CHARACTERS_MAX: Final = 200  # in a message


class Mismatch(ValueError):
    """The receiver cannot take a call. The message says why."""


class LostValue(Mismatch):
    """An argument, or an attribute in one, has a value for which the receiver has no name."""

    def __init__(self, path: str, *, is_parameter: bool) -> None:
        self.path = path.removeprefix(".")[:_PATH_CHARACTERS_MAX]
        self.is_parameter = is_parameter
        what = "parameter" if is_parameter else "attribute"
        advice = f". {RENAME_ADVICE}" if is_parameter else ""
        super().__init__(f"it lacks the {what} {self.path}, whose value would be lost{advice}")


class OtherCaller(NamedTuple):
    """A caller whose types differ from those of the receiver."""

    parameters: Mapping[str, Shape]  # in the caller's order, with the receiver's names where it has them
    receiving_names: Mapping[str, str]  # by the caller's name
    lacked: Lacked
    result_problem: str = ""  # why the caller could misread the result; "": it cannot


def compare(caller: Description, own: Description) -> OtherCaller:
    """Compare the types of one method. Raises ``ValueError`` if no call of it has safe arguments."""
    receiving_names = receiving_parameters(caller.values, own.values)
    parameters = {receiving_names.get(name, name): shape for name, shape in caller.values.items()}
    pairs: list[tuple[Shape, Shape]] = []
    for name, shape in own.values.items():
        if name in parameters:
            if problem := misreading(f"the argument {name}", parameters[name], shape):
                raise Mismatch(problem)
            pairs += places(shape, parameters[name])
        elif not shape.is_optional:
            raise Mismatch(
                f"this program lacks the parameter {name}. Give a new one a default. {RENAME_ADVICE}"
            )
    result_problem = misreading("the result", own.result, caller.result)
    return OtherCaller(parameters, receiving_names, lacked_attributes(pairs), result_problem)


def with_receiving_names(arguments: dict[str, Any], names: Mapping[str, str]) -> dict[str, Any] | None:
    """Return arguments by the receiver's ``names``; None if one has come under both of its names."""
    renamed = {names.get(name, name): value for name, value in arguments.items()}
    return renamed if len(renamed) == len(arguments) else None


def remove_unknown_defaults(
    arguments: dict[str, Any], caller: OtherCaller, own: Description, read_default: Callable[[bytes], Any]
) -> bool:
    """Remove the arguments and attributes that only the caller has, and return whether there were any.

    Args:
        arguments: Plain data, by the receiver's names.
        read_default: Decodes ``Shape.default`` into the same kind of plain data.

    Raises:
        LostValue: One does not have the caller's default. ``arguments`` is then unchanged.
    """
    # The arguments are compared as a record, whose attributes are the parameters.
    sender = Typed(Shape("record", dict(caller.parameters)))
    unknown = list(unknown_attributes("", arguments, sender, Typed(Shape("record", own.values))))
    # If ``euros=10`` has become ``cents=500``, an argument that equals the old default still must not vanish.
    may_be_renamed = not own.values.keys() <= caller.parameters.keys()
    for part in unknown:
        is_parameter = part.record is arguments and part.key not in own.values
        if (is_parameter and may_be_renamed) or not part.has_default(read_default):
            raise LostValue(part.path, is_parameter=is_parameter)
    remove_attributes(unknown)
    return bool(unknown)
