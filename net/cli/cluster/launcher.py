"""Start and supervise the members of a local cluster, and execute control commands.

Members are ordinary ``tercet`` processes with ordinary flags. The launcher queries them through their
HTTP endpoints. When a member exits, the launcher reports it and leaves the others running.
"""

from __future__ import annotations

import shutil
import signal
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from typing import Final, NamedTuple

import trio
from google.protobuf.json_format import ParseDict

from tercet.core.data_paths import DataPaths
from tercet.core.errors import TercetError
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport
from tercet.net.common.cluster_health import DAMAGED, Health, State, assess
from tercet.net.config.data_directory import DataDirectory
from tercet.net.config.member_config import MemberConfig
from tercet.net.connections.dial import Dialer
from tercet.net.membership.survivors import open_survivors
from tercet.net.real.client_world import client_world

from .layout import ClusterLayout, command_line, read_members
from .member_process import Json, MemberProcess, request_json
from .messages import describe_exit

READY_SECONDS: Final = 20.0  # Fixed: all members run on this host.
POLL_SECONDS: Final = 0.1
# Fixed: all members run on this host.
LEADER_SECONDS: Final = 2.0  # for a restarted member to find the leader; there may be none
# Fixed: all members run on this host.
LIST_SECONDS: Final = 5.0  # a live member may be slow; a dead one fails immediately
# Fixed: all members run on this host.
SETTLE_SECONDS: Final = 10.0  # for an election, and for a started member to connect and catch up
#: A replaced member must have been unreachable for 5 s, and the new one has to catch up.
CHANGE_SECONDS: Final = 60.0  # Fixed: all members run on this host.

#: The ``lead`` in the status of a member that knows no leader.
_NO_LEADER: Final = "0"

Report = Callable[[str], None]


class LauncherError(Exception):
    """A control command failed. The message gives the reason and the next step."""


class MemberTable(NamedTuple):
    """The members with their IDs, URLs and states, ready for printing."""

    text: str
    has_leader: bool  # all running members agree on one


