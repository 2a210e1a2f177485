"""The user state machines of one member: their states, their active versions, and each member's support.

Each member announces its state machines through the log (``MachinesOfMember``). A version becomes active at
the entry in which the last member announces it. Until then the older version handles all calls, on upgraded
members through ``Method.before``. No entry therefore requires code that a member lacks. If a member is
restarted with less code than it announced, it stops with an error at such an entry.

Apply version 3 adds the replicated time (``clock``), client sessions, timers and events.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from inspect import cleandoc
from typing import Any, Final, NamedTuple

import msgspec

from ..apply_version import MACHINE_SESSIONS, ApplyVersion
from ..command import Command, Handled
from ..errors import CannotApply
from ..members import Members, MemberView
from ..mvcc.incremental import Steps, finish
from ..mvcc.record import Delta
from ..rpc_errors import MACHINE_CHANGED, RpcError, RpcRejected, RpcUnknown, Status
from ..wire.proto import machines_pb2 as rpc
from ..wire.varint import encode_varint
from .batch import BATCH, CALLS_MAX, calls_in, count_calls
from .definition import Definition, Function
from .effects import Effects
from .errors import NOT_ANNOUNCED, Failure, Outcomes, failure_of
from .events import EventLog, comparable_event_row
from .fingerprint import conflicts, is_fingerprint
from .rows import Rows
from .sessions import Sessions, comparable_session_row
from .state import State
from .table import pre_log_suffix
from .timers import Timer, Timers, comparable_timer_row

__all__ = ["Incident", "Machines", "UnsupportedByMembers", "renumbered_rows", "restored_rows", "saved_rows"]

_ROWS: Final = "machine"  # machine NUL row
_VERSIONS: Final = "machine_version"  # machine -> active version
_ANNOUNCEMENTS: Final = "machines_of_member"  # member -> its machines and methods

_RESULT: Final = b"\x12"  # the field ``result`` of a ``CallResponse``

#: The names under which ``Rows`` are stored in ``_ROWS``. The last two precede a state machine's name.
_TIME, _SESSIONS, _TIMERS, _EVENTS = "*time", "*sessions", "*timers/", "*events/"
#: Timers of one state machine that one entry fires, to bound its work.
_TIMERS_PER_ENTRY: Final = 256
_INCIDENTS_MAX: Final = 16

Row = tuple[str, bytes, bytes]


class Incident(NamedTuple):
    """An unexpected exception or a failed timer, for the member's log."""

    machine: str
    method: str
    log_index: int
    error: str  # with the traceback, if it was unexpected


class UnsupportedByMembers(RpcRejected):
    """Some members do not support a call, so it must not be proposed.

    Args:
        announced: Whether one of ``lacking`` has announced other code. If none has, they may only be late.
    """

    def __init__(self, what: str, lacking: Iterable[MemberView], announced: bool) -> None:
        names = ", ".join(sorted(member.name or f"{member.id:x}" for member in lacking)) or "a member"
        reason = (
            f"cannot be called: {names} does not have it. Start it with"
            if announced
            else f"{NOT_ANNOUNCED}; waiting for {names}. Check that every member is running, with"
        )
        super().__init__(Status.FAILED_PRECONDITION, f"{what} {reason} --machine FILE.py:CLASS")


def _unknown(
    name: str, method: str, definition: Definition | None, known: Mapping[str, Definition]
) -> RpcRejected:
    if definition is not None:
        text = f"{name} has no command or query {method!r}; available: {', '.join(definition.methods)}"
    elif known:
        text = f"unknown state machine {name!r}; available: {', '.join(known)}"
    else:
        text = "this member has no user state machines: start it with --machine FILE.py:CLASS"
    return RpcRejected(Status.NOT_FOUND, text)


