"""``help`` and ``options``."""

from __future__ import annotations

import contextlib

from tercet.net.common.user_input import displayable

from ..command_lookup import UnknownCommand, find
from ..context import Context
from ..definitions.command import Command
from ..output import write, write_error
from ..usage import flag_lines, help_text, usage_text


def help(context: Context) -> None:
    """Run ``help [command]``. An unknown command shows the top-level help."""
    path: tuple[Command, ...] = (context.program.root,)
    rest = context.arguments
    with contextlib.suppress(UnknownCommand):
        path, rest = find(context.program, context.arguments)
    if rest and len(path) == 1:
        topic = displayable(" ".join(f"`{word}`" for word in context.arguments))
        write_error(f"Unknown help topic [{topic}]\n{usage_text(context.program, path, help_flag=False)}")
    else:
        write(help_text(context.program, path))


def options(context: Context) -> None:
    """Run ``options``: list the global flags."""
    write(f"The following options can be passed to any command:\n\n{flag_lines(context.program.flags)}")
