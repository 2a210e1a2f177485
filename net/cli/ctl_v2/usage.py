"""Render help texts in the layout of the v2 etcdctl."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tercet.core import __version__

from ...config.goflags.parser import Flag, bool_flag
from ..ctl.definitions.command import Command, Program

_HELP = bool_flag("help", "show help", short="h")
VERSION = bool_flag("version", "print the version", short="v")


def version_text(program: Program) -> str:
    """Return the ``--version`` output, with the name and version of the emulated etcd tool."""
    text = f"{program.etcd_name} version: {program.version}\nAPI version: 2\n"
    if program.root.name == program.tercet_name:
        text += f"Tercet Version: {__version__}\n"
    return text


def help_text(program: Program, path: Sequence[Command]) -> str:
    """Return the help of the last command in ``path``, which starts at the root."""
    name = " ".join(command.name for command in path)
    command = path[-1]
    if len(path) == 1:
        return (
            f"NAME:\n   {name} - {command.short}\n\n"
            f"USAGE:\n   {name} [global options] command [command options] [arguments...]\n\n"
            f"VERSION:\n   {program.version}\n\n"
            f"COMMANDS:\n{_commands(command)}\n"
            f"GLOBAL OPTIONS:\n{_options((*program.flags, _HELP, VERSION))}"
        )
    if command.children:
        return (
            f"NAME:\n   {name} - {command.short}\n\n"
            f"USAGE:\n   {name} command [command options] [arguments...]\n\n"
            f"COMMANDS:\n{_commands(command)}\n"
            f"OPTIONS:\n{_options((_HELP,))}   \n"
        )
    options = " [command options]" if command.flags else ""
    text = (
        f"NAME:\n   {name} - {command.short}\n\nUSAGE:\n   {name}{options} {command.use.partition(' ')[2]}\n"
    )
    if command.long:
        lines = "".join(f"   {line}".rstrip() + "\n" for line in command.long.split("\n"))
        text += f"\nDESCRIPTION:\n{lines}"
    if command.flags:
        text += f"\nOPTIONS:\n{_options(command.flags)}   \n"
    return text


def _commands(command: Command) -> str:
    return _padded((", ".join((child.name, *child.aliases)), child.short) for child in command.children)


def _options(flags: Iterable[Flag]) -> str:
    return _padded(_row(flag) for flag in flags)


def _row(flag: Flag) -> tuple[str, str]:
    """Return a flag's names and description. The first backquoted word is the value placeholder."""
    text = flag.text
    placeholder = "" if flag.kind == "bool" else " value"
    if "`" in text:
        before, word, after = text.split("`", 2)
        text = before + word + after
        placeholder = f" {word}"
    names = ", ".join(_with_dashes(name) + placeholder for name in (flag.name, flag.short) if name)
    if flag.kind == "int":
        text += f" (default: {flag.default})"
    elif flag.kind == "duration":
        text += f" (default: {float(str(flag.default)):g}s)"
    elif flag.kind == "string" and flag.default:
        text += f' (default: "{flag.default}")'
    return names, text


def _with_dashes(name: str) -> str:
    return f"-{name}" if len(name) == 1 else f"--{name}"


def _padded(rows: Iterable[tuple[str, str]]) -> str:
    rows = list(rows)
    width = max(len(left) for left, _ in rows) + 2
    return "".join(f"   {left:{width}}{right}\n" for left, right in rows)
