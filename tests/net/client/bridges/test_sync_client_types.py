"""The declarations in ``net/client/bridges/sync.py`` must have the signatures of the async classes."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.paths import ROOT

CLIENT = ROOT / "net" / "client"
CLASSES = {
    node.name: node
    for pattern in ("client/*.py", "bridges/sync*.py", "recipes/*.py", "mirror/*.py", "remote/target.py")
    for path in CLIENT.glob(pattern)
    for node in ast.walk(ast.parse(path.read_text()))
    if isinstance(node, ast.ClassDef)
}
#: Rewrites that turn an async signature into the blocking one.
REWRITES = (
    (r"Awaitable\[(\w+)\]", r"\1"),
    (r"AbstractAsyncContextManager|(?<=-> )AsyncIterator", "AbstractContextManager"),
    (r"Observer", "SyncIterator"),
    (r"Pages\[AnyStr\]", "SyncIterator[Listing[AnyStr]]"),
    (r"\w+", lambda word: f"Sync{word[0]}" if f"Sync{word[0]}" in CLASSES else word[0]),
)
ONLY_SYNC = {"at", "close", "sleep"}
ONLY_ASYNC = {"at", "commit", "leadership", "leave", "plain_handle", "serve", "spread", "work"}


def signatures(name: str, ignored: set[str]) -> list[str]:
    """Return the public method signatures of a class. Overloads stand for their implementation."""
    kinds = ast.FunctionDef, ast.AsyncFunctionDef
    parts = [name, *map(ast.unparse, CLASSES[name].bases)] if name == "Client" else [name]
    body = [node for part in parts for node in CLASSES[part].body]
    blocks = [node.orelse if isinstance(node, ast.If) else [node] for node in body]
    methods = [node for block in blocks for node in block if isinstance(node, kinds)]
    methods = [node for node in methods if node.name not in ignored]
    overloads = [node for node in methods if "overload" in map(ast.unparse, node.decorator_list)]
    hidden = {node.name for node in overloads}
    return sorted(
        f"{node.name}({ast.unparse(node.args)}) -> {node.returns and ast.unparse(node.returns)}"
        for node in methods
        if node in overloads or not (node.name.startswith("_") or node.name in hidden)
    )


@pytest.mark.parametrize("name", [name for name in CLASSES if f"Sync{name}" in CLASSES])
def test_sync_class_declares_the_methods_of_the_async_class(name: str) -> None:
    expected = signatures(name, ONLY_ASYNC)
    for pattern, replacement in REWRITES:
        expected = [re.sub(pattern, replacement, signature) for signature in expected]
    assert signatures(f"Sync{name}", ONLY_SYNC) == expected
