"""Record the calls of a test's programs, and check them for linearizability against a sequential model.

Invocations and returns are numbered in the order in which they happen. A simulation runs one task or thread
at a time, so that order is the real-time order. This module adapts calls to ``checkers.linearizable`` for a
built-in model, and to ``checkers.greedy`` for an ordinary Python class.

The check looks for one sequential order of the calls that respects real time and in which the model returns
every recorded result. As in Jepsen, the outcome of a call is "ok" if it returned, "fail" if it certainly had
no effect, and "info" if that is unknown. The checkers take each call as an ``Operation``, in which ``f`` is
its name and ``invoke`` and ``returned`` are the numbers of its two ends.
"""

from __future__ import annotations

import inspect
import random
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import count, islice, product
from typing import Any, NamedTuple, ParamSpec, TypeVar

import msgspec
import trio

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import RpcError
from tercet.core.suggest import unknown_name_message
from tercet.net.client.machines.method_rejections import is_raised_by_method
from tercet.net.client.remote.method import RemoteMethod
from tercet.net.statemachine.base import StateMachine, has_used_time
from tercet.net.statemachine.declare import Method
from tercet.net.statemachine.errors import StateMachineError
from tercet.sim.common.violation import NothingToCheck, PropertyViolation
from tercet.sim.recording.timeline import CallEvent
from tercet.sim.testbed.client_calls import describe_error, format_call, format_value, report_call
from tercet.sim.world.host import CURRENT_PROCESS

from ..checkers.choices import choose, explore
from ..checkers.evidence import (
    SHOWN_WRITES_MAX,
    count_outcomes,
    excluded_writes,
    format_outcomes,
    missing_evidence,
)
from ..checkers.greedy import search_greedily
from ..checkers.instances import copier, fingerprint
from ..checkers.linearizable import check_linearizable
from ..checkers.models import IMPOSSIBLE, MODELS, Impossible, State, register_state
from ..checkers.verdict import Budget, Limits, Verdict
from ..history.format import History as RecordedHistory
from ..history.format import Operation, Outcome, Term
from .read_values import WORD, excluded_writers

__tracebackhide__ = True  # pytest shows only the test's frames

P = ParamSpec("P")
R = TypeVar("R")

#: How often a call is repeated to detect that its result is random.
_RANDOMNESS_CHECK_RUNS = 4
#: The most runs of one call, over all choices and all states that earlier choices have left possible.
_OUTCOMES_PER_CALL_MAX = 20_000
#: The most calls that a violation of a class lists in full. It shows an excerpt of a longer history.
_LISTED_CALLS_MAX = 15
#: The cached states of a search that take about as much memory as a small instance of a model.
_STATES_PER_INSTANCE = 3
#: The items of a model's containers that take about as much memory as one cached state of a search.
_ITEMS_PER_STATE = 100
#: The states of a model for which the function that copies them is cached.
_CACHED_COPIERS = 16
#: The pairs of a state and a call that ``has_dependent_call`` tries, besides two for each call.
_DEPENDENCE_ATTEMPTS_MAX = 20_000
_NO_DEPENDENT_CALL = "no successful call depends on a change of the model's state"
#: The number of arguments of each operation of a register.
_REGISTER_ARGUMENT_COUNTS = {"read": 0, "write": 1, "cas": 2}
#: These exceptions indicate a bug in the model rather than a call that it forbids.
MODEL_BUGS = (NameError, AttributeError, TypeError, ImportError, NotImplementedError)


def require_decided(verdict: Verdict) -> None:
    """Raise ``RuntimeError`` if the verdict is unknown, so that an unchecked history never passes."""
    if verdict.verdict == "unknown":
        raise RuntimeError(f"the history could not be checked: {verdict.reason}; use fewer concurrent calls")


class _Rejection(NamedTuple):
    """An error that a state machine's method has raised on purpose."""

    classes: frozenset[str]  # the names of its class and the bases; empty if any class matches
    text: str

    @classmethod
    def behind(cls, error: Rejected) -> _Rejection | None:
        """Return the method's rejection that an error is or is caused by, or else None."""
        if not is_raised_by_method(error):
            # A wrapper has raised its own error. The model may raise that class, or the method's.
            is_caused = any(map(is_raised_by_method, _causes(error)))
            return cls(frozenset(), describe_error(error)) if is_caused else None
        # A plain ``Rejected`` arrives as its message, and so does a class that the caller cannot read.
        if isinstance(error, RpcError) or type(error) is Rejected:
            return cls(frozenset(), f"Rejected: {error}")
        return cls(frozenset(kind.__name__ for kind in type(error).__mro__), describe_error(error))

    def is_reproduced_by(self, error: Exception) -> bool:
        """Return whether a model's exception stands for this rejection. Messages are not compared."""
        if isinstance(error, Rejected):
            return not self.classes or type(error).__name__ in self.classes
        return not isinstance(error, MODEL_BUGS)


