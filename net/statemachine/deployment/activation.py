"""Make a class the active one. This changes metadata: ``rewrite`` converts the stored values afterward.

The ``Plan`` tells what becomes of each stored field. A *moved* field changes between a dict and a table. An
*unreadable* one was removed or does not fit its new type, so only ``upgrade`` can carry its data over.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final

from msgspec.structs import replace

from ...values.codec import Codec, encode
from ...values.sender_values import keeping_large_integers
from ...values.shape import TABLE, Shape, as_plain
from ...values.unset_fields import without_marks
from ..calls.inner_commands import RunAbandoned
from ..calls.transaction import Outcome, Transaction
from ..evolution.compatibility import contents_of, merged_commands, merged_events
from ..evolution.conversion import Converter, split_stamp
from ..evolution.enums import enum_problem
from ..evolution.schema import Contents, Migration, Plan, Schema, Stored, merge_conversions
from ..rows.layout import EVENTS, REWRITES, SCHEMAS, TIMERS, Write
from ..rows.table_keys import decode_key

#: A dict that becomes a table may write this many times the limit, because its keys take more space as rows.
_MOVE_WRITE_LIMIT_FACTOR: Final = 4


class Activation(Transaction):
    """Records what old values need, runs ``upgrade``, and stores the initial values of new fields."""

    previous_schema: Schema | None = None  # the one that is active so far; None: the state machine is new
    plan: Plan | None = None  # what becomes of each stored field; set by ``execute``
    fields_read_by_upgrade: tuple[str, ...] = ()  # through ``former_value``

    @property
    def new_schema(self) -> Schema:
        """The schema that has become active. This is valid only after a successful run."""
        return self.scope.definition.active

    def unawaited_source(self) -> str:
        """As in ``Transaction``."""
        return self.name

    def execute(self) -> Outcome:
        """Return the writes that make the new class active. An error of its ``upgrade`` propagates."""
        definition = self.scope.definition
        # If this class adds an attribute, old values get its default when they are converted. That can happen
        # after a later class has changed the default. So store this class's defaults in the schema.
        schema_with_defaults = replace(definition.schema, fields=definition.shapes(defaults=True))
        plan = Plan(schema_with_defaults, self.previous_schema)  # decides what becomes of each stored field
        self.plan = plan

        schema = self._new_active_schema(plan)
        writes = self._restart_changed_rewrites(schema)
        writes.append((SCHEMAS, definition.name.encode(), encode(schema)))
        writes += _delete_replaced_fields(definition.name, plan)

        self._switch_to_schema(schema, plan)
        outcome = self._run_upgrade(plan)
        # The deletions come first, because ``upgrade`` may write the same rows again.
        return replace(outcome, writes=[*writes, *outcome.writes])

    def _switch_to_schema(self, schema: Schema, plan: Plan) -> None:
        """Make this transaction read and write the fields as the new active ``schema`` stores them."""
        writes_max = self.scope.writes_max
        if plan.moved:
            # A field changes between a dict and a ``Table``, so this transaction rewrites all of its items.
            # Allow it to write more, because the items take more space as separate rows than in one dict.
            writes_max *= _MOVE_WRITE_LIMIT_FACTOR
        definition = self.scope.definition.bind(schema)
        self.scope = replace(self.scope, definition=definition, writes_max=writes_max)

    def _new_active_schema(self, plan: Plan) -> Schema:
        """Return the schema to store: the types that the new class declares, and what old values need."""
        declared_schema = self.scope.definition.schema
        conversions_of = self.scope.definition.conversions_of
        previous_schema = self.previous_schema
        # For each field: the name of its rows, its stored type, and the conversions that its values need.
        stored = dict(plan.new_fields)
        if previous_schema is None:
            # A new state machine has no history: only the declared events and commands can be stored.
            return replace(
                declared_schema,
                stored=stored,
                past_conversions=(),
                stored_events=declared_schema.events,
                stored_commands=declared_schema.commands,
                conversions_of=conversions_of,
            )

        contents = contents_of(self.scope.rows, self.scope.definition.name, previous_schema)
        # Add such an entry for the existing events, and one for the timers, if they need conversions too.
        stored_commands = merged_commands(declared_schema, previous_schema, contents)
        stored |= _stored_events_and_timers(declared_schema, previous_schema, contents, stored_commands)
        return replace(
            declared_schema,
            stored=stored,
            # The conversions of all earlier classes, so that a later deployment can recognize a new one.
            past_conversions=tuple(sorted({*previous_schema.conversions, *previous_schema.past_conversions})),
            # The types of all events and timer arguments that may be stored, whichever class wrote them. A
            # later class must be able to read these.
            stored_events=merged_events(declared_schema, previous_schema, contents),
            stored_commands=stored_commands,
            conversions_of=merge_conversions(previous_schema.known_conversions(), conversions_of),
            past_descriptions=previous_schema.descriptions_to_keep(),
        )

    def _restart_changed_rewrites(self, schema: Schema) -> list[Write]:
        """Return the writes that restart each unfinished rewrite whose work the new ``schema`` changes.

        A rewrite converts the old values of a field, of the events or of the timers in the background, and
        stores its progress in a row. Deleting that row makes it start again at the first value.
        """
        if self.previous_schema is None:
            return []
        progress_group = self.scope.definition.name + REWRITES
        deletions: list[Write] = []
        for key, _ in self.scope.rows[progress_group].scan():
            target = key.decode()  # the name of a field, "/events" or "/timers"
            if not _is_same_rewrite(self.previous_schema.stored.get(target), schema.stored.get(target)):
                deletions.append((progress_group, key, None))
        return deletions

    def _run_upgrade(self, plan: Plan) -> Outcome:
        """Run the user's ``upgrade`` for each new version, and return the writes of the changed fields.

        The writes also move the items of each dict that becomes a table or the reverse, and store the initial
        values of the new fields that ``upgrade`` has not used.
        """
        new_version = self.scope.definition.schema.version
        machine = self._new_instance()
        fields = vars(machine)  # ``upgrade`` sees the values that are put here, and all of them are stored
        self._carry_over_changed_fields(fields, plan)
        carried_over = dict(fields)
        try:
            if self.previous_schema is not None:
                for version in range(self.previous_schema.version + 1, new_version + 1):
                    machine.upgrade(version)
        except (Exception, RunAbandoned) as problem:
            if not self._prepare_next_run(problem):
                raise
            must_run_again = True
        else:
            must_run_again = self._prepare_next_run(None)
        if must_run_again:
            return self._run_upgrade(plan)
        for name in plan.unreadable:
            if carried_over.get(name) and fields[name] is carried_over[name]:
                _check_keys_keep_their_meaning(name, plan)
        self._add_initial_values(fields, plan)
        # If the new type of a field cannot read the stored value, the activation deletes the field's rows. So
        # the value of such a field must be written even if it looks unchanged.
        return self.build_outcome(result=b"", fields=fields, replaced=plan.unreadable)

    def _carry_over_changed_fields(self, fields: dict[str, Any], plan: Plan) -> None:
        """Add to an instance's ``fields`` the old values that the new class cannot load from their rows."""
        # A field that changes between a dict and a table needs other rows, so read all of its items now.
        for name, migrations in plan.moved.items():
            fields[name] = self._read_moved_field(name, plan.old_fields[name], migrations)
        # A field whose new type does not fit its stored value starts with that value as plain dicts and
        # lists. The user's ``upgrade`` must replace it with a value of the new type, or the activation fails.
        for name in plan.unreadable:
            is_still_declared = name in self.scope.definition.schema.fields
            if is_still_declared and name not in self.scope.definition.presence:  # that starts empty
                fields[name] = self.former_value(name)

    def _add_initial_values(self, fields: dict[str, Any], plan: Plan) -> None:
        """Add the initial value of each new field to ``fields``, unless the user's ``upgrade`` has used it.

        ``fields`` already has the attributes that ``upgrade`` has used, and the caller stores all of it. A
        field that was never stored would read as the initial value of whichever class is active, so a later
        class with another initial value would change the state.
        """
        for name in self.scope.definition.schema.fields:
            is_new_and_unused = name not in plan.old_fields and name not in fields
            if is_new_and_unused and name not in self.scope.definition.presence:
                self._check_not_renamed(name, plan)
                fields[name] = self.load(name)

    def _check_not_renamed(self, new_name: str, plan: Plan) -> None:
        """Raise ``TypeError`` if ``upgrade`` has ignored both a new field and a similar removed one.

        The user has then probably renamed the field and forgotten ``formerly``. The deployment accepts any
        change of the fields if the class has an ``upgrade``, even one that is left over from an earlier
        version. Without this check, the data of the old field would be deleted silently.

        Args:
            new_name: A new field that ``upgrade`` has neither read nor assigned.
        """
        for old_name in plan.unreadable:  # the old fields whose data only ``upgrade`` can carry over
            is_similar = _are_similar_types(plan.old_fields[old_name].shape, plan.new_fields[new_name].shape)
            was_read_by_upgrade = old_name in self.fields_read_by_upgrade
            if is_similar and not was_read_by_upgrade:
                raise TypeError(
                    f"the field {old_name} would be deleted, and {new_name} is new. For a rename, write "
                    f'tercet.field(formerly="{old_name}"). Otherwise assign or clear self.{new_name} '
                    "in upgrade"
                )

    def _read_moved_field(self, name: str, old_field: Stored, migrations: Sequence[Migration]) -> Any:
        """Return the items of a field that changes between a dict and a table, as a dict of the new types.

        Args:
            old_field: How the field is stored so far.
            migrations: The conversions that its items may need.

        Raises:
            ValueError: A table is too large for a dict, which each command must be able to write whole.
        """
        definition = self.scope.definition
        too_large = f"the table {name} is too large for a dict: keep it a tercet.Table"
        # ``_switch_to_schema`` has multiplied ``writes_max`` for this activation. Undo that to get the limit
        # of the later commands, which must write the dict. A ``writes_max`` of 0 means no limit.
        activation_bytes_max = inf if self.scope.writes_max == 0 else self.scope.writes_max
        command_bytes_max = activation_bytes_max / _MOVE_WRITE_LIMIT_FACTOR

        # Reject a table that is far too large without reading it. If the field is a dict so far, this group
        # of rows is empty.
        table_rows = self.scope.rows[f"{definition.name}.{old_field.row}"]
        if table_rows.size > activation_bytes_max:
            raise ValueError(too_large)
        encoded_items = encode(self._read_plain(old_field, migrations))
        becomes_dict = name not in definition.tables
        if becomes_dict and len(encoded_items) > command_bytes_max:
            raise ValueError(too_large)

        codec = Codec(definition.dict_type(name), name)
        # The new field has no stamp, so storing an integer that its float would round fails the activation.
        decode = keeping_large_integers(codec.decode, codec.annotation)
        # The items are stored values, so the validators of their Pydantic models must not reject them now.
        self.stored_models.record_read(decode, encoded_items)
        return decode(encoded_items)

    def former_value(self, name: str) -> Any:
        """Return what the previous class has stored in a field as plain data, for ``upgrade``."""
        assert self.plan is not None
        if name not in self.plan.old_fields:
            available = ", ".join(self.plan.old_fields) or "none"
            raise KeyError(f"no field {name!r} is stored; available: {available}")
        # Record the read. It shows that ``upgrade`` handles this field, so ``_check_not_renamed`` need not
        # suspect a forgotten rename.
        self.fields_read_by_upgrade += (name,)
        stored = self.plan.old_fields[name]
        # Apply only the pending migrations of earlier deployments, and none of the new class. The value then
        # has the form that the previous class saw.
        return without_marks(self._read_plain(stored, stored.completing_migrations()))

    def _read_plain(self, field: Stored, migrations: Sequence[Migration]) -> Any:
        """Return a stored field as plain data, with ``migrations`` applied. A table becomes a dict."""
        machine = self.scope.definition.name
        rows = self.scope.rows
        converter = Converter(migrations, self.scope.definition.conversions)

        def convert_row(row: bytes) -> Any:
            # The stamp at the start of a row tells which of the migrations it has already had.
            stamp, encoded_value = split_stamp(row)
            return converter.apply(stamp, as_plain(encoded_value))

        if field.shape.kind != TABLE:
            # The row exists, because the activation that added the field has stored its initial value.
            return convert_row(rows[machine][field.row.encode()])
        table = rows[f"{machine}.{field.row}"]
        return {decode_key(key): convert_row(row) for key, row in table.scan()}


