"""Help pages in the reader's language: ``help.zh.yaml`` has every text, by the English one."""

from __future__ import annotations

import inspect
import os
from copy import copy
from functools import cache
from importlib import resources
from typing import Any

import click
import yaml

__all__ = ["LocalizedCommand", "LocalizedGroup", "terminal_language", "translated"]


def terminal_language() -> str:
    """What the terminal speaks, of the languages that we have."""
    spoken = next(filter(None, map(os.environ.get, ("LC_ALL", "LC_MESSAGES", "LANG"))), "")
    return "zh" if spoken.startswith("zh") else "en"


@cache
def _texts() -> dict[str, str]:
    found: dict[str, str] = yaml.safe_load((resources.files(__package__) / "help.zh.yaml").read_text("utf-8"))
    return found


def translated(text: str | None, language: str) -> str | None:
    """A help text in that language, or as it is; line breaks do not count."""
    if not text or language == "en":
        return text
    return _texts().get(" ".join(inspect.cleandoc(text).split()), text)


class LocalizedCommand(click.Command):
    """A command whose help speaks the terminal's language, or that of a ``--language`` before ``--help``."""

    def get_help(self, ctx: click.Context) -> str:
        """The help page."""
        language = ctx.meta.get("language") or terminal_language()
        page = super(LocalizedCommand, _spoken(self, language)).get_help(ctx)
        for english in ("Usage:", "Options:", "Commands:", "Show this message and exit."):
            page = page.replace(english, translated(english, language) or english)
        return page


class LocalizedGroup(LocalizedCommand, click.Group):
    """The same for a group of commands."""

    command_class = LocalizedCommand


def _spoken(command: Any, language: str) -> Any:
    """A copy with all texts in that language."""
    made = copy(command)
    made.help = translated(command.help, language)
    made.short_help = translated(command.short_help, language)
    made.params = [copy(parameter) for parameter in command.params]
    for parameter in made.params:
        if isinstance(parameter, click.Option):
            parameter.help = translated(parameter.help, language)
    if isinstance(command, click.Group):
        made.commands = {name: _spoken(each, language) for name, each in command.commands.items()}
    return made
