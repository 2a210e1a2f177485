"""Tests of v2 argument parsing, including cases where it is more lenient than etcdctl."""

from __future__ import annotations

import pytest

from tercet.net.cli.ctl_v2.client import key_path
from tercet.net.cli.ctl_v2.definitions import ETCDCTL_V2
from tercet.net.config.goflags.parser import Dialect, FlagError, Parsed, by_name, parse_flags


def parse(name: str, *words: str) -> Parsed:
    command = ETCDCTL_V2.root.child(name)
    assert command is not None
    return parse_flags(by_name(command.flags), words, Dialect.STDFLAG_MIXED)


@pytest.mark.parametrize(
    "words", [("--ttl", "5", "/k", "v"), ("/k", "--ttl", "5", "v"), ("/k", "v", "-ttl=5")]
)
def test_flag_position_does_not_reorder_arguments(words: tuple[str, ...]) -> None:
    parsed = parse("set", *words)
    assert (parsed.arguments, parsed.given) == (["/k", "v"], {"ttl": 5})


def test_arguments_after_double_dash_are_not_parsed_as_flags() -> None:
    parsed = parse("exec-watch", "/k", "--", "sh", "-r", "x")
    assert (parsed.arguments, parsed.given) == (["/k", "sh", "-r", "x"], {})


def test_value_may_start_with_dash_but_first_argument_may_not() -> None:
    assert parse("set", "/temperature", "-5").arguments == ["/temperature", "-5"]
    with pytest.raises(FlagError, match="flag provided but not defined: -5"):
        parse("set", "-5", "/temperature")


@pytest.mark.parametrize(("words", "message"), [
    (("ls", "--sort=x"), 'invalid boolean value "x" for -sort: parse error'),
    (("set", f"--ttl={1 << 63}"), f'invalid value "{1 << 63}" for flag -ttl: value out of range'),
])  # fmt: skip
def test_invalid_value_raises_go_message(words: tuple[str, ...], message: str) -> None:
    with pytest.raises(FlagError) as caught:
        parse(*words)
    assert str(caught.value) == message


@pytest.mark.parametrize(
    ("key", "path"),
    [
        ("a", "/v2/keys/a"),
        ("/", "/v2/keys/"),
        ("//a/../b//c/", "/v2/keys/b/c/"),
        ("/ä?", "/v2/keys/%C3%A4%3F"),
    ],
)
def test_key_path_is_normalized_and_escaped(key: str, path: str) -> None:
    assert key_path(key) == path
