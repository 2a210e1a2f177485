"""Parse command lines like the Go libraries that etcd's programs use, with their error messages.

In every ``Dialect``, ``--`` ends the flags, a ``bool`` flag takes a value only after ``=``, and the last
value of a repeated flag wins unless its kind is ``strings``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, TypeAlias

from ...common.user_input import displayable, split_list
from .go_format import OutOfRange, parse_bool, parse_duration, parse_int, parse_uint, quoted

Value: TypeAlias = bool | str | int | float | tuple[str, ...]


class Dialect(Enum):
    """The syntax of a command line."""

    #: pflag (etcdctl, etcdutl): ``--name=v``, ``--name v``, ``-n v``, ``-nv``, ``-abc``. Flags and positional
    #: arguments may be mixed.
    PFLAG = auto()
    #: Go's ``flag`` package (the server, global flags of the v2 etcdctl): ``-name`` equals ``--name``, short
    #: flags cannot be combined, and the first positional argument ends the flags.
    STDFLAG = auto()
    #: Commands of the v2 etcdctl: like ``STDFLAG``, but defined flags may follow positional arguments.
    #: Undefined ones are positional there, so ``set /temperature -5`` works.
    STDFLAG_MIXED = auto()


class FlagError(ValueError):
    """A flag is unknown or has an invalid value, or a combination of flags is invalid."""

    def __init__(self, message: str) -> None:
        super().__init__(displayable(message))


class UndefinedFlag(FlagError):
    """The flag ``name`` is not defined. Raised only in the ``STDFLAG`` dialects."""

    def __init__(self, name: str) -> None:
        super().__init__(f"flag provided but not defined: -{name}")
        self.name = name


class Flag(NamedTuple):
    """A flag definition. ``kind`` is bool, string, int, uint, duration (seconds) or strings.

    Hidden flags are accepted, but the help text that we reproduce lacks them. ``parse`` replaces the parser
    of the kind, and raises ``ValueError`` for an invalid value.
    """

    name: str
    kind: str
    default: Value
    text: str
    short: str = ""
    hidden: bool = False
    parse: Callable[[str], Value] | None = None


def bool_flag(name: str, text: str, default: bool = False, short: str = "", hidden: bool = False) -> Flag:
    """Define a boolean flag."""
    return Flag(name, "bool", default, text, short, hidden)


def text_flag(name: str, text: str, default: str = "", short: str = "", hidden: bool = False) -> Flag:
    """Define a string flag."""
    return Flag(name, "string", default, text, short, hidden)


def by_name(flags: Iterable[Flag]) -> dict[str, Flag]:
    """Index flags by their long names."""
    return {flag.name: flag for flag in flags}


#: Accepted by every command.
HELP: Final = bool_flag("help", "", short="h")


class Parsed:
    """A parsed command line: the explicitly set flags and the positional arguments.

    ``dash`` is the position of ``--`` among the arguments, or -1. ``help`` is true if help was requested.
    ``replaced`` has the name of each flag whose value a repetition has changed.
    """

    __slots__ = ("arguments", "dash", "given", "help", "replaced")

    def __init__(self, given: dict[str, Value], arguments: list[str]) -> None:
        self.given = given
        self.arguments = arguments
        self.dash = -1
        self.help = False
        self.replaced: list[str] = []


def flag_value(flag: Flag, argument: str) -> Value:
    """Parse a flag's value. Raises ``ValueError`` with Go's message."""
    if flag.parse is not None:
        return flag.parse(argument)
    if flag.kind == "bool":
        return parse_bool(argument)
    if flag.kind == "int":
        return parse_int(argument, 0)
    if flag.kind == "uint":
        return parse_uint(argument, 0)
    if flag.kind == "duration":
        return parse_duration(argument)
    if flag.kind == "strings":
        return split_list(argument)
    return argument


def stdflag_value(flag: Flag, argument: str) -> Value:
    """Like ``flag_value``, but with the terse messages of Go's ``flag`` package for the built-in kinds."""
    try:
        return flag_value(flag, argument)
    except ValueError as error:
        if flag.parse is not None:
            raise
        raise ValueError("value out of range" if isinstance(error, OutOfRange) else "parse error") from None


