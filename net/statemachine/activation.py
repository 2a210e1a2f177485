"""Make a class the active one. This changes metadata: ``rewrite`` converts the stored values afterward.

Terms:

- The *active schema* has the types that the class declares, and in ``stored`` how each field is stored.
- A *step* is what one deployment does to older values: it runs conversions and adds defaults. A *rewrite*
  applies the steps to all stored values in the background.
- The ``Plan`` tells what becomes of each stored field. ``before`` and ``after`` describe how it is stored. A
  *moved* field changes between a dict and a table. An *unreadable* one was removed or does not fit its new
  type, so only ``upgrade`` can carry its data over.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final

from msgspec.structs import replace

from .codec import Codec, encode
from .compatibility import contents_of, merged_commands, merged_events
from .conversion import Converter, split_stamp
from .definition import Definition
from .layout import EVENTS, REWRITES, SCHEMAS, TIMERS, Write
from .schema import Plan, Schema, Step, Stored
from .shape import TABLE, Shape, as_plain
from .table_keys import decode_key
from .transaction import Outcome, Transaction

__all__ = ["Activation"]

#: A dict that becomes a table may write this many times the limit, because its keys take more space as rows.
_MOVE_FACTOR: Final = 4


class Activation(Transaction):
    """Records what old values need, runs ``upgrade``, and stores the initial values of new fields."""

    stored: Schema | None = None  # the schema that is active so far; None: the state machine is new
    plan: Plan | None = None  # what becomes of each stored field; set by ``execute``
    read_fields: tuple[str, ...] = ()  # the fields that ``upgrade`` has read with ``former_value``

    def execute(self) -> Outcome:
        """Run the activation, and propagate its exception."""
        definition = self.scope.definition
        name = definition.name
        # The stored shapes include today's defaults, so that old values get those even if a later class has
        # others.
        schema_with_defaults = replace(definition.schema, fields=definition.shapes(defaults=True))
        plan = Plan(schema_with_defaults, self.stored)
        self.plan = plan

        schema = self._new_active_schema(plan)
        writes = self._restart_changed_rewrites(schema)
        writes.append((SCHEMAS, name.encode(), encode(schema)))

        # From here on, this transaction reads and writes the fields as the new schema stores them.
        definition = definition.bind(schema)
        writes_max = self.scope.writes_max
        # The items of a dict take more space as the rows of a table, so the limit is raised.
        if plan.moved:
            writes_max *= _MOVE_FACTOR
        self.scope = replace(self.scope, definition=definition, writes_max=writes_max)

        # Delete the old rows of the fields that are not carried over in place.
        for field in (*plan.unreadable, *plan.moved):
            row = plan.before[field].row
            writes.append((name, row.encode(), None))  # if it was an ordinary field
            writes.append((f"{name}.{row}", None, None))  # if it was a table
        outcome = self._upgrade(definition, plan)
        # The deletions come first, because ``upgrade`` may write the same rows again.
        return replace(outcome, writes=[*writes, *outcome.writes])

    def _new_active_schema(self, plan: Plan) -> Schema:
        """Return the schema of the new class, extended by how the existing values are stored."""
        declared = self.scope.definition.schema
        old = self.stored
        stored = dict(plan.after)
        if old is None:
            # A new state machine has no history: only the declared events and commands can be stored.
            return replace(
                declared,
                stored=stored,
                past_conversions=(),
                stored_events=declared.events,
                stored_commands=declared.commands,
            )

        # If events or timers need conversions, they get an entry in ``stored`` as a field does. Only its
        # steps matter, so its shape is "any". Their stamp is the version of the class that wrote them.
        contents = contents_of(self.scope.rows, self.scope.definition.name, old)
        retained_events = {name: shape for name, shape in declared.events.items() if name in contents.events}
        for target, shapes in ((EVENTS, retained_events), (TIMERS, declared.commands)):
            steps = _steps_after_activation(old, target, shapes, declared.version)
            if steps:
                stored[target] = Stored(target, Shape("any"), declared.version, steps)
        return replace(
            declared,
            stored=stored,
            past_conversions=tuple(sorted({*old.conversions, *old.past_conversions})),
            stored_events=merged_events(declared, old, contents),
            stored_commands=merged_commands(declared, old, contents),
        )

    def _restart_changed_rewrites(self, schema: Schema) -> list[Write]:
        """Return the writes that delete the position of each rewrite whose rows or steps ``schema`` changes.

        The next pass of such a rewrite starts at the first row.
        """
        if self.stored is None:
            return []
        group = self.scope.definition.name + REWRITES
        writes: list[Write] = []
        for row_key, _ in self.scope.rows[group].scan():
            # A row is named after what is being rewritten: a field, the events or the timers.
            target = row_key.decode()
            before = self.stored.stored.get(target)
            after = schema.stored.get(target)
            if before is None or after is None or before.row != after.row or before.steps != after.steps:
                writes.append((group, row_key, None))
        return writes

    def _upgrade(self, definition: Definition, plan: Plan) -> Outcome:
        """Run ``upgrade`` for each new version, and return the writes of all new and changed fields."""
        machine = self._instance()
        # An instance keeps the fields that it has used in its ``__dict__``, and ``finish`` writes those. So
        # an entry here is both what ``upgrade`` sees and what is stored.
        fields = vars(machine)
        for name, steps in plan.moved.items():
            fields[name] = self._moved(name, plan.before[name], steps)
        for name in plan.unreadable:
            if name in definition.schema.fields:
                # The old value has another type, so ``finish`` rejects it unless ``upgrade`` replaces it.
                fields[name] = self.former_value(name)

        if self.stored is not None:
            for version in range(self.stored.version + 1, definition.schema.version + 1):
                machine.upgrade(version)

        for name in definition.schema.fields:
            if name not in plan.before and name not in fields:
                self._check_not_renamed(name, plan)
                # Store the initial value, so that a later class with another one does not change the state.
                fields[name] = self.load(name)
        # An activation has no result. The rows of the unreadable fields are replaced, not compared.
        return self.finish(b"", fields, plan.unreadable)

    def _check_not_renamed(self, added: str, plan: Plan) -> None:
        """Raise ``TypeError`` if ``upgrade`` has ignored both a new field and a similar removed one.

        An ``upgrade`` that remains from an earlier version must not turn a rename into a deletion.

        Args:
            added: A new field that ``upgrade`` has neither read nor assigned.
        """
        for name in plan.unreadable:
            kinds = {plan.before[name].shape.kind, plan.after[added].shape.kind}
            # The two fields have the same kind of type, or one is a dict and the other a table.
            is_similar = len(kinds) == 1 or kinds == {"dict", TABLE}
            if is_similar and name not in self.read_fields:
                raise TypeError(
                    f"the field {name} would be deleted, and {added} is new. For a rename, write "
                    f'tercet.field(formerly="{name}"). Otherwise assign or clear self.{added} in upgrade'
                )

    def _moved(self, name: str, stored: Stored, steps: Sequence[Step]) -> Any:
        """Return the items of a dict that becomes a table, or the reverse.

        Args:
            stored: How the field is stored so far.
            steps: The conversions that its items may need.

        Raises:
            ValueError: No command could write the dict. A far larger table is not even read.
        """
        definition = self.scope.definition
        moved_bytes_max = self.scope.writes_max or inf  # ``execute`` has multiplied it by _MOVE_FACTOR
        too_large = f"the table {name} is too large for a dict: keep it a tercet.Table"
        if self.scope.rows[f"{definition.name}.{stored.row}"].size > moved_bytes_max:
            raise ValueError(too_large)

        data = encode(self._read_plain(stored, steps))
        becomes_dict = name not in definition.tables
        # Later commands must write the whole dict within the ordinary limit, so undo the factor.
        if becomes_dict and len(data) > moved_bytes_max / _MOVE_FACTOR:
            raise ValueError(too_large)

        decode = Codec(definition.dict_type(name), name).decode
        # The items are stored values, so the validators of their Pydantic models must not reject them now.
        self.stored_models.add(decode, data)
        return decode(data)

    def former_value(self, name: str) -> Any:
        """Implement ``StateMachine.former_value``."""
        assert self.plan is not None
        if name not in self.plan.before:
            available = ", ".join(self.plan.before) or "none"
            raise KeyError(f"no field {name!r} is stored; available: {available}")
        # ``_check_not_renamed`` allows a field to be deleted if ``upgrade`` has looked at it.
        self.read_fields += (name,)
        stored = self.plan.before[name]
        return self._read_plain(stored, stored.steps)

    def _read_plain(self, stored: Stored, steps: Sequence[Step]) -> Any:
        """Return a stored field as plain data, with ``steps`` applied. A table becomes a dict."""
        machine = self.scope.definition.name
        rows = self.scope.rows
        converter = Converter(steps, self.scope.definition.conversions)

        def read(row: bytes) -> Any:
            # The stamp at the start of a row tells which of the steps it has already had.
            stamp, data = split_stamp(row)
            return converter.apply(stamp, as_plain(data))

        if stored.shape.kind != TABLE:
            return read(rows[machine][stored.row.encode()])
        table = rows[f"{machine}.{stored.row}"]
        return {decode_key(key): read(row) for key, row in table.scan()}


def _steps_after_activation(
    old: Schema, target: str, shapes: Mapping[str, Shape], version: int
) -> tuple[Step, ...]:
    """Return the unfinished steps of the events or the timers, plus one for the new class's conversions.

    Args:
        target: ``EVENTS`` or ``TIMERS``.
        shapes: The new shape of each class of event, or of the arguments of each command.
        version: The version of the new class.
    """
    steps = old.stored[target].steps if target in old.stored else ()
    to_convert = {}
    for name, shape in shapes.items():
        if any(to_version > old.version for to_version in shape.conversion_versions()):
            to_convert[name] = shape.after(old.version)
    if not to_convert:
        return steps
    # The step applies to what a lower version wrote. Its shape has one part per class of event or command.
    return (*steps, Step(version, Shape("record", to_convert)))
