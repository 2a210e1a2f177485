"""Fingerprints of state machine commands, which detect a code change without a version bump.

Members that apply a command with different code diverge silently and permanently. Each member therefore
announces its fingerprints along with its methods (``Machines.local_support``). A member with a different
fingerprint for the same version stops before it applies anything.

A fingerprint covers the syntax tree of a command and of everything that it uses from its class and module. It
ignores comments, formatting, docstrings, and code that only queries use. It is computed from the source
because bytecode changes with line breaks.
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

__all__ = ["conflicts", "fingerprints_of", "is_fingerprint"]

#: Only fingerprints with the same scheme are compared, because the syntax tree differs between Python minor
#: versions. Increment the last number when this algorithm changes, or Tercet releases will reject each other.
_SCHEME: Final = f"{sys.version_info.major}.{sys.version_info.minor}-1"
_PLAIN: Final = (bool, int, float, str, bytes, type(None))
_LEVELS_MAX: Final = 4  # nesting limit for constants, which may be cyclic


def fingerprints_of(machine: type[StateMachine]) -> list[str]:
    """Return a fingerprint for each command and for ``upgrade``, such as ``counter.add#1/3.11-1=0f3a...``.

    The parts are the name, version, scheme and digest. The list is empty if the source is unavailable, as for
    a class defined interactively.
    """
    classes = [one for one in machine.__mro__ if one not in (StateMachine, object)]
    if not _definition(classes[0]):
        return []
    found = []
    for name in sorted({name for one in classes for name in vars(one)}):
        value = getattr(machine, name)
        if name == "upgrade" or (isinstance(value, Method) and not value.is_query):
            digest = blake2b("\n".join(_Walk(classes).attribute(name)).encode(), digest_size=8).hexdigest()
            found.append(f"{machine.machine_name}.{name}#{machine.machine_version}/{_SCHEME}={digest}")
    return found


def is_fingerprint(name: str) -> bool:
    """Return whether an announced name is a fingerprint rather than a state machine or method."""
    return "#" in name


def conflicts(one: str, other: str) -> bool:
    """Return whether the two are different fingerprints of the same command and version."""
    return one != other and is_fingerprint(one) and one.partition("=")[0] == other.partition("=")[0]


class _Walk:
    """Traverses everything that a method uses, visiting each name once."""

    def __init__(self, classes: list[type]) -> None:
        self._classes = classes
        self._seen: set[tuple[str, str]] = set()

    def attribute(self, name: str) -> Iterator[str]:
        """Yield the definitions of ``name`` in the class and in its bases, which ``super()`` can reach."""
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
        """Yield the definition of a module-level name, without following imports."""
        names = vars(sys.modules[module])
        if name not in names or name.startswith("__"):
            return
        value = names[name]
        if not isinstance(value, type | FunctionType):
            yield f"{name} is {_stable_repr(value)}"
        elif value.__module__ == module:
            for part in _definition(value):
                yield from self._part(part, module)

    def _is_new(self, module: str, name: str) -> bool:
        is_new = (module, name) not in self._seen
        self._seen.add((module, name))
        return is_new


class _Part:
    """One statement of a class body, or a whole function."""

    def __init__(self, tree: ast.stmt) -> None:
        nodes = list(ast.walk(tree))
        self.text = ast.dump(tree)
        self.attributes = list(dict.fromkeys(one.attr for one in nodes if isinstance(one, ast.Attribute)))
        self.variables = list(dict.fromkeys(one.id for one in nodes if isinstance(one, ast.Name)))
        self.defines = {tree.name} if isinstance(tree, ast.FunctionDef) else set(self.variables)


@lru_cache  # ``getsource`` parses the whole file for each class
def _definition(value: type | FunctionType) -> list[_Part]:
    """Return the parts of a class or function without docstrings; empty if the source is unavailable."""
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


def _stable_repr(value: Any, levels: int = _LEVELS_MAX) -> str:
    """Return a process-independent repr: sets are sorted, and non-primitive values reduce to their type."""
    if isinstance(value, _PLAIN):
        return repr(value)
    if not levels or not isinstance(value, tuple | list | frozenset | set | dict):
        return type(value).__name__
    parts = [_stable_repr(one, levels - 1) for one in (value.items() if isinstance(value, dict) else value)]
    if isinstance(value, frozenset | set):
        parts.sort()
    return f"{type(value).__name__}({', '.join(parts)})"