class Launcher:
    """Supervisor of the cluster in one data directory.

    Args:
        plans: The members.
        vacant: Slots of removed members, which ``replace`` can fill.
        format_command: Turns arguments such as ``kill NAME`` into a command line to show in messages.
        echo: Prints to the launcher's terminal.
        flags: Additional flags for every member.
    """

    def __init__(
        self,
        plans: Iterable[ClusterLayout],
        vacant: Iterable[ClusterLayout],
        format_command: Callable[[str], str],
        echo: Report,
        flags: Iterable[str] = (),
    ) -> None:
        self._flags = tuple(flags)
        self.members = {plan.name: MemberProcess(plan) for plan in plans}
        self._vacant_slots = {plan.name: plan for plan in vacant}
        self._format_command = format_command
        self._echo = echo
        self._last_member_list: list[Json] = []
        self._command_lock = trio.Lock()

    # ---- the whole cluster

    def start_all(self) -> None:
        """Start every member. One that has lost its data replaces itself, if the others are a quorum."""
        empty = [name for name, member in self.members.items() if not member.plan.has_data]
        if len(self.members) / 2 <= len(empty) < len(self.members):
            lost = self.members[empty[0]]
            # A restored member has no stored membership yet. It is the only voter, and the others join it.
            if read_members(lost.plan.data_dir.parent) is not None:
                self._echo(f"No data for {', '.join(empty)}: {self._repair_advice(lost)}")
        for member in self.members.values():
            self._start_process(member)

    def _start_process(self, member: MemberProcess) -> None:
        plans = [*(peer.plan for peer in self.members.values()), *self._vacant_slots.values()]
        member.start([*command_line(member.plan, plans), *self._flags])

    def _repair_advice(self, lost: MemberProcess) -> str:
        """Return the clause that names the next step if a member's data is unusable.

        A replacement is a membership change, so it is possible only if a quorum of the other voters can run.
        """
        voters = [row.get("name", "") for row in self._last_member_list if not row.get("isLearner")]
        # If no member has responded yet, assume that all members are voters.
        voters = voters or list(self.members)
        # A member that has exited with an error status cannot run on its data either.
        usable = [
            name
            for name, member in self.members.items()
            if name in voters and member is not lost and member.plan.has_data and not member.has_failed()
        ]
        if len(usable) > len(voters) // 2:
            return f"replace it: {self._format_command(f'replace {lost.plan.name}')}"
        return (
            f"the quorum is lost, because at most {len(usable)} of {len(voters)} voters can run. Recover "
            f"from the newest data: {self._format_command('recover')}"
        )

    def stop_all(self) -> None:
        """Shut down all members gracefully."""
        for member in self.members.values():
            member.stop()
        for member in self.members.values():
            member.wait()

    async def print_banner(self, banner: Callable[[str], str]) -> None:
        """Print the banner once all running members agree on a leader; warn once if that is slow."""
        deadline = trio.current_time() + READY_SECONDS
        has_warned = False
        while not (table := await self.member_table()).has_leader:
            if not has_warned and trio.current_time() > deadline:
                has_warned = True
                directory = next(iter(self.members.values())).plan.data_dir.parent
                self._echo(f"no leader within {READY_SECONDS:.0f} s; the logs are in {directory}")
            await trio.sleep(POLL_SECONDS)
        self._echo(banner(table.text))

    async def member_table(self) -> MemberTable:
        """Query the members, and return one line for each, and whether they agree on a leader."""
        states = await self._raft_states()
        # A member that runs but does not respond counts as one that knows no leader.
        leaders = {state.get("lead", _NO_LEADER) for state in states.values()}
        has_leader = len(leaders) == 1 and _NO_LEADER not in leaders
        lines = [f"  {'member':<6}  {'id':<16}  {'client':<22}  peer"]
        for name, member in self.members.items():
            plan = member.plan
            member_id = states.get(name, {}).get("id")
            padded_id = "" if member_id is None else member_id.zfill(16)
            if has_leader and member_id in leaders:
                note = "leader"
            elif member.paused:
                note = "paused"
            elif name not in states:
                note = "down"
            else:
                note = ""
            line = f"  {name:<6}  {padded_id:<16}  {plan.client_url:<22}  {plan.peer_url:<22}  {note}"
            lines.append(line.rstrip())
        return MemberTable("\n".join(lines), has_leader)

    async def _raft_states(self) -> dict[str, Json]:
        """Return the ``_raft_status`` of each member that runs or responds, by name."""
        states = {}
        for name, member in self.members.items():
            state = {} if member.paused else await _raft_status(member.plan.client_url)
            if member.is_running() or state:  # a member may have been started elsewhere
                states[name] = state
        return states

    async def report_exits(self) -> None:
        """Report member exits. Return when all members have exited with an error status."""
        while True:
            for member in self.members.values():
                status = member.status
                if status is not None and not member.exit_reported:
                    member.exit_reported = True
                    self._echo(await self._exit_message(member, status))
            if all(member.has_failed() for member in self.members.values()):
                return
            await trio.sleep(POLL_SECONDS)

    async def _exit_message(self, member: MemberProcess, status: int) -> str:
        """Describe a member's exit, the quorum after it, and the command that brings the member back."""
        name = member.plan.name
        message = describe_exit(name, status, member.exit_reason())
        if status == 0 and await self._is_known_to_be_removed(name):
            return (
                f"{name} was removed from the cluster and has stopped. "
                f"{await self._health_summary()}\n"
                f"  Replace it: {self._format_command(f'replace {name}')}"
            )
        return (
            f"{message} {await self._health_summary()}\n  Restart it: {self._format_command(f'start {name}')}"
        )

    async def _is_known_to_be_removed(self, name: str) -> bool:
        """Return whether a member responds with a member list that lacks ``name``."""
        member_list = await self._fetch_member_list()
        return member_list is not None and all(row.get("name", "") != name for row in member_list)

    async def _health_summary(self, *, after_start: bool = False) -> str:
        return (await self._settled_health(after_start=after_start)).summary

    async def _settled_health(self, *, after_start: bool = False) -> Health:
        """Poll the health until no election is in progress, or for ``SETTLE_SECONDS``, and return it.

        With ``after_start``, also wait for the member that has just been started to connect and catch up.
        """
        deadline = trio.current_time() + SETTLE_SECONDS
        while True:
            health = await self._health()
            is_electing = health.state in (State.NO_LEADER, State.OUT_OF_REACH)
            # While a started member connects to another follower, the health may report a problem for either
            # of the two, so all running members are checked.
            has_problem = self._running_member_has_problem(health)
            is_joining = after_start and has_problem and bool(health.leader)
            is_settled = not is_electing and not is_joining
            if is_settled or trio.current_time() > deadline:
                return health
            await trio.sleep(POLL_SECONDS)

    def _running_member_has_problem(self, health: Health) -> bool:
        running_names = {name for name, member in self.members.items() if member.is_running()}
        running_names.add("")  # a new member has no name in the member list yet
        running_ids = [row["id"] for row in self._last_member_list if row.get("name", "") in running_names]
        return any(health.problems.get(member_id) for member_id in running_ids)

    async def _health(self) -> Health:
        """Fetch each member's report from its peer port, which needs no login, and assess them."""
        await self._refresh_member_list()
        reports: list[MemberReport] = []
        stopped: list[int] = []

        async def fetch(row: Json) -> None:
            """Add one member to ``reports``, to ``stopped``, or to neither if it only does not respond."""
            member = self.members.get(row.get("name", ""))
            if member is not None and member.paused:
                stopped.append(row["id"])
                return
            response = await request_json(row["peerURLs"][0], "/report", LIST_SECONDS)
            report = ParseDict(response, MemberReport(), ignore_unknown_fields=True)
            if report.member_id == row["id"]:  # neither an error nor another server on its port
                reports.append(report)
            elif member is None or not member.has_process():
                stopped.append(row["id"])

        async with trio.open_nursery() as nursery:
            for row in self._last_member_list:
                nursery.start_soon(fetch, row)
        names = {row["id"]: row.get("name", "") for row in self._last_member_list}
        voters = [row["id"] for row in self._last_member_list if not row.get("isLearner")]
        if not voters:
            # No member has responded yet, so their IDs are unknown. The numbers 1, 2, ... take their place.
            names = dict(enumerate(self.members, start=1))
            voters = list(names)
            stopped = [voter for voter in voters if not self.members[names[voter]].is_running()]
        advice = f"if a majority has lost its data, run `{self._format_command('recover')}`"
        return assess(names, voters, reports, stopped, advice)

    # ---- one member

    async def execute(self, action: str, name: str, report: Report) -> None:
        """Execute a subcommand on the member ``name``, reporting to ``report``. Raises ``LauncherError``."""
        if action == "status":
            await self._report_status(report)
        elif action == "recover":
            async with self._command_lock:
                await self._recover(report)
        else:
            await self._execute_on_member(action, name, report)

    async def _report_status(self, report: Report) -> None:
        """Report the member table and the health. Raise ``LauncherError`` if writes are unavailable."""
        health = await self._settled_health()
        table = await self.member_table()
        report(f"{table.text}\n")
        if not health.accepts_writes:
            raise LauncherError(health.summary)
        report(health.summary)

    async def _execute_on_member(self, action: str, name: str, report: Report) -> None:
        """Kill, pause, start or replace the member ``name``, once the previous command has finished."""
        # A member that was removed before this launcher started is not in ``members``, but can be replaced.
        if action == "replace" and name in self._vacant_slots:
            self.members[name] = MemberProcess(self._vacant_slots.pop(name))
        member = self.members.get(name)
        if member is None:
            raise LauncherError(f"unknown member {name!r}; the members are {', '.join(self.members)}")
        actions: dict[str, Callable[[MemberProcess, Report], Awaitable[None]]] = {
            "kill": self._kill, "pause": self._pause, "start": self._start,
            "replace": self._replace,
        }  # fmt: skip
        if self._command_lock.locked():
            report("waiting for the previous command to finish")
        async with self._command_lock:
            await actions[action](member, report)

    async def _kill(self, member: MemberProcess, report: Report) -> None:
        self._require_process(member)
        member.exit_reported = True
        member.signal(signal.SIGKILL)
        member.wait()
        await self._announce(await self._exit_message(member, -signal.SIGKILL), report)

    async def _pause(self, member: MemberProcess, report: Report) -> None:
        self._require_process(member)
        member.signal(signal.SIGSTOP)
        name = member.plan.name
        await self._announce(
            f"{name} is paused: its connections stay open, but it does not respond. "
            f"{await self._health_summary()}\n  Resume it: {self._format_command(f'start {name}')}",
            report,
        )

    async def _start(self, member: MemberProcess, report: Report) -> None:
        """Resume a paused member, restart or replace a stopped one, and wait until it serves requests."""
        name = member.plan.name
        if member.is_running():
            raise LauncherError(f"{name} is already running")
        if member.paused:
            member.signal(signal.SIGCONT)
        elif member.plan.has_data:
            await self._require_free_port(member)
            self._start_process(member)
        else:
            await self._replace(member, report)
            return
        await self._wait_started(member, _responds)
        await self._announce(
            f"{name} is running again. {await self._health_summary(after_start=True)}", report
        )

    async def _require_free_port(self, member: MemberProcess) -> None:
        """Fail if another server responds on the member's port: it would be mistaken for the member."""
        if await _responds(member):
            raise LauncherError(
                f"{member.plan.name} cannot start: another process serves {member.plan.client_url}; stop it"
            )

    async def _wait_started(
        self, member: MemberProcess, is_started: Callable[[MemberProcess], Awaitable[bool]]
    ) -> None:
        """Wait until a member serves requests. Raise ``LauncherError`` if it exits or takes too long."""
        name = member.plan.name
        has_timed_out = not await _poll_while_running(member, is_started, CHANGE_SECONDS)
        # A member that was removed while it was down exits only when it contacts the others.
        await _poll_while_running(member, _knows_leader, LEADER_SECONDS)
        if member.status is not None:
            await self._refresh_member_list()
            raise LauncherError(
                f"{name} failed to start. {describe_exit(name, member.status, member.exit_reason())}\n"
                f"  Its log is {member.log_path}\n"
                f"  If its data is damaged or it was removed, {self._repair_advice(member)}"
            )
        if has_timed_out:
            raise LauncherError(f"{name} has not responded in {CHANGE_SECONDS:.0f} s; see {member.log_path}")

    async def _replace(self, member: MemberProcess, report: Report) -> None:
        """Delete a member's data and start it, which makes it join as a new member."""
        name = member.plan.name
        health = await self._settled_health()
        voters = [row for row in self._last_member_list if not row.get("isLearner")]
        others = [row for row in voters if row.get("name") != name]
        remaining = [row for row in others if health.problems.get(row["id"], "") in ("", DAMAGED)]
        if not health.leader or len(remaining) <= len(voters) // 2:
            raise LauncherError(
                f"{name} cannot be replaced without a quorum of the others. {health.summary}\n"
                f"  Start them. If the data of {name} is lost, {self._repair_advice(member)}"
            )
        await _stop_unannounced(member)
        shutil.rmtree(DataPaths(str(member.plan.data_dir)).member, ignore_errors=True)
        await self._require_free_port(member)
        self._start_process(member)
        report(f"{name} is joining as a new member")
        await self._wait_started(member, _is_ready)
        message = f"{name} was replaced by a new member."
        await self._announce(f"{message} {await self._health_summary(after_start=True)}", report)

    async def _recover(self, report: Report) -> None:
        """Stop all members, make the one with the newest data the only member, and start it."""
        health = await self._settled_health()
        if health.leader:
            raise LauncherError(f"the cluster still has a quorum, so it needs no recovery. {health.summary}")
        stopped = [member for member in self.members.values() if member.has_process()]
        for member in stopped:
            await _stop_unannounced(member)
        try:
            survivor = await self._recover_newest(report)
        except (TercetError, OSError) as error:
            # The recovery has failed, so restart the members that this command has stopped.
            for member in stopped:
                self._start_process(member)
            raise LauncherError(str(error)) from None
        self._start_process(survivor)
        await self._wait_started(survivor, _responds)
        name = survivor.plan.name
        lines = [f"Recovered: {name} is now the only member. {await self._health_summary(after_start=True)}"]
        for other in self.members:
            if other != name:
                lines.append(f"  Add a new {other}: {self._format_command(f'replace {other}')}")
        await self._announce("\n".join(lines), report)

    async def _recover_newest(self, report: Report) -> MemberProcess:
        """Do what ``tercetutl recover`` does with all data directories, and return the chosen member."""
        world = client_world("cluster")
        by_directory = {str(member.plan.data_dir): member for member in self.members.values()}
        with ExitStack() as resources:
            configs = [MemberConfig(data_dir=directory) for directory in by_directory]
            survey = await open_survivors(world, configs, resources)
            await survey.ask_peers(world, Dialer(world), LIST_SECONDS)  # one may run elsewhere
            report("\n".join(survey.table()))
            survey.check()
            report("\n".join(survey.consequences()))
            await survey.recover(world)
        return by_directory[survey.newest.data_dir]

    def _require_process(self, member: MemberProcess) -> None:
        if not member.has_process():
            name = member.plan.name
            raise LauncherError(f"{name} is not running; start it: {self._format_command(f'start {name}')}")

    async def _announce(self, text: str, report: Report) -> None:
        """Print to both the launcher's terminal and the requesting one."""
        self._echo(text)
        report(text)

    # ---- requests to members

    async def _refresh_member_list(self) -> None:
        """Update ``_last_member_list``. If no member responds, the previous list stays."""
        self._last_member_list = await self._fetch_member_list() or self._last_member_list

    async def _fetch_member_list(self) -> list[Json] | None:
        """Return the member list from the first member that responds, or None. It needs no login."""
        for member in self.members.values():
            if member.is_running():
                response = await request_json(member.plan.peer_url, "/members", LIST_SECONDS)
                if response.get("items"):  # a joining node has none at first
                    return list(response["items"])
        return None


