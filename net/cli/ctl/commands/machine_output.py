"""The progress bar, the results and the errors of the ``machine`` subcommands that may take long."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TypeAlias

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError

from ..calls import report_error
from ..context import Context
from ..errors import INTERRUPTED, Failure
from ..output import write
from .machine import is_json

#: Updates the progress bar. The arguments are the activity, the finished rows and the total rows.
ShowProgress: TypeAlias = Callable[[str, int, int], None]


@contextmanager
def progress_bar() -> Iterator[ShowProgress]:
    """Draw a bar on standard error if that is a terminal. Meanwhile, SIGINT raises instead of exiting."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    is_terminal = sys.stderr is not None and sys.stderr.isatty()
    with _terminal_bar() if is_terminal else nullcontext(lambda activity, done, total: None) as show:
        try:
            yield show
        except* KeyboardInterrupt:
            raise Failure(INTERRUPTED, "interrupted; nothing was changed") from None


@contextmanager
def _terminal_bar() -> Iterator[ShowProgress]:
    """Draw the bar. Importing rich takes longer than a short command, so a script does not pay for it."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("connecting", total=None)

        def show(activity: str, done: int, total: int) -> None:
            if activity != bar.tasks[0].description:
                bar.reset(task, description=activity)
            bar.update(task, completed=done, total=total)

        yield show


def check_format_and_settings(context: Context) -> None:
    """Reject an unsupported output format, and prompt for any password, before a progress bar appears."""
    is_json(context)
    context.settings()


def print_result(context: Context, document: dict[str, object], *lines: str) -> None:
    """Print ``document`` with ``-w json``, and otherwise ``lines``."""
    text = json.dumps(document, separators=(",", ":")) if is_json(context) else "\n".join(lines)
    write(text + "\n")


def error_message(error: TercetError) -> str:
    return error.message if isinstance(error, RpcError) else report_error(error)
