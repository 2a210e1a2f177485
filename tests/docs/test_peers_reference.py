"""Check that an operator finds the message of a waiting node in ``docs/reference/peers.md``."""

from __future__ import annotations

import ast
import re

from tests.support.paths import DOCS, ROOT

PAGE = (DOCS / "reference/peers.md").read_text()
MESSAGE_TABLES = PAGE.partition("## Find your message")[2].partition("\n## ")[0]
SOURCES = [
    ROOT / "core/lifecycle.py",
    ROOT / "core/repair.py",
    ROOT / "core/start.py",
    ROOT / "net/membership/exclusion.py",
    ROOT / "net/membership/starting.py",
    *sorted((ROOT / "net/membership/lifecycle").glob("*.py")),
]


def literal_text(tree: ast.AST) -> str:
    return "\n".join(str(node.value) for node in ast.walk(tree) if isinstance(node, ast.Constant))


def test_each_listed_message_is_in_the_code() -> None:
    code = "\n".join(literal_text(ast.parse(path.read_text())) for path in SOURCES)
    first_cells = re.findall(r"^\| (.*?) \|", MESSAGE_TABLES, re.MULTILINE)
    quotes = re.findall(r"`(.*?)`", " ".join(first_cells))
    assert quotes
    assert [quote for quote in quotes if quote not in code] == []


def test_each_literal_reason_to_wait_or_stop_is_quoted() -> None:
    quotes = [span for span in re.findall(r"`([^`\n]+)`", PAGE) if len(span.split()) > 3]
    reasons = []
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(ast.Name("Wait" | "Stop" | "_rejection"), [ast.JoinedStr() | ast.Constant()]):
                    reasons.append(literal_text(node))
    assert reasons
    assert [reason for reason in reasons if not any(quote in reason for quote in quotes)] == []
