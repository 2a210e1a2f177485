"""``machine``: inspect user state machines. This command is a Tercet extension."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.config.goflags.go_format import size_text

from ..blocking_client import call_once
from ..context import Context
from ..output import write, write_error
from ..printers.printer import unsupported

INSPECT: Final = "/tercetpb.Machines/Inspect"


def show(context: Context) -> None:
    """Run ``machine show NAME [FIELD]``.

    Without FIELD, print an overview. Otherwise print the field's value, or one page of its items if it is a
    table.
    """
    context.require(
        len(context.arguments) in (1, 2), "machine show needs NAME [FIELD]; 'tercetctl call' lists the names"
    )
    field = context.arguments[1] if len(context.arguments) == 2 else ""
    response = _inspect(context, field=field, prefix=context.text("prefix"))
    if not field:
        _print_page(
            context, response, _overview_document(response), _overview_lines(context.arguments[0], response)
        )
    elif response.fields and not response.fields[0].is_table:
        _print_page(context, response, _field_document(response.fields[0]), [response.fields[0].value])
    else:
        _show_table(context, field, response)


def _overview_lines(name: str, response: rpc.InspectResponse) -> list[str]:
    """Return a line with the machine's totals, and one for each field, rewrite and subscription."""
    lines = [
        f"{name}  (version: {response.version}, size: {size_text(response.size)}, rows: {response.rows}, "
        f"timers: {response.timer_count}, events: {response.event_count})",
        *map(_field_line, response.fields),
        *map(_rewrite_line, response.rewrites),
    ]
    for subscription in response.subscriptions:
        progress = f"position: {subscription.position}, lag: {subscription.lag}"
        lines.append(f"  subscription {subscription.name}  ({progress})")
    return lines


def _overview_document(response: rpc.InspectResponse) -> dict[str, Any]:
    """Return the content of ``_overview_lines`` for ``-w json``."""
    return {
        "version": response.version,
        "rows": response.rows,
        "size": response.size,
        "timers": response.timer_count,
        "events": response.event_count,
        "fields": [_field_document(field) for field in response.fields],
        "subscriptions": [
            {"name": subscription.name, "position": subscription.position, "lag": subscription.lag}
            for subscription in response.subscriptions
        ],
        "rewrites": [
            {
                "name": rewrite.name,
                "visited": rewrite.visited,
                "total": rewrite.total,
                "failed": rewrite.failed,
                "error": rewrite.error,
            }
            for rewrite in response.rewrites
        ],
    }


def _show_table(context: Context, name: str, response: rpc.InspectResponse) -> None:
    """Print one page of the items of the table ``name``."""
    items = [_item_document(item) for item in response.items]
    item_count = sum(field.item_count for field in response.fields)
    document = {"name": name, "item_count": item_count, "items": items}
    _print_page(context, response, document, [f"{item.key}: {item.value}" for item in response.items])


def _item_document(item: rpc.InspectedItem) -> dict[str, Any]:
    return {"key": json.loads(item.key), "value": json.loads(item.value), "is_cut": item.is_cut}


def _field_line(field: rpc.InspectedField) -> str:
    if field.HasField("job_table"):
        counts = ", ".join(f"{name}: {count}" for name, count in _job_counts(field.job_table).items())
        return "\n    ".join([f"  {field.name} = job table ({counts})", *_job_warnings(field.job_table)])
    note = "  (kept; the active class does not have it)" if field.is_hidden else ""
    return f"  {field.name} = {field.value or f'table (items: {field.item_count})'}{note}"


def _rewrite_line(rewrite: rpc.InspectedRewrite) -> str:
    failures = f", {rewrite.failed} failed: {rewrite.error}" if rewrite.error else ""
    return f"rewriting {rewrite.name.lstrip('/')}: {rewrite.visited} of {rewrite.total} values{failures}"


def _field_document(field: rpc.InspectedField) -> dict[str, Any]:
    if field.HasField("job_table"):
        table = _job_table_document(field.job_table)
        return {"name": field.name, "item_count": field.item_count, "job_table": table}
    if field.is_table:
        return {"name": field.name, "item_count": field.item_count}
    return {"name": field.name, "value": json.loads(field.value), "is_cut": field.is_cut}


