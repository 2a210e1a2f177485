"""The ``machine`` subcommands that change job tables. They are Tercet extensions.

A *bulk action* first lists the jobs that ``--state`` and ``--group`` select. It then passes each key together
with its listed state, so that the leader spares a job that has started or ended meanwhile.
"""

from __future__ import annotations

import json
from typing import Final, Literal, TypeAlias

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ..blocking_client import BlockingClient, call_once
from ..context import Context
from ..errors import ERROR, INTERRUPTED, Failure
from ..output import write
from .call import parse_argument
from .machine import INSPECT, is_json, selected_group
from .machine_lifecycle import (
    _check_format_and_settings,
    _error_message,
    _print_result,
    _progress_bar,
    _ShowProgress,
)

_Action: TypeAlias = Literal["retry", "fail", "delete"]

_CALL_MANY: Final = "/tercetpb.Machines/CallMany"
_LISTED_PER_REQUEST: Final = 1000
_CHANGED_PER_REQUEST: Final = 200  # keeps the leader's event loop responsive
#: Ends a listing that new jobs keep extending. A cluster supports no more jobs than this.
_SELECTED_JOBS_MAX: Final = 1_000_000
_RESULTS: Final[dict[_Action, str]] = {"retry": "Retried", "fail": "Marked as failed", "delete": "Deleted"}


def retry_job(context: Context) -> None:
    """Run ``machine retry-job NAME FIELD [KEY...]``."""
    _change_jobs(context, "retry")


def fail_job(context: Context) -> None:
    """Run ``machine fail-job NAME FIELD [KEY...]``."""
    _change_jobs(context, "fail")


def delete_job(context: Context) -> None:
    """Run ``machine delete-job NAME FIELD [KEY...]``."""
    _change_jobs(context, "delete")


def _change_jobs(context: Context, action: _Action) -> None:
    has_keys = len(context.arguments) > 2
    state = context.text("state")
    group = selected_group(context)
    context.require(
        has_keys or (len(context.arguments) == 2 and bool(state or group)),
        f"machine {action}-job needs NAME FIELD, and keys, --state or --group; 'machine jobs' lists the jobs",
    )
    context.require(not (has_keys and group), "pass either keys or --group")
    _check_format_and_settings(context)
    if has_keys:
        _change_given_jobs(context, action)
    else:
        _change_selected_jobs(context, action)


def _change_given_jobs(context: Context, action: _Action) -> None:
    """Change the jobs whose keys are arguments. Raise ``RpcRejected`` if some are unchanged."""
    keys = context.arguments[2:]
    expected_state = [context.text("state")] if context.text("state") else []
    arguments = [json.dumps([parse_argument(key), *expected_state]) for key in keys]
    with BlockingClient(context.settings()) as client:
        failures = _call_for_each(context, client, action, arguments)
    if failures:
        text = f"{len(failures)} of {len(keys)} jobs are unchanged: {failures[0].message}"
        raise RpcRejected(Status(failures[0].code), text)
    write("{}\n" if is_json(context) else "OK\n")


def _change_selected_jobs(context: Context, action: _Action) -> None:
    """Run a bulk action, and print its counts. If it stops early, the ``Failure`` has the count so far."""
    changed = 0
    with _progress_bar() as show, BlockingClient(context.settings()) as client:
        states = _list_jobs(context, client, action, show)
        # The keys stay JSON text, as the member has written them.
        arguments = [f'[{key},"{state}"]' for key, state in states.items()]

        def stopped(status: int, reason: str) -> Failure:
            progress = f"{_RESULTS[action]}: at least {changed} of {len(arguments)} jobs"
            return Failure(status, f"{reason}\n{progress}. Run the command again for the others.")

        try:
            for start in range(0, len(arguments), _CHANGED_PER_REQUEST):
                show("changing", start, len(arguments))
                batch = arguments[start : start + _CHANGED_PER_REQUEST]
                failures = _call_for_each(context, client, action, batch)
                changed += len(batch) - len(failures)
                for failure in failures:
                    # The method rejects only a job that has left its state. A missing permission must not
                    # look like that.
                    if (failure.code, failure.cause) != (Status.FAILED_PRECONDITION, failure.REJECTED):
                        raise stopped(ERROR, failure.message)
        except TercetError as error:
            raise stopped(ERROR, _error_message(error)) from None
        except KeyboardInterrupt:
            raise stopped(INTERRUPTED, "interrupted") from None

    skipped = len(arguments) - changed
    lines = [f"{_RESULTS[action]}: {changed} of {len(arguments)} jobs"]
    if skipped:
        lines.append(f"Skipped: {skipped}, whose state had changed since the listing")
    _print_result(context, {"changed": changed, "skipped": skipped}, *lines)


def _list_jobs(
    context: Context, client: BlockingClient, action: _Action, show: _ShowProgress
) -> dict[str, str]:
    """Return the state of each job that a bulk action changes, by its key as JSON."""
    machine, field = context.arguments
    request = rpc.InspectRequest(
        machine=machine,
        part=rpc.InspectRequest.JOBS,
        field=field,
        job_state=context.text("state"),
        job_group=context.text("group"),
        limit=_LISTED_PER_REQUEST,
    )
    # Only an explicit --state restarts running jobs, and a job cannot fail twice.
    omitted_state = "" if request.job_state else {"retry": "running", "fail": "failed", "delete": ""}[action]
    states: dict[str, str] = {}
    while True:
        response = client.call(INSPECT, request, rpc.InspectResponse)
        for job in response.jobs:
            if job.state != omitted_state:
                states[job.item.key] = job.state
        if not response.next:
            return states
        if len(states) > _SELECTED_JOBS_MAX:
            raise Failure(ERROR, f"more than {_SELECTED_JOBS_MAX} jobs match: select a state and a group")
        table = response.fields[0]
        total = getattr(table.job_table, request.job_state) if request.job_state else table.item_count
        show("listing", len(states), total)
        request.after = response.next


def _call_for_each(
    context: Context, client: BlockingClient, method: str, arguments: list[str]
) -> list[rpc.CallFailure]:
    """Call a method of the job table once for each JSON array of arguments, and return the failures."""
    machine, field = context.arguments[:2]
    calls = rpc.Calls(machine=machine, method=f"{field}.{method}", arguments=arguments)
    response = client.call(_CALL_MANY, rpc.CallManyRequest(calls=[calls]), rpc.CallManyResponse)
    return list(response.groups[0].failures)


def pause_jobs(context: Context) -> None:
    """Run ``machine pause-jobs NAME FIELD``."""
    _set_pause(context, "pause")


def resume_jobs(context: Context) -> None:
    """Run ``machine resume-jobs NAME FIELD``."""
    _set_pause(context, "resume")


def _set_pause(context: Context, method: str) -> None:
    context.require(
        len(context.arguments) == 2,
        f"machine {method}-jobs needs NAME FIELD; 'machine show NAME' lists the fields",
    )
    as_json = is_json(context)
    machine, field = context.arguments
    arguments = json.dumps([selected_group(context)])
    request = rpc.CallRequest(machine=machine, method=f"{field}.{method}", arguments=arguments)
    call_once(context.settings(), "/tercetpb.Machines/Call", request, rpc.CallResponse)
    write("{}\n" if as_json else "OK\n")
