"""``machine``: inspect user state machines. This command is a Tercet extension."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Any

from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.flags.goflags.go_format import size_text

from ..blocking_client import call_once
from ..context import Context
from ..output import write, write_error
from ..printers.printer import unsupported

__all__ = ["cancel_timer", "events", "is_json", "reset_time", "retry_timer", "show", "timers", "unsubscribe"]


def show(context: Context) -> None:
    """Run ``machine show NAME [FIELD]``."""
    context.require(
        len(context.arguments) in (1, 2), "machine show needs NAME [FIELD]; 'tercetctl call' lists the names"
    )
    name, field = [*context.arguments, ""][:2]
    found = _inspect(context, field=field)
    if not field:
        totals = {
            "rows": found.rows,
            "size": found.size,
            "timers": found.timer_count,
            "events": found.event_count,
        }
        lines = [
            f"{name}  (version: {found.version}, size: {size_text(found.size)}, rows: {found.rows}, "
            f"timers: {found.timer_count}, events: {found.event_count})",
            *map(_field_line, found.fields),
            *map(_rewrite_line, found.rewrites),
            *(
                f"  subscription {one.name}  (position: {one.position}, lag: {one.lag})"
                for one in found.subscriptions
            ),
        ]
        subscriptions = [
            {"name": one.name, "position": one.position, "lag": one.lag} for one in found.subscriptions
        ]
        rewrites = [
            {
                "name": one.name,
                "visited": one.visited,
                "total": one.total,
                "failed": one.failed,
                "error": one.error,
            }
            for one in found.rewrites
        ]
        fields = [_field(one) for one in found.fields]
        _print(
            context,
            found,
            {
                "version": found.version,
                **totals,
                "fields": fields,
                "subscriptions": subscriptions,
                "rewrites": rewrites,
            },
            lines,
        )
    elif found.fields and not found.fields[0].is_table:
        _print(context, found, _field(found.fields[0]), [found.fields[0].value])
    else:
        items = [
            {"key": json.loads(one.key), "value": json.loads(one.value), "is_cut": one.is_cut}
            for one in found.items
        ]
        document = {"name": field, "item_count": sum(one.item_count for one in found.fields), "items": items}
        _print(context, found, document, [f"{one.key}: {one.value}" for one in found.items])


def _field_line(field: rpc.InspectedField) -> str:
    note = "  (kept; the active class does not have it)" if field.is_hidden else ""
    return f"  {field.name} = {field.value or f'table (items: {field.item_count})'}{note}"


def _rewrite_line(rewrite: rpc.InspectedRewrite) -> str:
    failures = f", {rewrite.failed} failed: {rewrite.error}" if rewrite.error else ""
    return f"rewriting {rewrite.name.lstrip('/')}: {rewrite.visited} of {rewrite.total} values{failures}"


def _field(field: rpc.InspectedField) -> dict[str, Any]:
    if field.is_table:
        return {"name": field.name, "item_count": field.item_count}
    return {"name": field.name, "value": json.loads(field.value), "is_cut": field.is_cut}


def timers(context: Context) -> None:
    """Run ``machine timers NAME``."""
    found = _inspect(context, part=rpc.InspectRequest.TIMERS)
    listed = []
    lines = []
    for one in found.timers:
        listed.append({
            "name": one.name, "due": one.due_unix_ms / 1000, "method": one.method,
            "arguments": json.loads(one.arguments), "is_cut": one.is_cut, "failures": one.failures,
            "error": one.error, "is_suspended": one.is_suspended,
        })  # fmt: skip
        due = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=one.due_unix_ms)
        name = json.dumps(one.name, ensure_ascii=False)  # it may contain control characters
        lines.append(f"{due:%Y-%m-%dT%H:%M:%SZ}  {name}  {one.method} {one.arguments}")
        if one.failures:
            state = "suspended" if one.is_suspended else "retrying"
            error = json.dumps(one.error)
            lines[-1] += f"  {state} (failures: {one.failures}, last: {error})"
    _print(context, found, {"count": found.timer_count, "timers": listed}, lines)


def retry_timer(context: Context) -> None:
    """Run ``machine retry-timer NAME TIMER...``."""
    _change_timers(context, "retry-timer", cancel=False)


def cancel_timer(context: Context) -> None:
    """Run ``machine cancel-timer NAME TIMER...``."""
    _change_timers(context, "cancel-timer", cancel=True)


def _change_timers(context: Context, command: str, *, cancel: bool) -> None:
    context.require(
        len(context.arguments) > 1,
        f"machine {command} needs NAME TIMER...; 'machine timers' lists the timers",
    )
    as_json = is_json(context)
    (machine, *names) = context.arguments
    request = rpc.ChangeTimersRequest(machine=machine, names=names, cancel=cancel)
    path = "/tercetpb.Machines/ChangeTimers"
    if failures := call_once(context.settings(), path, request, rpc.ChangeTimersResponse).failures:
        text = f"{len(failures)} of {len(names)} timers are unchanged: {failures[0].message}"
        raise RpcRejected(Status(failures[0].code), text)
    write("{}\n" if as_json else "OK\n")


def events(context: Context) -> None:
    """Run ``machine events NAME``."""
    found = _inspect(context, part=rpc.InspectRequest.EVENTS)
    listed = [{"number": one.number, "type": one.type, "data": json.loads(one.data)} for one in found.events]
    lines = [f"{one.number}  {one.type} {one.data}" for one in found.events]
    _print(context, found, {"count": found.event_count, "events": listed}, lines)


def unsubscribe(context: Context) -> None:
    """Run ``machine unsubscribe NAME SUBSCRIPTION``."""
    context.require(len(context.arguments) == 2, "machine unsubscribe needs NAME SUBSCRIPTION")
    (machine, name), as_json = context.arguments, is_json(context)
    request = rpc.SubscriptionRequest(machine=machine, name=name, action=rpc.SubscriptionRequest.REMOVE)
    call_once(context.settings(), "/tercetpb.Machines/Subscription", request, rpc.SubscriptionResponse)
    write("{}\n" if as_json else "OK\n")


def reset_time(context: Context) -> None:
    """Run ``machine reset-time``."""
    context.require(
        not context.arguments, "machine reset-time takes no arguments: all state machines share the time"
    )
    as_json = is_json(context)
    call_once(
        context.settings(), "/tercetpb.Machines/ResetTime", rpc.ResetTimeRequest(), rpc.ResetTimeResponse
    )
    write("{}\n" if as_json else "OK\n")


def is_json(context: Context) -> bool:
    """Return whether ``-w json`` is given. Raises ``Failure`` for a format other than that or simple."""
    if context.printer.format not in ("simple", "json"):
        raise unsupported(context.printer.format)
    return context.printer.format == "json"


def _inspect(context: Context, **selection: Any) -> rpc.InspectResponse:
    limit = context.number("limit")
    after = context.text("after")
    context.require(1 <= limit <= 1000, f"--limit must be 1 to 1000, got {limit}; continue with --after")
    request = rpc.InspectRequest(machine=context.arguments[0], limit=limit, after=after, **selection)
    return call_once(context.settings(), "/tercetpb.Machines/Inspect", request, rpc.InspectResponse)


def _print(context: Context, found: rpc.InspectResponse, document: dict[str, Any], lines: list[str]) -> None:
    if is_json(context):
        write(json.dumps({**document, "next": found.next}, separators=(",", ":")) + "\n")
        return
    write("".join(f"{line}\n" for line in lines))
    if found.next:
        write_error(f"There are more results. Continue with --after {found.next}\n")
