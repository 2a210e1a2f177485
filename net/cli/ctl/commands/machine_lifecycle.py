"""``machine export``, ``import``, ``rename`` and ``delete``. These commands are Tercet extensions."""

from __future__ import annotations

import math
import secrets
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TextIO

from tercet.core.errors import TercetError, Unavailable
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.errors import ConnectionLost, RequestTimedOut
from tercet.net.common.user_files import UnusableFile, open_text
from tercet.net.real.part_file import PartFileError, reason
from tercet.net.real.pipes import as_regular_file, messages_apart_from, open_output
from tercet.net.statemachine.admin.export_file import DamagedExport, ExportReader, ExportWriter
from tercet.net.statemachine.admin.protocol import ROWS_MAX, SUPERSEDED

from ..blocking_client import NO_TIMEOUT_SECONDS, BlockingClient
from ..context import Context
from ..errors import BAD_ARGS, ERROR, INTERRUPTED, INVALID_INPUT, IO, Failure
from ..output import write_error
from ..settings import Settings
from .machine_output import ShowProgress, check_format_and_settings, error_message, print_result, progress_bar

#: For how long a command that has started repeats a failing request, for example during an election.
RETRY_SECONDS: Final = 30.0  # Fixed: it ends no attempt, and each attempt has --command-timeout.
_POLL_SECONDS: Final = 0.1
_PART_BYTES_MAX: Final = 256 << 10
#: Every command calls this first, so that it gives up on an unreachable cluster after ``--command-timeout``.
_LIST: Final = "/tercetpb.Machines/List"
_EXPORT: Final = "/tercetpb.Machines/Export"


def _error_message(error: TercetError) -> str:
    return str(error) if isinstance(error, DamagedExport) else error_message(error)


# ---- export


def export(context: Context) -> None:
    """Run ``machine export NAME FILE``."""
    context.require(len(context.arguments) == 2, "machine export needs NAME and FILE")
    name, path = context.arguments
    with messages_apart_from(path):
        check_format_and_settings(context)
        with progress_bar() as show:
            rows = _export(context.settings(), name, path, show)
        print_result(context, {"machine": name, "rows": rows}, f"Exported {name} to {path} (rows: {rows})")


def _export(settings: Settings, name: str, path: str, show: ShowProgress) -> int:
    """Stream the state of ``name`` into a file, which appears only once complete. Return its row count."""
    file = open_output(path)
    writer = ExportWriter(name)
    try:
        with BlockingClient(settings) as client:
            # This call fails after --command-timeout if the cluster is unreachable.
            client.call(_LIST, rpc.ListMachinesRequest(), rpc.ListMachinesResponse)
            request = rpc.ExportRequest(machine=name)
            for message in client.stream(_EXPORT, request, (), silence=NO_TIMEOUT_SECONDS, deadline=math.inf):
                file.write(writer.add(rpc.ExportResponse.FromString(message)))
                show("exporting", writer.rows_written, writer.row_count or 0)
        file.write(writer.finish())
        file.finish()
        return writer.rows_written
    except TercetError as error:
        has_started = writer.row_count is not None
        advice = f"; {path} was not written: run the command again" if has_started else ""
        raise Failure(ERROR, _error_message(error) + advice) from None
    except TimeoutError:
        raise Failure(ERROR, f"the export has stalled; {path} was not written") from None
    finally:
        file.close()


# ---- operations on the leader


