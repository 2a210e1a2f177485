"""Record the commands and timers that leaders run for state machines, with the rows that they change.

An entry has only the final rows of all its commands, and no earlier values. So the commands are observed
where the leader adds their writes to an entry. Values are decoded without the user's classes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Iterator, Sized
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, Final, NamedTuple

import msgspec

from tercet.core.machine_rows import Position, Writes
from tercet.net.statemachine.admin.preview import complete_json, preview
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.calls.transaction import Outcome, Transaction
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evaluator.batch import Batch, Progress
from tercet.net.statemachine.evaluator.call_runner import CallRunner
from tercet.net.statemachine.evaluator.entry import EntryBuilder
from tercet.net.statemachine.evaluator.job_runner import Dispatch
from tercet.net.statemachine.evolution.conversion import split_stamp
from tercet.net.statemachine.rows.layout import EVENTS, TIMERS, Event, Timer, short_key

from ..common.objects import ObjectId, is_user_data
from ..protocols.exchange import abbreviate
from ..recording.timeline import CommandEvent
from .job_rows import describe_job, is_job_index, job_part, user_row
from .messages import describe_arguments, describe_json, join_first
from .wrapping import running_host, wrapped

_MESSAGE_CHARS: Final = 140  # of an error
_VALUE_CHARS: Final = 70
_CONTEXT_CHARS: Final = 12  # before the first difference between two long values
_PREVIEW_BYTES: Final = 4000
_ROWS_MAX: Final = 64  # of one command


class _Change(NamedTuple):
    """One write of a command, with the row's encoded value before and after it."""

    group: str
    key: bytes | None  # None: all rows of a table are deleted
    before: bytes | None  # None: there is no such row
    after: bytes | None


@dataclass
class _Command:
    """A command that a leader has run, with its raw values. It is described only after the run."""

    at: float
    host: str
    name: str  # as in "hall.buy"
    arguments: str  # JSON
    timer: Timer | None  # that has run it
    call_id: tuple[int, int] | None  # see ``CommandEvent``
    elapsed: float  # the replicated time
    changes: list[_Change]
    further_writes: int  # beyond ``changes``
    absent_timers: list[str]  # that it has tried to cancel, although they were not set
    result: bytes  # JSON
    failure: Failure | None
    activity: str  # see ``CommandEvent``
    position: Position | None = None  # of its entry; None until the leader has completed that


