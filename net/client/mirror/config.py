"""The validated arguments of ``Client.mirror``."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Any, Final

from tercet.net.statemachine.classes.definition import Definition, definition_of
from tercet.net.statemachine.declare import TableField
from tercet.net.statemachine.jobs.options import check_seconds

#: With less, the confirmations would be a load of their own.
AGE_SECONDS_MIN: Final = 0.1  # Fixed: a lower bound for an argument.


@dataclass(frozen=True)
class MirrorConfig:
    """The rows that a mirror copies, and their age limit in seconds."""

    definition: Definition
    field: str
    prefix: tuple[Any, ...] | None
    start: bytes  # the row keys of the prefix are at least this
    stop: bytes  # and below this; empty: there is no prefix
    max_age: float

    @property
    def name(self) -> str:
        """The name of the table in messages and metrics."""
        return f"{self.definition.name}.{self.field}"


def mirror_config(table: object, prefix: tuple[Any, ...] | None, max_age: float) -> MirrorConfig:
    """Validate the arguments of ``Client.mirror``. Raises ``TypeError`` or ``ValueError``."""
    if not isinstance(table, TableField):
        raise TypeError(f"expected a Table of a state machine, as in db.mirror(Shop.orders), got {table!r}")
    check_age_limit(max_age, AGE_SECONDS_MIN)
    if max_age != inf:
        check_seconds("max_age", max_age)  # an int may be too large for a float
    definition = definition_of(table.machine)
    start, stop = (b"", b"") if prefix is None else definition.tables[table.name].key.prefix_range(prefix)
    return MirrorConfig(definition, table.name, prefix, start, stop, max_age)


def check_age_limit(max_age: object, minimum: float = 0) -> None:
    """Raise ``TypeError`` or ``ValueError`` unless ``max_age`` is at least ``minimum`` seconds."""
    if not isinstance(max_age, int | float):
        raise TypeError(f"max_age must be a number of seconds, or math.inf for no limit, got {max_age!r}")
    if not max_age >= minimum:
        raise ValueError(
            f"max_age must be at least {minimum} seconds, got {max_age!r}: for a fresh state, use latest()"
        )
