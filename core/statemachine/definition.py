"""What a machine's class comes to: the types of its fields, and how each method is called from outside."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from functools import lru_cache
from inspect import Parameter, cleandoc, signature
from typing import Any, Final, NamedTuple, cast, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import asdict, astuple

from ..rpc_errors import RpcRejected, Status
from .call_graph import CallGraph
from .codec import Codec, classes_in, json_writer, refuse_keys, sorting_sets
from .declare import Field, Method, StateMachine
from .depth import limit_depth
from .fingerprint import codes_of
from .purity_lint import refuse_outside, reject_varying_defaults
from .source_lint import lint_source

__all__ = ["Definition", "Function", "Scalar", "definition_of"]

_DICTS: Final = (dict, Mapping, MutableMapping)
#: Levels of lists and objects in arguments. Python's own limit depends on who calls: members would disagree.
NESTED_MAX: Final = 100
#: What is no bracket, texts with all that is in them, and then the brackets that open and close.
_BRACKETS: Final = re.compile(r'(?:[^"\[\]{}]++|"(?:[^"\\]++|\\.)*+"?)*+([\[{]*)([\]}]*)', re.DOTALL)


class Function:
    """A method that is called with JSON: a list of arguments, or an object of them by name.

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
                raise TypeError(f"{function.__qualname__}: {one} cannot be sent: name each argument")
            kind = hints.get(one.name, Any)
            fields.append((one.name, kind) if one.default is one.empty else (one.name, kind, one.default))
        self._names = [one.name for one in names]
        self._by_position = all(one.kind is not Parameter.KEYWORD_ONLY for one in names)
        self._in_order = _reader(function, fields, array_like=True)
        self._by_name = _reader(function, fields, array_like=False)
        self.result = hints.get("return", Any)
        self._write = _writer(function, self.result)
        given = [one for _, kind, *_ in fields for one in classes_in(kind)]
        self.graph = CallGraph(machine, function, [*records, *given])
        self.run = limit_depth(self.graph)
        shown = ", ".join(str(one.replace(annotation=_Shown(hints.get(one.name, Any)))) for one in names)
        self.signature = f"({shown})" + (f" -> {_Shown(self.result)!r}" if "return" in hints else "")

    def call(self, machine: StateMachine, arguments: str) -> bytes:
        """Call the method; its answer as JSON. Raises what it raises, and as ``read``."""
        given = self.read(arguments)
        if self._by_position:
            return self._write(self.run(machine, *astuple(given)))
        return self._write(self.run(machine, **asdict(given)))

    def read(self, arguments: str) -> msgspec.Struct:
        """The arguments as fields; raises ``RpcError`` with what is wrong."""
        if len(arguments) > NESTED_MAX and _is_too_deep(arguments):
            text = f"{self.function.__qualname__}{self.signature}: nested more than {NESTED_MAX} levels deep"
            raise RpcRejected(Status.INVALID_ARGUMENT, text)
        by_name = arguments[:1] != "[" and arguments.lstrip()[:1] == "{"
        try:
            found: msgspec.Struct = (self._by_name if by_name else self._in_order)(arguments or "[]")
        except msgspec.DecodeError as problem:
            wrong = str(problem) if by_name else self._named(arguments or "[]") or problem
            text = f"{self.function.__qualname__}{self.signature}: {wrong}"
            raise RpcRejected(Status.INVALID_ARGUMENT, text) from None
        return found

    def _named(self, arguments: str) -> str:
        """What is wrong with a list of arguments, by name instead of place; "": it is no list."""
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
    """A field that is written whole."""

    row: bytes  # its name
    codec: Codec
    default: bytes  # as written


class Definition:
    """One class: its ``fields``, its ``tables`` (fields of type dict), its methods."""

    def __init__(self, machine: type[StateMachine]) -> None:
        self.machine = machine
        self.name = machine.machine_name
        self.version = machine.machine_version
        self.codes = codes_of(machine)
        self.description = cleandoc(machine.__doc__ or "")
        self.fields: dict[str, Scalar] = {}
        self.plain: dict[str, type] = {}  # fields whose values are numbers, text and the like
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
                refuse_outside(function)
                reject_varying_defaults(function)
            for kind in graph.classes:
                reject_varying_defaults(kind)
            lint_source(graph, replicated=replicated)

    def _add_field(self, name: str, kind: Any, default: Any) -> None:
        where = f"{self.machine.__name__}.{name}"
        try:
            if get_origin(kind) in _DICTS or kind in _DICTS:
                self.tables[name] = Codec(tuple.__class_getitem__(get_args(kind) or (Any, Any)))
                if default:
                    raise TypeError("a dict begins empty; fill it by a command")
            else:
                codec = Codec(kind)
                if codec.plain is not None:
                    self.plain[name] = codec.plain
                self.fields[name] = Scalar(name.encode(), codec, codec.encode(default))
        except (TypeError, ValueError, msgspec.MsgspecError) as problem:
            raise TypeError(f"{where} cannot be replicated: {problem}") from None

    def function(self, method: str, version: int) -> Function:
        """What a method did while ``version`` was in force; ``KeyError``: there is no such method."""
        found = self._functions.get((method, version))
        if found is None:
            one = self.methods[method]
            later = [until for until in one.earlier if version < until]
            found = Function(one.earlier[min(later)] if later else one.function, self.machine, self._records)
            self._functions[method, version] = found
        return found


def _is_too_deep(json: str) -> bool:
    """More than ``NESTED_MAX`` lists and objects are open at once."""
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
    """Read a class; raises ``TypeError`` with what cannot be replicated or called, and what to do."""
    if not (isinstance(machine, type) and issubclass(machine, StateMachine)):
        raise TypeError(f"need a class made from tercet.StateMachine, such as Counter, got {machine!r}")
    checked: Definition = _checked(cast(Any, machine))
    return checked


@lru_cache  # simulations ask again for each world
def _checked(machine: Any) -> Definition:
    if machine.__init__ is not object.__init__:
        raise TypeError(
            f"{machine.__name__} has an __init__ (@dataclass makes one, too), which would run again whenever"
            " a member starts, and hide the state that it has: give fields their first value in the class, as"
            " in value: int = 0"
        )
    definition = Definition(machine)
    definition.lint()
    return definition


def _hints(owner: Any, name: str) -> dict[str, Any]:
    try:
        return get_type_hints(owner, include_extras=True)
    except NameError as problem:
        text = f"{name}: a type cannot be found ({problem}); define it at the top of the file"
        raise TypeError(text) from None


def _reader(function: Callable[..., Any], fields: list[Any], *, array_like: bool) -> Callable[[str], Any]:
    try:
        for _, kind, *_ in fields:
            refuse_keys(kind)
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
        raise TypeError(f"{function.__qualname__}: its answer cannot be sent as JSON: {problem}") from None


class _Shown:
    """A type as people write it."""

    def __init__(self, kind: Any) -> None:
        self._text = str(kind) if get_args(kind) else getattr(kind, "__name__", str(kind))

    def __repr__(self) -> str:
        return "None" if self._text == "NoneType" else re.sub(r"(?:\w+\.)+(?=\w)", "", self._text)
