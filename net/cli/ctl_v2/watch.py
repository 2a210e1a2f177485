"""``watch`` and ``exec-watch``."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from collections.abc import Iterator

from ...config.goflags.go_format import quoted
from ..ctl.errors import Failure
from ..ctl.output import write, write_error
from .client import ClusterError, Request, key_path
from .context import Context
from .errors import BAD_ARGS, SERVER_ERROR, error
from .printer import Event, event_of, show_event


def _events(context: Context, key: str) -> Iterator[Event]:
    """Yield every change of a key in order."""
    client = context.client()
    after = context.number("after-index")
    # With the index 0, the server waits for the next change.
    index = after + 1 if after else 0
    while True:
        query = {"recursive": str(context.flag("recursive")).lower(), "wait": "true", "waitIndex": str(index)}
        try:
            response = client.send(Request("GET", key_path(key), query, waits=True))
        except ClusterError as problem:
            raise error(problem.report, SERVER_ERROR) from None
        if response.status == 200 and not response.body:
            continue  # the server closed the long poll
        event = event_of(response)
        index = event.node.modified_index + 1
        yield event


def watch(context: Context) -> None:
    """Run ``watch``: print the next change, or all with ``--forever``. SIGINT exits with status 0.

    Changes of directories are skipped.
    """
    signal.signal(signal.SIGINT, _exit_cleanly)
    for event in _events(context, context.key()):
        if event.node.dir:
            continue
        if context.flag("recursive"):
            write(f"[{event.action}] {event.node.key}\n")
        show_event(event, context.output)
        if not context.flag("forever"):
            return


def _exit_cleanly(*_: object) -> None:
    os._exit(0)


def exec_watch(context: Context) -> None:
    """Run ``exec-watch``: start a command for each change, without waiting for earlier ones."""
    signal.signal(signal.SIGINT, _exit_cleanly)
    if len(context.arguments) < 2:
        raise error("key and command to exec required")
    key, *command = context.arguments
    running: list[subprocess.Popen[bytes]] = []
    for event in _events(context, key):
        if event.node.dir:
            write_error(f"Ignored dir {event.node.key} change\n")
            continue
        # ``poll`` reaps the commands that have exited.
        running = [process for process in running if process.poll() is None]
        running.append(_start_command(command, _variables(context, event)))


def _start_command(command: list[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start a command. Raise ``Failure`` with Go's message if that fails."""
    try:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, env=environment)
    except OSError as problem:
        if problem.errno == errno.ENOENT:
            reason = "executable file not found in $PATH"
        else:
            reason = str(problem.strerror).lower()
        raise Failure(BAD_ARGS, f"exec: {quoted(command[0])}: {reason}") from None


def _variables(context: Context, event: Event) -> dict[str, str]:
    return dict(context.environment) | {
        "ETCD_WATCH_ACTION": event.action,
        "ETCD_WATCH_MODIFIED_INDEX": str(event.node.modified_index),
        "ETCD_WATCH_KEY": event.node.key,
        "ETCD_WATCH_VALUE": event.node.value,
    }
