"""The scope (bounds) of an exhaustive search, and its events.

A scope bounds the number of terms, proposals, crashes, duplicated messages and so on. Everything else is
unconstrained: messages arrive in any order or never, and any timeout may fire at any time. The one exception
is that with PreVote, a pre-candidate or a candidate does not time out. A list of moves can be replayed on the
production core.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

from tercet.core.raft import Message


class Kind(IntEnum):
    """The kind of event at a node."""

    DELIVER = 0
    CAMPAIGN = 1  # its election timeout fires
    PROPOSE = 2  # a client proposes
    BEAT = 3  # a leader's heartbeat is due
    CRASH = 4  # it crashes between two events and restarts immediately
    READ = 5  # a client reads
    SYNC = 6  # a slow write becomes durable
    CHANGE = 7  # the next of the scope's configuration changes is proposed
    APPLY = 8  # a stalled state machine resumes
    TRANSFER = 9  # the leader is asked to transfer leadership


class IoMode(IntEnum):
    """How the node's disk and state machine behave during the event."""

    DONE = 0  # written and applied immediately
    SLOW = 1  # the write stays in flight
    LOST = 2  # a crash loses the whole write
    TORN = 3  # a crash preserves the first half of the write
    STALL = 4  # written, but the state machine stalls


class Scope(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The bounds of a search. Each applies to the whole run and is in 0..15.

    Raises:
        ValueError: A bound is out of range.
    """

    nodes: int = 3  # voters, 1 .. 5
    joining: int = 0  # spare nodes that a configuration change may add
    terms: int = 2  # maximum term of any election
    entries: int = 2  # client proposals
    crashes: int = 0  # each followed by a restart
    duplicates: int = 0  # deliveries that leave the message in flight
    beats: int = 0  # heartbeats
    reads: int = 0
    slow_writes: int = 0  # writes that overlap with other events
    stalls: int = 0  # state machine stalls
    transfers: int = 0
    changes: tuple[tuple[tuple[int, int], ...], ...] = ()  # each a tuple of (ChangeKind, node)
    batch: int = 0  # maximum entries per append; 0: unlimited
    pre_vote: bool = False  # also keeps a node from timing out during its campaign
    strict: bool = True  # check votes and acknowledgments against the disk when they are sent
    lasting: bool = True  # messages persist and may be delivered any number of times; otherwise once

    def __post_init__(self) -> None:
        if not 1 <= self.nodes <= 5 or not 0 <= self.joining <= 2:
            raise ValueError(f"need 1 <= nodes <= 5 and joining <= 2, got {self.nodes} and {self.joining}")
        for name in ("terms", "batch", *BUDGETS):
            if not 0 <= _bound(self, name) <= 15:
                raise ValueError(f"need 0 <= {name} <= 15, got {_bound(self, name)}")


#: The consumable budgets, packed into one integer with 4 bits each, the first in the lowest bits.
BUDGETS = (
    "entries",
    "crashes",
    "duplicates",
    "beats",
    "reads",
    "slow_writes",
    "stalls",
    "transfers",
    "changes",
)
_BITS_PER_BUDGET = 4
_MAX_USES = 15


def _bound(scope: Scope, name: str) -> int:
    """Return a bound as a number. That of ``changes`` is the number of changes."""
    value = getattr(scope, name)
    return len(value) if isinstance(value, tuple) else int(value)


def full_budget(scope: Scope) -> int:
    """Return the initial packed budget."""
    return sum(_bound(scope, name) * budget_unit(name) for name in BUDGETS)


def budget_unit(name: str) -> int:
    """Return the amount that one use of ``name`` subtracts from the packed budget."""
    return 1 << (_BITS_PER_BUDGET * BUDGETS.index(name))


def budget_mask(name: str) -> int:
    """Return the bits of the packed budget that count the remaining uses of ``name``."""
    return _MAX_USES * budget_unit(name)


def uses_left(budget: int, unit: int) -> int:
    """Return how many more times a packed budget can pay for ``unit``, a result of ``budget_unit``."""
    return (budget // unit) & _MAX_USES


class Move(msgspec.Struct, frozen=True, array_like=True):
    """One event of a run. ``node`` counts from 1."""

    kind: Kind
    node: int
    message: Message | None = None
    how: IoMode = IoMode.DONE
    number: int = 0  # of the proposal, read or change, from 1; for a transfer, the ID of its target
    again: bool = False  # the message stays in flight for another delivery


_IO_MODE_SUFFIXES = {
    IoMode.DONE: "",
    IoMode.SLOW: "; its write is slow",
    IoMode.LOST: "; the power fails before anything is written, and it restarts",
    IoMode.TORN: "; the power fails in the middle of the write, and it restarts",
    IoMode.STALL: "; its state machine stalls",
}


def describe_move(move: Move) -> str:
    """Return a one-line description of a move."""
    node = move.node
    if move.kind == Kind.DELIVER:
        assert move.message is not None
        suffix = " (and stays in flight)" if move.again else ""
        name = type(move.message).__name__
        text = f"{name} from member {move.message.sender} arrives at member {node}{suffix}"
    else:
        text = {
            Kind.CAMPAIGN: f"member {node}'s election timeout fires",
            Kind.PROPOSE: f"a client proposes entry {move.number} at member {node}",
            Kind.BEAT: f"member {node} sends heartbeats",
            Kind.CRASH: f"member {node} crashes and restarts",
            Kind.READ: f"a client reads at member {node}",
            Kind.SYNC: f"member {node}'s slow write is durable",
            Kind.CHANGE: f"configuration change {move.number} is proposed at member {node}",
            Kind.APPLY: f"member {node}'s state machine resumes",
            Kind.TRANSFER: f"member {node} is asked to transfer leadership to member {move.number}",
        }[move.kind]
    return text + _IO_MODE_SUFFIXES[move.how]
