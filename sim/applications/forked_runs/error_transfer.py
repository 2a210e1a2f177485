"""Copy an exception to another process, so that pytest reports it there as it would report the original.

``describe_error`` returns plain data, and ``rebuild_error`` imports nothing. Pickle cannot do this: it omits
tracebacks and causes, calls constructors with other arguments, and finds classes by name, although a command
has private classes with the same names. tblib's frames lack the first line of their function, its arguments
and the columns, all of which pytest shows.

The sender is a forked child that has run a test, and the receiver is the user's pytest process. A class is
*common* if it existed before the first run, so that the receiver probably has it too. For any other class,
the receiver creates a *substitute*: a new class with the same name, whose instances print the original's
message.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from types import CodeType, FrameType, MemberDescriptorType, TracebackType
from typing import Any, Final, NamedTuple, cast

from ...testbed.own_code import is_own

_SCALARS: Final = (type(None), bool, int, float, str, bytes)
_CONTAINERS: Final = (tuple, list, set, frozenset)
_CONTAINER_DEPTH_MAX: Final = 4
_REPR_CHARS_MAX: Final = 2000  # of a variable
_INSTRUCTION_BYTES: Final = 2  # the size of a bytecode instruction
_MESSAGE_ATTRIBUTE: Final = "_tercet_message"  # in which a substitute keeps the original's ``str``


class ClassDescription(NamedTuple):
    """An exception class."""

    module: str
    name: str  # the qualified name
    is_common: bool  # the receiver's class of this name, if it has one, is the same class
    bases: tuple[ClassDescription, ...]


class _ExpressionSpan(NamedTuple):
    """The extent of the expression that a frame was evaluating. It starts in the frame's current line."""

    column: int
    last_line: int
    last_column: int


class _DescribedFrame(NamedTuple):
    """An entry of a traceback."""

    file: str
    function: str
    first_line: int  # of the function
    line: int
    span: _ExpressionSpan | None  # None if it is unknown
    module_globals: dict[str, Any]
    arguments: dict[str, Any]
    variables: dict[str, Any]  # the other local variables


class _DescribedError(NamedTuple):
    """An exception. It refers to others by their positions in the ``ErrorDescription``."""

    kind: ClassDescription
    message: str
    args: tuple[Any, ...]
    attributes: dict[str, Any]  # including the notes
    frames: list[_DescribedFrame]
    cause: int | None
    context: int | None
    members: list[int]  # of a group


#: The exception comes first, and then all that it refers to.
ErrorDescription = list[_DescribedError]


class _Placeholder:
    """Stands in for an object that is not transferred. It has the same ``repr`` and ``str``."""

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
            # ``kind.__subclasses__()`` could find an attribute that the class itself has defined.
            pending += type.__subclasses__(kind)
    return classes


# -- in the sending process -----------------------------------------------------------------------


def describe_class(kind: type, common: Collection[type]) -> ClassDescription:
    """Describe an exception class. ``common`` has the classes that the receiver may have too."""
    bases = tuple(describe_class(base, common) for base in kind.__bases__ if issubclass(base, BaseException))
    return ClassDescription(str(kind.__module__), kind.__qualname__, kind in common, bases)


def describe_error(error: BaseException, common: Collection[type], *, shows_locals: bool) -> ErrorDescription:
    """Describe an exception with its traceback, notes, causes and members.

    The result is a flat list in which the exceptions refer to each other by index, because causes and
    contexts can form cycles.

    Args:
        common: The classes that the receiver may have too.
        shows_locals: Include all local variables, and not only the arguments.
    """
    numbering = _ErrorNumbering(error)
    description: ErrorDescription = []
    # Describing an exception numbers those that it refers to, so ``numbering.errors`` grows in this loop.
    while len(description) < len(numbering.errors):
        current = numbering.errors[len(description)]
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        described = _DescribedError(
            kind=describe_class(type(current), common),
            message=_safe_text(str, current),
            args=tuple(map(_picklable_copy, current.args)),
            attributes={name: _picklable_copy(value) for name, value in _attributes_and_slots(current)},
            frames=list(_describe_frames(current.__traceback__, shows_locals)),
            cause=None if current.__cause__ is None else numbering.position_of(current.__cause__),
            context=None if current.__context__ is None else numbering.position_of(current.__context__),
            members=[numbering.position_of(member) for member in members],
        )
        description.append(described)
    return description


