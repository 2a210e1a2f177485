"""The user state machines of one member: their states, their active versions, and each member's support.

Each member announces its state machines through the log (``MachinesOfMember``). A version becomes active at
the entry in which the last member announces it. Until then the older version handles all calls, on upgraded
members through ``Method.before``. No entry therefore requires code that a member lacks. If a member is
restarted with less code than it announced, it stops with an error at such an entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from inspect import cleandoc
from itertools import starmap
from typing import Final

import msgspec

from ..command import Command
from ..errors import CannotApply
from ..members import Members, MemberView
from ..mvcc.record import Delta
from ..rpc_errors import MACHINE_CHANGED, RpcError, RpcRejected, Status
from ..wire.proto import machines_pb2 as rpc
from ..wire.varint import encode_varint
from .batch import BATCH, CALLS_MAX, calls_in
from .definition import Definition, Function
from .fingerprint import conflicts, is_fingerprint
from .state import State
from .table import pre_log_suffix

__all__ = ["Machines", "UnsupportedByMembers", "renumbered_rows", "restored_rows", "saved_rows"]

_ROWS: Final = "machine"  # machine NUL row
_VERSIONS: Final = "machine_version"  # machine -> active version
_ANNOUNCEMENTS: Final = "machines_of_member"  # member -> its machines and methods

_RESULT: Final = b"\x12"  # the field ``result`` of a ``CallResponse``

Row = tuple[str, bytes, bytes]


class UnsupportedByMembers(RpcRejected):
    """Some members do not support a call, so it must not be proposed."""

    def __init__(self, what: str, lacking: Iterable[MemberView]) -> None:
        names = ", ".join(member.name or f"{member.id:x}" for member in lacking) or "a member"
        text = f"{what} cannot be called: {names} does not have it. Start it with --machine FILE.py:CLASS"
        super().__init__(Status.FAILED_PRECONDITION, text)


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
    ) -> None:
        self.definitions = {one.name: one for one in definitions}
        #: The active version of each state machine, and 1 for each ``machine.method`` that all members
        #: announced.
        self.active_versions: dict[str, int] = {}
        self.problems: dict[str, str] = {}  # why an upgrade failed, by state machine
        #: The number of calls applied from batches. One batch entry can be as much work as about 1,000
        #: others.
        self.batched_calls = 0
        #: The mean result size of the latest calls, as an estimate for the next ones.
        self.result_bytes = 0
        self._members = members
        self._change = change
        self._log_index = log_index
        self._rows: dict[str, dict[bytes, bytes]] = {}
        self._states: dict[str, State] = {}
        self._announced: dict[int, dict[str, int]] = {}
        self._ready: dict[tuple[str, str, int], tuple[State, Function]] = {}

    # ---- reads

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
        version = self._active_version(request.machine, request.method)
        function = self.definitions[request.machine].function(request.method, version)
        function.read(request.arguments)
        return version

    def _active_version(self, name: str, method: str) -> int:
        definition = self.definitions.get(name)
        if definition is None or method not in definition.methods:
            raise _unknown(name, method, definition, self.definitions)
        version = self.active_versions.get(name, 0)
        if not version or f"{name}.{method}" not in self.active_versions:
            raise UnsupportedByMembers(f"{name}.{method}", self.members_without(f"{name}.{method}"))
        return version

    def batch_request(self, request: rpc.CallManyRequest) -> rpc.CallRequest:
        """Return the log request for a batch of commands. Arguments are validated when it is applied.

        Raises:
            RpcError: the calls cannot be batched into one entry.
        """
        if BATCH not in self.active_versions:
            raise RpcRejected(Status.UNIMPLEMENTED, "not all members support batched calls yet")
        count = sum(len(calls.arguments) for calls in request.calls)
        if not 0 < count <= CALLS_MAX:
            text = f"a batch must have 1 to {CALLS_MAX} calls, got {count}"
            raise RpcRejected(Status.INVALID_ARGUMENT, text)
        for calls in request.calls:
            calls.version = self._active_version(calls.machine, calls.method)
            if self.definitions[calls.machine].methods[calls.method].is_query:
                text = f"{calls.machine}.{calls.method} is a query and cannot be batched"
                raise RpcRejected(Status.INVALID_ARGUMENT, text)
        return rpc.CallRequest(machine=BATCH, version=1, together=request)

    def describe(self) -> list[rpc.MachineInfo]:
        """Describe the state machines and methods that this member offers."""
        return [
            rpc.MachineInfo(
                name=one.name, version=one.version, in_force=self.active_versions.get(one.name, 0),
                lacking=[member.id for member in self.members_without(one.name, one.version)],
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
        return _body(state.query(function, request.arguments))

    # ---- entries

    def handlers(self) -> dict[int, Callable[[bytes], tuple[bytes, Delta]]]:
        """Return the apply handler for each command type."""
        return {Command.MACHINE_CALL: self._call, Command.MACHINES_OF_MEMBER: self._apply_announcement}

    def _call(self, payload: bytes) -> tuple[bytes, Delta]:
        request = rpc.CallRequest.FromString(payload)
        if request.machine == BATCH:
            return self._call_batch(calls_in(request)), ()
        key = request.machine, request.method, request.version
        state, function = self._ready.get(key) or self._prepare(*key)
        result = state.command(function, request.arguments, self._log_index())
        self.result_bytes = len(result)
        return _body(result), ()

    def _call_batch(self, several: Sequence[rpc.Calls]) -> bytes:
        """Apply the calls in order, each succeeding or failing independently; return a ``CallManyResponse``
        body.
        """
        keys = [(calls.machine, calls.method, calls.version) for calls in several]
        prepared = [self._ready.get(key) or self._prepare(*key) for key in keys]  # fail before any effect
        log_index = self._log_index()
        response, count = rpc.CallManyResponse(), 0
        for (state, function), calls in zip(prepared, several, strict=True):
            count += len(calls.arguments)
            results, refused = state.commands(function, list(calls.arguments), log_index)
            response.answers.add(
                results=map(bytes.decode, results), refusals=starmap(_batch_error, refused.items())
            )
        body = response.SerializeToString()
        self.batched_calls += count
        self.result_bytes = len(body) // max(1, count)
        return body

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
                    self._state(name).upgrade(version, self._log_index())
            except RpcError as refused:
                self.problems[name] = refused.message
                return
            self.problems.pop(name, None)
            self.active_versions[name] = version
            self._ready.clear()
            self._change(_VERSIONS, name.encode(), msgspec.msgpack.encode(version))

    def _state(self, name: str) -> State:
        state = self._states.get(name)
        if state is None:
            prefix = name.encode() + b"\0"

            def change(row: bytes, data: bytes | None) -> None:
                self._change(_ROWS, prefix + row, data)

            rows = self._rows.setdefault(name, {})
            state = self._states[name] = State(self.definitions[name], rows, change)
        return state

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
        for name in self._rows:
            if name in self.definitions:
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


def _batch_error(place: int, error: RpcError) -> rpc.Refusal:
    """Encode the error of one failed call in a batch."""
    text = error.message.encode(errors="replace").decode()  # user text may contain surrogates
    return rpc.Refusal(place=place, code=error.code, message=text)
