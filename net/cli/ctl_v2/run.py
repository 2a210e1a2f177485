"""Run a v2 command line: find the command, parse its flags and run it."""

from __future__ import annotations

import gc
from collections.abc import Mapping, Sequence
from importlib import import_module

from tercet.net.common.masked_streams import unmask_stdout
from tercet.net.common.portable import UnsupportedPlatform

from ...config.goflags.parser import Dialect, FlagError, Parsed, by_name, parse_flags
from ..ctl.definitions.command import Command, Program
from ..ctl.errors import Failure
from ..ctl.output import write, write_error
from .context import Context
from .errors import BAD_ARGS, UNKNOWN_COMMAND
from .usage import VERSION, help_text, version_text


def run_v2(program: Program, argv: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command line and return its exit status."""
    path: tuple[Command, ...] = (program.root,)
    try:
        parsed = parse_flags(by_name((*program.flags, VERSION)), argv, Dialect.STDFLAG)
    except FlagError as problem:
        return _wrong_usage(program, path, f"Incorrect Usage. {problem}", str(problem))
    if parsed.given.pop("version", False):
        write(version_text(program))
        return 0
    if parsed.help:
        write(help_text(program, path))
        return 0
    return _run_command(program, path, parsed, parsed.arguments, environment)


def _run_command(
    program: Program,
    path: tuple[Command, ...],
    global_flags: Parsed,
    argv: Sequence[str],
    environment: Mapping[str, str],
) -> int:
    """Find the command in ``argv``, parse its flags, and run it or show help. Return the exit status."""
    while path[-1].children and argv:
        word, *argv = argv
        if word in ("help", "h"):
            return _help(program, path, argv)
        if word in ("-h", "--help", "-help"):
            break
        child = _child(path[-1], word)
        if child is None:
            return _unknown(word)
        path = (*path, child)
    command = path[-1]
    if not command.run:
        write(help_text(program, path))
        return 0
    try:
        command_flags = parse_flags(by_name(command.flags), argv, Dialect.STDFLAG_MIXED)
    except FlagError as problem:
        return _wrong_usage(program, path, f"Incorrect Usage: {problem}", str(problem))
    if command_flags.help:
        write(help_text(program, path))
        return 0
    if program.prints_data(path):
        unmask_stdout()
    return _call_command(command, Context(command, global_flags, command_flags, environment))


def _call_command(command: Command, context: Context) -> int:
    """Import and call the command's function. Print an expected error, and return the exit status."""
    module, _, function = command.run.partition(":")
    run_command = getattr(import_module(f"tercet.net.cli.ctl_v2.{module}"), function)
    # ``main`` has disabled the garbage collector for the imports.
    gc.freeze()
    gc.enable()
    try:
        status = run_command(context)
    except Failure as failure:
        if failure.text:
            write_error(f"{failure.text}\n")
        return failure.status
    except UnsupportedPlatform as problem:
        write_error(f"{problem}\n")
        return 1
    return int(status or 0)  # most commands return None


def _child(command: Command, word: str) -> Command | None:
    return next((child for child in command.children if word in (child.name, *child.aliases)), None)


def _help(program: Program, path: tuple[Command, ...], argv: Sequence[str]) -> int:
    if argv:
        child = _child(path[-1], argv[0])
        if child is None:
            return _unknown(argv[0])
        path = (*path, child)
    write(help_text(program, path))
    return 0


def _unknown(word: str) -> int:
    write_error(f"No help topic for '{word}'\n")
    return UNKNOWN_COMMAND


def _wrong_usage(program: Program, path: tuple[Command, ...], text: str, problem: str) -> int:
    write(f"{text}\n\n{help_text(program, path)}")
    write_error(f"{problem}\n")
    return BAD_ARGS
