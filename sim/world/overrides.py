"""Field overrides for overlapping faults. The default returns when all are removed.

A fault that sets a field of a link, disk or clock adds an override and removes that same override when it is
healed, so faults may end in any order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import reduce
from typing import Any


class Overrides:
    """The active overrides, by object and field.

    Args:
        combiners: By field, the function that merges two values. For any other field, the newest one wins.
    """

    def __init__(self, combiners: Mapping[str, Callable[[Any, Any], object]] | None = None) -> None:
        self._combiners = combiners or {}
        self._values: dict[tuple[object, str], dict[int, object]] = {}
        self._number = 0

    def put(self, target: object, field: str, value: object, default: object) -> Callable[[], None]:
        """Override ``field`` of ``target``, and return an idempotent function that removes the override.

        ``default`` is the field's value when it has no overrides.
        """
        self._number += 1
        number = self._number
        key = (target, field)
        self._values.setdefault(key, {})[number] = value
        combine = self._combiners.get(field, lambda older, newer: newer)
        setattr(target, field, reduce(combine, self._values[key].values()))

        def remove() -> None:
            """Remove the override, and restore the value of the others or the default."""
            overrides = self._values.get(key, {})
            if number not in overrides:
                return
            del overrides[number]
            setattr(target, field, reduce(combine, overrides.values()) if overrides else default)
            if not overrides:
                del self._values[key]

        return remove

    def __len__(self) -> int:
        """Return the number of overridden fields across all objects."""
        return len(self._values)
