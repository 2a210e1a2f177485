"""Planted bugs in linearizable reads (ReadIndex and leader leases)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from msgspec.structs import replace

from tercet.core.raft import Config, RaftState, leader_lease, read_index
from tercet.core.raft.state import EffectsBuilder, Leadership, PendingRead
from tercet.sim.model.exhaustive.scope import Scope

from .mutation import Mutation, replaced

__all__ = ["MUTATIONS"]

_careful_ready = read_index.leader_is_ready
_careful_enter = read_index._enter


def _always_ready(state: RaftState) -> bool:
    return True


def _b15() -> AbstractContextManager[None]:
    return replaced(read_index, "leader_is_ready", _always_ready)


def _one_number(leadership: Leadership) -> Leadership:
    pending = leadership.reads
    if pending and pending[-1].round > leadership.read_round:
        again = tuple([replace(read, round=1) if read.round else read for read in pending])
        return replace(leadership, read_round=1, reads=again)
    return leadership


def _b16() -> AbstractContextManager[None]:
    return replaced(read_index, "with_new_round", _one_number)


def _ready_alone(state: RaftState) -> bool:
    return len(state.configuration.members) == 1 or _careful_ready(state)


def _b17() -> AbstractContextManager[None]:
    return replaced(read_index, "leader_is_ready", _ready_alone)


def _long_lease(config: Config) -> int:
    return 4 * config.election_ticks


def _no_promise(state: RaftState) -> bool:
    return False


@contextmanager
def _b18() -> Iterator[None]:
    with (
        replaced(leader_lease, "lease_ticks", _long_lease),
        replaced(leader_lease, "promises_kept", _no_promise),
    ):
        yield


def _answer_at_once(state: RaftState, asker: int, context: int, duty: EffectsBuilder) -> RaftState:
    if not _careful_ready(state):
        return _careful_enter(state, asker, context, duty)
    read_index._answer(state, PendingRead(asker, context, state.commit_index, 0), duty)
    return state


def _b19() -> AbstractContextManager[None]:
    return replaced(read_index, "_enter", _answer_at_once)


MUTATIONS = (
    Mutation(
        "read-before-term-commit",
        "etcd 7331",
        "A leader confirms reads before it has committed an entry of its own term.",
        "a leader change, followed immediately by a read",
        _b15,
        scope=Scope(terms=2, entries=0, reads=1),
    ),
    Mutation(
        "read-context-reused",
        "etcd 20418",
        "Every ReadIndex round has the same number, so responses to an old round confirm a new read.",
        "two reads with a leader change between them",
        _b16,
        scope=Scope(terms=2, entries=1, reads=2),
    ),
    Mutation(
        "single-node-early-read",
        "etcd-raft 105",
        "A single-node leader confirms reads before it has committed an entry of its own term.",
        "one member, a crash after an acknowledged write, and an immediate read",
        _b17,
        nodes=1,
        scope=Scope(nodes=1, terms=2, entries=1, reads=1, crashes=1, slow_writes=1),
    ),
    Mutation(
        "leader-lease-too-long",
        "Raft 6.4.1",
        "The leader lease outlasts the election timeout, and voters grant votes during it.",
        "lease reads enabled, and a read at a partitioned leader",
        _b18,
        outside="clocks",
    ),
    Mutation(
        "read-without-quorum",
        "etcd 0.4.1",
        "A leader serves reads without confirming its leadership with a quorum.",
        "a partitioned leader, a write at the new leader, and a read at the old one",
        _b19,
        scope=Scope(terms=2, entries=0, reads=1),
    ),
)
