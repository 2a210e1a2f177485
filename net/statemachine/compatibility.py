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
        candidate: The class.
        machine: The name of the state machine.
        active: The schema under which the state is stored.
        contents: The summary of the state, from ``contents_of``.
    """
    schema = candidate.schema
    if schema == active:
        return ""  # the class declares the same version and types as the active one
    # Each check returns its reason, or "" if it passes. The first reason is reported.
    reason = (
        _check_version(schema, active)
        or _check_needed_conversions(schema, active)
        or _check_added_conversions(schema, active)
        or _check_renames(schema, active)
        or _check_fields(candidate, active, contents)
        or _check_events_and_timers(schema, active, contents)
    )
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
        # A timer holds its arguments either as a JSON array (by position) or as an object (by name).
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
        # A row may start with a stamp, which tells which conversions it has had. The items of a dict have no
        # stamps, and their keys are msgpack instead of the sortable encoding of rows.
        _stamp, data = split_stamp(value)
        dict_bytes += len(encode(decode_key(key))) + len(data)
    # Scale the size of all rows by the ratio in the sample. ``max`` avoids a division by 0 for an empty
    # table.
    return table.size * dict_bytes // max(row_bytes, 1)


def _version_advice(schema: Schema, active: Schema) -> str:
    """Return the words that precede the advice to convert; "" if the class already has a new version."""
    if schema.version > active.version:
        return ""
    return f"declare version={active.version + 1} and "


# ---- fields


def _check_version(schema: Schema, active: Schema) -> str:
    """Return the reason to reject a class that is older than the active one; "" if it is not."""
    if schema.version >= active.version:
        return ""
    return (
        f"a version cannot be rolled back. Deploy the class of version {active.version}, or deploy this "
        f"code as version={active.version + 1} with conversions back to its types"
    )


def _check_needed_conversions(schema: Schema, active: Schema) -> str:
    """Return the reason to reject a class that lacks a conversion which stored values still need; else "".

    A class must keep each conversion until the leader has rewritten all older values in the background.
    """
    for name, stored in active.stored.items():
        missing = _needed_conversions(stored) - set(schema.conversions)
        if missing:
            version, function = min(missing)
            values = name.lstrip("/")  # the name is that of a field, "/events" or "/timers"
            return (
                f"stored values of {values} still need the conversion {function} to version "
                f"{version}. Keep it until 'tercetctl machine show' lists no rewrite"
            )
    return ""


def _check_added_conversions(schema: Schema, active: Schema) -> str:
    """Return the reason to reject a class with a new conversion that would never run; else "".

    A conversion applies only to the values of earlier versions, so a new one needs a new version.
    """
    deployed_before = {*active.conversions, *active.past_conversions}
    added = set(schema.conversions) - deployed_before
    for version, function in sorted(added):
        if version <= active.version:
            return (
                f"the conversion {function} would never run, because version {version} became active "
                f"without it. Remove it, or declare it and the class with version {active.version + 1}"
            )
    return ""


def _check_renames(schema: Schema, active: Schema) -> str:
    """Return the reason to reject a class whose ``tercet.field(formerly=...)`` would be ignored; else "".

    A rename is ignored if a field with the new name is already stored.
    """
    for new_name, former_name in schema.formerly.items():
        is_already_renamed = active.formerly.get(new_name) == former_name
        if new_name == former_name or is_already_renamed:
            continue
        # ``row`` is the name under which a field was first stored. If it differs from ``new_name``, the
        # stored field got that name by an earlier rename. ``formerly`` may describe that very rename, as
        # after a rollback, so it is not treated as a mistake.
        is_name_taken = new_name in active.stored and active.stored[new_name].row == new_name
        if is_name_taken and former_name in active.stored:
            return (
                f"the fields {new_name} and {former_name} are both stored, so formerly={former_name!r} would "
                f"have no effect. First deploy a class that renames or removes {new_name}"
            )
    return ""


def _needed_conversions(stored: Stored) -> set[tuple[int, str]]:
    """Return the version and the name of each conversion that some stored values of a field may still need.

    ``stored.steps`` has one element for each deployment whose older values are not all rewritten yet.
    """
    needed: set[tuple[int, str]] = set()
    for step in stored.steps:
        for part in step.shape.nested():
            needed.update(part.conversions.items())
    return needed


def _check_fields(candidate: Candidate, active: Schema, contents: Contents) -> str:
    """Return why a class can neither read nor convert the stored fields; "" if it can."""
    schema = candidate.schema
    plan = Plan(schema, active)  # tells what becomes of each stored field
    # The activation moves a table into a dict before it runs ``upgrade``, so this check applies even to a
    # class that has one.
    reason = _check_tables_fit_in_dicts(plan, contents, candidate.writes_max)
    if reason:
        return reason
    will_run_upgrade = candidate.has_upgrade and schema.version > active.version
    if will_run_upgrade:
        return ""  # the user's ``upgrade`` can convert anything
    if plan.unreadable:
        reasons = "; ".join(f"the field {reason}" for reason in plan.unreadable.values())
        return (
            f"{reasons}. Deploy a class that has the stored types, or {_version_advice(schema, active)}"
            "convert them: with @tercet.convert for the values of a class, with "
            "tercet.field(formerly=...) for a renamed field, or else in upgrade"
        )
    return _check_skipped_versions(schema, active)


def _check_tables_fit_in_dicts(plan: Plan, contents: Contents, writes_max: int) -> str:
    """Return the reason to reject a class that turns too large a table into a dict; else "".

    A dict is written whole, and a call may write at most ``writes_max`` bytes, so no call could change a
    larger one. The typical case is a rollback to a class with a dict after the table has grown.
    """
    for name in plan.moved:  # the tables that become dicts, and the dicts that become tables
        row = plan.before[name].row
        size_as_dict = contents.table_bytes.get(row, 0)  # only tables are listed
        if size_as_dict > writes_max:
            return (
                f"the field {name} is a dict, but its stored items have more than "
                f"{writes_max:,} bytes (--max-request-bytes): keep it a tercet.Table"
            )
    return ""


def _check_skipped_versions(schema: Schema, active: Schema) -> str:
    """Return the reason to reject a class without ``upgrade`` that skips a version; else "".

    It may skip the versions to which it has a conversion. For any other, it might omit a migration that the
    ``upgrade`` of that version would have done.
    """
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
        # The merger accepts any change of a type that has a conversion. But the class may still declare
        # conversions from earlier deployments, which cannot handle a change that this deployment makes. So
        # pass it only the conversions to versions after the active one.
        declared = schema.events[name].with_conversions_after(active.version)
        try:
            shapes[name] = merger.merge(name, stored, declared)
        except Mismatch as reason:
            raise Mismatch(
                f"the event {reason}. Deploy a class that has the stored types, or "
                f"{_version_advice(schema, active)}convert them with @tercet.convert"
            ) from None
    return shapes


def _check_omitted_event(name: str, schema: Schema, active: Schema) -> None:
    """Raise ``Mismatch`` unless the new class may omit the event ``name``, although some are retained.

    Omitting an event is normally allowed, so that the release which has added it can be rolled back. It is
    rejected if the new class adds another event, which suggests a rename. It is also rejected if the retained
    events might need a conversion, which requires their class.
    """
    remedy = f"List {name} in the attribute events of the class while they are retained"
    added = [other for other in schema.events if other not in active.stored_events]
    # If the active class already lacks the event, the events that are added now are not new names for it.
    is_removed_by_this_deployment = name in active.events
    if is_removed_by_this_deployment and added:  # this looks like a rename
        raise Mismatch(
            f"events of the class {name} are retained, but the class has the new event {added[0]} instead. "
            f"{remedy}, and subscribe to both. A subscriber of only {added[0]} would skip them"
        )
    if _is_event_being_converted(name, active) or _has_new_conversion(schema, active):
        raise Mismatch(
            f"events of the class {name} are retained, and cannot be converted without that class. {remedy}"
        )


def _is_event_being_converted(name: str, active: Schema) -> bool:
    """Return whether stored events of the class ``name`` may still need an earlier release's conversion."""
    if EVENTS not in active.stored:
        return False
    # Each unfinished step lists the classes of event that it converts as the parts of its shape.
    return any(name in step.shape.parts for step in active.stored[EVENTS].steps)


