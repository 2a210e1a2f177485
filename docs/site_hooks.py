"""MkDocs hooks: generate pages, include those outside ``docs/``, and link names to the API reference.

Links in the Markdown sources are relative to the repository, so that they work in a checkout. These hooks
copy every linked file into the site and rewrite the links. A link to a missing file fails the strict build.

``docs/zh/`` mirrors the pages of the course in Chinese. Each such page gets a link to its other language.
"""

from __future__ import annotations

import inspect
import json
import posixpath
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache, partial
from importlib import import_module
from pathlib import Path

import click
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

import tercet
import tercet.strategies
from tercet.__main__ import COMMANDS
from tercet.reports.lessons.commands import TITLE
from tercet.reports.lessons.lesson import course, in_language
from tercet.reports.lessons.rule_plays import rule_index
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import LocalizedText, render_page
from tercet.reports.player.pyodide_bundle import core_script

ROOT = Path(__file__).parent.parent
_LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
_LESSON = re.compile(r"`tercet lesson play(?: ([a-z][a-z0-9-]*))?`")
_PYODIDE = ROOT / ".tools" / "browser"  # from ``make docs PYODIDE=1``

#: Some file systems cannot distinguish SECURITY.md from security.md.
_RENAMED = {"README.md": "index.md", "SECURITY.md": "threat-model.md"}

