"""The command line: ``tercet [etcd flags]`` runs a member, and ``tercet COMMAND`` runs a tool.

Commands are imported on demand, so a member starts without loading the simulator or the checkers.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Final, NoReturn

from tercet.net.common.masked_streams import mask_streams
from tercet.net.common.portable import use_utf8_output

if TYPE_CHECKING:
    from pathlib import Path

    from tercet.jepsen_like.campaign.recorded_history import ExplainedHistory
    from tercet.reports.player.live import LivePlayer


INTERRUPTED: Final = 130
#: Modules that only ``pip install '.[testing]'`` provides.
_TESTING_EXTRA: Final = ("edn_format", "hypothesis", "time_machine")

#: Maps each command to its module and click object.
COMMANDS: Final[Mapping[str, tuple[str, str]]] = {
    "cluster": ("tercet.net.cli.cluster.commands", "cluster"),
    "campaign": ("tercet.jepsen_like.campaign_command", "campaign"),
    "check": ("tercet.jepsen_like.check_command", "check"),
    "trace": ("tercet.reports.player.commands", "trace"),
    "lesson": ("tercet.reports.lessons.commands", "lesson"),
    "lab": ("tercet.reports.lab.commands", "lab"),
    "gateway": ("tercet.net.proxies.commands", "gateway"),
    "grpc-proxy": ("tercet.net.proxies.grpc.command", "grpc_proxy"),
    "dns": ("tercet.net.proxies.dns.command", "dns"),
    "top": ("tercet.net.cli.ctl.top", "top"),
    "backup": ("tercet.net.cli.ctl.backup", "backup"),
    "secret": ("tercet.net.tls.commands", "secret"),
    "certs": ("tercet.net.tls.commands", "certs"),
    "openapi": ("tercet.net.server.gateway.openapi", "openapi"),
    "explore": ("tercet.jepsen_like.explore_command", "explore"),
}


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the command line (default: ``sys.argv``) and exit. The status after Ctrl-C is 130."""
    try:
        _run(arguments)
    except* KeyboardInterrupt:  # Trio may wrap it in an exception group
        sys.stderr.write("interrupted\n")
        status = INTERRUPTED
    sys.exit(status)


def _restart_with_hash_seed(seed: str) -> NoReturn:
    """Replace this process with one that has the same command line, and this ``PYTHONHASHSEED``."""
    command = [sys.executable, *sys.orig_argv[1:]]
    environment = os.environ | {"PYTHONHASHSEED": seed}
    if os.name == "posix":
        os.execve(sys.executable, command, environment)
    import subprocess  # slow to import

    # On Windows, the caller would not wait for the program that ``execve`` starts.
    sys.exit(subprocess.call(command, env=environment))


def _run(arguments: Sequence[str] | None) -> NoReturn:
    """Run the command that the first argument names, or a member if there is none, and exit."""
    use_utf8_output()
    args = list(sys.argv[1:] if arguments is None else arguments)
    mask_streams(args, os.environ)
    command = args[0] if args else ""
    # A student's server may iterate over a set of strings, so use the grader's hash seed. Python fixes it at
    # startup. A caller that passes ``arguments`` is another program, which must not be restarted.
    if arguments is None and args[:2] == ["lab", "check"] and os.environ.get("PYTHONHASHSEED") != "0":
        _restart_with_hash_seed("0")
    if command in COMMANDS:
        module, name = COMMANDS[command]
        _click(module, name, args[1:], f"tercet {command}")
    if command and not command.startswith("-"):
        from tercet.core.suggest import closest_match
        from tercet.net.common.user_input import displayable

        suggestion = closest_match(command, COMMANDS)
        hint = f" (did you mean {suggestion}?)" if suggestion else ""
        sys.stderr.write(f"tercet: unknown command {displayable(repr(command))}{hint}; see 'tercet --help'\n")
        sys.exit(1)
    with _importing():
        from tercet.net.cli.process import run_command_line

    sys.exit(run_command_line(args, os.environ, _live_player))


@contextmanager
def _importing() -> Iterator[None]:
    """Hide the imported modules from the garbage collector, which would add a tenth to the startup time."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _live_player() -> LivePlayer:
    from tercet.reports.player.live import LivePlayer

    return LivePlayer()


def _click(module: str, name: str, args: list[str], prog_name: str) -> NoReturn:
    """Import and run the click command ``name`` of ``module``, and exit with its status.

    A missing extra, an ``OSError`` or a ``TercetError`` prints one line and exits with 2.
    """
    import click

    from tercet.core.errors import TercetError
    from tercet.net.common.exception_groups import only_leaf
    from tercet.net.common.optional_libraries import LibraryTooOld
    from tercet.net.common.user_input import displayable

    try:
        with _importing():
            command: click.Command = getattr(import_module(module), name)
    except LibraryTooOld as error:
        sys.stderr.write(f"{prog_name}: {error}\n")
        sys.exit(2)
    except ModuleNotFoundError as missing:
        if missing.name not in _TESTING_EXTRA:
            raise
        sys.stderr.write(f"{prog_name} needs {missing.name}: install Tercet with the 'testing' extra\n")
        sys.exit(2)
    reporter = _render_history_report if (module, name) == COMMANDS["check"] else _write_report
    try:
        status = command.main(args, prog_name, obj=reporter, standalone_mode=False)
    except click.ClickException as error:
        # An unexpected argument may be anything. A parameter's value may only resemble a password, as the
        # schedule "kill@1:leader,kill@2" does.
        if isinstance(error, click.UsageError) and error.message.startswith("Got unexpected extra argument"):
            click.UsageError(displayable(error.message), error.ctx).show()
        else:
            error.show()
        status = error.exit_code
    except (OSError, TercetError, BaseExceptionGroup) as error:  # a bad file or an unreachable cluster
        cause = only_leaf(error)
        if not isinstance(cause, (OSError, TercetError)):
            raise
        where = f"{cause.filename}: " if isinstance(cause, OSError) and cause.filename else ""
        sys.stderr.write(f"{prog_name}: {where}{getattr(cause, 'strerror', None) or cause}\n")
        status = 2
    except click.Abort as error:  # Ctrl-C, or end of input at a prompt
        raise KeyboardInterrupt from error
    sys.exit(status or 0)


def _write_report(directory: Path) -> Path:
    """Write a run's HTML report. Passed to commands so that campaigns do not import ``reports``."""
    from tercet.reports.run.report import write_report

    return write_report(directory)


def _render_history_report(explained: ExplainedHistory, name: str) -> str:
    """Return the HTML report of a history. Passed to ``tercet check``, for the same reason."""
    from tercet.reports.run.report import render_history_report

    return render_history_report(explained, name)


if __name__ == "__main__":
    main()
