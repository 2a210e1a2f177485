"""Durability checker: everything that a member has acknowledged must survive a power cut at that instant.

A member makes a promise in two ways. Its drivers report entries as durable to the core (``Persisted``), which
then counts them toward commitment, applies them and responds to clients. Or it sends a vote, a vote request
or an append acknowledgment, which the checker observes by tapping its connections to peer ports. At that
moment the durable part of the disk must support the promise, and so must the state after any restart. A file
counts as durable only if POSIX promises its name and those of all directories above it.

Snapshot installation and WAL segment rotation take several file operations. After each durable change to a
directory, the disk must therefore still support the member's vote and committed entries, and be recoverable.

This tests the drivers as well as the core. Without needing a crash at the right moment, it detects a missing
fsync, a response sent before its fsync, a backend ahead of its log, and files persisted in the wrong order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from tercet.core.errors import TercetError
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import AppendReply, Effects, Message, Persisted, ReadIndex, VoteReply, VoteRequest
from tercet.core.wire.peer import FRAME_BYTES_MAX, MAGIC, Batch, FrameDecoder, PeerProtocolError
from tercet.net.config.side_files import START_COUNT

from ..cluster import SimMember
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.world import SimWorld
from .durable_state import DurableMember

_SEQUENCE_BITS = 40  # a read context has the start count above this many bits


class _Promise(NamedTuple):
    """A promise made in ``term``: a vote for the member ``vote``, or else storage of the index ``entry``."""

    description: str
    term: int
    vote: int = 0
    entry: int = 0
    entry_term: int = 0

    @property
    def rule(self) -> str:
        """The name of the property that breaking this promise violates."""
        return "durable vote" if self.vote else "durable entries"

    @property
    def subject(self) -> ObjectId:
        """The object that the promise is about."""
        return ObjectId.component(Component.ELECTION) if self.vote else ObjectId.entry(self.entry)

    def is_kept_by(self, disk: DurableMember) -> bool:
        """Return whether the promise would survive a power cut."""
        if not self.vote:
            return disk.holds(self.entry, self.entry_term)
        return self.is_vote_kept(disk.hard_state.current_term, disk.hard_state.voted_for)

    def is_vote_kept(self, current_term: int, voted_for: int) -> bool:
        """Return whether this hard state has the promised vote, or a later term, which supersedes it."""
        return current_term > self.term or (current_term, voted_for) == (self.term, self.vote)

    def is_entry_kept(self, state: RaftState) -> bool:
        """Return whether the log of ``state`` has the promised entry, or a snapshot that covers it."""
        return self.entry <= state.log.base_index or state.log.term_at(self.entry) == self.entry_term


class DurabilityChecker:
    """Checks the members of one cluster. ``violation`` is the first violation.

    Args:
        members: The latest start of each member, by name.
        hypothetical: Also check what a power cut would leave. Real restarts are always checked.
    """

    def __init__(self, sim: SimWorld, members: Mapping[str, SimMember], *, hypothetical: bool = True) -> None:
        """Start without promises. The caller passes the members' messages to ``on_sent``."""
        self.violation: Violation | None = None
        #: Called with the host after each durable change to one of its directories.
        self.on_directory_change: Callable[[str], None] = lambda name: None
        self._sim = sim
        self._members = members
        self._checks_power_cuts = hypothetical
        self._durable_states: dict[str, DurableMember] = {}
        self._states: dict[str, RaftState] = {}
        self._latest_votes: dict[str, _Promise] = {}  # the latest vote, by host
        self._latest_acknowledgments: dict[str, _Promise] = {}  # the latest promise of an entry, by host
        # the latest entry that is both persisted and known to be committed
        self._latest_commits: dict[str, _Promise] = {}
        self._start_counts: dict[str, int] = {}  # the current start count, once it has been used
        self._earlier_start_counts: dict[str, int] = {}  # the highest earlier start count
        self._unreliable_disks: dict[str, None] = {}  # at any time in the run

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Check the promises that a member makes in one step (``cluster.StepListener``)."""
        before = self._states.get(name)
        self._states[name] = state
        if event is None:
            self._on_start(name, before, state)
        elif type(event) is ReadIndex:
            if name not in self._start_counts:  # the first read of a process reveals its start count
                start_count = event.context >> _SEQUENCE_BITS
                self._at_host_time(name, partial(self._check_start_count, name, start_count))
        elif type(event) is Persisted:
            # The report is stale if a truncation has replaced the entry in the meantime.
            is_in_log = event.index > 0 and state.log.term_at(event.index) == event.term
            if is_in_log:
                description = f"it reported entry {event.index} of term {event.term} as persisted"
                promise = _Promise(description, state.current_term, entry=event.index, entry_term=event.term)
                self._on_promise(name, promise)
                self._note_committed(name, state)
        if isinstance(effects, Effects) and effects.committed:
            last = effects.committed[-1]
            description = f"it released entry {last.index} of term {last.term} to be applied"
            promise = _Promise(description, state.current_term, entry=last.index, entry_term=last.term)
            self._on_promise(name, promise)

    def _on_start(self, name: str, before: RaftState | None, state: RaftState) -> None:
        """Check a member's recovered ``state``. ``before`` is the last state on its host, if it had one."""
        # A new member has replaced the one on this host, and is not bound by its promises.
        if before is not None and before.config.node_id != state.config.node_id:
            self._forget_promises(name)
        self._durable_states.pop(name, None)
        # A process that has served no read has revealed no start count, so the one before it still counts.
        last_start_count = self._start_counts.pop(name, 0)
        self._earlier_start_counts[name] = last_start_count or self._earlier_start_counts.get(name, 0)
        self._check_recovered(name, state)
        # The core treats the recovered log as durable, which is a promise like any other.
        index = state.persisted_index
        if index > state.applied_index:
            term = state.log.last_term
            description = f"it started with entry {index} of term {term} as durable"
            self._on_promise(name, _Promise(description, state.current_term, entry=index, entry_term=term))

    def _note_committed(self, name: str, state: RaftState) -> None:
        """Record the last entry that is both persisted and committed. No later leader may replace it."""
        index = min(state.commit_index, state.persisted_index)
        term = state.log.term_at(index)
        known = self._latest_commits.get(name)
        if term > 0 and (known is None or known.entry < index):
            description = f"it committed entry {index} of term {term}"
            promise = _Promise(description, state.current_term, entry=index, entry_term=term)
            self._at_host_time(name, partial(self._latest_commits.__setitem__, name, promise))

    def _check_start_count(self, name: str, number: int) -> None:
        """Check that the start count is new and durable. A reused one would match stale responses."""
        earlier_number = self._earlier_start_counts[name]
        self._start_counts[name] = number
        file = self._sim.host_of(name).disk.durable_file(
            self._members[name].config.paths.side_file(START_COUNT.name)
        )
        durable_number = 0 if file is None else int(file.durable_bytes() or b"0")
        if not self.is_checked(name):
            return
        detail = f"it uses start count {number} after {earlier_number}, and its disk has {durable_number}"
        if number <= earlier_number:
            self._report(name, "fresh start count", detail)
        elif number > durable_number and self._checks_power_cuts:
            self._report(name, "fresh start count", detail, is_hypothetical=True)

    def _forget_promises(self, name: str) -> None:
        """Discard a host's promises because a new member runs on it."""
        for by_host in (
            self._latest_votes,
            self._latest_acknowledgments,
            self._latest_commits,
            self._start_counts,
            self._earlier_start_counts,
            self._unreliable_disks,
        ):
            by_host.pop(name, None)

    def _check_recovered(self, name: str, state: RaftState) -> None:
        """Check that a restarted member has recovered its vote and acknowledged entries."""
        if self.violation or name in self._unreliable_disks:
            return
        vote = self._latest_votes.get(name)
        if vote is not None and not vote.is_vote_kept(state.current_term, state.voted_for):
            recovered = f"with a vote for {state.voted_for} in term {state.current_term}"
            self._report(name, vote.rule, f"{vote.description}, but restarted {recovered}", vote.subject)

        acknowledged = self._latest_acknowledgments.get(name)
        # The leader of a later term may have replaced the entry.
        if acknowledged is None or acknowledged.term != state.current_term:
            return
        if not acknowledged.is_entry_kept(state):
            detail = f"{acknowledged.description}, but restarted with last index {state.log.last_index}"
            self._report(name, acknowledged.rule, detail, acknowledged.subject)

    def on_sent(self, name: str, message: Message) -> None:
        """Check the promise in a message that a member sends, if it is an acknowledgment or a vote."""
        state = self._states[name]
        term = message.term
        if type(message) is AppendReply:
            # If the term has changed since the reply was made, the log may have other entries by now.
            if not message.success or state.current_term != term:
                return
            index = message.match_index
            entry_term = state.log.term_at(index)
            if index and entry_term > 0:
                description = (
                    f"it acknowledged entry {index} of term {entry_term} to {message.to} in term {term}"
                )
                self._on_promise(name, _Promise(description, term, entry=index, entry_term=entry_term))
        elif type(message) is VoteRequest and not message.pre_vote:
            description = f"it requested votes in term {term}"
            self._on_promise(name, _Promise(description, term, vote=message.sender))
        elif type(message) is VoteReply and message.vote_granted and not message.pre_vote:
            description = f"it voted for {message.to} in term {term}"
            self._on_promise(name, _Promise(description, term, vote=message.to))

    def _on_promise(self, name: str, promise: _Promise) -> None:
        self._at_host_time(name, partial(self._check_promise, name, promise))

    def _at_host_time(self, name: str, act: Callable[[], None]) -> None:
        """Call ``act`` at the member's current time, which is ahead of the engine's while it blocks.

        If the member dies before that time, it has never got that far, so ``act`` is not called.
        """
        host = self._sim.host_of(name)
        if host.stalled_until <= self._sim.engine.now:
            act()
            return
        process = host.process
        due = host.stalled_until

        def act_if_alive() -> None:
            has_lived_until_due = process is not None and (process.ended is None or process.ended >= due)
            if has_lived_until_due:
                act()

        self._sim.engine.observe_at(due, act_if_alive)

    def _check_promise(self, name: str, promise: _Promise) -> None:
        """Record a promise for the next restart, and check that a power cut would keep it now."""
        latest_by_host = self._latest_votes if promise.vote else self._latest_acknowledgments
        latest_by_host[name] = promise
        # The member is not to blame for a disk that ignores fsyncs, or a program that changes its files.
        if self._sim.host_of(name).disk.lying or not self._members[name].has_own_data:
            self._unreliable_disks[name] = None
        if self.violation or name in self._unreliable_disks or not self._checks_power_cuts:
            return
        # The first promise of a process creates the view of its disk. A later promise needs a refresh of that
        # view only if the view does not support it yet.
        disk = self._durable_states.get(name)
        if disk is None:
            sim_disk = self._sim.host_of(name).disk
            disk = self._durable_states[name] = DurableMember(sim_disk, self._members[name].config)
            sim_disk.on_namespace_change = partial(self._on_directory_change, name)
        elif promise.is_kept_by(disk):
            return  # durable data stays durable
        self._check_disk(name, disk, promise)

    def _on_directory_change(self, name: str) -> None:
        """Recheck after a durable directory change, because a crash may occur between any two of them."""
        disk = self._durable_states.get(name)
        if disk is not None and self.is_checked(name) and not self._members[name].may_delete_data:
            self._check_disk(name, disk, *self._permanent_promises(name))
            self.on_directory_change(name)

    def check_recovered_copy(self, name: str, state: RaftState, cause: str) -> None:
        """Check a member's vote and committed entries against what it would recover after ``cause``."""
        term = state.current_term
        vote = state.voted_for
        log = state.log
        for promise in self._permanent_promises(name):
            is_kept = promise.is_vote_kept(term, vote) if promise.vote else promise.is_entry_kept(state)
            if not is_kept:
                recovered = (
                    f"term {term}, a vote for {vote}, and entries up to {log.last_index} after {cause}"
                )
                detail = f"{promise.description}, but it would recover {recovered}"
                self._report(name, promise.rule, detail, promise.subject, is_hypothetical=True)

    def is_checked(self, name: str) -> bool:
        """Return whether to check this member: its disk has not been tampered with and nothing has failed."""
        host = self._sim.host_of(name)
        if host.disk.lying or not self._members[name].has_own_data:
            self._unreliable_disks[name] = None
        return not self.violation and name not in self._unreliable_disks and host.in_service

    def _permanent_promises(self, name: str) -> list[_Promise]:
        """Return the promises that no later event can supersede."""
        return [by_host[name] for by_host in (self._latest_votes, self._latest_commits) if name in by_host]

    def _check_disk(self, name: str, disk: DurableMember, *promises: _Promise) -> None:
        """Check the promises against the state that a power cut would leave now."""
        try:
            disk.refresh()
        except TercetError as error:
            detail = f"it could not recover from a power cut: {error}"
            self._report(name, "recoverable disk", detail, is_hypothetical=True)
            return
        for promise in promises:
            if not promise.is_kept_by(disk):
                detail = f"{promise.description}, but its disk has {disk}"
                self._report(name, promise.rule, detail, promise.subject, is_hypothetical=True)
                return

    def _report(
        self, name: str, rule: str, detail: str, *objects: ObjectId, is_hypothetical: bool = False
    ) -> None:
        if self.violation is None:
            discrepancy = Discrepancy(detail, (*objects, ObjectId.component(Component.STORAGE)))
            self.violation = discrepancy.violation(
                Checker.DURABILITY, rule, name, self._sim.now, is_hypothetical=is_hypothetical
            )


class MessageTap:
    """Decodes the bytes sent on one connection and passes the Raft messages to a callback."""

    def __init__(self, on_message: Callable[[Message], None]) -> None:
        self._on_message = on_message
        self._preamble_left = len(MAGIC)
        self._decoder: FrameDecoder | None = FrameDecoder(FRAME_BYTES_MAX)

    def __call__(self, data: bytes) -> None:
        """Decode the next bytes, without the preamble. After a protocol error, ignore all further ones."""
        skipped = min(self._preamble_left, len(data))
        if data[:skipped] not in MAGIC:  # such as TLS
            self._decoder = None
        self._preamble_left -= skipped
        if self._decoder is None:
            return
        try:
            frames = self._decoder.feed(data[skipped:])
        except PeerProtocolError:  # the receiver reports protocol errors
            self._decoder = None
            return
        for frame in frames:
            if type(frame) is Batch:
                for message in frame.messages:
                    self._on_message(message)
