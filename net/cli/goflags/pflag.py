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


def flag_value(flag: Flag, argument: str) -> Value:
    """Parse a flag's value. Raises ``ValueError`` with Go's message."""
    if flag.kind == "bool":
        return parse_bool(argument)
    if flag.kind == "int":
        return parse_int(argument, 0)
    if flag.kind == "uint":
        return parse_uint(argument, 0)
    if flag.kind == "duration":
        return parse_duration(argument)
    if flag.kind == "strings":
        return tuple(argument.split(",")) if argument else ()
    return argument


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


def parse_flags(flags: Mapping[str, Flag], argv: Sequence[str]) -> Parsed:
    """Parse a command's flags and arguments.

    Args:
        flags: The command's own and inherited flags, by name.
        argv: The arguments after the command name.

    Raises:
        FlagError: A flag is unknown or has an invalid value.
    """
    flags = {HELP.name: HELP, **flags}
    shorts = {flag.short: flag for flag in flags.values() if flag.short}
    parsed = Parsed({}, [])
    rest = list(argv)
    while rest:
        argument = rest.pop(0)
        if len(argument) < 2 or argument[0] != "-":
            parsed.arguments.append(argument)
        elif argument == "--":
            parsed.dash = len(parsed.arguments)
            parsed.arguments += rest
            break
        elif argument.startswith("--"):
            _long(flags, argument, rest, parsed)
        else:
            _shorts(shorts, argument, rest, parsed)
    parsed.help = bool(parsed.given.pop(HELP.name, False))
    return parsed


def _long(flags: Mapping[str, Flag], argument: str, rest: list[str], parsed: Parsed) -> None:
    name, equals, value = argument[2:].partition("=")
    if not name or name[0] in "-=":
        raise FlagError(f"bad flag syntax: {argument}")
    flag = flags.get(name)
    if flag is None:
        raise FlagError(f"unknown flag: --{name}")
    if not equals:
        if flag.kind == "bool":
            value = "true"
        elif rest:
            value = rest.pop(0)
        else:
            raise FlagError(f"flag needs an argument: {argument}")
    _set(flag, value, parsed)


def _shorts(shorts: Mapping[str, Flag], argument: str, rest: list[str], parsed: Parsed) -> None:
    chars = argument[1:]
    while chars:
        char, chars = chars[0], chars[1:]
        flag = shorts.get(char)
        if flag is None:
            raise FlagError(f"unknown shorthand flag: {_rune(char)} in -{char}{chars}")
        if chars[:1] == "=" and len(chars) > 1:
            value, chars = chars[1:], ""
        elif flag.kind == "bool":
            value = "true"
        elif chars:
            value, chars = chars, ""
        elif rest:
            value = rest.pop(0)
        else:
            raise FlagError(f"flag needs an argument: {_rune(char)} in {argument}")
        _set(flag, value, parsed)


def _rune(char: str) -> str:
    return "'" + quoted(char)[1:-1].replace('\\"', '"') + "'"


def _set(flag: Flag, argument: str, parsed: Parsed) -> None:
    try:
        value = flag_value(flag, argument)
    except ValueError as error:
        shown = f"-{flag.short}, --{flag.name}" if flag.short else f"--{flag.name}"
        raise FlagError(f'invalid argument {quoted(argument)} for "{shown}" flag: {error}') from None
    if isinstance(value, tuple):
        before = parsed.given.get(flag.name, ())
        value = (before if isinstance(before, tuple) else ()) + value
    parsed.given[flag.name] = value
