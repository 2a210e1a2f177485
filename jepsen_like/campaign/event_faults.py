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

__all__ = ["EVENTS", "REACTIONS", "faults_at", "lost_response"]


class _Step(NamedTuple):
    """A fault that starts ``lag`` ms after the event. It lasts ``duration`` ms, or up to 30% less."""

    kind: str
    target: str = SELF
    duration: int = 0
    amount: int = 0
    lag: int = 0


_ELECTION_MS: Final = 1500  # enough for the other members to elect a leader, with the short election timeout
_LEAD_AGAIN: Final = _Step("move-leader", lag=_ELECTION_MS + 250)
#: The reset discards the messages that TCP would otherwise deliver after the partition.
_ISOLATE: Final = (_Step("isolate", duration=_ELECTION_MS), _Step("reset-peers", lag=_ELECTION_MS * 2 // 3))

REACTIONS: Final[Mapping[str, tuple[_Step, ...]]] = {
    "kill": (_Step("kill", duration=60),),
    "power-cut": (_Step("power-cut", duration=60),),
    "power-cut-all": (_Step("power-cut-all", "", 60),),
    "tear": (_Step("torn-write", duration=150, amount=1), _Step("power-cut", duration=60, lag=400)),
    "crash-twice": (_Step("kill", duration=30), _Step("power-cut", duration=30, lag=60)),
    "restart-and-lead": (_Step("kill", duration=30), _Step("move-leader", lag=400)),
    "shutdown": (_Step("shutdown"),),
    "slow-disk-and-shutdown": (_Step("slow-disk", duration=1500, amount=1500), _Step("shutdown", lag=5)),
    "kill-leader": (_Step("kill", LEADER, 100),),
    "reset": (_Step("reset"),),
    # With these two, a client loses a response, and then its retry is rejected or finds no member.
    "reset-and-overload": (_Step("reset"), _Step("overload", LEADER, 400)),
    "outage": (_Step("reset"), _Step("power-cut-all", "", 3000)),
    "reset-peers": (_Step("reset-peers"),),
    # The leader keeps its role, but its followers cannot forward anything until they have dialed it again.
    "refuse-forwards": (_Step("refuse", LEADER, 250), _Step("reset-peers", LEADER)),
    "half-open": (_Step("half-open"),),
    "isolate": (*_ISOLATE, _LEAD_AGAIN),
    "deaf": (_Step("deaf", duration=_ELECTION_MS), _LEAD_AGAIN),
    "pause": (_Step("pause", duration=_ELECTION_MS),),
    "lead": (_Step("move-leader", lag=20), _Step("move-leader", lag=300)),
    "hand-over": (_Step("move-leader", OTHER), _Step("move-leader", lag=300)),
    "slow-disk": (_Step("slow-disk", duration=600, amount=300),),
    "slow-disk-and-reset": (_Step("slow-disk", duration=600, amount=300), _Step("reset-peers", lag=50)),
    "slow-disk-and-hand-over": (_Step("slow-disk", duration=900, amount=500), _Step("move-leader", OTHER)),
    "slow-disk-and-isolate": (_Step("slow-disk", duration=_ELECTION_MS, amount=2000), *_ISOLATE),
    "mute-and-reset": (_Step("mute", duration=200), _Step("reset-peers", lag=130)),
    "stall-and-hand-over": (
        _Step("slow-disk", duration=2000, amount=1500),
        _Step("move-leader", OTHER, lag=30),
    ),
    "hung-disk": (_Step("slow-disk", duration=1500, amount=3000),),
    "slow-reads": (_Step("slow-reads", "", 800, 200),),
    "defragment-and-fail": (_Step("defragment"), _Step("disk-errors:committer.commit.before", SELF, 500, 1)),
    "slow-apply": (_Step("slow-apply", duration=600, amount=150),),
    "disk-error": (_Step("disk-errors", duration=300, amount=1),),
    "compact": (_Step("compact", duration=150),),
    "defragment": (_Step("defragment"),),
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
    cause: tuple[_Step, ...] = ()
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
_SNAPSHOT: Final = (_Step("black-hole", OTHER, 2500),)
#: The snapshot arrives while the member still applies entries and serves reads.
_BUSY_SNAPSHOT: Final = (
    _Step("slow-apply", OTHER, 1500, 1000),
    _Step("slow-reads", "", 1500, 300),
    _Step("black-hole", OTHER, 2500, lag=200),
)
_DAMAGED_SNAPSHOT: Final = (_Step("damage-snapshot", OTHER, 3000, 70),)
_TRANSFER: Final = (_Step("move-leader", OTHER),)
_LEARNER: Final = (_Step("grow", "", 1500, 1),)
_COMPACT: Final = (_Step("compact", duration=350, amount=3),)

#: By coverage mark (``sim.checkers.coverage_marks``).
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
        *_triggered(rng, row.cause, "entry appended", at, 1),
        *_triggered(rng, reaction, event, at, rng.randint(1, row.counts)),
    ]


def _triggered(rng: random.Random, steps: Sequence[_Step], event: str, at: int, count: int) -> list[Fault]:
    delay = rng.choice((0, 0, 0, 1, 3))  # lets a message or an fsync that has just begun complete
    return [
        Fault(
            at, step.kind, round(step.duration * rng.uniform(0.7, 1.0)),
            (step.target,) if step.target else (), step.amount, event, count=count, lag=step.lag + delay,
        )
        for step in steps
    ]  # fmt: skip


def lost_response(rng: random.Random, at: int) -> Fault:
    """Return a fault that breaks one connection of a client, as a member sends to it after ``at`` ms."""
    client = rng.choice(SOME_CLIENTS)
    return Fault(at, "drop-message", 0, (SELF, client), event="send", peer=client, count=rng.randint(1, 30))
