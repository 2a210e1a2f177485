"""Put each sentence of a Markdown page on a line of its own, so that a diff shows which sentences changed.

``python -m tests.support.docs.sentences`` rewrites the English pages, apart from tables, headings and code.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from markdown_it import MarkdownIt

from tests.support.paths import ROOT

#: A period ends no sentence in a code span, a link's target, a paragraph's number or an abbreviation.
_WITHOUT_ENDS = re.compile(r"(`+).+?\1|\]\([^)]*\)|^\*\*\d+\.|\b(?:e\.g|i\.e|vs|et al)\.")
#: The space after a sentence, unless what follows would start a list or another block on a new line.
_END = re.compile(r"""[.?!][*_)"”]*( )(?![-+*] |\d+[.)] |[#>|<])""")


def sentences_of(paragraph: str) -> list[str]:
    text = re.sub(r"\s*\n\s*", " ", paragraph)
    masked = _WITHOUT_ENDS.sub(lambda found: "x" * len(found[0]), text)
    spaces = [found.start(1) for found in _END.finditer(masked)]
    return [text[start + 1 : end] for start, end in zip([-1, *spaces], [*spaces, len(text)], strict=True)]


def one_sentence_per_line(page: str) -> str:
    lines = page.split("\n")
    tokens = MarkdownIt("commonmark").enable("table").parse(page)
    paragraphs = [tokens[at + 1] for at, token in enumerate(tokens) if token.type == "paragraph_open"]
    for paragraph in reversed(paragraphs):
        if paragraph.content.startswith(":::"):  # a directive of the API reference, with its options
            continue
        start, end = paragraph.map
        marker = lines[start][: lines[start].index(paragraph.content.partition("\n")[0].rstrip())]
        indent = re.sub(r"[^>]", " ", marker)
        first, *others = sentences_of(paragraph.content)
        lines[start:end] = [marker + first, *(indent + sentence for sentence in others)]
    return "\n".join(lines)


def english_pages() -> list[Path]:
    command = [
        "git",
        "ls-files",
        "--cached",
        "--others",
        "--exclude-standard",
        "*.md",
        ":!docs/zh",
        ":!*.zh.md",
    ]
    names = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return [ROOT / name for name in names.splitlines()]


if __name__ == "__main__":
    for path in english_pages():
        path.write_text(one_sentence_per_line(path.read_text(encoding="utf-8")), encoding="utf-8")
