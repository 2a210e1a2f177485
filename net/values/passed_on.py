"""Keep an attribute marked as filled while a remote method passes an older caller's value on.

The method's process has the attribute, so its own description would claim that the default is deliberate.
It therefore describes the attribute as *hidden*. The receiver then treats it as one that the caller lacks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

from msgspec.structs import replace

from .call_types import CallTypes
from .filled_attributes import Attribute, Filled, attributes_of
from .shape import Shape

#: What was filled into the arguments of the remote method for which the current task works; None: nothing.
FILLED: Final = ContextVar[Filled | None]("filled", default=None)


def types_to_describe(types: CallTypes, args: Sequence[Any], named: Mapping[str, Any]) -> CallTypes:
    """Return the types of a method for a call with these arguments, which may have values of ``FILLED``."""
    filled = FILLED.get()
    attributes = () if filled is None else filled.attributes_in([args, dict(named)])
    return _with_hidden(types, attributes) if attributes else types


@lru_cache(256)
def _with_hidden(types: CallTypes, attributes: tuple[Attribute, ...]) -> CallTypes:
    def mark(shape: Shape) -> Shape:
        parts = {key: mark(part) for key, part in shape.parts.items()}
        for key, attribute in attributes_of(shape).items():
            if attribute in attributes:
                parts[key] = replace(parts[key], is_hidden=True)
        return replace(shape, parts=parts)

    description = types.description
    return CallTypes({name: mark(shape) for name, shape in description.values.items()}, description.result)
