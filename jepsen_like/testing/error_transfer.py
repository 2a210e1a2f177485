"""Copy an exception to another process, so that pytest reports it there as it would report the original.

``describe_error`` returns plain data, and ``rebuild_error`` imports nothing. Pickle cannot do this: it omits
tracebacks and causes, calls constructors with other arguments, and finds classes by name, although a command
has private classes with the same names. tblib's frames lack the first line of their function, its arguments
and the columns, all of which pytest shows.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from types import FrameType, MemberDescriptorType, TracebackType
from typing import Any, Final, NamedTuple

from tercet.sim.testbed.own_code import is_own

__all__ = [
    "ClassDescription", "ErrorDescription", "describe_class", "describe_error", "exception_classes",
    "rebuild_class", "rebuild_error",
]  # fmt: skip

_SCALARS: Final = (type(None), bool, int, float, str, bytes)
_CONTAINERS: Final = (tuple, list, set, frozenset)
_DEPTH_MAX: Final = 4  # of nested containers
_REPR_CHARS_MAX: Final = 2000  # of a variable
_MESSAGE: Final = "_tercet_message"  # the attribute in which a substitute keeps the original's ``str``


class ClassDescription(NamedTuple):
    """An exception class."""

    module: str
    name: str  # the qualified name
    is_shared: bool  # the receiver's class of this name, if it has one, is the same class
    bases: tuple[ClassDescription, ...]


class _Frame(NamedTuple):
    """An entry of a traceback."""

    file: str
    function: str
    first_line: int
    line: int
    end: tuple[int, int, int] | None  # the expression's first column, last line and last column
    module_globals: dict[str, Any]
    arguments: dict[str, Any]
    variables: dict[str, Any]  # the other local variables


class _Error(NamedTuple):
    """An exception. It refers to others by their positions in the ``ErrorDescription``."""

    kind: ClassDescription
    message: str
    args: tuple[Any, ...]
    attributes: dict[str, Any]  # including the notes
    frames: list[_Frame]
    cause: int | None
    context: int | None
    members: list[int]  # of a group


#: The exception comes first, and then all that it refers to.
ErrorDescription = list[_Error]


class _Shown:
    """Prints like an object that stays in the other process."""

    def __init__(self, representation: str, text: str) -> None:
        self._representation = representation
        self._text = text

    def __repr__(self) -> str:
        return self._representation

    def __str__(self) -> str:
        return self._text


def exception_classes() -> set[type[BaseException]]:
    """Return all exception classes that exist now."""
    classes: set[type[BaseException]] = set()
    pending = [BaseException]
    while pending:
        kind = pending.pop()
        if kind not in classes:
            classes.add(kind)
            pending += type.__subclasses__(kind)
    return classes


# -- in the sending process -----------------------------------------------------------------------


def describe_class(kind: type, shared: Collection[type]) -> ClassDescription:
    """Describe an exception class. ``shared`` has the classes that the receiver may have too."""
    bases = tuple(describe_class(base, shared) for base in kind.__bases__ if issubclass(base, BaseException))
    return ClassDescription(str(kind.__module__), kind.__qualname__, kind in shared, bases)


def describe_error(error: BaseException, shared: Collection[type], *, shows_locals: bool) -> ErrorDescription:
    """Describe an exception with its traceback, notes, causes and members.

    Args:
        shared: The classes that the receiver may have too.
        shows_locals: Include all local variables, and not only the arguments.
    """
    errors = [error]
    positions = {id(error): 0}

    def position_of(other: BaseException) -> int:
        if id(other) not in positions:
            positions[id(other)] = len(errors)
            errors.append(other)
        return positions[id(other)]

    description = []
    for current in errors:  # the list grows meanwhile
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        described = _Error(
            kind=describe_class(type(current), shared),
            message=_safely(str, current),
            args=tuple(map(_plain, current.args)),
            attributes={name: _plain(value) for name, value in _attributes(current)},
            frames=list(_describe_frames(current.__traceback__, shows_locals)),
            cause=None if current.__cause__ is None else position_of(current.__cause__),
            context=None if current.__context__ is None else position_of(current.__context__),
            members=[position_of(member) for member in members],
        )
        description.append(described)
    return description


def _attributes(error: BaseException) -> Iterator[tuple[str, object]]:
    """Yield the attributes of an exception, including slots such as ``errno``."""
    yield from vars(error).items()
    for kind in type(error).__mro__:
        for name, member in vars(kind).items():
            # ``obj`` is the subject of an AttributeError. An OSError would print a file name of None.
            if isinstance(member, MemberDescriptorType) and name not in ("obj", "exceptions"):
                value = getattr(error, name, None)
                if value is not None or kind.__module__ != "builtins":
                    yield name, value


def _plain(value: Any, depth: int = 0) -> Any:
    """Return a copy that consists of built-in types and ``_Shown``."""
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind in _CONTAINERS and depth < _DEPTH_MAX:
        return kind(_plain(item, depth + 1) for item in value)
    if kind is dict and depth < _DEPTH_MAX:
        return {_plain(key, depth + 1): _plain(item, depth + 1) for key, item in value.items()}
    return _Shown(_safely(repr, value), _safely(str, value))


def _safely(show: Callable[[object], str], value: object) -> str:
    try:
        return str.__str__(show(value))  # the result may be of a subclass
    except BaseException as error:  # the objects of a dead process raise ``ProcessDied``
        return f"<{type(value).__name__} object, whose {show.__name__}() raised {type(error).__name__}>"


def _variable(value: object) -> _Shown:
    text = _safely(repr, value)
    if len(text) > _REPR_CHARS_MAX:
        text = f"{text[: _REPR_CHARS_MAX // 2]}...{text[-_REPR_CHARS_MAX // 2 :]}"
    return _Shown(text, text)


def _describe_frames(trace: TracebackType | None, shows_locals: bool) -> Iterator[_Frame]:
    while trace is not None:
        frame = trace.tb_frame
        code = frame.f_code
        module_globals = {name: _plain(frame.f_globals.get(name)) for name in ("__name__", "__file__")}
        is_hidden = frame.f_locals.get("__tracebackhide__", frame.f_globals.get("__tracebackhide__"))
        module_globals["__tracebackhide__"] = is_hidden is True
        arguments: dict[str, Any] = {}
        variables: dict[str, Any] = {}
        # pytest shows no other values by default, and a library's ``repr`` may be slow or make a query.
        if is_own(frame) or trace.tb_next is None:
            starred = code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)
            count = code.co_argcount + starred.bit_count()
            for name, value in list(frame.f_locals.items()):
                if name in code.co_varnames[:count]:
                    arguments[name] = _variable(value)
                elif shows_locals and name.isidentifier() and not name.startswith("__"):
                    variables[name] = _variable(value)
        line = trace.tb_lineno or code.co_firstlineno
        end = _end_of_expression(trace)
        yield _Frame(
            code.co_filename,
            code.co_name,
            code.co_firstlineno,
            line,
            end,
            module_globals,
            arguments,
            variables,
        )
        trace = trace.tb_next


def _end_of_expression(trace: TracebackType) -> tuple[int, int, int] | None:
    positions = islice(trace.tb_frame.f_code.co_positions(), max(trace.tb_lasti, 0) // 2, None)
    line, last_line, column, last_column = next(positions, (None, None, None, None))
    if line != trace.tb_lineno or last_line is None or column is None or last_column is None:
        return None
    return column, last_line, last_column


# -- in the receiving process ---------------------------------------------------------------------


def rebuild_error(description: ErrorDescription) -> BaseException:
    """Return a copy of the exception. A class that this process lacks gets a substitute of the same name."""
    copies: dict[int, BaseException] = {}

    def copy_of(position: int) -> BaseException:
        if position not in copies:
            described = description[position]
            copies[position] = _instantiate(described, [copy_of(member) for member in described.members])
        return copies[position]

    for position, described in enumerate(description):
        error = copy_of(position)
        error.__cause__ = None if described.cause is None else copy_of(described.cause)
        error.__context__ = None if described.context is None else copy_of(described.context)
        error.__suppress_context__ = described.attributes["__suppress_context__"]
        error.__traceback__ = _rebuild_traceback(described.frames)
    return copies[0]


@cache  # so that the errors of two runs have the same type
def rebuild_class(described: ClassDescription) -> Any:
    """Return this process's class, or a substitute."""
    if described.is_shared:
        # Not by attribute, because a class need not be in the module that it names, as pytest's ``Failed``.
        matches = [
            kind
            for kind in exception_classes()
            if (kind.__module__, kind.__qualname__) == (described.module, described.name)
            and not hasattr(kind, _MESSAGE)
        ]
        exported = getattr(sys.modules.get(described.module), "__dict__", {}).get(described.name)
        if exported in matches:
            return exported
        if len(matches) == 1:
            return matches[0]
    with suppress(Exception):  # a base may forbid subclasses
        return _substitute(described, tuple(map(rebuild_class, described.bases)))
    return _substitute(described, (_builtin_base(described),))


