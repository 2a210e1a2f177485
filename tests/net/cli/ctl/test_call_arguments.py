"""How ``call`` and the commands for jobs read their arguments."""

from __future__ import annotations

from tercet.net.cli.ctl.commands.call import parse_argument


def test_argument_that_is_nested_too_deeply_is_plain_text() -> None:
    assert parse_argument("[[1]]") == [[1]]
    for word in ("[" * 100_000, "[" * 100_000 + "]" * 100_000):
        assert parse_argument(word) == word
