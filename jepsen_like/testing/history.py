"""Record the calls of a test's programs, and check them for linearizability against a sequential model.

Invocations and returns are numbered in the order in which they happen. A simulation runs one task or thread
at a time, so that order is the real-time order. The search is ``checkers.wgl``; this module adapts calls
and ordinary Python classes to it.
"""

from __future__ import annotations

import inspect
import random
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, ParamSpec, TypeVar

import msgspec

from tercet.core.errors import Rejected
from tercet.core.suggest import unknown_name_message
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import Method
from tercet.sim.testbed.client_calls import format_call, format_value, report_call
from tercet.sim.timeline import TimelineEvent
from tercet.sim.violation import PropertyViolation
from tercet.sim.world.host import CURRENT_PROCESS

from ..checkers.choices import choose, explore
from ..checkers.linearizable import check_linearizable
from ..checkers.models import IMPOSSIBLE, MODELS, Impossible, Model, State, register_state
from ..checkers.verdict import NothingToCheck, Verdict
from ..history.format import Operation, Outcome, Term

__tracebackhide__ = True  # pytest shows only the test's frames

__all__ = ["History", "require_decided"]

P = ParamSpec("P")
R = TypeVar("R")

#: How often a call is repeated to detect that its result is random.
_REPEATS = 4
#: The most runs of one call, over all choices and all states that earlier choices have left possible.
_CHOICES_MAX = 20_000
_REGISTER_ARGUMENTS = {"read": 0, "write": 1, "cas": 2}


def require_decided(verdict: Verdict) -> None:
    """Raise ``RuntimeError`` if the verdict is unknown, so that an unchecked history never passes."""
    if verdict.verdict == "unknown":
        raise RuntimeError(f"the history could not be checked: {verdict.reason}; use fewer concurrent calls")


@dataclass
class _Call:
    host: str
    name: str
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    invoke: int
    returned: int | None = None
    outcome: Outcome = "info"
    result: Any = None
    event: TimelineEvent | None = None  # None outside a simulated test

    def __str__(self) -> str:
        span = f"{self.invoke}..{self.returned or ''}"
        if self.event is not None:
            end = "" if self.returned is None else f"{self.event.end:.6f}"
            span = f"{self.event.at:11.6f}..{end:<9}"
        result = {"ok": format_value(self.result), "fail": "rejected", "info": "unknown"}[self.outcome]
        return f"{span:>8}  {self.host}  {format_call(self.name, self.args, self.kwargs)} -> {result}"


