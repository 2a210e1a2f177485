"""``alarm``, ``downgrade`` and ``move-leader``."""

from __future__ import annotations

from typing import Any

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.goflags.go_format import parse_uint

from ..blocking_client import BlockingClient, call_once, check_login
from ..context import Context
from ..errors import BAD_ARGS, Failure
from ..settings import Settings

ALARM = "/etcdserverpb.Maintenance/Alarm"


def alarm_list(context: Context) -> None:
    """``alarm list``."""
    context.require(not context.arguments, "alarm list command accepts no arguments")
    response = call_once(context.settings(), ALARM, rpc.AlarmRequest(), rpc.AlarmResponse)
    context.show("alarm", response)


def alarm_disarm(context: Context) -> None:
    """Run ``alarm disarm``, which disarms all alarms one by one."""
    context.require(not context.arguments, "alarm disarm command accepts no arguments")
    context.show("alarm", _disarm(context.settings()))


def _disarm(settings: Settings) -> rpc.AlarmResponse:
    """Disarm each active alarm, and return a response that lists the disarmed ones."""
    disarmed = rpc.AlarmResponse()
    with BlockingClient(settings) as client:
        active = client.call(ALARM, rpc.AlarmRequest(), rpc.AlarmResponse)
        for alarm in active.alarms:
            request = rpc.AlarmRequest(
                action=rpc.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm
            )
            response = client.call(ALARM, request, rpc.AlarmResponse)
            disarmed.alarms.extend(response.alarms)
    return disarmed


def downgrade(context: Context) -> None:
    """Run ``downgrade validate``, ``enable`` or ``cancel``."""
    action = context.path[-1].name
    request = rpc.DowngradeRequest(action=rpc.DowngradeRequest.DowngradeAction.Value(action.upper()))
    if action != "cancel":
        context.require(bool(context.arguments), "TARGET_VERSION not provided")
        context.require(len(context.arguments) == 1, "too many arguments")
        context.require(bool(context.arguments[0]), "target version not provided")
        request.version = context.arguments[0]
    path = "/etcdserverpb.Maintenance/Downgrade"
    context.show("downgrade", call_once(context.settings(), path, request, rpc.DowngradeResponse), action)


def move_leader(context: Context) -> None:
    """Run ``move-leader``. The leader must be among the endpoints, if it has a client port."""
    context.require(len(context.arguments) == 1, "move-leader command needs 1 argument")
    try:
        target = parse_uint(context.arguments[0], 16)
    except ValueError as error:
        raise Failure(BAD_ARGS, str(error)) from None
    old_leader, response = _move(context.settings(), target)
    context.show("move_leader", response, old_leader, target)


def _move(settings: Settings, target: int) -> tuple[int, Any]:
    """Find the leader among the endpoints, and transfer leadership. Return its ID and its response."""
    check_login(settings)
    for endpoint in settings.endpoints:
        with BlockingClient(settings, (endpoint,)) as client:
            status = client.call("/etcdserverpb.Maintenance/Status", rpc.StatusRequest(), rpc.StatusResponse)
            if status.header.member_id == status.leader or _lacks_client_port(client, status):
                request = rpc.MoveLeaderRequest(targetID=target)
                path = "/etcdserverpb.Maintenance/MoveLeader"
                return status.leader, client.call(path, request, rpc.MoveLeaderResponse)
    raise Failure(BAD_ARGS, f"no leader endpoint given at [{' '.join(settings.endpoints)}]")


def _lacks_client_port(client: BlockingClient, status: rpc.StatusResponse) -> bool:
    """Return whether a voter's leader has no client port. The voter then forwards a transfer."""
    if status.isLearner:
        return False
    listed = client.call("/etcdserverpb.Cluster/MemberList", rpc.MemberListRequest(), rpc.MemberListResponse)
    return any(status.leader == member.ID and not member.clientURLs for member in listed.members)
