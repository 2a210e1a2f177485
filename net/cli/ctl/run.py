"""Run a command line: find the command, parse its flags, run it, and map errors to exit statuses."""

from __future__ import annotations

import gc
import signal
from collections.abc import Mapping, Sequence
from importlib import import_module

from tercet.core import __version__
from tercet.core.data_format import UnsupportedFormat
from tercet.core.errors import CannotApply, TercetError
from tercet.net.common import portable
from tercet.net.common.masked_streams import unmask_stdout
from tercet.net.common.safeguards import disabled_safeguards
from tercet.net.real.part_file import PartFileError

from ...config.goflags.parser import FlagError, Parsed, parse_flags
from .command_lookup import UnknownCommand, all_flags, find
from .context import Context
from .definitions.command import Command, Program
from .errors import ERROR, INTERRUPTED, Failure
from .output import write, write_error
from .usage import help_text, usage_text

#: Signals that are blocked until a command with cleanup work has installed its handlers.
HELD_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def run_program(program: Program, argv: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command line and return its exit status."""
    name = program.root.name
    if name == program.tercet_name and list(argv) == ["--version"]:  # etcd's tools reject this flag
        write(f"Tercet Version: {__version__}\n")
        return 0
    try:
        path, rest = find(program, argv)
    except UnknownCommand as error:
        return _usage_error(program, error, f"Run '{name} --help' for usage.\n")
    command = path[-1]
    try:
        parsed = Parsed({}, rest) if command.raw_arguments else parse_flags(all_flags(program, path), rest)
        if parsed.help or not command.run:  # a group of commands only shows its help
            write(help_text(program, path))
            return 0
        _check_usage(command, parsed)
        if program.prints_data(path):
            unmask_stdout()
        with portable.block_signals(HELD_SIGNALS if command.holds_signals else ()):
            return _run(Context(program, path, parsed, environment))
    except FlagError as error:
        return _usage_error(program, error, usage_text(program, path) + "\n")


def _check_usage(command: Command, parsed: Parsed) -> None:
    if command.one_argument and len(parsed.arguments) != 1:
        raise FlagError(f"accepts 1 arg(s), received {len(parsed.arguments)}")
    if missing := [f'"{name}"' for name in command.required if name not in parsed.given]:
        raise FlagError(f"required flag(s) {', '.join(missing)} not set")


def _usage_error(program: Program, error: Exception, usage: str) -> int:
    """Report an invalid command line. etcdutl repeats the error after the usage."""
    error_line = f"Error: {error}\n"
    repetition = "" if program.has_etcdctl_layout else error_line
    write_error(error_line + usage + repetition)
    return ERROR


def _run(context: Context) -> int:
    """Import and call the command's function. Print an expected error, and return the exit status."""
    try:
        disabled_safeguards(context.environment)
    except ValueError as error:
        write_error(f"Error: {error}\n")
        return ERROR
    module, _, function = context.path[-1].run.partition(":")
    run_command = getattr(import_module(f"tercet.net.cli.ctl.{module}"), function)
    if not gc.isenabled():  # ``main`` has disabled it for the imports
        gc.freeze()
        gc.enable()
    try:
        run_command(context)
    except Failure as failure:
        if failure.text:
            write_error(f"Error: {failure.text}\n")
        return failure.status
    except PartFileError as error:
        write_error(f"Error: {error}\n")
        return INTERRUPTED
    except (UnsupportedFormat, CannotApply, portable.UnsupportedPlatform) as error:  # from work on files
        write_error(f"Error: {error}\n")
        return ERROR
    except TercetError as error:
        from .calls import report_error

        write_error(f"Error: {report_error(error)}\n")
        return ERROR
    return 0