_API = "reference/api/"
_ELEMENT = re.compile(
    r"<(a|autoref|pre|h[1-6])\b.*?</\1>"  # nothing inside these gets a link
    r"|loggers?\s<code>|<code>[^<]*</code>\slogger"  # `tercet.member` is also the name of a logger
    r"|<code>(?P<code>[^<]*)</code>",
    re.DOTALL,
)
#: A code span that uses one name, such as ``async with db.lock("a") as held``.
_USE = re.compile(r"(@|await |(async )?with |except\*? |raise )?(?P<name>[\w.]+)([(\[].*[)\]])?( as \w+)?:?")
#: The classes of the variables that all guides use.
_VARIABLES = {
    "db": ["Client", "SyncClient"],
    "held": ["LockHandle"],
    "history": ["History"],
    "host": ["SimulatedHost"],
    "program": ["Program", "CommandProgram"],
    "self": ["StateMachine"],
    "txn": ["Transaction"],
    "world": ["SimulatedWorld"],
}
#: Names that etcd's protocol or other libraries also use. A page must show that it means Tercet's class.
_COMMON_NAMES = {
    "Client", "Compare", "Election", "Event", "Header", "Health", "Key", "Lease", "Member",
    "Operation", "Pages", "Prefix", "Queue", "Registry", "Run", "Status", "Transaction",
}  # fmt: skip
#: The lab and Tercet's internals have their own ``self``, ``world``, ``History`` and ``Unreachable``.
_PAGES_WITH_OTHER_CLASSES = (
    "course/", "zh/", "lab.md", "teaching.md", "reference/lessons.md", "CONTRIBUTING.md", "architecture.md",
    "raft.md", "formats.md", "core/", "jepsen_like/", "net/", "reports/", "sim/", "tests/",
)  # fmt: skip
#: The weight of some pages in a search, by the start of their paths. The page of a topic has the weight 1.
_SEARCH_WEIGHTS = {
    ("tutorial/", _API): 0.6,
    (
        *_PAGES_WITH_OTHER_CLASSES,
        "examples/",
        "faults.md",
        "CHANGELOG.md",
        "reference/cli",
        "reference/glossary",
    ): 0.3,
}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages, and every file of the repository that a page links to."""
    pending = ["README.md", *(f"docs/{page.src_uri}" for page in files.documentation_pages())]
    seen = set(pending)

    def relink(source: str, link: str) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), link))
        if target not in seen and (ROOT / target).is_file():
            seen.add(target)
            pending.append(target)
        return posixpath.relpath(_site_path(target), posixpath.dirname(_site_path(source)))

    while pending:
        source = pending.pop()
        content: str | bytes = (ROOT / source).read_bytes()
        if source.endswith(".md"):
            content = _LINK.sub(lambda link, source=source: relink(source, link[0]), content.decode())
        if (previous := files.get_file_from_path(_site_path(source))) is not None:
            files.remove(previous)
        inclusion = InclusionLevel.INCLUDED if source.startswith("docs/") else InclusionLevel.NOT_IN_NAV
        files.append(File.generated(config, _site_path(source), content=content, inclusion=inclusion))
    files.append(File.generated(config, "reference/cli.md", content=_cli_reference()))
    for path, generated in _lessons():
        files.append(File.generated(config, path, content=generated))
    return files


def on_page_markdown(markdown: str, page: Page, files: Files, **_: object) -> str:
    """Link each ``tercet lesson play NAME`` to the playable lesson, and a translated page to its original."""
    path = page.file.src_uri
    chinese = path.startswith("zh/")

    def relative(target: str) -> str:
        return posixpath.relpath(target, posixpath.dirname(path) or ".")

    def lesson_link(found: re.Match[str]) -> str:
        player = relative("zh/lessons.html" if chinese else "lessons.html")
        if found[1] is None:
            return f"[{found[0]}]({player})"
        title = in_language(_titles()[found[1]], "zh" if chinese else "en")
        return f'[▶&nbsp;{title}]({player}#{found[1]}/1 "{found[0].strip("`")}")'

    markdown = _LESSON.sub(lesson_link, markdown)
    other, label = (path.removeprefix("zh/"), "English") if chinese else (f"zh/{path}", "中文")
    if files.get_file_from_path(other) is None:
        return markdown
    heading, _newline, body = markdown.partition("\n")
    return f"{heading}\n\n[{label}]({relative(other)})\n{body}"


def on_env(_environment: object, files: Files, **_: object) -> None:
    """Give each page its weight in a search."""
    for file in files.documentation_pages():
        for prefixes, weight in _SEARCH_WEIGHTS.items():
            if file.page and file.src_uri.startswith(prefixes):
                file.page.meta["search"] = {"boost": weight}


def on_post_page(html: str, page: Page, **_: object) -> str:
    """Declare the language of Chinese pages, so that browsers choose the right glyphs."""
    return (
        html.replace('<html lang="en"', '<html lang="zh"', 1) if page.file.src_uri.startswith("zh/") else html
    )


def on_post_build(config: MkDocsConfig) -> None:
    """Title each method in the search index as the guides write it, so that "db.mirror" finds it."""
    file = Path(config.site_dir, "search", "search_index.json")
    index = json.loads(file.read_text(encoding="utf-8"))
    variables = {owner: variable for variable, owners in _VARIABLES.items() for owner in owners}
    for section in index["docs"]:
        if member := re.search(r"#tercet\.([A-Z]\w+)\.(\w+)$", section["location"]):
            owner, name = member.groups()
            section["title"] = (
                f"{variables[owner]}.{name} ({owner})" if owner in variables else f"{owner}.{name}"
            )
    file.write_text(json.dumps(index), encoding="utf-8")


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Link public names to the API reference, and the guides that its docstrings name to their pages."""
    path = page.file.src_uri
    if path.startswith(_API):
        html = re.sub(r"(?:<code>)?\bdocs/([\w/-]+)\.md(?:</code>)?", _guide_link, html)
        # A "Raises" section may name an error that its module does not import.
        html = re.sub(
            r'(?<=<autoref identifier=")[A-Z]\w+(?=")', lambda name: _entry(name[0]) or name[0], html
        )
    return link_public_names(html, path, page.markdown or "")


def link_public_names(html: str, path: str, markdown: str) -> str:
    """Link the first use of each public name in code font. The autorefs plugin supplies the URLs later.

    Readers enter the API reference in the middle of a page, so there every use is a link.
    """
    is_api = path.startswith(_API)
    linked: set[str] = set()

    def link(element: re.Match[str]) -> str:
        use = _USE.fullmatch(element["code"] or "")
        if use is None:
            return element[0]
        entry = _entry(use["name"])
        if entry is None:
            return element[0]
        if not is_api and (entry in linked or _may_mean_something_else(use["name"], path, markdown)):
            return element[0]
        linked.add(entry)
        return f'<autoref identifier="{entry}" optional>{element[0]}</autoref>'

    return _ELEMENT.sub(link, html)


