"""Check the documentation against the code: files, definitions, commands, constants and faults.

Only text in backticks is checked. A path that starts with a project directory must exist, a dotted name must
resolve to a definition, and ``Class.field`` must name a member of a class with that name. Tables with a
"Value" column must match the constants in the code. In the last table of ``docs/raft.md``, only the "Ours"
column refers to this project. The figures in ``docs/raft.md`` must be excerpts of transcripts.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final

import click
import pytest

from tercet.__main__ import COMMANDS

from tests.support.paths import ROOT
from tests.support.project.sources import PACKAGES, python_files
from tests.tools.__main__ import tools
from tests.tools.generate.tables import RULE_PAGES, updated, updated_rules

DOCS = sorted((ROOT / "docs").rglob("*.md"))
COURSE = [path for path in DOCS if path.match("docs/course/*") or path.match("docs/lab.md")]
COURSE += [ROOT / "docs" / "teaching.md", ROOT / "docs" / "reference" / "lessons.md"]
RECIPES = [
    ROOT / directory / "README.md"
    for directory in (
        "jepsen_like",
        "net",
        "reports",
        "sim",
        "sim/host_os",
        "tests",
        "tests/tools",
        "tests/upstream",
    )
]
FAULTS = ROOT / "docs" / "faults.md"
RAFT = ROOT / "docs" / "raft.md"
FINDINGS = ROOT / "tests" / "upstream" / "findings"
TRANSCRIPTS = ROOT / "tests" / "core" / "transcripts"

PATH = re.compile(r"(?:core|jepsen_like|net|reports|sim|src|tests|docs)/[\w./-]*")
FILE = re.compile(r"\w+\.(?:py|proto)")
DOTTED = re.compile(r"(?:tercet\.)?(?:core|jepsen_like|net|reports|sim)(?:\.\w+)+")
MEMBER = re.compile(r"[A-Z]\w*\.\w+")
COMMAND = re.compile(r"tercet( .*)?")
TOOL = re.compile(r"python -m tests\.tools ([a-z][\w-]*)")
MAKE_TARGET = re.compile(r"make ([a-z][\w-]*)")


# ---- Definitions in the code


@dataclass
class Names:
    """The definitions of a module or class: names with their values, nested classes and base names."""

    values: dict[str, ast.expr | None] = field(default_factory=dict)
    classes: dict[str, Names] = field(default_factory=dict)
    bases: tuple[str, ...] = ()


def names_of(body: list[ast.stmt]) -> Names:
    found = Names()
    for node in body:
        match node:
            case ast.ClassDef(name=name):
                found.classes[name] = inner = names_of(node.body)
                bases = (base.value if isinstance(base, ast.Subscript) else base for base in node.bases)
                inner.bases = tuple(base.id for base in bases if isinstance(base, ast.Name))
                inner.values |= {k: v for k, v in instance_attributes(node).items() if k not in inner.values}
                found.values[name] = None
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                found.values[name] = None
            case ast.Assign(targets=targets, value=value):
                found.values |= {target.id: value for target in targets if isinstance(target, ast.Name)}
            case ast.AnnAssign(target=ast.Name(id=name), value=default):
                found.values[name] = default
    return found


def instance_attributes(node: ast.ClassDef) -> dict[str, ast.expr | None]:
    """Return the attributes that methods assign to ``self``."""
    found: dict[str, ast.expr | None] = {}
    for inner in ast.walk(node):
        match inner:
            case ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"), attr=attr)], value=value):
                found.setdefault(attr, value)
            case ast.AnnAssign(target=ast.Attribute(value=ast.Name(id="self"), attr=attr), value=default):
                found.setdefault(attr, default)
            case ast.Tuple(elts=elements, ctx=ast.Store()):
                attributes = [e for e in elements if isinstance(e, ast.Attribute)]
                found |= {e.attr: None for e in attributes if e.attr not in found}
    return found


@cache
def modules() -> dict[str, Names]:
    """Return all project modules by dotted name, without the ``tercet`` prefix."""
    found = {}
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            if not path.name.endswith("_pb2.py"):
                parts = path.relative_to(ROOT).with_suffix("").parts
                name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
                found[name] = names_of(ast.parse(path.read_text()).body)
    return found


@cache
def classes() -> dict[str, list[Names]]:
    """Return all classes by name. Several modules may define the same name."""
    found: dict[str, list[Names]] = {}
    for module in modules().values():
        for name, inner in module.classes.items():
            found.setdefault(name, []).append(inner)
    return found


@cache
def all_names() -> frozenset[str]:
    """Return all module-level names."""
    return frozenset(name for module in modules().values() for name in module.values)


@cache
def all_code() -> str:
    """Return the text of all modules."""
    return "\n".join(path.read_text() for package in PACKAGES for path in python_files(package))


@cache
def file_names() -> frozenset[str]:
    """Return the names of all files of the code and the tests."""
    return frozenset(path.name for package in (*PACKAGES, "tests") for path in (ROOT / package).rglob("*"))


def has_member(owner: Names, name: str) -> bool:
    """Return whether a class or one of its bases defines ``name``."""
    if name in owner.values:
        return True
    return any(has_member(base, name) for each in owner.bases for base in classes().get(each, ()))


def resolve(dotted: str) -> tuple[bool, ast.expr | None]:
    """Return whether a dotted name resolves to a module or definition, and its assigned value."""
    parts = dotted.removeprefix("tercet.").split(".")
    for length in range(len(parts), 0, -1):
        scope = modules().get(".".join(parts[:length]))
        if scope is not None:
            break
    else:
        return False, None
    rest = parts[length:]
    if not rest:
        return True, None
    for owner in rest[:-1]:
        if owner not in scope.classes:
            return False, None
        scope = scope.classes[owner]
    return has_member(scope, rest[-1]), scope.values.get(rest[-1])


# ---- Claims in the documents


def code_spans(text: str) -> list[str]:
    """Return the code spans (text in backticks)."""
    return re.findall(r"`([^`\n]+)`", text)


def tables(text: str) -> Iterator[tuple[list[str], list[list[str]]]]:
    """Yield the header and the rows of each Markdown table."""
    lines = [line for line in text.splitlines() if line.startswith("|") or not line.strip()]
    for block in "\n".join(lines).split("\n\n"):
        rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in block.strip().splitlines()]
        if len(rows) > 2:
            yield rows[0], rows[2:]


def command_exists(words: list[str]) -> bool:
    if not words or words[0].startswith("-"):
        return True
    if words[0] not in COMMANDS:
        return False
    module, name = COMMANDS[words[0]]
    command: click.Command = getattr(import_module(module), name)
    if not isinstance(command, click.Group) or len(words) == 1 or words[1].startswith("-"):
        return True
    return words[1] in command.commands


def exists(word: str) -> bool:
    """Return False if a code span looks like a path, name or command but does not exist."""
    if PATH.fullmatch(word):
        return (ROOT / word).exists()
    if FILE.fullmatch(word):
        return word in file_names()
    if DOTTED.fullmatch(word):
        return resolve(word)[0]
    if MEMBER.fullmatch(word):
        owner, _, name = word.partition(".")
        return any(has_member(each, name) for each in classes().get(owner, ()))
    if found := COMMAND.fullmatch(word):
        return command_exists((found[1] or "").split())
    if found := TOOL.match(word):
        return found[1] in tools.list_commands(click.Context(tools))
    if found := MAKE_TARGET.match(word):
        return f"\n{found[1]}:" in (ROOT / "Makefile").read_text()
    return True


def is_ours(word: str) -> bool:
    """Check a code span in the "Ours" column, where every span must refer to something that exists."""
    if re.fullmatch(r'"[^"]+"', word):
        return word in all_code()
    if re.fullmatch(r"[A-Za-z_]\w*", word):
        return word in all_names()
    is_reference = any(pattern.fullmatch(word) for pattern in (PATH, FILE, DOTTED, MEMBER))
    return is_reference and exists(word)


def unknown_references(text: str, *, only_ours: bool) -> list[str]:
    """Return the code spans of a document that refer to something that does not exist."""
    if not only_ours:
        return [word for word in code_spans(text) if not exists(word)]
    found = []
    for headers, rows in tables(text):
        column = headers.index("Ours")
        for row in rows:
            words = code_spans(row[column])
            found += [word for word in words if not is_ours(word)]
            if not words and row[column] != "-":
                found.append(row[column])
    return found


_OPERATORS: Final[Mapping[type[ast.operator], Callable[[float, float], float]]] = {
    ast.Mult: operator.mul, ast.Add: operator.add, ast.Sub: operator.sub, ast.LShift: operator.lshift,
}  # fmt: skip


def number(node: ast.expr | None) -> float | None:
    """Evaluate a constant numeric expression; return None for any other expression."""
    match node:
        case ast.Constant(value=int() | float() as value):
            return value
        case ast.BinOp(left=left, op=op, right=right):
            first, second = number(left), number(right)
            if first is not None and second is not None and type(op) in _OPERATORS:
                return _OPERATORS[type(op)](first, second)
    return None


def wrong_values(text: str) -> list[str]:
    """Return the rows of "Value" tables that do not match a constant in the code."""
    found = []
    for headers, rows in tables(text):
        if headers[1] != "Value":
            continue
        for row in rows:
            documented = number(ast.parse(row[1], mode="eval").body)
            real = number(resolve(code_spans(row[0])[0])[1])
            if documented is None or documented != real:
                found.append(f"{row[0]}: documented as {row[1]}, but the code has {real}")
    return found


def figures(text: str) -> list[tuple[str, str]]:
    """Return the name and text of each fenced transcript excerpt."""
    return re.findall(r'^```text title="(raft_\w+)"\n(.*?)\n```$', text, re.MULTILINE | re.DOTALL)


def is_excerpt(quoted_text: str, whole: str) -> bool:
    """Return whether the parts between ``...`` lines occur in the text as complete lines, in order."""
    position, whole = 0, f"\n{whole}\n"
    for part in quoted_text.split("\n...\n"):
        position = whole.find(f"\n{part}\n", position)
        if position < 0:
            return False
        position += len(part) + 1
    return True


# ---- Tests


def test_core_documents_exist() -> None:
    assert {"architecture.md", "faults.md", "formats.md"} <= {path.name for path in DOCS}


@pytest.mark.parametrize(
    "path",
    [*DOCS, ROOT / "README.md", ROOT / "CONTRIBUTING.md", *RECIPES],
    ids=lambda path: str(path.relative_to(ROOT)),
)
def test_documented_names_exist(path: Path) -> None:
    assert unknown_references(path.read_text(), only_ours=False) == []


def test_names_in_the_ours_column_exist() -> None:
    _, heading, section = RAFT.read_text().partition("Names in the paper, etcd and Tercet")
    assert heading
    assert unknown_references(section, only_ours=True) == []


def docstring_references(source: str) -> Iterator[str]:
    """Yield the paths, dotted names and members of this project's classes that docstrings mention."""
    for text in re.findall(r'""".*?"""', source, re.DOTALL):
        for word in re.findall(r"``([^`\n]+)``", text):
            is_member = MEMBER.fullmatch(word) and word.partition(".")[0] in classes()
            if is_member or PATH.fullmatch(word) or DOTTED.fullmatch(word):
                yield word


