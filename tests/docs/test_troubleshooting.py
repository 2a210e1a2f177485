"""Check that a message or an alert leads to its row in docs/troubleshooting.md, and to its runbook."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import pytest
import yaml

from tests.support.paths import DOCS, ROOT
from tests.support.project.sources import PACKAGES, python_files

PAGE = (DOCS / "troubleshooting.md").read_text()
ALERTS = (ROOT / "packaging/monitoring/alerts.yml").read_text()
#: The modules that decide why a node waits or stops.
LIFE_CYCLE = [
    ROOT / "core/lifecycle.py",
    ROOT / "core/repair.py",
    ROOT / "core/start.py",
    ROOT / "net/membership/exclusion.py",
    ROOT / "net/membership/starting.py",
    *sorted((ROOT / "net/membership/lifecycle").glob("*.py")),
]


def literal_text(tree: ast.AST) -> str:
    """Return the strings and the names of the classes in some code, without its docstrings."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    texts = []
    for node in ast.walk(tree):
        match node:
            case ast.Constant(str(text)) if node not in docstrings:
                texts.append(text)
            case ast.ClassDef(name):
                texts.append(name)
    return "\n".join(texts)


def sources() -> list[Path]:
    return [path for package in PACKAGES for path in python_files(package)]


@cache
def product_text() -> str:
    return "\n".join(literal_text(ast.parse(path.read_text())) for path in sources())


def quoted_messages() -> list[str]:
    first_cells = re.findall(r"^\| (.*?) \|", PAGE, re.MULTILINE)
    return re.findall(r"`(.*?)`", " ".join(first_cells))


@pytest.mark.costly
def test_each_quoted_message_is_in_the_code() -> None:
    quotes = quoted_messages()
    assert len(quotes) > 100
    assert [quote for quote in quotes if quote not in product_text()] == []


def test_each_literal_reason_to_wait_or_stop_is_quoted() -> None:
    quotes = [quote for quote in quoted_messages() if len(quote.split()) > 3]
    reasons = []
    for path in LIFE_CYCLE:
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(ast.Name("Wait" | "Stop" | "_rejection"), [ast.JoinedStr() | ast.Constant()]):
                    reasons.append(literal_text(node))
    assert reasons
    assert [reason for reason in reasons if not any(quote in reason for quote in quotes)] == []


def test_page_names_exactly_the_alerts_of_the_rules() -> None:
    rules = [rule for group in yaml.safe_load(ALERTS)["groups"] for rule in group["rules"]]
    assert set(re.findall(r"\*(Tercet\w+)\*", PAGE)) == {rule["alert"] for rule in rules}


@pytest.mark.costly
def test_each_runbook_that_an_alert_or_a_message_names_is_a_heading() -> None:
    pages = "\n".join(path.read_text() for path in DOCS.glob("*.md"))
    headings = re.findall(r"^#+ (.+)$", pages, re.MULTILINE)
    for text in (" ".join(ALERTS.split()), product_text()):
        titles = set(re.findall(r'runbook "(.+?)"', text))
        assert len(titles) >= 5
        assert titles - set(headings) == set()


def test_each_page_that_an_alert_or_the_code_names_exists() -> None:
    missing = [
        f"{path.relative_to(ROOT)}: {page}"
        for path in [ROOT / "packaging/monitoring/alerts.yml", *python_files("core"), *python_files("net")]
        for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", path.read_text())
        if not (ROOT / page).exists()
    ]
    assert missing == []
