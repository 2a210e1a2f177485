"""One run of the lab: the model checker's world, with a student's servers in place of the Raft core.

The event heap, the network, the faults and the invariants are those of ``random.world``. This subclass adds
clients, the lab's actions and the lab's rules.

A ``ModelMember`` is the model checker's record of a server. Its ``state`` is None while the server is down.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection
from typing import Any, cast

import msgspec

from tercet.core import raft
from tercet.core.raft import Applied, Config, Event, RaftState, Receive, Tick
from tercet.sim.checkers.invariants import RuleViolation

from ..disk import Survival
from ..random.choices import Choices
from ..random.schedule import Action, ActionKind, CrashOutcome, Settings, link_number
from ..random.world import ModelMember, World
from .actions import ClientCall, LabAction, Probe, Reconfigure, Repeat, Replay, Split
from .adapter import Envelope, PersistentState, ServerProcess, trace_label
from .clients import Clients, HistoryCheck, describe_request
from .rules import Rules
from .server import AppendEntries, Entry, InstallSnapshot, Request, Role, ServerClass, Snapshot
from .tracing import LabRecorder

MIN_MEMBERS = 3
_MIN_HALVED_LOG_LIMIT = 2  # entries; see ``LabWorld._max_log_entries``
# Limits on the messages of a run, and on those in a row that change nothing. Only a storm reaches them.
_MAX_MESSAGES = 150_000
_MAX_MESSAGES_WITHOUT_CHANGE = 15_000
# Values for ``Links.cut_until``, the time until which a link is cut.
_CUT_FOREVER = 1 << 60
_NOT_CUT = 0
_LEADER = Role.LEADER
_TICK = Tick()


class SentMessage(msgspec.Struct, gc=False):
    """A message that a server has sent, and the time in microseconds at which it did."""

    sent_at: int
    envelope: Envelope


class LabWorld(World):
    """A cluster of a student's servers.

    ``settings.voters`` is the size of the first configuration (0: all servers), and
    ``settings.snapshot_every`` the highest limit on applied entries in a log (0: none).

    Args:
        acts: The kinds of action of the part. They determine what the servers must implement.

    Attributes:
        ids: The IDs of all servers, whether or not they are members.
        clients: The clients of the key-value store.
        rules: The lab's checks.
        sent_messages: By sender and receiver, the messages of the fault phase, if the part replays them.
        servers: By ID, the latest process of each server.
        current: The server of the latest step.
    """

    def __init__(
        self,
        settings: Settings,
        choices: Choices,
        server_class: ServerClass,
        acts: Collection[int],
        check_history: HistoryCheck,
        recorder: LabRecorder | None = None,
    ) -> None:
        """Create the clients and the rules of the part. The servers start in ``run``."""
        super().__init__(settings, choices, recorder)
        # Violations name the servers "n1", "n2" and so on, as the rest of the lab does.
        self.invariants.name = "n{}".format
        self.acts = acts
        self.ids = tuple(range(1, settings.nodes + 1))
        self.servers: dict[int, ServerProcess] = {}
        self.current: ServerProcess | None = None
        self.clients = Clients(check_history)
        self.sent_messages: dict[tuple[int, int], list[SentMessage]] = {}
        first_members = self.ids[: settings.voters] if settings.voters else self.ids
        # The snapshot on the disk of a new server.
        self._initial_snapshot = Snapshot(last_index=0, last_term=0, members=first_members, data="")
        self._server_class = server_class  # the student's solution
        self._lab_recorder = recorder  # None unless the run is recorded
        self._has_crashes = ActionKind.CRASH in acts  # servers must save their state
        # These two counts of messages detect servers that reply to each other forever.
        self._delivered_count = 0
        self._delivered_at_last_change = 0  # the count when a server's state last changed
        # The responses to clients in the current step, which a strict run checks when the step has ended.
        self._unchecked_responses: list[tuple[Request, str]] = []
        self.rules = Rules(
            self.invariants,
            first_members,
            state_on_disk=self._state_on_disk,
            strict=settings.strict,
            has_replication=ActionKind.PROPOSE in acts,
            has_crashes=self._has_crashes,
            requires_read_index=LabAction.READ in acts,
        )

    def leaders(self) -> list[int]:
        """Return the running servers whose role is LEADER, the one with the highest term first."""
        states = [node.state for node in self.nodes if node.state is not None and node.state.role == _LEADER]
        states.sort(key=lambda state: state.current_term, reverse=True)
        return [state.config.node_id for state in states]

    def _max_log_entries(self, server: int) -> int:
        """Return a server's ``max_log_entries``, or 0 if there is no limit.

        Servers with even IDs get about half of the run's limit, so that snapshots are at different indexes.
        """
        limit = self.settings.snapshot_every
        has_odd_id = server % 2 == 1
        if has_odd_id or limit <= _MIN_HALVED_LOG_LIMIT:
            return limit
        about_half = limit // 2 - 1  # at exactly half, every second snapshot could coincide with the others'
        return max(_MIN_HALVED_LOG_LIMIT, about_half)

    def _state_on_disk(self, server: int) -> PersistentState:
        """Return what a server would restart with.

        In a part without crashes, servers need not save, so the state in memory counts as being on disk.
        """
        process = self.servers.get(server)
        if process is None:
            return PersistentState(term=0, vote=None, snapshot=self._initial_snapshot, log=[])
        return process.saved if self._has_crashes else process.in_memory

    # --- steps ----------------------------------------------------------------------------------------------

    def start(self, node: ModelMember) -> None:
        """Start or restart a server from its disk."""
        settings = self.settings
        me = node.node_id
        # ``ServerProcess`` fills in the voters from the saved log and snapshot.
        config = Config(node_id=me, voters=(), seed=settings.seed, election_ticks=settings.election_ticks)
        server = ServerProcess(self, config, self.ids, self._state_on_disk(me))
        self.servers[me] = server
        self.current = server
        node.state = server.state
        node.apply_end = self.now  # the crash has ended any delay in applying entries
        self.invariants.restarted(me, server.state)
        # Record the state that was loaded from disk, before the student's ``on_start`` can change it.
        if self._lab_recorder is not None:
            self._lab_recorder.step(self.now, None, raft.NO_EFFECTS, server.state)
        no_event = None  # the core has no event for a start
        self._run_step(node, no_event, ServerProcess.start, self._server_class, self._max_log_entries(me))

    def shut_down(self, node: ModelMember, reason: str) -> None:
        """Stop a server until it is started explicitly."""
        if self._lab_recorder is not None and node.state is not None:
            self._lab_recorder.record_stop(self.now, node.node_id, reason)
        self.stop(node, CrashOutcome(Survival.NOTHING))  # saves are atomic, so no write is in flight

    def step(self, node: ModelMember, event: Event) -> None:
        """Deliver a message or a clock tick to a server. Other events do not concern lab servers."""
        if type(event) is Receive:
            self._delivered_count += 1
            self._check_no_message_storm(receiver=node.node_id)
            self._run_step(node, event, ServerProcess.receive, event.message)
        elif type(event) is Tick:
            is_timer_due = self.servers[node.node_id].tick()
            if is_timer_due:
                self._run_step(node, event, ServerProcess.expire_timer)

    def _check_no_message_storm(self, receiver: int) -> None:
        """Raise ``RuleViolation`` if servers seem to reply to each other forever, so the run cannot end."""
        delivered = self._delivered_count
        delivered_without_change = delivered - self._delivered_at_last_change
        if delivered > _MAX_MESSAGES or delivered_without_change > _MAX_MESSAGES_WITHOUT_CHANGE:
            raise RuleViolation("storm", f"{delivered} messages so far, the last one to n{receiver}")

    def _run_step(
        self, node: ModelMember, event: Event | None, method: Callable[..., None], *arguments: object
    ) -> None:
        """Take one step of a running server: call one of its handlers, check the result, and do its I/O.

        Args:
            event: The equivalent event of the Raft core, for the trace. None for a start.
            method: The method of ``ServerProcess`` that calls the handler. It receives ``arguments``.
        """
        server = self.servers[node.node_id]
        self.current = server
        self.steps += 1
        # Remember the state and the counters, so that the rules can tell what this step has done.
        before = server.state
        persistent_before = server.in_memory
        resets_before = server.timer_reset_count
        saves_before = server.save_count

        # The entries that the step adds to the log, perhaps none. It stays None if no state changes at all.
        new_entries = None
        try:
            method(server, *arguments)
            new_entries = server.refresh_state()
        finally:  # the trace also shows a step that fails
            if self._lab_recorder is not None:
                entries = new_entries or ()
                self._lab_recorder.record_step(self.now, event, server, before, persistent_before, entries)
        node.state = server.state

        if new_entries is not None:
            self._delivered_at_last_change = self._delivered_count  # for the detection of message storms
            self.rules.check_state_change(server, before, persistent_before, new_entries)
        self._check_reaction(server, event, before, has_reset_timer=server.timer_reset_count != resets_before)

        has_saved = server.save_count != saves_before
        # A crash between the save and the sending of the messages is the lab's form of a crash during a
        # write.
        if has_saved and self.in_fault_phase:
            has_crashed = self._maybe_crash_after_save(node)
            if has_crashed:
                return  # its messages are never sent
        if server.outbox:
            self._send_outbox(server)
        if new_entries is not None:
            self._react_to_change(node, server, before, after=server.state)

    def _check_reaction(
        self, server: ServerProcess, event: Event | None, before: RaftState, *, has_reset_timer: bool
    ) -> None:
        """After a handler, check its reaction to the message or timeout, and its responses to clients.

        This clears ``server.incoming``. ``before`` is the server's state before the handler.
        """
        if server.incoming is not None:
            self.rules.check_handled_message(server, before, has_reset_timer)
            server.incoming = None
        elif type(event) is Tick:
            self.rules.check_handled_timeout(server, before)
        while self._unchecked_responses:
            request, result = self._unchecked_responses.pop(0)
            self.rules.clients.check_response(server, request, result)

    def _maybe_crash_after_save(self, node: ModelMember) -> bool:
        """Crash a server that has just saved, if a crash is due. Return whether it has crashed."""
        fault = self.choices.write(node.node_id, self.now)  # the fault for this disk write, if any
        # The fault may also be a slow write, which does not apply, because the lab's saves take no time.
        if fault is None or fault.act != ActionKind.CRASH_WRITE:
            return False
        self.note(fault)
        self._crash(node, fault)
        return True

    def _react_to_change(
        self, node: ModelMember, server: ServerProcess, before: RaftState, after: RaftState
    ) -> None:
        """Restore an installed snapshot, schedule committed entries for applying, and announce a leader."""
        snapshot_index = server.in_memory.snapshot.last_index
        if snapshot_index > server.applied_index:
            # A server's own snapshot covers only applied entries, so this one has come from the leader.
            self._run_step(node, raft.SnapshotInstalled(snapshot_index), ServerProcess.restore_snapshot)
        is_running = node.state is not None  # it may have crashed in that step
        if after.commit_index > before.commit_index and is_running:
            self._schedule_apply(node, after.commit_index)
        if after.role == _LEADER and before.role != _LEADER:
            # This lets the random search aim faults and requests at the new leader.
            self._elected(node)

    def _send_outbox(self, sender: ServerProcess) -> None:
        """Hand a server's outbox to the network, and remember the messages for ``Replay``."""
        envelopes = sender.outbox
        sender.outbox = []
        # The liveness phase delivers no old message again.
        if self.in_fault_phase and LabAction.REPLAY in self.acts:
            for envelope in envelopes:
                link_history = self.sent_messages.setdefault((sender.me, envelope.to), [])
                link_history.append(SentMessage(self.now, envelope))
        self._send(sender.me, cast(Any, envelopes))  # the network reads only ``to``

    def _applied(self, node: ModelMember, index: int) -> None:
        """Apply the entries up to ``index`` one by one, and check that the server compacts its log.

        The model checker calls this some time after the server has committed those entries.
        """
        server = self.servers[node.node_id]
        limit = self._max_log_entries(node.node_id)
        # The server may crash in any of these steps, which sets ``node.state`` to None.
        while server.applied_index < index and node.state is not None:
            self._run_step(node, Applied(server.applied_index + 1), ServerProcess.apply_next)
            applied_in_log = server.applied_index - server.in_memory.snapshot.last_index
            if limit and applied_in_log > limit:
                text = f"the log of n{server.me} holds {applied_in_log} applied entries"
                raise RuleViolation("log size", f"{text}; max_log_entries is {limit}")

    def _jump_clock(self, node: ModelMember, ticks: int) -> None:
        """Perform the model checker's HURRY action: the server's timer expires now, whatever ``ticks`` is."""
        self._run_step(node, _TICK, ServerProcess.expire_timer)

    # --- requests -------------------------------------------------------------------------------------------

    def propose(self, leader: int) -> str:
        """Give a leader a new command, and return it."""
        self._proposal_count += 1
        command = str(self._proposal_count)
        trace_event = raft.Propose((trace_label(command),))
        self._run_step(self.nodes[leader], trace_event, ServerProcess.call_handler, "on_command", command)
        return command

    def call_or_retry(
        self, leader: int, client: int, operation: str, key: str, loses_responses: bool = False
    ) -> None:
        """Let a client retry its pending call at a leader, or start the given one if it has none.

        Args:
            loses_responses: Drop the responses until the client's next attempt.
        """
        if client in self.clients.pending:
            call = self.clients.pending[client]
            verb = "retries"
        else:
            call = self.clients.begin(client, operation, key)
            verb = "calls"
        call.loses_responses = loses_responses
        description = f"client {client} {verb} {describe_request(call.request)}"
        self._deliver_request(leader, call.request, description)

    def _deliver_request(self, leader: int, request: Request, description: str) -> None:
        """Pass a client's request to the leader's handler for it, and record ``description`` in the trace."""
        if self._lab_recorder is not None:
            self._lab_recorder.record_client_event(self.now, description, leader)
        # In the parts of the lab that require ReadIndex, gets have their own handler and bypass the log.
        trace_event: Event
        if request.operation == "get" and LabAction.READ in self.acts:
            handling_step = self.steps + 1  # ``_run_step`` increments the count before it calls the handler
            self.rules.clients.record_get(self.servers[leader], request, handling_step=handling_step)
            handler = "on_read"
            trace_event = raft.ReadIndex(self.steps)  # the step count serves as a unique ID of the read
        else:
            handler = "on_client_request"
            trace_event = raft.Propose((trace_label(request),))
        self._run_step(self.nodes[leader], trace_event, ServerProcess.call_handler, handler, request)

    def check_outgoing(self, sender: ServerProcess, to: int, message: Any) -> None:
        """Check a message before it is sent."""
        self.rules.check_outgoing(sender, to, message)

    def deliver_response(self, sender: ServerProcess, request: Request, result: str) -> None:
        """Check a server's response and record it in the trace. Its client receives it unless it is lost."""
        call = self.clients.pending_call(request)
        if call is None:
            # The client already has a response to this request, and ignores the duplicate.
            return
        if self._lab_recorder is not None:
            self._lab_recorder.queue_response(request, None if call.loses_responses else result)
        # Every run checks that the result is not that of another entry, which has replaced the request's.
        self.rules.clients.check_not_matched_by_index(sender, request, result)
        if self.settings.strict:
            # A strict run makes further checks. They need the server's state after its handler has returned,
            # so they wait until the end of the step.
            self._unchecked_responses.append((request, result))
        if not call.loses_responses:
            self.clients.finish(call, result)

    def toggle_membership(self, leader: int, server: int) -> None:
        """Ask a leader to add a server, or to remove it if it is in the leader's latest configuration."""
        members = self.servers[leader].members
        if server not in members:
            kind = raft.ChangeKind.ADD_VOTER
            handler = "on_add_server"
        elif len(members) > MIN_MEMBERS:
            kind = raft.ChangeKind.REMOVE
            handler = "on_remove_server"
        else:
            # The lab never shrinks a cluster below ``MIN_MEMBERS``, so it drops the request.
            return
        trace_event = raft.ProposeConfChange(raft.ConfChange((raft.Change(kind, server),)))
        self._run_step(self.nodes[leader], trace_event, ServerProcess.call_handler, handler, server)

    # --- actions --------------------------------------------------------------------------------------------

    def perform(self, action: Action) -> None:
        """Let an action take effect now."""
        if isinstance(action, Split):
            self._split(action)
        elif isinstance(action, Replay):
            self._replay(action)
        elif isinstance(action, Probe):
            self._deliver_built_request(action)
        elif isinstance(action, ClientCall | Reconfigure | Repeat):
            self._perform_at_leader(action)
        elif action.act == ActionKind.PROPOSE:
            command_count = max(1, action.amount)  # an ``amount`` of 0 stands for one
            for _ in range(command_count):
                self._perform_at_leader(action)
        else:
            # The model checker's own faults, such as crashes and pauses, work unchanged.
            super().perform(action)

    def _perform_at_leader(self, action: Action) -> None:
        """Deliver the request of an action to a leader, or drop it if no leader is available."""
        # If the server that the action names does not lead, the request goes to another one that does.
        leader = self._find_available_leader(first_id=action.node)
        if leader is None:
            return
        if isinstance(action, ClientCall):
            self.call_or_retry(leader, action.client, action.operation, action.key, action.loses_responses)
        elif isinstance(action, Reconfigure):
            self.toggle_membership(leader, action.server)
        elif isinstance(action, Repeat):
            self._repeat_write(leader, action.writes_ago)
        else:
            # The only other action with a request is PROPOSE.
            self.propose(leader)

    def _find_available_leader(self, first_id: int) -> int | None:
        """Return a leader that is not paused, or None. The search starts at ``first_id`` and wraps around."""
        available = [leader for leader in self.leaders() if self.nodes[leader].paused_until <= self.now]

        def distance_from_first(leader: int) -> int:
            return (leader - first_id) % len(self.ids)

        return min(available, key=distance_from_first, default=None)

    def _repeat_write(self, leader: int, writes_ago: int) -> None:
        """Deliver a copy of an earlier write to a leader, if there is any.

        ``writes_ago`` is 0 for the newest write of any client. A value beyond the oldest write wraps around.
        """
        newest_first = [call.request for call in reversed(self.clients.calls)]
        writes = [request for request in newest_first if request.operation != "get"]
        if writes:
            request = writes[writes_ago % len(writes)]
            text = f"a delayed copy of client {request.client}'s {describe_request(request)} arrives"
            self._deliver_request(leader, request, text)

    def _split(self, action: Split) -> None:
        """Cut all links between the sides of a partition, and heal all links within each side."""
        self.note(action)
        for side in action.sides(self.ids):
            for sender in side:
                for receiver in self.ids:
                    link = link_number(sender, receiver)
                    self.links.cut_until[link] = _NOT_CUT if receiver in side else _CUT_FOREVER

    def _replay(self, action: Replay) -> None:
        """Deliver an old message. To its receiver, this is a message or a duplicate with a long delay."""
        messages = self.sent_messages.get((action.sender, action.receiver), [])
        # The messages are sorted by time. Find the last one that was sent by the time ``sent_by``, and then
        # go back by ``skip`` messages.
        last_position = bisect_right(messages, action.sent_by, key=lambda message: message.sent_at) - 1
        position = last_position - action.skip
        if position >= 0:
            self._deliver_now(action, messages[position].envelope)

    def _deliver_built_request(self, action: Probe) -> None:
        """Deliver a request that a leader could send now, whether or not this solution would.

        For example, a solution may always send the whole rest of its log. Its own requests would then never
        show how its followers handle a request with only some of the entries.
        """
        if action.leader not in self.leaders() or action.follower not in self.ids:
            # The shrinker simplifies a failing run by removing actions and servers. In the simpler run, this
            # server may not lead, or the follower may not exist.
            return
        request = self._build_leader_request(action.leader, action.prev_log_index, action.max_entries)
        if request is not None:
            # The leader has not sent this request, so a reply to it must not confirm the leader for any read.
            # Step 0 precedes all reads.
            envelope = Envelope(action.leader, action.follower, request, sent_step=0, confirmed_step=0)
            self._deliver_now(action, envelope)

    def _build_leader_request(
        self, leader: int, prev_log_index: int, max_entries: int
    ) -> AppendEntries | InstallSnapshot | None:
        """Return the request in which a leader would send up to ``max_entries`` after ``prev_log_index``.

        It is InstallSnapshot if the leader has discarded those entries, and None if its log ends earlier.
        """
        state = self.servers[leader].state
        term = state.current_term
        snapshot = self.servers[leader].in_memory.snapshot
        if prev_log_index < snapshot.last_index:
            return InstallSnapshot(term, snapshot)
        # A solution may rely on saving its entries before it sends them, so use only the saved ones.
        saved_log = self._saved_entries(leader)
        first_position = prev_log_index - snapshot.last_index  # in the list, which starts after the snapshot
        if first_position > len(saved_log):
            return None
        return AppendEntries(
            term=term,
            prev_log_index=prev_log_index,
            prev_log_term=state.log.term_at(prev_log_index),
            entries=tuple(saved_log[first_position : first_position + max_entries]),
            leader_commit=state.commit_index,
        )

    def _saved_entries(self, server: int) -> list[Entry]:
        """Return those entries of a server's log in memory that are also on its disk."""
        in_memory = self.servers[server].in_memory
        on_disk = self._state_on_disk(server)
        numbered_log = enumerate(in_memory.log, start=in_memory.snapshot.last_index + 1)
        return [entry for index, entry in numbered_log if on_disk.holds(index, entry.term)]

    def _deliver_now(self, action: Action, envelope: Envelope) -> None:
        """Deliver a message now, even if its link is cut. Record its cause, ``action``, in the trace."""
        node = self.nodes[envelope.to]
        if not self._is_responsive(node):
            return  # the message is lost
        # A trace must not show a message that arrives over a cut link. So heal the link for this one message,
        # and cut it again afterward. Update the trace before and after, so that it shows both changes.
        self._trace_link_states()
        link = link_number(envelope.sender, envelope.to)
        original_cut_until = self.links.cut_until[link]
        self.links.cut_until[link] = _NOT_CUT
        self.note(action)
        self.step(node, Receive(cast(Any, envelope)))
        self.links.cut_until[link] = original_cut_until
        self._trace_link_states()

    def _trace_link_states(self) -> None:
        """Record in the trace, if there is one, which links are cut now."""
        if self._lab_recorder is not None:
            self._lab_recorder.update(self.now)
