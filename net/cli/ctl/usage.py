"""Render help texts in etcdctl's layout."""

from __future__ import annotations

from collections.abc import Iterable

from ..goflags.go_format import quoted
from ..goflags.parser import Flag, default_text
from .definitions.command import Command, Program

__all__ = ["align", "help_text", "usage_text"]


def help_text(program: Program, path: tuple[Command, ...], help_flag: bool = True) -> str:
    """Return the help of the last command in ``path``. ``help_flag`` controls listing ``--help``."""
    command, is_root = path[-1], len(path) == 1
    name = " ".join(one.name for one in path[1:]) or program.root.name
    above = [one.name for one in path[:-1]]
    if command.is_ours:
        above[0] = "tercetctl"
    usage = " ".join([*above, command.use])
    if not command.plain_usage:
        usage += " [flags]"
    sections = [f"NAME:\n\t{name} - {command.short}\n", f"USAGE:\n\t{usage}\n"]
    if is_root:
        sections.append(f"VERSION:\n\t{program.version}\n")
    if command.children:
        listed = command.leaves() if is_root else _children(command)
        lines = "".join(f"\t{where}\t{one.short}\n" for where, one in listed)
        sections += [f"API VERSION:\n\t{program.api_version}\n\n", f"COMMANDS:\n{lines}"]
    if command.long:
        sections.append("DESCRIPTION:\n" + "".join(f"\t{line}\n" for line in command.long.split("\n")))
    own = program.flags if is_root else (*command.flags, *command.inherited)
    if help_flag:
        own = (*own, Flag("help", "bool", False, f"help for {command.name}", "h"))
    sections.append("OPTIONS:\n" + _options(own))
    if not is_root:
        inherited = (flag for one in path[:-1] for flag in one.inherited)
        sections.append("GLOBAL OPTIONS:\n" + _options((*program.flags, *inherited)))
    return align("\n".join(sections) + "\n")


def usage_text(command: Command) -> str:
    """Return the short usage that is shown for invalid flags in a ``txn`` line."""
    flags = (*command.flags, Flag("help", "bool", False, f"help for {command.name}", "h"))
    rows = [_usage_row(flag) for flag in sorted(flags, key=lambda one: one.name) if not flag.hidden]
    width = max(len(left) for left, _ in rows) + 3
    lines = "".join(f"{left:{width}}{right}\n" for left, right in rows)
    return f"Usage:\n   {command.use} [flags]\n\nFlags:\n{lines}\n"


def _usage_row(flag: Flag) -> tuple[str, str]:
    left = f"  -{flag.short}, --{flag.name}" if flag.short else f"      --{flag.name}"
    if flag.kind != "bool":
        left += f" {flag.kind}"
    default = f" (default {quoted(flag.default)})" if isinstance(flag.default, str) and flag.default else ""
    return left, flag.text + default


def _children(command: Command) -> list[tuple[str, Command]]:
    shown = [one for one in command.children if not one.hidden]
    return [(one.name, one) for one in sorted(shown, key=lambda one: one.name)]


def _options(flags: Iterable[Flag]) -> str:
    lines = []
    for flag in sorted(flags, key=lambda one: one.name):
        if not flag.hidden:
            short = f"-{flag.short}, " if flag.short else "    "
            lines.append(f"  {short}--{flag.name}{default_text(flag)}\t{flag.text}\n")
    return "".join(lines)


TAB = 8


def align(text: str) -> str:
    """Align the tab-separated cells of a text.

    A cell ends at a tab, and a column is a run of adjacent lines with a cell at the same position. Widths are
    multiples of 8 and padded with tabs. The last cell of a line is not part of a column.
    """
    rows = [line.split("\t") for line in text.split("\n")]
    widths: list[list[int]] = [[] for _ in rows]
    _columns(rows, widths, 0, len(rows), 0)
    return "\n".join(_line(row, width) for row, width in zip(rows, widths, strict=True))


def _columns(rows: list[list[str]], widths: list[list[int]], start: int, end: int, column: int) -> None:
    """Compute the width of ``column`` for each run of lines in [start, end), then recurse."""
    row = start
    while row < end:
        if len(rows[row]) - 1 <= column:
            row += 1
            continue
        first = row
        while row < end and len(rows[row]) - 1 > column:
            row += 1
        widest = max(len(rows[line][column]) + 1 for line in range(first, row))
        width = -(-widest // TAB) * TAB
        for line in range(first, row):
            widths[line].append(width)
        _columns(rows, widths, first, row, column + 1)


def _line(cells: list[str], widths: list[int]) -> str:
    parts = []
    for cell, width in zip(cells, widths, strict=False):
        parts.append(cell + "\t" * -(-(width - len(cell)) // TAB))
    return "".join(parts) + cells[-1]
