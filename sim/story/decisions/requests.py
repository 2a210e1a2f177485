"""Describe how a member handles requests: reads, proposals, locks, and the sessions of state machines."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from tercet.core.command import HEADER
from tercet.core.raft.types import Entry, EntryKind, ReadState
from tercet.core.rpc_errors import STOPPED, RpcError
from tercet.net.replica.backlog import Backlog
from tercet.net.replica.pending import PendingProposals
from tercet.net.replica.proposal_queue import ProposalQueue
from tercet.net.replica.read_index import ReadIndexQueue
from tercet.net.replica.requests import Requests
from tercet.net.server.services.concurrency import LockQueue, Waiter
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.calls.sessions import Sessions

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from ..entries import read_entry
from .describers import Area, DecisionLog, Description, listed, notable_if
from .peer_calls import objects_of_calls

_READS: Final = Area(Component.READS)
_PROPOSALS: Final = Area(Component.PROPOSALS)
_MACHINES: Final = Area(Component.MACHINES)
_SERVER: Final = Area(Component.SERVER)
AREAS: Final = (_READS, _PROPOSALS, _MACHINES, _SERVER)

# -- reads ----------------------------------------------------------------------------------------


def _read_indexes(reads: ReadIndexQueue) -> dict[int, int | None]:
    """Return the read index of each waiting read, by the ``id`` of its callback. None: it has none yet."""
    unconfirmed = (*reads._requested.values(), reads._waiting)
    indexes: dict[int, int | None] = {id(done): None for readers in unconfirmed for done, _ in readers}
    return indexes | {id(done): index for index, readers in reads._confirmed for done, _ in readers}


@_READS.describes(ReadIndexQueue, "enqueue")
def _read_arrival(log: DecisionLog, reads: ReadIndexQueue, done: object, deadline: float) -> None:
    log.memory["read", id(done)] = log.run.now()


@_READS.describes(ReadIndexQueue, "enqueue_confirmed")
def _confirmed_read_arrival(
    log: DecisionLog, reads: ReadIndexQueue, index: int, done: object, deadline: float
) -> None:
    log.memory["read", id(done)] = log.run.now()


@_READS.describes(ReadIndexQueue, "start_round")
def _read_round(log: DecisionLog, reads: ReadIndexQueue, now: float) -> Description:
    outcome = yield
    log.memory["round", outcome.value] = log.run.now()


@_READS.describes(ReadIndexQueue, "confirm")
def _read_confirmation(log: DecisionLog, reads: ReadIndexQueue, states: Sequence[ReadState]) -> Description:
    """Describe a read index that no waiting read gets, or that was requested before its read arrived."""
    before = _read_indexes(reads)
    yield
    # A round without a recorded start was begun by an earlier process of this member.
    starts = [log.memory.get(("round", state.context)) for state in states]
    requested_at = max((start for start in starts if start is not None), default=None)
    after = _read_indexes(reads)
    has_unconfirmed_reads = None in after.values()
    if after == before and has_unconfirmed_reads and requested_at is not None:
        pattern = "gives the read index {}, which it requested at {}, to none of {} waiting reads"
        log.add(pattern, states[-1].read_index, requested_at, len(after))
    for reader, index in after.items():
        arrived_at = log.memory.get(("read", reader))
        if arrived_at is None:  # another process has queued it, such as a test
            continue
        has_new_index = index != before.get(reader)
        # Such an index may lack a write that was acknowledged before the read arrived.
        was_requested_too_early = requested_at is None or requested_at < arrived_at
        if has_new_index and was_requested_too_early:
            log.add(
                "a read that arrived at {} gets the read index {}, which was requested {}",
                arrived_at,
                index,
                "by an earlier process" if requested_at is None else f"before it, at {requested_at:.3f}",
                importance=Importance.NOTABLE,
            )


@_READS.describes(ReadIndexQueue, "release")
def _read_release(log: DecisionLog, reads: ReadIndexQueue, applied_index: int) -> Description:
    """Describe the reads that a member releases. It is notable if their read index is not applied yet."""
    before = _read_indexes(reads)
    if not before or log.replica is None:
        return
    applied = log.replica.machine.applied_index
    earlier_event_count = len(log.run.events)
    yield
    # The method has also run the reads. Their events belong after the release, so take them out for now.
    events_of_reads = log.run.events[earlier_event_count:]
    del log.run.events[earlier_event_count:]
    waiting = _read_indexes(reads)
    released = {reader: index for reader, index in before.items() if reader not in waiting}
    for index in dict.fromkeys(released.values()):
        is_early = index is None or applied < index
        when = "already at" if is_early else "at"
        log.add(
            f"as {{}}, releases the reads for read index {{}} {when} applied index {{}}",
            log.role(),
            "(none)" if index is None else index,
            applied,
            importance=notable_if(is_early),
        )
    log.run.events += events_of_reads


@_READS.describes(ReadIndexQueue, "sweep", "drop", "leader_changed")
def _read_retry(log: DecisionLog, reads: ReadIndexQueue, *_: object) -> Description:
    """Describe the ReadIndex rounds that a member abandons, and the reads that it fails."""
    rounds = list(reads._rounds)
    before = _read_indexes(reads)
    yield
    waiting = _read_indexes(reads)
    abandoned = [log.memory["round", context] for context in rounds if context not in reads._rounds]
    if abandoned and waiting:
        pattern = "as {}, stops waiting for the read index that it requested at {}; {} reads wait"
        log.add(pattern, log.role(), min(abandoned), len(waiting))
    failed = [reader for reader in before if reader not in waiting]
    if failed:
        log.add(
            "as {}, fails {} reads; the first arrived at {}, and has the read index {}",
            log.role(),
            len(failed),
            log.memory.get(("read", failed[0]), "an unknown time"),
            before[failed[0]] or "(none)",
            importance=Importance.NOTABLE,
        )


# -- proposals ------------------------------------------------------------------------------------


def _describe_commands(log: DecisionLog, proposals: Iterable[bytes]) -> tuple[str, list[ObjectId]]:
    """Return the text and the objects of encoded commands."""
    entries = (Entry(index=0, term=0, kind=EntryKind.NORMAL, data=data) for data in proposals)
    contents = [read_entry(entry, log.run.reader) for entry in entries]
    text = listed(f"{content.command} {content.arguments}".rstrip() for content in contents)
    return text, [item for content in contents for item in content.objects]


def _in_flight(pending: PendingProposals) -> str:
    return f"{len(pending)} proposals, counted as {pending.total_bytes:,} bytes"


@_PROPOSALS.describes(Requests, "propose", "propose_internal")
def _proposal(
    log: DecisionLog, requests: Requests, kind: int, payload: bytes, *_: object, **options: object
) -> Description:
    """Remember the data of an accepted proposal for later lines, or describe its rejection."""
    replica = requests._replica
    sequence = requests.pending._last_sequence + 1
    yield
    data = HEADER.pack(kind, replica.member_id, sequence) + payload
    # Only an accepted proposal takes a sequence number.
    if requests.pending._last_sequence >= sequence:
        log.memory["proposal", sequence] = data
        return
    text, objects = _describe_commands(log, [data])
    log.add(
        "rejects {} ({} bytes) at applied index {} of commit index {}; in flight: {}",
        text,
        len(payload),
        replica.applier.applied_index,
        replica.state.commit_index,
        _in_flight(requests.pending),
        about=objects,
    )


@_PROPOSALS.describes(PendingProposals, "fail")
def _failure(log: DecisionLog, pending: PendingProposals, sequences: object, error: RpcError) -> Description:
    """Describe the proposals that a member gives up, unless it is stopping."""
    before = list(pending)
    yield
    failed = [sequence for sequence in before if sequence not in pending]
    if failed and error != STOPPED:
        known = (log.memory.pop(("proposal", sequence), None) for sequence in failed)
        text, objects = _describe_commands(log, filter(None, known))
        pattern = "gives up {} proposals ({}): {}; still in flight: {}"
        log.add(pattern, len(failed), text, error.message, _in_flight(pending), about=objects)


@_PROPOSALS.describes(PendingProposals, "complete", "fail")
def _accounting(log: DecisionLog, pending: PendingProposals, *_: object) -> Description:
    """Describe each change of the difference between the counted and the real bytes in flight."""
    yield
    size = sum(proposal[2] for proposal in pending._proposals.values())
    if log.has_changed(("miscounted bytes",), pending.total_bytes - size, initial=0):
        log.add("in flight: {}; they have {} bytes", _in_flight(pending), size, importance=Importance.NOTABLE)


@_PROPOSALS.describes(ProposalQueue, "requeue")
def _requeue(log: DecisionLog, queue: ProposalQueue, *_: object) -> Description:
    earlier = {*queue.entries, *queue._forwarded.proposals}
    yield
    added = [data for data in (*queue.entries, *queue._forwarded.proposals) if data not in earlier]
    if added:
        text, objects = _describe_commands(log, added)
        log.add("as {}, will propose again: {}", log.role(), text, about=objects)


@_PROPOSALS.describes(Backlog, "update")
def _backlog(log: DecisionLog, backlog: Backlog, *_: object, **options: object) -> Description:
    """Describe when the backlog becomes full, and when it has room again."""
    yield
    if log.has_changed(("backlog",), backlog.has_room, initial=True):
        room = "room again" if backlog.has_room else "no room"
        log.add(
            f"the backlog has {room}: {{}} bytes after index {{}}",
            backlog.size_bytes,
            backlog._saved_index,
            importance=Importance.NOTABLE,
        )


# -- locks and elections --------------------------------------------------------------------------


@_SERVER.describes(LockQueue, "_predecessor")
def _lock_turn(log: DecisionLog, queue: LockQueue, waiter: Waiter) -> Description:
    """Describe whether the key of a waiter is first in its queue, or for which key it waits."""
    outcome = yield
    if outcome.error or log.replica is None:
        return
    key = ObjectId.key(waiter.key)
    revision = log.replica.machine.revision
    if outcome.value is None:
        log.add("{} is first in its queue, at revision {}", key, revision, about=[key])
    else:
        earlier = ObjectId.key(outcome.value.key)
        log.add("{} waits for {}, at revision {}", key, earlier, revision, about=[key, earlier])


# -- the sessions of state machines ---------------------------------------------------------------


@_MACHINES.describes(Sessions, "record")
def _result(
    log: DecisionLog, sessions: Sessions, user_name: str, calls: Calls, sequences: list[int], *_: object
) -> None:
    for sequence in sequences:
        log.memory["result", sessions, calls.session, sequence] = True


@_MACHINES.describes(Sessions, "calls_to_skip")
def _deduplication(log: DecisionLog, sessions: Sessions, user_name: str, calls: Calls) -> Description:
    """Describe what a leader does with a call that has a stored outcome, or that a leader has seen.

    It is notable if a call runs again although this leader has recorded its result.
    """
    outcome = yield
    if outcome.error:
        return
    stored_by_position = outcome.value  # the result or the failure of each call that must not run again
    for position, sequence in enumerate(calls.sequences):
        seen_by = log.run.memory.get(("sequence", calls.session, sequence))
        log.run.memory["sequence", calls.session, sequence] = f"{log.host} at {log.run.now():.3f}"
        # A second evaluation is correct if the first was postponed, or was lost with its entry.
        was_recorded = ("result", sessions, calls.session, sequence) in log.memory
        stored = stored_by_position.get(position)
        if stored is None and seen_by is None:
            continue
        if stored is None:
            pattern = "has no result for call {} of session {} ({}), which {} has seen, and lets it run"
        elif isinstance(stored, bytes):
            pattern = "responds to call {} of session {} ({}), which {} has seen, with its stored result"
        else:
            pattern = "rejects call {} of session {} ({}), which {} has seen: {}"
        log.add(
            pattern,
            sequence,
            calls.session,
            f"{calls.machine}.{calls.method}",
            seen_by or "no leader",
            getattr(stored, "message", ""),
            about=objects_of_calls([calls]),
            importance=notable_if(stored is None and was_recorded),
        )


@_MACHINES.describes(Sessions, "_close_least_recently_used")
def _session_end(log: DecisionLog, sessions: Sessions, user: Any) -> Description:
    before = dict(user.sessions)
    yield
    for session_id, session in before.items():
        if session_id not in user.sessions:
            pattern = "closes session {} of {} sessions, last used at the machine time {}"
            log.add(pattern, session_id, len(before), session.last_used, about=[ObjectId.session(session_id)])
