"""Check the corruption check: it raises no alarm in a correct run, and it raises one for a diverged member.

``FalseAlarmChecker`` watches every run. ``alarm_drill`` runs after all other checks have passed, because it
damages one member on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from tercet.core.auth.values import Role, User
from tercet.core.group import Group
from tercet.core.machine import Alarm, Machine
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied
from tercet.core.v2.values import Node as V2Node
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.replica import Replica

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Violation
from ..engine.seeds import stream

_DRILL_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.25
_NAME: Final = "diverged"
_ID: Final = 0xD1FF
_NODE: Final = V2Node(key=f"/{_NAME}", value="")


def _rename_members(machine: Machine) -> None:
    members, removed = machine.members.dump()
    machine.members.load([replace(member, name=_NAME) for member in members], removed)


#: Changes of one member's memory that work in any state, by the component that the check must report.
DIVERGENCES: Final[Mapping[str, Callable[[Machine], object]]] = MappingProxyType({
    "leases": lambda machine: machine.lessor.grant(_ID, 3600),
    "alarms": lambda machine: setattr(machine, "alarms", (*machine.alarms, Alarm(_ID, rpc.NONE))),
    "versions": lambda machine: setattr(machine.versions, "cluster", f"{machine.cluster_version}-{_NAME}"),
    "members": _rename_members,
    "removed members": lambda machine: machine.members.removed.update({_ID: None}),
    "auth": lambda machine: setattr(machine.auth, "revision", machine.auth.revision + 1),
    "auth users": lambda machine: machine.auth.users.update({_NAME: User(_NAME, b"", (), True)}),
    "auth roles": lambda machine: machine.auth.roles.update({_NAME: Role(_NAME)}),
    "v2 index": lambda machine: machine.v2.count(1),
    "v2 keys": lambda machine: machine.v2.tree.put(_NODE, 0),
    "v2 auth": lambda machine: machine.v2.secrets.put(_NODE, 0),
    "state machine groups": lambda machine: machine.custom.groups.update({_NAME: Group({b"": b""})}),
})  # fmt: skip


def corrupt_members(machine: Machine) -> list[int]:
    """Return the IDs of the members with a CORRUPT alarm; 0 stands for the whole cluster."""
    return [alarm.member for alarm in machine.alarms if alarm.kind == rpc.CORRUPT]


class FalseAlarmChecker:
    """A ``cluster.StepListener`` that records the first CORRUPT alarm in ``violation``.

    Either members have diverged or the alarm is false. Both are bugs.

    Args:
        replica_of: Returns the replica that started last on a host, or None.
        has_other_clients: Returns whether a test may have raised the alarm itself, through the API.
    """

    def __init__(
        self, replica_of: Callable[[str], Replica | None], has_other_clients: Callable[[], bool]
    ) -> None:
        self.violation: Violation | None = None
        self._replica_of = replica_of
        self._has_other_clients = has_other_clients

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Look for a CORRUPT alarm on the member ``name`` whenever it has applied entries."""
        if type(event) is not Applied or self.violation:
            return
        replica = self._replica_of(name)
        if replica is None:
            return
        corrupt_ids = corrupt_members(replica.machine)
        if not corrupt_ids or self._has_other_clients():
            return
        name_by_id = {member.id: member.name for member in replica.machine.members.all()}
        corrupt_name = name_by_id.get(corrupt_ids[0]) or f"{corrupt_ids[0]:x}"
        detail = f"a CORRUPT alarm was raised at entry {event.index}"
        # The objects name no member, because any member may have raised the alarm.
        objects = (ObjectId.entry(event.index), ObjectId.component(Component.ALARMS))
        self.violation = Violation(
            Checker.DIVERGENCE, "corruption alarm", detail, corrupt_name, objects=objects
        )


async def alarm_drill(cluster: Cluster) -> Violation | None:
    """Make one member of a healthy cluster diverge, and return a violation unless it gets the alarm.

    The seed selects the member and the component. The cluster needs at least three voters and the periodic
    corruption check.
    """
    sim = cluster.sim
    rng = stream(cluster.sim.seed, "divergence")
    name = rng.choice(cluster.names)
    component = rng.choice(list(DIVERGENCES))
    replica = cluster.replicas[name]
    while replica.applies_in_steps:  # do not change the state in the middle of an entry
        await sim.sleep(_POLL_SECONDS)
    DIVERGENCES[component](replica.machine)
    changed_at = sim.now
    deadline = changed_at + _DRILL_SECONDS
    while not corrupt_members(replica.machine) and sim.now < deadline:
        await sim.sleep(_POLL_SECONDS)
    corrupt_ids = corrupt_members(replica.machine)
    if corrupt_ids == [replica.member_id]:
        return None
    if corrupt_ids:
        outcome = f"the CORRUPT alarm names member {corrupt_ids[0]}"
    else:
        outcome = "no CORRUPT alarm was raised"
    detail = f"the simulator changed '{component}', but {outcome}"
    return Violation(
        Checker.CORRUPTION,
        "divergence detection",
        detail,
        name,
        objects=(ObjectId.component(Component.ALARMS),),
        expected=f"a CORRUPT alarm for {name} within {_DRILL_SECONDS:g} s of the change at {changed_at:.3f}",
        seen=outcome,
    )