class Commands:
    """Records the commands of one run. ``now`` returns the time in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._commands: list[_Command] = []
        self._commands_of_next_entry: dict[EntryBuilder, list[_Command]] = {}
        #: The latest calls of a client that each leader has begun to run, and their outcomes so far.
        self._running: dict[EntryBuilder, tuple[Calls, Sized]] = {}

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Record the commands that all members run while the body runs."""
        with (
            wrapped(CallRunner, "_run_calls", self._record_calls),
            wrapped(EntryBuilder, "add_call", self._record_command),
            wrapped(EntryBuilder, "take", self._record_position),
        ):
            yield

    def events(self, applied: Container[Position | None]) -> Iterator[CommandEvent]:
        """Yield an event for each command. ``applied`` has the entries that have taken effect."""
        for command in self._commands:
            yield _event_of(command, is_applied=command.position in applied)

    def _record_calls(
        self,
        original: Callable[..., Any],
        runner: CallRunner,
        batch: Batch,
        progress: Progress,
        calls: Calls,
        *args: Any,
    ) -> Any:
        """Stand in for ``CallRunner._run_calls``, and note which calls the next commands belong to."""
        self._running[runner.entry] = (calls, progress.outcomes[-1])
        return original(runner, batch, progress, calls, *args)

    def _id_of(self, builder: EntryBuilder, call: Transaction) -> tuple[int, int] | None:
        """Return the session and the sequence number of the call that a leader has just run, or None."""
        if type(call) is not Transaction:  # the member has started it, as for a timer
            return None
        calls, outcomes = self._running[builder]
        return (calls.session, calls.sequences[len(outcomes)]) if calls.session else None

    def _record_command(
        self,
        original: Callable[..., Failure | None],
        builder: EntryBuilder,
        batch: Batch,
        call: Transaction,
        outcome: object,
        *args: Any,
        **kwargs: Any,
    ) -> Failure | None:
        """Stand in for ``EntryBuilder.add_call``, and record the call with the old values of its rows."""
        # Read the old values and timers first, because ``original`` applies the writes.
        writes = outcome.writes if isinstance(outcome, Outcome) else []
        writes = [(group, key, value) for group, key, value in writes if not is_job_index(group)]
        changes = [_change_of(call, group, key, value) for group, key, value in writes[:_ROWS_MAX]]
        absent_timers = _cancelled_but_absent_timers(call)
        failure = original(builder, batch, call, outcome, *args, **kwargs)
        host = running_host()
        activity = _job_activity(call)
        # Most dispatches change no job. An activation and a conversion of old values have no function.
        is_shown = bool(changes or failure) if activity else call.function is not None
        if host is not None and is_shown:
            command = _Command(
                at=self._now(),
                host=host,
                name=call.name,
                arguments=call.arguments,
                timer=getattr(call, "timer", None),
                call_id=self._id_of(builder, call),
                elapsed=call.scope.time.elapsed,
                changes=changes if failure is None else [],
                further_writes=len(writes) - len(changes) if failure is None else 0,
                absent_timers=absent_timers,
                result=outcome.result if isinstance(outcome, Outcome) else b"",
                failure=failure,
                activity=activity,
            )
            self._commands.append(command)
            self._commands_of_next_entry.setdefault(builder, []).append(command)
        return failure

    def _record_position(self, original: Callable[..., Writes], builder: EntryBuilder, *args: int) -> Writes:
        """Stand in for ``EntryBuilder.take``, and give the commands of the entry its position."""
        writes = original(builder, *args)
        for command in self._commands_of_next_entry.pop(builder, ()):
            command.position = writes.position
        return writes


def _job_activity(call: Transaction) -> str:
    """Return the words for a dispatch or for the command of a worker, or "" for any other call."""
    if isinstance(call, Dispatch):
        return "schedules jobs"
    method = "" if call.function is None else call.function.name
    if method.endswith(".join"):
        return "registers a worker"
    return "gets a worker's report" if method.endswith(".report") else ""


def _change_of(call: Transaction, group: str, key: bytes | None, new_value: bytes | None) -> _Change:
    """Return a write of a command together with the row's current value, which the write will replace."""
    rows = call.scope.rows.get(group)
    old_value = None if rows is None or key is None else rows.get(key)
    return _Change(group, key, before=old_value, after=new_value)


def _cancelled_but_absent_timers(call: Transaction) -> list[str]:
    """Return the names of the timers that a command cancels although they are not stored."""
    stored_timers: Container[bytes] = call.scope.rows.get(call.scope.definition.name + TIMERS) or ()
    cancelled_names = (name for name, timer in call.timers.items() if timer is None)
    return [name for name in cancelled_names if short_key(name.encode()) not in stored_timers]


def _event_of(command: _Command, *, is_applied: bool) -> CommandEvent:
    """Describe a command with its outcome, and with the rows and timers that it has changed."""
    machine, _, _ = command.name.partition(".")
    objects = [ObjectId.machine(machine)]
    if command.timer is not None:
        objects.append(ObjectId.timer(machine, command.timer.name))
    changes_text, changed_objects = _describe_changes(command)
    return CommandEvent(
        at=command.at,
        host=command.host,
        method=command.name,
        arguments=describe_arguments(command.arguments),
        timer="" if command.timer is None else command.timer.name,
        call_id=command.call_id,
        outcome=_describe_outcome(command),
        has_failed=command.failure is not None,
        changes=changes_text,
        is_applied=is_applied,
        activity=command.activity,
        objects=tuple(dict.fromkeys(objects + changed_objects)),
    )


