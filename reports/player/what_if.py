"""What-if branches: fork a trace and continue it on the Raft core with transcript commands.

The same functions run in the local server (``reports.player.server``) and in the browser.
"""

from __future__ import annotations

import base64
import zlib

import msgspec

from tercet.core.trace import Trace, read_trace, write_trace
from tercet.sim.model.transcript import BadCommand, fork

from ..ablations import without
from ..trace.view import View, view_of

__all__ = ["Branch", "WhatIfRequest", "WhatIfResponse", "handle_packed", "handle_request", "what_if"]

#: Maximum number of branches per request, and of commands per branch.
MAX_BRANCHES = 100


class Branch(msgspec.Struct, frozen=True):
    """Run the commands ``do`` after record ``at`` of the current trace."""

    at: int
    do: tuple[str, ...]


class WhatIfRequest(msgspec.Struct, frozen=True):
    """A what-if request from the page."""

    turns: tuple[Branch, ...]
    play: str = ""  # name of the play, if the page has several


class WhatIfResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """Either an error message, or the view of the new trace and its file in base64."""

    problem: str = ""
    view: View | None = None
    trace: str = ""


def what_if(trace: Trace, turns: tuple[Branch, ...]) -> Trace:
    """Apply each branch in order: truncate the trace after its record, then run its commands.

    Raises:
        BadCommand: A command is invalid at that point, or the core cannot replay the trace.
    """
    if len(turns) > MAX_BRANCHES or any(len(branch.do) > MAX_BRANCHES for branch in turns):
        raise BadCommand(f"request too large: at most {MAX_BRANCHES} branches of {MAX_BRANCHES} commands")
    for branch in turns:
        play = fork(trace, branch.at, without)
        play.run(branch.do)
        records = trace.records[: branch.at + 1] + tuple(play.env.records)
        trace = msgspec.structs.replace(trace, records=records)
    return trace


def handle_request(trace: Trace, request: WhatIfRequest) -> WhatIfResponse:
    """Handle a what-if request. An invalid command is reported in the reply."""
    try:
        found = what_if(trace, request.turns)
    except BadCommand as problem:
        return WhatIfResponse(problem=str(problem))
    return WhatIfResponse(view=view_of(found), trace=base64.b64encode(write_trace(found)).decode())


def handle_packed(trace: str, request: str) -> str:
    """Handle a JSON request for a trace encoded by ``reports.player.page.packed``. Return JSON."""
    decoded = read_trace(zlib.decompress(base64.b64decode(trace)))
    return msgspec.json.encode(
        handle_request(decoded, msgspec.json.decode(request, type=WhatIfRequest))
    ).decode()
