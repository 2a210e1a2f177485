"""Decide whether a class can read the stored state of a state machine.

``why_unreadable`` makes that decision everywhere: a member calls it for its own classes, and the leader for
the vote, the activation, an import and a renaming. It needs no class and runs no user code.

Fields are compared whether or not they have values. Events and the arguments of timers are compared only
while some are stored, so a class of event or a command can change freely once those are gone.

Terms:

- ``schema`` describes the class that is being deployed, and ``active`` the class that it would replace.
- A *shape* is the structure of a type, without any reference to a Python class.
- ``Schema.commands`` and ``Schema.events`` have the shapes that a class itself declares. ``stored_commands``
  and ``stored_events`` also cover what earlier classes have left in timers and events.
- ``contents`` summarizes the rows: which classes of event are retained, and which commands have timers.
- A *conversion* is a user's function that turns a stored value into the form of a later version.
- To *merge* a stored shape with a declared one is to check that the class can read the stored values. The
  result is the declared shape plus the stored attributes that the class lacks, which are marked as *hidden*.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.core.group import Group

from .codec import encode
from .conversion import split_stamp
from .layout import EVENTS, NEWEST_EVENTS, EventLog, Rows, short_key
from .schema import Contents, Merger, Mismatch, Plan, Schema, Stored
from .shape import TABLE, Shape
from .table_keys import decode_key
from .timers import has_timers

__all__ = ["Candidate", "contents_of", "merged_commands", "merged_events", "why_unreadable"]

#: The size of a table as a dict is extrapolated from this many items.
_SAMPLED_ITEMS: Final = 256
_EMPTY: Final = Group()


class Candidate(msgspec.Struct, frozen=True, array_like=True):
    """A class on one member, as that member announces it."""

    class_name: str
    schema: Schema
    has_upgrade: bool
    writes_max: int  # the bytes that one call may write on that member


def why_unreadable(candidate: Candidate, machine: str, active: Schema, contents: Contents) -> str:
    """Return why a class can neither read nor upgrade a stored state, with the remedy; "" if it can.

    The text names fields, events, commands and types. It never quotes a stored value.

    Args:
        machine: The name of the state machine.
        active: The schema under which the state is stored.
    """
    schema = candidate.schema
    if schema == active:
        # Equality compares only what the classes declare, so this class has the same types as the active one.
        return ""
    reason = _check_version(schema, active)
    if not reason:
        reason = _check_declarations(schema, active)
    if not reason:
        reason = _check_fields(candidate, active, contents)
    if not reason:
        reason = _check_events_and_timers(schema, active, contents)
    if not reason:
        return ""
    return (
        f"class {candidate.class_name} (version {schema.version}) cannot read version {active.version} of "
        f"the state machine {machine}: {reason}"
    )


def contents_of(rows: Rows, machine: str, active: Schema) -> Contents:
    """Summarize the rows of a state machine. The work does not depend on their number.

    The summary has the classes of the retained events, the commands with timers, and the size of each table.
    """
    oldest_retained = EventLog(rows.get(machine + EVENTS, _EMPTY)).first
    newest_by_class = rows.get(machine + NEWEST_EVENTS, _EMPTY)
    contents = Contents()
    # Events expire oldest first, so a class has retained events exactly if its newest one is retained.
    for name in active.stored_events:
        newest = newest_by_class.get(short_key(name.encode()))
        if newest is not None and msgspec.msgpack.decode(newest) >= oldest_retained:
            contents.events.append(name)
    for command in active.stored_commands:
        if has_timers(rows, machine, command, by_name=False):
            contents.timers_by_position.append(command)
        if has_timers(rows, machine, command, by_name=True):
            contents.timers_by_name.append(command)
    for stored in active.stored.values():
        if stored.shape.kind == TABLE:
            table = rows.get(f"{machine}.{stored.row}", _EMPTY)
            contents.table_bytes[stored.row] = _bytes_as_dict(table)
    return contents


def _bytes_as_dict(table: Group) -> int:
    """Estimate from its first items how many bytes a table would take as one encoded dict."""
    row_bytes = 0
    dict_bytes = 0
    for key, value in islice(table.items(), _SAMPLED_ITEMS):
        row_bytes += len(key) + len(value)
        # A row may start with a stamp, which tells which conversions it has had. A dict has none per item.
        _stamp, data = split_stamp(value)
        dict_bytes += len(encode(decode_key(key))) + len(data)
    # Scale the size of all rows by the ratio in the sample. ``max`` avoids a division by 0 for an empty
    # table.
    return table.size * dict_bytes // max(row_bytes, 1)


# ---- fields


def _check_version(schema: Schema, active: Schema) -> str:
    """Return the reason to reject a class that is older than the active one; "" if it is not."""
    if schema.version >= active.version:
        return ""
    return (
        f"a version cannot be rolled back. Deploy the class of version {active.version}, or deploy this "
        f"code as version={active.version + 1} with conversions back to its types"
    )


def _check_declarations(schema: Schema, active: Schema) -> str:
    """Describe a missing conversion, or a conversion or ``formerly`` that would be ignored; else ""."""
    # A class must keep each conversion until the leader has rewritten all the values that need it.
    declared = set(schema.conversions)
    for name, stored in active.stored.items():
        missing = _needed_conversions(stored) - declared
        if missing:
            version, function = min(missing)
            return (
                f"stored values of {name.lstrip('/')} still need the conversion {function} to version "
                f"{version}. Keep it until 'tercetctl machine show' lists no rewrite"
            )

    # A conversion applies only to the values of earlier versions, so a new one needs a new version.
    added = declared - {*active.conversions, *active.past_conversions}
    for version, function in sorted(added):
        if version <= active.version:
            return (
                f"the conversion {function} would never run, because version {version} became active "
                f"without it. Remove it, or declare it and the class with version {active.version + 1}"
            )

    # ``formerly`` maps the new name of each renamed field to its old one. It is ignored if a field with the
    # new name is already stored.
    for name, former in schema.formerly.items():
        if name == former or active.formerly.get(name) == former:
            continue  # the class asks for no new rename
        # ``row`` is the name under which a field's values are stored. A rename does not change it.
        is_name_taken = name in active.stored and active.stored[name].row == name
        if is_name_taken and former in active.stored:
            return (
                f"the fields {name} and {former} are both stored, so formerly={former!r} would have no "
                f"effect. First deploy a class that renames or removes {name}"
            )
    return ""


def _needed_conversions(stored: Stored) -> set[tuple[int, str]]:
    """Return the version and the name of each conversion that some stored values may still need."""
    needed: set[tuple[int, str]] = set()
    for step in stored.steps:
        for part in step.shape.nested():
            needed.update(part.conversions.items())
    return needed


def _check_fields(candidate: Candidate, active: Schema, contents: Contents) -> str:
    """Return why a class can neither read nor convert the stored fields; "" if it can."""
    schema = candidate.schema
    # The plan tells what becomes of each stored field. ``moved`` has the dicts that become tables and the
    # reverse, and ``unreadable`` the fields whose stored values do not fit their new types.
    plan = Plan(schema, active)
    for name in plan.moved:
        # A rollback to a dict after its table has grown: no activation could write that dict.
        if contents.table_bytes.get(plan.before[name].row, 0) > candidate.writes_max:
            return (
                f"the field {name} is a dict, but its stored items have more than "
                f"{candidate.writes_max:,} bytes (--max-request-bytes): keep it a tercet.Table"
            )
    if candidate.has_upgrade and schema.version > active.version:
        return ""  # ``upgrade`` can convert anything
    if plan.unreadable:
        reasons = "; ".join(f"the field {reason}" for reason in plan.unreadable.values())
        return (
            f"{reasons}. Deploy a class that has the stored types, or declare version={active.version + 1} "
            "and convert them: with @tercet.convert for the values of a class, with "
            "tercet.field(formerly=...) for a renamed field, or else in upgrade"
        )
    # A deployment may skip versions only if the class has a conversion for each of them. Otherwise it might
    # omit a migration that the ``upgrade`` of a skipped version would have done.
    versions_with_conversions = {version for version, _ in schema.conversions}
    for skipped in range(active.version + 1, schema.version):
        if skipped not in versions_with_conversions:
            return f"it has no conversion to version {skipped} and no upgrade. Deploy version {skipped} first"
    return ""


# ---- events and timers


def _check_events_and_timers(schema: Schema, active: Schema, contents: Contents) -> str:
    """Return why a class cannot read the retained events or the pending timers; "" if it can."""
    # Only the exceptions matter here. The activation computes the merged shapes again, and stores them.
    try:
        merged_events(schema, active, contents)
        merged_commands(schema, active, contents)
    except Mismatch as reason:
        return str(reason)
    return ""


def merged_events(schema: Schema, active: Schema, contents: Contents) -> dict[str, Shape]:
    """Return the shape of each class of event that may be stored once ``schema`` replaces ``active``.

    The result becomes ``Schema.stored_events``. Raises ``Mismatch`` if retained events would be unreadable.
    """
    merger = Merger(is_same_version=schema.version == active.version)
    # Start with the events of the new class, and then account for those that earlier classes have emitted.
    shapes = dict(schema.events)
    for name, stored in active.stored_events.items():
        # A class of event that has no retained events may change or disappear freely.
        if name not in contents.events:
            continue
        if name not in schema.events:
            _check_omitted_event(name, schema, active)
            # The events stay, so keep their shape for the check of a later class that has them again.
            shapes[name] = stored
            continue
        # ``after`` omits the conversions up to the active version, which cannot excuse a new difference.
        try:
            shapes[name] = merger.merge(name, stored, schema.events[name].after(active.version))
        except Mismatch as reason:
            raise Mismatch(
                f"the event {reason}. Deploy a class that has the stored types, or declare "
                f"version={active.version + 1} and convert them with @tercet.convert"
            ) from None
    return shapes


def _check_omitted_event(name: str, schema: Schema, active: Schema) -> None:
    """Allow a class to lack retained events, as after a rollback, unless subscribers would be misled."""
    remedy = f"List {name} in the attribute events of the class while they are retained"
    added = [other for other in schema.events if other not in active.stored_events]
    # Dropping one class of event while adding another looks like a rename.
    if added and name in active.events:
        raise Mismatch(
            f"events of the class {name} are retained, but the class has the new event {added[0]} instead. "
            f"{remedy}, and subscribe to both. A subscriber of only {added[0]} would skip them"
        )
    # The steps are the conversions of earlier deployments that stored events may still need.
    steps = active.stored[EVENTS].steps if EVENTS in active.stored else ()
    is_being_converted = any(name in step.shape.parts for step in steps)
    if is_being_converted or _has_new_conversion(schema, active):
        raise Mismatch(
            f"events of the class {name} are retained, and cannot be converted without that class. {remedy}"
        )


def merged_commands(schema: Schema, active: Schema, contents: Contents) -> dict[str, Shape]:
    """Return the shape of the arguments that timers may hold once ``schema`` replaces ``active``, by command.

    The result becomes ``Schema.stored_commands``. Raises ``Mismatch`` if a timer would be unreadable.

    A pending timer holds the arguments for a command in the form of the class that has set it. So the new
    class must be able to read those, unless it lacks the command altogether.

    Args:
        schema: The new class. Its ``commands`` have the parameters that it declares.
        active: The schema so far. Its ``stored_commands`` have the arguments that existing timers may hold.
        contents: Tells which commands have timers.
    """
    merger = Merger(is_same_version=schema.version == active.version)
    # A command without timers simply gets the parameters that the new class declares.
    shapes = dict(schema.commands)
    for command, stored in active.stored_commands.items():
        if command not in contents.timers_by_position and command not in contents.timers_by_name:
            continue
        if command not in schema.commands:
            _check_omitted_command(command, schema, active)
            shapes[command] = stored  # its timers are suspended, and a later class may have it again
            continue
        # A conversion excuses a difference from the stored arguments only if it is new. So ``after`` keeps
        # just the conversions to versions above the active one.
        declared = schema.commands[command].after(active.version)
        try:
            shapes[command] = _merge_parameters(merger, command, stored, declared, contents)
        except Mismatch as reason:
            raise Mismatch(
                f"{command} has pending timers, and its parameter {reason}. Keep the command as it is until "
                "those timers have fired or are cancelled, and add another command for new timers. To change "
                f"the class of an argument, declare version={active.version + 1} and use @tercet.convert"
            ) from None
    return shapes


def _check_omitted_command(command: str, schema: Schema, active: Schema) -> None:
    """Allow a class to lack the command of a timer, unless its arguments could miss a conversion."""
    if not _has_new_conversion(schema, active):
        return
    parameters = active.stored_commands[command].parts.values()
    if any(_has_convertible_class(parameter) for parameter in parameters):
        raise Mismatch(
            f"{command} has pending timers, whose arguments cannot be converted without that command. Keep "
            "it until those timers have fired or are cancelled"
        )


def _has_convertible_class(shape: Shape) -> bool:
    """Return whether a type contains a record or an enum, the only types that can have conversions."""
    return any(part.is_record or part.kind == "enum" for part in shape.nested())


def _has_new_conversion(schema: Schema, active: Schema) -> bool:
    return any(version > active.version for version, _ in schema.conversions)


def _merge_parameters(merger: Merger, command: str, old: Shape, new: Shape, contents: Contents) -> Shape:
    """Return ``new``, followed by the optional parameters that only ``old`` has.

    Args:
        old: The parameters for which pending timers may hold arguments.
        new: The parameters that the new class declares.

    Raises:
        Mismatch: The new parameters cannot receive the arguments of the pending timers of ``command``.
    """
    parameters = _by_name(new)
    new_names = list(parameters)
    always_given = set()  # the new parameters for which every timer has an argument
    for position, (name, stored) in enumerate(_by_name(old).items()):
        new_name = name
        # A parameter may get another name if all timers pass it by position. That does not apply to one that
        # an earlier class has removed (``is_hidden``), whose position a new parameter must not take.
        if command in contents.timers_by_position:
            can_rename = command not in contents.timers_by_name and not stored.is_hidden
            new_name = _name_at_position(new_names, name, position, can_rename)
        if new_name in new_names:
            parameters[new_name] = merger.merge(new_name, stored, parameters[new_name])
        elif stored.is_optional:
            parameters[name] = replace(stored, is_hidden=True)  # only the timers that pass it will fail
        else:
            raise Mismatch(f"{name} is stored, but the class does not have it")
        if not stored.is_optional:
            always_given.add(new_name)

    # Check that the timers supply each required parameter, and restore the keys "0:first", "1:second".
    parts = {}
    for position, (name, parameter) in enumerate(parameters.items()):
        if not parameter.is_optional and name not in always_given:
            raise Mismatch(f"{name} is required, but stored values may lack it")
        parts[f"{position}:{name}"] = parameter
    return replace(new, parts=parts)


def _name_at_position(new_names: list[str], name: str, position: int, can_rename: bool) -> str:
    """Return the new name of the parameter ``name``, whose argument timers pass at ``position``.

    A parameter that was removed from the end keeps its name.

    Raises:
        Mismatch: The parameter has moved, or has another name although ``can_rename`` is false.
    """
    if name in new_names:
        new_position = new_names.index(name)
        if new_position != position:
            raise Mismatch(f"{name} has moved from position {position + 1} to {new_position + 1}")
        return name
    if position >= len(new_names):
        return name
    if not can_rename:
        raise Mismatch(f"{name} is stored, but the class has {new_names[position]} in its place")
    return new_names[position]


def _by_name(arguments: Shape) -> dict[str, Shape]:
    """Return the shape of each parameter of a command by its name, in order."""
    return {arguments.part_name(key): part for key, part in arguments.parts.items()}