class History:
    """The calls that concurrent programs made to one object. Create it in the test and share it.

    Example::

        history = tercet.History()
        await history.record(db.put, "color", "red")
        assert await history.record(db.get, "color") == "red"
        history.check("kv")
    """

    def __init__(self) -> None:
        self._calls: list[_Call] = []
        self._clock = count(1)

    def __len__(self) -> int:
        return len(self._calls)

    async def record(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run ``await function(*args, **kwargs)``, record it, and return its result or raise its error.

        The operation has the function's name; ``record(db.call, Counter.add, 1)`` records ``add(1)``. A call
        that raises ``Rejected`` had no effect. After any other error, a cancellation or a crash, it may take
        effect at any later time, or never.
        """
        with self._recorded(function, args, kwargs) as returned:
            return returned(await function(*args, **kwargs))  # type: ignore[no-any-return]

    def record_blocking(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like ``record``, for a synchronous function that a thread of a simulated host calls."""
        with self._recorded(function, args, kwargs) as returned:
            return returned(function(*args, **kwargs))  # type: ignore[no-any-return]

    @contextmanager
    def _recorded(
        self, function: Callable[..., object], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Iterator[Callable[[Any], Any]]:
        """Record the call that the body makes. Yield a function that records its result and returns it."""
        name, shown = getattr(function, "__name__", repr(function)), args
        if args and isinstance(args[0], Method):
            name, shown = args[0].name, shown[1:]
        process = CURRENT_PROCESS.get(None)
        host = "" if process is None else process.host.name
        call = _Call(host, name, deepcopy(shown), deepcopy(kwargs), next(self._clock))
        self._calls.append(call)

        def returned(result: Any) -> Any:
            call.outcome, call.returned, call.result = "ok", next(self._clock), deepcopy(result)
            finish(f"-> {format_value(result)}")
            return result

        with report_call(function, args, kwargs) as (call.event, finish):
            try:
                yield returned
            except Rejected:
                call.outcome, call.returned = "fail", next(self._clock)
                raise

    @staticmethod
    def choose(options: Iterable[R]) -> R:
        """In a method of a model, allow any of ``options``. ``check`` tries each of them.

        Raises:
            IndexError: There is no option, so the model cannot serve the call in this state.
            RuntimeError: The caller is not a model that ``check`` runs.
        """
        return choose(options)

    def check(self, model: str | Callable[[], object]) -> None:
        """Check that some sequential order of the calls, consistent with real time, explains all results.

        Args:
            model: A class, such as a ``StateMachine``, that has a method for each recorded name and is
                created without arguments. Or a built-in model: "register" (``read()``, ``write(value)``),
                "cas-register" (also ``cas(expected, new)``), "counter" (``read()``, ``add(n)``),
                or "kv" (``get(key)``, ``put(key, text)``, ``append(key, text)``, ``delete(key)``;
                a missing key reads as None or "").

        Raises:
            PropertyViolation: There is no such order. The message shows the calls that contradict each other.
            ValueError: No call has succeeded, the model lacks a recorded operation, or it cannot explain
                the history and depends on the time or on randomness.
            RuntimeError: The search reached its limits without a verdict.
        """
        if not self._calls:
            raise ValueError("the history is empty: make the calls with `await history.record(...)`")
        if not any(call.outcome == "ok" for call in self._calls):
            raise NothingToCheck(
                f"none of the {len(self)} recorded calls has succeeded, so there is nothing to check: "
                "record a call after the faults have healed"
            )
        checker: Model
        if not isinstance(model, str):
            checker = adapter = _ClassModel(model)
            operations = [adapter.operation(call) for call in self._calls]
        elif model in MODELS:
            checker, unhashable = MODELS[model], list[object]()
            operations = [_builtin_operation(model, call, unhashable) for call in self._calls]
        else:
            raise ValueError(unknown_name_message("model", model, MODELS))
        verdict = check_linearizable(operations, checker)
        if verdict.verdict == "invalid":
            if isinstance(checker, _ClassModel) and checker.limitation:
                raise ValueError(
                    f"the history cannot be checked against {checker.name}, because {checker.limitation}. "
                    "Let a plain class allow several results with tercet.History.choose(options), or "
                    "record calls whose results do not depend on this"
                )
            core = {operation.invoke for operation in verdict.core}
            suspects = [call for call in self._calls if call.invoke in core]
            events = [call.event for call in suspects if call.event is not None]
            for event in events:
                event.is_suspect = True
            numbers = "virtual seconds" if events else "order"
            lines = [
                f"No order of these calls explains their results in the model {checker.name}.",
                f"The numbers give the {numbers} of invocations and returns.",
                *map(str, suspects),
            ]
            if isinstance(checker, _ClassModel) and checker.error:
                lines.append(f"In some order, the model raised {checker.error}")
            raise PropertyViolation("linearizability", "\n".join(lines))
        require_decided(verdict)


def _builtin_operation(model: str, call: _Call, unhashable: list[object]) -> Operation:
    f, args, key = call.name, call.args, ""
    result = call.result if f in ("read", "get", "cas", "add") else None
    if call.kwargs or (not args if model == "kv" else len(args) != _REGISTER_ARGUMENTS.get(f, len(args))):
        raise ValueError(f"the {model} model does not support {format_call(f, args, call.kwargs)}")
    if model == "kv":
        key, args = repr(args[0]), args[1:]
        if f == "delete":
            f, args = "put", ("",)
    else:
        args = tuple(_register_value(one, unhashable) for one in args)
        result = _register_value(result, unhashable) if f == "read" else result
    value = args if len(args) > 1 else next(iter(args), None)
    return Operation(0, f, call.invoke, call.returned, call.outcome, key, value, result)


def _register_value(value: Any, unhashable: list[object]) -> State:
    """Return a value as a register's state. ``unhashable`` collects lists and the like, to number them."""
    try:
        hash(value)
    except TypeError:
        if value not in unhashable:
            unhashable.append(value)
        return Term(f"<value {unhashable.index(value)}>")
    return register_state(value)


class _Hashed:
    """Makes a value hashable. Equal values with different reprs count as distinct, which only costs time."""

    def __init__(self, value: Any, identity: object) -> None:
        self.value, self._identity, self._hash = value, identity, hash(repr(identity))

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Hashed) and self._identity == other._identity


class _ClassModel:
    """A ``Model`` whose states are sets of instances of a class: those that its choices leave possible.

    An operation's value is an index into ``_calls``.
    """

    operations: tuple[str, ...] = ()

    def __init__(self, factory: Callable[[], object]) -> None:
        self.name = getattr(factory, "__name__", repr(factory))
        self.error = ""  # the last exception that a method raised
        self.limitation = ""  # why the model may be unable to explain a correct history
        self._initial = factory()
        self._repeated: set[int] = set()  # calls that were run twice, to detect randomness
        self._calls: list[_Call] = []
        self._indexes: dict[_Hashed, int] = {}

    def operation(self, call: _Call) -> Operation:
        """Convert a call. Equal calls share an index, so the search treats them as interchangeable."""
        same = _Hashed(call, (call.name, call.args, call.kwargs, call.result))
        index = self._indexes.setdefault(same, len(self._calls))
        self._calls.append(call)
        return Operation(0, call.name, call.invoke, call.returned, call.outcome, value=index)

    def validate(self, operation: Operation) -> None:
        if not callable(getattr(self._initial, operation.f, None)):
            raise ValueError(f"the model {self.name} has no method {operation.f!r}")
        if inspect.iscoroutinefunction(getattr(self._initial, operation.f)):
            raise ValueError(f"{self.name}.{operation.f} is async, but a model's methods must be synchronous")

    def initial(self) -> State:
        return frozenset([_state_of(self._initial)])

    def step(self, state: State, operation: Operation) -> State | Impossible:
        assert isinstance(state, frozenset)
        possible: set[State] = set()
        outcomes = (after for before in state for after in explore(partial(self._after, before, operation)))
        for number, after in enumerate(outcomes):
            if number and isinstance(self._initial, StateMachine):  # the search never reconsiders a query
                raise ValueError(
                    f"{self.name} is a StateMachine, but only a plain class may use History.choose"
                )
            if number == _CHOICES_MAX:
                raise RuntimeError(
                    f"the history could not be checked: {self.name}.{operation.f} has more than "
                    f"{_CHOICES_MAX:,} possible outcomes; use fewer options"
                )
            if after is not IMPOSSIBLE:
                possible.add(after)
        return frozenset(possible) or IMPOSSIBLE

    def _detect_randomness(self, state: _Hashed, call: _Call) -> None:
        """Set ``limitation`` if the call chooses in a way that the search cannot enumerate."""

        def on_call(_frame: object, event: str, function: object) -> None:
            # Repeating a call does not reveal ``set.pop``, and reveals a random choice only by chance.
            if event == "c_call":
                owner, name = getattr(function, "__self__", None), getattr(function, "__name__", "")
                is_pop = isinstance(owner, set) and name == "pop" and len(owner) > 1
                if is_pop or (isinstance(owner, random.Random) and name in ("random", "getrandbits")):
                    self.limitation = f"{call.name} is not deterministic"

        def run() -> object:
            instance = deepcopy(state.value)
            return self._run(instance, call), isinstance(instance, StateMachine) and vars(instance)

        with ExitStack() as stack:
            if sys.getprofile() is None:
                stack.callback(sys.setprofile, None)
                sys.setprofile(on_call)
            first = next(explore(run))
        if any(next(explore(run)) != first for _ in range(_REPEATS)):
            self.limitation = f"{call.name} is not deterministic"

    def _after(self, state: _Hashed, operation: Operation) -> State | Impossible:
        assert isinstance(operation.value, int)
        call, instance = self._calls[operation.value], deepcopy(state.value)
        if operation.value not in self._repeated:
            with suppress(Exception):  # the run below reports it
                self._detect_randomness(state, call)
                self._repeated.add(operation.value)
        try:
            result = self._run(instance, call)
        except Exception as error:  # as in a cluster, a failed command changes nothing
            self.error = f"{error!r} in {call.name}"
            return state if operation.outcome == "info" else IMPOSSIBLE
        if operation.outcome == "ok" and result != call.result:
            # The results of a state machine travel as JSON, which turns an undeclared tuple into a list.
            if not isinstance(instance, StateMachine) or _as_json(result) != _as_json(call.result):
                return IMPOSSIBLE
        return state if self.observes(operation) else _state_of(instance)

    def _run(self, instance: object, call: _Call) -> object:
        try:
            return getattr(instance, call.name)(*deepcopy(call.args), **deepcopy(call.kwargs))
        finally:
            if isinstance(instance, StateMachine) and instance._standalone().uses_time:
                self.limitation = "it uses the replicated time or timers, which a history does not record"

    def observes(self, operation: Operation) -> bool:
        method = getattr(type(self._initial), operation.f, None)
        return isinstance(method, Method) and method.is_query

    def unseen(self, operation: Operation, others: list[Operation]) -> bool:
        return False


def _state_of(instance: object) -> _Hashed:
    if isinstance(instance, StateMachine):
        return _Hashed(
            instance, (vars(instance), repr(vars(instance)), instance.last_event())
        )  # repr: dict order
    has_equality = type(instance).__eq__ is not object.__eq__  # such as a dict, which has no attributes
    return _Hashed(instance, (instance if has_equality else None, instance.__getstate__()))


def _as_json(value: object) -> object:
    return msgspec.json.decode(msgspec.json.encode(value))
