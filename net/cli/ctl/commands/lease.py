"""``lease grant``, ``revoke``, ``timetolive`` and ``list``."""

from __future__ import annotations

from typing import Any

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.goflags.go_format import parse_int

from ..blocking_client import call_once
from ..calls import report_error
from ..context import Context
from ..errors import BAD_ARGS, BAD_CONNECTION, ERROR, Failure
from .kv import lease_id


def lease_argument(context: Context) -> int:
    """Parse the single argument as a lease ID."""
    return lease_id(context.arguments[0], "bad lease ID arg ({}), expecting ID in Hex")


def _call(context: Context, path: str, request: Any, response: type[Any], template: str) -> Any:
    """Make a call, formatting any error with the template ``template``."""
    settings = context.settings()
    try:
        return call_once(settings, path, request, response)
    except TercetError as error:
        raise Failure(ERROR, template.format(report_error(error))) from None


def _query(context: Context, path: str, request: Any, response: type[Any]) -> Any:
    """Make a call without a response timeout, reporting any error as a connection failure."""
    settings = context.settings()
    try:
        return call_once(settings, path, request, response, long_running=True)
    except TercetError as error:
        raise Failure(BAD_CONNECTION, report_error(error)) from None


def grant(context: Context) -> None:
    """``lease grant``."""
    context.require(len(context.arguments) == 1, "lease grant command needs TTL argument")
    try:
        ttl = parse_int(context.arguments[0])
    except ValueError as error:
        raise Failure(BAD_ARGS, f"bad TTL ({error})") from None
    response = _call(
        context,
        "/etcdserverpb.Lease/LeaseGrant",
        rpc.LeaseGrantRequest(TTL=ttl),
        rpc.LeaseGrantResponse,
        "failed to grant lease ({})",
    )
    context.show("grant", response)


def revoke(context: Context) -> None:
    """``lease revoke``."""
    context.require(len(context.arguments) == 1, "lease revoke command needs 1 argument")
    lease = lease_argument(context)
    response = _call(
        context,
        "/etcdserverpb.Lease/LeaseRevoke",
        rpc.LeaseRevokeRequest(ID=lease),
        rpc.LeaseRevokeResponse,
        "failed to revoke lease ({})",
    )
    context.show("revoke", response, lease)


def time_to_live(context: Context) -> None:
    """``lease timetolive``."""
    context.require(len(context.arguments) == 1, "lease timetolive command needs lease ID as argument")
    context.settings()  # report invalid settings first
    request = rpc.LeaseTimeToLiveRequest(ID=lease_argument(context), keys=context.flag("keys"))
    path = "/etcdserverpb.Lease/LeaseTimeToLive"
    response = _query(context, path, request, rpc.LeaseTimeToLiveResponse)
    context.show("time_to_live", response, context.flag("keys"))


def list_all(context: Context) -> None:
    """``lease list``."""
    path = "/etcdserverpb.Lease/LeaseLeases"
    response = _query(context, path, rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse)
    context.show("leases", response)
