"""The liveness phase of a lab run: faults stop, and the cluster must do everything that the part requires.

A majority keeps running. With membership changes, these are the members of the latest committed
configuration, so a removed server cannot disrupt them (thesis 4.2.3). Each goal has a generous time limit,
because a correct server may send one entry per heartbeat and may lose many elections in a row.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from msgspec.structs import replace

from tercet.sim.checkers.invariants import RuleViolation

from ..random.schedule import ActionKind, members_of
from ..random.world import TICK_US
from .actions import CLIENTS, LabAction
from .adapter import names
from .clients import KEYS, describe_request
from .world import MIN_MEMBERS, LabWorld

__all__ = ["check_liveness"]

_TERM_TICKS = 600  # for one goal, unless the term changes
_MAX_TERMS = 150  # for one goal; a voter whose log is too short to win can raise the term again and again
_RETRY_TICKS = 3
_STEP_DOWN_TICKS = 5
_READER = CLIENTS + 1  # a client that has no call pending


def check_liveness(world: LabWorld) -> None:
    """Run the liveness phase. Raise ``RuleViolation`` if the cluster misses a goal."""
    phase = _Phase(world)
    acts = world.acts
    phase.wait("liveness", "elect no leader that all of them follow", phase.has_leader)
    if ActionKind.PROPOSE not in acts:
        phase.stay_stable()
        return
    if LabAction.READ in acts:  # before any write commits an entry of the new term
        phase.read_without_writes()
    phase.wait("replication", "do not all commit the leader's last entry", phase.is_replicated)
    if LabAction.CALL in acts:
        phase.serve_clients()
    if LabAction.RECONFIGURE in acts:
        phase.reconfigure()
        phase.commit()
        phase.keep_majority()
    phase.commit()


class _Phase:
    def __init__(self, world: LabWorld) -> None:
        self._world = world
        self._changes = LabAction.RECONFIGURE in world.acts
        action = world.choices.liveness_phase(world.now)
        chosen = tuple([each for each in members_of(action.node) if each in world.ids])
        if self._changes:
            chosen = self._members()
        elif 2 * len(chosen) <= len(world.ids):  # the shrinker has removed a server
            chosen = world.ids
        world.note(replace(action, node=sum(1 << each for each in chosen)))
        world.faults = False
        world.links.heal()
        world.drop_in_flight(lambda event: True)
        for node in world.nodes:
            node.paused_until = 0
        self._running: tuple[int, ...] = ()
        self._configuration = self._members()  # the one that ``_running`` was chosen for
        self._keep(chosen)

    def _members(self) -> tuple[int, ...]:
        return self._world.rules.configurations[-1][1]

    def _keep(self, servers: tuple[int, ...]) -> None:
        world = self._world
        self._running = servers
        for node in world.nodes[1:]:
            if node.node_id not in servers:
                is_member = node.node_id in self._configuration
                world.shut_down(node, "a majority must suffice" if is_member else "it is not a member")
            elif node.state is None:
                node.incarnation += 1
                world.start(node)

    def _leader(self) -> int:
        return next(iter(self._world.leaders()), 0)

    def _term(self) -> int:
        return max(self._world.servers[each].state.current_term for each in self._running)

    def wait(
        self, rule: str, failure: str, is_done: Callable[[], bool], ask: Callable[[int], None] | None = None
    ) -> None:
        """Run until ``is_done``. ``ask`` sends a request to the leader, and is repeated now and then."""
        world = self._world
        start, first = world.now, self._term()
        term, ticks = first, 0
        while not is_done():
            if self._term() != term:
                term, ticks = self._term(), 0
            if ticks >= _TERM_TICKS or term - first >= _MAX_TERMS:
                servers = names(self._running)
                text = f"{servers} are connected, but {failure} in {(world.now - start) // 1000} ms"
                raise RuleViolation(rule if term - first < _MAX_TERMS else "liveness", text)
            # The intervals grow, so that retries do not outpace a leader that sends one entry per heartbeat.
            if ask is not None and ticks % max(_RETRY_TICKS, 1 << ticks.bit_length() >> 1) == 0:
                if leader := self._leader():
                    ask(leader)
            ticks += 1
            world.run_until(world.now + TICK_US)
            if self._changes and self._members() != self._configuration:
                self._follow_configuration()

    def _follow_configuration(self) -> None:
        world, members = self._world, self._members()
        leader = self._leader()
        if leader and leader not in members and leader not in world.servers[leader].members:
            term = world.servers[leader].state.current_term
            world.run_until(world.now + _STEP_DOWN_TICKS * TICK_US + world.settings.apply_us)
            state = world.servers[leader].state
            applied = world.servers[leader].applied >= world.rules.configurations[-1][0]
            if leader in world.leaders() and state.current_term == term and applied:
                text = f"n{leader} still leads although the configuration {names(members)} is committed"
                raise RuleViolation("removed leader", text)
        self._configuration = self._members()
        self._keep(self._configuration)

    def keep_majority(self) -> None:
        """Stop all but a majority of the members. No change may be in progress."""
        members = self._members()
        rng = random.Random(self._world.settings.seed)
        self._keep(tuple(sorted(rng.sample(members, len(members) // 2 + 1))))

    def has_leader(self) -> bool:
        """Return whether all running servers follow one of them."""
        leader = self._leader()
        states = [self._world.servers[each].state for each in self._running]
        term = self._term()
        if self._changes:  # a leader sends nothing to a server whose removal is in progress
            return bool(leader) and self._world.servers[leader].state.current_term == term
        return bool(leader) and all(each.leader_id == leader and each.current_term == term for each in states)

    def stay_stable(self) -> None:
        """Check that a leader outlasts the longest election timeout. A late election may replace two."""
        world = self._world
        for _ in range(3):
            self.wait("liveness", "elect no leader that all of them follow", self.has_leader)
            leader, term = self._leader(), self._term()
            world.run_until(world.now + (2 * world.settings.election_ticks + 3) * TICK_US)
            if (self._leader(), self._term()) == (leader, term):
                return
        raise RuleViolation(
            "stable leader", f"leader n{leader} of term {term} was replaced although no fault was active"
        )

    def is_replicated(self) -> bool:
        """Return whether all servers have committed the entries of the leader's term."""
        if not (leader := self._leader()):
            return False
        servers = self._world.servers
        state = servers[leader].state
        return state.log.last_term != state.current_term or all(
            servers[each].state.commit_index >= state.log.last_index for each in self._running
        )

    def _call(self, client: int, operation: str, key: str, *, retries: bool = True) -> None:
        """Complete a client's pending call, or the given one if it has none.

        Args:
            retries: False retries only in a later term, provided that the leader has committed in its term.
        """
        world = self._world
        self.wait("liveness", "elect no leader", lambda: bool(self._leader()))
        state = world.servers[self._leader()].state

        def retry(leader: int) -> None:
            if retries or state.log.term_at(state.commit_index) != self._term():
                world.call(leader, client, operation, key)

        world.call(self._leader(), client, operation, key)
        world.run_until(world.now + 4 * world.settings.latency_us)
        if call := world.clients.pending.get(client):
            is_read = call.request.operation == "get" and LabAction.READ in world.acts
            self.wait(
                "no read response" if is_read else "no response",
                f"do not respond to client {client}'s {describe_request(call.request)}",
                lambda: client not in world.clients.pending,
                retry,
            )

    def read_without_writes(self) -> None:
        """Check that gets succeed, and that a leader needs at most one entry for any number of them."""
        world = self._world
        self._call(_READER, "get", KEYS[0])
        leader = self._leader()
        if not leader:
            return
        before = world.servers[leader].state
        self._call(_READER, "get", KEYS[1])
        after = world.servers[leader].state
        is_settled = before.log.last_term == before.current_term == after.current_term == self._term()
        log = after.log
        added = log.entries(max(log.base_index, before.log.last_index) + 1, log.last_index)
        if is_settled and any(not entry.data for entry in added):
            raise RuleViolation("read in log", f"leader n{leader} appends another no-op entry to serve a get")

    def serve_clients(self) -> None:
        """Complete all pending calls, and append to each key, whose value then reveals lost writes."""
        for client in sorted(self._world.clients.pending):
            self._call(client, "get", KEYS[0])
        self._call(1, "append", KEYS[0])
        # No message is lost now. A retry would hide a server that responds only when the next request comes.
        self._call(2, "append", KEYS[1], retries=False)
        self._call(CLIENTS, "get", KEYS[0], retries=False)

    def reconfigure(self) -> None:
        """Check that a server can be added or removed. Every other run removes the leader, if possible."""
        world = self._world
        self.commit()  # resolves a change that is in progress
        members = self._members()
        spare = [each for each in world.ids if each not in members]
        if spare and (len(members) == MIN_MEMBERS or world.settings.seed % 3 == 0):
            server = spare[0]
            self._keep((*members, server))
        else:
            server = (self._leader() if world.settings.seed % 2 else 0) or members[0]
        adds = server not in members
        leaving: list[int] = []  # the terms in which the server was asked to remove itself

        def ask(leader: int) -> None:
            if (server in world.servers[leader].members) != adds:
                world.reconfigure(leader, server)
                if leader == server:
                    leaving.append(world.servers[leader].state.current_term)

        def is_done() -> bool:
            node = world.servers[server]
            if self._members() != members:
                return True
            if node.state.current_term in leaving and server not in (*node.members, *world.leaders()):
                text = f"leader n{server} steps down before the configuration without it is committed"
                raise RuleViolation("removed leader", text)
            return False

        self._running = members  # the new server runs until the configuration changes
        failure = f"do not {'add' if adds else 'remove'} n{server}"
        self.wait("no change", failure, is_done, ask)

    def commit(self) -> None:
        """Check that a new command is committed, and that every running server learns this."""
        world = self._world
        commands: dict[tuple[int, int], bytes] = {}  # one for each leader and term
        committed, base = world.invariants.committed, len(world.invariants.committed)

        def ask(leader: int) -> None:
            key = (leader, world.servers[leader].state.current_term)
            if key not in commands:
                commands[key] = world.propose(leader).encode()

        def is_committed() -> bool:
            return any(entry.data in commands.values() for entry in committed[base:])

        self.wait("replication", "commit no new command", is_committed, ask)
        goal = len(committed)
        self.wait(
            "replication",
            f"do not all learn that entry {goal} is committed",
            lambda: all(world.servers[each].state.commit_index >= goal for each in self._running),
            ask,  # a new leader without a no-op entry needs a command to commit
        )