async def _stop_unannounced(member: MemberProcess) -> None:
    """Stop a member gracefully. The exit is intended, so ``report_exits`` does not announce it."""
    member.exit_reported = True
    member.stop()
    await trio.to_thread.run_sync(member.wait)


async def _poll_while_running(
    member: MemberProcess, condition: Callable[[MemberProcess], Awaitable[bool]], seconds: float
) -> bool:
    """Wait until the condition holds or the member exits. Return False on timeout."""
    with trio.move_on_after(seconds):
        while True:
            if not member.is_running() or await condition(member):
                return True
            await trio.sleep(POLL_SECONDS)
    return False


async def _is_ready(member: MemberProcess) -> bool:
    """Return whether a new member has become a voter."""
    directory = DataDirectory(client_world("cluster"), str(member.plan.data_dir))
    return await _responds(member) and directory.identity().join is None


async def _knows_leader(member: MemberProcess) -> bool:
    return bool((await _raft_status(member.plan.client_url)).get("lead", _NO_LEADER) != _NO_LEADER)


async def _responds(member: MemberProcess) -> bool:
    """Return whether a server responds at the member's client URL.

    This requests the version, because a restarted member may delay its status until there is a quorum.
    """
    return "error" not in await request_json(member.plan.client_url, "/version")


async def _raft_status(client_url: str) -> Json:
    """Return a member's ``id`` and ``lead`` in hexadecimal, or {} if it is down. It needs no login."""
    return dict((await request_json(client_url, "/debug/vars")).get("raft.status", {}))
