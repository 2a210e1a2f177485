"""The API reference lists each public name, leads to no internal one, and is linked from the guides."""

from __future__ import annotations

import ast
import builtins
import inspect
import re
import runpy
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from markdown import markdown

import tercet
import tercet.strategies

from tests.support.paths import ROOT

DOCS = ROOT / "docs"
PUBLIC = {
    f"{module.__name__}.{name}": getattr(module, name)
    for module in (tercet, tercet.strategies)
    for name in module.__all__
    if name != "__version__"
}
#: These pages describe the implementation, for contributors.
INTERNAL_PAGES = {"architecture", "formats", "raft", "storage"}


@cache
def definitions(file: str) -> dict[str, ast.AST]:
    return {node.name: node for node in ast.parse(Path(file).read_bytes()).body if hasattr(node, "name")}


def public_definitions() -> Iterator[tuple[str, Any]]:
    """Yield the module and syntax tree of each public function, class, method and property.

    Unlike the objects, the source also has the overloads, and the declarations of the synchronous client.
    """
    for value in (*PUBLIC.values(), *tercet.Client.__mro__[1:-1]):
        if value is tercet.UNFENCED:  # a constant
            continue
        root = definitions(inspect.getfile(inspect.unwrap(value))).get(value.__name__)
        if root is None:
            assert value is tercet.connect_sync
            continue
        yield value.__module__, root
        for statement in root.body if isinstance(root, ast.ClassDef) else ():
            for node in statement.orelse if isinstance(statement, ast.If) else [statement]:
                if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                    is_private = re.match(r"_[a-z]|__init|__get__", node.name)
                    if not is_private and not (ast.get_docstring(node) or "").startswith("Internal"):
                        yield value.__module__, node


@cache
def project_classes() -> list[tuple[str, set[str]]]:
    """Return the name of each class in the product, with the words in its list of bases."""
    return [
        (name, set(re.findall(r"\w+", bases)))
        for package in ("core", "jepsen_like", "net", "reports", "sim")
        for path in (ROOT / package).rglob("*.py")
        for name, bases in re.findall(r"\n *class (\w+)(\([^:]*|):", path.read_text(encoding="utf-8"))
    ]


def test_each_public_name_is_on_exactly_one_page() -> None:
    pages = "\n".join(path.read_text() for path in (DOCS / "reference" / "api").glob("*.md"))
    assert sorted(re.findall(r"^::: (\S+)", pages, re.MULTILINE)) == sorted(PUBLIC)


def test_returned_types_are_public() -> None:
    internal_names = {name for name, _ in project_classes()} - set(tercet.__all__)
    internal = set()
    for module, node in public_definitions():
        returned = ast.walk(node.returns) if getattr(node, "returns", None) else ()
        for name in (part.id for part in returned if isinstance(part, ast.Name)):
            value = getattr(sys.modules[module], name, None)
            if value is None:  # a built-in, or imported only for type checkers
                is_internal = name in internal_names
            else:
                is_ours = inspect.isclass(value) and value.__module__.startswith("tercet.")
                is_internal = is_ours and value not in PUBLIC.values()
            if is_internal:
                internal.add(f"{module}: {node.name} returns {name}")
    assert not internal, 'export the type, or start the docstring with "Internal"'


def test_documented_errors_are_public() -> None:
    errors = {name for name in vars(builtins) if name.endswith(("Error", "Exception", "Exit", "Warning"))}
    while subclasses := {name for name, bases in project_classes() if bases & errors} - errors:
        errors |= subclasses
    internal = errors - {*vars(builtins), *tercet.__all__}
    assert "ConnectionLost" in internal

    pages = [ROOT / "README.md", *DOCS.rglob("*.md"), *(ROOT / "examples").glob("*.md")]
    texts = [
        (path.name, path.read_text(encoding="utf-8")) for path in pages if path.stem not in INTERNAL_PAGES
    ]
    texts += [(node.name, ast.get_docstring(node) or "") for _, node in public_definitions()]
    # In code font, as an entry of "Raises", or as the last line of a traceback.
    mention = re.compile(r"`[\w.]+[`:(]|^ {4}\w+(?:, \w+)*:|\btercet[\w.]+:", re.MULTILINE)
    named = {
        f"{source}: {name}"
        for source, text in texts
        for name in re.findall(r"\w+", " ".join(mention.findall(text)))
        if name in internal
    }
    assert not named


@pytest.fixture(scope="module")
def links() -> Callable[..., list[str]]:
    """A function that returns the entries to which the site links a Markdown text."""
    link_public_names = runpy.run_path(str(DOCS / "site_hooks.py"))["link_public_names"]

    def entries(text: str, path: str = "guide.md") -> list[str]:
        html = link_public_names(markdown(text), path, text)
        return re.findall(r'<autoref identifier="tercet\.(.*?)"', html)

    return entries


def test_guide_links_the_first_use_of_each_name(links: Callable[..., list[str]]) -> None:
    assert links("`tercet.member`, `@tercet.command`, `tercet.member()`") == ["member", "command"]
    assert links("`db.spread(...)`, `world.crash`") == ["Client.spread", "SimulatedWorld.crash"]
    assert links('`async with db.lock("a") as held`, `held.revision`') == ["Client.lock", "LockHandle"]
    assert links("`OutcomeUnknown`, `Plan.of`") == ["OutcomeUnknown", "strategies.Plan.of"]
    assert links("`db.sleep`, `program.stdout`") == ["SyncClient.sleep", "CommandProgram.stdout"]
    assert links("`Key`\n\n    from tercet import Key") == ["Key"]


def test_headings_code_blocks_and_links_get_no_link(links: Callable[..., list[str]]) -> None:
    text = "# `db.put`\n\n    db.put\n\n[the method `db.put`](client.md)"
    assert links(text) == []
    assert links(f"{text} `db.put`") == ["Client.put"]


def test_names_with_another_meaning_get_no_link(links: Callable[..., list[str]]) -> None:
    assert links("`Lease`, `Watch`, `Lease.LeaseGrant`, `member`, `history.txt`, `held.fenced_call`") == []
    assert links("the logger `tercet.member`") == []
    assert links("`Conflict`\n\n    class Conflict(Exception): ...") == []
    assert links("`self.set_timer`, `Rejected`", "course/1-election.md") == []
