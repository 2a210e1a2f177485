"""Find the statements of a module, and change them in the running process.

A change replaces the ``__code__`` of a loaded function. It writes no file, and needs no new import. Code that
has run at import, a test that reads the source, and a new interpreter therefore do not see it.
"""

from __future__ import annotations

import ast
import copy
import gc
import hashlib
import importlib
import mmap
from collections.abc import Iterable, Iterator
from functools import cache
from types import CodeType, FunctionType
from typing import NamedTuple

import msgspec

from tests.support.paths import ROOT


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


class Mutant(msgspec.Struct, frozen=True):
    """A change to one statement."""

    id: str  # stays the same when other statements change
    path: str
    line: int
    function: str
    statement: int  # an index into ``Function.statements``
    before: str  # one of the statement's ``mutable_parts``
    after: str


class Function(NamedTuple):
    digest: str
    statements: list[ast.stmt]  # including those of nested blocks and functions


def mutable_parts(statement: ast.stmt) -> list[ast.stmt | ast.expr]:
    """Return a simple statement itself, or the expressions in the header of a compound one."""
    match statement:
        case ast.If() | ast.While():
            return [statement.test]
        case ast.For() | ast.AsyncFor():
            return [statement.iter]
        case ast.With() | ast.AsyncWith():
            return [item.context_expr for item in statement.items]
        case ast.Match():
            return [statement.subject, *(case.guard for case in statement.cases if case.guard)]
    return [] if hasattr(statement, "body") else [statement]


def operand_omissions(part: ast.AST) -> Iterator[str]:
    """Yield ``part`` as text once for each operand of an ``and`` or ``or`` in it, without that operand."""
    pending = [part]
    for node in pending:
        if isinstance(node, ast.BoolOp):
            for omitted in node.values:
                rest = [value for value in node.values if value is not omitted]
                changed = ast.BoolOp(node.op, rest) if len(rest) > 1 else rest[0]
                yield ast.unparse(copy.deepcopy(part, memo={id(node): changed}))
        if not isinstance(node, ast.JoinedStr):
            pending.extend(ast.iter_child_nodes(node))


class Source:
    """A module of the product. ``path`` is relative to the checkout."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._text = (ROOT / path).read_text(encoding="utf-8")
        self._lines = self._text.splitlines()
        name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        self._module = importlib.import_module(f"tercet.{name}")
        self.digest = digest(self._text)
        self._parse()

    def _parse(self) -> None:
        self._tree = ast.parse(self._text)
        self.functions: dict[str, Function] = {}
        self._add_functions(self._tree, prefix="")

    def _add_functions(self, parent: ast.Module | ast.ClassDef, prefix: str) -> None:
        for node in parent.body:
            if isinstance(node, ast.ClassDef):
                self._add_functions(node, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                name = prefix + node.name
                while name in self.functions:  # an overload, or the setter of a property
                    name += "'"
                _, *statements = (child for child in ast.walk(node) if isinstance(child, ast.stmt))
                lines = self._lines[node.lineno - 1 : node.end_lineno]
                self.functions[name] = Function(digest(lines), statements)

    def _part_of(self, mutant: Mutant) -> ast.stmt | ast.expr:
        statement = self.functions[mutant.function].statements[mutant.statement]
        return next(part for part in mutable_parts(statement) if ast.unparse(part) == mutant.before)

    def lines_of(self, mutant: Mutant) -> set[int]:
        part = self._part_of(mutant)
        return set(range(part.lineno, (part.end_lineno or part.lineno) + 1))

    def omits_operand(self, mutant: Mutant) -> bool:
        return mutant.after in operand_omissions(self._part_of(mutant))

    def apply(self, mutant: Mutant) -> None:
        """Change the loaded module for the rest of this process."""
        part = self._part_of(mutant)
        if isinstance(part, ast.stmt):
            # Without its `yield` or `super()`, the function would be of another kind.
            changed = _parse_at(part, f"if False: {mutant.before}\nelse: {mutant.after}")
        else:
            [changed] = ast.iter_child_nodes(_parse_at(part, f"({mutant.after})"))
        self._load(copy.deepcopy(self._tree, memo={id(part): changed}))

    def instrument(self, flags: mmap.mmap, numbers: dict[ast.AST, int]) -> None:
        """Let each statement set ``flags[numbers[statement]]``, until ``restore`` is called.

        The tracer of coverage.py would triple the time of the tests, and some tests install their own.
        """

        class Instrument(ast.NodeTransformer):
            def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
                if not isinstance(node, ast.expr):
                    self.generic_visit(node)
                if node in numbers:
                    return [_parse_at(node, f"__executed__[{numbers[node]}] = 1"), node]
                return node

        vars(self._module)["__executed__"] = flags
        Instrument().visit(self._tree)
        self._load(self._tree)

    def restore(self) -> None:
        self._parse()
        self._load(self._tree)

    def _load(self, tree: ast.Module) -> None:
        file = str(self._module.__file__)
        compiled = compile(tree, file, "exec", dont_inherit=True)
        codes = {(code.co_qualname, code.co_firstlineno): code for code in _nested_code([compiled])}
        for function in loaded_functions().get(file, []):
            old = function.__code__
            if old.co_qualname in self.functions:
                function.__code__ = codes[old.co_qualname, old.co_firstlineno]


@cache
def loaded_functions() -> dict[str, list[FunctionType]]:
    """Return the functions that exist at the first call, by file, including those that a decorator hides."""
    gc.unfreeze()
    functions: dict[str, list[FunctionType]] = {}
    for value in gc.get_objects():
        if type(value) is FunctionType:
            functions.setdefault(value.__code__.co_filename, []).append(value)
    return functions


def _nested_code(constants: Iterable[object]) -> Iterator[CodeType]:
    for constant in constants:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant.co_consts)


def _parse_at(location: ast.AST, text: str) -> ast.AST:
    [statement] = ast.parse(text).body
    for node in ast.walk(statement):
        ast.copy_location(node, location)
    return statement