class Machines:
    """The user-defined part of ``core.machine.Machine``.

    Args:
        definitions: the classes loaded on this member. The rows of other state machines are preserved.
        change: records a changed backend row (``Machine.change``).
        log_index: returns the index of the entry being applied.
    """

    def __init__(
        self,
        definitions: Iterable[Definition],
        members: Members,
        change: Callable[[str, bytes, bytes | None], None],
        log_index: Callable[[], int],
        apply_version: ApplyVersion,
    ) -> None:
        self.time = 0.0  # the replicated time, in Unix seconds
        self.incidents: deque[Incident] = deque(maxlen=_INCIDENTS_MAX)  # local; the driver logs them
        self._apply_version = apply_version
        self.definitions = {one.name: one for one in definitions}
        #: The active version of each state machine, and 1 for each ``machine.method`` that all members
        #: announced.
        self.active_versions: dict[str, int] = {}
        self.problems: dict[str, str] = {}  # why an upgrade failed, by state machine
        #: The mean result size of the latest calls, as an estimate for the next ones.
        self.result_bytes = 0
        #: Called between the calls of a batch. True ends the step, which changes no result. A driver sets
        #: this because resuming a step costs more than a cheap call.
        self.should_pause: Callable[[], bool] = lambda: True
        self._members = members
        self._change = change
        self._log_index = log_index
        self._rows: dict[str, dict[bytes, bytes]] = {}
        self._states: dict[str, State] = {}
        self._announced: dict[int, dict[str, int]] = {}
        self._ready: dict[tuple[str, str, int], tuple[State, Function]] = {}
        self._timers: dict[str, Timers] = {}
        self._events: dict[str, EventLog] = {}
        self._time_rows = self._group(_TIME)
        self._sessions = Sessions(self._group(_SESSIONS))

    # ---- reads

    @property
    def has_sessions(self) -> bool:
        """Whether the apply version has sessions, time, timers, events and round-trip checks."""
        return self._apply_version.active >= MACHINE_SESSIONS

    def events_of(self, name: str) -> EventLog:
        """Return the event log of a state machine. Raises ``RpcError`` if this member does not have it."""
        if name not in self.definitions:
            raise _unknown(name, "", None, self.definitions)
        if name not in self._events:
            self._events[name] = EventLog(self._group(_EVENTS + name))
        return self._events[name]

    def next_timer(self) -> float | None:
        """Return the replicated time at which the next timer is due; None if there is none."""
        earliest = None
        for name, timers in self._timers.items():
            due = timers.next_due()
            if due is not None and (earliest is None or due < earliest) and self._is_announced(name):
                earliest = due
        return earliest

    def _is_announced(self, name: str) -> bool:
        return any(name in had for had in self._announced.values())

    def support_rows(self) -> Iterator[tuple[str, Mapping[bytes, bytes], Callable[[bytes, bytes], Any]]]:
        """Yield the rows of the time, sessions, timers and events, for the state hash.

        Each group comes with a description, and a function that returns the comparable part of a row.
        """
        yield "time", self.rows_of(_TIME), lambda _, data: data
        yield "sessions", self.rows_of(_SESSIONS), comparable_session_row
        for name in self.definitions:
            yield f"timers of {name}", self.rows_of(_TIMERS + name), comparable_timer_row
            yield f"events of {name}", self.rows_of(_EVENTS + name), comparable_event_row

    def members_without(self, name: str, version: int = 1) -> list[MemberView]:
        """Return the members that have not announced a state machine or a method (``machine.method``)."""
        return [one for one in self._members.all() if self._announced.get(one.id, {}).get(name, 0) < version]

    def local_support(self) -> dict[str, int]:
        """Return this member's announcement: state machines with their versions, methods and fingerprints
        with 1.
        """
        found = {one.name: one.version for one in self.definitions.values()}
        if found:
            found[BATCH] = 1
        for one in self.definitions.values():
            found.update(
                dict.fromkeys((*one.fingerprints, *(f"{one.name}.{method}" for method in one.methods)), 1)
            )
        return dict(sorted(found.items()))

    def version_for(self, request: rpc.CallRequest) -> int:
        """Validate a call and return the version that it targets.

        Raises:
            UnsupportedByMembers: some member has not announced the state machine or the method.
            RpcError: the method is unknown, or the arguments are invalid.
        """
        version = self.active_version(request.machine, request.method)
        function = self.definitions[request.machine].function(request.method, version)
        function.read(request.arguments)
        return version

    def active_version(self, name: str, method: str) -> int:
        """Like ``version_for``, without checking arguments."""
        definition = self.definitions.get(name)
        if definition is None or method not in definition.methods:
            raise _unknown(name, method, definition, self.definitions)
        version = self.active_versions.get(name, 0)
        if not version or f"{name}.{method}" not in self.active_versions:
            lacking = self.members_without(f"{name}.{method}")
            announced = any(one.id in self._announced for one in lacking)
            raise UnsupportedByMembers(f"{name}.{method}", lacking, announced)
        return version

    def batch_request(self, request: rpc.CallManyRequest) -> rpc.CallRequest:
        """Return the log request for a batch of commands. Arguments are validated when it is applied.

        Raises:
            RpcError: the calls cannot be batched into one entry.
        """
        if BATCH not in self.active_versions:
            raise RpcRejected(Status.UNIMPLEMENTED, "not all members support batched calls yet")
        count = count_calls(request)
        if not 0 < count <= CALLS_MAX:
            text = f"a batch must have 1 to {CALLS_MAX} calls, got {count}"
            raise RpcRejected(Status.INVALID_ARGUMENT, text)
        for calls in request.calls[:]:
            name, method = calls.machine, calls.method
            calls.version = self.active_version(name, method)
            if not self.has_sessions and calls.session.id:
                raise RpcRejected(Status.FAILED_PRECONDITION, "client sessions require apply version 3")
            if self.definitions[name].methods[method].is_query:
                text = f"{name}.{method} is a query and cannot be batched"
                raise RpcRejected(Status.INVALID_ARGUMENT, text)
        return rpc.CallRequest(machine=BATCH, version=1, batch=request)

    def describe(self) -> list[rpc.MachineInfo]:
        """Describe the state machines and methods that this member offers."""
        return [
            rpc.MachineInfo(
                name=one.name, version=one.version, active_version=self.active_versions.get(one.name, 0),
                missing_members=[member.id for member in self.members_without(one.name, one.version)],
                description=one.description, problem=self.problems.get(one.name, ""),
                methods=[
                    rpc.MethodInfo(
                        name=name, signature=one.function(name, one.version).signature, query=method.is_query,
                        description=cleandoc(method.__doc__ or ""),
                    )
                    for name, method in one.methods.items()
                ],
            )
            for one in self.definitions.values()
        ]  # fmt: skip

    def can_activate(self) -> bool:
        """Return whether a member removal has unblocked a version. Any announcement will activate it."""
        return any(
            self.active_versions.get(name, 0) < version
            and name not in self.problems
            and not is_fingerprint(name)
            and not self.members_without(name, self.active_versions.get(name, 0) + 1)
            for name, version in self.local_support().items()
        )

    def announced_by(self, member_id: int) -> Mapping[str, int] | None:
        """Return a member's announcement, or None if it has made none."""
        return self._announced.get(member_id)

    def announcements(self) -> Iterable[tuple[int, Mapping[str, int]]]:
        """Return ``announced_by`` for each member ID. Later entries replace the mappings and never change
        them."""
        return self._announced.items()

    def rows_of(self, name: str) -> Mapping[bytes, bytes]:
        """Return a live view of the rows of one state machine; it is empty if the name is unknown."""
        return self._rows.get(name, {})

    def query(self, request: rpc.CallRequest) -> bytes:
        """Run a query on an active state machine and return the body of a ``CallResponse``."""
        state = self._state(request.machine)
        function = state.definition.function(request.method, self.active_versions[request.machine])
        try:
            return _body(state.query(function, request.arguments))
        except RpcError as error:
            if not request.inline_failure:
                raise
            return rpc.CallResponse(failure=failure_of(error).to_message()).SerializeToString()

    # ---- entries

    def handlers(self) -> dict[int, Callable[[bytes], Handled]]:
        """Return the apply handler for each command type."""
        return {
            Command.MACHINE_CALL: self._call,
            Command.MACHINES_OF_MEMBER: self._apply_announcement,
            Command.MACHINE_SESSION: self._open_session,
            Command.MACHINE_TIMERS: self._fire_timers,
        }

    def _advance_time(self, stamp_us: int) -> None:
        stamp = stamp_us / 1e6
        if stamp > self.time and self.has_sessions:
            self.time = stamp
            self._time_rows.put(b"now", stamp)
            self._sessions.expire(stamp)

    def _open_session(self, payload: bytes) -> tuple[bytes, Delta]:
        entry = rpc.MachineEntry.FromString(payload)
        self._advance_time(entry.time_us)
        number = self._sessions.open(self._log_index(), entry.nonce, self.time)
        return rpc.OpenSessionResponse(id=number).SerializeToString(), ()

    def _fire_timers(self, payload: bytes) -> Steps[tuple[list[bytes], Delta]]:
        """Fire the due timers, one per step. Those of a state machine that no member has are kept."""
        self._advance_time(rpc.MachineEntry.FromString(payload).time_us)
        for name in sorted(filter(self._is_announced, self._timers)):
            for _ in range(_TIMERS_PER_ENTRY):
                timer = self._timers[name].pop_due(self.time)
                if timer is None:
                    break
                self._fire(name, timer)
                yield
        return [], ()

    def _fire(self, name: str, timer: Timer) -> None:
        try:
            if not self._is_announced(f"{name}.{timer.method}"):
                raise RpcRejected(Status.NOT_FOUND, "no member has this command any more")
            state, function = self._resolve(name, timer.method, self.active_versions.get(name, 0))
            state.command(function, timer.arguments, self._log_index())
        except RpcError as error:
            self._report(name, timer.method, f"the timer {timer.name!r} failed: {failure_of(error).message}")

    def _report(self, name: str, method: str, error: str) -> None:
        self.incidents.append(Incident(name, method, self._log_index(), error))

    def _call(self, payload: bytes) -> Handled:
        request = rpc.CallRequest.FromString(payload)
        if request.machine == BATCH:
            return self._call_batch(request)
        self._advance_time(request.time_us)
        state, function = self._resolve(request.machine, request.method, request.version)
        if state.strict and (request.session.id or request.inline_failure):
            (result,), failures = finish(self._run(state, function, [request.arguments], request.session))
            if failures:
                return _failure_body(failures[0], request.inline_failure), ()
        else:
            result = state.command(function, request.arguments, self._log_index())
        self.result_bytes = len(result)
        return _body(result), ()

    def _call_batch(self, request: rpc.CallRequest) -> Steps[tuple[list[bytes], Delta]]:
        """Apply the calls in order and independently. Respond with a ``CallManyResponse``."""
        self._advance_time(request.time_us)
        several = calls_in(request)
        # Resolve first, to fail before any effect.
        prepared = [self._resolve(calls.machine, calls.method, calls.version) for calls in several]
        response, count = rpc.CallManyResponse(), 0
        for (state, function), calls in zip(prepared, several, strict=True):
            if count and self.should_pause():
                yield
            results, failures = yield from self._run(state, function, calls.arguments[:], calls.session)
            count += len(results)
            group = response.groups.add(results=results)  # protobuf decodes the UTF-8
            for position, failure in failures.items():
                group.failures.append(failure.to_message(position))
        body = response.SerializeToString()
        self.result_bytes = len(body) // max(1, count)
        return [body], ()

    def _run(
        self, state: State, function: Function, calls: list[str], session: rpc.Session
    ) -> Steps[Outcomes]:
        """Apply calls of one command, except those that their session has already seen."""
        run = partial(state.commands, function, self._log_index(), self.should_pause)
        if not (session.id and state.strict and calls):
            return run(calls)
        sequences = session.sequences[:]
        return self._sessions.apply(session.id, sequences, session.first_pending, self.time, calls, run)

    def _resolve(self, name: str, method: str, version: int) -> tuple[State, Function]:
        found = self._ready.get((name, method, version))
        return (
            found if found and found[0].strict == self.has_sessions else self._prepare(name, method, version)
        )

    def _prepare(self, name: str, method: str, version: int) -> tuple[State, Function]:
        """Resolve a call to its state and function, and cache them until the active version changes."""
        if not version or self.active_versions.get(name) != version:
            raise MACHINE_CHANGED.with_traceback(None)
        definition = self.definitions.get(name)
        if definition is None or definition.version < version or method not in definition.methods:
            raise CannotApply(
                f"entry {self._log_index()} calls {name}.{method} of version {version}, which this"
                f" member does not have: start it with --machine FILE.py:CLASS of that version"
            )
        found = self._ready[name, method, version] = self._state(name), definition.function(method, version)
        return found

    def _apply_announcement(self, payload: bytes) -> tuple[bytes, Delta]:
        """Record a member's announcement and activate the versions that all members now have."""
        announcement = rpc.MachinesOfMember.FromString(payload)
        self._advance_time(announcement.time_us)
        self._announced[announcement.member_id] = {
            name: version
            for name, version in sorted(announcement.versions.items())
            if not self._conflicts_with_announced(name)
        }
        self._check_fingerprints()
        self._change(
            _ANNOUNCEMENTS,
            _member(announcement.member_id),
            msgspec.msgpack.encode(self._announced[announcement.member_id]),
        )
        for gone in [one for one in self._announced if self._members.get(one) is None]:
            del self._announced[gone]
            self._change(_ANNOUNCEMENTS, _member(gone), None)
        names = {name for had in self._announced.values() for name in had if not is_fingerprint(name)}
        for name in sorted(names):
            common = min(
                (self._announced.get(one.id, {}).get(name, 0) for one in self._members.all()), default=0
            )
            self._raise_version(name, common)
        return b"", ()

    def _conflicts_with_announced(self, code: str) -> bool:
        """Return whether a member has announced a different fingerprint for this command and version."""
        return any(conflicts(code, name) for had in self._announced.values() for name in had)

    def _check_fingerprints(self) -> None:
        """Raise ``CannotApply`` if a command's code differs from what other members announced."""
        for one in self.definitions.values():
            for code in filter(self._conflicts_with_announced, one.fingerprints):
                name, version = one.machine.__name__, one.version
                method = code.partition("#")[0].removeprefix(f"{one.name}.")
                raise CannotApply(
                    f"{name}.{method} has changed and {name} is still version {version}: this member "
                    f"would diverge from the others. Declare class {name}(tercet.StateMachine, "
                    f"version={version + 1}) and keep the old behavior with `before`, or start with the "
                    "old file"
                )

    def _raise_version(self, name: str, common: int) -> None:
        """Upgrade one version at a time to the highest version that all members have."""
        for version in range(self.active_versions.get(name, 0) + 1, common + 1):
            if self.local_support().get(name, 0) < version:
                raise CannotApply(
                    f"version {version} of the state machine {name} becomes active at entry "
                    f"{self._log_index()}, but this member does not have it: start it with --machine "
                    "FILE.py:CLASS of that version"
                )
            try:
                if version > 1:  # methods always have version 1
                    self._state(name).effects.version = version
                    self._state(name).upgrade(version, self._log_index())
            except RpcError as refused:
                self._state(name).effects.version = version - 1
                self.problems[name] = refused.message
                return
            self.problems.pop(name, None)
            self.active_versions[name] = version
            self._ready.clear()
            self._change(_VERSIONS, name.encode(), msgspec.msgpack.encode(version))

    def _state(self, name: str) -> State:
        """Return the state of a state machine. It is built again once, when apply version 3 is activated."""
        state = self._states.get(name)
        if state is None or state.strict != self.has_sessions:
            definition, effects = self.definitions[name], None
            if self.has_sessions:
                effects = Effects(definition, lambda: self.time, self._timers_of(name), self.events_of(name))
                effects.version = self.active_versions.get(name, 1)
            rows, report = self._rows.setdefault(name, {}), partial(self._report, name)
            state = self._states[name] = State(definition, rows, self._changer(name), effects, report)
        return state

    def _timers_of(self, name: str) -> Timers:
        if name not in self._timers:
            self._timers[name] = Timers(self._group(_TIMERS + name))
        return self._timers[name]

    def _group(self, name: str) -> Rows:
        return Rows(self._rows.setdefault(name, {}), self._changer(name))

    def _changer(self, name: str) -> Callable[[bytes, bytes | None], None]:
        prefix = name.encode() + b"\0"
        return lambda row, data: self._change(_ROWS, prefix + row, data)

    # ---- persistence

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """Return the row loader of each bucket."""
        return {_ROWS: self._load_row, _VERSIONS: self._load_version, _ANNOUNCEMENTS: self._load_announcement}

    def _load_row(self, key: bytes, value: bytes) -> None:
        name, _, row = key.partition(b"\0")
        self._rows.setdefault(name.decode(), {})[row] = value

    def _load_version(self, key: bytes, value: bytes) -> None:
        self.active_versions[key.decode()] = msgspec.msgpack.decode(value, type=int)

    def _load_announcement(self, key: bytes, value: bytes) -> None:
        self._announced[int.from_bytes(key, "big")] = msgspec.msgpack.decode(value, type=dict[str, int])

    def loaded(self) -> None:
        """Finish loading. Builds the states now, because this is slow and no request is waiting yet.

        Raises:
            CannotApply: a command has changed without a version bump.
        """
        self._check_fingerprints()
        self.time = msgspec.msgpack.decode(self._time_rows.stored.get(b"now", b"\0")) or 0.0
        self._sessions = Sessions(self._group(_SESSIONS))
        for name in list(self._rows):
            if name.startswith(_TIMERS):
                self._timers_of(name.removeprefix(_TIMERS))
            elif name in self.definitions:
                self._state(name)

    def scan(self, bucket: str) -> Iterator[tuple[bytes, bytes]]:
        """Yield one bucket's rows by key, as a backend does."""
        return ((key, value) for found, key, value in self.rows() if found == bucket)

    def rows(self) -> list[Row]:
        """Return all current rows, sorted."""
        found = [
            (_VERSIONS, key.encode(), msgspec.msgpack.encode(one))
            for key, one in self.active_versions.items()
        ]
        found += [
            (_ANNOUNCEMENTS, _member(key), msgspec.msgpack.encode(had))
            for key, had in self._announced.items()
        ]
        for name, rows in self._rows.items():
            found += [(_ROWS, name.encode() + b"\0" + row, data) for row, data in rows.items()]
        return sorted(found)


