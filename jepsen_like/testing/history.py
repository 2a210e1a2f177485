"""Record the calls of a test's programs, and check them for linearizability against a sequential model.

Invocations and returns are numbered in the order in which they happen. A simulation runs one task or thread
at a time, so that order is the real-time order. This module adapts calls to ``checkers.linearizable`` for a
built-in model, and to ``checkers.greedy`` for an ordinary Python class.
"""

from __future__ import annotations

import inspect
import random
import re
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import count
from typing import Any, ParamSpec, TypeVar

import msgspec

from tercet.core.errors import Rejected
from tercet.core.suggest import unknown_name_message
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import Method
from tercet.sim.testbed.client_calls import format_call, format_value, report_call
from tercet.sim.timeline import CallEvent
from tercet.sim.violation import PropertyViolation
from tercet.sim.world.host import CURRENT_PROCESS

from ..checkers.choices import choose, explore
from ..checkers.greedy import search_greedily
from ..checkers.instances import copier, fingerprint
from ..checkers.linearizable import check_linearizable
from ..checkers.models import IMPOSSIBLE, MODELS, Impossible, State, register_state
from ..checkers.verdict import Budget, Limits, NothingToCheck, Verdict
from ..history.format import Operation, Outcome, Term

__tracebackhide__ = True  # pytest shows only the test's frames

__all__ = ["History", "require_decided"]

P = ParamSpec("P")
R = TypeVar("R")