def _check_keys_keep_their_meaning(field: str, plan: Plan) -> None:
    """Raise ``TypeError`` if a table that ``upgrade`` has not assigned has a renumbered enum in its keys.

    Elsewhere, a plain value in place of an enum fails the activation. But a table accepts the old number as
    a key of an ``IntEnum``, and would store the item under another member.
    """
    old = plan.old_fields[field].shape
    new = plan.new_fields[field].shape
    if new.kind == TABLE and "key" in old.parts:
        problem = enum_problem(f"{field}.key", old.parts["key"], new.parts["key"])
        if problem:
            raise TypeError(f"upgrade does not assign self.{field}, and the field {problem}")


def _are_similar_types(first: Shape, second: Shape) -> bool:
    """Return whether two types are of one kind, such as two lists, or are a dict and a table."""
    return first.kind == second.kind or {first.kind, second.kind} == {"dict", TABLE}


def _is_same_rewrite(old: Stored | None, new: Stored | None) -> bool:
    """Return whether an unfinished rewrite can continue under a new schema, because its work is the same.

    A rewrite converts the stored values of one field, or the events or the timers, in the background. The
    arguments describe these values in the old and the new schema, and are None if that schema lacks them.
    """
    if old is None or new is None:
        return False
    return old.row == new.row and old.migrations == new.migrations


