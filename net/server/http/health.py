"""The health checks behind ``/health``, ``/livez`` and ``/readyz``, with etcd's names.

``/health`` requires no alarm, a fit member, a leader, and a linearizable read. ``/livez`` checks only that
the process can serve local reads. ``/readyz`` checks whether the member should receive traffic.

Only ``/health`` also fails while a state machine cannot serve calls. That concerns all members at once,
and they still serve keys, so it must neither restart them nor remove them from a Kubernetes service.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from tercet.core.rpc_errors import NOT_READY, TIMEOUT, RpcError
from tercet.net.common.safeguards import Safeguard
from tercet.net.common.tasks import in_background
from tercet.net.config.member_config import MemberConfig
from tercet.net.replica.future import wait_for
from tercet.net.replica.replica import Replica
from tercet.net.replica.verdict import Problem
from tercet.net.world import World

from ...replica.startup_gate import StartupGate

ALARM_NAMES: Final = {1: "NOSPACE", 2: "CORRUPT"}
#: The checks of each endpoint, in etcd's order. etcd has no ``fitness``.
CHECKS: Final = {
    "livez": ("serializable_read",),
    "readyz": ("data_corruption", "serializable_read", "linearizable_read", "non_learner", "fitness"),
}


class Notices(NamedTuple):
    """What a health check reports about components other than the replica. The default reports nothing."""

    #: Why ``--force-new-cluster`` had no effect at this start; "" if it had, or was not set.
    ignored_force_reason: str = ""
    #: Returns the state machines that no voter can serve, with the causes that the leader has last reported.
    unavailable_machines: Callable[[], dict[str, str]] = dict
    #: Returns the state machines whose state the classes of this member cannot read, with the causes.
    unreadable_machines: Callable[[], dict[str, str]] = dict
    #: Returns the state machines that this member's classes may not create, with the causes.
    uncreated_machines: Callable[[], dict[str, str]] = dict


NO_NOTICES: Final = Notices()


class HealthChecks:
    """The health checks of one member. Each returns "" on success, or the reason for the failure."""

    def __init__(self, replica: Replica, gate: StartupGate | None, notices: Notices = NO_NOTICES) -> None:
        self._notices = notices
        self._replica = replica
        self._gate = gate

    async def health(self, world: World, *, serializable: bool, exclude: Iterable[str]) -> str:
        """Run the ``/health`` check.

        ``exclude`` names the alarms to ignore, and "MACHINES" for the state machines. With ``serializable``,
        only the alarms are checked.
        """
        excluded = tuple(exclude)
        for name in self._alarms():
            if name not in excluded:
                return f"ALARM {name}"
        if serializable:
            return ""
        if self._replica.fitness.verdict.is_cluster_full and "NOSPACE" not in excluded:
            return "NOSPACE: no quorum has disk space"
        if reason := self._unfitness(world):
            return f"UNFIT: {reason}"
        if not self._replica.leader_id:
            return self._with_ignored_flag("RAFT NO LEADER")
        if reason := await self.linearizable_read(world):
            return f"RANGE ERROR:{reason}"
        if "MACHINES" in excluded:
            return ""
        return _describe("STATE MACHINE UNAVAILABLE", self._notices.unavailable_machines())

    def warning(self, exclude: Collection[str]) -> str:
        """Describe the problems that do not fail ``health``; "" if there is none. See it for ``exclude``.

        A damaged member must stay in service, because the quorum may need it. An unreadable state machine is
        no failure while another voter serves it, as at the end of every deployment of a version.
        """
        warnings = ["DATABASE DAMAGED"] if self._replica.integrity.damage else []
        if "MACHINES" not in exclude:
            warnings.append(_describe("STATE MACHINE UNREADABLE", self._notices.unreadable_machines()))
            warnings.append(_describe("STATE MACHINE NOT CREATED", self._notices.uncreated_machines()))
        return "; ".join(filter(None, warnings))

    async def run(self, world: World, endpoint: str, name: str) -> str:
        """Run the check ``name`` of ``endpoint``, a key of ``CHECKS``. A closed gate fails only readyz."""
        if name == "linearizable_read":
            return await self.linearizable_read(world)
        if name == "data_corruption":
            return "alarm activated: CORRUPT" if "CORRUPT" in self._alarms() else ""
        if name == "non_learner":
            return "not supported for learner" if self._replica.is_learner else ""
        if name == "fitness":
            return self._unfitness(world)
        if endpoint == "readyz" and self._gate is not None and not self._gate.is_open:
            return NOT_READY.message
        return ""  # serializable_read: passes whenever the event loop is running

    def _unfitness(self, world: World) -> str:
        verdict = self._replica.fitness.verdict
        # If a load balancer removed all members of a full cluster, no client could read or delete keys.
        is_needed = verdict.problem is Problem.NO_SPACE and verdict.is_cluster_full and not verdict.is_paused
        if verdict.problem is None or is_needed or not Safeguard.FITNESS_CHECK.is_enabled(world.environment):
            return ""
        return f"this member {verdict.problem}"

    async def linearizable_read(self, world: World) -> str:
        """Check that ReadIndex succeeds.

        As in etcd, the read may take as long as a client's, so that a slow member stays ready. A member
        without a leader fails after one peer timeout.
        """
        try:
            async with in_background(partial(self._time_out_without_leader, world)):
                await wait_for(self._replica.requests.read_index)
        except RpcError as error:
            return self._with_ignored_flag(error.message)
        return ""

    def _with_ignored_flag(self, reason: str) -> str:
        if self._notices.ignored_force_reason and not self._replica.leader_id:
            return f"{reason}; --force-new-cluster was ignored, see the member's log"
        return reason

    async def _time_out_without_leader(self, world: World) -> None:
        while True:
            await world.clock.sleep(self._replica.limits.peer_timeout)
            if not self._replica.leader_id:
                raise TIMEOUT.fresh()

    def _alarms(self) -> Sequence[str]:
        return [ALARM_NAMES.get(int(alarm.kind), str(alarm.kind)) for alarm in self._replica.machine.alarms]


def _describe(problem: str, causes: Mapping[str, str]) -> str:
    return "; ".join(f"{problem}: {machine}: {cause}" for machine, cause in causes.items())


def health_body(config: MemberConfig, reason: str, *, is_healthy: bool) -> str:
    """Return the JSON body of ``/health``. The reason field exists since etcd 3.5."""
    body = {"health": "true" if is_healthy else "false"}
    if config.behavior.health_reason:
        body["reason"] = reason
    return json.dumps(body, separators=(",", ":"))
