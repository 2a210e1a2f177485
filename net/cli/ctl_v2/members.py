"""``member`` and ``cluster-health``."""

from __future__ import annotations

import http.client
import time
from typing import Final

import msgspec

from ...config.goflags.go_format import quoted
from ..ctl.output import write, write_error
from .client import Client, ClusterError, Request, Response, reason
from .context import Context
from .errors import SERVER_ERROR, UNHEALTHY, error, plain

#: Timeout of ``cluster-health`` per member.
HEALTH_SECONDS: Final = 30.0  # Fixed: as in etcdctl.
#: Interval of ``cluster-health --forever``.
PAUSE_SECONDS: Final = 10.0  # Fixed: as in etcdctl.
GUIDE: Final = (
    "https://github.com/etcd-io/etcd/blob/master/Documentation/runtime-configuration.md#remove-a-member"
)


class Member(msgspec.Struct):
    """A member in a ``/v2/members`` response."""

    id: str
    name: str
    peer_urls: list[str] = msgspec.field(name="peerURLs")
    client_urls: list[str] = msgspec.field(name="clientURLs")


class _Members(msgspec.Struct):
    members: list[Member]


class _ErrorBody(msgspec.Struct):
    message: str


class _Health(msgspec.Struct):
    health: str | bool = False


def _request(client: Client, request: Request, *, expected_status: int) -> Response:
    """Send a request. Raises ``ClusterError``, or ``Failure`` with the server's error."""
    response = client.send(request)
    if response.status == expected_status:
        return response
    try:
        body = msgspec.json.decode(response.body, type=_ErrorBody)
    except msgspec.MsgspecError:
        raise ClusterError(f"unexpected status code {response.status}") from None
    raise plain(body.message)


def _members(client: Client) -> list[Member]:
    response = _request(client, Request("GET", "/v2/members"), expected_status=200)
    return msgspec.json.decode(response.body, type=_Members).members


def list_members(context: Context) -> None:
    """``member list``."""
    if context.arguments:
        raise plain("No arguments accepted")
    client = context.client()
    try:
        members = _members(client)
        response = _request(client, Request("GET", "/v2/members/leader"), expected_status=200)
    except ClusterError as problem:
        raise plain(str(problem)) from None
    leader = msgspec.json.decode(response.body, type=Member).id
    for member in members:
        peers = ",".join(member.peer_urls)
        if not member.name:
            write(f"{member.id}[unstarted]: peerURLs={peers}\n")
            continue
        is_leader = str(member.id == leader).lower()
        urls = ",".join(member.client_urls)
        write(f"{member.id}: name={member.name} peerURLs={peers} clientURLs={urls} isLeader={is_leader}\n")


def add(context: Context) -> None:
    """Run ``member add`` and print the settings for starting the new member."""
    if len(context.arguments) != 2:
        raise plain("Provide a name and a single member peerURL")
    name, url = context.arguments
    client = context.client()
    try:
        body = {"peerURLs": [url]}
        response = _request(client, Request("POST", "/v2/members", json=body), expected_status=201)
        added = msgspec.json.decode(response.body, type=Member)
        write(f"Added member named {name} with ID {added.id} to cluster\n")
        members = _members(client)
    except ClusterError as problem:
        raise plain(str(problem)) from None
    pairs = []
    for member in members:
        member_name = name if member.id == added.id else member.name  # the new member has no name yet
        pairs += [f"{member_name}={peer_url}" for peer_url in member.peer_urls]
    write(
        f"\nETCD_NAME={quoted(name)}\nETCD_INITIAL_CLUSTER={quoted(','.join(pairs))}\n"
        'ETCD_INITIAL_CLUSTER_STATE="existing"\n'
    )


def remove(context: Context) -> None:
    """Run ``member remove``: remove an existing member by ID."""
    if len(context.arguments) != 1:
        raise plain("Provide a single member ID")
    (member_id,) = context.arguments
    client = context.client()
    try:
        members = _members(client)
    except ClusterError as problem:
        raise plain(f"Error while verifying ID against known members: {problem}") from None
    for member in members:
        if member.name == member_id:
            write_error(
                f"Found a member named {member_id}; if this is correct, please use its ID, eg:\n"
                f"\tetcdctl member remove {member.id}\n"
                f"For more details, read the documentation at {GUIDE}\n\n"
            )
    if member_id not in {member.id for member in members}:
        raise plain(f"Couldn't find a member in the cluster with an ID of {member_id}.")
    try:
        _request(client, Request("DELETE", f"/v2/members/{member_id}"), expected_status=204)
    except ClusterError as problem:
        raise plain(f"Received an error trying to remove member {member_id}: {problem}") from None
    write(f"Removed member {member_id} from cluster\n")


def update(context: Context) -> None:
    """Run ``member update``: change the peer URLs."""
    if len(context.arguments) != 2:
        raise plain(
            "Provide an ID and a list of comma separated peerURL"
            " (0xabcd http://example.com,http://example1.com)"
        )
    member_id, urls = context.arguments
    client = context.client()
    try:
        body = {"peerURLs": urls.split(",")}
        _request(client, Request("PUT", f"/v2/members/{member_id}", json=body), expected_status=204)
    except ClusterError as problem:
        raise plain(str(problem)) from None
    write(f"Updated member with ID {member_id} in cluster\n")


def cluster_health(context: Context) -> int:
    """Run ``cluster-health``. The exit status is 0 only if all members are healthy."""
    client = context.client(sync=False)
    try:
        members = _members(client)
    except ClusterError as problem:
        write("cluster may be unhealthy: failed to list members\n")
        raise error(problem.report, SERVER_ERROR) from None
    while True:
        healthy = [_check_and_print_health(client, member) for member in members]
        if all(healthy):
            write("cluster is healthy\n")
        else:
            write(f"cluster is {'degraded' if any(healthy) else 'unavailable'}\n")
        if not context.flag("forever"):
            return 0 if all(healthy) else UNHEALTHY
        write(f"\nnext check after {PAUSE_SECONDS:.0f} second...\n\n")
        time.sleep(PAUSE_SECONDS)


def _check_and_print_health(client: Client, member: Member) -> bool:
    """Check a member's health at the first URL that responds, and print the result."""
    if not member.client_urls:
        write(f"member {member.id} is unreachable: no available published client urls\n")
        return False
    for url in member.client_urls:
        try:
            response = client.get(f"{url}/health", HEALTH_SECONDS)
            healthy = msgspec.json.decode(response.body, type=_Health).health in ("true", True)
        except (OSError, http.client.HTTPException) as problem:
            why = f'Get "{url}/health": {reason(problem, url)}'
            write(f"failed to check the health of member {member.id} on {url}: {why}\n")
        except msgspec.MsgspecError as problem:
            write(f"failed to check the health of member {member.id} on {url}: {problem}\n")
        else:
            word = "healthy" if healthy else "unhealthy"
            write(f"member {member.id} is {word}: got {word} result from {url}\n")
            return healthy
    write(f"member {member.id} is unreachable: [{' '.join(member.client_urls)}] are all unreachable\n")
    return False