def _entry(name: str) -> str | None:
    """Return the entry of the API reference for a name such as "db.put", or None if it has none."""
    if name.isidentifier() and name.islower() and name != "connect_sync":
        return None  # `member` and `field` are also names of arguments
    owner, _dot, attribute = name.removeprefix("tercet.").removeprefix("strategies.").partition(".")
    for public_name in _VARIABLES.get(owner, [owner]):
        module = tercet if public_name in tercet.__all__ else tercet.strategies
        if public_name not in module.__all__ or public_name == "__version__":
            continue
        entry = f"{module.__name__}.{public_name}"
        if not attribute:
            return entry
        value = getattr(module, public_name)
        member = getattr(value, attribute, None)
        if inspect.isroutine(member) or isinstance(member, property):
            is_shown = member.__doc__ and not member.__doc__.startswith("Internal")
            return f"{entry}.{attribute}" if is_shown else None
        if re.search(rf"Attributes:.*\n +{attribute}(:| \()", value.__doc__, re.DOTALL):
            return entry
    return None


def _may_mean_something_else(name: str, path: str, markdown: str) -> bool:
    if name.startswith(("tercet.", "db.")):
        return False
    if path.startswith(_PAGES_WITH_OTHER_CLASSES):
        return True
    if re.search(rf"\bclass {name.partition('.')[0]}[(:]", markdown):  # the page's own example
        return True
    is_imported = re.search(rf"(tercet\.|from tercet\S* import .*)\b{name}\b", markdown)
    return name in _COMMON_NAMES and not is_imported


def _guide_link(path: re.Match[str]) -> str:
    heading = (ROOT / "docs" / f"{path[1]}.md").read_text(encoding="utf-8").partition("\n")[0]
    return f'<a href="../../{path[1]}.html">{heading.removeprefix("# ")}</a>'


def _site_path(source: str) -> str:
    return _RENAMED.get(source) or source.removeprefix("docs/")


@cache
def _titles() -> dict[str, LocalizedText]:
    titles = {lesson.name: lesson.title for lesson in course()}
    return titles | {play.name: play.title for play in rule_index().plays}


def _lessons() -> Iterator[tuple[str, str]]:
    """Yield the path and text of the player in each language, and of its core if Pyodide is downloaded."""
    plays = [play_view(play_lesson(lesson)) for lesson in course()]
    core = "lessons.core.js" if (_PYODIDE / "msgspec.whl").is_file() else ""
    if core:
        yield core, core_script(_PYODIDE)
    render = partial(render_page, plays, title=TITLE, rule_index=rule_index())
    yield "lessons.html", render(language="en", core=core)
    yield "zh/lessons.html", render(language="zh", core=core and f"../{core}")


def _cli_reference() -> str:
    sections = [
        ("tercet", _output("tercet", "--help")),
        ("Flags of a member", _output("tercet", "--help-flags")),
    ]
    for name, (module, attribute) in COMMANDS.items():
        sections += _click_help(f"tercet {name}", getattr(import_module(module), attribute))
    sections += [(program, _output(program, "--help")) for program in ("tercetctl", "tercetutl")]
    body = "\n\n".join(f"## {title}\n\n```text\n{text.strip()}\n```" for title, text in sections)
    return f"# Command line\n\nThis page is generated from the output of `--help`.\n\n{body}\n"


def _output(program: str, option: str) -> str:
    path = Path(sys.executable).with_name(program)
    return subprocess.check_output([path, option], stderr=subprocess.STDOUT, text=True)


def _click_help(title: str, command: click.Command) -> Iterator[tuple[str, str]]:
    yield title, command.get_help(click.Context(command, info_name=title, terminal_width=100))
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from _click_help(f"{title} {name}", subcommand)