class _ErrorNumbering:
    """Assigns each exception its position in an ``ErrorDescription``."""

    def __init__(self, first: BaseException) -> None:
        #: The exceptions so far, in the order of their positions.
        self.errors = [first]
        #: The positions by ``id``, because an exception may be unhashable or equal to another one.
        self._positions = {id(first): 0}

    def position_of(self, error: BaseException) -> int:
        """Return the position of an exception. Append it to ``errors`` if it is new."""
        if id(error) not in self._positions:
            self._positions[id(error)] = len(self.errors)
            self.errors.append(error)
        return self._positions[id(error)]


def _attributes_and_slots(error: BaseException) -> Iterator[tuple[str, object]]:
    """Yield the attributes of an exception, including slots such as ``errno``."""
    yield from vars(error).items()
    for defining_class, name in _slots_of(type(error)):
        # ``obj`` is the object on which an AttributeError occurred, which pytest does not show.
        # ``exceptions`` holds the members of a group, which are described separately.
        if name in ("obj", "exceptions"):
            continue
        value = getattr(error, name, None)
        # A slot of a built-in class reads as None while it is unset. Leave it unset in the copy too: an
        # OSError whose ``filename`` has been set to None prints "None" in its message.
        is_unset = value is None and defining_class.__module__ == "builtins"
        if not is_unset:
            yield name, value


def _slots_of(kind: type) -> Iterator[tuple[type, str]]:
    """Yield the defining class and the name of each slot of a class, including the inherited ones."""
    for defining_class in kind.__mro__:
        for name, member in vars(defining_class).items():
            if isinstance(member, MemberDescriptorType):
                yield defining_class, name


def _picklable_copy(value: Any, depth: int = 0) -> Any:
    """Return a picklable copy of a value, in which each object that is not built in is a ``_Placeholder``.

    Args:
        depth: The number of containers around the value. A container that is nested too deeply becomes a
            placeholder too, which ends the recursion if it contains itself.
    """
    # Compare exact types, because the receiver may be unable to unpickle a subclass.
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind in _CONTAINERS and depth < _CONTAINER_DEPTH_MAX:
        return kind(_picklable_copy(item, depth + 1) for item in value)
    if kind is dict and depth < _CONTAINER_DEPTH_MAX:
        return {
            _picklable_copy(key, depth + 1): _picklable_copy(item, depth + 1) for key, item in value.items()
        }
    return _Placeholder(_safe_text(repr, value), _safe_text(str, value))


def _safe_text(show: Callable[[object], str], value: object) -> str:
    """Return ``show(value)``, where ``show`` is ``str`` or ``repr``. If that raises, return a description."""
    try:
        return str.__str__(show(value))  # converts a subclass of ``str``, which may not be picklable
    except BaseException as error:  # the objects of a dead process raise ``ProcessDied``
        return f"<{type(value).__name__} object, whose {show.__name__}() raised {type(error).__name__}>"


def _describe_variable(value: object) -> _Placeholder:
    """Return a placeholder that prints as the value's ``repr``. A long text is shortened in the middle."""
    text = _safe_text(repr, value)
    if len(text) > _REPR_CHARS_MAX:
        half = _REPR_CHARS_MAX // 2
        text = f"{text[:half]}...{text[-half:]}"
    return _Placeholder(representation=text, text=text)