def merged_commands(schema: Schema, active: Schema, contents: Contents) -> dict[str, Shape]:
    """Return the shape of the arguments that timers may hold once ``schema`` replaces ``active``, by command.

    The result becomes ``Schema.stored_commands``. Raises ``Mismatch`` if a timer would be unreadable.

    A pending timer holds the arguments for a command in the form of the class that has set it. If the new
    class has that command, it must be able to read those arguments. It may also lack the command, as after a
    rollback, unless it brings a conversion that the arguments might need.

    Args:
        schema: The new class. Its ``commands`` have the parameters that it declares.
        active: The schema so far. Its ``stored_commands`` have the arguments that existing timers may hold.
        contents: Tells which commands have timers.
    """
    merger = Merger(is_same_version=schema.version == active.version)
    # A command without timers simply gets the parameters that the new class declares.
    shapes = dict(schema.commands)
    for command, stored in active.stored_commands.items():
        is_used_by_timers = command in contents.timers_by_position or command in contents.timers_by_name
        if not is_used_by_timers:
            continue
        if command not in schema.commands:
            _check_omitted_command(command, schema, active)  # raises if the arguments might need converting
            # Without their command, these timers fail and are eventually suspended, but they stay stored.
            # Keep the shape of their arguments for the check of a later class that has the command again.
            shapes[command] = stored
            continue
        # The merger accepts any change of a type that has a conversion. But the class may still declare
        # conversions from earlier deployments, which cannot handle a change that this deployment makes. So
        # pass it only the conversions to versions after the active one.
        declared = schema.commands[command].with_conversions_after(active.version)
        try:
            shapes[command] = _merge_parameters(merger, command, stored, declared, contents)
        except Mismatch as reason:
            raise Mismatch(
                f"{command} has pending timers, and its parameter {reason}. Keep the command as it is until "
                "those timers have fired or are cancelled, and add another command for new timers. To change "
                f"the class of an argument, {_version_advice(schema, active)}use @tercet.convert"
            ) from None
    return shapes