def _delete_replaced_fields(machine: str, plan: Plan) -> list[Write]:
    """Return the writes that delete the old rows of the unreadable, the moved and the dropped fields.

    A moved field, which changes between a dict and a table, loses no data: the same activation writes its
    items again in the new form.
    """
    writes: list[Write] = [(f"{machine}.{row}", None, None) for row in plan.dropped_rows]
    for field in (*plan.unreadable, *plan.moved):
        row = plan.old_fields[field].row
        # The field is stored in one of two forms, and deleting the other has no effect. The value None
        # deletes a row, and the key None a whole group.
        writes.append((machine, row.encode(), None))  # an ordinary field
        writes.append((f"{machine}.{row}", None, None))  # a table
    return writes


def _stored_events_and_timers(
    new_schema: Schema, old_schema: Schema, contents: Contents, stored_commands: Mapping[str, Shape]
) -> dict[str, Stored]:
    """Describe the conversions that stored events and timers need once ``new_schema`` is active.

    The result is added to ``Schema.stored``, which makes the leader convert them in the background. It has
    the key ``EVENTS`` only if events may need a conversion, and likewise ``TIMERS``.

    Args:
        contents: Tells which classes of event are retained.
        stored_commands: The new ``Schema.stored_commands``, which have the former names of the parameters.
    """
    retained_events = {name: shape for name, shape in new_schema.events.items() if name in contents.events}
    stored_by_target = {}
    for target, shapes in ((EVENTS, retained_events), (TIMERS, stored_commands)):
        migrations = _migrations_after_activation(old_schema, target, shapes, new_schema.version)
        if migrations:
            stored_by_target[target] = Stored(
                row=target,
                shape=Shape("any"),  # a placeholder, because each migration has its own shape
                stamp=new_schema.version,  # an event or a timer stores a version in place of a stamp
                migrations=migrations,
            )
    return stored_by_target