def _bug_behind(error: BaseException) -> str:
    """Return the text of a ``StateMachineError`` that an error is, contains or is caused by, or else ""."""
    bugs = (cause for cause in _causes(error) if isinstance(cause, StateMachineError))
    return next(map(describe_error, bugs), "")


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, the errors in it, and those after ``from``. A mere context may be an earlier call."""
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()  # causes may form a cycle
    while pending:
        current = pending.pop()
        if current is not None and id(current) not in seen:
            seen.add(id(current))
            yield current
            pending.append(current.__cause__)
            pending += current.exceptions if isinstance(current, BaseExceptionGroup) else ()


@dataclass
class _Call:
    """A recorded call. ``str(call)`` is its line in a report."""

    host: str  # "" outside a simulated host
    name: str
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    invoke: int  # the position of the invocation among all invocations and returns, from 1
    returned: int | None = None  # the position of the return; None if the outcome is unknown
    outcome: Outcome = "info"  # as in Jepsen: "ok", "fail" (no effect) or "info" (unknown)
    result: Any = None
    event: CallEvent | None = None  # in the timeline; None outside a simulated test
    is_from_file: bool = False  # a file cannot tell a tuple from a list
    repeats_argument: bool = False  # ``result`` may merely confirm the call
    rejection: _Rejection | None = None  # of a state machine's method; the outcome is then "fail"
    bug: str = ""  # the text of its ``StateMachineError``

    @property
    def checked_outcome(self) -> Outcome:
        """The outcome for a checker. A method's rejection is a result, which needs a place in the order."""
        return self.outcome if self.rejection is None else "ok"

    def __str__(self) -> str:
        """Return the call's start and end, its host, its arguments and its result."""
        call = format_call(self.name, self.args, self.kwargs)
        return f"{self._format_span():>8}  {self.host}  {call} -> {self._format_result()}"

    def _format_span(self) -> str:
        """Return "START..END". The end is empty if the outcome is unknown."""
        # Outside a simulation there is no virtual time, so show the positions in the history instead.
        if self.event is None:
            return f"{self.invoke}..{self.returned or ''}"
        end = "" if self.returned is None else f"{self.event.end:.6f}"
        return f"{self.event.at:11.6f}..{end:<9}"

    def _format_result(self) -> str:
        if self.outcome == "ok":
            return format_value(self.result)
        if self.bug:
            return self.bug
        if self.rejection is not None:
            return self.rejection.text
        if self.outcome == "fail":
            return "rejected"
        return "unknown"