def saved_rows(
    scan: Callable[[str], Iterable[tuple[bytes, bytes]]],
) -> Callable[[], Iterable[tuple[bytes, bytes]]] | None:
    """Return a function that yields the rows for an etcd snapshot by key; None if there are none.

    Announcements are omitted, because a restored cluster has different members.
    """
    if not any(True for _ in scan(_VERSIONS)):
        return None
    return lambda: (
        (f"{bucket}/".encode() + key, value) for bucket in (_ROWS, _VERSIONS) for key, value in scan(bucket)
    )


def renumbered_rows(entries: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Renumber the output of ``saved_rows`` for a cluster whose log starts over.

    Dict entries are keyed by log index, so the new log would overwrite some of them. After renumbering they
    keep their order and precede all new entries.
    """
    last, number = b"", 0
    for key, value in entries:
        name, _, row = key.partition(b"\0")
        field, is_entry, _ = row.partition(b"\0")
        if is_entry:
            table = name + b"\0" + field + b"\0"
            last, number = table, number + 1 if table == last else 0
            key = table + pre_log_suffix(number)
        yield key, value


def restored_rows(entries: Iterable[tuple[bytes, bytes]]) -> Iterator[Row]:
    """Convert the output of ``saved_rows`` back to backend rows."""
    for name, value in entries:
        bucket, _, key = name.partition(b"/")
        if bucket.decode() in (_ROWS, _VERSIONS):
            yield bucket.decode(), key, value


def _member(member_id: int) -> bytes:
    return member_id.to_bytes(8, "big")


def _body(result: bytes) -> bytes:
    """Encode a ``CallResponse`` without its header."""
    return _RESULT + encode_varint(len(result)) + result


def _failure_body(failure: Failure, inline: bool) -> bytes:
    """Encode the ``CallResponse`` of a failed call, or raise its status unless the client wants it inline."""
    if not inline:
        raise (RpcUnknown if failure.code == Status.ABORTED else RpcRejected)(
            Status(failure.code), failure.message
        )
    return rpc.CallResponse(failure=failure.to_message()).SerializeToString()