def _job_table_document(table: rpc.InspectedJobTable) -> dict[str, Any]:
    oldest_cancelled = [
        {"key": json.loads(attempt.key), "node": attempt.node, "since": attempt.since_unix_ms / 1000}
        for attempt in table.oldest_cancelled
    ]
    return {
        **_job_counts(table),
        "is_paused": table.is_paused,
        "unserved_labels": list(table.unserved_labels),
        "cancelled": table.cancelled,
        "oldest_cancelled": oldest_cancelled,
    }


def _job_counts(table: rpc.InspectedJobTable) -> dict[str, int]:
    names = ("scheduled", "ready", "running", "failed", "workers", "slots")
    return {name: getattr(table, name) for name in names}


def _job_warnings(table: rpc.InspectedJobTable) -> list[str]:
    kinds = [
        f"with the label {json.dumps(label)}" if label else "without a label"
        for label in table.unserved_labels
    ]
    warnings = [f"Warning: no worker can take the ready jobs {kind}" for kind in kinds]
    if table.is_paused:
        warnings.insert(0, "Warning: the job table is paused")
    for attempt in table.oldest_cancelled:
        age = timedelta(seconds=max(0, round(time.time() - attempt.since_unix_ms / 1000)))
        warnings.append(
            f"Warning: the cancelled task of the job {attempt.key} still has a slot on "
            f"{json.dumps(attempt.node)} (running for {age})"
        )
    if table.cancelled > len(table.oldest_cancelled):
        warnings.append(f"Warning: in total, {table.cancelled} cancelled tasks still have slots")
    return warnings


def jobs(context: Context) -> None:
    """Run ``machine jobs NAME FIELD``. If ``--prefix`` selects exactly one job, also explain it."""
    group = selected_group(context)
    response = _inspect_job_table(
        context, "jobs", job_state=context.text("state"), job_group=group, prefix=context.text("prefix")
    )
    field = response.fields[0]
    listed = response.jobs
    document = {**_field_document(field), "jobs": [_job_document(job) for job in listed]}
    now = time.time()
    lines = [_job_line(job, now) for job in listed]
    is_search = context.text("prefix") and not (group or context.text("after") or response.next)
    warnings = []
    if is_search and len(listed) == 1:
        lines += _explanation_lines(response)
        document["able_worker_count"] = response.able_worker_count
        document["able_workers"] = [_worker_document(worker) for worker in response.workers]
    elif is_search and not listed:
        warnings = ["There is no such job. It has finished, was deleted, or was never added."]
    elif context.text("state") in ("", "ready", "running"):
        warnings = _job_warnings(field.job_table)
    if not is_json(context):
        write_error("".join(f"{warning}\n" for warning in warnings))
    _print_page(context, response, document, lines)


def selected_group(context: Context) -> str:
    """Return ``--group``, or "" if it is not given. Raises ``Failure`` if it is empty."""
    # An unset variable in a script must not select the whole table.
    is_empty = "group" in context.given and not context.text("group")
    context.require(not is_empty, "--group is empty: name a group, or omit the flag for the whole table")
    group = context.text("group")
    is_valid = group.encode(errors="replace").decode() == group
    context.require(is_valid, f"--group is not valid UTF-8: {group!r}")
    return group


def _inspect_job_table(context: Context, command: str, **selection: Any) -> rpc.InspectResponse:
    """Request a page for the subcommand "jobs", "workers" or "groups"."""
    context.require(
        len(context.arguments) == 2,
        f"machine {command} needs NAME FIELD; 'machine show NAME' lists the fields",
    )
    return _inspect(context, part=command.upper(), field=context.arguments[1], **selection)


def _explanation_lines(response: rpc.InspectResponse) -> list[str]:
    """Return why the only job of a response is not running, and which workers could take it."""
    explanation = response.jobs[0].explanation
    if not explanation:
        return []
    return [
        f"  {explanation}",
        f"  Workers that could take it: {response.able_worker_count}",
        *(f"    {_worker_line(worker)}" for worker in response.workers),
    ]


