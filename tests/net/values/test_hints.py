"""Constants are not stored, and an annotation is resolved, rejected, or not needed."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeAlias

import pytest

from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import deploy

HEADER = """
import typing
from dataclasses import dataclass
from typing import *
from tercet import JobTable, StateMachine, Table, command, field
T = TypeVar("T")
Tree = Union[int, list["Tree"]]
@dataclass
class Box(Generic[T]):
    value: T
class IntBox(Box[int]): ...
class VagueBox(Box): ...
"""
Define: TypeAlias = Callable[..., Any]


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["objects", "strings"])
def define(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Define:
    """Return a function that defines a class with some lines in a new module, and validates it."""

    def define(*lines: str, before: str = "", after: str = "", bases: str = "StateMachine") -> Any:
        module = ModuleType("generated_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        body = "\n    ".join(lines)
        source = f"{request.param}{HEADER}{before}\nclass Shop({bases}):\n    {body}\n{after}"
        exec(compile(source, "shop.py", "exec", dont_inherit=True), vars(module))
        return definition_of(module.Shop).machine

    return define


@pytest.mark.parametrize("annotation", ["Final", "Final[int]", "typing.Final[int]", "'Final[Missing]'"])
def test_constant_changes_with_the_class(define: Define, annotation: str) -> None:
    query = ("@command", "def limit(self): return self.LIMIT")
    harness = Harness(define("LIMIT: int = 3", *query))  # as an earlier build has stored the constant
    for limit in (4, 5):
        deploy(harness, define(f"LIMIT: {annotation} = {limit}", *query))
        assert harness.call("limit") == limit


@pytest.mark.parametrize(("lines", "text"), [
    (["rows: Final[Table[int, int]]"], "remove Final"),
    (["count: Final[int] = field(default=1, formerly='n')"], "remove Final"),
    (["rows: Final[list[int]] = []"], "without ClassVar or Final"),
    (["rows: Table[int, T]"], "type parameter T"),
    (["rows: JobTable[int, Box[T]]"], "type parameter T"),
    (["rows: list[VagueBox]"], "type parameter T"),
    (["rows: list[Box]"], "Box without types"),
    (["@command", "def put(self, value: T): ..."], "type parameter T"),
    (["rows: list[Tree]"], "recursive alias Tree"),
    (["@command", "def get(self) -> Tree: ..."], "recursive alias Tree"),
])  # fmt: skip
def test_unusable_annotation_is_rejected(define: Define, lines: list[str], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        define(*lines)


def test_subclass_of_a_generic_class_must_declare_concrete_types(define: Define) -> None:
    base = "class Base(StateMachine, Generic[T]):\n    rows: list[T]"
    with pytest.raises(TypeError, match="type parameter T"):
        define("pass", before=base, bases="Base[int]")
    assert define("rows: list[IntBox]", before=base, bases="Base[IntBox]")().rows == []


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the type statement")
def test_type_statement_is_resolved_unless_it_is_recursive(define: Define) -> None:
    aliases = "type Pair[V] = tuple[V, V]\ntype Nested = int | list[Nested]"
    assert define("rows: list[Pair[Pair[int]]]", before=aliases)().rows == []
    with pytest.raises(TypeError, match="recursive alias Nested"):
        define("rows: list[Nested]", before=aliases)


def test_only_needed_annotations_are_evaluated_and_only_on_first_use(define: Define) -> None:
    quote = str if sys.version_info >= (3, 14) else repr
    missing = quote("Missing")
    shop = define(
        f"STEP: ClassVar[{missing}] = 1",
        f"rows: list[{quote('Later')}]",
        f"def _next(self, count: {missing}): return count + self.STEP",
        "@command",
        f"def add(self: {missing}, count: {quote('Later')}): return self._next(count)",
        after="Later = int",
    )
    assert shop().add(count=2) == 3
