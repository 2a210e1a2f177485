"""``tercet top``: a live terminal view of a cluster's members.

It also works with etcd clusters, whose members have no ``ClusterHealth`` service. It then derives their
reports from Status, which shows less.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPException
from itertools import chain
from typing import Any, TypeVar

import click
import msgspec
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import NOT_READY, USER_EMPTY, RpcError, RpcRejected, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import (
    MemberDetails,
    MemberReport,
    ReportsRequest,
    ReportsResponse,
)
from tercet.net.cli.password_prompt import read_password
from tercet.net.client.rpc.errors import RequestTimedOut, Unreachable
from tercet.net.client.rpc.identity import LOCAL_FALLBACKS, ClusterIdentity
from tercet.net.client.rpc.retry import timeout_advice, wants_token
from tercet.net.common.address import read_endpoint, read_url
from tercet.net.common.cluster_health import BEHIND, GATHER_SECONDS, Health, State, assess, describe_alarm
from tercet.net.common.user_input import split_addresses
from tercet.net.config.goflags.go_format import size_text
from tercet.net.tls.settings import ClientTls

from .blocking_client import RECEIVE_BYTES, BlockingClient, dial_http1
from .calls import cause_of, error_text, with_advice
from .errors import Failure
from .settings import Settings
from .tls import secret_tls

DEFAULT_ENDPOINTS = ("127.0.0.1:2379", *LOCAL_FALLBACKS)
TIMEOUT_SECONDS = 1.0  # Fixed: a longer --interval replaces it.
# Fixed: a longer --interval replaces it.
ONCE_TIMEOUT_SECONDS = 5.0  # so that scripts do not mistake a busy member or an election for a failure
_RETRY_SECONDS = 0.2
_REASON_SECONDS = 0.5  # Fixed: it affects only an explanation, and a paused member adds it to each poll.
#: While a poll takes longer than this, the live view is marked as outdated.
_SLOW_POLL_SECONDS = 2.5
#: An etcd member that is this many entries behind does not keep up. At that lag, it rejects writes itself.
_ETCD_LAG_MAX = 5000
#: A member that is more entries behind than this shows its lag instead of its applied index.
_SHOWN_LAG_MIN = 1000

MemberT = TypeVar("MemberT")
ResponseT = TypeVar("ResponseT")


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """One poll of the cluster. Members that did not respond are missing from ``states``."""

    members: tuple[rpc.Member, ...]
    states: dict[int, rpc.StatusResponse] = field(default_factory=dict)
    writes: float | None = None  # revisions per second since the last poll
    error_message: str = ""
    errors: dict[int, str] = field(default_factory=dict)  # why a member did not respond
    is_rejected: bool = False  # ``error_message`` is a member's rejection; ``members`` is then empty
    reports: tuple[MemberReport, ...] = ()  # they replace those that follow from ``states``
    wait_reasons: dict[str, str] = field(default_factory=dict)  # of starting nodes, by client URL

    def health(self) -> Health:
        """Return the cluster's health."""
        names = {member.ID: member.name for member in self.members}
        voters = [member.ID for member in self.members if not member.isLearner]
        return assess(names, voters, [*_reports_from_status(self.states), *self.reports])


class _GatewayError(msgspec.Struct):
    message: str