class _Operation:
    """Sends the requests of one operation. All of them are safe to repeat."""

    def __init__(self, client: BlockingClient, request: rpc.ManageRequest, show: ShowProgress) -> None:
        self.request = request
        self._client = client
        self._show = show
        self._total_rows_by_activity: dict[str, int] = {}
        request.id = secrets.randbits(64) | 1  # never 0

    def send(self, part: rpc.ManageRequest | None = None) -> rpc.ManageResponse:
        """Send ``request``, with the fields of ``part``, until it gets a response. Raises ``TercetError``."""
        # Rows go into a new message, because protobuf frees their memory only with the whole message.
        message = rpc.ManageRequest() if part is None else part
        message.MergeFrom(self.request)
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                response = self._client.call("/tercetpb.Machines/Manage", message, rpc.ManageResponse)
            except TercetError as error:
                if not _is_transient(error) or time.monotonic() >= deadline:
                    raise
                time.sleep(_POLL_SECONDS)
            else:
                # From now on, the leader rejects a request instead of starting the operation again.
                self.request.has_started = True
                return response

    def wait(self, *, until_done: bool) -> rpc.ManageResponse:
        """Poll until the operation is done or, without ``until_done``, has deleted the earlier rows."""
        while True:
            response = self.send()
            must_wait = until_done or response.is_deleting
            if response.is_done or not must_wait:
                return response
            activity = "deleting" if response.is_deleting else "renaming"
            # The first response of each activity determines the total of its progress bar.
            total = self._total_rows_by_activity.setdefault(
                activity, response.rows_left + response.rows_stored
            )
            self._show(activity, total - response.rows_left, total)
            time.sleep(_POLL_SECONDS)


def _is_transient(error: TercetError) -> bool:
    if isinstance(error, RpcError) and error.code in (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED):
        return True
    return isinstance(error, ConnectionLost | RequestTimedOut | Unavailable)


@contextmanager
def _operation(
    context: Context, request: rpc.ManageRequest, show: ShowProgress, advice: str
) -> Iterator[_Operation]:
    """Yield an operation. If it may be left unfinished, the error ends with ``advice``."""
    with BlockingClient(context.settings()) as client:
        # Unlike the operation's requests, this call is not repeated if the cluster is unreachable.
        client.call(_LIST, rpc.ListMachinesRequest(), rpc.ListMachinesResponse)
        try:
            yield _Operation(client, request, show)
        except TercetError as error:
            text = _error_message(error)
            # After a transient error, the leader may have started the operation without responding. A
            # superseded operation no longer exists, so the advice does not apply to it.
            may_be_unfinished = (request.has_started or _is_transient(error)) and text != SUPERSEDED.message
            ending = f"\n{advice}" if may_be_unfinished else ""
            raise Failure(ERROR, text + ending) from None
        except KeyboardInterrupt:
            raise Failure(INTERRUPTED, f"interrupted\n{advice}") from None


def _missing_class_note(name: str, response: rpc.ManageResponse) -> list[str]:
    return [] if response.members else [f"No member has a class for {name} yet: deploy one with --machine."]


def import_(context: Context) -> None:
    """Run ``machine import FILE [NAME]``."""
    context.require(len(context.arguments) in (1, 2), "machine import needs FILE [NAME]")
    path = context.arguments[0]
    check_format_and_settings(context)
    advice = "Nothing was changed"
    try:
        with as_regular_file(path) as source, open_text(source) as file, progress_bar() as show:
            request = _verify(file, show)
            if len(context.arguments) == 2:
                request.machine = context.arguments[1]
            name = request.machine
            request.replace = context.flag("replace")
            advice = (
                f"If the import has started, {name} is unavailable. To finish it, run this command again. "
                f"To abandon it: tercetctl machine delete {name}"
            )
            file.seek(0)
            with _operation(context, request, show, advice) as operation:
                response = _send_rows(operation, ExportReader(file), show)
    except (DamagedExport, UnusableFile) as problem:
        raise Failure(INVALID_INPUT, f"cannot import {path}: {problem}. {advice}") from None
    except PartFileError as problem:
        raise Failure(IO, str(problem)) from None
    except OSError as problem:
        raise Failure(IO, f"read {path}: {reason(problem)}") from None
    text = f"Imported {name} from {path} (rows: {request.row_count})"
    print_result(
        context, {"machine": name, "rows": request.row_count}, text, *_missing_class_note(name, response)
    )


