"""Schedules as data: the settings of a run and a list of actions.

Without actions, all messages and writes have a fixed short latency, no node crashes and no client sends a
request. A failing run therefore shrinks by removing actions and replays from the remainder. An action either
happens at a given time (a crash, a proposal) or is armed at that time and affects the next message on a link,
or the next write or apply on a node.

Times are integer microseconds of virtual time.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from tercet.core.raft import Change, ChangeKind

__all__ = [
    "ARMED_ACTIONS",
    "Action",
    "ActionKind",
    "Schedule",
    "Settings",
    "describe",
    "describe_action",
    "members_of",
    "pack_changes",
    "unpack_changes",
]


class ActionKind(IntEnum):
    PROPOSE = 0  # at, node, amount: how many entries (0: one)
    READ = 1  # at, node
    CRASH = 2  # at, node, amount: downtime, extra: what survives of the write in flight (see Disk.crash)
    PARTITION = 3  # at, node: bit mask of one side, amount: duration, extra: 0 both ways, 1 from, 2 to it
    PAUSE = 4  # at, node, amount: duration
    HURRY = 5  # at, node, amount: ticks delivered at once (a clock jump), extra: a second node or 0
    DROP = 6  # at, extra: see below, node: link
    DUPLICATE = 7  # at, extra, node: link, amount: delay of the second copy
    DELAY = 8  # at, extra, node: link, amount: delay
    SLOW_WRITE = 9  # at, node, amount: delay
    SLOW_APPLY = 10  # at, extra, node, amount: delay
    FINALE = 11  # at, node: mask of the liveness phase's majority, extra: 1 tests leader stability
    CRASH_WRITE = 12  # at, node, amount: downtime, extra: as for CRASH
    CHANGE = 13  # at, node: where it is proposed, amount: see ``pack_changes``, extra: TransitionKind
    TRANSFER = 14  # at, node: receives the request, amount: the new leader, or 0 for any
    WIPE = 15  # at, node: a non-member that was never a voter loses its disk, amount: downtime
    PRIORITY = 16  # at, node, amount: extra delay of messages to it from now on
    STALL = 17  # at, node, amount: how long its state machine is stalled


#: Armed actions, which affect the first message on a link, or the first write or apply on a node, that starts
#: at or after ``at``. ``extra`` is the number of events to skip among those that start exactly at ``at``.
ARMED_ACTIONS = frozenset(
    (
        ActionKind.DROP,
        ActionKind.DUPLICATE,
        ActionKind.DELAY,
        ActionKind.SLOW_WRITE,
        ActionKind.SLOW_APPLY,
        ActionKind.CRASH_WRITE,
    )
)


class Action(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A fault or client request. Each ``ActionKind`` documents the meaning of the fields."""

    act: int
    at: int
    node: int
    amount: int = 0
    extra: int = 0


