"""``help``."""

from __future__ import annotations

import contextlib

from ..command_lookup import UnknownCommand, find
from ..context import Context
from ..definitions.command import Command
from ..output import write, write_error
from ..usage import help_text

__all__ = ["help"]


def help(context: Context) -> None:
    """Run ``help [command]``. An unknown command shows the top-level help."""
    path: tuple[Command, ...] = (context.program.root,)
    rest = context.arguments
    with contextlib.suppress(UnknownCommand):
        path, rest = find(context.program, context.arguments)
    unknown = bool(rest) and len(path) == 1
    if unknown:
        topic = " ".join(f"`{word}`" for word in context.arguments)
        write_error(f"Unknown help topic [{topic}]\n")
    write(help_text(context.program, path, help_flag=not unknown))
