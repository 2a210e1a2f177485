"""Each line of a page's source has one sentence."""

import pytest

from tests.support.docs.sentences import english_pages, one_sentence_per_line


def test_pages_have_one_sentence_on_each_line():
    pages = {path: path.read_text(encoding="utf-8") for path in english_pages()}
    assert len(pages) > 50
    wrong = [str(path) for path, text in pages.items() if one_sentence_per_line(text) != text]
    assert not wrong, "run python -m tests.support.docs.sentences"


@pytest.mark.parametrize(
    ("page", "expected"),
    [
        ("One is\nwrapped. etcd follows.\n", "One is wrapped.\netcd follows.\n"),
        ("1. **Stop.** Wait\n   for it.\n", "1. **Stop.**\n   Wait for it.\n"),
        ("> Is it? Yes.\n", "> Is it?\n> Yes.\n"),
    ],
)
def test_paragraph_is_split_after_each_sentence(page, expected):
    assert one_sentence_per_line(page) == expected


@pytest.mark.parametrize(
    "page",
    [
        "Run `a. B` first, e.g. Today.\n",
        "| A. B |\n|---|\n| C. D |\n",
        "```text\nA. B\n```\n",
        "It is done. - would start a list.\n",
        "::: tercet.member\n    options:\n      members: false\n",
    ],
)
def test_code_tables_and_abbreviations_stay_on_their_lines(page):
    assert one_sentence_per_line(page) == page
