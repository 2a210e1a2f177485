"""All machines of one member: their states, which version of each is in force, and what every member has.

Each member says through the log which machines its code has (``MachinesOfMember``). A version comes into
force with the entry by which the last member says that it has it; until then the older one does everything,
on new members by what ``Method.before`` keeps. So no entry ever asks for what some member cannot do. Where
that happens all the same, because a member was started with less than it had, it stops and says so.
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
from .batch import CALLS_MAX, TOGETHER, calls_in
from .definition import Definition, Function
from .fingerprint import contradicts, is_code
from .state import State
from .table import older_than_the_log

__all__ = ["Machines", "UnsupportedByMembers", "renumbered_rows", "restored_rows", "saved_rows"]

_ROWS: Final = "machine"  # machine NUL row
_VERSIONS: Final = "machine_version"  # machine -> the version in force
_HAD: Final = "machines_of_member"  # member -> its machines and methods

_RESULT: Final = b"\x12"  # the field ``result`` of a ``CallResponse``

Row = tuple[str, bytes, bytes]


class UnsupportedByMembers(RpcRejected):
    """Some members cannot carry out a call, so it may not get into the log."""

    def __init__(self, what: str, lacking: Iterable[MemberView]) -> None:
        names = ", ".join(member.name or f"{member.id:x}" for member in lacking) or "a member"
        text = f"{what} cannot be called: {names} does not have it. Start it with --machine FILE.py:CLASS"
        super().__init__(Status.FAILED_PRECONDITION, text)


def _unknown(
    name: str, method: str, definition: Definition | None, known: Mapping[str, Definition]
) -> RpcRejected:
    if definition is not None:
        text = f"{name} has no command or query {method!r}; it has {', '.join(definition.methods)}"
    elif known:
        text = f"there is no machine {name!r} here; there is {', '.join(known)}"
    else:
        text = "this member has no machines of its own: start it with --machine FILE.py:CLASS"
    return RpcRejected(Status.NOT_FOUND, text)


class Machines:
    """The part of ``core.machine.Machine`` that users have written.

    Args:
        definitions: the classes that this member's code has. The states of others are kept as they are.
        change: notes a row of the durable form (``Machine.change``).
        log_index: of the entry that is applied now.
    """

    def __init__(
        self,
        definitions: Iterable[Definition],
        members: Members,
        change: Callable[[str, bytes, bytes | None], None],
        log_index: Callable[[], int],
    ) -> None:
        self.definitions = {one.name: one for one in definitions}
        #: Versions of machines, and 1 for each ``machine.method``, once every member has had them.
        self.in_force: dict[str, int] = {}
        self.problems: dict[str, str] = {}  # why a version could not come into force
        #: Calls carried out of entries with several: such an entry is the work of up to a thousand others.
        self.done_together = 0
        #: How long the answers to the newest calls were, on average: what to expect of the next.
        self.answer_bytes = 0
        self._members = members
        self._change = change
        self._log_index = log_index
        self._rows: dict[str, dict[bytes, bytes]] = {}
        self._states: dict[str, State] = {}
        self._had: dict[int, dict[str, int]] = {}
        self._ready: dict[tuple[str, str, int], tuple[State, Function]] = {}

    # ---- reads

    def lacking(self, name: str, version: int = 1) -> list[MemberView]:
        """The members that have not said that they have a machine, or a method (``machine.method``)."""
        return [one for one in self._members.all() if self._had.get(one.id, {}).get(name, 0) < version]

    def having(self) -> dict[str, int]:
        """What this member has: machines with their versions, each method and each code with 1."""
        found = {one.name: one.version for one in self.definitions.values()}
        if found:
            found[TOGETHER] = 1
        for one in self.definitions.values():
            found.update(dict.fromkeys((*one.codes, *(f"{one.name}.{method}" for method in one.methods)), 1))
        return dict(sorted(found.items()))

    def version_for(self, request: rpc.CallRequest) -> int:
        """The version that a call is for, having looked whether it can be carried out.

        Raises:
            NotEverywhere: some member does not have the machine or the method (yet).
            RpcError: there is no such thing, or the arguments are not those of the method.
        """
        version = self._version_in_force(request.machine, request.method)
        function = self.definitions[request.machine].function(request.method, version)
        function.read(request.arguments)
        return version

    def _version_in_force(self, name: str, method: str) -> int:
        definition = self.definitions.get(name)
        if definition is None or method not in definition.methods:
            raise _unknown(name, method, definition, self.definitions)
        version = self.in_force.get(name, 0)
        if not version or f"{name}.{method}" not in self.in_force:
            raise UnsupportedByMembers(f"{name}.{method}", self.lacking(f"{name}.{method}"))
        return version

    def together(self, request: rpc.CallManyRequest) -> rpc.CallRequest:
        """Several commands as they stand in one entry; arguments are looked at when it is applied.

        Raises:
            RpcError: not all of them can be called in one entry.
        """
        if TOGETHER not in self.in_force:
            raise RpcRejected(Status.UNIMPLEMENTED, "some member cannot carry out several calls at once yet")
        count = sum(len(calls.arguments) for calls in request.calls)
        if not 0 < count <= CALLS_MAX:
            text = f"need 1 to {CALLS_MAX} calls at once, got {count}"
            raise RpcRejected(Status.INVALID_ARGUMENT, text)
        for calls in request.calls:
            calls.version = self._version_in_force(calls.machine, calls.method)
            if self.definitions[calls.machine].methods[calls.method].is_query:
                text = f"{calls.machine}.{calls.method} is a query: call it by itself"
                raise RpcRejected(Status.INVALID_ARGUMENT, text)
        return rpc.CallRequest(machine=TOGETHER, version=1, together=request)

    def describe(self) -> list[rpc.MachineInfo]:
        """What this member can be asked to call."""
        return [
            rpc.MachineInfo(
                name=one.name, version=one.version, in_force=self.in_force.get(one.name, 0),
                lacking=[member.id for member in self.lacking(one.name, one.version)],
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

    def is_due(self) -> bool:
        """A version could come into force: who lacked it is no member any more. Any announcement does it."""
        return any(
            self.in_force.get(name, 0) < version
            and name not in self.problems
            and not is_code(name)
            and not self.lacking(name, self.in_force.get(name, 0) + 1)
            for name, version in self.having().items()
        )

    def had_by(self, member_id: int) -> Mapping[str, int] | None:
        """What a member has said that it has; None: nothing yet."""
        return self._had.get(member_id)

    def announcements(self) -> Iterable[tuple[int, Mapping[str, int]]]:
        """Return ``had_by`` for each member ID. Later entries replace the mappings and never change them."""
        return self._had.items()

    def rows_of(self, name: str) -> Mapping[bytes, bytes]:
        """Return a live view of the rows of one state machine; it is empty if the name is unknown."""
        return self._rows.get(name, {})

    def query(self, request: rpc.CallRequest) -> bytes:
        """Answer a query of a machine that is in force; the body of a ``CallResponse``."""
        state = self._state(request.machine)
        function = state.definition.function(request.method, self.in_force[request.machine])
        return _body(state.query(function, request.arguments))

    # ---- entries

    def handlers(self) -> dict[int, Callable[[bytes], tuple[bytes, Delta]]]:
        """By command."""
        return {Command.MACHINE_CALL: self._call, Command.MACHINES_OF_MEMBER: self._take_announcement}

    def _call(self, payload: bytes) -> tuple[bytes, Delta]:
        request = rpc.CallRequest.FromString(payload)
        if request.machine == TOGETHER:
            return self._call_together(calls_in(request)), ()
        key = request.machine, request.method, request.version
        state, function = self._ready.get(key) or self._prepare(*key)
        result = state.command(function, request.arguments, self._log_index())
        self.answer_bytes = len(result)
        return _body(result), ()

    def _call_together(self, several: Sequence[rpc.Calls]) -> bytes:
        """Each in its turn, done or refused by itself; the body of a ``CallManyResponse``."""
        keys = [(calls.machine, calls.method, calls.version) for calls in several]
        prepared = [self._ready.get(key) or self._prepare(*key) for key in keys]  # all, or nothing is done
        log_index = self._log_index()
        response, count = rpc.CallManyResponse(), 0
        for (state, function), calls in zip(prepared, several, strict=True):
            count += len(calls.arguments)
            results, refused = state.commands(function, list(calls.arguments), log_index)
            response.answers.add(
                results=map(bytes.decode, results), refusals=starmap(_refused, refused.items())
            )
        body = response.SerializeToString()
        self.done_together += count
        self.answer_bytes = len(body) // max(1, count)
        return body

    def _prepare(self, name: str, method: str, version: int) -> tuple[State, Function]:
        """What carries out a call, to be kept until another version is in force."""
        if not version or self.in_force.get(name) != version:
            raise MACHINE_CHANGED.with_traceback(None)
        definition = self.definitions.get(name)
        if definition is None or definition.version < version or method not in definition.methods:
            raise CannotApply(
                f"entry {self._log_index()} calls {name}.{method} of version {version}, which this"
                f" member does not have: start it with --machine FILE.py:CLASS of that version"
            )
        found = self._ready[name, method, version] = self._state(name), definition.function(method, version)
        return found

    def _take_announcement(self, payload: bytes) -> tuple[bytes, Delta]:
        """Note what a member has, and let come into force what all have now."""
        said = rpc.MachinesOfMember.FromString(payload)
        self._had[said.member_id] = {
            name: version for name, version in sorted(said.versions.items()) if not self._contradicted(name)
        }
        self._refuse_changed_code()
        self._change(_HAD, _member(said.member_id), msgspec.msgpack.encode(self._had[said.member_id]))
        for gone in [one for one in self._had if self._members.get(one) is None]:
            del self._had[gone]
            self._change(_HAD, _member(gone), None)
        names = {name for had in self._had.values() for name in had if not is_code(name)}
        for name in sorted(names):
            common = min((self._had.get(one.id, {}).get(name, 0) for one in self._members.all()), default=0)
            self._raise_version(name, common)
        return b"", ()

    def _contradicted(self, code: str) -> bool:
        """Some member has said before that a command has another code in this version."""
        return any(contradicts(code, name) for had in self._had.values() for name in had)

    def _refuse_changed_code(self) -> None:
        """Raise ``CannotApply`` if this member would do something else with an entry than the others."""
        for one in self.definitions.values():
            for code in filter(self._contradicted, one.codes):
                name, version = one.machine.__name__, one.version
                method = code.partition("#")[0].removeprefix(f"{one.name}.")
                raise CannotApply(
                    f"{name}.{method} has changed and {name} is still version {version}: this member would no"
                    f" longer do what the others do. Make it class {name}(tercet.StateMachine,"
                    f" version={version + 1}), and keep what commands did until then with `before`, or start"
                    " with the old file"
                )

    def _raise_version(self, name: str, common: int) -> None:
        """Go up to the version that all members have, one at a time."""
        for version in range(self.in_force.get(name, 0) + 1, common + 1):
            if self.having().get(name, 0) < version:
                raise CannotApply(
                    f"version {version} of the machine {name} comes into force with entry"
                    f" {self._log_index()}, and this member does not have it: start it with --machine"
                    " FILE.py:CLASS of that version"
                )
            try:
                if version > 1:  # never of a method
                    self._state(name).upgrade(version, self._log_index())
            except RpcError as refused:
                self.problems[name] = refused.message
                return
            self.problems.pop(name, None)
            self.in_force[name] = version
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

    # ---- the durable form

    def loaders(self) -> dict[str, Callable[[bytes, bytes], None]]:
        """Who takes back the rows of each bucket."""
        return {_ROWS: self._load_row, _VERSIONS: self._load_version, _HAD: self._load_announcement}

    def _load_row(self, key: bytes, value: bytes) -> None:
        name, _, row = key.partition(b"\0")
        self._rows.setdefault(name.decode(), {})[row] = value

    def _load_version(self, key: bytes, value: bytes) -> None:
        self.in_force[key.decode()] = msgspec.msgpack.decode(value, type=int)

    def _load_announcement(self, key: bytes, value: bytes) -> None:
        self._had[int.from_bytes(key, "big")] = msgspec.msgpack.decode(value, type=dict[str, int])

    def loaded(self) -> None:
        """All rows are there: read them now, as it may take a while and nobody waits yet.

        Raises:
            CannotApply: a command has changed, and the version of its machine has not.
        """
        self._refuse_changed_code()
        for name in self._rows:
            if name in self.definitions:
                self._state(name)

    def scan(self, bucket: str) -> Iterator[tuple[bytes, bytes]]:
        """The rows of one bucket by key, as a backend gives them."""
        return ((key, value) for found, key, value in self.rows() if found == bucket)

    def rows(self) -> list[Row]:
        """The durable form as it is now, sorted."""
        found = [(_VERSIONS, key.encode(), msgspec.msgpack.encode(one)) for key, one in self.in_force.items()]
        found += [(_HAD, _member(key), msgspec.msgpack.encode(had)) for key, had in self._had.items()]
        for name, rows in self._rows.items():
            found += [(_ROWS, name.encode() + b"\0" + row, data) for row, data in rows.items()]
        return sorted(found)


def saved_rows(
    scan: Callable[[str], Iterable[tuple[bytes, bytes]]],
) -> Callable[[], Iterable[tuple[bytes, bytes]]] | None:
    """The machines' rows for a snapshot in etcd's form, by key; None when there are none.

    What members have said that they have is left out: a restored cluster has other members.
    """
    if not any(True for _ in scan(_VERSIONS)):
        return None
    return lambda: (
        (f"{bucket}/".encode() + key, value) for bucket in (_ROWS, _VERSIONS) for key, value in scan(bucket)
    )


def renumbered_rows(entries: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """The rows that ``saved_rows`` gave, for a cluster whose log begins anew.

    Entries of dicts are named by the log. They keep their order, and come before all that the new log adds:
    with their old names some of them would be overwritten.
    """
    last, number = b"", 0
    for key, value in entries:
        name, _, row = key.partition(b"\0")
        field, is_entry, _ = row.partition(b"\0")
        if is_entry:
            table = name + b"\0" + field + b"\0"
            last, number = table, number + 1 if table == last else 0
            key = table + older_than_the_log(number)
        yield key, value


def restored_rows(entries: Iterable[tuple[bytes, bytes]]) -> Iterator[Row]:
    """The rows that ``saved_rows`` gave."""
    for name, value in entries:
        bucket, _, key = name.partition(b"/")
        if bucket.decode() in (_ROWS, _VERSIONS):
            yield bucket.decode(), key, value


def _member(member_id: int) -> bytes:
    return member_id.to_bytes(8, "big")


def _body(result: bytes) -> bytes:
    """A ``CallResponse`` without its header."""
    return _RESULT + encode_varint(len(result)) + result


def _refused(place: int, error: RpcError) -> rpc.Refusal:
    """What is told of a command that did nothing."""
    text = error.message.encode(errors="replace").decode()  # it is the user's, and may be no text for others
    return rpc.Refusal(place=place, code=error.code, message=text)