def _describe_frames(trace: TracebackType | None, shows_locals: bool) -> Iterator[_DescribedFrame]:
    """Yield a description of each entry of a traceback, from the outermost to the innermost."""
    while trace is not None:
        frame = trace.tb_frame
        code = frame.f_code
        module_globals = _globals_for_pytest(frame)
        arguments: dict[str, Any] = {}
        variables: dict[str, Any] = {}
        # Describe variables only in the user's own frames and in the innermost one. By default, pytest shows
        # no others, and the ``repr`` of a library's object may be slow or even run a query.
        is_innermost = trace.tb_next is None
        if is_own(frame) or is_innermost:
            arguments, variables = _describe_locals(frame, shows_locals)
        yield _DescribedFrame(
            file=code.co_filename,
            function=code.co_name,
            first_line=code.co_firstlineno,
            line=trace.tb_lineno or code.co_firstlineno,
            span=_expression_span(trace),
            module_globals=module_globals,
            arguments=arguments,
            variables=variables,
        )
        trace = trace.tb_next


def _describe_locals(frame: FrameType, shows_locals: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return placeholders by name for a frame's arguments, and for its other local variables.

    Args:
        shows_locals: Whether pytest runs with ``--showlocals``. If not, the second dict is empty.
    """
    arguments = {}
    variables = {}
    argument_names = _argument_names(frame.f_code)
    for name, value in list(frame.f_locals.items()):
        if name in argument_names:
            arguments[name] = _describe_variable(value)
        # Skip names such as ``@py_assert1``, which pytest's rewritten assertions create, and special ones
        # such as ``__tracebackhide__``.
        elif shows_locals and name.isidentifier() and not name.startswith("__"):
            variables[name] = _describe_variable(value)
    return arguments, variables


def _globals_for_pytest(frame: FrameType) -> dict[str, Any]:
    """Return the global variables of a frame that pytest reads when it prints a traceback.

    pytest omits a frame if ``__tracebackhide__`` is set in its locals or globals. The copy of a frame does
    not get that local variable, so the result has the setting as a global in both cases.
    """
    module_globals = {name: _picklable_copy(frame.f_globals.get(name)) for name in ("__name__", "__file__")}
    is_module_hidden = frame.f_globals.get("__tracebackhide__")
    is_hidden = frame.f_locals.get("__tracebackhide__", is_module_hidden)
    # The setting may also be a function, which cannot be sent to another process. Such a frame is shown.
    module_globals["__tracebackhide__"] = is_hidden is True
    return module_globals


def _argument_names(code: CodeType) -> tuple[str, ...]:
    """Return the names of the variables that pytest shows as a function's arguments."""
    # The arguments come first in ``co_varnames``. Their order is positional, keyword-only, ``*args``,
    # ``**kwargs``.
    count = code.co_argcount + code.co_kwonlyargcount
    if code.co_flags & inspect.CO_VARARGS:
        count += 1
    if code.co_flags & inspect.CO_VARKEYWORDS:
        count += 1
    return code.co_varnames[:count]


def _expression_span(trace: TracebackType) -> _ExpressionSpan | None:
    """Return the extent of the expression that raised in a traceback entry, or None if it is unknown."""
    # ``tb_lasti`` is the offset in bytes of the instruction that raised, or -1 if there is none.
    instruction_index = max(trace.tb_lasti, 0) // _INSTRUCTION_BYTES
    positions = trace.tb_frame.f_code.co_positions()  # one for each instruction
    position = next(islice(positions, instruction_index, None), None)
    if position is None:
        return None
    line, last_line, column, last_column = position
    # The span must start in the traceback's line. Python omits the columns of some instructions.
    if line != trace.tb_lineno or last_line is None or column is None or last_column is None:
        return None
    return _ExpressionSpan(column, last_line, last_column)


# -- in the receiving process ---------------------------------------------------------------------


def rebuild_error(description: ErrorDescription) -> BaseException:
    """Return a copy of the exception. A class that this process lacks gets a substitute of the same name.

    ``description`` is a list. Its first item describes the exception itself, and the others its causes,
    contexts and members. The items refer to each other by their positions.
    """
    copies: dict[int, BaseException] = {}

    def copy_of(position: int) -> BaseException:
        # Create each exception only once. A group needs its members when it is created, so they come first.
        if position not in copies:
            described = description[position]
            members = [copy_of(member) for member in described.members]
            copies[position] = _create_closest_copy(described, members)
        return copies[position]

    # Causes and contexts can form cycles, so they are linked here and not in ``copy_of``.
    for position, described in enumerate(description):
        error = copy_of(position)
        error.__cause__ = None if described.cause is None else copy_of(described.cause)
        error.__context__ = None if described.context is None else copy_of(described.context)
        # Assigning ``__cause__`` has set this flag, so restore the original's value.
        error.__suppress_context__ = described.attributes["__suppress_context__"]
        error.__traceback__ = _rebuild_traceback(described.frames)
    return copies[0]


@cache  # so that the errors of two runs have the same type
def rebuild_class(described: ClassDescription) -> Any:
    """Return the described exception class if this process has it, and otherwise a substitute for it."""
    if described.is_common:  # otherwise, a class with that name in this process may be an unrelated one
        existing = _find_existing_class(described)
        if existing is not None:
            return existing
    # Prefer a substitute with the original's bases, so that ``isinstance`` works as before. If Python rejects
    # those, for example because one forbids subclasses, use only a built-in base.
    with suppress(Exception):
        bases = tuple(rebuild_class(base) for base in described.bases)
        return _substitute_class(described, bases)
    return _substitute_class(described, (_nearest_builtin_base(described),))


def _find_existing_class(described: ClassDescription) -> Any:
    """Return this process's exception class with the described name. None if it is missing or ambiguous."""
    # Search all exception classes, because a class may be missing from the module that its ``__module__``
    # names. For example, pytest's ``Failed`` claims to be in ``builtins``.
    matches = []
    for kind in exception_classes():
        has_same_name = kind.__module__ == described.module and kind.__qualname__ == described.name
        if has_same_name and not _is_substitute(kind):
            matches.append(kind)
    # If several classes have the name, prefer the one that the module exports under it. The module is None if
    # this process has not imported it.
    module = sys.modules.get(described.module)
    exported = getattr(module, "__dict__", {}).get(described.name)
    if exported in matches:
        return exported
    if len(matches) == 1:
        return matches[0]
    return None


def _is_substitute(kind: type) -> bool:
    return hasattr(kind, _MESSAGE_ATTRIBUTE)


@cache
def _substitute_class(described: ClassDescription, bases: tuple[Any, ...]) -> Any:
    """Create a stand-in for an exception class of another process. It has that class's name and module.

    It lacks the original's ``__str__``, so an instance stores the original's text in ``_MESSAGE_ATTRIBUTE``.
    """

    def message(error: BaseException) -> str:
        return getattr(error, _MESSAGE_ATTRIBUTE) or BaseException.__str__(error)

    namespace = {
        "__module__": described.module,
        "__qualname__": described.name,
        "__str__": message,
        _MESSAGE_ATTRIBUTE: "",  # the default; ``_is_substitute`` also recognizes the class by it
    }
    _, _, unqualified_name = described.name.rpartition(".")
    return type(unqualified_name, bases, namespace)


def _nearest_builtin_base(described: ClassDescription) -> Any:
    """Return the class itself if it is built in, or else its nearest built-in ancestor, such as OSError.

    Of a class with several bases, only the first one is followed.
    """
    while not _is_builtin(described):
        described = described.bases[0]
    return vars(builtins)[described.name]


def _is_builtin(described: ClassDescription) -> bool:
    return described.is_common and described.name in vars(builtins)


def _create_closest_copy(described: _DescribedError, members: list[BaseException]) -> BaseException:
    """Create an exception that prints the original's message. Use the original's class if that is possible.

    Args:
        members: The copies of the members, if the exception is a group.
    """
    kind = rebuild_class(described.kind)
    # First choice: the class itself. This fails if it keeps its state in C, as pydantic's does.
    with suppress(Exception):
        error = _create_without_init(kind, described, members)
        if str(error) == described.message:
            return error
    # Second choice: a subclass that prints the stored message.
    with suppress(Exception):
        subclass = _substitute_class(described.kind, (kind,))
        return _create_without_init(subclass, described, members)
    # Last resort: a class that has only the name and a built-in base in common with the original.
    base: Any = BaseExceptionGroup if members else _nearest_builtin_base(described.kind)
    return _create_without_init(_substitute_class(described.kind, (base,)), described, members)


def _create_without_init(
    kind: Any, described: _DescribedError, members: list[BaseException]
) -> BaseException:
    """Create an exception with the described attributes. Skip ``__init__``, whose arguments are unknown."""
    # The message and members of an exception group are read-only, so they must be passed to ``__new__``.
    if members:
        message = str(described.attributes["message"])
        error = cast(BaseException, BaseExceptionGroup.__new__(kind, message, members))
    else:
        error = cast(BaseException, kind.__new__(kind))
    error.args = described.args
    for name, value in described.attributes.items():
        # Skip read-only attributes. ``object.__setattr__`` bypasses the class's own ``__setattr__``, which a
        # frozen dataclass uses to reject changes.
        with suppress(AttributeError, TypeError):
            object.__setattr__(error, name, value)
    if _is_substitute(kind):
        # The ``__str__`` of a substitute class returns this text.
        vars(error)[_MESSAGE_ATTRIBUTE] = described.message
    return error


def _rebuild_traceback(frames: list[_DescribedFrame]) -> TracebackType | None:
    """Return a traceback with these entries, the outermost first. None if there are none."""
    trace = None
    # Each entry points to the next inner one, so build the chain from the inside.
    for described in reversed(frames):
        frame = _rebuild_frame(described)
        # When Python prints an entry, it underlines the source of the entry's instruction. The rebuilt
        # frame's last instruction, ``f_lasti``, has the position of the original expression. If that position
        # is unknown, -1 makes Python underline nothing.
        instruction = -1 if described.span is None else frame.f_lasti
        trace = TracebackType(trace, frame, instruction, described.line)
    return trace


def _rebuild_frame(described: _DescribedFrame) -> FrameType:
    """Return a frame with the original's function name, variables and position in the source.

    Python has no constructor for frames. So this compiles a stub: a generator named ``function``, which has
    the original's arguments and variables and yields at the original's position. It runs the stub to that
    ``yield``, and takes its frame.
    """
    namespace: dict[str, Any] = dict(described.module_globals, __variables__=described.variables)
    exec(compile(_stub_module(described), described.file, "exec"), namespace)
    stub = namespace.pop("function")
    # Rename the stub after compiling it, because an original name such as ``<lambda>`` is not an identifier.
    stub.__code__ = stub.__code__.replace(co_name=described.function, co_qualname=described.function)
    generator = stub(**described.arguments)
    next(generator)
    frame: FrameType = generator.gi_frame
    # Keep the generator alive, because closing it would clear the variables of its frame.
    namespace["__generator__"] = generator
    return frame


def _stub_module(described: _DescribedFrame) -> ast.Module:
    """Return the syntax tree of a generator ``function`` that yields at the frame's position in the source.

    Its parameters are the frame's arguments. The other variables must not be parameters, because pytest
    would show them as arguments. For a frame with the argument ``a`` and the variable ``b``, the code is::

        def function(a):
            b = __variables__["b"]
            yield
    """
    module = ast.parse("def function(): yield")
    function: Any = module.body[0]
    function.args.args = [ast.arg(name) for name in described.arguments]
    for name in described.variables:
        value = ast.parse(f"__variables__[{name!r}]", mode="eval").body
        assignment = ast.Assign([ast.Name(name, ast.Store())], value)
        function.body.insert(-1, assignment)  # before the ``yield``
    _set_source_positions(function, described)
    return module


def _set_source_positions(function: ast.FunctionDef, described: _DescribedFrame) -> None:
    """Give every node of a stub the position of the expression that the original frame was evaluating."""
    span = described.span or _ExpressionSpan(column=0, last_line=described.line, last_column=0)
    node: Any
    for node in ast.walk(function):
        node.lineno = described.line
        node.col_offset = span.column
        node.end_lineno = span.last_line
        node.end_col_offset = span.last_column
    # Only the ``def`` starts where the original function did, because pytest prints the source from there.
    function.lineno = min(described.first_line, described.line)
    function.col_offset = 0