def _job_details(job: rpc.InspectedJob) -> dict[str, Any]:
    names = ("attempts", "postponements", "runs_again", "node", "priority", "group", "label", "error")
    return {name: getattr(job, name) for name in names}


def _job_document(job: rpc.InspectedJob) -> dict[str, Any]:
    """Return a job for ``-w json``. ``since`` is in seconds since the Unix epoch."""
    return {
        **_item_document(job.item),
        "state": job.state,
        "since": job.since_unix_ms / 1000,
        "waits_for": job.waits_for or None,
        "explanation": job.explanation,
        "blocker": json.loads(job.blocker or "null"),
        **_job_details(job),
    }


def _job_line(job: rpc.InspectedJob, now: float) -> str:
    """Return a job's key, state, age and obstacle, followed by those details that it has."""
    age = round(now - job.since_unix_ms / 1000)
    if job.state == "scheduled":
        line = f"{job.item.key}  scheduled, due in {timedelta(seconds=max(0, -age))}"
    else:
        line = f"{job.item.key}  {job.state} for {timedelta(seconds=max(0, age))}"
    if job.waits_for:
        line += f", waits for: {job.waits_for}"
    if job.blocker:
        line += f", behind job {job.blocker}"
    return _with_details(line, {name: value for name, value in _job_details(job).items() if value})


def _with_details(line: str, details: dict[str, Any]) -> str:
    # JSON escapes the control characters that an error or a name may contain.
    text = ", ".join(f"{name}: {json.dumps(value)}" for name, value in details.items())
    return f"{line}  ({text})" if text else line


def workers(context: Context) -> None:
    """Run ``machine workers NAME FIELD``."""
    response = _inspect_job_table(context, "workers")
    document = {"workers": [_worker_document(worker) for worker in response.workers]}
    _print_page(context, response, document, [_worker_line(worker) for worker in response.workers])


def _worker_document(worker: rpc.InspectedWorker) -> dict[str, Any]:
    return {
        "node": worker.node,
        "lease": f"{worker.lease:016x}",
        "slots": worker.slots,
        "busy": worker.busy,
        "labels": list(worker.labels),
        "failures": worker.failures,
    }


def _worker_line(worker: rpc.InspectedWorker) -> str:
    load = (
        f"{worker.busy} of {worker.slots} slots busy"
        if worker.slots
        else f"takes no jobs, runs {worker.busy}"
    )
    details = {"labels": list(worker.labels), "consecutive failures": worker.failures}
    line = f"{json.dumps(worker.node)}  {load}"
    return _with_details(line, {name: value for name, value in details.items() if value})


def groups(context: Context) -> None:
    """Run ``machine groups NAME FIELD``."""
    response = _inspect_job_table(context, "groups")
    document = {"groups": [_group_document(group) for group in response.groups]}
    _print_page(context, response, document, [_group_line(group) for group in response.groups])


def _group_document(group: rpc.InspectedGroup) -> dict[str, Any]:
    """Return a group for ``-w json``. Its limit and its rate are None if those of the table apply."""
    return {
        "name": group.name,
        "is_paused": group.is_paused,
        "limit": group.limit if group.has_limit else None,
        "rate": float(group.rate) if group.rate else None,
        "jobs": group.jobs,
        "busy": group.busy,
    }


def _group_line(group: rpc.InspectedGroup) -> str:
    controls = []
    if group.is_paused:
        controls.append("paused")
    if group.has_limit:
        controls.append(f"limit {group.limit}")
    if group.rate:
        controls.append(f"rate {group.rate}/s")
    line = f"{json.dumps(group.name)}  {', '.join(controls)}"
    return _with_details(line, {"jobs": group.jobs, "busy": group.busy})


def timers(context: Context) -> None:
    """Run ``machine timers NAME``."""
    response = _inspect(context, part=rpc.InspectRequest.TIMERS)
    documents = [_timer_document(timer) for timer in response.timers]
    lines = [_timer_line(timer) for timer in response.timers]
    _print_page(context, response, {"count": response.timer_count, "timers": documents}, lines)


