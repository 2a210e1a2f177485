"""The assembly of a simulated run: a world, a cluster with its checkers, a nemesis and a timeline.

Campaigns (``sim.run``), users' tests (``sim.testbed``) and the project's own tests all build their runs here.
They differ only in the main function that they pass to ``Simulation.run``.

Invariant: every member is checked from its first step until the end of the run. The only exception is a run
of a user's search, which is repeated with the checks if it fails (``Checkers.skip_members``).
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from functools import partial
from math import inf
from typing import Any, Final, TypeAlias, TypeVar

from msgspec.structs import replace

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Role, SnapshotInstalled

from .checkers.membership import MembershipChecker
from .checkers.suite import Checkers
from .cluster import Cluster, StepListener
from .common.objects import Component, ObjectId, component_of_module
from .common.violation import Checker, Violation
from .engine.seeds import SchedulerHook, stream
from .faults.catalog import KINDS, Fault, Trait
from .faults.fault_atlas import SimFaultAtlas
from .faults.nemesis import OperatorInjector
from .faults.operator import Operator
from .faults.sim_nemesis import SimNemesis
from .recording.coverage_marks import Marks
from .recording.timeline import (
    CheckerNoteEvent,
    ElectionEvent,
    FaultEvent,
    RestartEvent,
    SnapshotEvent,
    Timeline,
)
from .recording.trace_recorder import Recording
from .world.checkpoints import delayed_checkpoints
from .world.clock import EPOCH_NS
from .world.journal import Model
from .world.world import SimWorld

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")
NemesisFactory: TypeAlias = Callable[[Cluster, OperatorInjector, Timeline], SimNemesis]

_BOOT_SECONDS: Final = 10.0  # timeout for the first election
_FOUNDING_OPERATIONS: Final = 40  # on the disk or the network; about those of one founder
_POLL_SECONDS: Final = 0.05
_MEMBER_ID: Final = re.compile(r"\b[0-9a-f]{12,}\b")  # longer than any index or term


class Simulation:
    """One deterministic run. Call ``run`` once, and then read ``violations``.

    Example::

        async def main():
            await simulation.boot()
            simulation.nemesis.play(schedule)
            await simulation.sim.sleep(5.0)

        simulation = Simulation(seed, members=3)
        simulation.run(main)
        assert not simulation.violations()

    Args:
        seed: Determines all random choices.
        members: The initial size of the cluster, 0 to 9.
        has_peers: Start them with ``tercet.member(peers=...)`` instead of etcd's flags.
        options: ``MemberConfig`` fields for all members.
        upgrade: Fields that change in a rolling restart.
        listeners: Called after every step of every member, after the checkers.
        trace: Receives the encoded trace of all members (``core.trace``) incrementally. None records none.
        full_log: Store every record of the engine in ``Engine.log``.
        scheduler_hook: See ``Engine``.
        file_system: The crash model of all disks (``sim.world.journal``). None: the seed chooses.
        epoch_ns: The wall time at virtual time 0, since 1970.
        make_nemesis: Creates the nemesis.
        probes: Also check the Raft core on steps that the run does not take (``checkers.raft_probes``).
        hypothetical: See ``Checkers``.
        slow_checkpoints: The seed may let the members' checkpoints take time (``sim.world.checkpoints``).
    """

    def __init__(
        self,
        seed: int,
        *,
        members: int,
        has_peers: bool = False,
        options: Mapping[str, Any] | None = None,
        upgrade: Mapping[str, Any] | None = None,
        listeners: tuple[StepListener, ...] = (),
        trace: Callable[[bytes], None] | None = None,
        full_log: bool = False,
        scheduler_hook: SchedulerHook | None = None,
        file_system: Model | None = None,
        epoch_ns: int = EPOCH_NS,
        make_nemesis: NemesisFactory = SimNemesis,
        probes: bool = True,
        hypothetical: bool = True,
        slow_checkpoints: bool = False,
    ) -> None:
        """Assemble the parts. No member starts before ``boot``."""
        #: The hosts, the network and the virtual clock.
        self.sim = SimWorld(
            seed, full_log=full_log, scheduler_hook=scheduler_hook, file_system=file_system, epoch_ns=epoch_ns
        )
        # Counts the coverage marks that the steps of each member hit.
        marks = Marks(lambda name, mark: self.sim.host_of(name).count(mark))
        #: The events of the run.
        self.timeline = Timeline(lambda: self.sim.now, self.add_to_trace)
        self.sim.on_lifecycle = self.timeline.on_lifecycle
        #: The members, including those that programs embed.
        self.cluster: Cluster = Cluster(
            self.sim,
            members,
            listeners=(marks, _MemberEvents(self.timeline), *listeners),
            options={"bcrypt_cost": 4, **(options or {})},  # the lowest cost, to save CPU time
            upgrade=upgrade,
        )
        if has_peers:
            self.cluster.peers = self.cluster.names
            self.cluster.on_registered.append(MembershipChecker(self.cluster, self.report).on_start)
        #: Writes the trace, or is None.
        self.recording = None if trace is None else Recording(self.cluster, trace)
        note = partial(self.timeline.note, event_type=CheckerNoteEvent)
        #: Observe every step of the members, and the calls of their clients.
        self.checkers = Checkers(self.cluster, note, probes=probes, hypothetical=hypothetical)
        #: Performs the administrative faults, such as membership changes.
        self.operator = Operator(self.sim, self.cluster, SimFaultAtlas(self.sim, self.cluster))
        #: Injects faults.
        self.nemesis = make_nemesis(self.cluster, self.operator, self.timeline)
        #: When ``boot`` returned, in virtual ns.
        self.began = 0
        #: The violations that ``checkers`` lacks: crashes, and those of ``report``.
        self._reported: list[Violation] = []
        self._checkpoints = delayed_checkpoints(seed) if slow_checkpoints else nullcontext()

    def run(self, main: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run ``await main(*args)``, stop all programs, and finish the checks.

        Raises:
            BaseException: Whatever ``main`` or the engine has raised. ``violations`` is valid after any
                ``Exception``.
        """
        with self.checkers.observing(), self._checkpoints:
            try:
                result = self.sim.run(main, *args)
            except Exception:
                self.checkers.finish()
                raise
            finally:
                if self.recording is not None:
                    self.recording.flush()
            self.checkers.finish()
        return result

    async def boot(self, fault: str = "") -> None:
        """Start the members, and wait for their first leader. If there is none, report a violation.

        Args:
            fault: A kind of fault for some members, which the seed chooses, as they start; "" for none.
        """
        cluster = self.cluster
        cluster.start()
        if fault:
            rng = stream(self.sim.seed, "founding")
            targets = rng.sample(cluster.names, rng.randint(1, len(cluster.names)))
            faults = [Fault(0, fault, 0, (name,), rng.randint(1, _FOUNDING_OPERATIONS)) for name in targets]
            for number in list(map(self.nemesis.begin, faults)):
                await self.sim.sleep(rng.uniform(0, 2))
                self.nemesis.end(number or 0)
        deadline = self.sim.now + _BOOT_SECONDS
        while cluster.names and (cluster.leader() is None or not cluster.is_settled()):
            if self.sim.now > deadline or self.sim.failures:
                detail = f"no leader within {_BOOT_SECONDS:g} s of starting"
                election = ObjectId.component(Component.ELECTION)
                self.report(Violation(Checker.LIVENESS, "first election", detail, objects=(election,)))
                break
            await self.sim.sleep(_POLL_SECONDS)
        self.began = self.sim.engine.now

    def add_to_trace(self, kind: str, text: str) -> None:
        """Add a note to the trace, if there is one. See ``Recording.note``."""
        if self.recording is not None:
            self.recording.note(kind, text)

    # -- results ----------------------------------------------------------------------------------

    def report(self, violation: Violation) -> None:
        """Add a violation that the main function has found."""
        self._reported.append(violation)

    def explains(self, when: int, host: str, error: BaseException) -> bool:
        """Return whether an injected fault explains why a program exited at ``when`` (virtual ns)."""
        if host in self.cluster.hosts and self.destructive_faults():
            return True
        return self.nemesis.expects(error) or self.operator.atlas.expects(when, host, error)

    def destructive_faults(self) -> list[str]:
        """Return the kinds of fault that have fired on a member and may have destroyed acknowledged data."""
        # The faults of a workload's own proxy have fired too, but are not in ``KINDS``.
        scheduled = self.nemesis.fired.keys() & KINDS.keys()
        destructive = [kind for kind in scheduled if Trait.DESTRUCTIVE in KINDS[kind].traits]
        members = {*self.cluster.names, *self.cluster.replicas}
        return [
            event.fault
            for event in self.timeline.events
            if isinstance(event, FaultEvent)
            and event.fault in destructive
            and not members.isdisjoint(event.targets)
        ]

    def report_crashes(self) -> None:
        """Report each program that has exited with an exception, unless a fault explains it."""
        for when, host, error in self.sim.failures:
            if not self.explains(when, host, error):
                self.report(_crash(host, when / 1e9, error))
        self.sim.failures.clear()

    @property
    def has_failed(self) -> bool:
        """Whether a violation has been found so far."""
        return bool(self._reported) or self.checkers.failed

    def violations(self) -> list[Violation]:
        """Return the violations, earliest first, with members' names in place of their IDs.

        Call it after ``run``. Each checker contributes its first violation.
        """
        violations = [*self.checkers.violations(), *self._reported, *self.operator.atlas.violations]
        violations.sort(key=lambda violation: inf if violation.seconds is None else violation.seconds)
        return [self._with_names(violation) for violation in violations]

    def _with_names(self, violation: Violation) -> Violation:
        """Replace the decimal and hexadecimal IDs of members with their names."""
        names = {}
        for member_id, name in self.cluster.known_names().items():
            names[str(member_id)] = name
            names[f"{member_id:x}"] = name

        def with_names(text: str) -> str:
            return _MEMBER_ID.sub(lambda number: names.get(number[0], number[0]), text)

        texts = {field: with_names(getattr(violation, field)) for field in ("detail", "expected", "seen")}
        return replace(violation, **texts)