def _describe_outcome(command: _Command) -> str:
    """Return the error or the result of a command, or "" if it has returned None."""
    if command.failure is not None:
        return f"error: {abbreviate(command.failure.message, _MESSAGE_CHARS)}"
    return "" if command.result in (b"", b"null") else describe_json(command.result)


def _describe_changes(command: _Command) -> tuple[str, list[ObjectId]]:
    """Return a text for the rows, timers and events that a command has changed, and their objects."""
    phrases = []
    objects = []
    for change in command.changes:
        with suppress(ValueError, LookupError, msgspec.MsgspecError):  # a failing run may store anything
            phrase, changed_objects = _describe_change(change, command)
            if phrase:
                phrases.append(phrase)
            objects += changed_objects
    for name in command.absent_timers:
        phrases.append(f"cancels timer {name}, which was not set before this command")
    text = join_first(phrases, "; ")
    if command.further_writes:
        text += f"; and {command.further_writes:,} further writes"
    return text, objects


def _describe_change(change: _Change, command: _Command) -> tuple[str, list[ObjectId]]:
    """Return the text of a change, or "" if it is only bookkeeping, and the object that it changes."""
    group, key, before, after = change
    if key is None:
        return f"clears {group}", []
    if is_user_data(group):
        row = user_row(group, key)
        if job_part(group) == "jobs":
            return f"job {row.name} {describe_job(after)}", [row]
        if job_part(group) and after is None:  # the job's state already shows the deletion
            return "", []
        if before is not None and after is not None:
            values = (json.loads(complete_json(split_stamp(data)[1])) for data in (before, after))
            return f"{row.name}: {describe_difference(*values)}", [row]
        old = "absent" if before is None else describe_stored(before)
        new = "deleted" if after is None else describe_stored(after)
        return f"{row.name}: {old} -> {new}", [row]
    # The remaining groups are bookkeeping, of which only the timers and the emitted events are shown.
    encoded_timer = after or before  # of a cancelled timer, only the old value has the name
    if group.endswith(TIMERS) and encoded_timer is not None:
        timer = msgspec.msgpack.decode(encoded_timer, type=Timer)
        objects = [ObjectId.timer(group.removesuffix(TIMERS), timer.name)]
        if after is None:
            return f"cancels timer {timer.name}", objects
        return f"sets timer {timer.name}, due in {round(timer.due - command.elapsed, 3):g} s", objects
    if group.endswith(EVENTS) and after is not None:
        event = msgspec.msgpack.decode(after, type=Event)
        return f"emits {event.type}({describe_arguments(event.data)})", []
    return "", []


def describe_difference(old: Any, new: Any) -> str:
    """Return "OLD -> NEW" for two JSON values. Of two records or mappings, show only what has changed."""
    texts = [repr(old), repr(new)]
    if texts[0] == texts[1]:
        return f"remains {abbreviate(texts[0], _VALUE_CHARS)}"
    if isinstance(old, dict) and isinstance(new, dict) and old != new:
        phrases = []
        for name in old | new:
            if name not in old:
                phrases.append(f"{name}: absent -> {abbreviate(repr(new[name]), _VALUE_CHARS)}")
            elif name not in new:
                phrases.append(f"{name}: {abbreviate(repr(old[name]), _VALUE_CHARS)} -> deleted")
            elif old[name] != new[name]:
                phrases.append(f"{name}: {describe_difference(old[name], new[name])}")
        return f"{{{', '.join(phrases)}}}"
    # Abbreviation removes the middle, so a long value must start near its change.
    start = [one == other for one, other in zip_longest(*texts)].index(False) - _CONTEXT_CHARS
    if start > 0 and max(map(len, texts)) > _VALUE_CHARS:
        texts = [f"...{text[start:]}" for text in texts]
    return " -> ".join(abbreviate(text, _VALUE_CHARS) for text in texts)


def describe_stored(data: bytes) -> str:
    """Return the value of a row as a short Python literal. A record is shown as a dictionary."""
    _stamp, value = split_stamp(data)
    text, _is_cut = preview(value, _PREVIEW_BYTES)
    return describe_json(text)