def test_names_in_docstrings_exist() -> None:
    unknown = [
        f"{path.relative_to(ROOT)}: {word}"
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        for word in docstring_references(path.read_text())
        if not exists(word)
    ]
    assert unknown == []


@pytest.mark.parametrize("path", DOCS, ids=lambda path: str(path.relative_to(ROOT)))
def test_documented_values_match_the_code(path: Path) -> None:
    assert wrong_values(path.read_text()) == []


@pytest.mark.parametrize("path", DOCS, ids=lambda path: str(path.relative_to(ROOT)))
def test_relative_links_resolve(path: Path) -> None:
    links = [link for link in re.findall(r"\]\(([^)#]+)[^)]*\)", path.read_text()) if "://" not in link]
    assert [link for link in links if not (path.parent / link).is_file()] == []


def test_every_finding_is_listed() -> None:
    listed = re.findall(r"^\| `(.+?)` \|", (FINDINGS / "README.md").read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(path.stem for path in FINDINGS.glob("*.sh"))


def test_fault_and_workload_tables_are_up_to_date() -> None:
    text = FAULTS.read_text()
    assert updated(text) == text, "run: python -m tests.tools generate"
    assert updated(text.replace("1..100 ms", "1..99 ms")) == text != text.replace("1..100 ms", "1..99 ms")


@pytest.mark.parametrize("language", ["en", "zh"])
def test_list_of_rules_is_up_to_date(language: str) -> None:
    text = RULE_PAGES[language].read_text(encoding="utf-8")
    outdated = text.replace("without-heartbeats", "without-pulse")
    assert updated_rules(outdated, language) == text != outdated, "run: python -m tests.tools generate"


def test_raft_guide_figures_match_the_transcripts() -> None:
    found = figures(RAFT.read_text())
    assert len(found) >= 15
    wrong = [name for name, text in found if not is_excerpt(text, (TRANSCRIPTS / f"{name}.txt").read_text())]
    assert wrong == []


def test_excerpt_check_detects_a_modified_figure() -> None:
    whole = "one\ntwo\nthree\nfour"
    assert is_excerpt("one\n...\nthree\nfour", whole)
    assert not is_excerpt("one\nthree", whole)
    assert not is_excerpt("three\n...\none", whole)
    assert not is_excerpt("thre", whole)


@pytest.mark.parametrize(
    "word",
    [
        "net/loops.py", "core/raft/steps/", "stepping.py", "core.raft.step.leap", "tercet.net.nowhere",
        "net.replica.limits.Limits.inbox_letters", "Progress.match_indices", "NoSuchClass.field",
        "tercet sing", "tercet lab dance", "tercet campaign lose", "make zoo", "python -m tests.tools sing",
    ],
)  # fmt: skip
def test_name_check_detects_an_unknown_name(word: str) -> None:
    assert unknown_references(f"As `{word}` shows.", only_ours=False) == [word]


@pytest.mark.parametrize("word", ["Progress.match_indices", "NoSuchName", "any words", '"no such text"'])
def test_name_check_detects_an_unknown_name_in_the_ours_column(word: str) -> None:
    table = f"| Raft | Ours |\n|---|---|\n| term | `Progress.match_index`, `{word}` |\n"
    assert unknown_references(table, only_ours=True) == [word]


@pytest.mark.parametrize("value", ["8191", "1 << 14"])
def test_value_check_detects_a_wrong_number(value: str) -> None:
    table = "| Name | Value |\n|---|---|\n| `net.replica.limits.Limits.inbox_messages` | {} |\n"
    assert wrong_values(table.format("8192")) == wrong_values(table.format("1 << 13")) == []
    assert len(wrong_values(table.format(value))) == 1


@pytest.mark.parametrize("path", COURSE, ids=lambda path: path.name)
def test_chinese_course_page_has_the_code_and_the_rules_of_the_english_one(path: Path) -> None:
    def outline(text: str) -> tuple[set[str], list[str]]:
        return set(code_spans(text)), re.findall(r"^(?:#+|\d+\.|-|\|)(?= )", text, re.MULTILINE)

    translation = ROOT / "docs" / "zh" / path.relative_to(ROOT / "docs")
    assert outline(translation.read_text()) == outline(path.read_text())
