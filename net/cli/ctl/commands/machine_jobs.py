"""The ``machine`` subcommands that change job tables. They are Tercet extensions.

A *bulk action* changes the jobs that ``--state`` and ``--group`` select. The leader runs it in steps, and
this program only passes the result of each step to the next (``statemachine.jobs.bulk``).
"""

from __future__ import annotations

import json
from typing import Any, Final, Literal, TypeAlias

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ..blocking_client import BlockingClient, call_once
from ..context import Context
from ..errors import ERROR, INTERRUPTED, Failure
from ..output import write
from .call import parse_argument
from .machine import is_json, selected_group
from .machine_output import check_format_and_settings, error_message, print_result, progress_bar

_Action: TypeAlias = Literal["retry", "fail", "delete"]

_CALL: Final = "/tercetpb.Machines/Call"
_CALL_MANY: Final = "/tercetpb.Machines/CallMany"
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
    check_format_and_settings(context)
    if has_keys:
        _change_given_jobs(context, action)
    else:
        _change_selected_jobs(context, action)


def _change_given_jobs(context: Context, action: _Action) -> None:
    """Change the jobs whose keys are arguments. Raise ``RpcRejected`` if some are unchanged."""
    machine, field, *keys = context.arguments
    expected_state = [context.text("state")] if context.text("state") else []
    arguments = [json.dumps([parse_argument(key), *expected_state]) for key in keys]
    calls = rpc.Calls(machine=machine, method=f"{field}.{action}", arguments=arguments)
    response = call_once(
        context.settings(), _CALL_MANY, rpc.CallManyRequest(calls=[calls]), rpc.CallManyResponse
    )
    failures = response.groups[0].failures
    if failures:
        text = f"{len(failures)} of {len(keys)} jobs are unchanged: {failures[0].message}"
        raise RpcRejected(Status(failures[0].code), text)
    write("{}\n" if is_json(context) else "OK\n")


def _change_selected_jobs(context: Context, action: _Action) -> None:
    """Run a bulk action, and print its counts. If it stops early, the ``Failure`` has the count so far."""
    progress: dict[str, Any] = {"state": context.text("state"), "group": context.text("group")}

    def stopped(status: int, reason: str) -> Failure:
        if progress.get("phase") not in ("changing", "done"):
            return Failure(status, f"{reason}\nNo job was changed.")
        so_far = f"{_RESULTS[action]}: at least {progress['changed']} of {progress['total']} jobs"
        return Failure(status, f"{reason}\n{so_far}. Run the command again for the others.")

    with progress_bar() as show, BlockingClient(context.settings()) as client:
        try:
            while progress.get("phase") != "done":
                progress = _run_step(context, client, action, progress)
                show(progress["phase"], progress["changed"], progress["total"])
        except TercetError as error:
            raise stopped(ERROR, error_message(error)) from None
        except KeyboardInterrupt:
            raise stopped(INTERRUPTED, "interrupted") from None

    changed = progress["changed"]
    skipped = progress["total"] - changed - progress["damaged"]
    lines = [f"{_RESULTS[action]}: {changed} of {progress['total']} jobs"]
    if skipped:
        lines.append(f"Skipped: {skipped}, whose state had changed meanwhile")
    if progress["damaged"]:
        reason = f"the rows of {progress['damaged']} jobs are damaged, such as {progress['error']}"
        raise Failure(ERROR, "\n".join([reason, *lines]))
    print_result(context, {"changed": changed, "skipped": skipped}, *lines)


def _run_step(
    context: Context, client: BlockingClient, action: _Action, progress: dict[str, Any]
) -> dict[str, Any]:
    """Run one step of a bulk action, and return its ``BulkAction``. Raises ``TercetError``."""
    machine, field = context.arguments
    arguments = json.dumps({"bulk": progress}, ensure_ascii=False)
    request = rpc.CallRequest(
        machine=machine, method=f"{field}.{action}", arguments=arguments, inline_failure=True
    )
    response = client.call(_CALL, request, rpc.CallResponse)
    if not response.HasField("failure"):
        result: dict[str, Any] = json.loads(response.result)
        return result
    raise RpcRejected(Status(response.failure.code), response.failure.message)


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
    call_once(context.settings(), _CALL, request, rpc.CallResponse)
    write("{}\n" if as_json else "OK\n")
