"""``tercet top``: how the members are, in a terminal, again and again.

It asks what every etcd answers without a login (MemberList and Status), so it shows etcd's clusters, too.
"""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import click
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.console.fault_tolerance import outlook
from tercet.net.tls.settings import ClientTls

from .blocking_client import BlockingClient
from .calls import error_text, why_unreachable
from .settings import Settings

__all__ = ["ClusterStatus", "Watcher", "picture", "top"]

PATIENCE_SECONDS = 1.0
ONCE_PATIENCE_SECONDS = 5.0  # a script should not take a busy member, or an election, for a loss


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The cluster at one moment; a member that does not answer has no status."""

    members: tuple[rpc.Member, ...]
    states: dict[int, rpc.StatusResponse] = field(default_factory=dict)
    writes: float | None = None  # revisions a second since the last look
    trouble: str = ""

    @property
    def leader(self) -> int:
        """Whom somebody follows; 0: nobody."""
        return next((state.leader for state in self.states.values() if state.leader), 0)

    def outlook(self) -> tuple[int, str]:
        """How many more losses the cluster bears, and that in a sentence."""
        voters = [one.ID for one in self.members if not one.isLearner]
        alarms = [name for state in self.states.values() for _, name in _alarms(state)]
        return outlook(len(voters), sum(one in self.states for one in voters), bool(self.leader), alarms)


class Watcher:
    """Looks at a cluster; remembers its members, so that one endpoint may go."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._members: tuple[rpc.Member, ...] = ()
        self._last = (0.0, 0)

    def look(self) -> ClusterStatus:
        """Ask everybody at once; who takes longer than the settings allow counts as silent."""
        trouble = ""
        known = tuple(url for member in self._members for url in member.clientURLs)
        try:
            with BlockingClient(self._settings, known or self._settings.endpoints) as caller:
                path = "/etcdserverpb.Cluster/MemberList"
                answer = caller.ask(path, rpc.MemberListRequest(), rpc.MemberListResponse)
            self._members = tuple(sorted(answer.members, key=lambda one: (not one.name, one.name)))
        except TercetError as error:
            trouble = why_unreachable(error) or error_text(error)
        with ThreadPoolExecutor(max_workers=max(1, len(self._members))) as pool:
            found = zip(self._members, pool.map(self._ask, self._members), strict=True)
            states = {member.ID: state for member, state in found if state is not None}
        return ClusterStatus(self._members, states, self._rate(states), trouble if not states else "")

    def _ask(self, member: rpc.Member) -> rpc.StatusResponse | None:
        if not member.clientURLs:
            return None
        try:
            with BlockingClient(self._settings, tuple(member.clientURLs)) as caller:
                return caller.ask("/etcdserverpb.Maintenance/Status", rpc.StatusRequest(), rpc.StatusResponse)
        except TercetError:
            return None

    def _rate(self, states: dict[int, rpc.StatusResponse]) -> float | None:
        now = time.monotonic()
        revision = max((state.header.revision for state in states.values()), default=0)
        before, old = self._last
        self._last = now, revision
        return (revision - old) / (now - before) if old and revision >= old else None


def picture(look: ClusterStatus) -> Group:
    """A look as a person wants it: what the cluster bears, then a row for each member."""
    if not look.members:
        return Group(Text(f"Nobody answers: {look.trouble}", "bold red"))
    leader = look.leader
    bears, sentence = look.outlook()
    colour = "red" if bears < 0 else "yellow" if not bears and len(look.members) > 1 else "green"
    writes = "" if look.writes is None else f"   {look.writes:,.0f} writes/s"
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 3, 0, 0))
    for name in ("member", "role", "log", "term", "database", "version", "client"):
        table.add_column(name, no_wrap=name != "client")
    newest = max((state.raftIndex for state in look.states.values()), default=0)
    for member in look.members:
        table.add_row(*_row(member, look.states.get(member.ID), leader, newest))
    return Group(Text.assemble((sentence, f"bold {colour}"), (writes, "dim")), Text(), table)


def _alarms(state: rpc.StatusResponse) -> list[tuple[int, str]]:
    """Who has raised which alarm; every member tells all of them."""
    found = (re.match(r"memberID:(\d+)\s+alarm:(\w+)", error) for error in state.errors)
    return [(int(one[1]), one[2]) for one in found if one]


def _row(
    member: rpc.Member, state: rpc.StatusResponse | None, leader: int, newest: int
) -> Sequence[str | Text]:
    name, url = member.name or f"{member.ID:x}", next(iter(member.clientURLs), "")
    if state is None:
        return Text(name, "red"), Text("silent", "bold red"), "", "", "", "", Text(url, "dim")
    role = "leader" if leader == member.ID else "learner" if member.isLearner else "follower"
    behind = newest - state.raftAppliedIndex
    log = Text(f"{behind:,} behind", "yellow") if behind > 1000 else Text(f"{state.raftAppliedIndex:,}")
    alarms = [name for raised_by, name in _alarms(state) if raised_by == member.ID]
    size = Text(f"{state.dbSize / 1e6:,.1f} MB", "bold red" if alarms else "")
    if alarms:
        size.append(" " + ", ".join(alarms))
    bold = "bold" if role == "leader" else ""
    return Text(name, bold), Text(role, bold), log, str(state.raftTerm), size, state.version, Text(url, "dim")


@click.command("top")
@click.option("--endpoints", default="127.0.0.1:2379", show_default=True, envvar="ETCDCTL_ENDPOINTS",
              help="Any member will do: it names the others.")  # fmt: skip
@click.option("--cacert", default="", envvar="ETCDCTL_CACERT", help="Who vouches for the members.")
@click.option("--cert", default="", envvar="ETCDCTL_CERT", help="Our certificate.")
@click.option("--key", default="", envvar="ETCDCTL_KEY", help="Its key.")
@click.option("--interval", default=1.0, show_default=True, type=click.FloatRange(0.2),
              help="Seconds between looks.")  # fmt: skip
@click.option("--once", is_flag=True, help="Look once, print, and end with 1 if writes have stopped.")
def top(endpoints: str, cacert: str, cert: str, key: str, interval: float, once: bool) -> None:
    """Show who leads, who is behind, and what the cluster still bears. Ctrl-C ends it."""
    tls = ClientTls(ca_file=cacert, cert_file=cert, key_file=key) if cacert or cert else None
    patience = ONCE_PATIENCE_SECONDS if once else PATIENCE_SECONDS
    watcher, console = Watcher(Settings(tuple(endpoints.split(",")), patience, tls, None)), Console()
    look = watcher.look()
    if once:
        console.print(picture(look))
        raise SystemExit(0 if look.members and look.outlook()[0] >= 0 else 1)
    try:
        with Live(picture(look), console=console, auto_refresh=False, screen=console.is_terminal) as live:
            while True:
                time.sleep(interval)
                live.update(picture(watcher.look()), refresh=True)
    except KeyboardInterrupt:
        pass
