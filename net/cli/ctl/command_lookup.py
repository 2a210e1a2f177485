"""Resolve a command line to a command, with suggestions for unknown ones."""

from __future__ import annotations

from collections.abc import Sequence

from ...common.user_input import displayable
from ...config.goflags.go_format import quoted
from ...config.goflags.parser import Flag
from .definitions.command import Command, Program

DISTANCE_MAX = 2


class UnknownCommand(Exception):
    """The command does not exist. The message includes suggestions."""


def all_flags(program: Program, path: tuple[Command, ...]) -> dict[str, Flag]:
    """Return all flags that the last command of ``path`` accepts, by name."""
    flags = {flag.name: flag for flag in program.flags}
    for command in path:
        flags.update((flag.name, flag) for flag in command.inherited)
    flags.update((flag.name, flag) for flag in path[-1].flags)
    return flags


def find(program: Program, argv: Sequence[str]) -> tuple[tuple[Command, ...], list[str]]:
    """Return the path from the root to the selected command, and the remaining arguments.

    An unknown flag is assumed to consume the next argument as its value.

    Raises:
        UnknownCommand: The first argument is not a command.
    """
    path: tuple[Command, ...] = (program.root,)
    rest = list(argv)
    while path[-1].children:
        position = _first_positional(all_flags(program, path), rest)
        if position is None:
            break
        child = path[-1].child(rest[position])
        if child is None:
            break
        del rest[position]
        path = (*path, child)
        if child.raw_arguments:
            break
    # Only the root rejects an unknown word. Below it, the word remains an argument of the command.
    if len(path) == 1:
        position = _first_positional(all_flags(program, path), rest)
        if position is not None:
            raise _unknown_command(program.root, rest[position], before=rest[:position])
    return path, rest


def _unknown_command(root: Command, word: str, before: Sequence[str]) -> UnknownCommand:
    text = displayable(f'unknown command {quoted(word)} for "{root.name}"')
    similar_names = suggestions(root, word)
    if any(argument.startswith(("--user", "--password")) for argument in before[-2:]):
        text = f'unknown command "***" for "{root.name}"; put quotes around a password that has spaces'
    if similar_names:
        text += "\n\nDid you mean this?\n" + "".join(f"\t{name}\n" for name in similar_names)
    return UnknownCommand(text)


def _first_positional(flags: dict[str, Flag], argv: list[str]) -> int | None:
    """Return the index of the first argument that is neither a flag nor a flag's value, or None.

    Empty arguments and those after ``--`` do not count.
    """
    position = 0
    while position < len(argv):
        word = argv[position]
        if word == "--":
            return None
        if word and not word.startswith("-"):
            return position
        position += 2 if _takes_next_argument(word, flags) else 1
    return None


def _takes_next_argument(word: str, flags: dict[str, Flag]) -> bool:
    """Return whether ``word`` is a flag whose value is the next argument, as in ``--rev 5`` or ``-w json``.

    The command is not known yet, so an unknown flag is assumed to have a value.
    """
    if "=" in word or word in ("--help", "-h"):
        return False
    if word.startswith("--"):
        flag = flags.get(word.removeprefix("--"))
    elif word.startswith("-") and len(word) == 2:
        flags_by_letter = {flag.short: flag for flag in flags.values() if flag.short}
        flag = flags_by_letter.get(word.removeprefix("-"))
    else:  # not a flag, or a short one with its value attached, as in -wjson
        return False
    return flag is None or flag.kind != "bool"


def suggestions(command: Command, typed: str) -> list[str]:
    """Return the subcommands that are similar to ``typed`` or start with it."""
    typed = typed.lower()

    def is_similar(name: str) -> bool:
        return _distance(typed, name) <= DISTANCE_MAX or name.startswith(typed)

    return [child.name for child in command.children if not child.hidden and is_similar(child.name.lower())]


def _distance(source: str, target: str) -> int:
    """Return the Levenshtein distance."""
    row = list(range(len(target) + 1))  # from the part of ``source`` so far to each prefix of ``target``
    for length, source_char in enumerate(source, 1):
        previous_row = row
        row = [length]
        for column, target_char in enumerate(target, 1):
            deletion = previous_row[column] + 1
            insertion = row[column - 1] + 1
            substitution = previous_row[column - 1] + (0 if source_char == target_char else 1)
            row.append(min(deletion, insertion, substitution))
    return row[-1]
