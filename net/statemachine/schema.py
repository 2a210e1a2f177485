"""The stored types of a state machine, and what becomes of them when another class takes over.

A class can read a value if it has the value's attributes with the same types, or a conversion for it. A class
of the same version may also lack fields and attributes, as after a rollback. They stay stored, but hidden.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.core.machine_rows import Group

from .layout import EVENTS, SCHEMAS, TIMERS
from .shape import TABLE, UNION, Shape

__all__ = ["Contents", "Merger", "Mismatch", "Plan", "Schema", "Step", "Stored", "stored_schemas"]

_WIDENINGS: Final = (("int", "float"),)
#: The levels of a shape in an imported schema. A stored value has at most ``codec.NESTING_MAX`` levels.
_DEPTH_MAX: Final = 150


class Step(msgspec.Struct, frozen=True, array_like=True):
    """What one deployment does to older values: the conversions in ``shape``, and then its defaults."""

    stamp: int  # of the values that do not need it
    shape: Shape  # of a value; for events and timers, it has a part for each class or command


class Stored(msgspec.Struct, frozen=True, array_like=True):
    """The stored values of one field, or of the events or the timers."""

    row: str  # the name under which the field is stored; a rename does not change it
    shape: Shape  # with the defaults and the hidden attributes
    stamp: int = 0  # of values that are written now
    steps: tuple[Step, ...] = ()  # those that a stored value may still need, oldest first


class Contents(msgspec.Struct, array_like=True):
    """A summary of the rows of a state machine, for ``compatibility``."""

    events: list[str] = []  # the names of the classes with retained events
    timers_by_position: list[str] = []  # the commands with timers that pass their arguments by position
    timers_by_name: list[str] = []
    table_bytes: dict[str, int] = {}  # by ``Stored.row``: the approximate size of each table as a dict


class Schema(msgspec.Struct, frozen=True, array_like=True, eq=False):
    """The version and the types of a class. Classes with equal schemas can serve the same state.

    Only the active schema has the attributes from ``stored`` on, which take no part in comparisons.
    ``stored`` has an entry for each field, including hidden ones, and for ``layout.EVENTS`` and
    ``layout.TIMERS`` while they need conversions.
    """

    version: int
    fields: dict[str, Shape]
    conversions: tuple[tuple[int, str], ...] = ()  # the version and the name of each
    formerly: dict[str, str] = {}
    events: dict[str, Shape] = {}  # by the name of the class
    commands: dict[str, Shape] = {}  # the parameters of each, because a timer may store its arguments
    stored: dict[str, Stored] = {}
    past_conversions: tuple[tuple[int, str], ...] = ()  # of the classes that were active before
    # Like ``events`` and ``commands``, plus what the events and timers of earlier classes may have.
    stored_events: dict[str, Shape] = {}
    stored_commands: dict[str, Shape] = {}
    exported: Contents | None = None  # only in an export, so that an import is checked before it has rows

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Schema) and self._declared() == other._declared()

    def _declared(self) -> tuple[object, ...]:
        return self.version, self.fields, self.conversions, self.formerly, self.events, self.commands

    def __ne__(self, other: object) -> bool:
        return not self == other

    def is_complete(self) -> bool:
        """Return whether ``stored`` fits the fields, as it does after every activation."""
        if self._depth() > _DEPTH_MAX:
            return False  # comparing it with a class would exceed the recursion limit on every member
        for name, one in self.stored.items():
            is_misnamed = not name or (name[0] == "/" and name not in (EVENTS, TIMERS))
            is_table = one.shape.kind == TABLE
            if (
                is_misnamed
                or not bool(one.steps) <= one.stamp < 1 << 32
                or (is_table and "value" not in one.shape.parts)
            ):
                return False
        return all(
            name in self.stored and self.stored[name].shape.kind == one.kind
            for name, one in self.fields.items()
        )

    def _depth(self) -> int:
        level = [*self.fields.values(), *self.events.values(), *self.commands.values()]
        level += [*self.stored_events.values(), *self.stored_commands.values()]
        for stored in self.stored.values():
            level += [stored.shape, *(step.shape for step in stored.steps)]
        depth = 0
        while level:
            depth += 1
            level = [part for shape in level for part in shape.parts.values()]
        return depth


def stored_schemas(groups: Mapping[str, Group]) -> dict[str, Schema]:
    """Return the active schema of each state machine."""
    rows = groups.get(SCHEMAS) or Group()
    return {name.decode(): msgspec.msgpack.decode(data, type=Schema) for name, data in rows.items()}


class Mismatch(Exception):
    """Stored values cannot be read as a type."""


class Plan:
    """What becomes of each stored field when ``schema`` replaces ``active``."""

    def __init__(self, schema: Schema, active: Schema | None) -> None:
        self._merger = Merger(is_same_version=active is None or schema.version == active.version)
        old = {name: one for name, one in active.stored.items() if name[0] != "/"} if active else {}
        renamed = {former: name for name, former in schema.formerly.items() if name not in old}
        #: The fields as they are stored now, by their new names.
        self.before = {renamed.get(name, name): one for name, one in old.items()}
        #: The fields afterward.
        self.after: dict[str, Stored] = {}
        #: The fields that only ``upgrade`` can convert, with the reason. They are not carried over.
        self.unreadable: dict[str, str] = {}
        #: The dicts that become tables and the reverse, with the steps that each stored row needs.
        self.moved: dict[str, tuple[Step, ...]] = {}
        added = [name for name in schema.fields if name not in self.before]
        for name, stored in self.before.items():
            try:
                if name in schema.fields:
                    assert active is not None
                    self.after[name] = self._carry(name, stored, schema.fields[name].after(active.version))
                else:
                    self._merger.check_hidden(name, added if active and name in active.fields else [])
                    self.after[name] = stored
            except Mismatch as reason:
                self.unreadable[name] = str(reason)
        for name, shape in schema.fields.items():
            if name not in self.after:
                taken = {one.row for key, one in (*self.after.items(), *self.before.items()) if key != name}
                rows = (name + f"~{number}" * (number > 1) for number in count(1))
                self.after[name] = Stored(next(one for one in rows if one not in taken), shape)

    def _carry(self, name: str, stored: Stored, new: Shape) -> Stored:
        self._merger.has_new_attribute = False
        if {stored.shape.kind, new.kind} == {"dict", TABLE}:
            shape = self._merger.merge(name, _as_dict(stored.shape), _as_dict(new), can_hide=False)
            row = shape.parts["value"] if stored.shape.kind == TABLE else shape
            self.moved[name] = (*stored.steps, Step(stored.stamp + 1, row))
            return Stored(stored.row, new)
        shape = self._merger.merge(name, stored.shape, new)
        if not (self._merger.has_new_attribute or any(one.conversions for one in shape.nested())):
            return replace(stored, shape=shape)
        step = Step(stored.stamp + 1, shape.parts["value"] if shape.kind == TABLE else shape)
        return Stored(stored.row, shape, step.stamp, (*stored.steps, step))


class Merger:
    """Compares the stored shape of a value with the shape that a class declares for it."""

    def __init__(self, *, is_same_version: bool) -> None:
        #: Only a class with the stored version may lack attributes.
        self._is_same_version = is_same_version
        #: Set when a record has an attribute that stored values lack.
        self.has_new_attribute = False

    def check_hidden(self, path: str, added: list[str]) -> None:
        """Allow the class to lack a field or an attribute, unless that looks like a rename."""
        if added or not self._is_same_version:
            instead = f", and has the new {added[0]}" if added else ""
            raise Mismatch(f"{path} is stored, but the class does not have it{instead}")

    def merge(self, path: str, old: Shape, new: Shape, *, can_hide: bool = True) -> Shape:
        """Return ``new`` with the hidden attributes of ``old``. Raises ``Mismatch``."""
        if old.kind == UNION and not new.conversions:
            for one in old.parts.values():
                new = self.merge(path, one, new, can_hide=can_hide)
            return new
        if old.kind == TABLE != new.kind:
            raise Mismatch(f"{path} is stored as {TABLE}, but the class declares {new.kind}")
        if new.kind == UNION:
            return self._merge_alternative(path, old, new, can_hide)
        if new.conversions:
            _check_order(path, old, new)
            return new
        if (old.kind != new.kind and (old.kind, new.kind) not in _WIDENINGS) or old.levels != new.levels:
            raise Mismatch(f"{path} is stored as {old.kind}, but the class declares {new.kind}")
        can_hide &= not new.kind.startswith(("set", "frozenset"))  # an element has no place that it keeps
        parts, added = dict(new.parts), [name for name in new.parts if name not in old.parts]
        for name, part in new.parts.items():
            if not part.is_optional and (name in added or old.parts[name].is_optional):
                raise Mismatch(f"{path}.{name} is required, but stored values may lack it")
        self.has_new_attribute |= bool(added) and new.is_record
        for name, part in old.parts.items():
            if name in new.parts:
                parts[name] = self.merge(f"{path}.{name}", part, parts[name], can_hide=can_hide)
            elif can_hide and new.is_record and not new.is_array and part.is_optional:
                self.check_hidden(f"{path}.{name}", [] if part.is_hidden else added)
                parts[name] = replace(part.after(1 << 31), is_hidden=True)
            else:
                raise Mismatch(f"{path}.{name} is stored, but the class does not have it")
        return replace(new, parts=parts)

    def _merge_alternative(self, path: str, old: Shape, union: Shape, can_hide: bool) -> Shape:
        reasons = []
        for name, one in sorted(union.parts.items(), key=lambda item: item[1].kind != old.kind):
            if old.kind == "none" != one.kind:
                continue  # a conversion never receives None
            try:
                merged = self.merge(path, old, one, can_hide=can_hide)
            except Mismatch as reason:
                reasons.append(reason)
            else:
                return replace(union, parts=union.parts | {name: merged})
        raise (
            reasons[0] if reasons else Mismatch(f"{path} is stored as none, but the class does not allow it")
        )


def _as_dict(shape: Shape) -> Shape:
    """Return the shape of a dict with the items of a table. Moving them encodes each key again."""
    kind = {TABLE: "dict", "int key": "int"}.get(shape.kind, shape.kind)
    return replace(shape, kind=kind, parts={name: _as_dict(part) for name, part in shape.parts.items()})


def _check_order(path: str, old: Shape, new: Shape) -> None:
    """Reject a deployment that skips a version, if a later conversion moves the values that it converts."""
    last = max(new.conversions)
    for name, part in new.parts.items():
        first = min((version for one in part.nested() for version in one.conversions), default=last)
        if first < last and name not in old.parts:
            raise Mismatch(f"{path}.{name} is not stored under this name, so deploy version {first} first")
