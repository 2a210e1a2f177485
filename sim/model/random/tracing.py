"""Record a schedule's run as a trace for ``tercet trace`` and its player.

The format is that of ``core.trace``: every step of every node, and a note wherever an action takes effect. A
trace recorded with a planted bug fails verification against the production core at the first differing step.
"""

from __future__ import annotations

from tercet.core.raft import Effects, Event, RaftState
from tercet.core.trace import Header, TraceEncoder

from .schedule import Action, ActionKind, Schedule, Settings, describe_action, members_of
from .search import SearchResult, replay

__all__ = ["ScheduleRecorder", "trace_schedule"]

_KINDS = {
    ActionKind.PROPOSE: "client",
    ActionKind.READ: "client",
    ActionKind.CRASH: "crash",
    ActionKind.CRASH_WRITE: "crash",
    ActionKind.FINALE: "heal",
}


class ScheduleRecorder:
    """Records a run of a ``World``. ``chunks`` holds the encoded trace so far."""

    def __init__(self, settings: Settings, *, program: str, world: str, comment: str) -> None:
        self._encoder = TraceEncoder()
        members = tuple((node, f"n{node}") for node in range(1, settings.nodes + 1))
        header = Header(program=program, world=world, seed=settings.seed, members=members, comment=comment)
        self.chunks = [self._encoder.begin(header)]
        self._cuts: list[tuple[int, str]] = []  # active partitions: (end time, note text)

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        self._heal(now_us)
        self.chunks.append(self._encoder.record(now_us * 1000, event, effects, state))

    def annotate(self, now_us: int, text: str, node: int = 0) -> None:
        """Add a note that is not a fault, such as a violation."""
        self.chunks.append(self._encoder.note(now_us * 1000, "other", text, node))

    def note(self, now_us: int, action: Action) -> None:
        act = ActionKind(action.act)
        node = action.node if act not in (ActionKind.PARTITION, ActionKind.FINALE) else 0
        if act in (ActionKind.DROP, ActionKind.DUPLICATE, ActionKind.DELAY):
            node = action.node // 16
        kind, text = _KINDS.get(act, "fault"), describe_action(action)
        # use the nemesis's wording, which the player draws
        if act == ActionKind.PARTITION and not action.extra:
            text = f"partition {', '.join(f'n{each}' for each in members_of(action.node))}"
            self._cuts.append((now_us + action.amount, text))
        if act == ActionKind.FINALE:
            self._cuts = [(now_us, text) for _, text in self._cuts]
        self._heal(now_us)
        self.chunks.append(self._encoder.note(now_us * 1000, kind, text, node))

    def _heal(self, now_us: int) -> None:
        for cut in sorted(self._cuts):
            if cut[0] <= now_us:
                self._cuts.remove(cut)
                self.chunks.append(self._encoder.note(cut[0] * 1000, "heal", cut[1]))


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