class History:
    """The calls that concurrent programs made to one object. Create it in the test and share it.

    Example::

        history = tercet.History()
        await history.record(db.put, "color", "red")
        assert await history.record(db.get, "color") == "red"
        history.check("kv")
    """

    def __init__(self) -> None:
        #: In the order of invocation.
        self._calls: list[_Call] = []
        #: Numbers the invocations and returns.
        self._positions = count(1)

    def __len__(self) -> int:
        return len(self._calls)

    async def record(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run ``await function(*args, **kwargs)``, record it, and return its result or raise its error.

        The operation has the function's name; ``record(db.call, Counter.add, 1)`` records ``add(1)``, and so
        does ``record(db.at(key).call, Counter.add, 1)``. A call that raises ``Rejected`` had no effect. If a
        state machine's method or a remote method has raised that, it is also the call's result. After any
        other error, a cancellation or a crash, the call may take effect at any later time, or never.
        """
        if trio.lowlevel.in_trio_run():  # a call that never starts must not count as one of unknown outcome
            await trio.lowlevel.checkpoint_if_cancelled()
        with self._recording_call(function, args, kwargs) as record_result:
            result = await function(*args, **kwargs)
            record_result(result)
            return result

    def record_blocking(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like ``record``, for a synchronous function that a thread of a simulated host calls."""
        with self._recording_call(function, args, kwargs) as record_result:
            result = function(*args, **kwargs)
            record_result(result)
            return result

    @contextmanager
    def _recording_call(
        self, function: Callable[..., object], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Iterator[Callable[[Any], None]]:
        """Record the call that the body makes. The body passes its result to the yielded function."""
        call = self._record_invocation(function, args, kwargs)
        # Also show the call in the timeline of a failure report.
        with report_call(function, args, kwargs) as (event, finish_event):
            call.event = event

            def record_result(result: Any) -> None:
                returned = next(self._positions)
                call.result = deepcopy(result)  # if this raises, the outcome stays unknown
                call.returned = returned
                call.outcome = "ok"
                finish_event(f"-> {format_value(result)}")

            # Only ``Rejected`` proves that the call had no effect. After any other error, the outcome stays
            # "info" (unknown), with no return.
            try:
                yield record_result
            except Exception as error:
                call.bug = _bug_behind(error)
                if isinstance(error, Rejected):
                    call.outcome = "fail"
                    call.returned = next(self._positions)
                    call.rejection = _Rejection.behind(error)
                raise

    def _record_invocation(
        self, function: Callable[..., object], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> _Call:
        """Append a call that has just begun to the history, and return it. Its outcome is still unknown."""
        name = getattr(function, "__name__", repr(function))
        # Record ``db.call(Counter.add, 1)`` as ``add(1)``.
        if args and isinstance(args[0], Method | RemoteMethod):
            name = args[0].name
            args = args[1:]
        process = CURRENT_PROCESS.get(None)  # None outside a simulated host
        host = "" if process is None else process.host.name
        # Copy the arguments, because the program may change them before the history is checked.
        call = _Call(host, name, deepcopy(args), deepcopy(kwargs), invoke=next(self._positions))
        self._calls.append(call)
        return call

    @staticmethod
    def choose(options: Iterable[R]) -> R:
        """In a method of a model, allow any of ``options``. ``check`` tries each of them.

        Raises:
            IndexError: There is no option, so the model cannot serve the call in this state.
            RuntimeError: The caller is not a model that ``check`` runs.
        """
        return choose(options)  # the module's function, not this method

    def check(self, model: str | Callable[[], object]) -> None:
        """Check that some sequential order of the calls, consistent with real time, explains all results.

        If a state machine's method has raised ``Rejected``, the model must raise an exception for that call
        too, for example with ``assert``. If both raise subclasses of ``Rejected``, the model's must have the
        name of the method's class or of a base. A built-in model rejects only a ``cas`` that does not match.
        Other rejected calls are ignored.

        With a class as the model, even a valid history can exhaust the limits of the search, if more than a
        few percent of its outcomes are unknown.

        Args:
            model: A class, such as a ``StateMachine``, that has a method for each recorded name and is
                created without arguments. Or a built-in model: "register" (``read()``, ``write(value)``),
                "cas-register" (also ``cas(expected, new)``), "counter" (``read()``, ``add(n)``),
                or "kv" (``get(key)``, ``put(key, text)``, ``append(key, text)``, ``delete(key)``;
                a missing key reads as None or "").

        Raises:
            PropertyViolation: There is no such order. The message shows the calls that contradict each other,
                or an excerpt of them if the model is a class and there are more than 15. Or a call has raised
                ``StateMachineError``.
            ValueError: No result could have been wrong, for example because every read or every write has
                failed; a simulated test discards such a run. Or the model lacks a recorded operation, or it
                cannot explain the history and depends on the time or on randomness, or it changes a
                container that is a class attribute.
            RuntimeError: The search reached its limits without a verdict. For a class, the message shows the
                first call that it could not explain.
        """
        if not self._calls:
            raise ValueError("the history is empty: make the calls with `await history.record(...)`")
        for call in self._calls:
            if call.bug:
                raise _report_call("state machine without bugs", "This call has met a bug in a method:", call)
        # A history without a successful call is trivially linearizable, so a pass would mean nothing.
        # ``NothingToCheck`` is a ``ValueError`` that makes a search discard the run instead of reporting it.
        if not any(call.checked_outcome == "ok" for call in self._calls):
            raise self._nothing_to_check(f"none of the {len(self)} recorded calls has succeeded")
        if isinstance(model, str):
            self._check_builtin(model)
        else:
            self._check_class(model)

    def _nothing_to_check(self, reason: str) -> NothingToCheck:
        """Return the error for a history that has tested nothing, with the outcomes of each kind of call."""
        operations = (Operation(0, call.name, call.invoke, outcome=call.outcome) for call in self._calls)
        headline = f"{reason}, so there is nothing to check: record calls after the faults have healed"
        return NothingToCheck("\n".join([headline, *format_outcomes(count_outcomes(operations))]))

    def _check_builtin(self, model: str) -> None:
        """Check the history against the built-in model of this name. See ``check``."""
        if model not in MODELS:
            raise ValueError(unknown_name_message("model", model, MODELS))
        for call in self._calls:
            if call.rejection is not None and call.name != "cas":
                headline = f"The model {model} never rejects this call. If your method may, pass a class:"
                raise _report_call("linearizability", headline, call)
        register_values = _RegisterValues()
        operations = [_builtin_operation(model, call, register_values) for call in self._calls]
        verdict = check_linearizable(operations, MODELS[model])
        if verdict.verdict == "invalid":
            # ``core`` is the part of the history that suffices to show the contradiction.
            writes = excluded_writes(operations, verdict.core)[:SHOWN_WRITES_MAX]
            raise _report_violation(model, self._calls_of([*verdict.core, *writes]), notes=[])
        # Raise an error if the search has reached its limits, so that an unchecked history never passes.
        require_decided(verdict)
        if reason := missing_evidence(RecordedHistory(tuple(operations)), model):
            raise self._nothing_to_check(reason)

    def _check_class(self, factory: Callable[[], object]) -> None:
        """Check the history against a model that is a Python class. See ``check``."""
        budget = Budget(Limits())
        model = _ClassModel(factory, budget)
        operations = self._operations_to_order(model)
        # Guess which calls with unknown outcomes took effect. A wrong guess only slows the search.
        hints = _probable_readers(self._calls_of(operations))
        # If the search finds no valid order, ``finding.blocked`` is the call at which its best order stopped.
        finding = search_greedily(operations, model, budget, hints)
        if finding.blocked is None:  # some order explains every call
            if not model.has_dependent_call():
                raise self._nothing_to_check(_NO_DEPENDENT_CALL)
            return
        (unexplained,) = self._calls_of([finding.blocked])
        if finding.verdict == "unknown":
            raise RuntimeError(
                f"the history could not be checked: {finding.reason}; use fewer concurrent calls, or fewer "
                f"with unknown outcomes. No order that was tried explains this call:\n{unexplained}"
            )
        model.require_suitable()  # no order exists, but a random model, for example, would be to blame
        raise self._class_violation(model, operations, unexplained, excerpt=finding.context)

    def _operations_to_order(self, model: _ClassModel) -> list[Operation]:
        """Add all calls to the model, and return the operations of those that may have had an effect.

        Raises:
            ValueError: The model has no synchronous method for one of the calls.
        """
        operations = [model.add_call(call) for call in self._calls]
        for operation in operations:
            model.validate(operation)
        return [operation for operation in operations if operation.outcome != "fail"]

    def _class_violation(
        self,
        model: _ClassModel,
        operations: list[Operation],
        unexplained: _Call,
        *,
        excerpt: Iterable[Operation],
    ) -> PropertyViolation:
        """Return the error for a history that is not linearizable under a model that is a class.

        Args:
            operations: All operations that may have had an effect.
            unexplained: The call at which the best order that the search has found got stuck.
            excerpt: A few operations that show why. The error lists these if there are too many to list all.
        """
        assert unexplained.returned is not None
        # A call that began after the unexplained one returned cannot be part of the contradiction.
        conflicting = [operation for operation in operations if operation.invoke < unexplained.returned]
        notes = []
        if len(conflicting) > _LISTED_CALLS_MAX:
            notes.append(
                f"This is an excerpt of the first {len(conflicting):,} calls. "
                f"The order that gets furthest cannot explain:\n{unexplained}"
            )
            conflicting = list(excerpt)
        # An exception in the model rules out an order, so a bug in the model can look like a violation.
        if model.last_error:
            notes.append(f"In some order, the model raised {model.last_error}")
        writers = [self._calls[index] for index in excluded_writers(self._calls, unexplained)]
        calls = [*self._calls_of(conflicting), *writers]
        return _report_violation(model.name, sorted(calls, key=lambda call: call.invoke), notes)

    def _calls_of(self, operations: Iterable[Operation]) -> list[_Call]:
        """Return the recorded calls from which these operations were made, in the order of invocation."""
        invokes = {operation.invoke for operation in operations}
        return [call for call in self._calls if call.invoke in invokes]


def _report_violation(model: str, conflicting: list[_Call], notes: list[str]) -> PropertyViolation:
    """Highlight the calls that conflict in the timeline, and return an error that lists them.

    Args:
        model: The name of the model.
        conflicting: The calls that no order explains.
        notes: Lines to append to the message.
    """
    # A call has an event in the timeline only in a simulated test. Its line then shows virtual times, and
    # otherwise the positions of its invocation and return in the history.
    events = [call.event for call in conflicting if call.event is not None]
    for event in events:
        event.is_suspect = True
    numbers = "virtual seconds" if events else "order"
    lines = [
        f"No order of these calls explains their results in the model {model}.",
        f"The numbers give the {numbers} of invocations and returns.",
        *map(str, conflicting),
        *notes,
    ]
    return PropertyViolation("linearizability", "\n".join(lines))


def _report_call(name: str, headline: str, call: _Call) -> PropertyViolation:
    """Like ``_report_violation``, for a call that violates the property ``name`` in any order."""
    if call.event is not None:
        call.event.is_suspect = True
    return PropertyViolation(name, f"{headline}\n{call}")


def _probable_readers(calls: list[_Call]) -> dict[int, int]:
    """Guess which calls with unknown outcomes took effect, as a hint for the search.

    If only one call has some value among its arguments, and another call returns that value, the second has
    probably read what the first wrote. Values may be nested, so the words of their reprs are compared.

    Returns:
        For the index of each such writer with an unknown outcome, the index of the first reader to return.
    """
    if all(call.outcome == "ok" for call in calls):
        return {}
    writer_of_word = _unique_argument_words(calls)
    reader_index_by_writer_index: dict[int, int] = {}
    returns = [(call.returned, index) for index, call in enumerate(calls) if call.returned is not None]
    for reader_returned, reader_index in sorted(returns):
        for writer_index in _writers_of_result(calls[reader_index].result, writer_of_word):
            writer = calls[writer_index]
            # Only an unknown outcome needs a hint, and a call cannot read a write that began after it ended.
            if writer.outcome == "info" and writer.invoke < reader_returned:
                reader_index_by_writer_index.setdefault(writer_index, reader_index)
    return reader_index_by_writer_index


def _writers_of_result(result: object, writer_of_word: dict[str, int]) -> list[int]:
    """Return the indexes of the calls whose arguments are the only source of some word in ``result``."""
    return [writer_of_word[word] for word in WORD.findall(repr(result)) if word in writer_of_word]


def _unique_argument_words(calls: list[_Call]) -> dict[str, int]:
    """Map each word that occurs in the arguments of exactly one call to the index of that call."""
    indexes_by_word: dict[str, list[int]] = {}
    for index, call in enumerate(calls):
        arguments = repr((call.args, call.kwargs))
        for word in set(WORD.findall(arguments)):
            indexes_by_word.setdefault(word, []).append(index)
    return {word: indexes[0] for word, indexes in indexes_by_word.items() if len(indexes) == 1}


def _builtin_operation(model: str, call: _Call, register_values: _RegisterValues) -> Operation:
    """Convert a call to an operation of a built-in model.

    Args:
        model: The name of the model.
        register_values: Makes the values of a register or a counter hashable, as the checker needs.

    Raises:
        ValueError: The model does not support the call's arguments.
    """
    if not _has_valid_arguments(model, call):
        raise ValueError(
            f"the {model} model does not support {format_call(call.name, call.args, call.kwargs)}"
        )
    if model == "kv":
        return _kv_operation(call)
    return _register_operation(call, register_values)


def _kv_operation(call: _Call) -> Operation:
    """Convert a call to an operation of the "kv" model. The call's first argument is the key."""
    key = repr(call.args[0])
    if call.name == "delete":
        # The model has no deletion. It reads a missing key as "", so writing "" has the same effect.
        return _operation_for_call(call, name="put", key=key, arguments=("",), result=None)
    result = _result_to_check(call)
    return _operation_for_call(call, name=call.name, key=key, arguments=call.args[1:], result=result)


def _register_operation(call: _Call, register_values: _RegisterValues) -> Operation:
    """Convert a call to an operation of a register or a counter. Neither has keys, so ``key`` is empty."""
    # A written value becomes the state of the model, which must be hashable. ``as_state`` makes it so.
    arguments = tuple(register_values.as_state(argument) for argument in call.args)
    if call.name == "read":
        # The model compares this result with the arguments of writes, so it needs the same form.
        result = register_values.as_state(call.result)
    else:
        result = _result_to_check(call)
    return _operation_for_call(call, name=call.name, key="", arguments=arguments, result=result)


def _result_to_check(call: _Call) -> Any:
    """Return the result of a call if a built-in model checks it, and otherwise None."""
    if call.rejection is not None:  # of a ``cas``
        return False
    return call.result if call.name in ("read", "get", "cas", "add") else None


def _operation_for_call(
    call: _Call, *, name: str, key: str, arguments: tuple[Any, ...], result: Any
) -> Operation:
    """Return an operation with the timing and the outcome of ``call``. ``arguments`` excludes the key."""
    # An ``Operation`` has one field for all arguments.
    value: Any
    if not arguments:
        value = None
    elif len(arguments) == 1:
        value = arguments[0]
    else:
        value = arguments  # such as the expected and the new value of "cas"
    return Operation(
        process=0,  # the check does not depend on who made the call
        f=name,
        invoke=call.invoke,
        returned=call.returned,
        outcome=call.checked_outcome,
        key=key,
        value=value,
        result=result,
    )


def _has_valid_arguments(model: str, call: _Call) -> bool:
    """Return whether a call has only positional arguments, and as many as the built-in model needs."""
    if call.kwargs:
        return False
    if model == "kv":
        return len(call.args) >= 1  # only the key is required here; the model validates the value
    if call.name in _REGISTER_ARGUMENT_COUNTS:
        return len(call.args) == _REGISTER_ARGUMENT_COUNTS[call.name]
    return True  # the model itself validates other operations


class _RegisterValues:
    """Represents the values of one history as states of a register, which must be hashable."""

    def __init__(self) -> None:
        #: The distinct unhashable values so far, such as lists. Each is represented by its index.
        self._unhashable: list[object] = []

    def as_state(self, value: Any) -> State:
        """Return the state that stands for a value. Equal unhashable values get the same one."""
        try:
            hash(value)
        except TypeError:
            if value not in self._unhashable:
                self._unhashable.append(value)
            # Wrap the label in a ``Term``, which never equals a plain string. It then cannot be confused with
            # a string that the test has written to the register.
            return Term(f"<value {self._unhashable.index(value)}>")
        # This keeps True and 1 apart, which Python considers equal.
        return register_state(value)


class _HashedByRepr:
    """Makes any value hashable, by hashing its repr.

    Equal values with different reprs count as distinct. That only makes the search slower.
    """

    def __init__(self, value: object) -> None:
        self._value = value
        self._hash = hash(repr(value))

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _HashedByRepr) and self._value == other._value


class _HashableInstance:
    """A hashable wrapper for an instance of a model, which must not change afterward.

    Two wrappers are equal if their instances have equal keys, and so behave alike.
    """

    __slots__ = ("_hash", "instance", "key")

    def __init__(self, instance: object) -> None:
        self.instance = instance
        self.key = _comparison_key(instance)
        self._hash = hash(self.key)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _HashableInstance) and self.key == other.key


class _ClassModel:
    """Adapts a user's class to the checker's ``Model`` protocol.

    A method may allow several results with ``History.choose``. So a state is a frozenset of
    ``_HashableInstance``: all states that the object can be in after the calls so far. An operation's value
    is an index into ``_calls``.
    """

    operations: tuple[str, ...] = ()

    def __init__(self, factory: Callable[[], object], budget: Budget) -> None:
        """Create the model's initial instance.

        Args:
            factory: The user's class, or a function that returns an instance.
            budget: The limits of the search. It measures memory as a number of cached states.
        """
        self.name = getattr(factory, "__name__", repr(factory))
        #: The last exception that a method raised, as text, or "".
        self.last_error = ""
        #: The same for each type of exception.
        self.errors: dict[type[Exception], str] = {}
        #: Why the model may be unable to explain a correct history, or "".
        self.why_unsuitable = ""
        #: The instance before any call. Calls run only on copies.
        self._initial = factory()
        #: Copying an instance does not copy these, so no call may change them.
        self._class_containers = _class_containers(self._initial)
        #: The calls that ``add_call`` has stored.
        self._calls: list[_Call] = []
        #: For each distinct call, the index of the first one that equals it.
        self._first_index_of_call: dict[_HashedByRepr, int] = {}
        #: For each call, a function that returns a new copy of its args and kwargs.
        self._argument_copiers: list[Callable[[], Any]] = []
        #: The indexes of the calls that ``_detect_randomness`` has examined.
        self._checked_for_randomness: set[int] = set()
        #: ``_wrap_and_deduplicate`` charges the memory of each new instance to this budget.
        self._budget = budget
        #: Maps each instance to the first equal one, so that equal ones share their memory.
        self._known_instances: dict[_HashableInstance, _HashableInstance] = {}
        #: Caches ``_create_copier``.
        self._copier_for = lru_cache(maxsize=_CACHED_COPIERS)(_create_copier)
        #: Caches ``_compute_key_of_untouched_copy``.
        self._key_of_untouched_copy = lru_cache(maxsize=_CACHED_COPIERS)(self._compute_key_of_untouched_copy)

    def _compute_key_of_untouched_copy(self, original: _HashableInstance) -> Hashable:
        """Return the comparison key of an untouched copy of an instance.

        A call runs on a copy, and copying alone can change the key, because it may reorder the items of a
        set. If the copy still has this key after the call, the call has changed nothing.
        """
        make_copy = self._copier_for(original)
        return _comparison_key(make_copy())

    def add_call(self, call: _Call) -> Operation:
        """Store a call, and return the ``Operation`` that stands for it in the search.

        The operation's ``value`` is an index into ``_calls``. Calls with equal names, arguments and results
        all get the index of the first one, so the search treats them as interchangeable.
        """
        key = _HashedByRepr((call.name, call.args, call.kwargs, call.result, call.rejection))
        call_index = self._first_index_of_call.setdefault(key, len(self._calls))
        self._calls.append(call)
        # The search runs a call many times, and the model may change its arguments, so each run gets a copy.
        self._argument_copiers.append(copier([list(call.args), dict(call.kwargs)]))
        return Operation(
            process=0,  # the check does not depend on who made the call
            f=call.name,
            invoke=call.invoke,
            returned=call.returned,
            outcome=call.checked_outcome,
            value=call_index,
        )

    def validate(self, operation: Operation) -> None:
        """Raise ``ValueError`` unless the class has a synchronous method for the operation."""
        if not callable(getattr(self._initial, operation.f, None)):
            raise ValueError(f"the model {self.name} has no method {operation.f!r}")
        if inspect.iscoroutinefunction(getattr(self._initial, operation.f)):
            raise ValueError(f"{self.name}.{operation.f} is async, but a model's methods must be synchronous")

    def require_suitable(self) -> None:
        """Raise ``ValueError`` if the search has found that the model depends on randomness or the time."""
        if self.why_unsuitable:
            raise ValueError(
                f"the history cannot be checked against {self.name}, because {self.why_unsuitable}. "
                "Let a plain class allow several results with tercet.History.choose(options), or "
                "record calls whose results do not depend on this"
            )

    def has_dependent_call(self) -> bool:
        """After a search, return whether some successful call is impossible in a state that it has reached.

        Otherwise, the calls fit in any order, as they do if all reads or all writes have failed.
        """
        operations = [
            Operation(0, call.name, call.invoke, call.returned, "ok", value=index)
            for index, call in enumerate(self._calls)
            if call.checked_outcome == "ok"
        ]
        instances = [_HashableInstance(self._initial), *reversed(self._known_instances)]
        attempts = islice(product(instances, operations), 2 * len(operations) + _DEPENDENCE_ATTEMPTS_MAX)
        return any(self.step(frozenset([instance]), call) is IMPOSSIBLE for instance, call in attempts)

    def initial(self) -> State:
        return frozenset([_HashableInstance(self._initial)])

    def step(self, state: State, operation: Operation) -> State | Impossible:
        """Return the state after an operation, or IMPOSSIBLE if the model cannot explain its result.

        A method of the user's class may allow several outcomes with ``History.choose``. So a state is the set
        of all instances of that class that are possible after the operations so far.
        """
        assert isinstance(state, frozenset)
        possible_instances: set[State] = set()
        outcome_count = 0
        for instance_before in state:
            # ``explore`` runs the call once for each combination of its choices.
            for instance_after in explore(partial(self._apply_to_copy, instance_before, operation)):
                outcome_count += 1
                if outcome_count > 1:  # this call or an earlier one has used ``History.choose``
                    # This raises for a ``StateMachine``, or if there are too many outcomes.
                    self._require_choices_allowed(operation, outcome_count)
                if instance_after is not IMPOSSIBLE:
                    possible_instances.add(instance_after)
        return frozenset(possible_instances) if possible_instances else IMPOSSIBLE

    def _require_choices_allowed(self, operation: Operation, outcome_count: int) -> None:
        """Raise an error unless the model may use ``History.choose`` to give a call this many outcomes."""
        # The search assumes that a state machine's query never changes the state. With choices, it does:
        # the state is a set of possible instances, and a query removes those that give another result.
        if isinstance(self._initial, StateMachine):
            raise ValueError(f"{self.name} is a StateMachine, but only a plain class may use History.choose")
        if outcome_count > _OUTCOMES_PER_CALL_MAX:
            raise RuntimeError(
                f"the history could not be checked: {self.name}.{operation.f} has more than "
                f"{_OUTCOMES_PER_CALL_MAX:,} possible outcomes; use fewer options"
            )

    def _detect_randomness_once(self, original: _HashableInstance, call_index: int) -> None:
        """Test whether the model's method for a call is nondeterministic, unless that has already been done.

        If it is, ``_detect_randomness`` records that in ``why_unsuitable``. If the method raises on
        ``original``, the test is inconclusive, and is repeated when the search next makes the call.
        """
        if call_index not in self._checked_for_randomness:
            with suppress(Exception):  # the search gets the same exception when it makes the call
                self._detect_randomness(original, call_index)
                self._checked_for_randomness.add(call_index)

    def _detect_randomness(self, original: _HashableInstance, call_index: int) -> None:
        """Set ``why_unsuitable`` if a call is nondeterministic other than through ``History.choose``.

        This runs the call several times on copies of ``original``, and compares the outcomes. That does not
        reveal ``set.pop``, which returns the same arbitrary item each time, and reveals a random choice only
        by chance. So a profiler also watches the first run for calls of such built-in functions.
        """
        make_copy = self._copier_for(original)

        def mark_as_nondeterministic() -> None:
            self.why_unsuitable = f"{self._calls[call_index].name} is not deterministic"

        # An outcome is the call's result and, for a ``StateMachine``, its attributes after the call.
        def run_on_copy() -> object:
            instance = make_copy()
            result = self._make_call(instance, call_index)
            attributes = vars(instance) if isinstance(instance, StateMachine) else None
            return result, attributes

        with _watching_for_nondeterministic_builtins(on_call=mark_as_nondeterministic):
            first_outcome = next(explore(run_on_copy))  # takes the first option of each ``History.choose``
        for _ in range(_RANDOMNESS_CHECK_RUNS):
            outcome = next(explore(run_on_copy))
            if outcome != first_outcome:
                mark_as_nondeterministic()
                return

    def _apply_to_copy(
        self, original: _HashableInstance, operation: Operation
    ) -> _HashableInstance | Impossible:
        """Run an operation on a copy of an instance.

        The search tries many orders from one instance, so ``original`` itself must not change. This also sets
        ``last_error`` if the model raises, and ``why_unsuitable`` if the call is random or uses the time.

        Returns:
            The instance after the call, or IMPOSSIBLE if the call does not produce the recorded result.
        """
        call_index = operation.value  # an operation of this model has only the index of its recorded call
        assert isinstance(call_index, int)
        call = self._calls[call_index]
        make_copy = self._copier_for(original)
        instance = make_copy()
        self._detect_randomness_once(original, call_index)
        try:
            result = self._make_call(instance, call_index)
        except Exception as error:  # as in a cluster, a failed command changes nothing
            if self._reproduces_rejection(error, call):
                return original
            self.last_error = f"{error!r} in {call.name}"
            self.errors[type(error)] = self.last_error
            # A call with an unknown outcome ("info") may have failed like this. One that returned has not.
            return original if operation.outcome == "info" else IMPOSSIBLE
        finally:
            self._require_unchanged_class(call)
        if call.rejection is not None:  # but the model has accepted the call
            return IMPOSSIBLE
        if operation.outcome == "ok" and not _matches_recorded_result(instance, result, call):
            return IMPOSSIBLE
        is_query = self.is_read_only(operation)
        if is_query:  # it cannot change the instance, so skip the cost of hashing and comparing the copy
            return original
        return self._wrap_and_deduplicate(instance, original=original)

    def _reproduces_rejection(self, error: Exception, call: _Call) -> bool:
        is_bug = isinstance(self._initial, StateMachine) and not isinstance(error, Rejected)
        return call.rejection is not None and not is_bug and call.rejection.is_reproduced_by(error)

    def _require_unchanged_class(self, call: _Call) -> None:
        """Raise ``ValueError`` if a call has changed a container of the class. No search can undo that."""
        for name, container, initial_text in self._class_containers:
            if repr(container) != initial_text:
                raise ValueError(
                    f"{self.name}.{call.name} changes the class attribute {name}, which all instances share: "
                    f"assign self.{name} in __init__"
                )

    def _wrap_and_deduplicate(self, instance: object, *, original: _HashableInstance) -> _HashableInstance:
        """Wrap an instance that a call has just run on. Reuse the wrapper of an equal one, to save memory.

        Args:
            original: The instance from which ``instance`` was copied before the call.
        """
        wrapped = _HashableInstance(instance)
        # Wrappers are compared by ``key``, a fingerprint of the instance. Copying alone can reorder a set and
        # thus change that key. So also compare with a copy on which no call has run.
        is_unchanged = wrapped == original or wrapped.key == self._key_of_untouched_copy(original)
        if is_unchanged:
            return original
        if wrapped not in self._known_instances:
            self._known_instances[wrapped] = wrapped
            # The search limits its memory by counting cached states. Count the new instance as the number of
            # states that take about as much memory.
            self._budget.states += _STATES_PER_INSTANCE + _count_items(instance) // _ITEMS_PER_STATE
        return self._known_instances[wrapped]

    def _make_call(self, instance: object, call_index: int) -> object:
        """Make the recorded call with this index on an instance, and return its result.

        Set ``why_unsuitable`` if the call uses the time or timers of a state machine.
        """
        args, kwargs = self._argument_copiers[call_index]()
        try:
            method = getattr(instance, self._calls[call_index].name)
            return method(*args, **kwargs)
        finally:
            # A method that has raised may have used the time too.
            if isinstance(instance, StateMachine) and has_used_time(instance):
                self.why_unsuitable = "it uses the replicated time or timers, which a history does not record"

    def is_read_only(self, operation: Operation) -> bool:
        """Return whether the operation is known to be read-only, which only a state machine's query is."""
        method = getattr(type(self._initial), operation.f, None)
        return isinstance(method, Method) and method.is_query

    def is_unobserved(self, operation: Operation, others: list[Operation]) -> bool:
        """Return False, because any method of an arbitrary class may observe the effect of any other."""
        return False


def _class_containers(instance: object) -> list[tuple[str, object, str]]:
    """Return the name, the value and the repr of each mutable container in a model's class and its bases."""
    if isinstance(instance, StateMachine):  # each instance has its own copy of a field's default
        return []
    return [
        (name, value, repr(value))
        for cls in type(instance).__mro__
        for name, value in vars(cls).items()
        if isinstance(value, list | dict | set | deque) and not name.startswith("__")
    ]


def _create_copier(original: _HashableInstance) -> Callable[[], Any]:
    """Return a function that makes a new copy of the wrapped instance each time it is called."""
    return copier(original.instance)


def _matches_recorded_result(instance: object, result: object, call: _Call) -> bool:
    """Return whether the result that an instance of the model has produced is that of the recorded call."""
    is_different = result != call.result
    if not is_different:
        return True
    if call.repeats_argument and (result is None or result is True):
        return True
    if call.is_from_file and isinstance(result, set | frozenset) and isinstance(call.result, list):
        return sorted(map(msgspec.json.encode, result)) == sorted(map(msgspec.json.encode, call.result))
    # A cluster sends a state machine's results as JSON, so a tuple arrives as a list unless the method's
    # return type declares it. The model's result has not been sent, so compare both as JSON.
    was_encoded = call.is_from_file or isinstance(instance, StateMachine)
    return was_encoded and _as_json(result) == _as_json(call.result)


@contextmanager
def _watching_for_nondeterministic_builtins(on_call: Callable[[], None]) -> Iterator[None]:
    """Call ``on_call`` whenever the body calls a nondeterministic built-in method, such as ``set.pop``.

    This installs a profiler. If the user's own profiler is running, it does nothing.
    """

    def profile(_frame: object, event: str, function: object) -> None:
        if event == "c_call" and _is_nondeterministic(function):
            on_call()

    with ExitStack() as stack:
        if sys.getprofile() is None:
            stack.callback(sys.setprofile, None)
            sys.setprofile(profile)
        yield


def _is_nondeterministic(builtin: object) -> bool:
    """Return whether a built-in method pops an arbitrary item from a set, or draws a random number."""
    owner = getattr(builtin, "__self__", None)
    name = getattr(builtin, "__name__", "")
    if isinstance(owner, set):
        return name == "pop" and len(owner) > 1
    return isinstance(owner, random.Random) and name in ("random", "getrandbits")


def _comparison_key(instance: object) -> Hashable:
    """Return a key that is equal for instances of a model that behave alike."""
    if isinstance(instance, StateMachine):
        attributes = vars(instance)
        # The attributes need not be hashable, so ``_HashedByRepr`` hashes their text and compares them with
        # ``==``. That ignores the order of a dict's keys, which affects iteration, so the repr is compared
        # too. The number of the last event is state that the attributes do not include.
        return _HashedByRepr((attributes, repr(attributes), instance.last_event()))
    return fingerprint(instance)


def _count_items(instance: object) -> int:
    """Return the number of items in the containers among an instance's attributes, to estimate its memory."""
    attributes = getattr(instance, "__dict__", {}).values()
    return sum(len(value) for value in attributes if isinstance(value, list | dict | set | deque))


def _as_json(value: object) -> object:
    """Return a value as it would be after encoding it as JSON and decoding it."""
    return msgspec.json.decode(msgspec.json.encode(value))