class Settings(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The parameters that are constant during a run."""

    seed: int
    nodes: int = 5  # 1 .. 9
    duration_us: int = 8_000_000  # length of the fault phase
    pre_vote: bool = True
    check_quorum: bool = True
    election_ticks: int = 10
    latency_us: int = 2_000
    write_us: int = 1_000
    max_append_entries: int = 1024
    max_inflight_appends: int = 256
    strict: bool = True  # check votes and acknowledgments against the disk when they are sent
    voters: int = 0  # number of initial members; the other nodes are spares. 0: all nodes
    snapshot_every: int = 0  # applied entries between snapshots; 0: no snapshots
    snapshot_keep: int = 0  # entries retained before a snapshot, for lagging members
    lease: bool = False  # leaders serve lease-based reads
    drift_permille: int = 0  # maximum clock drift
    apply_us: int = 400
    max_inflight_bytes: int = 0  # as in ``core.raft.Config``; 0: no limit
    max_uncommitted_bytes: int = 0
    mixed_timing: bool = False  # with ``lease``: each incarnation of a node has its own election timeout


class Schedule(msgspec.Struct, frozen=True, array_like=True):
    """A complete run: its settings and its actions in generation order."""

    settings: Settings
    actions: tuple[Action, ...]


def pack_changes(changes: tuple[Change, ...]) -> int:
    """Pack up to six configuration changes into an integer. No changes means leaving joint consensus."""
    packed = 0
    for change in reversed(changes):
        packed = packed << 8 | (change.kind + 1) << 5 | change.node_id
    return packed


def unpack_changes(packed: int) -> tuple[Change, ...]:
    """Unpack the result of ``pack_changes``."""
    changes = []
    while packed:
        changes.append(Change(ChangeKind((packed >> 5 & 7) - 1), packed & 31))
        packed >>= 8
    return tuple(changes)


_CHANGES = {
    ChangeKind.ADD_VOTER: "n{} becomes a voter",
    ChangeKind.REMOVE: "n{} is removed",
    ChangeKind.ADD_LEARNER: "n{} becomes a learner",
}


def _describe_changes(packed: int) -> str:
    changes = unpack_changes(packed)
    if not changes:
        return "the joint configuration is left"
    return ", ".join(_CHANGES[change.kind].format(change.node_id) for change in changes)


def members_of(mask: int) -> tuple[int, ...]:
    """Return the nodes in the bit mask of a PARTITION or FINALE action."""
    return tuple([node for node in range(1, 16) if mask >> node & 1])


def describe(action: Action) -> str:
    """Return a one-line description of an action, prefixed with its time."""
    return f"{action.at / 1e6:9.6f} s  {describe_action(action)}"


def describe_action(action: Action) -> str:
    """Return a one-line description of an action."""
    act = ActionKind(action.act)
    too = f" and n{action.extra}" if act == ActionKind.HURRY and action.extra else ""
    node = action.node
    amount = action.amount
    extra = action.extra
    ms = f"{amount / 1000:g} ms"
    link = f"the next message from n{node // 16} to n{node % 16}"
    sides = {0: "both ways", 1: "its messages are lost", 2: "messages to it are lost"}.get(extra, "")
    side = ", ".join(f"n{each}" for each in members_of(node))
    survives = {0: "nothing", 1: "all", 2: "half"}.get(extra % 3, "")
    if act == ActionKind.CHANGE:
        return f"proposed at n{node}: {_describe_changes(amount)}"
    return {
        ActionKind.PROPOSE: f"a client proposes{f' {amount} entries' * (amount > 1)} at n{node}",
        ActionKind.READ: f"a client reads at n{node}",
        ActionKind.CRASH: f"n{node} crashes for {ms}; {survives} of the write in flight survives",
        ActionKind.PARTITION: f"{side} cut off for {ms}, {sides}",
        ActionKind.PAUSE: f"n{node} is paused for {ms}",
        ActionKind.HURRY: f"the clock jumps by {amount} ticks at n{node}{too}",
        ActionKind.DROP: f"{link} is lost",
        ActionKind.DUPLICATE: f"{link} arrives twice, the second time after {ms}",
        ActionKind.DELAY: f"{link} takes {ms}",
        ActionKind.SLOW_WRITE: f"the next write of n{node} takes {ms}",
        ActionKind.CRASH_WRITE: f"n{node} crashes for {ms} in its next write, {survives} survives",
        ActionKind.SLOW_APPLY: f"the next apply on n{node} takes {ms}",
        ActionKind.FINALE: f"faults end; only {side} keep running",
        ActionKind.TRANSFER: f"n{node} is asked to make {f'n{amount}' if amount else 'another'} the leader",
        ActionKind.WIPE: f"non-member n{node} loses its disk",
        ActionKind.STALL: f"n{node}'s state machine stalls for {ms}",
        ActionKind.PRIORITY: f"messages to n{node} take {ms} longer from now on",
    }[act]