@cache
def _substitute(described: ClassDescription, bases: tuple[Any, ...]) -> Any:
    def message(error: BaseException) -> str:
        return getattr(error, _MESSAGE) or BaseException.__str__(error)

    namespace = {"__module__": described.module, "__qualname__": described.name, "__str__": message}
    return type(described.name.rpartition(".")[2], bases, namespace | {_MESSAGE: ""})


def _builtin_base(described: ClassDescription) -> Any:
    while not described.is_shared or described.name not in vars(sys.modules["builtins"]):
        described = described.bases[0]
    return vars(sys.modules["builtins"])[described.name]


def _instantiate(described: _Error, members: list[BaseException]) -> BaseException:
    kind = rebuild_class(described.kind)
    with suppress(Exception):  # a class may keep its state in C, as pydantic's does
        error = _fill(kind, described, members)
        if str(error) == described.message:
            return error
    with suppress(Exception):
        return _fill(_substitute(described.kind, (kind,)), described, members)
    base: Any = BaseExceptionGroup if members else _builtin_base(described.kind)
    return _fill(_substitute(described.kind, (base,)), described, members)


def _fill(kind: Any, described: _Error, members: list[BaseException]) -> BaseException:
    """Create an exception without calling ``__init__``, whose arguments are unknown."""
    arguments = (str(described.attributes["message"]), members) if members else ()
    create: Any = BaseExceptionGroup.__new__ if members else kind.__new__
    error: BaseException = create(kind, *arguments)
    error.args = described.args
    for name, value in described.attributes.items():
        with suppress(AttributeError, TypeError):  # it is read-only
            object.__setattr__(error, name, value)
    if hasattr(kind, _MESSAGE):
        vars(error)[_MESSAGE] = described.message
    return error


