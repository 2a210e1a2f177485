"""List the mutants of a module, with mutmut's operators and two that omit a statement or a condition.

mutmut's other operators change strings, which are mostly messages, or replace a value with None or omit an
argument, which mypy rejects. Its own traversal skips decorated functions, such as context managers.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

import libcst
from mutmut.mutation import mutators

from .source import Mutant, Source, digest, mutable_parts, operand_omissions

_OPERATORS: Final = (
    (libcst.BaseNumber, mutators.operator_number),
    (libcst.Name, mutators.operator_name),
    (libcst.AugAssign, mutators.operator_augmented_assignment),
    (libcst.UnaryOperation, mutators.operator_remove_unary_ops),
    (libcst.IfExp, mutators.operator_if_exp),
    (libcst.CSTNode, mutators.operator_keywords),
    (libcst.BinaryOperation | libcst.UnaryOperation | libcst.AugAssign, mutators.operator_swap_op),
    (libcst.BooleanOperation | libcst.ComparisonTarget, mutators.operator_swap_op),
)
#: Assertions, logs, metrics and coverage marks.
_DIAGNOSTIC: Final = re.compile(r"assert\b|assert_never\(|raise AssertionError|[\w.]*probe\.\w+\(")


def mutants_of(source: Source) -> Iterator[Mutant]:
    """Yield the mutants of all function bodies, except those of diagnostics."""
    for name, function in source.functions.items():
        if name.endswith(("__repr__", "__str__")):
            continue
        occurrences: Counter[tuple[str, str]] = Counter()
        for index, statement in enumerate(function.statements):
            for part in mutable_parts(statement):
                before = ast.unparse(part)
                for after in dict.fromkeys(_replacements(part, before)):
                    occurrences[before, after] += 1
                    mutant_id = digest(source.path, name, before, after, occurrences[before, after])
                    yield Mutant(mutant_id, source.path, statement.lineno, name, index, before, after)


def _replacements(part: ast.AST, text: str) -> Iterator[str]:
    if _DIAGNOSTIC.match(text):
        return
    match part:
        case ast.Expr(ast.Constant()):
            return
        case ast.Expr() | ast.AugAssign() | ast.Delete() | ast.Assign([ast.Attribute() | ast.Subscript()]):
            yield "pass"
        case ast.Raise() | ast.Break() | ast.Continue() | ast.Return(None):
            yield "pass"
    yield from operand_omissions(part)
    tree = libcst.parse_module(text)
    for node in _walk(tree):
        for node_type, operator in _OPERATORS:
            if isinstance(node, node_type):
                for changed in operator(node):
                    yield tree.deep_replace(node, changed).code


def _walk(node: libcst.CSTNode) -> Iterator[libcst.CSTNode]:
    if not isinstance(node, libcst.Annotation | libcst.FormattedString):
        yield node
        for child in node.children:
            yield from _walk(child)