def _verify(file: TextIO, show: ShowProgress) -> rpc.ManageRequest:
    """Read the whole file, and return the request that starts its import. Raises ``DamagedExport``."""
    reader = ExportReader(file)
    size = 0
    for number, (_, key, value) in enumerate(reader.rows()):
        size += len(key) + len(value)
        if number % ROWS_MAX == 0:
            show("verifying", number, reader.row_count)
    return rpc.ManageRequest(
        kind=rpc.ManageRequest.IMPORT,
        machine=reader.machine,
        schema=reader.schema,
        checksum=reader.checksum,
        row_count=reader.row_count,
        size=size,
        time_shift=reader.time_shift,
    )


def _send_rows(operation: _Operation, reader: ExportReader, show: ShowProgress) -> rpc.ManageResponse:
    """Send the rows that the leader has not stored yet, in bounded requests. Return the last response."""
    request = operation.request
    part_bytes = 0
    rows_stored = operation.wait(until_done=False).rows_stored
    part = rpc.ManageRequest(offset=rows_stored)
    # Only the request that starts the import needs the schema.
    request.ClearField("schema")
    for number, (group, key, value) in enumerate(reader.rows()):
        if number < rows_stored:
            continue  # an interrupted command has sent this row
        part_bytes += len(key) + len(value)
        # If this row does not fit, send the rows before it, and start the next part with this one.
        is_part_full = len(part.rows) == ROWS_MAX or part_bytes > _PART_BYTES_MAX
        if part.rows and is_part_full:
            response = operation.send(part)
            part = rpc.ManageRequest(offset=response.rows_stored)
            part_bytes = len(key) + len(value)
            show("importing", number, request.row_count)
        part.rows.add(group=group, key=key, value=value)
    if reader.checksum != request.checksum:
        raise DamagedExport("the file has changed during the import")
    part.is_last = True
    return operation.send(part)


def rename(context: Context) -> None:
    """Run ``machine rename OLD NEW``."""
    context.require(len(context.arguments) == 2, "machine rename needs the OLD and the NEW name")
    old, new = context.arguments
    check_format_and_settings(context)
    request = rpc.ManageRequest(
        kind=rpc.ManageRequest.RENAME, machine=new, source=old, replace=context.flag("replace")
    )
    advice = (
        "If the renaming has started, the cluster finishes it by itself. Check with: "
        f"tercetctl machine show {new}. To undo it afterwards: tercetctl machine rename {new} {old}"
    )
    with progress_bar() as show, _operation(context, request, show, advice) as operation:
        response = operation.wait(until_done=True)
    print_result(
        context, {"machine": new, "former_name": old}, f"Renamed {old} to {new}",
        *_missing_class_note(new, response),
        f"Clients and subscribers must use the new name. Permissions on machine/{old}/ were not changed: "
        f"grant them on machine/{new}/.",
    )  # fmt: skip


def delete(context: Context) -> None:
    """Run ``machine delete NAME``."""
    context.require(len(context.arguments) == 1, "machine delete needs NAME")
    name = context.arguments[0]
    check_format_and_settings(context)
    if not context.flag("yes"):
        _confirm(name)
    request = rpc.ManageRequest(kind=rpc.ManageRequest.DELETE, machine=name)
    advice = (
        "If the deletion has started, the cluster finishes it by itself. "
        f"Check with: tercetctl machine show {name}"
    )
    with progress_bar() as show, _operation(context, request, show, advice) as operation:
        response = operation.wait(until_done=True)
    members = [f"{member_id:x}" for member_id in response.members]
    lines = [f"Deleted {name}"]
    if members:
        lines.append(
            f"Its class is still deployed on {', '.join(members)}. While a majority has it, {name} starts "
            "again with its initial values. To remove it for good, restart those members without its "
            "--machine flag, and delete it again."
        )
    print_result(context, {"machine": name, "members_with_class": members}, *lines)


def _confirm(name: str) -> None:
    if sys.stdin is None or not sys.stdin.isatty():
        raise Failure(BAD_ARGS, f"deleting {name} cannot be undone: confirm it with --yes")
    write_error(f"This deletes all fields, timers and events of {name} for good. Type its name to confirm: ")
    if sys.stdin.readline().strip() != name:
        raise Failure(INTERRUPTED, "nothing was deleted")