def _check_omitted_command(command: str, schema: Schema, active: Schema) -> None:
    """Raise ``Mismatch`` unless a class may lack a command that has pending timers.

    That is allowed unless the class brings a new conversion that might apply to the arguments of those
    timers. Without the command, the types of its parameters are unknown, so the arguments could not be
    converted.
    """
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
    """Check that the new parameters of a command can receive the arguments that its pending timers hold.

    Return the shape of what timers may hold from now on: ``new``, and then the optional parameters that
    only ``old`` has. Those are marked as hidden.

    Args:
        old: The parameters for which pending timers may hold arguments.
        new: The parameters that the new class declares.

    Raises:
        Mismatch: A timer could not call the command.
    """
    is_called_by_position = command in contents.timers_by_position
    is_called_by_name = command in contents.timers_by_name
    # The parts of a shape have keys such as "0:first". Work with the plain names, in the same order, and
    # restore the positions at the end.
    merged = _by_name(new)
    new_names = list(merged)
    always_given = set()  # the new parameters for which every timer has an argument
    for position, (old_name, stored) in enumerate(_by_name(old).items()):
        new_name = old_name
        if is_called_by_position:
            # A parameter may be renamed if no timer passes it by name. A hidden parameter is one that an
            # earlier class has removed, so another name at its position is not a rename. That new parameter
            # would receive arguments that were meant for the removed one.
            can_rename = not is_called_by_name and not stored.is_hidden
            new_name = _name_at_position(new_names, old_name, position, can_rename)

        if new_name in new_names:
            merged[new_name] = merger.merge(new_name, stored, merged[new_name])
        elif stored.is_optional:
            # The new class has removed an optional parameter, as in a rollback. That is accepted, because
            # only the timers that do pass this argument will fail.
            merged[old_name] = replace(stored, is_hidden=True)
        else:
            raise Mismatch(f"{old_name} is stored, but the class does not have it")
        if not stored.is_optional:
            always_given.add(new_name)

    for name, parameter in merged.items():
        if not parameter.is_optional and name not in always_given:
            raise Mismatch(f"{name} is required, but stored values may lack it")
    return replace(new, parts=_by_position_and_name(merged))


def _name_at_position(new_names: list[str], old_name: str, position: int, can_rename: bool) -> str:
    """Return the name of the new parameter that receives the argument which timers pass at ``position``.

    That is ``old_name``, the name which the parameter had when the timers were set, unless the new class has
    renamed it. If the new class has no parameter at that position, the result is also ``old_name``, and the
    caller treats the parameter as removed.

    Args:
        new_names: The parameters that the new class declares, in order.

    Raises:
        Mismatch: The parameter has moved, or has another name although ``can_rename`` is false.
    """
    if old_name in new_names:
        new_position = new_names.index(old_name)
        if new_position != position:
            raise Mismatch(f"{old_name} has moved from position {position + 1} to {new_position + 1}")
        return old_name
    was_removed_from_end = position >= len(new_names)
    if was_removed_from_end:
        return old_name
    if not can_rename:
        raise Mismatch(f"{old_name} is stored, but the class has {new_names[position]} in its place")
    return new_names[position]


def _by_name(arguments: Shape) -> dict[str, Shape]:
    """Return the shape of each parameter of a command by its name, in order."""
    return {arguments.part_name(key): part for key, part in arguments.parts.items()}


def _by_position_and_name(parameters: dict[str, Shape]) -> dict[str, Shape]:
    """Return the parameters of a command with keys such as "0:first", as ``Shape.parts`` has them."""
    return {f"{position}:{name}": shape for position, (name, shape) in enumerate(parameters.items())}
