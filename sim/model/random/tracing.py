"""Record a schedule's run as a trace for ``tercet trace`` and its player.

The format is that of ``core.trace``: every step of every node, and a note wherever an action takes effect. A
trace recorded with a planted bug fails verification against the production core at the first differing step.
"""

from __future__ import annotations

from itertools import product

from msgspec.structs import replace

from tercet.core.raft import Effects, Event, RaftState
from tercet.core.trace import Conditions, Header, Note, TraceEncoder

from .schedule import (
    MESSAGE_FAULTS,
    Action,
    ActionKind,
    Schedule,
    Settings,
    describe_action,
    link_ends,
    link_number,
)
from .search import SearchResult, replay
from .world import World

_NOTE_KINDS = {
    ActionKind.PROPOSE: "client",
    ActionKind.READ: "client",
    ActionKind.CRASH: "crash",
    ActionKind.CRASH_WRITE: "crash",
    ActionKind.FINALE: "heal",
}


class ScheduleRecorder:
    """Records a run of a ``World``. ``chunks`` holds the encoded trace so far.

    The state of the links and nodes is read for every record, so the trace includes a change of any origin.
    """

    _world: World

    def __init__(self, settings: Settings, *, program: str, world: str, comment: str) -> None:
        self._encoder = TraceEncoder()
        members = tuple((node, f"n{node}") for node in range(1, settings.nodes + 1))
        header = Header(program=program, world=world, seed=settings.seed, members=members, comment=comment)
        self.chunks = [self._encoder.begin(header)]
        self._updated_us = 0
        self._announced_fault: Note | None = None  # the last record, if it announces a fault or its end

    def attach(self, world: World) -> None:
        self._world = world

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        self.update(now_us)
        self.chunks.append(self._encoder.record(now_us * 1000, event, effects, state))

    def annotate(self, now_us: int, text: str, node: int = 0) -> None:
        """Add a note that is not a fault, such as a violation."""
        self._note(now_us, "other", text, node)

    def note(self, now_us: int, action: Action) -> None:
        """Record that an action takes effect. A message fault is attributed to the sender."""
        act = ActionKind(action.act)
        node = action.node
        if act in (ActionKind.PARTITION, ActionKind.FINALE):
            node = 0  # the note concerns several nodes
        elif act in MESSAGE_FAULTS:
            node, _ = link_ends(action.node)
        self._note(now_us, _NOTE_KINDS.get(act, "fault"), describe_action(action), node)

    def _note(
        self, now_us: int, kind: str, text: str, node: int = 0, arguments: tuple[str, ...] = ()
    ) -> None:
        """Record a note. If it announces a fault or its end, the next ``update`` adds the new conditions."""
        self.update(now_us)
        note = Note(node, now_us * 1000, kind, text, arguments)
        self.chunks.append(self._encoder.encode(note))
        if kind in ("fault", "crash", "heal"):
            self._announced_fault = note

    def update(self, now_us: int) -> None:
        """Record every change of the cut links and of the stopped nodes up to ``now_us``, at its own time."""
        self._add_conditions_to_fault_note()
        # Cuts and pauses expire without an event.
        end_times_us = {*self._world.links.cut_until, *(node.paused_until for node in self._world.nodes)}
        expirations = sorted(end for end in end_times_us if self._updated_us < end < now_us)
        for time_us in (*expirations, now_us):
            change = self._encoder.update(time_us * 1000, self._conditions(time_us))
            if change:
                self.chunks.append(change)
        self._updated_us = now_us

    def _add_conditions_to_fault_note(self) -> None:
        """If the last record announces a fault or its end, encode it again with the resulting conditions.

        The world announces an action before it performs it, so the conditions were not known at first.
        """
        if self._announced_fault is None:
            return
        note = replace(self._announced_fault, conditions=self._conditions(self._updated_us))
        self.chunks[-1] = self._encoder.encode(note)
        self._announced_fault = None

    def _conditions(self, time_us: int) -> Conditions:
        """Return the nodes that are down now, and the pauses and cuts that last beyond ``time_us``."""
        nodes = self._world.nodes[1:]
        cut_until = self._world.links.cut_until
        node_ids = [node.node_id for node in nodes]
        # A node that has not started yet has no state either, but it has never crashed and is not down.
        down = {node.node_id for node in nodes if node.state is None and node.start_count > 0}
        down.update(self._encoder.conditions.down)  # a node is down until its start is recorded
        paused = [node.node_id for node in nodes if node.paused_until > time_us and node.node_id not in down]
        cut = [link for link in product(node_ids, node_ids) if cut_until[link_number(*link)] > time_us]
        return Conditions(down=tuple(sorted(down)), paused=tuple(paused), cut=tuple(cut))


def trace_schedule(schedule: Schedule, comment: str = "") -> tuple[SearchResult, bytes]:
    """Replay ``schedule`` and record it.

    Args:
        comment: Text for the header, e.g. the command that reproduces the run.

    Returns:
        The result and the encoded trace, which ends at the violation if there is one.
    """
    recorder = ScheduleRecorder(
        schedule.settings, program="tercet explore", world="explored", comment=comment
    )
    outcome = replay(schedule, recorder)
    if not outcome.valid:
        recorder.annotate(outcome.virtual_us, f"{outcome.rule}: {outcome.text}")
    return outcome, b"".join(recorder.chunks)
