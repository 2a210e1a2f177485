"""Record a schedule's run as a trace for ``tercet trace`` and its player.

The format is that of ``core.trace``: every step of every node, and a note wherever an action takes effect. A
trace recorded with a planted bug fails verification against the production core at the first differing step.
"""

from __future__ import annotations

from msgspec.structs import replace

from tercet.core.raft import Effects, Event, RaftState
from tercet.core.trace import Conditions, Header, Note, TraceEncoder

from .schedule import Action, ActionKind, Schedule, Settings, describe_action
from .search import SearchResult, replay
from .world import World

__all__ = ["ScheduleRecorder", "trace_schedule"]

_KINDS = {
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
        self._fault: Note | None = None  # the last record, if it announces a fault or its end

    def attach(self, world: World) -> None:
        self._world = world

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        self.update(now_us)
        self.chunks.append(self._encoder.record(now_us * 1000, event, effects, state))

    def annotate(self, now_us: int, text: str, node: int = 0) -> None:
        """Add a note that is not a fault, such as a violation."""
        self._note(now_us, "other", text, node)

    def note(self, now_us: int, action: Action) -> None:
        act = ActionKind(action.act)
        node = action.node if act not in (ActionKind.PARTITION, ActionKind.FINALE) else 0
        if act in (ActionKind.DROP, ActionKind.DUPLICATE, ActionKind.DELAY):
            node = action.node // 16
        self._note(now_us, _KINDS.get(act, "fault"), describe_action(action), node)

    def _note(
        self, now_us: int, kind: str, text: str, node: int = 0, arguments: tuple[str, ...] = ()
    ) -> None:
        self.update(now_us)
        note = Note(node, now_us * 1000, kind, text, arguments)
        self.chunks.append(self._encoder.encode(note))
        if kind in ("fault", "crash", "heal"):
            self._fault = note

    def update(self, now_us: int) -> None:
        if self._fault is not None:  # the world announces an action first, and performs it afterward
            conditions = self._conditions(self._updated_us)
            self.chunks[-1] = self._encoder.encode(replace(self._fault, conditions=conditions))
            self._fault = None
        # Cuts and pauses expire without an event.
        ends = {*self._world.links.cut_until, *(node.paused_until for node in self._world.nodes)}
        for time_us in (*sorted(end for end in ends if self._updated_us < end < now_us), now_us):
            if change := self._encoder.update(time_us * 1000, self._conditions(time_us)):
                self.chunks.append(change)
        self._updated_us = now_us

    def _conditions(self, time_us: int) -> Conditions:
        nodes = self._world.nodes
        cut_until = self._world.links.cut_until
        ids = range(1, len(nodes))
        down = {each for each in ids if nodes[each].incarnation and nodes[each].state is None}
        down.update(self._encoder.conditions.down)  # a node is down until its start is recorded
        return Conditions(
            down=tuple(sorted(down)),
            paused=tuple(each for each in ids if nodes[each].paused_until > time_us and each not in down),
            cut=tuple((one, other) for one in ids for other in ids if cut_until[one * 16 + other] > time_us),
        )


def trace_schedule(schedule: Schedule, comment: str = "") -> tuple[SearchResult, bytes]:
    """Replay ``schedule`` and record it.

    Args:
        comment: Text for the header, e.g. the command that reproduces the run.

    Returns:
        The result and the encoded trace, which ends at the violation if there is one.
    """
    recorder = ScheduleRecorder(
        schedule.settings, program="tercet sim explore", world="explored", comment=comment
    )
    outcome = replay(schedule, recorder)
    if not outcome.valid:
        recorder.annotate(outcome.virtual_us, f"{outcome.rule}: {outcome.text}")
    return outcome, b"".join(recorder.chunks)
