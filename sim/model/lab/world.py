"""One run of the lab: the model checker's world, with a student's servers in place of the Raft core.

The event heap, the network, the faults and the invariants are those of ``random.world``. This subclass adds
clients, the lab's actions and the lab's rules.

A step is one call of a server's handler, followed by the checks and by its I/O. An ``Incarnation`` wraps a
student's server from its start until it crashes. A ``Node`` is the model checker's record of that server,
whose ``state`` is None while it is down. A strict run reports a broken rule before it causes damage.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection
from typing import Any, cast

import msgspec

from tercet.core import raft
from tercet.core.raft import Applied, Config, Event, RaftState, Receive, Tick
from tercet.sim.checkers.invariants import RuleViolation

from ..random.choices import Choices
from ..random.schedule import Action, ActionKind, Settings
from ..random.world import Node, World
from .actions import ClientCall, LabAction, Probe, Reconfigure, Repeat, Replay, Split
from .adapter import Envelope, Incarnation, Persistent, label
from .clients import Clients, HistoryCheck, describe_request
from .rules import Rules
from .server import AppendEntries, InstallSnapshot, Request, Role, ServerClass, Snapshot
from .tracing import LabRecorder

__all__ = ["MIN_MEMBERS", "LabWorld", "SentMessage"]

MIN_MEMBERS = 3
# Limits on the messages of a run, and on those in a row that change nothing. Only a storm reaches them.
_MAX_MESSAGES = 150_000
_MAX_IDLE_MESSAGES = 15_000
_FOREVER = 1 << 60
_LEADER = Role.LEADER
_TICK = Tick()


class SentMessage(msgspec.Struct, gc=False):
    """A message that a server has sent, and the time in microseconds at which it did."""

    sent_at: int
    envelope: Envelope


def _link_number(sender: int, receiver: int) -> int:
    """Return the position of a link in the tables of ``random.world.Links``."""
    return sender * 16 + receiver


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
        history: By sender and receiver, the messages of the fault phase, if the part replays messages.
        servers: By ID, the latest incarnation of each server.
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
        super().__init__(settings, choices, recorder)
        # Violations name the servers "n1", "n2" and so on, as the rest of the lab does.
        self.invariants.name = "n{}".format
        self.acts = acts
        self.ids = tuple(range(1, settings.nodes + 1))
        self.servers: dict[int, Incarnation] = {}
        self.current: Incarnation | None = None
        self.clients = Clients(check_history)
        self.history: dict[tuple[int, int], list[SentMessage]] = {}
        first_members = self.ids[: settings.voters] if settings.voters else self.ids
        # The snapshot on the disk of a new server.
        self._first_snapshot = Snapshot(last_index=0, last_term=0, members=first_members, data="")
        self._server_class = server_class  # the student's solution
        self._trace = recorder  # None unless the run is recorded
        self._crashes = ActionKind.CRASH in acts  # servers must save their state
        self._delivered = 0  # the number of messages delivered so far
        self._delivered_at_change = 0  # ``_delivered`` when a server's state last changed
        self._responses: list[tuple[Request, str]] = []  # of the current step, in a strict run
        self.rules = Rules(
            self.invariants,
            first_members,
            self._disk,
            strict=settings.strict,
            replicates=ActionKind.PROPOSE in acts,
            crashes=self._crashes,
            read_index=LabAction.READ in acts,
        )

    def leaders(self) -> list[int]:
        """Return the running servers whose role is LEADER, the one with the highest term first."""
        states = [node.state for node in self.nodes if node.state is not None and node.state.role == _LEADER]
        states.sort(key=lambda state: state.current_term, reverse=True)
        return [state.config.node_id for state in states]

    def _log_limit(self, server: int) -> int:
        """Return a server's ``max_log_entries``, or 0 if there is no limit.

        Servers with even IDs get about half of the run's limit, so that snapshots are at different indexes.
        """
        limit = self.settings.snapshot_every
        if server % 2 == 1:
            return limit
        # The result is at least 2, unless the run's limit is lower. In particular, 0 (no limit) stays 0.
        about_half = max(2, limit // 2 - 1)
        return min(limit, about_half)

    def _disk(self, server: int) -> Persistent:
        """Return what a server would restart with. In a part without crashes, nothing needs saving."""
        incarnation = self.servers.get(server)
        if incarnation is None:
            return Persistent(term=0, vote=None, snapshot=self._first_snapshot, log=[])
        return incarnation.saved if self._crashes else incarnation.in_memory

    # --- steps ----------------------------------------------------------------------------------------------

    def start(self, node: Node) -> None:
        """Start or restart a server from its disk."""
        settings = self.settings
        me = node.node_id
        # ``Incarnation`` fills in the voters from the saved log and snapshot.
        config = Config(node_id=me, voters=(), seed=settings.seed, election_ticks=settings.election_ticks)
        server = Incarnation(self, config, self.ids, self._disk(me))
        self.servers[me] = server
        self.current = server
        node.state = server.state
        # A server applies new entries only after ``apply_end``, the time at which it finishes the earlier
        # ones. A crash ends that work, so reset the time.
        node.apply_end = self.now
        self.invariants.restarted(me, server.state)
        # Record the state that was loaded from disk, before the student's ``on_start`` can change it.
        if self._trace is not None:
            self._trace.step(self.now, None, raft.NO_EFFECTS, server.state)
        self._run(node, None, Incarnation.start, self._server_class, self._log_limit(me))

    def shut_down(self, node: Node, reason: str) -> None:
        """Stop a server until it is started explicitly."""
        if self._trace is not None and node.state is not None:
            self._trace.stopped(self.now, node.node_id, reason)
        # ``extra`` selects what survives of a write in flight. The lab's saves are atomic, so there is none.
        self.stop(node, extra=0)

    def step(self, node: Node, event: Event) -> None:
        """Deliver a message or a clock tick to a server. Other events do not concern lab servers."""
        if type(event) is Receive:
            self._delivered += 1
            # Servers that reply to each other's messages forever (a "storm") would never let the run end. So
            # limit both the total and the idle messages: those since any server's state last changed.
            idle_messages = self._delivered - self._delivered_at_change
            if self._delivered > _MAX_MESSAGES or idle_messages > _MAX_IDLE_MESSAGES:
                text = f"{self._delivered} messages so far, the last one to n{node.node_id}"
                raise RuleViolation("storm", text)
            self._run(node, event, Incarnation.receive, event.message)
        elif type(event) is Tick:
            is_timer_due = self.servers[node.node_id].tick()
            if is_timer_due:
                self._run(node, event, Incarnation.expire_timer)

    def _run(self, node: Node, event: Event | None, method: Callable[..., None], *arguments: object) -> None:
        """Take one step of a running server: call one of its handlers, check the result, and do its I/O.

        Args:
            event: The equivalent event of the Raft core, for the trace. None for a start.
            method: The method of ``Incarnation`` that calls the handler. It receives ``arguments``.
        """
        server = self.servers[node.node_id]
        self.current = server
        self.steps += 1
        # Remember the state and the counters, so that the rules can tell what this step has done.
        before = server.state
        persistent_before = server.in_memory
        resets_before = server.timer_resets
        saves_before = server.saves

        new_entries = None  # stays None if the server's state does not change
        try:
            method(server, *arguments)
            new_entries = server.observe()
        finally:  # the trace also shows a step that fails
            if self._trace is not None:
                self._trace.handled(self.now, event, server, before, persistent_before, new_entries or ())
        after = server.state
        node.state = after

        # Check the new state, then the reaction to the message or timeout, and then the responses to clients.
        if new_entries is not None:
            self._delivered_at_change = self._delivered
            self.rules.changed(server, before, persistent_before, new_entries)
        if server.received is not None:
            self.rules.received(server, before, timer_reset=server.timer_resets != resets_before)
            server.received = None
        elif type(event) is Tick:
            self.rules.timer_expired(server, before)
        while self._responses:
            request, result = self._responses.pop(0)
            self.rules.clients.responded(server, request, result)

        # Every step that has saved is an opportunity for a crash, until the fault phase ends.
        if server.saves != saves_before and self.faults:
            has_crashed = self._maybe_crash_after_save(node)
            if has_crashed:
                return  # its messages are never sent
        if server.outbox:
            self._send_all(server)
        if new_entries is not None:
            self._react_to_change(node, server, before, after)

    def _maybe_crash_after_save(self, node: Node) -> bool:
        """Crash a server that has just saved, if a crash is due. Return whether it has crashed."""
        # ``choices`` decides on the faults of the run, including whether this write to the disk gets one.
        fault = self.choices.write(node.node_id, self.now)
        # The fault may also be a slow write, which does not apply, because the lab's saves take no time.
        if fault is None or fault.act != ActionKind.CRASH_WRITE:
            return False
        self.note(fault)
        self._crash(node, fault)
        return True

    def _react_to_change(self, node: Node, server: Incarnation, before: RaftState, after: RaftState) -> None:
        """Restore an installed snapshot, schedule committed entries for applying, and announce a leader."""
        snapshot_index = server.in_memory.snapshot.last_index
        if snapshot_index > server.applied:
            # A server's own snapshot covers only applied entries, so this one has come from the leader.
            self._run(node, raft.SnapshotInstalled(snapshot_index), Incarnation.restore)
        is_running = node.state is not None  # it may have crashed in that step
        if after.commit_index > before.commit_index and is_running:
            self._schedule_apply(node, after.commit_index)
        if after.role == _LEADER and before.role != _LEADER:
            # This lets the random search aim faults and requests at the new leader.
            self._elected(node)

    def _send_all(self, sender: Incarnation) -> None:
        """Hand a server's outbox to the network, and remember the messages for ``Replay``."""
        envelopes = sender.outbox
        sender.outbox = []
        # ``faults`` is True until the liveness phase begins, in which no old message is delivered again.
        if self.faults and LabAction.REPLAY in self.acts:
            for envelope in envelopes:
                link_history = self.history.setdefault((sender.me, envelope.to), [])
                link_history.append(SentMessage(self.now, envelope))
        self._send(sender.me, cast(Any, envelopes))  # the network reads only ``to``

    def _applied(self, node: Node, index: int) -> None:
        """Apply the entries up to ``index`` one by one, and check that the server compacts its log.

        The model checker calls this some time after the server has committed those entries.
        """
        server = self.servers[node.node_id]
        limit = self._log_limit(node.node_id)
        # The server may crash in any of these steps.
        while server.applied < index and node.state is not None:
            self._run(node, Applied(server.applied + 1), Incarnation.apply_next)
            applied_in_log = server.applied - server.in_memory.snapshot.last_index
            if limit and applied_in_log > limit:
                text = f"the log of n{server.me} holds {applied_in_log} applied entries"
                raise RuleViolation("log size", f"{text}; max_log_entries is {limit}")

    def _jump_clock(self, node: Node, ticks: int) -> None:
        """Let the server's timer expire now, however far its clock jumps."""
        self._run(node, _TICK, Incarnation.expire_timer)

    # --- requests -------------------------------------------------------------------------------------------

    def propose(self, leader: int) -> str:
        """Give a leader a new command, and return it."""
        self._proposals += 1
        command = str(self._proposals)
        event = raft.Propose((label(command),))
        self._run(self.nodes[leader], event, Incarnation.call, "on_command", command)
        return command

    def call(self, leader: int, client: int, operation: str, key: str, lost: bool = False) -> None:
        """Let a client retry its pending call at a leader, or start the given one if it has none.

        Args:
            lost: Drop the responses until the client's next attempt.
        """
        if client in self.clients.pending:
            call = self.clients.pending[client]
            verb = "retries"
        else:
            call = self.clients.begin(client, operation, key)
            verb = "calls"
        call.loses_responses = lost
        self._request(leader, call.request, f"client {client} {verb} {describe_request(call.request)}")

    def _request(self, leader: int, request: Request, text: str) -> None:
        """Deliver a client's request to a leader. ``text`` describes it in the trace."""
        if self._trace is not None:
            self._trace.client(self.now, text, leader)
        # ``_run`` calls the student's handler. The ``raft`` event that it also receives only describes the
        # step in the trace, whose format is that of Tercet's own Raft core.
        node = self.nodes[leader]
        # In the parts of the lab that require ReadIndex, gets have their own handler and bypass the log.
        if request.operation == "get" and LabAction.READ in self.acts:
            # The rules need the number of the step that is about to handle the get. Only replies to messages
            # from that step or a later one may confirm the leader's role for this get.
            next_step = self.steps + 1
            self.rules.clients.reading(self.servers[leader], request, next_step)
            # The argument of ``ReadIndex`` is only a unique label for the trace, unrelated to ``next_step``.
            self._run(node, raft.ReadIndex(self.steps), Incarnation.call, "on_read", request)
        else:
            self._run(node, raft.Propose((label(request),)), Incarnation.call, "on_client_request", request)

    def sending(self, sender: Incarnation, to: int, message: Any) -> None:
        """Check a message before it is sent."""
        self.rules.sending(sender, to, message)

    def responding(self, sender: Incarnation, request: Request, result: str) -> None:
        """Deliver a server's response to its client, unless it is lost."""
        call = self.clients.waiting_for(request)
        if call is None:
            # The client already has a response to this request, and ignores the duplicate.
            return
        if self._trace is not None:
            self._trace.response(request, None if call.loses_responses else result)
        self.rules.clients.responding(sender, request, result)
        if self.settings.strict:
            # The handler is still running. The checks of the response's result and of ReadIndex need the
            # server's state after the handler, so ``_run`` makes them at the end of the step.
            self._responses.append((request, result))
        if not call.loses_responses:
            self.clients.finish(call, result)

    def reconfigure(self, leader: int, server: int) -> None:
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
        # The event only describes this step in the trace.
        event = raft.ProposeConfChange(raft.ConfChange((raft.Change(kind, server),)))
        self._run(self.nodes[leader], event, Incarnation.call, handler, server)

    # --- actions --------------------------------------------------------------------------------------------

    def perform(self, action: Action) -> None:
        """Let an action take effect now."""
        if isinstance(action, Split):
            self._split(action)
        elif isinstance(action, Replay):
            self._replay(action)
        elif isinstance(action, Probe):
            self._probe(action)
        elif isinstance(action, ClientCall | Reconfigure | Repeat):
            self._send_to_leader(action)
        elif action.act == ActionKind.PROPOSE:
            # ``amount`` is the number of commands, and 0 stands for one.
            for _ in range(max(1, action.amount)):
                self._send_to_leader(action)
        else:
            # The model checker's own faults, such as crashes and pauses, work unchanged.
            super().perform(action)

    def _send_to_leader(self, action: Action) -> None:
        """Deliver the request of an action to a leader, or drop it if no leader is available."""
        # The action names a server, but if that one does not lead, the request goes to another one that does.
        leader = self._next_leader(action.node)
        if leader is None:
            return
        if isinstance(action, ClientCall):
            self.call(leader, action.client, action.operation, action.key, action.loses_responses)
        elif isinstance(action, Reconfigure):
            self.reconfigure(leader, action.server)
        elif isinstance(action, Repeat):
            self._repeat_write(leader, action.writes_ago)
        else:
            # The only other action with a request is PROPOSE.
            self.propose(leader)

    def _next_leader(self, first: int) -> int | None:
        """Return the first leader that is not paused, searching the IDs cyclically from ``first``."""
        available = [leader for leader in self.leaders() if self.nodes[leader].paused_until <= self.now]
        # The key is the distance from ``first``, counting upward and wrapping around after the last ID.
        return min(available, key=lambda leader: (leader - first) % len(self.ids), default=None)

    def _repeat_write(self, leader: int, writes_ago: int) -> None:
        """Deliver a copy of an earlier write to a leader, if there is any.

        ``writes_ago`` is 0 for the newest write of any client. A value beyond the oldest write wraps around.
        """
        # The newest write comes first. Only a get has an empty value.
        writes = [call.request for call in reversed(self.clients.calls) if call.request.value]
        if writes:
            request = writes[writes_ago % len(writes)]
            text = f"a delayed copy of client {request.client}'s {describe_request(request)} arrives"
            self._request(leader, request, text)

    def _split(self, action: Split) -> None:
        """Cut all links between the sides of a partition, and heal all links within each side."""
        self.note(action)
        for side in action.sides(self.ids):
            for sender in side:
                for receiver in self.ids:
                    # ``cut_until`` is the time until which a link is cut, so 0 heals it.
                    link = _link_number(sender, receiver)
                    self.links.cut_until[link] = 0 if receiver in side else _FOREVER

    def _replay(self, action: Replay) -> None:
        """Deliver an old message. To its receiver, this is a message or a duplicate with a long delay."""
        messages = self.history.get((action.sender, action.receiver), [])
        # The messages are sorted by time. Find the last one that was sent by the time ``sent_by``, and then
        # go back by ``skip`` messages.
        last_position = bisect_right(messages, action.sent_by, key=lambda message: message.sent_at) - 1
        position = last_position - action.skip
        if position >= 0:
            self._deliver(action, messages[position].envelope)

    def _probe(self, action: Probe) -> None:
        """Deliver a request that a leader could send now, whether or not this solution would.

        A leader that always sends the whole rest of its log never shows how a follower handles a partial
        request. Nor does it reach the state of figure 8, in which a majority has only its old entries.
        """
        if action.leader not in self.leaders() or action.follower not in self.ids:
            # The shrinker simplifies a failing run by removing actions and servers. In the simpler run, this
            # server may not lead, or the follower may not exist.
            return
        request = self._leader_request(action.leader, action.prev_log_index, action.max_entries)
        if request is not None:
            # A leader may serve a get only after a majority has replied to messages that it sent since the
            # get arrived. The lab checks that with ``step``, the number of the step that sent a message. The
            # leader has not sent this request itself, so it gets step 0, which precedes all gets. ``echo``,
            # the step of the last message from the receiver, is 0 for the same reason.
            self._deliver(action, Envelope(action.leader, action.follower, request, step=0, echo=0))

    def _leader_request(
        self, leader: int, prev_log_index: int, max_entries: int
    ) -> AppendEntries | InstallSnapshot | None:
        """Return the request in which a leader would send up to ``max_entries`` after ``prev_log_index``.

        It is InstallSnapshot if the leader has discarded those entries, and None if its log ends earlier.
        """
        state = self.servers[leader].state
        term, _, snapshot, log = self.servers[leader].in_memory
        if prev_log_index < snapshot.last_index:
            return InstallSnapshot(term, snapshot)
        # A solution may rely on saving its entries before it sends them, so use only the saved ones.
        disk = self._disk(leader)
        numbered_log = enumerate(log, start=snapshot.last_index + 1)
        saved_log = [entry for index, entry in numbered_log if disk.holds(index, entry.term)]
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

    def _deliver(self, action: Action, envelope: Envelope) -> None:
        """Deliver a message now, even if its link is cut. Record its cause, ``action``, in the trace."""
        node = self.nodes[envelope.to]
        # The message is lost if its receiver is down or paused.
        if node.state is None or node.paused_until > self.now:
            return
        # A trace must not show a message that arrives over a cut link. So heal the link for this one message,
        # and cut it again afterward. Update the trace before and after, so that it shows both changes.
        self._trace_link_states()
        link = _link_number(envelope.sender, envelope.to)
        original_cut_until = self.links.cut_until[link]  # the time until which the link is cut
        self.links.cut_until[link] = 0
        self.note(action)
        self.step(node, Receive(cast(Any, envelope)))
        self.links.cut_until[link] = original_cut_until
        self._trace_link_states()

    def _trace_link_states(self) -> None:
        """Record in the trace, if there is one, which links are cut now."""
        if self._trace is not None:
            self._trace.update(self.now)
