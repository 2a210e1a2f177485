"""Make a class the active one. This changes metadata: ``rewrite`` converts the stored values afterward."""

from __future__ import annotations

from collections.abc import Sequence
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

    stored: Schema | None = None  # None: the state machine is new
    plan: Plan | None = None
    read_fields: tuple[str, ...] = ()  # with ``former_value``

    def execute(self) -> Outcome:
        """Run the activation, and propagate its exception."""
        definition, old = self.scope.definition, self.stored
        name, version = definition.name, definition.schema.version
        plan = self.plan = Plan(replace(definition.schema, fields=definition.shapes(defaults=True)), old)
        stored, writes = dict(plan.after), list[Write]()
        events = definition.schema.events
        commands = definition.schema.commands
        if old is not None:
            contents = contents_of(self.scope.rows, name, old)
            retained = {kind: shape for kind, shape in events.items() if kind in contents.events}
            events = merged_events(definition.schema, old, contents)
            commands = merged_commands(definition.schema, old, contents)
            for target, parts in ((EVENTS, retained), (TIMERS, definition.schema.commands)):
                steps = old.stored[target].steps if target in old.stored else ()
                if needed := {
                    key: one.after(old.version) for key, one in parts.items() if _converts(one, old)
                }:
                    steps = (*steps, Step(version, Shape("record", needed)))
                if steps:
                    stored[target] = Stored(target, Shape("any"), version, steps)
            for row_key, _ in self.scope.rows[name + REWRITES].scan():
                before, after = old.stored.get(row_key.decode()), stored.get(row_key.decode())
                if before is None or after is None or (before.row, before.steps) != (after.row, after.steps):
                    writes.append((name + REWRITES, row_key, None))  # the next pass starts at the first row
        past = sorted({*old.conversions, *old.past_conversions}) if old else ()
        schema = replace(
            definition.schema,
            stored=stored,
            past_conversions=tuple(past),
            stored_events=events,
            stored_commands=commands,
        )
        writes.append((SCHEMAS, name.encode(), encode(schema)))
        definition = definition.bind(schema)
        limit = self.scope.writes_max * (_MOVE_FACTOR if plan.moved else 1)
        self.scope = replace(self.scope, definition=definition, writes_max=limit)
        for field in (*plan.unreadable, *plan.moved):
            row = plan.before[field].row
            writes += [(name, row.encode(), None), (f"{name}.{row}", None, None)]
        outcome = self._upgrade(definition, plan)
        return replace(outcome, writes=[*writes, *outcome.writes])

    def _upgrade(self, definition: Definition, plan: Plan) -> Outcome:
        machine = self._instance()
        fields = vars(machine)
        fields |= {name: self._moved(name, plan.before[name], steps) for name, steps in plan.moved.items()}
        # A field with another type fails the check of its type unless ``upgrade`` assigns it.
        fields |= {
            name: self.former_value(name) for name in plan.unreadable if name in definition.schema.fields
        }
        for version in range(self.stored.version + 1, definition.schema.version + 1) if self.stored else ():
            machine.upgrade(version)
        for name in definition.schema.fields:
            if name not in plan.before and name not in fields:
                self._check_not_renamed(name, plan)
                # A later class may have other initial values, which must not change the state.
                fields[name] = self.load(name)
        return self.finish(b"", fields, plan.unreadable)

    def _check_not_renamed(self, added: str, plan: Plan) -> None:
        """Raise ``TypeError`` if ``upgrade`` has ignored both a new field and a similar removed one.

        An ``upgrade`` that remains from an earlier version must not turn a rename into a deletion.
        """
        for name in plan.unreadable:
            kinds = {plan.before[name].shape.kind, plan.after[added].shape.kind}
            if name not in self.read_fields and (len(kinds) == 1 or kinds == {"dict", TABLE}):
                raise TypeError(
                    f"the field {name} would be deleted, and {added} is new. For a rename, write "
                    f'tercet.field(formerly="{name}"). Otherwise assign or clear self.{added} in upgrade'
                )

    def _moved(self, name: str, stored: Stored, steps: Sequence[Step]) -> Any:
        """Return the items of a dict that becomes a table, or the reverse.

        Raises:
            ValueError: No command could write the dict. A far larger table is not even read.
        """
        definition, limit = self.scope.definition, self.scope.writes_max or inf
        if self.scope.rows[f"{definition.name}.{stored.row}"].size <= limit:
            data = encode(self._plain(stored, steps))
            if name in definition.tables or len(data) <= limit / _MOVE_FACTOR:
                decode = Codec(definition.dict_type(name), name).decode
                self.stored_models.add(decode, data)
                return decode(data)
        raise ValueError(f"the table {name} is too large for a dict: keep it a tercet.Table")

    def former_value(self, name: str) -> Any:
        """Implement ``StateMachine.former_value``."""
        assert self.plan is not None
        if name not in self.plan.before:
            raise KeyError(f"no field {name!r} is stored; available: {', '.join(self.plan.before) or 'none'}")
        self.read_fields += (name,)
        return self._plain(self.plan.before[name], self.plan.before[name].steps)

    def _plain(self, stored: Stored, steps: Sequence[Step]) -> Any:
        machine, rows = self.scope.definition.name, self.scope.rows
        converter = Converter(steps, self.scope.definition.conversions)

        def read(row: bytes) -> Any:
            stamp, data = split_stamp(row)
            return converter.apply(stamp, as_plain(data))

        if stored.shape.kind != TABLE:
            return read(rows[machine][stored.row.encode()])
        return {decode_key(key): read(row) for key, row in rows[f"{machine}.{stored.row}"].scan()}


def _converts(shape: Shape, old: Schema) -> bool:
    return any(version > old.version for one in shape.nested() for version in one.conversions)