class StatusPoller:
    """Polls a cluster. It remembers the members, so the original endpoint may fail.

    It stays with the cluster of its first response. See ``ClusterIdentity`` for ``fallbacks``.
    """

    def __init__(self, settings: Settings, fallbacks: tuple[str, ...] = ()) -> None:
        self._identity = ClusterIdentity(fallbacks)
        self._login = settings.login  # the user's name and password, or None
        #: Has the latest token instead of the login, so that a new connection does not log in again.
        self._settings = settings._replace(login=None)
        self._members: tuple[rpc.Member, ...] = ()
        self._last_polled_at = 0.0
        self._last_revision = 0  # 0: no member responded to the last poll

    def poll(self) -> ClusterStatus:
        """Query all members concurrently. Members that time out count as unreachable.

        If no member responds, the result has an error message instead of their states.
        """
        status = self._poll_members()
        failed = [url for member in status.members if member.ID in status.errors for url in member.clientURLs]
        urls = [*failed, *self._unlisted_urls()]
        reasons = zip(urls, _map_concurrently(self._fetch_wait_reason, urls), strict=True)
        return replace(status, wait_reasons={url: reason for url, reason in reasons if reason})

    def _fetch_wait_reason(self, url: str) -> str:
        """Return why the node at ``url`` waits at its start, or "". Such a node serves no gRPC."""
        try:
            with closing(HTTPConnection(read_url(url).authority)) as connection:
                connection.sock = dial_http1(self._settings, url, _REASON_SECONDS)
                connection.request("GET", "/readyz/serializable_read")  # this check waits for no quorum
                with connection.getresponse() as response:
                    body = response.read(RECEIVE_BYTES)
            if NOT_READY.message.encode() in body:
                return (
                    f"{url} is waiting: it has not caught up since its start, which may need a quorum. "
                    "Start the other members, or see its log"
                )
            return msgspec.json.decode(body, type=_GatewayError).message
        except (OSError, ValueError, HTTPException, msgspec.MsgspecError):  # a running member sends no JSON
            return ""

    def _poll_members(self) -> ClusterStatus:
        list_error = self._update_members()
        results = _map_concurrently(self._fetch_status, self._members)
        states = {}
        errors = {}
        for member, result in zip(self._members, results, strict=True):
            if isinstance(result, rpc.StatusResponse):
                states[member.ID] = result
            else:
                errors[member.ID] = _describe_member_error(result)
        writes_per_second = self._measure_write_rate(states)
        if states:
            responding = [tuple(member.clientURLs) for member in self._members if member.ID in states]
            sources = [*self._unlisted_endpoints(), *responding]
            reports = tuple(chain.from_iterable(_map_concurrently(self._fetch_reports, sources)))
            return ClusterStatus(self._members, states, writes_per_second, errors=errors, reports=reports)
        rejection = _first_rejection([list_error, *results])
        if rejection is not None:
            return ClusterStatus(members=(), error_message=_describe(rejection), is_rejected=True)
        error_message = "" if list_error is None else _describe(list_error)
        return ClusterStatus(self._members, error_message=error_message, errors=errors)

    def _update_members(self) -> TercetError | None:
        """Update the member list. If that fails, keep the previous one and return the error."""
        try:
            response = self._list_members()
        except TercetError as error:
            # A paused member uses up the whole timeout, so the next poll starts at another endpoint.
            first, *other_endpoints = self._settings.endpoints
            self._settings = self._settings._replace(endpoints=(*other_endpoints, first))
            return error
        # Members that have not started yet have no name, and come last.
        self._members = tuple(sorted(response.members, key=lambda member: (not member.name, member.name)))
        return None

    def _list_members(self) -> rpc.MemberListResponse:
        """Return the member list. Raises ``TercetError``.

        A member that is cut off from its peers accepts the connection, but cannot complete a login. After
        such a timeout, the call is repeated with the next endpoint first, until each one has been first.
        """
        known = tuple(url for member in self._members for url in member.clientURLs)
        endpoints = known or self._settings.endpoints
        path = "/etcdserverpb.Cluster/MemberList"
        for _ in range(len(endpoints) - 1):
            try:
                return self._call(endpoints, path, rpc.MemberListRequest(), rpc.MemberListResponse)
            except RequestTimedOut as error:
                has_dialed_all = isinstance(error.__cause__, Unreachable)
                if self._login is None or has_dialed_all:
                    raise
            endpoints = (*endpoints[1:], endpoints[0])
        return self._call(endpoints, path, rpc.MemberListRequest(), rpc.MemberListResponse)

    def _fetch_status(self, member: rpc.Member) -> rpc.StatusResponse | TercetError | None:
        """Return the member's status, the request's error, or None if the member has no client URL."""
        if not member.clientURLs:
            return None
        try:
            path = "/etcdserverpb.Maintenance/Status"
            return self._call(tuple(member.clientURLs), path, rpc.StatusRequest(), rpc.StatusResponse)
        except TercetError as error:
            return error

    def _unlisted_urls(self) -> list[str]:
        """Return the user's endpoints that no member advertises."""
        listed = {url.split("://")[-1] for member in self._members for url in member.clientURLs}
        named = [url for url in self._settings.endpoints if url not in self._identity.fallbacks]
        return [url for url in named if url.split("://")[-1] not in listed]

    def _unlisted_endpoints(self) -> list[tuple[str]]:
        """Return those of ``_unlisted_urls`` that respond.

        They may belong to another incarnation, as the members that a recovery has removed do.
        """
        unlisted = self._unlisted_urls()
        states = _map_concurrently(self._fetch_status, [rpc.Member(clientURLs=[url]) for url in unlisted])
        return [
            (url,)
            for url, state in zip(unlisted, states, strict=True)
            if isinstance(state, rpc.StatusResponse)
        ]

    def _fetch_reports(self, urls: Sequence[str]) -> Sequence[MemberReport]:
        """Return the reports that a member can gather; none if it fails or is an etcd member."""
        path = "/tercetpb.ClusterHealth/Reports"
        timeout = self._settings.command_timeout + GATHER_SECONDS
        try:
            return self._call(urls, path, ReportsRequest(with_details=True), ReportsResponse, timeout).reports
        except TercetError:
            return ()

    def _call(
        self,
        endpoints: Sequence[str],
        path: str,
        request: Any,
        response_type: type[ResponseT],
        timeout: float | None = None,
    ) -> ResponseT:
        """Make a call, and log in only if the member requires a new token. Raises ``TercetError``.

        A login needs a quorum and hashes the password, so later polls reuse its token. ``timeout`` is in
        seconds; None uses that of the settings.
        """
        timeout = timeout or self._settings.command_timeout
        with self._client(endpoints, timeout) as client:
            try:
                return client.call(path, request, response_type)
            except RpcError as error:
                if self._login is None or not wants_token(error.message):
                    raise
        self._renew_token(endpoints, *self._login)
        with self._client(endpoints, timeout) as client:
            return client.call(path, request, response_type)

    def _client(self, endpoints: Sequence[str], timeout: float) -> BlockingClient:
        """Return a client that sends the latest token."""
        return BlockingClient(self._settings._replace(command_timeout=timeout), endpoints, self._identity)

    def _renew_token(self, endpoints: Sequence[str], name: str, password: str) -> None:
        request = rpc.AuthenticateRequest(name=name, password=password)
        with BlockingClient(self._settings._replace(token=""), endpoints, self._identity) as client:
            response = client.call("/etcdserverpb.Auth/Authenticate", request, rpc.AuthenticateResponse)
        self._settings = self._settings._replace(token=response.token)

    def _measure_write_rate(self, states: dict[int, rpc.StatusResponse]) -> float | None:
        """Record this poll, and return the revisions per second since the last one; None if unknown."""
        now = time.monotonic()
        revision = max((state.header.revision for state in states.values()), default=0)
        rate = None
        if 0 < self._last_revision <= revision:
            rate = (revision - self._last_revision) / (now - self._last_polled_at)
        self._last_polled_at = now
        self._last_revision = revision
        return rate


