"""Reject functions that use a clock, randomness or I/O, by the global names in their bytecode.

``Definition.lint`` applies this to every function in the call graph of a method. The simulator finds calls
that go through other modules: it replays the log with another clock, random state and hash seed.
"""

from __future__ import annotations

import ast
import dis
import re
import sys
from collections.abc import Callable, Iterator
from functools import lru_cache
from inspect import getsourcefile, getsourcelines
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

__all__ = ["parse_definition", "reject_impure_calls", "reject_varying_defaults"]

_NONDETERMINISTIC: Final = "the result would differ between members. Pass it in as an argument"
_STACK_DEPENDENT: Final = "the available stack depth differs between members. Count the depth explicitly"
_BLOCKING: Final = "it would block every member and all clients. Do it in the client and pass the result in"
#: Patterns of qualified names and the reason to reject them ("": allowed). The first match wins.
_RULES: Final = (
    (r"random\.Random|os\.path\..*|uuid\.(UUID|uuid3|uuid5)|urllib\.parse\..*", ""),
    (
        r"time\.(time|monotonic|perf_counter|process_time)(_ns)?|time\.(localtime|gmtime|ctime)",
        _NONDETERMINISTIC,
    ),
    (r"datetime\.(datetime|date)\.(now|today|utcnow)|(random|secrets|uuid)\..*", _NONDETERMINISTIC),
    (r"os\.(urandom|getpid|environ.*|getenv)|builtins\.(id|hash)", _NONDETERMINISTIC),
    (r"builtins\.RecursionError|sys\.(get|set)recursionlimit", _STACK_DEPENDENT),
    (r"time\.sleep|builtins\.input|_?io\.open|(os|socket|subprocess|threading|sqlite3)\..*", _BLOCKING),
    (r"(asyncio|trio|http|httpx|requests|urllib)\..*", _BLOCKING),
)


def reject_impure_calls(function: Callable[..., Any]) -> None:
    """Raise ``TypeError`` if a function uses a nondeterministic or blocking call."""
    _reject_calls(function.__qualname__, function.__code__, {**_builtins(function), **function.__globals__})


def reject_varying_defaults(owner: type | FunctionType) -> None:
    """Raise ``TypeError`` if the default of a field or parameter of ``owner`` differs between members.

    Examples are ``now: float = time.time()`` and ``field(default_factory=uuid4)``. Neither is part of the
    bytecode of a function, so this check needs the source, and does nothing without it.
    """
    tree = parse_definition(owner if isinstance(owner, type) else owner.__code__)
    if isinstance(tree, ast.ClassDef) and owner.__module__ in sys.modules:
        defaults = [one.value for one in tree.body if isinstance(one, ast.AnnAssign)]
        names = vars(sys.modules[owner.__module__])
    elif isinstance(tree, ast.FunctionDef) and isinstance(owner, FunctionType):
        defaults = [*tree.args.defaults, *tree.args.kw_defaults]
        names = owner.__globals__
    else:
        return
    for default in filter(None, defaults):
        code = compile(ast.Expression(default), getsourcefile(owner) or "", "eval")  # inspected, never run
        _reject_calls(f"a default in {owner.__qualname__}", code, names)


def parse_definition(owner: type | CodeType) -> ast.ClassDef | ast.FunctionDef | None:
    """Return the syntax tree of a class or function, with the lines of its file; None without source."""
    if isinstance(owner, type):
        return _parse(owner, owner.__name__, "")
    return _parse(owner, owner.co_name, owner.co_filename)  # code objects of different files may be equal


@lru_cache
def _parse(owner: Any, name: str, file: str) -> ast.ClassDef | ast.FunctionDef | None:
    try:
        lines, first = getsourcelines(owner)
        indented = lines[0][0].isspace()
        module = ast.parse("if 1:\n" * indented + "".join(lines))
    except (OSError, SyntaxError, TypeError):
        return None
    ast.increment_lineno(module, first - 1 - indented)
    found = (one for one in ast.walk(module) if isinstance(one, ast.ClassDef | ast.FunctionDef))
    return next((one for one in found if one.name == name), None)


def _reject_calls(subject: str, code: CodeType, names: dict[str, Any]) -> None:
    for name, line in _calls(code, names):
        reason = next((text for pattern, text in _RULES if re.fullmatch(pattern, name)), "")
        if reason:
            location = f"{code.co_filename.rpartition('/')[2]}, line {line}"
            name = re.sub(r"^(builtins|_?io)\.", "", name)
            raise TypeError(f"{subject} uses {name} ({location}): {reason}")


def _builtins(function: Callable[..., Any]) -> dict[str, Any]:
    found = function.__globals__.get("__builtins__", {})
    return found if isinstance(found, dict) else vars(found)


def _calls(code: CodeType, names: dict[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield the qualified name, with attributes, and the line of each global that the code reads."""
    path, line = "", 0
    for step in (*dis.get_instructions(code), None):
        if step is not None and path and step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            path += f".{step.argval}"
            continue
        if path:
            yield path, line
            path = ""
        if step is not None and step.opname in ("LOAD_GLOBAL", "LOAD_NAME") and step.argval in names:
            path = _full_name(names[step.argval])
            line = step.positions.lineno or 0 if step.positions is not None else 0
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _calls(constant, names)


def _full_name(value: Any) -> str:
    """Return ``module`` or ``module.name``, also for bound methods of a hidden object, as in ``random``."""
    name = getattr(value, "__name__", "")
    if isinstance(value, ModuleType):
        return str(name)
    owner = getattr(value, "__self__", None)
    module = getattr(value, "__module__", None) or getattr(type(owner), "__module__", "")
    return f"{module}.{name}"
