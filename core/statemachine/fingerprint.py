"""What the commands of a machine do, as short texts that are the same on every member.

Members that carry out a command with different code come apart for ever, and nobody notices. It happens when
somebody changes a class and forgets its version. So members say which code they have, as they say which
methods (``Machines.having``), and who has another one for the same version stops before it applies anything.

What counts is how a command is written, and what it uses of its class and its module; no comment, no line
break, no docstring. What only queries use may change at any time. Source is read as a traceback reads it:
Python's instructions would not do, since they change when a line is broken elsewhere.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from inspect import getsource
from types import FunctionType
from typing import Any, Final

from .declare import Method, StateMachine

__all__ = ["codes_of", "contradicts", "is_code"]

#: Codes are compared where this is the same: Python's syntax tree differs between minor versions. Count the
#: last number up when this module reads code in another way, or releases of Tercet refuse each other.
_READING: Final = f"{sys.version_info.major}.{sys.version_info.minor}-1"
_PLAIN: Final = (bool, int, float, str, bytes, type(None))
_LEVELS_MAX: Final = 4  # of lists in lists; what is deeper may contain itself


def codes_of(machine: type[StateMachine]) -> list[str]:
    """For each command, and ``upgrade``, ``counter.add#1/3.11-1=0f3a...``: version, Python's, a digest.

    Nothing when there is no source, as for a class that was typed in.
    """
    classes = [one for one in machine.__mro__ if one not in (StateMachine, object)]
    if not _definition(classes[0]):
        return []
    found = []
    for name in sorted({name for one in classes for name in vars(one)}):
        value = getattr(machine, name)
        if name == "upgrade" or (isinstance(value, Method) and not value.is_query):
            digest = blake2b("\n".join(_Walk(classes).attribute(name)).encode(), digest_size=8).hexdigest()
            found.append(f"{machine.machine_name}.{name}#{machine.machine_version}/{_READING}={digest}")
    return found


def is_code(name: str) -> bool:
    """Of what a member says that it has, this is no machine and no method."""
    return "#" in name


def contradicts(one: str, other: str) -> bool:
    """Both are codes of the same command and version, and differ."""
    return one != other and is_code(one) and one.partition("=")[0] == other.partition("=")[0]


class _Walk:
    """From a method to all that it uses, each thing once."""

    def __init__(self, classes: list[type]) -> None:
        self._classes = classes
        self._seen: set[tuple[str, str]] = set()

    def attribute(self, name: str) -> Iterator[str]:
        """What the machine has by this name, and its bases, which ``super()`` may mean."""
        if self._is_new("", name):
            for one in self._classes:
                if name in vars(one):
                    for part in _definition(one):
                        if name in part.defines:
                            yield from self._part(part, one.__module__)
                    for earlier in getattr(vars(one)[name], "earlier", {}).values():
                        yield from self.attribute(earlier.__name__)

    def _part(self, part: _Part, module: str) -> Iterator[str]:
        yield part.text
        for name in part.attributes:
            yield from self.attribute(name)
        for name in part.variables:
            if self._is_new(module, name):
                yield from self._variable(name, module)

    def _variable(self, name: str, module: str) -> Iterator[str]:
        """What a name means in a module; modules and what comes from them are left out."""
        names = vars(sys.modules[module])
        if name not in names or name.startswith("__"):
            return
        value = names[name]
        if not isinstance(value, type | FunctionType):
            yield f"{name} is {_written(value)}"
        elif value.__module__ == module:
            for part in _definition(value):
                yield from self._part(part, module)

    def _is_new(self, module: str, name: str) -> bool:
        is_new = (module, name) not in self._seen
        self._seen.add((module, name))
        return is_new


class _Part:
    """A statement of a class, or a whole function."""

    def __init__(self, tree: ast.stmt) -> None:
        nodes = list(ast.walk(tree))
        self.text = ast.dump(tree)
        self.attributes = list(dict.fromkeys(one.attr for one in nodes if isinstance(one, ast.Attribute)))
        self.variables = list(dict.fromkeys(one.id for one in nodes if isinstance(one, ast.Name)))
        self.defines = {tree.name} if isinstance(tree, ast.FunctionDef) else set(self.variables)


@lru_cache  # Python reads a whole file for each class
def _definition(value: type | FunctionType) -> list[_Part]:
    """What is written in a class or function, without docstrings; nothing where there is no source."""
    try:
        text = getsource(value)
        [tree] = ast.parse(f"if 1:\n{text}" if text[0].isspace() else text).body
    except (OSError, TypeError, SyntaxError):
        return []
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]
    if isinstance(tree, ast.If):
        [tree] = tree.body
    return [_Part(one) for one in (tree.body if isinstance(tree, ast.ClassDef) else [tree])]


def _written(value: Any, levels: int = _LEVELS_MAX) -> str:
    """A value, the same in every process. Sets are sorted; of what is no plain value the type counts."""
    if isinstance(value, _PLAIN):
        return repr(value)
    if not levels or not isinstance(value, tuple | list | frozenset | set | dict):
        return type(value).__name__
    parts = [_written(one, levels - 1) for one in (value.items() if isinstance(value, dict) else value)]
    if isinstance(value, frozenset | set):
        parts.sort()
    return f"{type(value).__name__}({', '.join(parts)})"