def _map_concurrently(fetch: Callable[[MemberT], ResponseT], members: Sequence[MemberT]) -> list[ResponseT]:
    with ThreadPoolExecutor(max_workers=max(1, len(members))) as pool:
        return list(pool.map(fetch, members))


def _first_rejection(results: Sequence[object]) -> RpcRejected | None:
    """Return the first error that is unrelated to the members' health, such as a wrong password."""
    for result in results:
        if isinstance(result, RpcRejected) and result.code != Status.UNAVAILABLE:
            return result
    return None


def _describe(error: TercetError) -> str:
    if isinstance(error, RpcError) and error.message == USER_EMPTY.message:
        return "authentication is enabled: pass --user, or a user's certificate with --cert and --key"
    return with_advice(cause_of(error)) or error_text(error)


def _describe_member_error(error: TercetError | None) -> str:
    """Return why one member has no status. None means that it has no client URL."""
    if error is None:
        return "it has not started yet, or it has no client port and no other member reaches it"
    description = _describe(error)
    # One member may be cut off from a working cluster. Only the summary can say that the quorum is lost.
    has_advice = description.endswith((timeout_advice(lacks_leader=True), timeout_advice(lacks_leader=False)))
    return "the request timed out" if has_advice else description


def _read_login(user: str, password: str) -> tuple[str, str] | None:
    """Return the name and the password, or None without a user. Prompt for a missing password."""
    if not user:
        return None
    if password:
        return user, password
    name, colon, password = user.partition(":")
    if not colon:
        password = read_password(name)
    return name, password


