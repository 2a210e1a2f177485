"""The stored types of a state machine, and what becomes of them when another class takes over.

A class can read a value if it has the value's attributes with the same types, or a conversion for it. A class
of the same version may also lack fields and attributes, as after a rollback. They stay stored, but hidden.

A shape's ``kind`` is a name such as "int" or "record", and its ``parts`` are its attributes, elements or
alternatives (``shape``).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from tercet.core.group import Group

from ...values.call_types import Description, describe
from ...values.sender_values import has_other_dataclass_defaults
from ...values.shape import OMITTED_UNSET, TABLE, UNION, VERSION_MAX, Shape
from ..rows.layout import EVENTS, SCHEMAS, TIMERS, is_field, is_scheduler_table
from .enums import enum_problem, has_numbered_enum

#: The changes of a type that need no conversion, as pairs of the stored and the declared kind.
_WIDENINGS: Final = (("int", "float"),)
#: After this many changes of a command's types, a caller with other types no longer gets an older result.
PAST_DESCRIPTIONS_MAX: Final = 8
_STAMP_MAX: Final = 2**32 - 1
#: The levels of a shape in an imported schema. A stored value has at most ``round_trip.NESTING_MAX`` levels.
_DEPTH_MAX: Final = 150

#: The version and the name of each conversion, in ascending order.
Conversions: TypeAlias = tuple[tuple[int, str], ...]


class Migration(msgspec.Struct, frozen=True, array_like=True):
    """What one deployment does to older values: the conversions in ``shape``, and then its defaults."""

    stamp: int  # a value with a lower stamp needs this migration
    shape: Shape  # of a value; for events and timers, it has a part for each class or command


class Stored(msgspec.Struct, frozen=True, array_like=True):
    """The stored values of one field, or of the events or the timers."""

    row: str  # the name under which the field is stored; a rename does not change it
    shape: Shape  # with the defaults and the hidden attributes
    stamp: int = 0  # the stamp of the values that are written now
    migrations: tuple[Migration, ...] = ()  # those that a stored value may still need, oldest first

    def completing_migrations(self) -> tuple[Migration, ...]:
        """Return ``migrations``, and then one that gives every value the defaults that it omits.

        See ``stored_defaults``. The next class may have other defaults, or a conversion that needs them.
        """
        shape = self.shape.row_shape.without_conversions()
        if all(part.default is None for part in shape.nested()):
            return self.migrations
        return (*self.migrations, Migration(self.stamp + 1, shape))


class Contents(msgspec.Struct, array_like=True):
    """A summary of the rows of a state machine, for ``compatibility``."""

    events: list[str] = []  # the names of the classes with retained events
    timers_by_position: list[str] = []  # the commands with timers that pass their arguments by position
    timers_by_name: list[str] = []  # the commands with timers that pass their arguments by name
    table_bytes: dict[str, int] = {}  # by ``Stored.row``: the approximate size of each table as a dict


class Schema(msgspec.Struct, frozen=True, array_like=True, eq=False, dict=True):
    """The version and the types of a class. Classes with equal schemas can serve the same state.

    Only the active schema has ``past_descriptions`` and the attributes from ``stored`` to ``conversions_of``,
    which take no part in comparisons. ``stored`` has an entry for each field, including hidden ones, and for
    ``layout.EVENTS`` and ``layout.TIMERS`` while they need conversions.
    """

    version: int
    fields: dict[str, Shape]
    conversions: Conversions = ()
    formerly: dict[str, str] = {}  # the former name of each renamed field
    events: dict[str, Shape] = {}  # by the name of the class
    commands: dict[str, Shape] = {}  # the parameters of each, because a timer may store its arguments
    stored: dict[str, Stored] = {}
    past_conversions: Conversions = ()  # of the classes that were active before
    # Like ``events`` and ``commands``, plus what the events and timers of earlier classes may have.
    stored_events: dict[str, Shape] = {}
    stored_commands: dict[str, Shape] = {}
    exported: Contents | None = None  # only in an export, so that an import is checked before it has rows
    #: ``Definition.conversions_of`` for all classes so far, because a class may drop its conversions.
    conversions_of: dict[str, Conversions] = {}
    results: dict[str, Shape] = {}  # by command, because idempotency keys store results
    periodic: dict[str, tuple[str, ...]] = {}  # the keys of the periodic jobs, by job table
    #: By command, oldest first: its other types in earlier classes, whose results may still be stored.
    past_descriptions: dict[str, tuple[Description, ...]] = {}
    presence: dict[str, str] = {}  # the name of the class that each presence table follows

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Schema):
            return False
        # The leader compares many schemas at each poll, and one job table alone adds hundreds of objects.
        # Equal schemas also have equal bytes, unless a class has changed the order of its fields.
        return self._encoded == other._encoded or self._declared_attributes() == other._declared_attributes()

    @cached_property
    def _encoded(self) -> bytes:
        return msgspec.msgpack.encode(self._declared_attributes())

    def _declared_attributes(self) -> tuple[object, ...]:
        """Return the attributes that come from the class, and not from the history of the stored state."""
        return (
            self.version,
            self.fields,
            self.conversions,
            self.formerly,
            self.events,
            self.commands,
            self.results,
            self.periodic,
            self.presence,
        )

    def __ne__(self, other: object) -> bool:
        return not self == other

    def known_conversions(self) -> dict[str, Conversions]:
        """Return ``conversions_of``, plus those of the events and commands: an earlier build omits it."""
        shapes = self.commands | {event_label(name): shape for name, shape in self.events.items()}
        declared = {name: conversions_in(shape) for name, shape in shapes.items()}
        return merge_conversions(self.conversions_of, declared)

    def descriptions_of(self, command: str) -> list[Description]:
        """Return the types that a command has had, oldest first. They end with the present ones, if any."""
        descriptions = list(self.past_descriptions.get(command, ()))
        if command in self.commands and command in self.results:  # an earlier build omits most results
            parameters = self.commands[command].without_conversions().parts_by_name()
            descriptions.append(describe(parameters, self.results[command].without_conversions()))
        return descriptions

    def descriptions_to_keep(self) -> dict[str, tuple[Description, ...]]:
        """Return the ``past_descriptions`` of the schema that replaces this one."""
        kept = {}
        for command in {**self.past_descriptions, **self.results}:
            by_digest = {description.digest(): description for description in self.descriptions_of(command)}
            kept[command] = tuple(by_digest.values())[-PAST_DESCRIPTIONS_MAX:]
        return kept

    def is_complete(self) -> bool:
        """Return whether this schema is valid as an active schema, as it is after every activation.

        ``fields`` has the types that the class declares, and ``stored`` describes the values in the rows. An
        activation makes the two agree, but an imported schema comes from a file and may contain anything.
        """
        if self._deepest_nesting() > _DEPTH_MAX:
            return False  # comparing it with a class would exceed the recursion limit on every member
        for conversions in self.known_conversions().values():
            if not 0 < last_version(conversions) <= VERSION_MAX:
                return False
        for name, stored in self.stored.items():
            if not _is_valid_stored_entry(name, stored):
                return False
        for name, shape in self.fields.items():
            if name not in self.stored or self.stored[name].shape.kind != shape.kind:
                return False
        return all(name in self.fields and self.fields[name].kind == TABLE for name in self.presence)

    def presence_rows(self) -> list[str]:
        """Return the ``Stored.row`` of each presence table. Only an active schema has them."""
        return [self.stored[name].row for name in self.presence]

    def _deepest_nesting(self) -> int:
        """Return the number of levels of the deepest shape. This does not recurse, so it suits any input."""
        depth = 0
        shapes_at_depth = list(self._top_level_shapes())
        while shapes_at_depth:
            depth += 1
            shapes_at_depth = [part for shape in shapes_at_depth for part in shape.parts.values()]
        return depth

    def _top_level_shapes(self) -> Iterator[Shape]:
        """Yield the shapes of all fields, events, commands and migrations, both declared and stored."""
        yield from self.results.values()
        for descriptions in self.past_descriptions.values():
            for description in descriptions:
                yield from (*description.values.values(), description.result)
        for shapes in (self.fields, self.events, self.commands, self.stored_events, self.stored_commands):
            yield from shapes.values()
        for stored in self.stored.values():
            yield stored.shape
            for migration in stored.migrations:
                yield migration.shape


def event_label(class_name: str) -> str:
    """Return the key of an event class in ``conversions_of``, which no method can have."""
    return f"@{class_name}"


def conversions_in(*shapes: Shape) -> Conversions:
    """Return the conversions of all classes in ``shapes``, at every nesting level."""
    parts = [part for shape in shapes for part in shape.nested()]
    return tuple(sorted({conversion for part in parts for conversion in part.conversions.items()}))


def last_version(conversions: Conversions) -> int:
    """Return the highest version among ``conversions``; 0 if there are none."""
    return conversions[-1][0] if conversions else 0


def merge_conversions(
    first: Mapping[str, Conversions], second: Mapping[str, Conversions]
) -> dict[str, Conversions]:
    """Return the union of the conversions for each name that has any."""
    merged = {name: {*first.get(name, ()), *second.get(name, ())} for name in (*first, *second)}
    return {name: tuple(sorted(conversions)) for name, conversions in merged.items() if conversions}


def _is_valid_stored_entry(name: str, stored: Stored) -> bool:
    """Return whether this entry of ``Schema.stored`` is well formed, as a deployment would write it."""
    if not name:
        return False
    if not is_field(name) and name not in (EVENTS, TIMERS):  # only these two other entries exist
        return False
    # The stamp starts at 0. Each migration raises the stamp, so an entry with migrations cannot have the
    # stamp 0.
    lowest_stamp = 1 if stored.migrations else 0
    if not lowest_stamp <= stored.stamp <= _STAMP_MAX:
        return False
    # The shape of a table must describe its values.
    return stored.shape.kind != TABLE or "value" in stored.shape.parts


def stored_schemas(groups: Mapping[str, Group]) -> dict[str, Schema]:
    """Return the active schema of each state machine."""
    rows = groups.get(SCHEMAS) or Group()
    return {name.decode(): msgspec.msgpack.decode(data, type=Schema) for name, data in rows.items()}


class Mismatch(Exception):
    """Stored values cannot be read as a type."""


class Plan:
    """What becomes of each stored field when the schema ``incoming`` replaces ``active``."""

    def __init__(self, incoming: Schema, active: Schema | None) -> None:
        """Plan a deployment. ``active`` is None if the state machine does not exist yet."""
        self._is_same_version = active is None or incoming.version == active.version
        #: The fields as they are stored now, by their new names.
        self.old_fields = {} if active is None else _fields_by_new_name(incoming, active)
        #: The fields as they will be stored once ``incoming`` is active.
        self.new_fields: dict[str, Stored] = {}
        #: The fields that only ``upgrade`` can convert, with the reason. They are not carried over.
        self.unreadable: dict[str, str] = {}
        #: The dicts that become tables and the reverse, with the migrations that each stored row needs.
        self.moved: dict[str, tuple[Migration, ...]] = {}
        #: The ``Stored.row`` of each presence table that the class lacks, or declares as an ordinary field.
        #: Its items are deleted, because they would soon be wrong. ``old_fields`` omits it.
        self.dropped_rows: list[str] = []

        if active is not None:
            self._plan_stored_fields(incoming, active)
        for name, shape in incoming.fields.items():
            if name not in self.new_fields:
                # The field is new, or unreadable. Either way it starts without stored values.
                self.new_fields[name] = Stored(self._unused_row_name(name, incoming), shape)

    def _plan_stored_fields(self, incoming: Schema, active: Schema) -> None:
        """Add each stored field to ``new_fields`` if the class can keep it, or else to ``unreadable``."""
        presence_rows = active.presence_rows()
        for name, stored in list(self.old_fields.items()):
            if stored.row in presence_rows and name not in incoming.presence:
                self.dropped_rows.append(self.old_fields.pop(name).row)
        for name, stored in self.old_fields.items():
            try:
                if name in incoming.presence and stored.row not in presence_rows:
                    raise Mismatch(f"{name} has stored data, which a presence table would replace")
                if name in incoming.fields:
                    # A type that has a conversion may change in any way. So ignore the conversions up to the
                    # active version: they were written for earlier changes, and must not excuse a new one.
                    declared = incoming.fields[name].with_conversions_after(active.version)
                    self.new_fields[name] = self._carry_over(name, stored, declared)
                else:
                    self._check_omitted_field(name, incoming, active)
                    self.new_fields[name] = stored  # it stays stored, although the class cannot see it
            except Mismatch as reason:
                self.unreadable[name] = str(reason)

    def _check_omitted_field(self, name: str, incoming: Schema, active: Schema) -> None:
        """Raise ``Mismatch`` unless the new class, ``incoming``, may lack the stored field ``name``.

        It may in a rollback, which keeps the version. But a class that removes one field and adds another at
        the same time has probably renamed the field, and would start without its data.
        """
        added_fields = [
            field
            for field in incoming.fields
            if field not in self.old_fields and field not in incoming.presence
        ]
        is_removed_now = name in active.fields  # otherwise an earlier deployment has removed it
        possible_new_names = added_fields if is_removed_now else []
        Merger(is_same_version=self._is_same_version).check_can_hide(name, possible_new_names)

    def _unused_row_name(self, field: str, incoming: Schema) -> str:
        """Return the name under which to store a new field: ``field``, or else ``field~2`` and so on.

        A renamed field stays stored under its original name. So after a rename of ``a`` to ``b``, a new field
        ``a`` must be stored as ``a~2``.
        """
        all_fields = (*self.old_fields.items(), *self.new_fields.items())
        # A stored field that is itself called ``field`` is being replaced, and its rows will be deleted. So
        # it does not occupy a name.
        taken_row_names = {stored.row for name, stored in all_fields if name != field}
        # But ``upgrade`` still sees those rows, and must not find them in a table that starts empty.
        taken_row_names.update(self.dropped_rows)
        if field in incoming.presence and field in self.old_fields:
            taken_row_names.add(self.old_fields[field].row)
        row_name = field
        number = 1
        while row_name in taken_row_names:
            number += 1
            row_name = f"{field}~{number}"
        return row_name

    def _carry_over(self, name: str, old_field: Stored, new_shape: Shape) -> Stored:
        """Return how a field that is now stored as ``old_field`` will be stored with ``new_shape``.

        Raises ``Mismatch`` if the new class cannot read its values.
        """
        changes_between_dict_and_table = {old_field.shape.kind, new_shape.kind} == {"dict", TABLE}
        if changes_between_dict_and_table:
            return self._plan_move(name, old_field, new_shape)

        merger = Merger(is_same_version=self._is_same_version)
        shape = merger.merge(name, old_field.shape, new_shape)
        # The defaults in the scheduler's rows never change, so those need no stamp and no rewrite.
        has_other_defaults = merger.has_new_attribute or has_other_dataclass_defaults(old_field.shape, shape)
        needs_defaults = has_other_defaults and not is_scheduler_table(name)
        # Only the codec of a field with a stamp keeps an integer that a float would round.
        must_update_old_values = needs_defaults or merger.has_widened_number or shape.conversion_versions()
        if not must_update_old_values:
            return replace(old_field, shape=shape)
        # Values that are written from now on carry the next stamp. A value with a lower one is migrated when
        # it is read.
        migration = Migration(stamp=old_field.stamp + 1, shape=shape.row_shape)
        migrations = (*old_field.completing_migrations(), migration)
        return Stored(old_field.row, shape, stamp=migration.stamp, migrations=migrations)

    def _plan_move(self, name: str, old_field: Stored, new_shape: Shape) -> Stored:
        """Plan the change of a field from a dict to a table, or the reverse. Return how it will be stored.

        The items are moved later, when the new class is activated. This only records in ``moved`` the
        migrations that each old row needs then. Raises ``Mismatch`` if the class cannot read the items.
        """
        old_as_dict = _with_tables_as_dicts(old_field.shape)
        new_as_dict = _with_tables_as_dicts(new_shape)
        merger = Merger(is_same_version=self._is_same_version)
        # The move rewrites the items as their declared type, which would lose any stored attribute that the
        # class lacks. ``can_hide=False`` rejects such a class.
        merged = merger.merge(name, old_as_dict, new_as_dict, can_hide=False)

        # A row of a table holds the value of one item. The row of a dict holds the whole dict.
        old_row_shape = merged.parts["value"] if old_field.shape.kind == TABLE else merged
        # A row needs each migration whose stamp is above its own. No row has more than ``old_field.stamp``.
        migration_for_all_rows = Migration(stamp=old_field.stamp + 1, shape=old_row_shape)
        self.moved[name] = (*old_field.completing_migrations(), migration_for_all_rows)
        return Stored(old_field.row, new_shape)  # the move converts all items, so no migrations remain


def _fields_by_new_name(incoming: Schema, active: Schema) -> dict[str, Stored]:
    """Return the stored fields of the ``active`` schema, under the names that ``incoming`` uses.

    A class renames a field with ``tercet.field(formerly=...)``. All other fields keep their names.
    """
    # ``stored`` also has entries for the events and the timers.
    fields = {name: stored for name, stored in active.stored.items() if is_field(name)}
    # If a field with the new name is stored, the rename has already happened, and must not be repeated.
    new_names = {former: name for name, former in incoming.formerly.items() if name not in fields}
    return {new_names.get(name, name): stored for name, stored in fields.items()}


class Merger:
    """Compares the stored shape of a value with the shape that a class declares for it."""

    def __init__(self, *, is_same_version: bool) -> None:
        #: Only a class with the stored version may lack attributes.
        self._is_same_version = is_same_version
        #: Set when a record has an attribute that stored values lack.
        self.has_new_attribute = False
        #: Set when a stored ``int`` is declared as a ``float``.
        self.has_widened_number = False

    def check_can_hide(self, path: str, possible_new_names: list[str]) -> None:
        """Raise ``Mismatch`` unless the class may lack the stored field or attribute ``path``.

        Lacking one is allowed so that a release which has added it can be rolled back. A class with a new
        version is not a rollback. Nor is a class that adds another name at the same time: it has probably
        renamed ``path``, and would start without the stored data.

        Args:
            possible_new_names: The names that the class has added next to ``path``, which suggest a rename.
        """
        if possible_new_names or not self._is_same_version:
            instead = f", and has the new {possible_new_names[0]}" if possible_new_names else ""
            raise Mismatch(f"{path} is stored, but the class does not have it{instead}")

    def merge(self, path: str, stored: Shape, declared: Shape, *, can_hide: bool = True) -> Shape:
        """Check that values of the ``stored`` shape can be read with the ``declared`` shape.

        Return ``declared``, plus the attributes that only ``stored`` has. Those are marked as hidden.

        Args:
            path: Names the value in messages.
            can_hide: Whether ``declared`` may lack attributes at all.

        Raises:
            Mismatch: Such values cannot be read.
        """
        problem = enum_problem(path, stored, declared)
        if problem:
            raise Mismatch(problem)
        return self._merge(path, stored, declared, can_hide=can_hide)

    def _merge(self, path: str, stored: Shape, declared: Shape, *, can_hide: bool) -> Shape:
        """Do the work of ``merge`` for one level, once the members of all enums have been compared."""
        _check_numbers_stay_numbers(path, stored, declared)
        # A stored value may be of any alternative of a union, so ``declared`` must read each of them.
        # With a conversion, that is left to the user's function; see below.
        if stored.kind == UNION and not declared.conversions:
            return self._merge_each_alternative(path, stored, declared, can_hide=can_hide)
        return self._merge_alternative(path, stored, declared, can_hide=can_hide)

    def _merge_alternative(self, path: str, stored: Shape, declared: Shape, *, can_hide: bool) -> Shape:
        """Like ``_merge``, for a ``stored`` shape that need not be split into alternatives."""
        if stored.kind == TABLE and declared.kind != TABLE:
            # Not even a conversion can turn the many rows of a table into one value.
            raise Mismatch(f"{path} is stored as {TABLE}, but the class declares {declared.kind}")
        if declared.kind == UNION:
            return self._merge_into_union(path, stored, declared, can_hide=can_hide)
        if declared.conversions:  # the user's conversion is responsible for any difference
            _check_conversion_order(path, stored, declared)
            return declared

        is_kind_readable = stored.kind == declared.kind or (stored.kind, declared.kind) in _WIDENINGS
        # In a recursive type, a shape refers to the enclosing record that is ``levels`` up. Others have 0.
        refers_to_same_record = stored.levels == declared.levels
        if not is_kind_readable or not refers_to_same_record:
            raise Mismatch(f"{path} is stored as {stored.kind}, but the class declares {declared.kind}")
        if stored.kind != declared.kind:
            self.has_widened_number = True
        merged = self._merge_parts(path, stored, declared, can_hide=can_hide)
        if stored.flag_bits & ~declared.flag_bits:
            raise Mismatch(f"{path} is stored as a Flag, but the class does not allow all its combinations")
        # A ``Literal`` has no names. Keep the stored ones, because a later class may have the enum again.
        return replace(merged, members=declared.members or stored.members)

    def _merge_each_alternative(
        self, path: str, stored_union: Shape, declared: Shape, *, can_hide: bool
    ) -> Shape:
        """Check that the ``declared`` shape can read every alternative of a stored union.

        Return ``declared``, plus the attributes that only the alternatives have. Those become hidden. Raises
        ``Mismatch`` if an alternative is unreadable, or has such an attribute although ``can_hide`` is false.
        """
        merged = declared
        for alternative in stored_union.alternatives():
            merged = self._merge_alternative(path, alternative, merged, can_hide=can_hide)
        return merged

    def _merge_parts(self, path: str, stored: Shape, declared: Shape, *, can_hide: bool) -> Shape:
        """Merge the attributes or elements of a stored and a declared shape of one kind. Raises ``Mismatch``.

        Return ``declared`` with the merged parts. An attribute that only ``stored`` has is added and marked
        as hidden: it stays stored although the class does not see it, as after a rollback.

        Args:
            path: Names the value in messages.
            can_hide: Whether ``declared`` may lack attributes of ``stored`` at all.
        """
        _check_required_parts(path, stored, declared)
        added_names = [name for name in declared.parts if name not in stored.parts]
        if added_names and declared.is_record:
            self.has_new_attribute = True  # tells the caller that the stored values need its default

        parts = dict(declared.parts)
        for name, stored_part in stored.parts.items():
            part_path = f"{path}.{name}"
            if name in declared.parts:
                if stored_part.omitted == OMITTED_UNSET != declared.parts[name].omitted:
                    raise Mismatch(f"{part_path} may be stored as UNSET, but the class has another default")
                can_hide_inside = can_hide and _preserves_hidden_attributes(declared)
                parts[name] = self._merge(
                    part_path, stored_part, declared.parts[name], can_hide=can_hide_inside
                )
            elif can_hide and _can_be_hidden(stored_part, container=declared):
                parts[name] = self._hide_attribute(part_path, stored_part, added_names)
            else:
                raise Mismatch(f"{part_path} is stored, but the class does not have it")
        return replace(declared, parts=parts)

    def _hide_attribute(self, path: str, attribute: Shape, added_names: list[str]) -> Shape:
        """Return the shape of a stored attribute that the new class lacks, marked as hidden.

        A class may lack an attribute only as in a rollback. This raises ``Mismatch`` if the class has a new
        version, or if it adds another attribute to the record at the same time, which suggests a rename.

        Args:
            added_names: The attributes that the new class has added to the same record.
        """
        # If the attribute is already hidden, an earlier deployment has removed it. The attributes that this
        # deployment adds are then not new names for it.
        possible_new_names = [] if attribute.is_hidden else added_names
        self.check_can_hide(path, possible_new_names)
        # The new deployment may run all conversions that the result contains on the stored values. Those in
        # ``attribute`` belong to earlier deployments and must not run a second time, so remove them.
        return replace(attribute.without_conversions(), is_hidden=True)

    def _merge_into_union(self, path: str, stored: Shape, union: Shape, *, can_hide: bool) -> Shape:
        """Merge the ``stored`` shape with the first alternative of a declared union that can read it.

        Return the union, with the merged shape in place of that alternative. Raises ``Mismatch`` if there is
        no such alternative.
        """
        mismatches = []
        for name in _alternatives_to_try(stored, union):
            try:
                merged = self._merge(path, stored, union.parts[name], can_hide=can_hide)
            except Mismatch as mismatch:
                mismatches.append(mismatch)
            else:
                return replace(union, parts=union.parts | {name: merged})
        if mismatches:
            raise mismatches[0]
        # No alternative was tried, which happens only for None.
        raise Mismatch(f"{path} is stored as none, but the class does not allow it")


def _check_numbers_stay_numbers(path: str, stored: Shape, declared: Shape) -> None:
    """Raise ``Mismatch`` if a number becomes a union such as ``float | Level``, which reads 1 as a ``Level``.

    A stored float may be such an integer too.
    """
    if declared.kind != UNION or has_numbered_enum(stored):
        return
    is_number = any(old.kind.startswith(("int", "float")) for old in stored.alternatives())
    if is_number and any(has_numbered_enum(new) and not new.conversions for new in declared.alternatives()):
        raise Mismatch(f"{path} is stored as a number, but the class would read an integer as an enum")


def _alternatives_to_try(stored: Shape, union: Shape) -> list[str]:
    """Return the keys of the alternatives of ``union`` that might read the ``stored`` shape, best first.

    One of the same kind fits best, and gives the most helpful error. One of another kind may have a
    conversion, or be a float that reads an int. Neither applies to a stored None.
    """
    same_kind = [
        name
        for name, part in union.parts.items()
        if stored.kind in (each.kind for each in part.alternatives())
    ]
    if stored.kind == "none":
        return same_kind
    other_kinds = [name for name in union.parts if name not in same_kind]
    return same_kind + other_kinds


def _preserves_hidden_attributes(container: Shape) -> bool:
    """Return whether the records in a container can keep stored attributes that the active class lacks.

    When a call writes a container back, each record gets these hidden attributes from the old record with
    the same key or index. The elements of a set have neither.
    """
    return not container.kind.startswith(("set", "frozenset"))


def _can_be_hidden(part: Shape, container: Shape) -> bool:
    """Return whether a stored part of ``container`` can stay stored although the new class lacks it.

    It must be an optional attribute, because the new class creates records without it. The record must not be
    stored as an array, in which the following attributes would change their positions.
    """
    return part.is_optional and container.is_record and not container.is_array


def _check_required_parts(path: str, stored: Shape, declared: Shape) -> None:
    """Raise ``Mismatch`` if ``declared`` requires a part that values with the ``stored`` shape may lack."""
    for name, part in declared.parts.items():
        may_be_absent = name not in stored.parts or stored.parts[name].is_optional
        if may_be_absent and not part.is_optional:
            raise Mismatch(f"{path}.{name} is required, but stored values may lack it")


def _with_tables_as_dicts(shape: Shape) -> Shape:
    """Return a copy of ``shape`` in which each table is described as a dict.

    If a field changes between a table and a dict, this lets ``merge`` compare its old and new item types.
    """
    kind = "dict" if shape.kind == TABLE else shape.kind
    return replace(
        shape, kind=kind, parts={name: _with_tables_as_dicts(part) for name, part in shape.parts.items()}
    )


def _check_conversion_order(path: str, stored: Shape, declared: Shape) -> None:
    """Raise ``Mismatch`` if a deployment that skips a version would miss the values of a conversion.

    For example, version 2 converts a nested record, and version 3 renames the attribute that holds it.
    Conversions run in the order of their versions, but find their values by the newest names. If a cluster
    goes from version 1 straight to 3, the conversion to version 2 thus looks for the record under the new
    name, before the conversion to version 3 has renamed it.

    Args:
        stored, declared: The shapes of the outer record, which has a conversion.
    """
    last_outer_version = max(declared.conversions)
    for name, attribute in declared.parts.items():
        if name in stored.parts:
            continue  # the stored values already have it under this name
        # The name is new, so it may exist only once the outer record's last conversion has run.
        inner_versions = attribute.conversion_versions()  # in ascending order
        if inner_versions and inner_versions[0] < last_outer_version:
            version = inner_versions[0]
            raise Mismatch(f"{path}.{name} is not stored under this name, so deploy version {version} first")
