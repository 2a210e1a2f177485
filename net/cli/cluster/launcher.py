"""Starts the members, watches them, says what their ends mean, and does to them what ``control`` asks for.

Members are ordinary ``tercet`` processes with ordinary flags. What the launcher wants to know of the cluster
it asks through the JSON gateway, as anybody could. A member that ends is reported, and the others go on.
"""

from __future__ import annotations

import math
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Final

import trio

from tercet.core.rpc_errors import AUTH_NOT_ENABLED, PERMISSION_DENIED, USER_EMPTY

from .layout import ClusterLayout, command_line
from .member_process import Json, MemberProcess, ask
from .messages import ending, outlook

__all__ = ["Launcher", "LauncherError"]

READY_SECONDS: Final = 20.0
POLL_SECONDS: Final = 0.1
LIST_SECONDS: Final = 5.0  # who runs may be busy; who does not is known at once
#: The others must have been connected for 5 s before the members may change, and a new one has to catch up.
CHANGE_SECONDS: Final = 60.0

#: What no waiting helps against: authentication is on, and somebody else or nobody has logged in.
_ROOT_ONLY: Final = (USER_EMPTY.message, PERMISSION_DENIED.message)

Tell = Callable[[str], None]


class LauncherError(Exception):
    """What was asked for cannot be done; the text says why, and what can."""