def render(status: ClusterStatus) -> Group:
    """Render the fault tolerance summary and one row per member."""
    if status.is_rejected:
        return Group(Text(f"Request rejected: {status.error_message}", "bold red"))
    waits = [Text(reason, "yellow") for reason in sorted(set(status.wait_reasons.values()))]
    if not status.members:
        # The connection error of a waiting node would suggest a wrong port or certificate.
        cause = "no endpoint serves clients yet" if waits else status.error_message
        return Group(Text(f"Cluster unreachable: {cause}", "bold red"), *waits)
    health = status.health()
    writes = "" if status.writes is None else f"   {status.writes:,.0f} writes/s"
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 3, 0, 0))
    for name in ("member", "role", "log", "term", "database"):
        table.add_column(name, no_wrap=True)
    for name in ("version", "client"):
        table.add_column(name, overflow="fold")
    newest = max((state.raftIndex for state in status.states.values()), default=0)
    reports = _shown_reports(status)
    for member in status.members:
        state = status.states.get(member.ID, rpc.StatusResponse())
        alarms = [name for raised_by, name in _alarms(state) if raised_by == member.ID]
        table.add_row(*_row(member, reports.get(member.ID), alarms, health.leader, newest))
    causes = (
        Text(f"{member.name or format(member.ID, 'x')}: {status.errors[member.ID]}", "red")
        for member in status.members
        if member.ID in status.errors and member.ID not in reports
        if status.wait_reasons.keys().isdisjoint(member.clientURLs)
    )
    summary = Text.assemble((health.summary, f"bold {_color(health)}"), (writes, "dim"))
    return Group(summary, Text(), table, *causes, *waits)


def _shown_reports(status: ClusterStatus) -> dict[int, MemberReport]:
    """Return the fullest report of each member, except those whose client port does not respond."""
    reports = [*_reports_from_status(status.states), *status.reports]
    reports.sort(key=lambda report: report.HasField("details"))  # a relayed report has none
    shown = {member.ID for member in status.members if member.ID in status.states or not member.clientURLs}
    return {report.member_id: report for report in reports if report.member_id in shown}


def _color(health: Health) -> str:
    if not health.accepts_writes:
        return "red"
    # ``problems`` has an item for every voter. A single voter never tolerates a failure, and is shown green.
    has_no_reserve = not health.tolerated_failures and len(health.problems) > 1
    return "yellow" if has_no_reserve or health.warnings or health.state is State.DEGRADED else "green"


def _reports_from_status(states: Mapping[int, rpc.StatusResponse]) -> list[MemberReport]:
    """Return the part of the members' reports that Status contains."""
    newest = max((state.raftIndex for state in states.values()), default=0)
    return [
        MemberReport(
            member_id=member_id,
            term=state.raftTerm,
            leader=state.leader,
            applied_index=state.raftAppliedIndex,
            alarms=[describe_alarm(kind, owner) for owner, kind in _alarms(state)],
            problem=BEHIND if newest - state.raftAppliedIndex > _ETCD_LAG_MAX else "",
            etcd_version=state.version,
            details=MemberDetails(db_in_use=state.dbSizeInUse),
        )
        for member_id, state in states.items()
    ]


def _alarms(state: rpc.StatusResponse) -> list[tuple[int, str]]:
    """Return (member ID, alarm name) pairs. Every member reports all alarms."""
    matches = (re.match(r"memberID:(\d+)\s+alarm:(\w+)", error) for error in state.errors)
    return [(int(match[1]), match[2]) for match in matches if match]


def _row(
    member: rpc.Member, report: MemberReport | None, alarms: list[str], leader: int, newest: int
) -> Sequence[str | Text]:
    """Return a member's cells. ``report`` None: it is unreachable. ``newest``: the highest commit index."""
    name = member.name or f"{member.ID:x}"
    url = next(iter(member.clientURLs), "")
    if report is None:
        return Text(name, "red"), Text("unreachable", "bold red"), "", "", "", "", Text(url, "dim")
    if leader == member.ID:
        role = "leader"
    else:
        role = "learner" if member.isLearner else "follower"
    behind = newest - report.applied_index
    is_lagging = behind > _SHOWN_LAG_MIN
    log = Text(f"{behind:,} behind", "yellow") if is_lagging else Text(f"{report.applied_index:,}")
    size = Text(style="bold red" if alarms else "")
    if report.HasField("details"):
        size.append(size_text(report.details.db_in_use))
    if alarms:
        size.append(" " + ", ".join(alarms))
    bold = "bold" if role == "leader" else ""
    client = Text(url or "no client port", "dim")
    version = report.details.version
    if not version and report.etcd_version:  # an etcd member, or a relayed report
        version = f"etcd API {report.etcd_version}"
    return Text(name, bold), Text(role, bold), log, str(report.term), size, version, client


