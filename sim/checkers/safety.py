"""Check the safety properties of the Raft paper's figure 3 at every step of a run, in virtual time order."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, ParamSpec

from msgspec.structs import replace

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, ReadIndex, Receive

from ..common.violation import Violation
from ..world.host import Process
from ..world.world import SimWorld
from .invariants import Invariants, RuleViolation

P = ParamSpec("P")


class _Step(NamedTuple):
    """A step that takes effect at ``due`` (virtual ns), after a blocking call."""

    due: int
    process: Process
    name: str
    event: object
    effects: object
    state: RaftState


def _unique_context(context: int, node_id: int) -> int:
    """Combine a read context, which is unique only on its member, with the member's 64-bit ID."""
    return context << 64 | node_id


class SafetyChecker:
    """Checks the members' Raft cores and records the first safety violation.

    A blocked member is simulated ahead of time. Its steps are checked when virtual time reaches them, and
    discarded if it dies first.

    Args:
        may_be_restored: Whether to accept the snapshot with which the first member starts as committed.
        hypothetical: Also check how a leader would respond to a read that nobody has requested.
    """

    def __init__(self, sim: SimWorld, *, may_be_restored: bool = False, hypothetical: bool = True) -> None:
        self._probes_reads = hypothetical
        self._may_be_restored = may_be_restored  # until the first member has started
        self.rounds: list[tuple[int, int]] = []  # confirmed reads: (requested, confirmed) in virtual ns
        self._read_requested_at: dict[int, int] = {}  # by read context
        self.violation: Violation | None = None
        self._invariants = Invariants()
        self._sim = sim
        self._deferred: list[_Step] = []
        self._last_states: dict[str, RaftState] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Check a step now or, if its member is blocked, once virtual time has reached it."""
        # A read can be requested or confirmed in a step that leaves the state unchanged, so this comes first.
        if type(event) is ReadIndex or (isinstance(effects, Effects) and effects.reads):
            self._check_reads(name, event, effects, state)
        if event is not None and self._last_states.get(name) is state:
            return  # most steps change nothing
        self._last_states[name] = state
        if self._deferred:
            self._check_deferred_steps(self._sim.engine.now)
        host = self._sim.host_of(name)
        if host.stalled_until > self._sim.engine.now and host.process is not None:
            self._deferred.append(_Step(host.stalled_until, host.process, name, event, effects, state))
        else:
            self._observe(name, event, effects, state)

    def _check_reads(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Record a requested read, and check that each confirmed one covers all earlier commits."""
        node_id = state.config.node_id
        if type(event) is ReadIndex:
            context = _unique_context(event.context, node_id)
            self._invariants.read_requested(node_id, context)
            self._read_requested_at[context] = self._sim.engine.now
        if not isinstance(effects, Effects):
            return
        for read in effects.reads:
            context = _unique_context(read.context, node_id)
            self.rounds.append((self._read_requested_at.get(context, 0), self._sim.engine.now))
            self._check(name, self._invariants.read_confirmed, node_id, context, read.read_index)

    def finish(self) -> Violation | None:
        """Check the remaining steps and return the run's first violation."""
        self._check_deferred_steps(self._sim.engine.now)
        return self.violation

    def _check_deferred_steps(self, now: int) -> None:
        """Check the deferred steps that are due by ``now``. Drop those whose process has died before them."""
        waiting = self._deferred
        self._deferred = []
        for step in sorted(waiting, key=lambda step: step.due):
            killed_at = step.process.ended
            if killed_at is None and step.due > now:
                self._deferred.append(step)
            elif killed_at is None or step.due <= killed_at:
                self._observe(step.name, step.event, step.effects, step.state)

    def _observe(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Pass a step to the invariants. The ``event`` None is the start of the member."""
        if event is None:
            if self._may_be_restored:
                self._may_be_restored = False
                self._invariants.restored(state.config.node_id, state)
            self._check(name, self._invariants.restarted, state.config.node_id, state)
        else:
            assert isinstance(effects, Effects)
            self._check(name, self._invariants.observe, state.config.node_id, state, effects)
            if type(event) is Receive and self._probes_reads:  # the core has received all due ticks
                self._probe_read(name, state)

    def _probe_read(self, name: str, state: RaftState) -> None:
        if self.violation:
            return
        self._check(name, self._invariants.probe_read, state.config.node_id, state)
        if self.violation is not None:
            self.violation = replace(self.violation, is_hypothetical=True)

    def _check(self, name: str, rule: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call ``rule`` and record its ``RuleViolation``, unless there is a violation already."""
        if self.violation:
            return
        try:
            rule(*args, **kwargs)
        except RuleViolation as violation:
            self.violation = violation.violation(name, self._sim.now)
