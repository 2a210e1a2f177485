"""The data types that define commands: name, usage line, flags and implementing function.

The command tables (``etcdctl``, ``etcdutl``) are pure data. A command's module is imported only when it runs.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from tercet.net.config.goflags.parser import Flag


class Command(NamedTuple):
    """A command. ``run`` is ``module:function`` under ``tercet.net.cli.ctl``, or empty for a group."""

    use: str  # the name, then the arguments as the usage line shows them
    short: str
    run: str = ""
    long: str = ""
    flags: tuple[Flag, ...] = ()
    inherited: tuple[Flag, ...] = ()  # also accepted by all subcommands
    children: tuple[Command, ...] = ()
    aliases: tuple[str, ...] = ()  # only in the v2 commands
    required: tuple[str, ...] = ()  # flags that must be given
    one_argument: bool = False  # any other number is a usage error
    plain_usage: bool = False  # the usage line has no "[flags]"
    raw_arguments: bool = False  # skip flag parsing; everything is an argument
    hidden: bool = False
    is_ours: bool = False  # a Tercet extension; the top-level help lists it even if it is hidden
    holds_signals: bool = False  # block signals until it can clean up

    @property
    def name(self) -> str:
        return self.use.partition(" ")[0]

    def child(self, word: str) -> Command | None:
        """Return the subcommand with this name, or the only visible one with this prefix, or None."""
        matches = [child for child in self.children if child.name == word]
        matches = matches or [child for child in self.visible() if child.name.startswith(word)]
        return matches[0] if len(matches) == 1 else None

    def visible(self) -> list[Command]:
        """Return the subcommands that help lists, in alphabetical order."""
        return sorted((child for child in self.children if not child.hidden), key=lambda child: child.name)


def group(use: str, text: str, *children: Command, inherited: tuple[Flag, ...] = ()) -> Command:
    """Return a command of etcdctl that only has subcommands."""
    short = f"{text}. Use `etcdctl {use.split()[0]} --help` to see subcommands"
    return Command(use, short, long=text, children=children, inherited=inherited)


class Program(NamedTuple):
    """A command-line program with its global ``flags`` and environment variable ``prefix``."""

    root: Command
    flags: tuple[Flag, ...]
    prefix: str
    version: str = "3.7.5"  # the release that the table matches
    #: Titles and command names for the top-level help. With groups, help follows etcdctl's layout (it has
    #: descriptions, and no global flags), otherwise etcdutl's.
    groups: tuple[tuple[str, str], ...] = ()
    #: The commands whose standard output is stored data, so that a hash in it is not masked as a secret.
    data_commands: tuple[str, ...] = ()

    def prints_data(self, path: tuple[Command, ...]) -> bool:
        """Return whether the command at the end of ``path``, which starts at the root, prints stored data."""
        return " ".join(command.name for command in path[1:]) in self.data_commands

    @property
    def has_etcdctl_layout(self) -> bool:
        """Whether help and usage errors look like etcdctl's. Otherwise they look like etcdutl's."""
        return bool(self.groups)

    @property
    def etcd_name(self) -> str:
        """The name of etcd's tool, such as "etcdctl", also in a result of ``called_as``."""
        return self.root.name.replace("tercet", "etcd")

    @property
    def tercet_name(self) -> str:
        """The name of our tool, such as "tercetctl"."""
        return self.root.name.replace("etcd", "tercet")

    def called_as(self, executable: str) -> Program:
        """Return the program with the name that its help and usage errors should show.

        That is etcd's name if the path ``executable`` has it, as a link named ``etcdctl`` does, and
        otherwise Tercet's.
        """
        if os.path.basename(executable) == self.etcd_name:
            return self
        return self._replace(root=_renamed(self.root, self.etcd_name, self.tercet_name))


def _renamed(command: Command, old: str, new: str) -> Command:
    """Return a command and its subcommands with the program's name replaced in their texts."""
    return command._replace(
        use=command.use.replace(old, new),
        short=command.short.replace(old, new),
        long=command.long.replace(old, new),
        children=tuple(_renamed(child, old, new) for child in command.children),
    )
