"""Record a lab run as a trace: translate the lab's messages, steps and actions to those of the core."""

from __future__ import annotations

from typing import Any, cast

from tercet.core import raft
from tercet.core.raft import Effects, Event, RaftState

from ..random.schedule import Action, ActionKind, Settings
from ..random.tracing import ScheduleRecorder
from . import LAB_WORLD, OWN_MESSAGE
from .actions import LabAction, unpack_groups
from .adapter import Envelope, Incarnation, Persistent, members_in, to_entries
from .clients import describe_request
from .server import AppendEntries, AppendReply, InstallSnapshot, Request, RequestVote, Snapshot, VoteReply
from .student_code import Output

__all__ = ["LabRecorder"]

_MAX_TEXT = 200  # characters of a student's message or of a result


class LabRecorder(ScheduleRecorder):
    """Records a run of a ``LabWorld``, including what the servers print to ``output``.

    A step's ``committed`` is the entry for which ``on_apply`` runs. It stays empty unless ``applies`` is set,
    because the first parts have no state machine.
    """

    def __init__(self, settings: Settings, *, program: str, comment: str, applies: bool) -> None:
        super().__init__(settings, program=program, world=LAB_WORLD, comment=comment)
        self.output = Output()
        self._applies = applies
        self._ids = range(1, settings.nodes + 1)
        self._responses: list[str] = []  # of the current step

    def handled(
        self, now_us: int, event: Event | None, server: Incarnation, before: RaftState, was: Persistent,
        entries: tuple[raft.Entry, ...],
    ) -> None:  # fmt: skip
        """Record a step of a server whose state was ``before`` and ``was``. ``event`` is None for a start."""
        after, snapshot = server.state, server.seen.snapshot
        is_new = snapshot.last_index > was.snapshot.last_index
        installs = is_new and snapshot.last_index > server.applied
        log = after.log
        if installs:
            entries = log.entries(log.base_index + 1, log.last_index)
        soft = _soft_state(after)
        hard = _hard_state(after)
        applied = before.log.entries(event.index, event.index) if isinstance(event, raft.Applied) else ()
        members = raft.SnapshotMeta(log.last_index, log.last_term, tuple(sorted(server.members)))
        effects = Effects(
            hard_state=None if hard == _hard_state(before) else hard,
            entries=entries,
            send=tuple(map(self._message, server.outbox)),
            committed=applied if self._applies else (),
            soft_state=None if soft == _soft_state(before) else soft,
            install=_meta(snapshot) if installs else None,
            configuration=None if set(server.members) == set(members_in(was.log, was.snapshot)) else members,
        )
        if isinstance(event, raft.Receive):
            event = raft.Receive(self._message(cast(Envelope, event.message)))
        if event is not None or effects != raft.NO_EFFECTS:
            self.step(now_us, event or raft.Tick(), effects, after)
        if is_new and not installs:
            self.step(
                now_us, raft.SnapshotReady(_meta(snapshot), snapshot.last_index), raft.NO_EFFECTS, after
            )
        if printed := self.output.take().rstrip():
            self.annotate(now_us, f"prints: {_printable(printed)}", server.me)
        for text in self._responses:
            self.client(now_us, text, server.me)
        self._responses.clear()

    def client(self, now_us: int, text: str, server: int) -> None:
        """Record a client's call or result."""
        self._note(now_us, "client", _printable(text), server)

    def response(self, request: Request, result: str | None) -> None:
        """Record a response after the current step. ``result`` is None if the response is lost."""
        call = describe_request(request)
        if result is None:
            self._responses.append(f"the response to client {request.client}'s {call} is lost")
        else:
            self._responses.append(f'client {request.client} gets "{result[:_MAX_TEXT]}" from {call}')

    def note(self, now_us: int, action: Action) -> None:
        act, node = action.act, action.node
        if act == LabAction.SPLIT:
            groups = unpack_groups(action.amount, self._ids)
            sides = " | ".join(" ".join(f"n{each}" for each in group) for group in groups)
            if groups[1:]:
                self._note(now_us, "fault", "partition: {0}", arguments=(sides,))
            else:
                self._note(now_us, "heal", "all links work")
        elif act == LabAction.REPLAY:
            text = f"the network delivers an old message from n{node // 16} to n{node % 16}"
            self._note(now_us, "fault", text)
        elif act == LabAction.PROBE:
            text = f"the lab sends n{node % 16} a valid request on behalf of leader n{node // 16}"
            self._note(now_us, "fault", text)
        elif act == ActionKind.HURRY:
            both = f" and n{action.extra}" if action.extra not in (0, node) else ""
            self._note(now_us, "fault", f"the timer of n{node}{both} expires early")
        elif act in (ActionKind.CRASH, ActionKind.CRASH_WRITE):
            when = " after save(), before its messages leave" if act == ActionKind.CRASH_WRITE else ""
            self._note(now_us, "crash", f"n{node} crashes for {action.amount / 1000:g} ms{when}", node)
        else:
            super().note(now_us, action)
            if act == ActionKind.FINALE:
                self._note(now_us, "heal", "all links work")

    def stopped(self, now_us: int, node: int, reason: str) -> None:
        """Record that the liveness phase stops a server."""
        self._note(now_us, "crash", "{0} stops: {1}", node, (f"n{node}", reason))

    def _message(self, envelope: Envelope) -> raft.Message:
        message = envelope.message
        link: dict[str, Any] = {"sender": envelope.sender, "to": envelope.to}
        match message:
            case RequestVote(term, index, last_term):
                return raft.VoteRequest(**link, term=term, last_log_index=index, last_log_term=last_term)
            case VoteReply(term, granted):
                return raft.VoteReply(**link, term=term, vote_granted=granted)
            case AppendEntries(term, index, previous, entries, commit, number):
                return raft.AppendRequest(
                    **link, term=term, prev_log_index=index, prev_log_term=previous, leader_commit=commit,
                    entries=to_entries(entries, index + 1), session=number,
                )  # fmt: skip
            case AppendReply(term, success, index, number):
                return raft.AppendReply(**link, term=term, success=success, match_index=index, session=number)
            case InstallSnapshot(term, snapshot):
                return raft.SnapshotRequest(**link, term=term, meta=_meta(snapshot))
        try:
            text = repr(message)[:_MAX_TEXT]
        except Exception:
            text = type(message).__name__
        data = OWN_MESSAGE + text.encode(errors="replace")
        return raft.ProposeRequest(**link, term=0, entries=(data,))


def _hard_state(state: RaftState) -> raft.HardState:
    return raft.HardState(state.current_term, state.voted_for, state.commit_index)


def _soft_state(state: RaftState) -> raft.SoftState:
    return raft.SoftState(raft.Role(state.role), state.leader_id, state.current_term)


def _meta(snapshot: Snapshot) -> raft.SnapshotMeta:
    return raft.SnapshotMeta(snapshot.last_index, snapshot.last_term, snapshot.members)


def _printable(text: str) -> str:
    """Replace the characters that UTF-8 cannot encode."""
    return text.encode(errors="replace").decode()
