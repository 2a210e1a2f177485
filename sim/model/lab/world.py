"""One run of the lab: the model checker's world, with a student's servers in place of the Raft core.

The event heap, the network, the faults and the invariants are those of ``random.world``. This subclass adds
clients, the lab's actions and the lab's rules.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection
from typing import Any, cast

from tercet.core import raft
from tercet.core.raft import Applied, Config, Event, Receive, Tick
from tercet.sim.checkers.invariants import RuleViolation

from ..random.choices import Choices
from ..random.schedule import Action, ActionKind, Settings
from ..random.world import Node, World
from .actions import LabAction, unpack_call, unpack_groups
from .adapter import Envelope, Incarnation, Persistent, label
from .clients import Clients, HistoryCheck, describe_request
from .rules import Rules
from .server import AppendEntries, InstallSnapshot, Request, Role, ServerClass, Snapshot
from .tracing import LabRecorder

__all__ = ["MIN_MEMBERS", "LabWorld"]

MIN_MEMBERS = 3
# Limits on the messages of a run, and on those in a row that change nothing. Only a storm reaches them.
_MAX_MESSAGES, _MAX_IDLE_MESSAGES = 150_000, 15_000
_FOREVER = 1 << 60
_LEADER = Role.LEADER
_TICK = Tick()


class LabWorld(World):
    """A cluster of a student's servers.

    ``settings.voters`` is the size of the first configuration (0: all servers), and
    ``settings.snapshot_every`` the highest limit on applied entries in a log (0: none).

    Args:
        acts: The kinds of action of the part. They determine what the servers must implement.

    Attributes:
        servers: By ID, the latest incarnation of each server.
        current: The server of the latest step.
    """

    def __init__(
        self, settings: Settings, choices: Choices, server_class: ServerClass, acts: Collection[int],
        check_history: HistoryCheck, recorder: LabRecorder | None = None,
    ) -> None:  # fmt: skip
        super().__init__(settings, choices, recorder)
        self.invariants.name = "n{}".format
        self.acts = acts
        self.ids = tuple(range(1, settings.nodes + 1))
        self.servers: dict[int, Incarnation] = {}
        self.current: Incarnation | None = None
        self.clients = Clients(check_history)
        self._server_class, self._trace = server_class, recorder
        self._crashes = ActionKind.CRASH in acts
        self._first_snapshot = Snapshot(0, 0, self.ids[: settings.voters or None], "")
        self.rules = Rules(
            self.invariants, self._first_snapshot.members, self._disk,
            strict=settings.strict, replicates=ActionKind.PROPOSE in acts, crashes=self._crashes,
            read_index=LabAction.READ in acts,
        )  # fmt: skip
        self.history: dict[int, list[tuple[int, Envelope]]] = {}  # by link, every message and its send time
        self._delivered = self._last_change = 0  # in messages
        self._responses: list[tuple[Request, str]] = []  # of the current step, in a strict run

    def leaders(self) -> list[int]:
        """Return the running servers whose role is LEADER, the one with the highest term first."""
        states = [node.state for node in self.nodes if node.state is not None and node.state.role == _LEADER]
        return [state.config.node_id for state in sorted(states, key=lambda state: -state.current_term)]

    def _log_limit(self, server: int) -> int:
        """Return a server's ``max_log_entries``. The limits differ, so that the snapshots do too."""
        limit = self.settings.snapshot_every
        return limit if server % 2 else min(limit, max(2, limit // 2 - 1))

    def _disk(self, server: int) -> Persistent:
        """Return what a server would restart with. In a part without crashes, nothing needs saving."""
        known = self.servers.get(server)
        if known is None:
            return Persistent(0, None, self._first_snapshot, [])
        return known.saved if self._crashes else known.seen

    # --- steps ----------------------------------------------------------------------------------------------

    def start(self, node: Node) -> None:
        settings, me = self.settings, node.node_id
        config = Config(node_id=me, voters=(), seed=settings.seed, election_ticks=settings.election_ticks)
        self.current = self.servers[me] = server = Incarnation(self, config, self.ids, self._disk(me))
        node.state, node.apply_end = server.state, self.now
        self.invariants.restarted(me, server.state)
        if self._trace is not None:
            self._trace.step(self.now, None, raft.NO_EFFECTS, server.state)
        self._run(node, None, Incarnation.start, self._server_class, self._log_limit(me))

    def shut_down(self, node: Node, reason: str) -> None:
        """Stop a server until it is started explicitly."""
        if self._trace is not None and node.state is not None:
            self._trace.stopped(self.now, node.node_id, reason)
        self.stop(node, 0)

    def step(self, node: Node, event: Event) -> None:
        if type(event) is Receive:
            self._delivered += 1
            if self._delivered > min(_MAX_MESSAGES, self._last_change + _MAX_IDLE_MESSAGES):
                text = f"{self._delivered} messages so far, the last one to n{node.node_id}"
                raise RuleViolation("storm", text)
            self._run(node, event, Incarnation.receive, event.message)
        elif type(event) is Tick and self.servers[node.node_id].tick():
            self._run(node, event, Incarnation.expire_timer)

    def _run(self, node: Node, event: Event | None, method: Any, *arguments: object) -> None:
        """Call a method of a running server, check the outcome and start the effects."""
        self.current = server = self.servers[node.node_id]
        self.steps += 1
        before, was, resets, saves = server.state, server.seen, server.timer_resets, server.saves
        entries = None
        try:
            method(server, *arguments)
            entries = server.observe()
        finally:
            if self._trace is not None:
                self._trace.handled(self.now, event, server, before, was, entries or ())
        node.state = after = server.state
        if entries is not None:
            self._last_change = self._delivered
            self.rules.changed(server, before, was, entries)
        if server.received is not None:
            self.rules.received(server, before, server.timer_resets != resets)
            server.received = None
        elif type(event) is Tick:
            self.rules.timer_expired(server, before)
        while self._responses:
            self.rules.clients.responded(server, *self._responses.pop(0))
        if server.saves != saves and self.faults and self._crashes_after_save(node):
            return
        if server.outbox:
            self._send_all(server)
        if entries is None:
            return
        if server.seen.snapshot.last_index > server.applied:
            self._run(node, raft.SnapshotInstalled(server.seen.snapshot.last_index), Incarnation.restore)
        if after.commit_index > before.commit_index and node.state is not None:
            self._schedule_apply(node, after.commit_index)
        if after.role == _LEADER != before.role:
            self._elected(node)

    def _crashes_after_save(self, node: Node) -> bool:
        """Possibly crash a server after it has saved, and before its messages leave."""
        action = self.choices.write(node.node_id, self.now)
        if action is None or action.act != ActionKind.CRASH_WRITE:
            return False
        self.note(action)
        self._crash(node, action)
        return True

    def _send_all(self, sender: Incarnation) -> None:
        envelopes, sender.outbox = sender.outbox, []
        if self.faults and LabAction.REPLAY in self.acts:
            for envelope in envelopes:
                self.history.setdefault(sender.me * 16 + envelope.to, []).append((self.now, envelope))
        self._send(sender.me, cast(Any, envelopes))  # the network reads only ``to``

    def _applied(self, node: Node, index: int) -> None:
        server, limit = self.servers[node.node_id], self._log_limit(node.node_id)
        while server.applied < index and node.state is not None:
            self._run(node, Applied(server.applied + 1), Incarnation.apply_next)
            kept = server.applied - server.seen.snapshot.last_index
            if limit and kept > limit:
                text = f"the log of n{server.me} holds {kept} applied entries; max_log_entries is {limit}"
                raise RuleViolation("log size", text)

    def _jump_clock(self, node: Node, ticks: int) -> None:
        self._run(node, _TICK, Incarnation.expire_timer)

    # --- requests -------------------------------------------------------------------------------------------

    def propose(self, leader: int) -> str:
        """Give a leader a new command, and return it."""
        self._proposals += 1
        command = str(self._proposals)
        self._run(
            self.nodes[leader], raft.Propose((label(command),)), Incarnation.call, "on_command", command
        )
        return command

    def call(self, leader: int, client: int, operation: str, key: str, lost: bool = False) -> None:
        """Let a client retry its pending call at a leader, or start the given one if it has none."""
        call = self.clients.pending.get(client)
        verb = "calls" if call is None else "retries"
        call = call or self.clients.begin(client, operation, key)
        call.loses_responses = lost
        self._request(leader, call.request, f"client {client} {verb} {describe_request(call.request)}")

    def _request(self, leader: int, request: Request, text: str) -> None:
        if self._trace is not None:
            self._trace.client(self.now, text, leader)
        node = self.nodes[leader]
        if request.operation == "get" and LabAction.READ in self.acts:
            self.rules.clients.reading(self.servers[leader], request, self.steps + 1)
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
            return
        if self._trace is not None:
            self._trace.response(request, None if call.loses_responses else result)
        self.rules.clients.responding(sender, request, result)
        if self.settings.strict:
            self._responses.append((request, result))
        if not call.loses_responses:
            self.clients.finish(call, result)

    def reconfigure(self, leader: int, server: int) -> None:
        """Ask a leader to add a server, or to remove it if it is in the leader's latest configuration."""
        members = self.servers[leader].members
        if server in members and len(members) <= MIN_MEMBERS:
            return
        kind = raft.ChangeKind.REMOVE if server in members else raft.ChangeKind.ADD_VOTER
        event = raft.ProposeConfChange(raft.ConfChange((raft.Change(kind, server),)))
        handler = "on_remove_server" if server in members else "on_add_server"
        self._run(self.nodes[leader], event, Incarnation.call, handler, server)

    # --- actions --------------------------------------------------------------------------------------------

    def perform(self, action: Action) -> None:
        act = action.act
        if act == LabAction.SPLIT:
            self.note(action)
            self._split(unpack_groups(action.amount, self.ids))
        elif act == LabAction.REPLAY:
            self._replay(action)
        elif act == LabAction.PROBE:
            self._probe(action)
        elif act != ActionKind.PROPOSE and act < LabAction.SPLIT:
            super().perform(action)
        else:
            for _ in range(max(1, action.amount) if act == ActionKind.PROPOSE else 1):
                ready = [each for each in self.leaders() if self.nodes[each].paused_until <= self.now]
                if ready:
                    self._ask(min(ready, key=lambda each: (each - action.node) % len(self.ids)), action)

    def _ask(self, leader: int, action: Action) -> None:
        if action.act == ActionKind.PROPOSE:
            self.propose(leader)
        elif action.act == LabAction.CALL:
            self.call(leader, action.extra, *unpack_call(action.amount))
        elif action.act == LabAction.RECONFIGURE:
            self.reconfigure(leader, action.amount)
        elif writes := [call.request for call in self.clients.calls if call.request.value]:
            request = writes[-1 - action.amount % len(writes)]
            text = f"a delayed copy of client {request.client}'s {describe_request(request)} arrives"
            self._request(leader, request, text)

    def _split(self, groups: list[list[int]]) -> None:
        for group in groups:
            for sender in group:
                for to in self.ids:
                    self.links.cut_until[sender * 16 + to] = 0 if to in group else _FOREVER

    def _replay(self, action: Action) -> None:
        """Deliver an old message. To its receiver, this is a message or a duplicate with a long delay."""
        sent = self.history.get(action.node, [])
        position = bisect_right(sent, action.amount, key=lambda each: each[0]) - 1 - action.extra
        if position >= 0:
            self._deliver(action, sent[position][1])

    def _probe(self, action: Action) -> None:
        """Deliver a request that a leader could send now, whether or not this solution would.

        A leader that always sends the rest of its log hides mistakes of its followers, and its own in figure
        8. The request is InstallSnapshot if the leader has discarded the entries.
        """
        (leader, to), previous = divmod(action.node, 16), action.amount
        if leader not in self.leaders() or to not in self.ids:  # the shrinker has changed the run
            return
        state, (term, _, snapshot, log) = self.servers[leader].state, self.servers[leader].seen
        # A leader may rely on saving its entries before it sends them.
        disk = self._disk(leader)
        log = [entry for at, entry in enumerate(log, snapshot.last_index + 1) if disk.holds(at, entry.term)]
        position = previous - snapshot.last_index
        if position < 0:
            self._deliver(action, Envelope(leader, to, InstallSnapshot(term, snapshot), 0, 0))
        elif position <= len(log):
            entries = tuple(log[position : position + action.extra])
            request = AppendEntries(term, previous, state.log.term_at(previous), entries, state.commit_index)
            self._deliver(action, Envelope(leader, to, request, 0, 0))

    def _deliver(self, action: Action, envelope: Envelope) -> None:
        """Deliver a message now. A link that is cut works for this one message, and the trace shows that."""
        node, link = self.nodes[envelope.to], envelope.sender * 16 + envelope.to
        if node.state is not None and node.paused_until <= self.now:
            if self._trace is not None:  # an earlier partition must be recorded with this link cut
                self._trace.update(self.now)
            cut_until, self.links.cut_until[link] = self.links.cut_until[link], 0
            self.note(action)
            self.step(node, Receive(cast(Any, envelope)))
            self.links.cut_until[link] = cut_until
            if self._trace is not None:
                self._trace.update(self.now)
