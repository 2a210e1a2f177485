"""Introspect a state machine class: the types of its fields and the calling convention of its methods."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from functools import lru_cache
from inspect import Parameter, cleandoc, signature
from types import FrameType
from typing import Any, Final, NamedTuple, cast, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import asdict, astuple

from ..rpc_errors import RpcRejected, Status
from .call_graph import CallGraph, nested_code
from .codec import Codec, check_json_keys, classes_in, json_writer, sorting_sets
from .declare import Field, Method, StateMachine
from .fingerprint import fingerprints_of
from .purity_lint import reject_impure_calls, reject_varying_defaults
from .round_trip import EXACT_IN_JSON, check_round_trip
from .source_lint import lint_source

__all__ = ["DEPTH_MAX", "Definition", "Function", "Scalar", "definition_of", "unchecked_definition_of"]

_DICTS: Final = (dict, Mapping, MutableMapping)
#: Maximum nesting of arguments. Python's own limit depends on the call stack, so members could disagree.
NESTED_MAX: Final = 100
#: Skips non-bracket characters and whole strings, then captures runs of opening and closing brackets.
_BRACKETS: Final = re.compile(r'(?:[^"\[\]{}]++|"(?:[^"\\]++|\\.)*+"?)*+([\[{]*)([\]}]*)', re.DOTALL)


class Function:
    """A method that is called with JSON: a list of positional arguments or an object of named ones.

    Args:
        records: the classes in the types of the fields of ``machine``.
    """

    def __init__(
        self, function: Callable[..., Any], machine: type[StateMachine], records: Iterable[type]
    ) -> None:
        self.function = function
        hints = _hints(function, function.__qualname__)
        names = list(signature(function).parameters.values())[1:]
        fields: list[Any] = []
        for one in names:
            if one.kind not in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
                raise TypeError(
                    f"{function.__qualname__}: the parameter {one} is not supported: name each argument"
                )
            kind = hints.get(one.name, Any)
            fields.append((one.name, kind) if one.default is one.empty else (one.name, kind, one.default))
        self._names = [one.name for one in names]
        self._by_position = all(one.kind is not Parameter.KEYWORD_ONLY for one in names)
        self._in_order = _reader(function, fields, array_like=True)
        self._by_name = _reader(function, fields, array_like=False)
        self.result = hints.get("return", Any)
        self._write = _writer(function, self.result)
        self._read_result = msgspec.json.Decoder(self.result).decode
        #: The types of results that need no round-trip check.
        self._exact = EXACT_IN_JSON if self.result is Any else [k for k in EXACT_IN_JSON if k is self.result]
        given = [one for _, kind, *_ in fields for one in classes_in(kind)]
        self.graph = CallGraph(machine, function, [*records, *given])
        self.run = limit_depth(self.graph)
        shown = ", ".join(str(one.replace(annotation=_TypeRepr(hints.get(one.name, Any)))) for one in names)
        self.signature = f"({shown})" + (f" -> {_TypeRepr(self.result)!r}" if "return" in hints else "")

    def call(self, machine: StateMachine, arguments: str, strict: bool = False) -> bytes:
        """Call the method and return its result as JSON. Propagates its exceptions and those of ``read``.

        Args:
            strict: reject a result that the caller would decode as another value (apply version 3).
        """
        given = self.read(arguments)
        result = (
            self.run(machine, *astuple(given)) if self._by_position else self.run(machine, **asdict(given))
        )
        if type(result) in self._exact:
            return msgspec.json.encode(result)
        data = self._write(result)
        if strict:
            what = f"the result of {self.function.__qualname__}"
            try:
                check_round_trip(result, self._read_result(data), what)
            except msgspec.ValidationError as problem:
                raise TypeError(f"{what} does not have its declared type as JSON: {problem}") from None
        return data

    def read(self, arguments: str) -> msgspec.Struct:
        """Decode the arguments into a struct. Raises ``RpcError`` if they are invalid."""
        if len(arguments) > NESTED_MAX and _is_too_deep(arguments):
            text = f"{self.function.__qualname__}{self.signature}: nested more than {NESTED_MAX} levels deep"
            raise RpcRejected(Status.INVALID_ARGUMENT, text)
        by_name = arguments[:1] != "[" and arguments.lstrip()[:1] == "{"
        try:
            found: msgspec.Struct = (self._by_name if by_name else self._in_order)(arguments or "[]")
        except msgspec.DecodeError as problem:
            wrong = str(problem) if by_name else self._describe_error(arguments or "[]") or problem
            text = f"{self.function.__qualname__}{self.signature}: {wrong}"
            raise RpcRejected(Status.INVALID_ARGUMENT, text) from None
        return found

    def _describe_error(self, arguments: str) -> str:
        """Describe the error in an argument list by parameter name; return "" if it is not a list."""
        try:
            given = msgspec.json.decode(arguments, type=list[msgspec.Raw])
            if len(given) > len(self._names):
                return f"got {len(given)} arguments, at most {len(self._names)} expected"
            self._by_name(msgspec.json.encode(dict(zip(self._names, given, strict=False))).decode())
        except msgspec.ValidationError as problem:
            return str(problem)
        except msgspec.DecodeError:
            pass
        return ""


class Scalar(NamedTuple):
    """A field that is stored in a single row."""

    row: bytes  # the row key
    codec: Codec
    default: bytes  # encoded


class Definition:
    """One state machine class: its ``fields``, its ``tables`` (dict fields) and its methods."""

    def __init__(self, machine: type[StateMachine]) -> None:
        self.machine = machine
        self.name = machine.machine_name
        self.version = machine.machine_version
        self.fingerprints = fingerprints_of(machine)
        self.description = cleandoc(machine.__doc__ or "")
        self.fields: dict[str, Scalar] = {}
        self.plain: dict[str, type] = {}  # fields of primitive types
        self.tables: dict[str, Codec] = {}
        self.methods: dict[str, Method[..., Any]] = {}
        self._functions: dict[tuple[str, int], Function] = {}
        self._records: list[type] = []
        hints = _hints(machine, machine.__name__)
        members = {name: value for base in reversed(machine.__mro__) for name, value in vars(base).items()}
        for name, value in members.items():
            if isinstance(value, Method):
                self.methods[name] = value
            elif isinstance(value, Field):
                self._add_field(name, hints[name], value.default)
                self._records += classes_in(hints[name])
        self._upgrade_graph = CallGraph(machine, machine.upgrade, self._records)
        #: ``StateMachine.upgrade`` as a function of the instance and the version.
        self.upgrade = limit_depth(self._upgrade_graph)

    def lint(self) -> None:
        """Raise ``TypeError`` if a method visibly depends on anything but its arguments and the fields."""
        graphs = [(self._upgrade_graph, True)]
        for name, method in self.methods.items():
            for version in (self.version, *(until - 1 for until in method.earlier)):
                graphs.append((self.function(name, version).graph, not method.is_query))
        for graph, replicated in graphs:
            for function in graph.functions:
                reject_impure_calls(function)
                reject_varying_defaults(function)
            for kind in graph.classes:
                reject_varying_defaults(kind)
            lint_source(graph, replicated=replicated)

    def _add_field(self, name: str, kind: Any, default: Any) -> None:
        where = f"{self.machine.__name__}.{name}"
        try:
            if get_origin(kind) in _DICTS or kind in _DICTS:
                self.tables[name] = Codec(tuple.__class_getitem__(get_args(kind) or (Any, Any)), where)
                if default:
                    raise TypeError("a dict must start empty; fill it in a command")
            else:
                codec = Codec(kind, where)
                if codec.plain is not None:
                    self.plain[name] = codec.plain
                self.fields[name] = Scalar(name.encode(), codec, codec.encode(default))
        except (TypeError, ValueError, msgspec.MsgspecError) as problem:
            raise TypeError(f"{where} cannot be replicated: {problem}") from None

    def __deepcopy__(self, memo: object) -> Definition:
        return self  # copies of an instance share the definition of their class

    def function(self, method: str, version: int) -> Function:
        """Return the implementation of a method at ``version``. Raises ``KeyError`` for an unknown method."""
        found = self._functions.get((method, version))
        if found is None:
            one = self.methods[method]
            later = [until for until in one.earlier if version < until]
            found = Function(one.earlier[min(later)] if later else one.function, self.machine, self._records)
            self._functions[method, version] = found
        return found


def _is_too_deep(json: str) -> bool:
    """Return whether lists and objects are nested more than ``NESTED_MAX`` levels deep."""
    if json.count("[") + json.count("{") <= NESTED_MAX:
        return False
    depth = 0
    for found in _BRACKETS.finditer(json):
        depth += len(found[1])
        if depth > NESTED_MAX:
            return True
        depth -= len(found[2])
    return False


def definition_of(machine: type[StateMachine]) -> Definition:
    """Validate a class and return its definition. Raises ``TypeError`` with the problem and a fix."""
    if not (isinstance(machine, type) and issubclass(machine, StateMachine)):
        raise TypeError(f"expected a subclass of tercet.StateMachine, got {machine!r}")
    checked: Definition = _checked(cast(Any, machine))
    return checked


@lru_cache
def unchecked_definition_of(machine: Any) -> Definition:
    """Return the definition of a class without the determinism lint, for an instance outside a cluster."""
    return Definition(machine)


@lru_cache  # simulations call this for every world
def _checked(machine: Any) -> Definition:
    if machine.__init__ is not object.__init__:
        raise TypeError(
            f"{machine.__name__} has an __init__ (@dataclass generates one too), which would run at every "
            "member start and hide the stored state: set initial values in the class, as in value: int = "
            "0"
        )
    definition = Definition(machine)
    definition.lint()
    return definition


def _hints(owner: Any, name: str) -> dict[str, Any]:
    try:
        return get_type_hints(owner, include_extras=True)
    except NameError as problem:
        text = f"{name}: cannot resolve a type annotation ({problem}); define the type at module level"
        raise TypeError(text) from None


def _reader(function: Callable[..., Any], fields: list[Any], *, array_like: bool) -> Callable[[str], Any]:
    try:
        for _, kind, *_ in fields:
            check_json_keys(kind)
        arguments = msgspec.defstruct(
            "Arguments", fields, array_like=array_like, forbid_unknown_fields=True, kw_only=True
        )
        return sorting_sets(msgspec.json.Decoder(arguments).decode, arguments)
    except (TypeError, ValueError) as problem:
        raise TypeError(f"{function.__qualname__}: its arguments cannot be sent as JSON: {problem}") from None


def _writer(function: Callable[..., Any], kind: Any) -> Callable[[Any], bytes]:
    try:
        return json_writer(kind)
    except TypeError as problem:
        raise TypeError(f"{function.__qualname__}: its result cannot be sent as JSON: {problem}") from None


class _TypeRepr:
    """Formats a type as it is written in source code."""

    def __init__(self, kind: Any) -> None:
        self._text = str(kind) if get_args(kind) else getattr(kind, "__name__", str(kind))

    def __repr__(self) -> str:
        return "None" if self._text == "NoneType" else re.sub(r"(?:\w+\.)+(?=\w)", "", self._text)


#: Nested calls of a command's own functions, the command included.
DEPTH_MAX: Final = 1000
#: Added to Python's recursion limit, which also counts the C functions between those calls.
_HEADROOM: Final = 5 * DEPTH_MAX
#: These have a frame in Python 3.11, but not in later versions.
_COMPREHENSIONS: Final = ("<listcomp>", "<setcomp>", "<dictcomp>")


class _TooDeep(BaseException):
    """Unwinds the command."""


def limit_depth(graph: CallGraph) -> Callable[..., Any]:
    """Return the root of ``graph``, wrapped to raise ``RpcRejected`` beyond ``DEPTH_MAX`` if it recurses.

    Python's recursion limit cannot decide a result: it includes the frames of the caller, of signal handlers
    and of some C functions, depending on how often the code has run. So a command whose call graph has a
    cycle runs with a profile hook that counts only the frames of that graph, and with a recursion limit far
    above them. Other commands run without the hook.
    """
    function: Callable[..., Any] = graph.root
    if not graph.is_recursive():
        return function
    codes = [code for one in graph.functions for code in nested_code(one.__code__)]
    counted = {id(code) for code in codes if code.co_name not in _COMPREHENSIONS}

    def limited(*args: Any, **kwargs: Any) -> Any:
        depth = 0

        def count(frame: FrameType, event: str, _: Any) -> None:
            nonlocal depth
            if id(frame.f_code) in counted:
                depth += (event == "call") - (event == "return")
                if depth > DEPTH_MAX:
                    raise _TooDeep  # Python removes the hook, so ``depth`` keeps this value

        profiler: Any = sys.getprofile()
        limit = sys.getrecursionlimit()
        sys.setrecursionlimit(limit + _HEADROOM)
        sys.setprofile(count)
        try:
            result = function(*args, **kwargs)
            if depth <= DEPTH_MAX:
                return result
        except BaseException:
            if depth <= DEPTH_MAX:
                raise
        finally:
            if profiler is None or callable(profiler):
                sys.setprofile(profiler)
            else:
                profiler.enable()  # cProfile
            sys.setrecursionlimit(limit)
        # Whatever the command has made of ``_TooDeep`` is dropped.
        text = f"{function.__qualname__} exceeds the limit of {DEPTH_MAX:,} nested calls"
        raise RpcRejected(Status.RESOURCE_EXHAUSTED, text)

    return limited