def _timer_document(timer: rpc.InspectedTimer) -> dict[str, Any]:
    """Return a timer for ``-w json``. ``due`` is in seconds since the Unix epoch."""
    return {
        "name": timer.name,
        "due": timer.due_unix_ms / 1000,
        "method": timer.method,
        "arguments": json.loads(timer.arguments),
        "is_cut": timer.is_cut,
        "failures": timer.failures,
        "error": timer.error,
        "is_suspended": timer.is_suspended,
    }


def _timer_line(timer: rpc.InspectedTimer) -> str:
    """Return a timer's due time, name and call, followed by its failures if it has any."""
    due = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=timer.due_unix_ms)
    name = json.dumps(timer.name, ensure_ascii=False)  # it may contain control characters
    line = f"{due:%Y-%m-%dT%H:%M:%SZ}  {name}  {timer.method} {timer.arguments}"
    if timer.failures:
        state = "suspended" if timer.is_suspended else "retrying"
        line += f"  {state} (failures: {timer.failures}, last: {json.dumps(timer.error)})"
    return line


def retry_timer(context: Context) -> None:
    """Run ``machine retry-timer NAME TIMER...``."""
    _change_timers(context, "retry-timer", cancel=False)


def cancel_timer(context: Context) -> None:
    """Run ``machine cancel-timer NAME TIMER...``."""
    _change_timers(context, "cancel-timer", cancel=True)


def _change_timers(context: Context, command: str, *, cancel: bool) -> None:
    """Cancel or retry the timers in the arguments. Raise ``RpcRejected`` if some are unchanged."""
    context.require(
        len(context.arguments) > 1,
        f"machine {command} needs NAME TIMER...; 'machine timers' lists the timers",
    )
    as_json = is_json(context)
    machine, *names = context.arguments
    request = rpc.ChangeTimersRequest(machine=machine, names=names, cancel=cancel)
    path = "/tercetpb.Machines/ChangeTimers"
    failures = call_once(context.settings(), path, request, rpc.ChangeTimersResponse).failures
    if failures:
        text = f"{len(failures)} of {len(names)} timers are unchanged: {failures[0].message}"
        raise RpcRejected(Status(failures[0].code), text)
    write("{}\n" if as_json else "OK\n")


def events(context: Context) -> None:
    """Run ``machine events NAME``."""
    response = _inspect(context, part=rpc.InspectRequest.EVENTS)
    documents = [
        {"number": event.number, "type": event.type, "data": json.loads(event.data)}
        for event in response.events
    ]
    lines = [f"{event.number}  {event.type} {event.data}" for event in response.events]
    _print_page(context, response, {"count": response.event_count, "events": documents}, lines)


def unsubscribe(context: Context) -> None:
    """Run ``machine unsubscribe NAME SUBSCRIPTION``."""
    context.require(len(context.arguments) == 2, "machine unsubscribe needs NAME SUBSCRIPTION")
    machine, name = context.arguments
    as_json = is_json(context)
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
    """Request the page that ``--limit`` and ``--after`` select, of the machine in the first argument."""
    limit = context.number("limit")
    after = context.text("after")
    context.require(1 <= limit <= 1000, f"--limit must be 1 to 1000, got {limit}; continue with --after")
    request = rpc.InspectRequest(machine=context.arguments[0], limit=limit, after=after, **selection)
    return call_once(context.settings(), INSPECT, request, rpc.InspectResponse)


def _print_page(
    context: Context, response: rpc.InspectResponse, document: dict[str, Any], lines: list[str]
) -> None:
    """Print ``document`` with ``-w json``, and otherwise ``lines``. Both tell how to get the next page."""
    if is_json(context):
        write(json.dumps({**document, "next": response.next}, separators=(",", ":")) + "\n")
        return
    write("".join(f"{line}\n" for line in lines))
    if response.next:
        write_error(f"There are more results. Continue with --after {response.next}\n")
