"""The player for members that run: their recordings as a page, and as what keeps that page up to date.

A recording begins in the middle of a member's life. Its first step (sequence 0) says what was true there,
which is shown as such and not as something that happened.
"""

from __future__ import annotations

import msgspec

from tercet.core.trace import Step, Trace

from ..trace.view import StepView, View, view_of
from .page import Play, render_page

__all__ = ["LivePlayer"]

_TITLE = "What the members did"
#: A recording with gaps is nothing that the core could go on from.
_NO_QUESTIONS = "<style>#what-if, #pop { display: none !important }</style>"
_BEGINS = "was already running when this recording begins"
_GOES_ON = "did more than could be kept; from here on all of it again"


class LivePlayer:
    """What a console needs to show traces (``net.server.console.live_trace.Player``)."""

    def page(self, trace: Trace) -> bytes:
        """A whole page, in UTF-8."""
        play = Play(name="live", title=_TITLE, view=live_view(trace), trace="")
        return render_page([play]).replace("</head>", f"{_NO_QUESTIONS}</head>", 1).encode()

    def view(self, trace: Trace) -> bytes:
        """What ``tercet.show`` takes in such a page, as JSON."""
        return msgspec.json.encode(live_view(trace))


def live_view(trace: Trace) -> View:
    """The view of a recording; where it begins, or goes on after a gap, nothing happened."""
    view = view_of(trace, title=_TITLE)
    steps, begun = list(view.steps), set[int]()
    for place, record in enumerate(trace.records):
        if isinstance(record, Step) and record.sequence == 0:
            steps[place] = _truth(steps[place], record, _GOES_ON if record.node in begun else _BEGINS)
            begun.add(record.node)
    return msgspec.structs.replace(view, steps=tuple(steps), facts=())


def _truth(step: StepView, record: Step, title: str) -> StepView:
    """What was true, shown as such; the log's beginning there is no snapshot that was loaded."""
    hard = record.effects.hard_state
    change = step.change if hard is None else {**step.change, "commit": hard.commit_index}
    return msgspec.structs.replace(step, title=title, details=(), kind="start", change=change)
