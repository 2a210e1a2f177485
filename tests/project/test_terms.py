"""A term is defined once: in the glossary, or in one docstring or comment of its package.

The code marks a definition by writing the term between asterisks. A package here is a directory such as
``sim/host_os`` with its subdirectories, so unrelated parts of the product may use the same ordinary word.

The guides use "node", "history" and "command" as the glossary does. Only typical misuses are detected.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import PurePath

import pytest

from tests.support.paths import DOCS, ROOT
from tests.support.project.sources import PACKAGES, python_files

GLOSSARY = "docs/reference/glossary.md"
#: A docstring, or the rest of a line after ``#``.
PROSE = re.compile(r'""".*?"""|# [^\n]*|#: [^\n]*', re.DOTALL)
LITERAL = re.compile(r"``.*?``", re.DOTALL)
DEFINITION = re.compile(r"(?<![^\s(])\*([a-z][a-z\s-]*[a-z])\*(?![\w*])", re.IGNORECASE)
#: The right term, and the phrases that it replaces.
MISUSES = {
    "member": r"(?:raft|leader|follower|learner) nodes?",
    "incarnation": r"(?:has|have) another history|history to keep|history of (?:a|the) cluster",
    "old revisions": r"(?:compacts?|retains?) (?:the )?history|(?:minutes?|hours?) of history",
    "program": r"simulated commands?|host (?:that )?runs a \[?command(?![ -]line)",
}
#: Code and quoted messages, which keep their own words.
QUOTED = re.compile(r'```.*?```|`[^`]*`|"[^"\n]*"', re.DOTALL)


def singular(term: str) -> str:
    return " ".join(term.lower().split()).removesuffix("s")


def terms_defined_in(source: str) -> list[str]:
    prose = "\n".join(PROSE.findall(source))
    return [singular(term) for term in DEFINITION.findall(LITERAL.sub("", prose))]


def repeated_definitions(sources: Mapping[str, str], glossary: Collection[str]) -> dict[str, list[str]]:
    """Return the files that define each term which has several definitions. ``sources`` is by path."""
    files_by_term: dict[tuple[PurePath, str], list[str]] = defaultdict(list)
    for path, source in sources.items():
        package = PurePath(*PurePath(path).parent.parts[:2])
        for term in terms_defined_in(source):
            files_by_term[package, term].append(path)
    repeated: dict[str, list[str]] = {}
    for (_package, term), files in files_by_term.items():
        if term in glossary:
            repeated.setdefault(term, [GLOSSARY]).extend(files)
        elif len(files) > 1:
            repeated.setdefault(term, []).extend(files)
    return repeated


def glossary_terms() -> list[str]:
    text = (DOCS / "reference" / "glossary.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (.+?) \| (.+) \|$", text, re.MULTILINE)
    return [singular(term) for term, definition in rows if definition != "Definition"]


def test_the_glossary_has_each_term_once() -> None:
    terms = glossary_terms()
    assert "plan" in terms
    assert [term for term in terms if terms.count(term) > 1] == []


def test_no_term_is_defined_twice() -> None:
    paths = [path for package in PACKAGES for path in python_files(package)]
    sources = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in paths}
    repeated = repeated_definitions(sources, glossary_terms())
    assert repeated == {}, "keep one definition, and use the term without asterisks elsewhere"


@pytest.mark.parametrize(
    ("path", "source", "expected"),
    [
        (
            "sim/search/b.py",
            '"""A *shard* is a process."""',
            {"shard": ["sim/search/a.py", "sim/search/b.py"]},
        ),
        ("sim/search/c/b.py", "# *Shards* divide.", {"shard": ["sim/search/a.py", "sim/search/c/b.py"]}),
        ("net/b.py", '"""A *fault\n    scenario* is."""', {"fault scenario": [GLOSSARY, "net/b.py"]}),
        ("net/client/b.py", '"""A *shard* is a range."""', {}),
        ("sim/search/b.py", '"""Each shard matches ``a *shard* b``."""\nGLOB = "a *shard* b"', {}),
    ],
    ids=["package", "subpackage", "glossary", "other package", "no definition"],
)
def test_a_second_definition_is_reported(path: str, source: str, expected: dict[str, list[str]]) -> None:
    sources = {"sim/search/a.py": '"""A *shard* is a part."""', path: source}
    assert repeated_definitions(sources, glossary={"fault scenario"}) == expected


def misused_terms(page: str) -> list[str]:
    prose = " ".join(QUOTED.sub("...", page).lower().split())
    return [
        f'write "{term}" in "{phrase}"'
        for term, pattern in MISUSES.items()
        for phrase in re.findall(rf"\b(?:{pattern})\b", prose)
    ]


def test_guides_use_the_terms_of_the_glossary() -> None:
    pages = [ROOT / "README.md", *DOCS.rglob("*.md"), *(ROOT / "examples").glob("*.md")]
    misuses = [
        f"{page.relative_to(ROOT)}: {misuse}"
        for page in pages
        for misuse in misused_terms(page.read_text(encoding="utf-8"))
    ]
    assert misuses == []


def test_a_misused_term_is_reported_unless_it_is_quoted() -> None:
    page = "A Raft\nnode logs `n2 has another history`."
    assert misused_terms(page) == ['write "member" in "raft node"']
