"""``endpoint health``, ``status`` and ``hashkv``, and ``defrag``: one request per endpoint."""

from __future__ import annotations

import time
from collections.abc import Sequence
from threading import Thread
from typing import Any, NamedTuple

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.goflags.go_format import duration_text

from ..blocking_client import BlockingClient
from ..calls import report_error
from ..context import Context
from ..errors import ERROR, Failure
from ..output import write, write_error
from ..settings import Settings

PERMISSION_DENIED = "etcdserver: permission denied"


class Health(NamedTuple):
    """An endpoint's health. ``took`` is empty if no request was sent; ``error`` is empty if healthy."""

    endpoint: str
    healthy: bool
    took: str
    error: str


def _endpoints(context: Context, settings: Settings) -> Sequence[str]:
    """Return the configured endpoints, or those of all members with ``--cluster``."""
    if not context.flag("cluster"):
        return settings.endpoints
    try:
        with BlockingClient(settings) as client:
            path = "/etcdserverpb.Cluster/MemberList"
            response = client.call(path, rpc.MemberListRequest(linearizable=True), rpc.MemberListResponse)
    except Failure as failure:  # authentication failed
        raise Failure(ERROR, failure.text) from None
    except TercetError as error:
        raise Failure(
            ERROR, f"failed to fetch endpoints from etcd cluster member list: {report_error(error)}"
        ) from None
    return [url for member in response.members for url in member.clientURLs]


def health(context: Context) -> None:
    """Run ``endpoint health``: a linearizable read and a check for alarms, on all endpoints concurrently."""
    settings = context.settings()
    endpoints = _endpoints(context, settings)
    responses: list[Health] = []

    def probe(endpoint: str) -> None:
        responses.append(_check_health(settings, endpoint))

    threads = [Thread(target=probe, args=(endpoint,)) for endpoint in endpoints]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    context.show("health", responses)
    if not all(response.healthy for response in responses):
        raise Failure(ERROR, "unhealthy cluster")


def _check_health(settings: Settings, endpoint: str) -> Health:
    """Check one endpoint with a read and then for alarms. Only the read is timed."""
    try:
        with BlockingClient(settings, (endpoint,)) as client:
            started = time.monotonic()
            error = _read_error(client)
            took = duration_text(time.monotonic() - started)
            error = error or _alarm_error(client)
    except Failure as problem:  # authentication failed
        return Health(endpoint, healthy=False, took="", error=problem.text)
    return Health(endpoint, healthy=not error, took=took, error=error)


def _read_error(client: BlockingClient) -> str:
    """Return the error of a linearizable read, or "". A denied permission also proves a quorum."""
    try:
        client.call("/etcdserverpb.KV/Range", rpc.RangeRequest(key=b"health"), rpc.RangeResponse)
    except TercetError as error:
        text = report_error(error)
        return "" if text == PERMISSION_DENIED else text
    return ""


def _alarm_error(client: BlockingClient) -> str:
    """Return a message that names the active alarms, or "" if there are none."""
    try:
        alarms = client.call("/etcdserverpb.Maintenance/Alarm", rpc.AlarmRequest(), rpc.AlarmResponse).alarms
    except TercetError:
        return "Unable to fetch the alarm list"
    names = "".join(f"{rpc.AlarmType.Name(alarm.alarm)} " for alarm in alarms)
    return f"Active Alarm(s): {names}" if names else ""


def status(context: Context) -> None:
    """``endpoint status``."""
    request = rpc.StatusRequest()
    path = "/etcdserverpb.Maintenance/Status"
    responses, error = _call_each_endpoint(
        context, context.settings(), path, request, rpc.StatusResponse, "status"
    )
    context.show("status", responses)
    if error:
        raise Failure(ERROR, "")


def hashkv(context: Context) -> None:
    """``endpoint hashkv``."""
    request = rpc.HashKVRequest(revision=context.number("rev"))
    path = "/etcdserverpb.Maintenance/HashKV"
    responses, error = _call_each_endpoint(
        context, context.settings(), path, request, rpc.HashKVResponse, "hash"
    )
    context.show("hashkv", responses)
    if error:
        raise Failure(ERROR, error)


def _call_each_endpoint(
    context: Context, settings: Settings, path: str, request: Any, response_type: type[Any], what: str
) -> tuple[list[tuple[str, Any]], str]:
    """Call each endpoint and return the successful responses and the last error.

    Each response is paired with its endpoint. The error is "" if all calls have succeeded. ``what`` names the
    requested item in the message for each failure.
    """
    responses: list[tuple[str, Any]] = []
    last_error = ""
    for endpoint in _endpoints(context, settings):
        try:
            with BlockingClient(settings, (endpoint,)) as client:
                responses.append((endpoint, client.call(path, request, response_type)))
        except TercetError as error:
            last_error = report_error(error)
            write_error(f"Failed to get the {what} of endpoint {endpoint} ({last_error})\n")
    return responses, last_error


def defrag(context: Context) -> None:
    """Run ``defrag`` on each member in turn, or offline on a data directory."""
    if context.text("data-dir"):
        from ..data_dir import defragment

        defragment(context.text("data-dir"), context.text("wal-dir"))
        return
    settings = context.settings()
    successes = [_try_defragment(settings, endpoint) for endpoint in _endpoints(context, settings)]
    if not all(successes):
        raise Failure(ERROR, "")


def _try_defragment(settings: Settings, endpoint: str) -> bool:
    """Defragment one member, print the result, and return whether it has succeeded."""
    problem = ""
    with BlockingClient(settings, (endpoint,)) as client:
        started = time.monotonic()
        try:
            path = "/etcdserverpb.Maintenance/Defragment"
            client.call(path, rpc.DefragmentRequest(), rpc.DefragmentResponse)
        except TercetError as error:
            problem = report_error(error)
    member = f"etcd member[{endpoint}]. took {duration_text(time.monotonic() - started)}"
    if problem:
        write_error(f"Failed to defragment {member}. ({problem})\n")
        return False
    write(f"Finished defragmenting {member}\n")
    return True
