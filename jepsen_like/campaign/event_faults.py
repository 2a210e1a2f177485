"""Faults at the events of a cluster: a truncation, a promotion, a snapshot in transit, a response.

A request is in flight for a few milliseconds, so a fault with a start time usually finds the cluster idle.
Each row of ``EVENTS`` has an event, the faults that cause it, and the reactions that are worth trying there.
The reactions are short, so that one run has time for several.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tercet.sim.faults.catalog import LEADER, SOME_CLIENTS, Fault
from tercet.sim.faults.triggers import OTHER, SELF


class _Action(NamedTuple):
    """A fault that starts ``lag`` ms after the event. It lasts ``duration`` ms, or up to 30% less.

    The target is "" for a kind that affects all hosts.
    """

    kind: str
    target: str = SELF
    duration: int = 0
    amount: int = 0
    lag: int = 0


_ELECTION_MS: Final = 1500  # enough for the other members to elect a leader, with the short election timeout
_LEAD_AGAIN: Final = _Action("move-leader", lag=_ELECTION_MS + 250)
#: The reset discards the messages that TCP would otherwise deliver after the partition.
_ISOLATE: Final = (
    _Action("isolate", duration=_ELECTION_MS),
    _Action("reset-peers", lag=_ELECTION_MS * 2 // 3),
)

REACTIONS: Final[Mapping[str, tuple[_Action, ...]]] = {
    "kill": (_Action("kill", duration=60),),
    "power-cut": (_Action("power-cut", duration=60),),
    "power-cut-all": (_Action("power-cut-all", "", 60),),
    "tear": (_Action("torn-write", duration=150, amount=1), _Action("power-cut", duration=60, lag=400)),
    "crash-twice": (_Action("kill", duration=30), _Action("power-cut", duration=30, lag=60)),
    "restart-and-lead": (_Action("kill", duration=30), _Action("move-leader", lag=400)),
    "shutdown": (_Action("shutdown"),),
    "slow-disk-and-shutdown": (_Action("slow-disk", duration=1500, amount=1500), _Action("shutdown", lag=5)),
    "kill-leader": (_Action("kill", LEADER, 100),),
    "reset": (_Action("reset"),),
    # With these two, a client loses a response, and then its retry is rejected or finds no member.
    "reset-and-overload": (_Action("reset"), _Action("overload", LEADER, 400)),
    "outage": (_Action("reset"), _Action("power-cut-all", "", 3000)),
    "reset-peers": (_Action("reset-peers"),),
    # The leader keeps its role, but its followers cannot forward anything until they have dialed it again.
    "refuse-forwards": (_Action("refuse", LEADER, 250), _Action("reset-peers", LEADER)),
    "half-open": (_Action("half-open"),),
    "isolate": (*_ISOLATE, _LEAD_AGAIN),
    "deaf": (_Action("deaf", duration=_ELECTION_MS), _LEAD_AGAIN),
    "pause": (_Action("pause", duration=_ELECTION_MS),),
    "lead": (_Action("move-leader", lag=20), _Action("move-leader", lag=300)),
    "hand-over": (_Action("move-leader", OTHER), _Action("move-leader", lag=300)),
    "slow-disk": (_Action("slow-disk", duration=600, amount=300),),
    "slow-disk-and-reset": (_Action("slow-disk", duration=600, amount=300), _Action("reset-peers", lag=50)),
    "slow-disk-and-hand-over": (
        _Action("slow-disk", duration=900, amount=500),
        _Action("move-leader", OTHER),
    ),
    "slow-disk-and-isolate": (_Action("slow-disk", duration=_ELECTION_MS, amount=2000), *_ISOLATE),
    "mute-and-reset": (_Action("mute", duration=200), _Action("reset-peers", lag=130)),
    "stall-and-hand-over": (
        _Action("slow-disk", duration=2000, amount=1500),
        _Action("move-leader", OTHER, lag=30),
    ),
    "hung-disk": (_Action("slow-disk", duration=1500, amount=3000),),
    "slow-reads": (_Action("slow-reads", "", 800, 200),),
    "defragment-and-fail": (
        _Action("defragment"),
        _Action("disk-errors:committer.commit.before", SELF, 500, 1),
    ),
    "slow-apply": (_Action("slow-apply", duration=600, amount=150),),
    "disk-error": (_Action("disk-errors", duration=300, amount=1),),
    "compact": (_Action("compact", duration=150),),
    "defragment": (_Action("defragment"),),
}


class _Event(NamedTuple):
    """When and how a campaign uses an event.

    Attributes:
        reactions: Keys of ``REACTIONS``, separated by spaces.
        cause: A fault that leads to the event, at the next entry that a leader appends.
        counts: The reaction follows one of this many occurrences, which are counted over all members.
        weight: How often campaigns select it, relative to the others.
        workloads: A run must have a workload whose name starts with one of these.
        members: The smallest cluster in which it occurs.
    """

    reactions: str
    cause: tuple[_Action, ...] = ()
    counts: int = 1
    weight: int = 1
    workloads: tuple[str, ...] = ("",)
    members: int = 1


_CRASH: Final = "kill power-cut power-cut-all crash-twice restart-and-lead"
_IN_FLIGHT: Final = (
    "isolate isolate deaf pause kill tear hand-over slow-disk-and-isolate slow-apply reset shutdown "
    "slow-disk-and-shutdown hung-disk"
)
_COMMITTED: Final = "reset reset-and-overload outage kill isolate hand-over lead restart-and-lead slow-apply"
_IN_TRANSIT: Final = (
    "reset-peers mute-and-reset half-open kill kill-leader disk-error "
    "slow-disk-and-reset slow-disk-and-hand-over"
)
_STAGED: Final = "mute-and-reset kill stall-and-hand-over stall-and-hand-over defragment"
_SENDING: Final = "reset-peers kill hand-over pause compact defragment shutdown"
_SNAPSHOT: Final = (_Action("black-hole", OTHER, 2500),)
#: The snapshot arrives while the member still applies entries and serves reads.
_BUSY_SNAPSHOT: Final = (
    _Action("slow-apply", OTHER, 1500, 1000),
    _Action("slow-reads", "", 1500, 300),
    _Action("black-hole", OTHER, 2500, lag=200),
)
#: The member keeps its watchers, and the snapshot lacks the events that they have missed.
_COMPACTED_SNAPSHOT: Final = (
    _Action("isolate", OTHER, 2000),
    _Action("compact", duration=350, lag=1000),
    _Action("black-hole", OTHER, 1500, lag=1350),
)
_DAMAGED_SNAPSHOT: Final = (_Action("damage-snapshot", OTHER, 3000, 70),)
_TRANSFER: Final = (_Action("move-leader", OTHER),)
_LEARNER: Final = (_Action("grow", "", 1500, 1),)
_COMPACT: Final = (_Action("compact", duration=350, amount=3),)

#: By coverage mark (``sim.recording.coverage_marks``).
EVENTS: Final[Mapping[str, _Event]] = {
    "entry appended": _Event(_IN_FLIGHT, counts=10, weight=3),
    "machine writes appended": _Event(_IN_FLIGHT, counts=6, weight=5, workloads=("machine", "upgrades")),
    "entry MACHINE_WRITES": _Event(_COMMITTED, counts=20, weight=4, workloads=("machine", "upgrades")),
    "entry AUTH": _Event(_COMMITTED, counts=12, workloads=("permissions", "tokens", "revoked-reads")),
    "entry LEASE_EXPIRE": _Event(_COMMITTED, counts=3, workloads=("lease",)),
    "loop.applied": _Event(_COMMITTED, counts=30, weight=2),
    "read requested": _Event("isolate deaf pause kill hand-over slow-reads slow-apply", counts=10, members=2),
    "read forwarded": _Event("refuse-forwards refuse-forwards reset-peers", counts=10, weight=2, members=2),
    "log truncated": _Event(f"{_CRASH} tear lead", _ISOLATE, weight=2, members=3),
    "vote granted": _Event("kill power-cut crash-twice slow-disk isolate", _TRANSFER, 2, members=2),
    "leader elected": _Event("kill isolate deaf slow-disk slow-apply hand-over", _TRANSFER, members=2),
    "learner": _Event("kill-leader power-cut-all isolate hand-over", _LEARNER, 3, 2),
    "learner promoted": _Event(f"{_CRASH} isolate lead", _LEARNER, 4, 2),
    "snapshot.send.chunk": _Event(_SENDING, _SNAPSHOT, 5, 2, members=3),
    "snapshot.receive.begun": _Event("slow-disk lead shutdown", _DAMAGED_SNAPSHOT, 2, 2, members=3),
    "snapshot.receive.written": _Event(_IN_TRANSIT, _SNAPSHOT, 3, 3, members=3),
    "snapshot.receive.whole": _Event(_STAGED, _SNAPSHOT, weight=2, members=3),
    "committer.install.staged": _Event("compact lead slow-disk", _BUSY_SNAPSHOT, weight=2, members=3),
    "committer.install.done": _Event(f"{_CRASH} lead lead lead tear", _SNAPSHOT, weight=4, members=3),
    "snapshot installed": _Event("lead slow-reads slow-apply", _COMPACTED_SNAPSHOT, weight=5, members=3),
    "committer.commit.before": _Event(f"{_CRASH} slow-disk compact defragment disk-error", counts=6),
    "committer.purge.step": _Event(f"{_CRASH} slow-disk defragment defragment-and-fail", _COMPACT, 6, 2),
    "committer.purge.done": _Event("defragment defragment restart-and-lead", _COMPACT, 6, 2),
    "wal.append.before": _Event("tear crash-twice disk-error", counts=20, weight=2),
}  # fmt: skip


def faults_at(rng: random.Random, event: str, at: int) -> list[Fault]:
    """Return the faults that cause an event after ``at`` ms, and those of one reaction to it."""
    row = EVENTS[event]
    reaction = REACTIONS[rng.choice(row.reactions.split())]
    return [
        *_triggered(rng, row.cause, "entry appended", at, count=1),
        *_triggered(rng, reaction, event, at, count=rng.randint(1, row.counts)),
    ]


def _triggered(
    rng: random.Random, actions: Sequence[_Action], event: str, at: int, count: int
) -> list[Fault]:
    """Return the faults that perform the actions at the ``count``-th ``event`` after ``at`` ms."""
    delay = rng.choice((0, 0, 0, 1, 3))  # lets a message or an fsync that has just begun complete
    return [
        Fault(
            at=at,
            kind=action.kind,
            duration=round(action.duration * rng.uniform(0.7, 1.0)),
            targets=(action.target,) if action.target else (),
            amount=action.amount,
            event=event,
            count=count,
            lag=action.lag + delay,
        )
        for action in actions
    ]


def lost_response(rng: random.Random, at: int) -> Fault:
    """Return a fault that breaks one connection of a client, as a member sends to it after ``at`` ms."""
    client = rng.choice(SOME_CLIENTS)
    return Fault(at, "drop-message", 0, (SELF, client), event="send", peer=client, count=rng.randint(1, 30))