class _MemberEvents:
    """A ``cluster.StepListener`` that adds elections, restarts and snapshots to the timeline."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        #: The latest term in which each host that has started was the leader; 0 if there is none.
        self._last_led_terms: dict[str, int] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Add an event if the step is a restart, installs a snapshot, or is a leader's first in its term."""
        timeline = self._timeline
        if event is None:
            has_run = name in self._last_led_terms
            self._last_led_terms[name] = 0
            if has_run:
                entries = state.log.last_index - state.log.base_index
                timeline.add(RestartEvent(at=timeline.now(), host=name, entries=entries))
        elif type(event) is SnapshotInstalled:
            timeline.add(SnapshotEvent(at=timeline.now(), host=name, index=state.log.base_index))
        is_new_leader = state.role == Role.LEADER and self._last_led_terms.get(name) != state.current_term
        if is_new_leader:
            self._last_led_terms[name] = state.current_term
            timeline.add(ElectionEvent(at=timeline.now(), host=name, term=state.current_term))


def _crash(host: str, seconds: float, error: BaseException) -> Violation:
    """Describe an uncaught exception. Exceptions of different types count as different bugs."""
    first = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    rule = f"uncaught {type(first).__name__}"
    keys = [ObjectId.key(value) for value in first.args if isinstance(value, bytes)]  # as in a KeyError
    objects = (*keys, ObjectId.component(_component_that_raised(first), host))
    return Violation(Checker.CRASH, rule, _describe(error), host, seconds, objects=objects)


def _component_that_raised(error: BaseException) -> Component:
    """Return the component of the innermost frame of a traceback that belongs to a specific component.

    ``SERVER`` is the default for all other modules, so it is the result only if no frame has another one.
    """
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    components = map(component_of_module, reversed(modules))
    return next((component for component in components if component != Component.SERVER), Component.SERVER)


def _describe(error: BaseException) -> str:
    """Format the leaf exceptions and their types on one line."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(_describe(inner) for inner in error.exceptions)
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    where = "" if frame is None else f" at {frame.tb_frame.f_globals.get('__name__')}:{frame.tb_lineno}"
    return f"{type(error).__name__}: {error}{where}"
