"""What-if branches: fork a trace and continue it on the Raft core with transcript commands.

The same functions run in the local server (``reports.player.server``) and in the browser.
"""

from __future__ import annotations

import base64
import zlib

import msgspec

from tercet.core.raft import Applied, Effects, HeartbeatReply, HeartbeatRequest, Persisted
from tercet.core.trace import Header, Note, Record, Start, Step, Trace, read_trace, write_trace
from tercet.sim.model.transcript import BadCommand, ImpossibleLogs, InteractionEnv, Transcript, fork
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD

from ..ablations import planted_in_core, without
from ..i18n import Phrase
from ..trace.view import View, view_of
from .running import Frame, next_frame

#: Maximum number of branches per request, and of commands per branch.
MAX_BRANCHES = 100
#: The ``Branch.at`` of a branch that keeps no record of the current trace, and so starts with ``cluster``.
NEW_RUN = -1
#: The only command of a turn of the button "continue" (``CONTINUE`` in ``what_if.js``).
_CONTINUE = "go 20"
#: How often such a turn may repeat its command. This covers an election timeout in a cluster of five.
_MAX_REPETITIONS = 10


class Branch(msgspec.Struct, frozen=True):
    """Run the commands ``do`` after record ``at`` of the current trace, or as a ``NEW_RUN``."""

    at: int
    do: tuple[str, ...]


class WhatIfRequest(msgspec.Struct, frozen=True):
    """A request for a branch or, with a ``checkpoint``, for the next frame of the running cluster."""

    turns: tuple[Branch, ...] = ()
    play: str = ""  # name of the play, if the page has several
    checkpoint: bytes = b""
    commands: tuple[str, ...] = ()  # to run at the checkpoint


class WhatIfResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error message, a frame, or the view of the new trace and its file in base64.

    ``event_ends`` has, for each turn, the step with which its event is complete. A later turn that starts
    before that step undoes a part of the event.
    """

    problem: Phrase = ""
    view: View | None = None
    trace: str = ""
    event_ends: tuple[int, ...] = ()
    frame: Frame | None = None


def what_if(trace: Trace, turns: tuple[Branch, ...]) -> Trace:
    """Apply each branch in order: truncate the trace after its record, then run its commands.

    Raises:
        BadCommand: A command is invalid at that point, or the core cannot replay the trace.
    """
    branched, _ = _run_branches(trace, turns)
    return branched


def _run_branches(trace: Trace, turns: tuple[Branch, ...]) -> tuple[Trace, tuple[int, ...]]:
    """Return the new trace, and ``WhatIfResponse.event_ends``."""
    if len(turns) > MAX_BRANCHES or any(len(branch.do) > MAX_BRANCHES for branch in turns):
        raise BadCommand(f"request too large: at most {MAX_BRANCHES} branches of {MAX_BRANCHES} commands")
    event_ends = []
    for branch in turns:
        trace, event_end = _run_branch(trace, branch)
        event_ends.append(event_end)
    return trace, tuple(event_ends)


def _is_completion(record: Record) -> bool:
    """Return whether a record only reports finished work, which a fork before it would also finish."""
    if not isinstance(record, Step):
        return False
    return isinstance(record.event, Persisted | Applied) and record.effects == Effects()


def _is_heartbeat_traffic(record: Record) -> bool:
    """Return whether a record does no more than advance a clock, or send, receive or lose a heartbeat."""
    if isinstance(record, Note):
        return isinstance(record.lost, HeartbeatRequest | HeartbeatReply)
    if not isinstance(record, Step) or record.error:
        return False
    effects = record.effects
    sent = effects.send + effects.send_after_persist
    has_only_heartbeats = all(isinstance(message, HeartbeatRequest | HeartbeatReply) for message in sent)
    other_effects = msgspec.structs.replace(effects, send=(), send_after_persist=())
    return has_only_heartbeats and other_effects == Effects()


def _skip_lost_heartbeats(transcript: Transcript, first: int) -> None:
    """Continue while the records from position ``first`` on show nothing but lost heartbeats."""
    for _ in range(_MAX_REPETITIONS):
        records = transcript.env.records[first:]
        # Among heartbeat traffic, only the loss of a message is a note.
        has_loss = any(isinstance(record, Note) for record in records)
        if not has_loss or not all(map(_is_heartbeat_traffic, records)):
            return
        transcript.run([_CONTINUE])


def _run_branch(trace: Trace, branch: Branch) -> tuple[Trace, int]:
    """Return the trace up to ``branch.at`` with the records of the commands, and the end of the event.

    The end is the position of the last record of the turn's event, before the cluster runs on by itself.
    """
    if branch.at == NEW_RUN:
        trace = Trace(Header(program=trace.header.program, world=TRANSCRIPT_WORLD), (), truncated=False)
    kept_records = trace.records[: branch.at + 1]
    with planted_in_core(trace.header.planted_bug):
        if branch.at == NEW_RUN:
            transcript = Transcript(InteractionEnv(watch=True), without, bounded_drift=True)
        else:
            transcript = fork(trace, branch.at, without)
        event_record_count = _run_turn(transcript, branch.do)
    records = kept_records + tuple(transcript.env.records)
    if not records:
        raise BadCommand("the new run has no members; start it with the command cluster")
    event_end = len(kept_records) + event_record_count - 1
    header = _with_new_members(trace.header, transcript.env)
    return msgspec.structs.replace(trace, header=header, records=records), event_end


def _run_turn(transcript: Transcript, commands: tuple[str, ...]) -> int:
    """Run the commands of a turn, and return how many records the transcript has at the end of its event.

    A turn is an event, such as ``crash 1``, and optionally a final ``go`` that lets the cluster run on. If
    ``go`` is the only command, it is the event.
    """
    runs_on = len(commands) > 1 and commands[-1].startswith("go ")
    event_commands = commands[:-1] if runs_on else commands
    first_new = len(transcript.env.records)
    transcript.run(event_commands)
    if commands == (_CONTINUE,):
        _skip_lost_heartbeats(transcript, first_new)
    # A fork finishes pending disk writes and applies anyway, so the event ends before those records.
    event_records = list(transcript.env.records)
    while event_records and _is_completion(event_records[-1]):
        event_records.pop()
    transcript.run(commands[len(event_commands) :])
    return len(event_records)


def _with_new_members(header: Header, env: InteractionEnv) -> Header:
    """Return the header with a name for each member that has first started in ``env``."""
    members = dict(header.members)
    for record in env.records:
        if isinstance(record, Start):
            members.setdefault(record.node, env.name(record.node))
    return msgspec.structs.replace(header, members=tuple(members.items()))


def handle_request(trace: Trace | None, request: WhatIfRequest) -> WhatIfResponse:
    """Handle a request. ``trace`` is that of its play, or None. The reply reports an invalid request."""
    try:
        if request.checkpoint:
            return WhatIfResponse(frame=next_frame(request.checkpoint, request.commands))
        if trace is None:
            return WhatIfResponse(problem=f"unknown play {request.play!r}")
        branched_trace, event_ends = _run_branches(trace, request.turns)
    except ImpossibleLogs as problem:
        return WhatIfResponse(problem=problem.phrase)
    except BadCommand as problem:
        return WhatIfResponse(problem=str(problem))
    view = view_of(branched_trace, shared=min((turn.at for turn in request.turns), default=None))
    return WhatIfResponse(
        view=view, trace=base64.b64encode(write_trace(branched_trace)).decode(), event_ends=event_ends
    )


def handle_packed(trace: str, request: str) -> str:
    """Handle a JSON request for a trace encoded by ``reports.player.page.packed``, or "". Return JSON."""
    decoded = read_trace(zlib.decompress(base64.b64decode(trace))) if trace else None
    response = handle_request(decoded, msgspec.json.decode(request, type=WhatIfRequest))
    return msgspec.json.encode(response).decode()