def _migrations_after_activation(
    old_schema: Schema, target: str, new_shapes: Mapping[str, Shape], new_version: int
) -> tuple[Migration, ...]:
    """Return the migrations that the stored events or timers need once a new class is active.

    A migration remains until the leader has applied it to all older values. The result has the remaining
    migrations, plus a new one if the new class has further conversions.

    Args:
        old_schema: The schema that is active so far.
        target: ``EVENTS`` or ``TIMERS``.
        new_shapes: The new shape of each class of event, or of the arguments of each command.
        new_version: The version of the new class.
    """
    unfinished_migrations = old_schema.stored[target].migrations if target in old_schema.stored else ()
    shapes_to_convert = {}
    for name, shape in new_shapes.items():
        has_new_conversion = any(
            to_version > old_schema.version for to_version in shape.conversion_versions()
        )
        if has_new_conversion:
            shapes_to_convert[name] = shape.with_conversions_after(old_schema.version)
    if not shapes_to_convert:
        return unfinished_migrations
    # The migration applies to the events or timers that a version below ``stamp`` has written. Its "record"
    # only serves as a container, with one part for each class of event or each command.
    new_migration = Migration(stamp=new_version, shape=Shape("record", parts=shapes_to_convert))
    return (*unfinished_migrations, new_migration)
