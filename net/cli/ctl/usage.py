"""Render help and usage texts in the layout of cobra, the command-line library of etcdctl and etcdutl.

The layouts of the two tools differ; see ``Program.has_etcdctl_layout``.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...config.goflags.go_format import duration_text, quoted
from ...config.goflags.parser import Flag, Value
from .definitions.command import Command, Program

_NAME_WIDTH = 11


def help_text(program: Program, path: tuple[Command, ...]) -> str:
    """Return the help of the last command in ``path``."""
    if not program.has_etcdctl_layout:
        description = f"{path[-1].long}\n\n" if path[-1].is_ours else ""  # etcdutl prints none
        return description + usage_text(program, path)
    return (
        f"{path[-1].long or path[-1].short}\n\n{usage_text(program, path)}"
        f'Use "{program.root.name} options" for a list of global command-line options '
        "(applies to all commands).\n"
    )


def usage_text(program: Program, path: tuple[Command, ...], help_flag: bool = True) -> str:
    """Return the usage line, subcommands and flags of the last command in ``path``."""
    command = path[-1]
    usage_line = _usage_line(path)
    sections = {"Usage:": f"  {usage_line}\n"}
    sections |= _command_sections(program, path)
    if len(path) > 1 or not program.has_etcdctl_layout:  # etcdctl's top-level help lists no flags
        sections |= _flag_sections(program, path, help_flag)
    text = "\n".join(f"{title}\n{lines}" for title, lines in sections.items() if lines)
    if command.children:
        text += f'\nUse "{usage_line} --help" for more information about a command.\n'
    return text


def _usage_line(path: tuple[Command, ...]) -> str:
    command = path[-1]
    ancestors = [ancestor.name for ancestor in path[:-1]]
    if command.children:
        return " ".join([*ancestors, command.name, "[command]"])
    line = " ".join([*ancestors, command.use])
    return line if command.plain_usage else f"{line} [flags]"


def _command_sections(program: Program, path: tuple[Command, ...]) -> dict[str, str]:
    """Return the aligned lists of subcommands, by title. The top level lists Tercet's own separately."""
    command = path[-1]
    is_root = len(path) == 1
    visible = {child.name: child for child in command.visible()}
    width = max([_NAME_WIDTH, *map(len, visible)])

    def lines(children: Iterable[Command]) -> str:
        return "".join(f"  {child.name:{width}} {child.short}\n" for child in children)

    sections = {}
    if is_root and program.has_etcdctl_layout:
        for title, names in program.groups:
            sections[title] = lines(visible[name] for name in names.split())
    else:
        sections["Available Commands:"] = lines(visible.values())
    if is_root:
        sections["Tercet commands"] = lines(child for child in command.children if child.is_ours)
    return sections


def _flag_sections(program: Program, path: tuple[Command, ...], help_flag: bool) -> dict[str, str]:
    """Return the lists of the command's own flags and of those that it inherits, by title."""
    command = path[-1]
    local_flags = [*command.flags, *command.inherited]
    inherited_flags = [flag for ancestor in path[:-1] for flag in ancestor.inherited]
    if not program.has_etcdctl_layout:  # etcdctl lists its global flags only in ``options``
        if len(path) == 1:
            local_flags += program.flags
        else:
            inherited_flags = [*program.flags, *inherited_flags]
    if help_flag:
        local_flags.append(Flag("help", "bool", False, f"help for {command.name}", "h"))
    return {"Flags:": flag_lines(local_flags), "Global Flags:": flag_lines(inherited_flags)}


def flag_lines(flags: Iterable[Flag]) -> str:
    """Return one aligned line for each visible flag, in alphabetical order."""
    rows = [_row(flag) for flag in sorted(flags, key=lambda flag: flag.name) if not flag.hidden]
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
