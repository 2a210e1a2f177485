"""The data types that define commands: name, usage line, flags and implementing function.

The command tables (``etcdctl``, ``etcdutl``) are pure data. A command's module is imported only when it runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from tercet.net.cli.goflags.parser import Flag

__all__ = ["Command", "Program"]


class Command(NamedTuple):
    """A command. ``run`` is ``module:function`` under ``tercet.net.cli.ctl``, or empty for a group."""

    use: str  # the name, then the arguments as the usage line shows them
    short: str
    run: str = ""
    long: str = ""
    flags: tuple[Flag, ...] = ()
    inherited: tuple[Flag, ...] = ()  # also accepted by all subcommands
    children: tuple[Command, ...] = ()
    aliases: tuple[str, ...] = ()
    plain_usage: bool = False  # the usage line has no "[flags]"
    own_words: bool = False  # skip flag parsing; everything is an argument
    hidden: bool = False
    is_ours: bool = False  # a Tercet extension
    holds_signals: bool = False  # block signals until it can clean up

    @property
    def name(self) -> str:
        return self.use.partition(" ")[0]

    def child(self, word: str) -> Command | None:
        """Return the subcommand with this name, alias or unique prefix, or None."""
        near = []
        for command in self.children:
            if word == command.name or word in command.aliases:
                return command
            if any(name.startswith(word) for name in (command.name, *command.aliases)):
                near.append(command)
        return near[0] if len(near) == 1 else None

    def leaves(self, path: str = "") -> Iterator[tuple[str, Command]]:
        """Yield (path, command) for all visible leaf commands in alphabetical order."""
        for command in sorted(self.children, key=lambda one: one.name):
            below = f"{path} {command.name}".strip()
            if command.hidden:
                continue
            if command.children:
                yield from command.leaves(below)
            else:
                yield below, command


class Program(NamedTuple):
    """A command-line program with its global ``flags`` and environment variable ``prefix``."""

    root: Command
    version: str  # the help text's VERSION
    api_version: str
    flags: tuple[Flag, ...]
    prefix: str

    def path(self, names: tuple[str, ...]) -> tuple[Command, ...]:
        """Return the commands from the root to the one that ``names`` names."""
        commands = [self.root]
        for word in names:
            child = commands[-1].child(word)
            if child is None:
                break
            commands.append(child)
        return tuple(commands)
