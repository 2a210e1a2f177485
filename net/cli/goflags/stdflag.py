"""Parse flags like the v2 etcdctl: ``-name`` equals ``--name``, and short flags cannot be combined.

Flags may precede or follow the positional arguments, which keep their order. After the first positional
argument, an unknown flag is treated as positional, so ``set /temperature -5`` works.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from .go_format import parse_bool, parse_duration, parse_int, quoted
from .pflag import Flag, FlagError, Parsed, Value

__all__ = ["by_name", "parse_arguments"]


def by_name(flags: Sequence[Flag]) -> dict[str, Flag]:
    """Index flags by their long and short names."""
    return {name: flag for flag in flags for name in (flag.name, flag.short) if name}


def parse_arguments(flags: Mapping[str, Flag], argv: Sequence[str], mixed: bool = True) -> Parsed:
    """Parse a command's flags and arguments.

    Args:
        flags: The result of ``by_name``.
        argv: The arguments after the command name.
        mixed: Whether flags may follow positional arguments; otherwise the first one ends the flags.

    Raises:
        FlagError: A flag is unknown or has an invalid value.
    """
    parsed = Parsed({}, [])
    rest = list(argv)
    while rest:
        argument = rest.pop(0)
        name, equals, value = argument.lstrip("-").partition("=")
        if argument == "--":
            parsed.dash = len(parsed.arguments)
            parsed.arguments += rest
            break
        if argument[:1] != "-" or argument == "-" or (parsed.arguments and name not in flags):
            parsed.arguments.append(argument)
            if not mixed:
                parsed.arguments += rest
                break
            continue
        if name in ("help", "h"):
            parsed.help = True
            continue
        flag = _flag(flags, argument, name)
        if flag.kind == "bool" and not equals:
            value = "true"
        elif not equals:
            if not rest:
                raise FlagError(f"flag needs an argument: -{name}")
            value = rest.pop(0)
        _set(parsed, flag, name, value)
    return parsed


def _flag(flags: Mapping[str, Flag], argument: str, name: str) -> Flag:
    if not name or argument.startswith("---"):
        raise FlagError(f"bad flag syntax: {argument}")
    if name not in flags:
        raise FlagError(f"flag provided but not defined: -{name}")
    return flags[name]


def _set(parsed: Parsed, flag: Flag, name: str, argument: str) -> None:
    if flag.kind == "strings":
        before = parsed.given.get(flag.name, ())
        parsed.given[flag.name] = (*(before if isinstance(before, tuple) else ()), argument)
        return
    try:
        parsed.given[flag.name] = _value(flag, argument)
    except ValueError:
        kind = "boolean value" if flag.kind == "bool" else "value"
        raise FlagError(f"invalid {kind} {quoted(argument)} for flag -{name}: parse error") from None


def _value(flag: Flag, argument: str) -> Value:
    if flag.kind == "bool":
        return parse_bool(argument)
    if flag.kind == "int":
        return parse_int(argument, 0)
    if flag.kind == "duration":
        return parse_duration(argument)
    return argument
