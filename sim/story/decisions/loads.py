"""Describe what a member loads from its backend or a snapshot, and how that differs from what was saved.

Each commit of a backend records the state in memory. A later load, or another member's commit, at the same
applied index must have the same state. So a difference shows the object that was lost or damaged.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from tercet.core.machine import Machine
from tercet.core.raft.types import HardState
from tercet.net.replica.replica import Replica
from tercet.net.storage.committer import Committer

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from ..messages import describe_key, describe_value
from .describers import Area, DecisionLog, Description, listed

_STORAGE: Final = Area(Component.STORAGE)
_SNAPSHOTS: Final = Area(Component.SNAPSHOTS)
AREAS: Final = (_STORAGE, _SNAPSHOTS)
_ITEMS_MAX: Final = 5_000  # a larger state is not compared, because each commit would have to copy it
_STATES_MAX: Final = 200  # the states at older indexes are forgotten
_DIFFERENCES_MAX: Final = 20  # lines for one comparison

#: Immutable values by the kind and the name of their object. They become text only if they differ.
_State: TypeAlias = dict[tuple[str, object], object]


class _KeyVersion(NamedTuple):
    """One record in the history of a key, without its value."""

    mod_revision: int
    create_revision: int
    version: int  # 0 for a deletion
    lease: int

    def __str__(self) -> str:
        if self.version == 0:
            return f"the deletion at revision {self.mod_revision}"
        details = f"created {self.create_revision}, version {self.version}, lease {self.lease}"
        return f"revision {self.mod_revision} ({details})"


class _Saved(NamedTuple):
    """The state that a member had in memory when it committed its backend."""

    host: str
    state: _State


def _state_of(machine: Machine) -> _State | None:
    """Return a copy of the replicated state without the values of keys, or None if it is too large."""
    store = machine.store
    records = list(islice(store.records(), _ITEMS_MAX))
    groups = machine.custom.groups
    if len(records) + len(machine.v2.tree.nodes) + sum(map(len, groups.values())) >= _ITEMS_MAX:
        return None
    histories: dict[bytes, list[_KeyVersion]] = {}
    for record in records:
        version = _KeyVersion(record.mod_revision, record.create_revision, record.version, record.lease)
        histories.setdefault(record.key, []).append(version)
    state: _State = {("key", key): history for key, history in histories.items()}
    for lease in machine.lessor:
        state["lease", lease.id] = (lease.ttl, lease.remaining, frozenset(lease.keys))
    state |= {("user", name): user for name, user in machine.auth.users.items()}
    state |= {("role", name): role for name, role in machine.auth.roles.items()}
    state |= {("v2 key", path): node for path, node in machine.v2.tree.nodes.items()}
    state |= {("row", (name, key)): row for name, group in groups.items() for key, row in group.items()}
    return state | _summary_values(machine)


def _summary_values(machine: Machine) -> _State:
    """Return the parts of the state that belong to no single object, by their text and their component."""
    state: _State = {}
    state["the revision", Component.STORAGE] = machine.store.revision
    state["the compacted revision", Component.COMPACTION] = machine.store.compacted
    state["the auth revision", Component.AUTH] = machine.auth.revision
    state["auth", Component.AUTH] = "on" if machine.auth.enabled else "off"
    state["the alarms", Component.ALARMS] = listed(sorted(alarm.name for alarm in machine.alarms))
    state["the v2 index", Component.V2] = machine.v2.index
    state["the number of v2 events", Component.V2] = len(machine.v2.events)
    state["the cluster version", Component.MEMBERSHIP] = machine.cluster_version
    members = (
        f"{member.name}{' (learner)' if member.is_learner else ''}" for member in machine.members.all()
    )
    state["the members", Component.MEMBERSHIP] = ", ".join(sorted(members))
    state["the number of removed members", Component.MEMBERSHIP] = len(machine.members.removed)
    return state


def _object_of(kind: str, name: Any) -> ObjectId:
    """Return the object for a part of the state. With any other ``kind``, ``name`` is a component."""
    match kind:
        case "key" | "v2 key":
            return ObjectId.key(name)
        case "lease":
            return ObjectId.lease(name)
        case "user":
            return ObjectId.user(name)
        case "role":
            return ObjectId.role(name)
        case "row":
            return ObjectId.row(*name)
    return ObjectId.component(name)


def _describe(kind: str, value: Any, other: Any) -> str:
    """Return the text for an object's ``value``, which differs from ``other``. None means it is absent."""
    if value is None:
        return "absent"
    match kind:
        case "key":
            lacked_by_other = [version for version in value if version not in (other or ())]
            text = f"{len(value)} records"
            return f"{text}, with {listed(lacked_by_other)}" if lacked_by_other else text
        case "lease":
            ttl, checkpoint, keys = value
            return f"TTL {ttl}, checkpoint {checkpoint}, keys {listed(map(describe_key, sorted(keys)))}"
        case "user":
            has_other_password = other is not None and other.password != value.password
            return f"roles {listed(value.roles)}" + (", another password" if has_other_password else "")
        case "row":
            return describe_value(value)
    return str(value)


