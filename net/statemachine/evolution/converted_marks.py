"""Keep the unset fields of models through a conversion, which sees no mark (``unset_fields``)."""

from __future__ import annotations

from typing import Any

from ...values.codec import encode
from ...values.shape import Shape
from ...values.unknown_attributes import Typed
from ...values.unset_fields import UNSET_KEY, is_mark, mark_unset, unset_names, without_marks


class UnmarkedCopy:
    """The argument of a conversion to ``version``.

    Attributes:
        data: A copy of the plain data ``original``, without marks. The conversion may change it.
    """

    def __init__(self, original: Any, version: int) -> None:
        self._original = original
        self._version = version
        #: The original of each container in ``data``, by its ID. Holding the copy keeps that unique.
        self._origins: dict[int, tuple[Any, Any]] = {}
        self.data = self._copy(original)

    def _copy(self, original: Any) -> Any:
        copy: Any
        if type(original) is list:
            copy = [self._copy(element) for element in original]
        elif type(original) is dict:
            copy = {key: self._copy(part) for key, part in original.items() if not is_mark(key, part)}
        else:
            return original
        self._origins[id(copy)] = (original, copy)
        return copy

    def restore_marks(self, returned: Any, new: Any, typed: Typed) -> None:
        """Mark the models in ``new``, which is what the conversion has ``returned``, as plain data.

        A part of ``data`` is recognized wherever it has moved.
        A new container stands for the old one in its place.
        """
        is_last_conversion = max(typed.shape.conversions) == self._version
        self._restore(self._original, returned, new, typed if is_last_conversion else None)

    def _restore(self, old: Any, returned: Any, new: Any, typed: Typed | None) -> None:
        """``typed`` is None if a conversion is still to come, which will remove a misplaced mark."""
        old, _ = self._origins.get(id(returned), (old, None))
        if type(new) is list:
            keys: Any = range(len(new))
            old_parts = dict(enumerate(old)) if type(old) is list and len(old) == len(new) else {}
        elif type(new) is dict:
            keys = list(new)
            old_parts = old if type(old) is dict else {}
        else:
            return
        for key, returned_part in zip(keys, _parts_of(returned, len(new)), strict=True):
            if type(new[key]) in (list, dict):
                self._restore(old_parts.get(key), returned_part, new[key], self._part(typed, key, new[key]))
        if type(old) is dict and type(new) is dict and (typed is None or typed.shape.is_record):
            mark_unset(new, _still_unset(old, new, None if typed is None else typed.shape))

    def _part(self, typed: Typed | None, key: Any, data: Any) -> Typed | None:
        part = None if typed is None else typed.part(key)
        if part is None:
            return None
        part = part.resolve(data)
        return None if max(part.shape.conversions, default=0) >= self._version else part


def _parts_of(container: Any, count: int) -> Any:
    """Return the ``count`` values of a plain container, or as many times None for any other value."""
    parts = container.values() if isinstance(container, dict) else container
    return parts if isinstance(container, dict | list | tuple) and len(parts) == count else [None] * count


def _still_unset(old: dict[str, Any], new: dict[str, Any], shape: Shape | None) -> list[str]:
    """Return the fields of a converted record that nobody has set.

    A new field counts as renamed if it has the value of one that has disappeared. Otherwise, it is unset
    if it has its default.
    """
    unset = unset_names(old)
    removed = {name: value for name, value in old.items() if name not in new}
    declared = shape.parts if shape is not None and shape.is_model else {}

    def is_unset(name: str, value: Any) -> bool:
        if name in old:
            return name in unset
        if former_names := [former for former in removed if removed[former] == value]:
            return any(former in unset for former in former_names)
        return name in declared and is_default(value, declared[name])

    return [name for name, value in new.items() if name != UNSET_KEY and is_unset(name, value)]


def is_default(value: Any, attribute: Shape) -> bool:
    """Return whether an attribute has a default, and the plain ``value`` equals it."""
    return encode(without_marks(value)) == attribute.default
