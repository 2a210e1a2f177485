"""Render help and usage texts in the layout of cobra, the command-line library of etcdctl and etcdutl."""

from __future__ import annotations

from collections.abc import Iterable

from ...flags.goflags.go_format import duration_text, quoted
from ...flags.goflags.parser import Flag, Value
from .definitions.command import Command, Program

__all__ = ["flag_lines", "help_text", "usage_text", "value_text"]

_NAME_WIDTH = 11


def help_text(program: Program, path: tuple[Command, ...]) -> str:
    """Return the help of the last command in ``path``."""
    if not program.groups:
        return usage_text(program, path)
    return (
        f"{path[-1].long or path[-1].short}\n\n{usage_text(program, path)}"
        f'Use "{program.root.name} options" for a list of global command-line options '
        "(applies to all commands).\n"
    )


def usage_text(program: Program, path: tuple[Command, ...], help_flag: bool = True) -> str:
    """Return the usage line, subcommands and flags of the last command in ``path``."""
    command = path[-1]
    is_root = len(path) == 1
    names = [ancestor.name for ancestor in path]
    if command.children:
        use = [*names, "[command]"]
    else:
        use = [*names[:-1], command.use, *([] if command.plain_usage else ["[flags]"])]
    width = max([_NAME_WIDTH, *(len(one.name) for one in command.visible())])
    listed = {one.name: f"  {one.name:{width}} {one.short}\n" for one in command.visible()}
    sections = {"Usage:": f"  {' '.join(use)}\n"}
    own_commands = [child for child in command.children if child.is_ours]
    extensions = "".join(f"  {child.name:{width}} {child.short}\n" for child in own_commands)
    if is_root and program.groups:
        sections |= {
            title: "".join(map(listed.__getitem__, group.split())) for title, group in program.groups
        }
        sections["Tercet commands"] = extensions
    else:
        shared = () if program.groups else program.flags
        own = [*command.flags, *command.inherited, *(shared if is_root else ())]
        if help_flag:
            own.append(Flag("help", "bool", False, f"help for {command.name}", "h"))
        above = [*(() if is_root else shared), *(flag for one in path[:-1] for flag in one.inherited)]
        sections["Available Commands:"] = "".join(listed.values())
        if is_root:
            sections["Tercet commands"] = extensions
        sections |= {"Flags:": flag_lines(own), "Global Flags:": flag_lines(above)}
    text = "\n".join(f"{title}\n{lines}" for title, lines in sections.items() if lines)
    if command.children:
        text += f'\nUse "{" ".join(use)} --help" for more information about a command.\n'
    return text


def flag_lines(flags: Iterable[Flag]) -> str:
    """Return one aligned line for each visible flag, in alphabetical order."""
    rows = [_row(flag) for flag in sorted(flags, key=lambda one: one.name) if not flag.hidden]
    width = max((len(left) for left, _ in rows), default=0) + 3
    return "".join(f"{left:{width}}{right}\n" for left, right in rows)


def _row(flag: Flag) -> tuple[str, str]:
    left = f"  -{flag.short}, --{flag.name}" if flag.short else f"      --{flag.name}"
    if flag.kind != "bool":
        left += f" {flag.kind}"
    default = quoted(flag.default) if isinstance(flag.default, str) else value_text(flag.default)
    return left, flag.text + (f" (default {default})" if flag.default else "")


def value_text(value: Value) -> str:
    """Format a flag's value in command-line syntax."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return "[" + ",".join(value) + "]"
    return duration_text(value) if isinstance(value, float) else str(value)