def parse_flags(flags: Mapping[str, Flag], argv: Sequence[str], dialect: Dialect = Dialect.PFLAG) -> Parsed:
    """Parse a command's flags and arguments.

    Args:
        flags: The command's own and inherited flags, by name.
        argv: The arguments after the command name.
        dialect: The syntax, which also determines the error messages.

    Raises:
        FlagError: A flag is unknown or has an invalid value.
    """
    # Collected before the help flag is added, so in STDFLAG_MIXED, -h after an argument is positional.
    defined = {name for flag in flags.values() for name in (flag.name, flag.short) if name}
    flags = {HELP.name: HELP, **flags}
    shorts = {flag.short: flag for flag in flags.values() if flag.short}
    parsed = Parsed({}, [])
    rest = list(argv)
    while rest:
        argument = rest.pop(0)
        if argument == "--":
            parsed.dash = len(parsed.arguments)
            break
        looks_like_flag = argument.startswith("-") and argument != "-"
        if not looks_like_flag:
            parsed.arguments.append(argument)
            if dialect is Dialect.STDFLAG:
                break
        elif dialect is Dialect.PFLAG:
            if argument.startswith("--"):
                _parse_long(flags, argument, rest, parsed)
            else:
                _parse_shorthands(shorts, argument, rest, parsed)
        elif parsed.arguments and _flag_name(argument) not in defined:
            parsed.arguments.append(argument)  # STDFLAG_MIXED: such as the -5 of ``set /temperature -5``
        else:
            _parse_stdflag(shorts | flags, argument, rest, parsed)
    parsed.arguments += rest
    parsed.help = bool(parsed.given.pop(HELP.name, False))
    return parsed


def _flag_name(argument: str) -> str:
    """Return the name in an argument such as ``--name=value``."""
    name, _, _value = argument.lstrip("-").partition("=")
    return name


def _parse_stdflag(flags: Mapping[str, Flag], argument: str, rest: list[str], parsed: Parsed) -> None:
    """Store one ``-name`` or ``--name`` flag in ``parsed``. Its value may be taken from ``rest``."""
    name, equals, value = argument[1:].removeprefix("-").partition("=")
    if not name or name[0] == "-":
        raise FlagError(f"bad flag syntax: {argument}")
    flag = flags.get(name)
    if flag is None:
        raise UndefinedFlag(name)
    if not equals:
        value = _omitted_value(flag, rest, f"-{name}")
    try:
        _store(flag, stdflag_value(flag, value), parsed)
    except ValueError as error:
        if flag.kind == "bool":
            raise FlagError(f"invalid boolean value {quoted(value)} for -{name}: {error}") from None
        raise FlagError(f"invalid value {quoted(value)} for flag -{name}: {error}") from None


def _parse_long(flags: Mapping[str, Flag], argument: str, rest: list[str], parsed: Parsed) -> None:
    """Store one ``--name`` flag of pflag in ``parsed``. Its value may be taken from ``rest``."""
    name, equals, value = argument[2:].partition("=")
    if not name or name[0] in "-=":
        raise FlagError(f"bad flag syntax: {argument}")
    flag = flags.get(name)
    if flag is None:
        raise FlagError(f"unknown flag: --{name}")
    _parse_and_store(flag, value if equals else _omitted_value(flag, rest, argument), parsed)


def _parse_shorthands(shorts: Mapping[str, Flag], argument: str, rest: list[str], parsed: Parsed) -> None:
    """Store flags such as ``-abc``, ``-nVALUE`` or ``-n=VALUE``. A value may be taken from ``rest``."""
    remaining = argument[1:]
    while remaining:
        char = remaining[0]
        remaining = remaining[1:]
        flag = shorts.get(char)
        if flag is None:
            raise FlagError(f"unknown shorthand flag: {_quoted_character(char)} in -{char}{remaining}")
        if remaining.startswith("=") and len(remaining) > 1:  # -n=VALUE
            value = remaining[1:]
            remaining = ""
        elif remaining and flag.kind != "bool":  # -nVALUE
            value = remaining
            remaining = ""
        else:  # -n VALUE, or a boolean flag, which further flags may follow
            value = _omitted_value(flag, rest, f"{_quoted_character(char)} in {argument}")
        _parse_and_store(flag, value, parsed)


def _omitted_value(flag: Flag, rest: list[str], shown: str) -> str:
    """Return the value of a flag that has none attached: true for a ``bool``, else the next argument."""
    if flag.kind == "bool":
        return "true"
    if not rest:
        raise FlagError(f"flag needs an argument: {shown}")
    return rest.pop(0)


def _quoted_character(char: str) -> str:
    """Quote one character in single quotes, as in pflag's messages."""
    return "'" + quoted(char)[1:-1].replace('\\"', '"') + "'"


def _parse_and_store(flag: Flag, argument: str, parsed: Parsed) -> None:
    try:
        _store(flag, flag_value(flag, argument), parsed)
    except ValueError as error:
        shown = f"-{flag.short}, --{flag.name}" if flag.short else f"--{flag.name}"
        raise FlagError(f'invalid argument {quoted(argument)} for "{shown}" flag: {error}') from None


def _store(flag: Flag, value: Value, parsed: Parsed) -> None:
    """Set a flag's value. A repeated ``strings`` flag accumulates its values."""
    before = parsed.given.get(flag.name)
    if flag.kind == "strings" and isinstance(before, tuple) and isinstance(value, tuple):
        value = before + value
    elif before is not None and before != value:
        parsed.replaced.append(flag.name)
    parsed.given[flag.name] = value