def _add_differences(log: DecisionLog, verb: str, index: int, state: _State) -> None:
    """Add a line for each object that differs from the first state that was saved at this index.

    ``verb`` is "loads" or "saves". A process reports each object only once, and at most ``_DIFFERENCES_MAX``
    in one call.
    """
    saved: _Saved | None = log.run.memory.get(("states",), {}).get(index)
    if saved is None or saved.state == state:
        return
    reported = log.memory.setdefault(("differences",), set())
    differing_keys = [key for key in saved.state | state if saved.state.get(key) != state.get(key)]
    unreported_keys = [key for key in differing_keys if key not in reported]
    for kind, name in unreported_keys[:_DIFFERENCES_MAX]:
        reported.add((kind, name))
        own = state.get((kind, name))
        other = saved.state.get((kind, name))
        item = _object_of(kind, name)
        log.add(
            f"at applied index {{}}, {verb} {{}}: {{}}; {{}} had in memory: {{}}",
            index,
            kind if isinstance(name, Component) else item,
            _describe(kind, own, other),
            saved.host,
            _describe(kind, other, own),
            about=[item],
            importance=Importance.MILESTONE if verb == "loads" else Importance.NOTABLE,
        )


def _describe_load(log: DecisionLog, source: str, machine: Machine) -> None:
    """Summarize a state that a member has loaded from ``source``, and compare it with the saved one."""
    log.add(
        f"loads {source}: applied index {{}}, revision {{}} (compacted {{}}), {{}} keys, {{}} leases, "
        "auth {}, alarms: {}",
        machine.applied_index,
        machine.revision,
        machine.store.compacted,
        sum(machine.store.latest(key) is not None for key in machine.store._histories),
        len(machine.lessor),
        "on" if machine.auth.enabled else "off",
        listed(alarm.name for alarm in machine.alarms),
        importance=Importance.NOTABLE,
    )
    state = _state_of(machine)
    if state is not None:
        _add_differences(log, "loads", machine.applied_index, state)


@_STORAGE.describes(Committer, "_commit")
def _saving(log: DecisionLog, committer: Committer, replica: Replica) -> None:
    """Compare the state that a commit saves with an earlier one at its index, or keep it as the first."""
    state = None if replica.applies_in_steps else _state_of(replica.machine)
    if state is None:
        return
    index = replica.machine.applied_index
    _add_differences(log, "saves", index, state)
    states: dict[int, _Saved] = log.run.memory.setdefault(("states",), {})
    states.setdefault(index, _Saved(log.host, state))
    if len(states) > _STATES_MAX:
        del states[min(states)]


@_STORAGE.describes(Committer, "__init__")
def _start(log: DecisionLog, committer: Committer, *_: object, **options: object) -> Description:
    """Describe what a starting member loads from its backend. An empty first start gets no line."""
    outcome = yield
    if outcome.error:
        log.add("cannot load the backend: {}", outcome.error, importance=Importance.MILESTONE)
    elif committer.machine.applied_index or log.replica is not None:
        _describe_load(log, "the backend", committer.machine)


@_SNAPSHOTS.describes(Committer, "install")
def _installation(log: DecisionLog, committer: Committer, received: object, state: HardState) -> Description:
    """Describe the start of a snapshot installation, and then its error or the state that it has loaded."""
    pattern = "begins to install the snapshot at index {} over the backend at applied index {}"
    log.add(pattern, state.commit_index, committer.meta.index)
    outcome = yield
    if outcome.error:
        log.add("cannot install the snapshot: {}", outcome.error, importance=Importance.NOTABLE)
    else:
        _describe_load(log, "the snapshot", outcome.value)
        if outcome.value.applied_index != state.commit_index:
            pattern = "the snapshot that was announced at index {} has the state at index {}"
            log.add(pattern, state.commit_index, outcome.value.applied_index, importance=Importance.MILESTONE)
