"""The state of one state machine: its rows, and the instance through which user methods access them.

Each call is a transaction. If the method returns, the changed rows are committed; if it raises, the state is
unchanged. Only the rows persist: the instance is cleared after each call, so a member that restarted or
installed a snapshot has the same state as any other.

An exception is the result of a command only if every member gets it. If it comes from the host instead
(memory, stack, a signal handler, a missing module), the member stops with ``CannotApply`` and applies the
entry again after a restart. Nothing limits the running time of a command: members differ in speed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from types import FrameType
from typing import Any, Final

from msgspec.msgpack import encode

from ..errors import CannotApply, Rejected
from ..mvcc.incremental import Steps
from ..rpc_errors import RpcError, RpcRejected, Status
from .declare import StateMachine
from .definition import Definition, Function
from .effects import Effects
from .errors import DeclaredError, Failure, Outcomes, StateMachineError, failure_of, format_traceback
from .events import EventLog
from .round_trip import check_round_trip
from .rows import Rows
from .table import DictTable, Table
from .timers import Timers

__all__ = ["QUERY_CHANGED_STATE", "State", "check_dict", "not_a_field", "running_call"]

QUERY_CHANGED_STATE: Final = "a query must not change the state: make it a command"

#: The exceptions that may be the result of a call. Others, such as ``KeyboardInterrupt``, propagate.
_RESULT_ERRORS: Final = (Exception, SystemExit, GeneratorExit)
#: Errors that one member may get and another not.
_HOST_ERRORS: Final = (MemoryError, RecursionError, ImportError, SystemError, KeyboardInterrupt)


class State:
    """The state of one state machine.

    Args:
        rows: the existing rows; this object takes ownership.
        change: records a changed row; a value of None is a deletion.
        effects: the time, timers and events. None: behave as before apply version 3, which has none of them
            and no round-trip checks.
        report: receives the method's name and the traceback of each unexpected exception.
    """

    def __init__(
        self,
        definition: Definition,
        rows: dict[bytes, bytes],
        change: Callable[[bytes, bytes | None], None],
        effects: Effects | None = None,
        report: Callable[[str, str], None] = lambda *_: None,
    ) -> None:
        self.strict = effects is not None
        self.effects = effects or Effects(definition, None, Timers(Rows({})), EventLog(Rows({})))
        self._report = report
        self.definition = definition
        self._rows = rows
        self._change = change
        self._tables: dict[str, Table[Any, Any]] = {
            name: (DictTable if self.strict else Table)(name.encode() + b"\0", codec, rows)
            for name, codec in definition.tables.items()
        }
        #: Values set by earlier calls of the same batch that are not written to rows yet (``commands``).
        self._plain: dict[str, Any] = {}
        self._machine: StateMachine = definition.machine()
        self._machine._state = self

    def load(self, name: str) -> Any:
        """Return the value of a field for the current call."""
        if name in self._plain:
            return self._plain[name]
        field = self.definition.fields.get(name)
        if field is None:
            return self._tables[name]
        return field.codec.decode(self._rows.get(field.row, field.default))

    def command(self, function: Function, arguments: str, log_index: int) -> bytes:
        """Apply a command and return its result as JSON.

        Raises:
            RpcError: the command failed, as on every member; the state is unchanged.
            CannotApply: it failed because of this host; the member must stop.
        """
        try:
            result = function.call(self._machine, arguments, self.strict)
            changes = self._changes(log_index)
        except _RESULT_ERRORS as problem:
            raise self._roll_back(function.function, problem, log_index) from None
        self._commit(changes, log_index)
        return result

    def commands(
        self, function: Function, log_index: int, should_pause: Callable[[], bool], calls: Sequence[str]
    ) -> Steps[Outcomes]:
        """Apply a command once per element of ``calls``, and return the outcomes.

        This is equivalent to repeated ``command`` calls but twice as fast, because primitive values stay in
        the instance between calls and are written after the last one. A step ends between two calls if
        ``should_pause`` returns True. No query may run between the steps.
        """
        machine, effects = self._machine.__dict__, self.effects
        results: list[bytes] = []
        failures: dict[int, Failure] = {}
        changed: dict[bytes, bytes | None] = {}
        for arguments in calls:
            if results and should_pause():
                yield
            try:
                result = function.call(self._machine, arguments, self.strict)
                if self._tables or not self._is_plain():
                    changed |= self._write(log_index)
                else:
                    self._plain |= machine
                if effects.pending:
                    effects.commit()
            except _RESULT_ERRORS as problem:
                error = self._roll_back(function.function, problem, log_index)
                failures[len(results)] = failure_of(error, detailed=self.strict)
                result = b""
            results.append(result)
        if self._plain:
            changed |= self._write(log_index)
        machine.clear()
        for row, data in changed.items():
            self._change(row, data)
        return results, failures

    def _is_plain(self) -> bool:
        """Return whether the last call touched only primitive values, whose write can be deferred.

        Raises like ``Codec.encode``, for example for an oversized integer or a string with surrogates.
        """
        machine, plain = self._machine.__dict__, self.definition.plain
        for name, value in machine.items():
            if type(value) is not plain.get(name):
                return False
        encode(machine)
        return True

    def _write(self, log_index: int) -> dict[bytes, bytes | None]:
        """Commit pending changes and return the changed rows. Only primitive values stay in the instance."""
        machine, plain = self._machine.__dict__, self.definition.plain
        for name, value in self._plain.items():
            machine.setdefault(name, value)
        changes = self._changes(log_index)
        self._apply_changes(changes, log_index)
        self._plain = {}
        for name in [name for name, value in machine.items() if type(value) is not plain.get(name)]:
            del machine[name]
        return changes

    def upgrade(self, version: int, log_index: int) -> None:
        """Migrate the state to ``version``; raises as ``command`` does."""
        try:
            self.definition.upgrade(self._machine, version)
            changes = self._changes(log_index)
        except _RESULT_ERRORS as problem:
            raise self._roll_back(type(self._machine).upgrade, problem, log_index) from None
        self._commit(changes, log_index)

    def query(self, function: Function, arguments: str) -> bytes:
        """Run a query and return its result as JSON. Raises ``RpcError``."""
        self.effects.in_query = True
        try:
            result = function.call(self._machine, arguments, self.strict)
            if self._changes(0):
                raise TypeError(QUERY_CHANGED_STATE)
            return result
        except _RESULT_ERRORS as problem:
            if _is_from_signal_handler(problem):
                raise
            raise self._error(function.function, problem) from None
        finally:
            self.effects.in_query = False
            self.discard_changes()

    def _roll_back(self, function: Callable[..., Any], problem: BaseException, log_index: int) -> RpcError:
        """Undo a failed command and return its error; raise if other members may not get that error."""
        self.discard_changes()
        cause = _host_error(problem)
        if cause is None:
            return self._error(function, problem)
        if not isinstance(cause, Exception):
            raise cause  # the process must exit
        raise CannotApply(
            f"entry {log_index}: {function.__qualname__} of the state machine {self.definition.name} failed"
            f" with {cause!r}{_location(function, cause)}. "
            "Other members may not get this error, so this member"
            ' stops and applies the entry again when it restarts. See "A command that does not finish" in'
            " docs/state-machines.md"
        ) from cause

    def _error(self, function: Callable[..., Any], problem: BaseException) -> RpcError:
        """Convert the exception of a failed call to its RPC error. A ``Rejected`` keeps its own message."""
        if isinstance(problem, RpcError):
            return problem.with_traceback(None)
        text = str(problem) or type(problem).__name__
        if type(problem) is Rejected:
            return RpcRejected(Status.FAILED_PRECONDITION, text)
        if isinstance(problem, Rejected):
            try:
                return DeclaredError(problem, text)
            except (TypeError, ValueError) as reason:
                text += f" (its arguments and attributes must be JSON values: {reason})"
        self._report(function.__name__, format_traceback(problem))
        text = f"{function.__qualname__}: {type(problem).__name__}: {text}{_location(function, problem)}"
        return StateMachineError(Status.FAILED_PRECONDITION, text)

    def discard_changes(self) -> None:
        """Discard the uncommitted changes of the last call."""
        self.effects.pending.clear()
        self._machine.__dict__.clear()
        self._machine.__dict__.update(self._plain)
        for table in self._tables.values():
            if table.touched:
                table.discard_changes()

    def _changes(self, log_index: int) -> dict[bytes, bytes | None]:
        """Return the rows that the current call changes; None means deleted."""
        found: dict[bytes, bytes | None] = {}
        fields, rows = self.definition.fields, self._rows
        replaced: list[tuple[Table[Any, Any], dict[Any, Any]]] = []
        for name, value in self._machine.__dict__.items():
            field = fields.get(name)
            if field is not None:
                data = field.codec.encode(value, self.strict)
                if data != rows.get(field.row, field.default):
                    found[field.row] = data
            elif name not in self._tables:
                raise not_a_field(name)
            elif value is not self._tables[name]:
                if self.strict:
                    check_dict(name, value)
                replaced.append((self._tables[name], deepcopy(dict(value)) if self.strict else dict(value)))
        for table in self._tables.values() if replaced else ():
            if isinstance(table, DictTable):
                table.detach()
        for table, entries in replaced:  # deferred, because one table may be assigned to another
            table.replace(entries)
        for table in self._tables.values():
            if table.touched:
                found.update(table.changes(log_index))
        return found

    def _commit(self, changes: dict[bytes, bytes | None], log_index: int) -> None:
        self._apply_changes(changes, log_index)
        self.effects.commit()
        self._machine.__dict__.clear()
        for name, data in changes.items():
            self._change(name, data)

    def _apply_changes(self, changes: dict[bytes, bytes | None], log_index: int) -> None:
        """Commit the changes to the rows and table indexes."""
        rows = self._rows
        for name, data in changes.items():
            if data is None:
                del rows[name]
            else:
                rows[name] = data
        for table in self._tables.values():
            if table.touched:
                table.commit(log_index)


_ENTRY_POINTS: Final = [one.__code__ for one in (State.command, State.commands, State.upgrade, State.query)]


def running_call(frame: FrameType | None) -> tuple[FrameType, dict[str, Any]] | None:
    """Find the state machine call on the stack that ends in ``frame``, for diagnostics.

    Returns:
        The frame in which the call began, and its ``machine``, ``method`` and ``log_index`` (None for a
        query). None if the stack has no such call.
    """
    while frame is not None and not any(frame.f_code is code for code in _ENTRY_POINTS):
        frame = frame.f_back
    names = {} if frame is None else frame.f_locals
    if frame is None or "self" not in names:
        return None
    method = names["function"].function.__name__ if "function" in names else "upgrade"
    machine = names["self"].definition.name
    return frame, {"machine": machine, "method": method, "log_index": names.get("log_index")}


def _host_error(problem: BaseException | None) -> BaseException | None:
    """Return the error that came from the host: ``problem``, or one that the command converted into it."""
    while problem is not None:
        is_system_call = isinstance(problem, OSError) and problem.errno is not None
        if isinstance(problem, _HOST_ERRORS) or is_system_call or _is_from_signal_handler(problem):
            break
        problem = problem.__context__
    return problem


def _is_from_signal_handler(problem: BaseException) -> bool:
    """Return whether a signal handler raised ``problem``, as ``sys.exit`` in an embedding program does.

    Python runs a handler on top of the interrupted frame, and passes it that frame as an argument.
    """
    trace = problem.__traceback__
    while trace is not None and trace.tb_next is not None:
        for value in trace.tb_next.tb_frame.f_locals.values():
            if any(one is trace.tb_frame for one in (value[-1:] if type(value) is tuple else (value,))):
                return True
        trace = trace.tb_next
    return False


def not_a_field(name: str) -> AttributeError:
    """Return the error for an assignment to an undeclared attribute."""
    return AttributeError(f"self.{name} is not a field: declare it in the class, {name}: ... = ...")


def check_dict(name: str, value: Any) -> None:
    """Raise ``TypeError`` unless a dict field would be read back with the type of ``value``."""
    if type(value) not in (dict, DictTable):
        check_round_trip(value, {}, f"self.{name}")


def _location(function: Callable[..., Any], problem: BaseException) -> str:
    """Format the innermost traceback location in the function's own file."""
    trace, location = problem.__traceback__, ""
    own = function.__code__.co_filename
    while trace is not None:
        if trace.tb_frame.f_code.co_filename == own:
            location = f" ({own.rpartition('/')[2]}, line {trace.tb_lineno})"
        trace = trace.tb_next
    return location
