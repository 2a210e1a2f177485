"""A leader's evaluator and the members that apply its entries, without Raft or Trio."""

from __future__ import annotations

import json
from contextlib import suppress
from decimal import localcontext
from math import inf
from typing import Any

import msgspec

from tercet.core.auth.values import Identity
from tercet.core.command import Command, encode_command
from tercet.core.machine import Machine
from tercet.core.raft.types import Entry
from tercet.net.statemachine.calls.crash_guard import CrashGuard
from tercet.net.statemachine.calls.idempotency import RETENTION_SECONDS
from tercet.net.statemachine.calls.requests import Action, Calls, Request
from tercet.net.statemachine.classes.definition import Definition, definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evaluator.batch import Batch, Progress
from tercet.net.statemachine.evaluator.evaluator import Evaluator
from tercet.net.statemachine.evolution.compatibility import contents_of, why_unreadable
from tercet.net.statemachine.rows.layout import Time
from tercet.net.world import InlineUserCode
from tercet.sim.testbed.world import SimulatedWorld


class Harness:
    """One state machine on a leader. ``member`` applies every entry, and ``backend`` holds its rows."""

    def __init__(self, machine: type[Any], writes_max: int = 1 << 20) -> None:
        self.member = Machine()
        self.backend: dict[bytes, bytes] = {}
        self.time = 1000.0
        self.room = inf
        self.quota_bytes = inf
        self.restarts_daily = False  # its monotonic clock then never shows that a key has expired
        self.user_code = InlineUserCode()
        self._writes_max = writes_max
        assert not self.deploy(machine)

    def deploy(self, machine: type[Any]) -> str:
        """Elect a leader with this class, and activate it if necessary. Return why that has failed, or ""."""
        self.definition = definition_of(machine)
        self.restart()
        name = self.definition.name
        batch = self.run(activations=[] if self.evaluator.serves(name) else [self.definition])
        return batch.problems.get(name, "")

    def why_unreadable(self, machine: type[Any], writes_max: int = 1 << 20) -> str:
        """Return why a class cannot read the applied state, or ""."""
        name = self.definition.name
        active = self.evaluator.schemas[name]
        contents = contents_of(self.member.custom.groups, name, active)
        return why_unreadable(definition_of(machine).candidate(writes_max), name, active, contents)

    def restart(self) -> None:
        """Load the rows from the backend, check that they equal those in memory, and start a new term."""
        old, self.member = self.member, Machine()
        self.member.applied_index, self.member.applied_term = old.applied_index, old.applied_term + 1
        self.member.store = old.store
        for key, value in sorted(self.backend.items()):
            self.member.custom.load(key, value)
        assert self.member.custom.groups == old.custom.groups
        definitions = {self.definition.name: self.definition}
        self.guard = CrashGuard(self.user_code, "commands", lambda: self.time)
        self.evaluator = Evaluator(definitions, self.member.custom, self._writes_max, lambda: 0.0, self.guard)

    def run(self, *requests: Progress, activations: list[Definition] | None = None) -> Batch:
        """Evaluate and apply one entry."""
        time = Time(self.time, self.evaluator.time.shift)
        key_cutoff = -inf if self.restarts_daily else self.time - RETENTION_SECONDS
        batch = Batch(time, 0.0, self.room, requests, activations or [], key_cutoff, self.quota_bytes)
        batch.revision = self.member.revision
        batch.presence = self.evaluator.presence.read_updates(self.member.store)
        job, outcome = self.evaluator.evaluate(batch), None
        with suppress(StopIteration), localcontext():
            while True:
                outcome = job.send(outcome).run()  # type: ignore[arg-type]
        term, index = self.member.applied_term, self.member.applied_index + 1
        payload = msgspec.msgpack.encode(self.evaluator.take_entry(term, index, 0))
        entry = Entry(term=term, index=index, data=encode_command(Command.MACHINE_WRITES, 1, index, payload))
        assert self.member.apply(entry).error is None
        if batch.evidence is not None:
            self.guard.on_committed(batch.evidence)
        for (_, key), value in self.member.take_changes().items():
            self.backend.pop(key, None)
            if value is not None:
                self.backend[key] = value
        for name, rows in self.evaluator._rows.items():
            assert rows == self.member.custom.groups.get(name, {}) or name == "*last"
        return batch

    def request(self, calls: Calls, user: str = "", action: Action = Action.CALL) -> list[Any]:
        """Run a request to its end, and return the decoded result or the ``Failure`` of each call."""
        progress = Progress(Request(Identity(user, 0), [calls], 0, action=action))
        if (due := self.evaluator.next_due) is not None and due <= self.time:
            self.run()
        while not progress.is_complete:
            self.run(progress)
        found = progress.outcomes[0] if progress.outcomes else []
        return [one if isinstance(one, Failure) else json.loads(one) for one in found]

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a command or a query, and return its result or its ``Failure``."""
        return self.request(Calls(self.definition.name, method, [json.dumps(arguments)]))[0]

    def rewrite(self, entries: int = 1000) -> None:
        """Evaluate up to this many entries, while a rewrite or a timer is due within a second."""
        for _ in range(entries):
            if self.evaluator.next_due is None or self.evaluator.next_due > self.time + 1:
                return
            self.time = max(self.time, self.evaluator.next_due)
            self.run()

    def state(self) -> dict[str, dict[bytes, bytes]]:
        """Return a copy of the rows of the fields, timers and events."""
        return {name: dict(rows) for name, rows in self.member.custom.groups.items() if name[0] != "*"}


def world_for_broken_class(members: int, machine: type[Any], seed: int = 1) -> SimulatedWorld:
    """Return a world in which a member only logs the exception of an upgrade, as a real one does."""
    world = SimulatedWorld(seed, members=members, machines=[machine])
    world._sim.on_unawaited_error = None
    return world