#: How often a call is repeated to detect that its result is random.
_REPEATS = 4
#: The most runs of one call, over all choices and all states that earlier choices have left possible.
_CHOICES_MAX = 20_000
#: The most calls that a violation of a class lists in full. It shows an excerpt of a longer history.
_SUSPECTS_MAX = 15
#: The cached states of a search that take about as much memory as a small instance of a model.
_STATES_PER_INSTANCE = 3
#: The items of a model's containers that take about as much memory as one cached state of a search.
_ITEMS_PER_STATE = 100
_WORD = re.compile(r"[\w.:/-]+")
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
    event: CallEvent | None = None  # None outside a simulated test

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
            PropertyViolation: There is no such order. The message shows the calls that contradict each other,
                or an excerpt of them if the model is a class and there are more than 15.
            ValueError: No call has succeeded, the model lacks a recorded operation, or it cannot explain
                the history and depends on the time or on randomness.
            RuntimeError: The search reached its limits without a verdict. For a class, the message shows the
                first call that it could not explain.
        """
        if not self._calls:
            raise ValueError("the history is empty: make the calls with `await history.record(...)`")
        if not any(call.outcome == "ok" for call in self._calls):
            raise NothingToCheck(
                f"none of the {len(self)} recorded calls has succeeded, so there is nothing to check: "
                "record a call after the faults have healed"
            )
        if isinstance(model, str):
            self._check_builtin(model)
        else:
            self._check_class(model)

    def _check_builtin(self, model: str) -> None:
        if model not in MODELS:
            raise ValueError(unknown_name_message("model", model, MODELS))
        unhashable: list[object] = []
        operations = [_builtin_operation(model, call, unhashable) for call in self._calls]
        verdict = check_linearizable(operations, MODELS[model])
        if verdict.verdict == "invalid":
            raise _violation(model, self._calls_of(verdict.core), [])
        require_decided(verdict)

    def _check_class(self, factory: Callable[[], object]) -> None:
        budget = Budget(Limits())
        model = _ClassModel(factory, budget)
        operations = [model.operation(call) for call in self._calls]
        for operation in operations:
            model.validate(operation)
        operations = [operation for operation in operations if operation.outcome != "fail"]
        finding = search_greedily(operations, model, budget, _readers(self._calls_of(operations)))
        if finding.blocked is None:
            return
        (blocked,) = self._calls_of([finding.blocked])
        if finding.verdict == "unknown":
            raise RuntimeError(
                f"the history could not be checked: {finding.reason}; use fewer concurrent calls, or fewer "
                f"with unknown outcomes. No order that was tried explains this call:\n{blocked}"
            )
        if model.limitation:
            raise ValueError(
                f"the history cannot be checked against {model.name}, because {model.limitation}. "
                "Let a plain class allow several results with tercet.History.choose(options), or "
                "record calls whose results do not depend on this"
            )
        assert blocked.returned is not None
        suspects = [operation for operation in operations if operation.invoke < blocked.returned]
        notes = []
        if len(suspects) > _SUSPECTS_MAX:
            notes.append(
                f"This is an excerpt of the first {len(suspects):,} calls. "
                f"The order that gets furthest cannot explain:\n{blocked}"
            )
            suspects = list(finding.context)
        if model.error:
            notes.append(f"In some order, the model raised {model.error}")
        raise _violation(model.name, self._calls_of(suspects), notes)

    def _calls_of(self, operations: Iterable[Operation]) -> list[_Call]:
        invokes = {operation.invoke for operation in operations}
        return [call for call in self._calls if call.invoke in invokes]


def _violation(model: str, suspects: list[_Call], notes: list[str]) -> PropertyViolation:
    """Mark the calls in the timeline, and return the error that lists them."""
    events = [call.event for call in suspects if call.event is not None]
    for event in events:
        event.is_suspect = True
    numbers = "virtual seconds" if events else "order"
    lines = [
        f"No order of these calls explains their results in the model {model}.",
        f"The numbers give the {numbers} of invocations and returns.",
        *map(str, suspects),
        *notes,
    ]
    return PropertyViolation("linearizability", "\n".join(lines))


def _readers(calls: list[_Call]) -> dict[int, int]:
    """Map each call with an unknown outcome to the first one that returned an argument that only it has.

    The calls are given as indexes. Values are compared by the words of their reprs, so they may be nested.
    """
    if all(call.outcome == "ok" for call in calls):
        return {}
    writers: dict[str, list[int]] = {}
    for index, call in enumerate(calls):
        for word in set(_WORD.findall(repr((call.args, call.kwargs)))):
            writers.setdefault(word, []).append(index)
    readers: dict[int, int] = {}
    for index, call in sorted(enumerate(calls), key=lambda item: item[1].returned or 0):
        if call.returned is None:
            continue
        for word in _WORD.findall(repr(call.result)):
            candidates = writers.get(word, [])
            if len(candidates) != 1:
                continue
            writer = calls[candidates[0]]
            if writer.outcome == "info" and writer.invoke < call.returned:
                readers.setdefault(candidates[0], index)
    return readers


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


class _Instance:
    """An instance of a model that no call changes. Instances with the same key behave alike."""

    __slots__ = ("_hash", "key", "value")

    def __init__(self, value: object) -> None:
        self.value = value
        self.key = _key_of(value)
        self._hash = hash(self.key)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Instance) and self.key == other.key


class _ClassModel:
    """A ``Model`` whose states are sets of instances of a class: those that its choices leave possible.

    An operation's value is an index into ``_calls``.
    """

    operations: tuple[str, ...] = ()

    def __init__(self, factory: Callable[[], object], budget: Budget) -> None:
        self.name = getattr(factory, "__name__", repr(factory))
        self.error = ""  # the last exception that a method raised
        self.limitation = ""  # why the model may be unable to explain a correct history
        self._initial = factory()
        self._repeated: set[int] = set()  # calls that were run twice, to detect randomness
        self._calls: list[_Call] = []
        self._indexes: dict[_Hashed, int] = {}
        self._copy_arguments: list[Callable[[], Any]] = []  # by call; returns its args and kwargs
        self._budget = budget  # is charged for the memory of large instances
        self._instances: dict[_Instance, _Instance] = {}  # the one object that represents all equal ones
        self._copier = lru_cache(maxsize=16)(lambda state: copier(state.value))
        # The key of a copy can differ from that of the original, because a set may change its order.
        self._key_of_copy = lru_cache(maxsize=16)(lambda state: _key_of(self._copier(state)()))

    def operation(self, call: _Call) -> Operation:
        """Convert a call. Equal calls share an index, so the search treats them as interchangeable."""
        same = _Hashed(call, (call.name, call.args, call.kwargs, call.result))
        index = self._indexes.setdefault(same, len(self._calls))
        self._calls.append(call)
        self._copy_arguments.append(copier([list(call.args), dict(call.kwargs)]))
        return Operation(0, call.name, call.invoke, call.returned, call.outcome, value=index)

    def validate(self, operation: Operation) -> None:
        if not callable(getattr(self._initial, operation.f, None)):
            raise ValueError(f"the model {self.name} has no method {operation.f!r}")
        if inspect.iscoroutinefunction(getattr(self._initial, operation.f)):
            raise ValueError(f"{self.name}.{operation.f} is async, but a model's methods must be synchronous")

    def initial(self) -> State:
        return frozenset([_Instance(self._initial)])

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

    def _detect_randomness(self, state: _Instance, index: int) -> None:
        """Set ``limitation`` if the call chooses in a way that the search cannot enumerate."""
        call = self._calls[index]
        copy = self._copier(state)

        def on_call(_frame: object, event: str, function: object) -> None:
            # Repeating a call does not reveal ``set.pop``, and reveals a random choice only by chance.
            if event == "c_call":
                owner, name = getattr(function, "__self__", None), getattr(function, "__name__", "")
                is_pop = isinstance(owner, set) and name == "pop" and len(owner) > 1
                if is_pop or (isinstance(owner, random.Random) and name in ("random", "getrandbits")):
                    self.limitation = f"{call.name} is not deterministic"

        def run() -> object:
            instance = copy()
            return self._run(instance, index), isinstance(instance, StateMachine) and vars(instance)

        with ExitStack() as stack:
            if sys.getprofile() is None:
                stack.callback(sys.setprofile, None)
                sys.setprofile(on_call)
            first = next(explore(run))
        if any(next(explore(run)) != first for _ in range(_REPEATS)):
            self.limitation = f"{call.name} is not deterministic"

    def _after(self, state: _Instance, operation: Operation) -> State | Impossible:
        assert isinstance(operation.value, int)
        call = self._calls[operation.value]
        instance = self._copier(state)()
        if operation.value not in self._repeated:
            with suppress(Exception):  # the run below reports it
                self._detect_randomness(state, operation.value)
                self._repeated.add(operation.value)
        try:
            result = self._run(instance, operation.value)
        except Exception as error:  # as in a cluster, a failed command changes nothing
            self.error = f"{error!r} in {call.name}"
            return state if operation.outcome == "info" else IMPOSSIBLE
        if operation.outcome == "ok" and result != call.result:
            # The results of a state machine travel as JSON, which turns an undeclared tuple into a list.
            if not isinstance(instance, StateMachine) or _as_json(result) != _as_json(call.result):
                return IMPOSSIBLE
        if self.observes(operation):
            return state
        after = _Instance(instance)
        if after == state or after.key == self._key_of_copy(state):
            return state
        if after not in self._instances:
            self._instances[after] = after
            self._budget.states += _STATES_PER_INSTANCE + _count_items(instance) // _ITEMS_PER_STATE
        return self._instances[after]

    def _run(self, instance: object, index: int) -> object:
        args, kwargs = self._copy_arguments[index]()
        try:
            return getattr(instance, self._calls[index].name)(*args, **kwargs)
        finally:
            if isinstance(instance, StateMachine) and instance._standalone().uses_time:
                self.limitation = "it uses the replicated time or timers, which a history does not record"

    def observes(self, operation: Operation) -> bool:
        method = getattr(type(self._initial), operation.f, None)
        return isinstance(method, Method) and method.is_query

    def unseen(self, operation: Operation, others: list[Operation]) -> bool:
        return False


def _key_of(instance: object) -> Hashable:
    if isinstance(instance, StateMachine):
        attributes = vars(instance)
        return _Hashed(None, (attributes, repr(attributes), instance.last_event()))  # repr: dict order
    return fingerprint(instance)


def _count_items(instance: object) -> int:
    attributes = getattr(instance, "__dict__", {}).values()
    return sum(len(part) for part in attributes if isinstance(part, list | dict | set | deque))


def _as_json(value: object) -> object:
    return msgspec.json.decode(msgspec.json.encode(value))