class Launcher:
    """The cluster of one folder.

    Args:
        plans: its members.
        vacant: places of members that were removed; ``replace`` fills them.
        again: makes a command line of ``kill NAME`` and the like, to be copied from a message.
        say: takes what the launcher's own terminal shows.
        flags: additional flags for every member.
    """

    def __init__(
        self,
        plans: Iterable[ClusterLayout],
        vacant: Iterable[ClusterLayout],
        again: Callable[[str], str],
        say: Tell,
        flags: Iterable[str] = (),
    ) -> None:
        self._flags = tuple(flags)
        self.members = {plan.name: MemberProcess(plan) for plan in plans}
        self._vacant = {plan.name: plan for plan in vacant}
        self._again = again
        self._say = say
        self._voters = len(self.members)  # as last heard
        self._changing = trio.Lock()

    # ---- the whole cluster

    def start_all(self) -> None:
        """Start everybody who has data here, or has never had any."""
        urls = {name: member.plan.peer_url for name, member in self.members.items()}
        first = not any(member.plan.has_data for member in self.members.values())
        for member in self.members.values():
            if first or member.plan.has_data:
                member.start([*command_line(member.plan, urls), *self._flags])
            else:
                self._say(self._lost(member))

    def _lost(self, member: MemberProcess) -> str:
        name = member.plan.name
        return (
            f"{name} is a member, but its data is not in {member.plan.data_dir}. If it does not run "
            f"elsewhere, give it a new life: {self._again(f'replace {name}')}"
        )

    def stop_all(self) -> None:
        """Stop everybody in order."""
        for member in self.members.values():
            member.stop()
        for member in self.members.values():
            member.wait()

    async def greet(self, greeting: Callable[[str], str]) -> None:
        """Say the first picture once all who run agree on a leader, and once that it is late."""
        late = trio.current_time() + READY_SECONDS
        while not (picture := await self.picture())[1]:
            if trio.current_time() > late:
                late = math.inf
                folders = next(iter(self.members.values())).plan.data_dir.parent
                self._say(f"no leader within {READY_SECONDS:.0f} s; the logs are in {folders}")
            await trio.sleep(POLL_SECONDS)
        self._say(greeting(picture[0]))

    async def picture(self) -> tuple[str, bool]:
        """The members as a table, and whether those that run agree on a leader."""
        states = {}
        for name, member in self.members.items():
            answer = {} if member.paused else await self._ask(member, "/v3/maintenance/status")
            if member.runs() or "header" in answer:  # one that we have not started may run elsewhere
                states[name] = answer
        leaders = {state.get("leader") for state in states.values()}
        agreed = len(leaders) == 1 and all(leaders)
        lines = [f"  {'member':<6}  {'id':<16}  {'client':<22}  peer"]
        for name, member in self.members.items():
            plan, state = member.plan, states.get(name)
            own = state["header"]["member_id"] if state and "header" in state else None
            shown = "" if own is None else f"{int(own):016x}"
            mark = "paused" if member.paused else "down" if state is None else ""
            if agreed and own in leaders:
                mark = "leader"
            line = f"  {name:<6}  {shown:<16}  {plan.client_url:<22}  {plan.peer_url:<22}  {mark}"
            lines.append(line.rstrip())
        return "\n".join(lines), agreed

    async def report_ends(self) -> None:
        """Say which members end; returns when all have ended with errors of their own."""
        while True:
            for member in self.members.values():
                status = member.status
                if status is not None and not member.noticed:
                    member.noticed = True
                    self._say(await self._end_of(member, status))
            if all((member.status or 0) > 0 for member in self.members.values()):
                return
            await trio.sleep(POLL_SECONDS)

    async def _end_of(self, member: MemberProcess, status: int) -> str:
        name = member.plan.name
        said = ending(name, status, member.last_words())
        if status == 0 and (listed := await self._list()) is not None and name not in _names(listed):
            return (
                f"{name} was removed from the cluster and has stopped. {await self._outlook()}\n"
                f"  A new member in its place: {self._again(f'replace {name}')}"
            )
        return f"{said} {await self._outlook()}\n  Start it again: {self._again(f'start {name}')}"

    async def _outlook(self) -> str:
        listed = await self._list()
        if listed is None:
            return outlook(self._voters, sum(member.runs() for member in self.members.values()))
        voters = [row for row in listed if not row.get("isLearner")]
        self._voters, left = len(voters), 0
        for row in voters:
            member = self.members.get(row.get("name", ""))
            if member is not None and member.has_process():
                left += member.runs()
            else:  # somebody may have started it elsewhere
                urls = row.get("clientURLs") or ["http://127.0.0.1:0"]
                left += "error" not in await ask(urls[0], "/v3/maintenance/status")
        return outlook(self._voters, left)

    # ---- one member

    async def do(self, action: str, name: str, tell: Tell, user: str = "") -> None:
        """Kill, pause, start or replace a member; ``tell`` takes what comes of it. Raises ``LauncherError``.

        ``user`` is NAME:PASSWORD of who may change the members, or "" while authentication is off.
        """
        if action == "status":
            tell(f"{(await self.picture())[0]}\n\n{await self._outlook()}")
            return
        if action == "replace" and name in self._vacant:
            self.members[name] = MemberProcess(self._vacant.pop(name))
        member = self.members.get(name)
        if member is None:
            raise LauncherError(f"there is no member {name!r} here, only {', '.join(self.members)}")
        actions: dict[str, Callable[[MemberProcess, Tell], Awaitable[None]]] = {
            "kill": self._kill, "pause": self._pause, "start": self._start,
            "replace": partial(self._replace, user=user),
        }  # fmt: skip
        if self._changing.locked():
            tell("waiting: what was asked for before is not done yet")
        async with self._changing:
            await actions[action](member, tell)

    async def _kill(self, member: MemberProcess, tell: Tell) -> None:
        self._require_process(member)
        member.noticed = True
        member.signal(signal.SIGKILL)
        member.wait()
        await self._both(await self._end_of(member, -signal.SIGKILL), tell)

    async def _pause(self, member: MemberProcess, tell: Tell) -> None:
        self._require_process(member)
        member.signal(signal.SIGSTOP)
        name = member.plan.name
        await self._both(
            f"{name} is paused: its connections stand, and nobody answers. {await self._outlook()}\n"
            f"  Let it go on: {self._again(f'start {name}')}",
            tell,
        )

    async def _start(self, member: MemberProcess, tell: Tell) -> None:
        name = member.plan.name
        if member.runs():
            raise LauncherError(f"{name} runs already")
        if member.paused:
            member.signal(signal.SIGCONT)
        elif member.plan.has_data:
            member.start([*command_line(member.plan, self._urls()), *self._flags])
        else:
            raise LauncherError(self._lost(member))
        while member.runs():
            # Not the status: a restarted member may hold that request until there is a quorum again.
            if "error" in await ask(member.plan.client_url, "/version", method="GET"):
                await trio.sleep(POLL_SECONDS)
                continue
            await self._both(f"{name} runs again. {await self._outlook()}", tell)
            return

    async def _replace(self, member: MemberProcess, tell: Tell, user: str) -> None:
        """Remove a member with its data, and let a new one take its place, first as a learner."""
        name, plan = member.plan.name, member.plan
        listed = await self._list()
        if listed is None:
            raise LauncherError("nobody answers who could remove a member: start one first")
        change = partial(self._change, member, tell, await self._login(user))
        known = next((row for row in listed if row.get("name") == name), None)
        if known is not None:
            await change("/v3/cluster/member/remove", {"ID": known["ID"]})
        member.noticed = True
        member.stop()
        await trio.to_thread.run_sync(member.wait)
        shutil.rmtree(plan.data_dir / "member", ignore_errors=True)
        wanted = {"peerURLs": [plan.peer_url], "isLearner": True}
        added = await change("/v3/cluster/member/add", wanted)
        rows = {row.get("name") or name: row["peerURLs"][0] for row in added["members"]}
        member.start([*command_line(plan, rows, "existing"), *self._flags])
        tell(f"{name} begins anew as {int(added['member']['ID']):x}, and learns what the others know")
        await change("/v3/cluster/member/promote", {"ID": added["member"]["ID"]})
        said = f"{name} was replaced by a new member, whose disk was empty."
        await self._both(f"{said} {await self._outlook()}", tell)

    def _require_process(self, member: MemberProcess) -> None:
        if not member.has_process():
            name = member.plan.name
            raise LauncherError(f"{name} does not run; start it: {self._again(f'start {name}')}")

    async def _both(self, text: str, tell: Tell) -> None:
        """Tell the terminal that asked, and the launcher's own."""
        self._say(text)
        tell(text)

    # ---- questions

    def _urls(self) -> Mapping[str, str]:
        return {name: member.plan.peer_url for name, member in self.members.items()}

    async def _ask(self, member: MemberProcess, path: str, body: Json | None = None) -> Json:
        return await ask(member.plan.client_url, path, body)

    async def _list(self) -> list[Json] | None:
        """The members as the first that answers knows them; None: nobody does."""
        for member in self.members.values():
            if member.runs():
                path = "/v3/cluster/member/list"
                answer = await ask(member.plan.client_url, path, {"linearizable": False}, LIST_SECONDS)
                if "members" in answer:
                    return list(answer["members"])
        return None

    async def _login(self, user: str) -> str:
        """The token of NAME:PASSWORD; "" when nobody was named, or authentication is off."""
        name, _, password = user.partition(":")
        for member in self.members.values():
            if not name or not member.runs():
                continue
            answer = await ask(
                member.plan.client_url, "/v3/auth/authenticate", {"name": name, "password": password}, 10.0
            )
            if "token" in answer or answer.get("message") == AUTH_NOT_ENABLED.message:
                return str(answer.get("token", ""))
            if "message" in answer:
                raise LauncherError(f"{name} cannot log in: {answer['message']}")
        return ""

    async def _change(self, changed: MemberProcess, tell: Tell, token: str, path: str, body: Json) -> Json:
        """Change the members through one of the others, as soon as the cluster allows it."""
        late, told = trio.current_time() + CHANGE_SECONDS, ""
        while True:
            for member in self.members.values():
                if member is changed or not member.runs():
                    continue
                answer = await ask(member.plan.client_url, path, body, 10.0, token)
                if "error" not in answer:
                    return answer
                reason = answer.get("message") or answer["error"]
                if reason in _ROOT_ONLY:
                    again = self._again(f"replace {changed.plan.name} --user root")
                    raise LauncherError(
                        f"{reason}. Only a user with the role root may change members: {again}"
                    )
                if reason != told:
                    told = reason
                    tell(f"waiting: {reason}")
            if trio.current_time() > late:
                raise LauncherError(f"the cluster did not allow it within {CHANGE_SECONDS:.0f} s: {told}")
            await trio.sleep(POLL_SECONDS)


def _names(rows: list[Json]) -> set[str]:
    return {row.get("name", "") for row in rows}