def _rebuild_traceback(frames: list[_Frame]) -> TracebackType | None:
    trace = None
    for described in reversed(frames):
        frame = _rebuild_frame(described)
        # Without an instruction, a traceback marks no columns.
        instruction = -1 if described.end is None else frame.f_lasti
        trace = TracebackType(trace, frame, instruction, described.line)
    return trace


def _rebuild_frame(described: _Frame) -> FrameType:
    """Return the frame of a generator with the original's name, variables and position in the source."""
    column, last_line, last_column = described.end or (0, described.line, 0)
    module = ast.parse("def function(): yield")
    function: Any = module.body[0]
    function.args.args = [ast.arg(name) for name in described.arguments]
    function.args.kwonlyargs = [ast.arg(name) for name in described.variables]
    function.args.kw_defaults = [None] * len(described.variables)
    node: Any
    for node in ast.walk(function):
        node.lineno = described.line
        node.col_offset = column
        node.end_lineno = last_line
        node.end_col_offset = last_column
    function.lineno = min(described.first_line, described.line)
    function.col_offset = 0
    namespace = dict(described.module_globals)
    exec(compile(module, described.file, "exec"), namespace)
    stub = namespace.pop("function")
    stub.__code__ = stub.__code__.replace(co_name=described.function, co_qualname=described.function)
    generator = stub(**described.arguments, **described.variables)
    next(generator)
    frame: FrameType = generator.gi_frame
    # Closing the generator would clear the variables of its frame.
    namespace["__generator__"] = generator
    return frame
