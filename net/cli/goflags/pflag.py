"""Parse POSIX-style flags like Go's pflag: ``--name=v``, ``--name v``, ``-n v``, ``-nv``, ``-abc``.

Flags and positional arguments may be mixed until ``--``. A ``bool`` flag needs no value. Errors raise
``FlagError`` with pflag's message.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from .go_format import duration_text, parse_bool, parse_duration, parse_int, parse_uint, quoted

__all__ = [
    "Flag",
    "FlagError",
    "Parsed",
    "Value",
    "bool_flag",
    "default_text",
    "flag_value",
    "parse_flags",
    "text_flag",
]

Value: TypeAlias = bool | str | int | float | tuple[str, ...]


class FlagError(ValueError):
    """A flag is unknown or has an invalid value."""


class Flag(NamedTuple):
    """A flag definition. ``kind`` is bool, string, int, uint, duration (seconds) or strings.

    Hidden flags are newer than the etcd version whose help text is reproduced.
    """

    name: str
    kind: str
    default: Value
    text: str
    short: str = ""
    hidden: bool = False


def bool_flag(name: str, text: str, default: bool = False, short: str = "", hidden: bool = False) -> Flag:
    """Define a boolean flag."""
    return Flag(name, "bool", default, text, short, hidden)


def text_flag(name: str, text: str, default: str = "", short: str = "", hidden: bool = False) -> Flag:
    """Define a string flag."""
    return Flag(name, "string", default, text, short, hidden)


#: Accepted by every command.
HELP: Final = bool_flag("help", "", short="h")


class Parsed:
    """A parsed command line: the explicitly set flags and the positional arguments.

    ``dash`` is the position of ``--`` among the arguments, or -1. ``help`` is true if help was requested.
    """

    __slots__ = ("arguments", "dash", "given", "help")

    def __init__(self, given: dict[str, Value], arguments: list[str]) -> None:
        self.given = given
        self.arguments = arguments
        self.dash = -1
        self.help = False


def flag_value(flag: Flag, word: str) -> Value:
    """Parse a flag's value. Raises ``ValueError`` with Go's message."""
    if flag.kind == "bool":
        return parse_bool(word)
    if flag.kind == "int":
        return parse_int(word, 0)
    if flag.kind == "uint":
        return parse_uint(word, 0)
    if flag.kind == "duration":
        return parse_duration(word)
    if flag.kind == "strings":
        return tuple(word.split(",")) if word else ()
    return word


def default_text(flag: Flag) -> str:
    """Format a flag's default for help text, including the equals sign."""
    value = flag.default
    if isinstance(value, bool):
        return f"[={'true' if value else 'false'}]"
    if isinstance(value, tuple):
        return f"=[{','.join(value)}]"
    if flag.kind == "duration":
        return f"={duration_text(float(str(value)))}"
    return f"={quoted(value)}" if isinstance(value, str) else f"={value}"


def parse_flags(flags: Mapping[str, Flag], words: Sequence[str]) -> Parsed:
    """Parse a command's flags and arguments.

    Args:
        flags: The command's own and inherited flags, by name.
        words: The arguments after the command name.

    Raises:
        FlagError: A flag is unknown or has an invalid value.
    """
    flags = {HELP.name: HELP, **flags}
    shorts = {flag.short: flag for flag in flags.values() if flag.short}
    parsed = Parsed({}, [])
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if len(word) < 2 or word[0] != "-":
            parsed.arguments.append(word)
        elif word == "--":
            parsed.dash = len(parsed.arguments)
            parsed.arguments += rest
            break
        elif word.startswith("--"):
            _long(flags, word, rest, parsed)
        else:
            _shorts(shorts, word, rest, parsed)
    parsed.help = bool(parsed.given.pop(HELP.name, False))
    return parsed


def _long(flags: Mapping[str, Flag], word: str, rest: list[str], parsed: Parsed) -> None:
    name, equals, value = word[2:].partition("=")
    if not name or name[0] in "-=":
        raise FlagError(f"bad flag syntax: {word}")
    flag = flags.get(name)
    if flag is None:
        raise FlagError(f"unknown flag: --{name}")
    if not equals:
        if flag.kind == "bool":
            value = "true"
        elif rest:
            value = rest.pop(0)
        else:
            raise FlagError(f"flag needs an argument: {word}")
    _set(flag, value, parsed)


def _shorts(shorts: Mapping[str, Flag], word: str, rest: list[str], parsed: Parsed) -> None:
    letters = word[1:]
    while letters:
        letter, letters = letters[0], letters[1:]
        flag = shorts.get(letter)
        if flag is None:
            raise FlagError(f"unknown shorthand flag: {_rune(letter)} in -{letter}{letters}")
        if letters[:1] == "=" and len(letters) > 1:
            value, letters = letters[1:], ""
        elif flag.kind == "bool":
            value = "true"
        elif letters:
            value, letters = letters, ""
        elif rest:
            value = rest.pop(0)
        else:
            raise FlagError(f"flag needs an argument: {_rune(letter)} in {word}")
        _set(flag, value, parsed)


def _rune(letter: str) -> str:
    return "'" + quoted(letter)[1:-1].replace('\\"', '"') + "'"


def _set(flag: Flag, word: str, parsed: Parsed) -> None:
    try:
        value = flag_value(flag, word)
    except ValueError as error:
        shown = f"-{flag.short}, --{flag.name}" if flag.short else f"--{flag.name}"
        raise FlagError(f'invalid argument {quoted(word)} for "{shown}" flag: {error}') from None
    if isinstance(value, tuple):
        before = parsed.given.get(flag.name, ())
        value = (before if isinstance(before, tuple) else ()) + value
    parsed.given[flag.name] = value