@click.command("top")
@click.option("--endpoints", multiple=True, envvar="ETCDCTL_ENDPOINTS",
              show_default="127.0.0.1:2379, or another member of `tercet cluster`",
              help="Comma-separated endpoints; the other members are discovered.")  # fmt: skip
@click.option("--cacert", default="", envvar="ETCDCTL_CACERT", help="CA file to verify the members.")
@click.option("--cert", default="", envvar="ETCDCTL_CERT", help="Client certificate file.")
@click.option("--key", default="", envvar="ETCDCTL_KEY", help="Client key file.")
@click.option("--user", default="", envvar="ETCDCTL_USER", metavar="NAME[:PASSWORD]",
              help="User to log in as, if auth is enabled.")  # fmt: skip
@click.option("--password", default="", envvar="ETCDCTL_PASSWORD", help="The user's password.")
@click.option("--interval", default=1.0, show_default=True, type=click.FloatRange(0.2),
              help="Refresh interval in seconds. Members get at least that long to respond.")  # fmt: skip
@click.option("--once", is_flag=True, help="Print once; exit with status 1 if writes are unavailable.")
def top(
    endpoints: tuple[str, ...],
    cacert: str,
    cert: str,
    key: str,
    user: str,
    password: str,
    interval: float,
    once: bool,
) -> None:
    """Monitor the leader, replication lag and fault tolerance. Press Ctrl-C to exit."""
    try:
        logs_in = bool(user or password)
        tls = (
            ClientTls(cacert, cert, key) if cacert or cert or key else secret_tls(os.environ, logs_in=logs_in)
        )
        urls = split_addresses(*endpoints) or ("",)
        for url in filter(None, urls):
            read_endpoint(url)
    except Failure as failure:
        raise click.ClickException(failure.text) from None
    except ValueError as problem:
        raise click.ClickException(str(problem)) from None
    console = Console()
    once = once or not console.is_terminal  # a live display would write nothing to a pipe until Ctrl-C
    timeout = max(interval, ONCE_TIMEOUT_SECONDS if once else TIMEOUT_SECONDS)
    fallbacks: tuple[str, ...] = ()
    if not endpoints:
        urls = DEFAULT_ENDPOINTS
        fallbacks = LOCAL_FALLBACKS
    poller = StatusPoller(Settings(urls, timeout, tls, _read_login(user, password)), fallbacks)
    if once:
        status = _poll_past_election(poller, timeout)
        console.width = sys.maxsize  # scripts read the summary and each member as one line
        console.print(render(status))
        raise SystemExit(0 if status.health().accepts_writes else 1)
    _show_live(poller, console, interval)


def _poll_past_election(poller: StatusPoller, timeout: float) -> ClusterStatus:
    """Poll once, and then for up to ``timeout`` seconds while the cluster has no leader."""
    status = poller.poll()
    deadline = time.monotonic() + timeout
    while status.health().state is State.NO_LEADER and time.monotonic() < deadline:
        time.sleep(_RETRY_SECONDS)
        status = poller.poll()
    return status


def _show_live(poller: StatusPoller, console: Console, interval: float) -> None:
    """Redraw the status every ``interval`` seconds until Ctrl-C."""
    status = poller.poll()
    polled_at = time.monotonic()

    def view() -> Group:
        # A member that fails in the middle of a poll delays it by up to ``GATHER_SECONDS``.
        age = time.monotonic() - polled_at
        if age < interval + _SLOW_POLL_SECONDS:
            return render(status)
        warning = f"Outdated: this view is {age:.0f} s old, because a member is slow to respond."
        return Group(Text(warning, "bold yellow"), render(status))

    try:
        with Live(get_renderable=view, console=console, refresh_per_second=1, screen=True) as live:
            live.refresh()
            while True:
                time.sleep(interval)
                status = poller.poll()
                polled_at = time.monotonic()
                live.refresh()
    except KeyboardInterrupt:
        pass
