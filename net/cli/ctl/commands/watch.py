"""``watch``: print events, optionally run a command for each, or read watches from stdin."""

from __future__ import annotations

import os
import sys
from typing import Any

import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.config.goflags.go_format import quoted
from tercet.net.config.goflags.parser import FlagError, Parsed, by_name, parse_flags

from ..argify import split_line
from ..calls import report_error
from ..connect import connect
from ..context import Context
from ..errors import BAD_ARGS, ERROR, INTERRUPTED, INVALID_INPUT, Failure
from ..exec import run_command
from ..output import write, write_error
from ..raw_watch import RawWatch
from ..settings import Settings
from .watch_args import BadWatch, WatchArgs, keys_of_environment, parse_watch_args

COMPACTED = "etcdserver: mvcc: required revision has been compacted"
FUTURE = "etcdserver: mvcc: required revision is a future revision"
BY_SERVER = "watch is canceled by the server"


def watch(context: Context) -> None:
    """``watch``; runs until it is interrupted or the server ends the watch."""
    try:
        keys_of_environment(context.environment)  # rejects inconsistent variables, also in interactive mode
        if context.flag("interactive"):
            context.run(_interactive, context, context.settings())
            return
        args = parse_watch_args(context.arguments, context.dash, context.environment)
        request = _request(args, context)
    except BadWatch as error:
        raise Failure(BAD_ARGS, str(error)) from None
    context.run(_single, context, context.settings(), request, args.command)


def _request(args: WatchArgs, context: Context) -> rpc.WatchCreateRequest:
    return args.request(
        prefix=context.flag("prefix"),
        revision=context.number("rev"),
        prev_kv=context.flag("prev-kv"),
        notify=context.flag("progress-notify"),
    )


async def _single(
    context: Context, settings: Settings, request: rpc.WatchCreateRequest, command: tuple[str, ...]
) -> None:
    async with connect(settings) as client:
        await _print_all(context, RawWatch(client, request), command)
    raise Failure(INTERRUPTED, BY_SERVER)


async def _print_all(context: Context, raw_watch: RawWatch, command: tuple[str, ...]) -> None:
    """Print responses, and run ``command`` for each event, until the watch is canceled or fails."""
    while True:
        try:
            response = await raw_watch.receive()
        except TercetError as error:
            write_error(f"watch was canceled ({report_error(error)})\n")
            return
        if response.canceled:
            write_error(f"watch was canceled ({_cancel_reason(response)})\n")
        elif not response.events:
            write(f"progress notify: {response.header.revision}\n")
        context.show("watch", response)
        if command:
            for event in response.events:
                await _run_for_event(command, event, response.header.revision, context)
        if response.canceled:
            return


def _cancel_reason(response: rpc.WatchResponse) -> str:
    """Return etcdctl's text for why the server has canceled a watch."""
    if response.compact_revision:
        return COMPACTED
    reason = response.cancel_reason
    if not reason:
        return FUTURE
    if reason.startswith(("etcdserver: ", "rpc error: ")):
        return reason
    return f"rpc error: code = FailedPrecondition desc = {reason}"


async def _run_for_event(command: tuple[str, ...], event: Any, revision: int, context: Context) -> None:
    """Run ``command`` with the event in its environment. Raise ``Failure`` if it does not succeed."""
    environment = dict(context.environment) | {
        "ETCD_WATCH_REVISION": str(revision),
        "ETCD_WATCH_EVENT_TYPE": quoted("DELETE" if event.type else "PUT"),
        "ETCD_WATCH_KEY": quoted(event.kv.key),
        "ETCD_WATCH_VALUE": quoted(event.kv.value),
    }
    problem = await run_command(command, environment)
    if problem:
        shown = " ".join(quoted(word) for word in command)
        write_error(f"command [{shown}] error ({problem})\n")
        raise Failure(ERROR, "")


async def _interactive(context: Context, settings: Settings) -> None:
    """Execute ``watch`` and ``progress`` lines from standard input. Its end is an error, as in etcdctl."""
    watches: list[RawWatch] = []
    async with connect(settings) as client, trio.open_nursery() as nursery:
        while True:
            line = await trio.to_thread.run_sync(sys.stdin.buffer.readline, abandon_on_cancel=True)
            if not line.endswith(b"\n"):
                raise Failure(INVALID_INPUT, "error reading watch request line: EOF")
            _execute_line(context, client, line, watches, nursery)


def _execute_line(
    context: Context, client: RpcClient, line: bytes, watches: list[RawWatch], nursery: trio.Nursery
) -> None:
    """Request the progress of all ``watches``, add one to them, or print why the line is invalid."""
    args = [os.fsdecode(word) for word in split_line(line)]
    shown = os.fsdecode(line[:-1])
    if not args:
        write_error(f"Invalid command: {shown} (watch and progress supported)\n")
    elif args[0] == "progress":
        for raw_watch in watches:
            raw_watch.request_progress()
    elif args[0] != "watch":
        write_error(f"Invalid command {shown} (only support watch)\n")
    elif len(args) < 2 and not context.environment.get("ETCDCTL_WATCH_KEY"):
        write_error(f"Invalid command {shown} (command type or key is not provided)\n")
    else:
        try:
            _start_watch(context, client, args, watches, nursery)
        except BadWatch as error:
            write_error(f"Invalid command {shown} ({error})\n")


def _start_watch(
    context: Context, client: RpcClient, args: list[str], watches: list[RawWatch], nursery: trio.Nursery
) -> None:
    """Start a watch for one input line. Invalid flags are fatal; an invalid range raises ``BadWatch``."""
    command = context.path[-1]
    try:
        parsed = parse_flags(by_name(command.flags), args[1:])
        watch_args = parse_watch_args(parsed.arguments, parsed.dash, context.environment)
    except (FlagError, BadWatch) as error:
        raise Failure(BAD_ARGS, str(error)) from None
    line_context = Context(
        context.program, context.path, Parsed(parsed.given, parsed.arguments), environment={}
    )
    request = _request(watch_args, line_context)
    raw_watch = RawWatch(client, request)
    watches.append(raw_watch)
    nursery.start_soon(_print_all, context, raw_watch, watch_args.command)
