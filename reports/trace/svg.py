"""Render a trace as a static space-time diagram: one lane per member, with messages as arrows.

The color and thickness of a lane show the member's role. A box is an appended entry, colored by term and
labeled with its index. A check mark is a new commit index. Labels above a lane mark membership changes.
Columns are steps, not milliseconds, so idle time takes no space. The SVG follows the viewer's light or dark
color scheme.
"""

from __future__ import annotations

from bisect import bisect_left
from html import escape
from itertools import groupby
from textwrap import wrap

from tercet.core.raft import Role
from tercet.core.trace import Trace
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD

from ..i18n import render_phrase
from .view import MESSAGES_ONLY, NO_NODE, STATE_CHANGE, InFlightMessage, StepView, View, view_of

_MAX_COLUMNS = 42
# Lengths are in pixels.
_CHAR_WIDTH = 7
_LEFT_MARGIN = 78
_RIGHT_MARGIN = 30
_TOP_MARGIN = 64
_LANE_HEIGHT = 104
_COLUMN_WIDTH = 27
_KEY_LINE_HEIGHT = 19
_HUES = (212, 28, 145, 282, 350, 182, 58, 320)
_ROLES = ("follower", "pre", "candidate", "leader")  # CSS classes, by ``Role``
#: The CSS class and the symbol of each kind of note that the diagram shows.
_NOTE_STYLES = {
    "fault": ("bad", "⚡"),
    "crash": ("bad", "⚡"),
    "heal": ("good", "♡"),
    "client": ("client", "▾"),
}
#: The paragraphs below the diagram, which is often shown to readers who do not know Raft.
_KEY = (
    "Time runs to the right. "
    "An arrow is a message, a dashed arrow is a response, and a cross is a lost message.",
    "The leader copies its log of writes to each follower. A candidate requests votes to become the leader. "
    "Each election starts a numbered period, a term.",
    "A box is a new entry in a member's log. "
    "At ✓, the member learns that the entry with that number can no longer be lost.",
)

_STYLE = """
.paper{fill:#faf8f4}.ink{fill:#1e2530}.soft{fill:#66707f}.grid{stroke:#e7e2d8}
.follower{fill:#9db8d6}.pre{fill:#c9b6e2}.candidate{fill:#f0a85c}.leader{fill:#e5b820}.down{fill:#d5d3ce}
.vote{stroke:#7a4fb5;fill:#7a4fb5}.append{stroke:#1f6fb2;fill:#1f6fb2}.beat{stroke:#a9b1bb;fill:#a9b1bb}
.snapshot{stroke:#0d7f83;fill:#0d7f83}.transfer{stroke:#9a7400;fill:#9a7400}.seat{fill:#9c4d06}
.read{stroke:#2b8a5a;fill:#2b8a5a}.propose{stroke:#b5562b;fill:#b5562b}.lost{stroke:#c22d3c;fill:#c22d3c}
.bad{fill:#c22d3c}.good{fill:#2b8a5a}.client{fill:#b5562b}
@media(prefers-color-scheme:dark){
.paper{fill:#14181f}.ink{fill:#e8e6e1}.soft{fill:#98a2b0}.grid{stroke:#2a313c}
.follower{fill:#3f6188}.pre{fill:#6d5296}.candidate{fill:#b36a22}.leader{fill:#c79c17}.down{fill:#3a414c}
.vote{stroke:#bb93ee;fill:#bb93ee}.append{stroke:#6db3ee;fill:#6db3ee}.beat{stroke:#5d6673;fill:#5d6673}
.snapshot{stroke:#5cc4c7;fill:#5cc4c7}.transfer{stroke:#f2cd5c;fill:#f2cd5c}.seat{fill:#f5a65b}
.read{stroke:#63c795;fill:#63c795}.propose{stroke:#ec9468;fill:#ec9468}.lost{stroke:#ff7380;fill:#ff7380}
.bad{fill:#ff7380}.good{fill:#63c795}.client{fill:#ec9468}}
text{font-family:"Source Sans 3","Segoe UI","Helvetica Neue","DejaVu Sans",sans-serif;font-size:13px}
.name{font-size:17px;font-weight:700}.title{font-size:18px;font-weight:650}.small{font-size:11.5px}
.role{font-weight:650}.middle{text-anchor:middle}.halo{paint-order:stroke;stroke-width:4px;stroke-linejoin:round;stroke:#faf8f4}
@media(prefers-color-scheme:dark){.halo{stroke:#14181f}}
.arrow{stroke-width:1.7;fill:none}.reply{stroke-dasharray:5 4}.tip{stroke:none}
""".strip()


def render_still(trace: Trace, at: int | None = None, *, title: str = "") -> str:
    """Draw the steps around one record.

    Args:
        trace: The trace to draw.
        at: Position of the record to center on; None selects the first leader election.
        title: The heading; "" derives it from the trace header.

    Returns:
        A complete SVG document.
    """
    view = view_of(trace, title=title)
    # The times of a scripted run only order its steps. They would suggest an election within milliseconds.
    has_times = trace.header.world != TRANSCRIPT_WORLD
    return _Diagram(view, _first_election(view) if at is None else at).draw(has_times=has_times)


def _first_election(view: View) -> int:
    """Return the position of the first step in which a node becomes the leader, or 0."""
    for index, step in enumerate(view.steps):
        if step.change.get("role") == Role.LEADER:
            return index
    return 0


class _Diagram:
    """Builder for one diagram."""

    def __init__(self, view: View, at: int) -> None:
        self.view = view
        self.columns = _columns(view, at)  # the position of the step in each column
        self.parts: list[str] = []
        self.labels: list[str] = []  # drawn over everything else
        self.drawn_roles: set[str] = set()
        self.width = _LEFT_MARGIN + _COLUMN_WIDTH * max(1, len(self.columns)) + _RIGHT_MARGIN
        self.height = _TOP_MARGIN + _LANE_HEIGHT * len(view.nodes) + 26

    def draw(self, *, has_times: bool) -> str:
        """Return the SVG document. Call this once."""
        if has_times:
            self._draw_grid()
        self._draw_lanes()
        for flight in self.view.flights:
            if self._is_shown(flight):
                self._draw_message(flight)
        for column, index in enumerate(self.columns):
            self._draw_step(column, self.view.steps[index])
        title = escape(render_phrase(self.view.title))
        height = self._draw_key()
        size = f'width="{self.width}" height="{height}" viewBox="0 0 {self.width} {height}"'
        return (
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img"><title>{title}</title>'
            f"<style>{_STYLE}</style>"
            f'<rect class="paper" width="{self.width}" height="{height}" rx="10"/>'
            f'<text class="title ink" x="20" y="30">{title}</text>'
            f"{self._legend()}{''.join(self.parts + self.labels)}</svg>\n"
        )

    def _draw_key(self) -> int:
        """Explain the symbols and terms below the lanes. Return the height of the whole picture."""
        y = self.height + _KEY_LINE_HEIGHT
        for paragraph in _KEY:
            for line in wrap(paragraph, (self.width - _RIGHT_MARGIN) // _CHAR_WIDTH):
                self.parts.append(f'<text class="key ink" x="20" y="{y}">{escape(line)}</text>')
                y += _KEY_LINE_HEIGHT
        return y

    def _is_shown(self, flight: InFlightMessage) -> bool:
        """Return whether a message lies within the columns. A heartbeat must also arrive in one of them."""
        if not self.columns:
            return False
        if flight.kind.startswith("beat") and flight.arrived not in self.columns:
            return False
        return self.columns[0] <= flight.left <= self.columns[-1] and flight.arrived <= self.columns[-1]

    def _legend(self) -> str:
        """Return the legend of the roles that occur, for the upper right corner."""
        parts = []
        x = self.width - _RIGHT_MARGIN
        for role in ("leader", "candidate", "pre", "follower"):
            if role not in self.drawn_roles:
                continue
            word = _role_label(role)
            x -= _CHAR_WIDTH * len(word) + 34
            height = 12 if role == "leader" else 8
            parts.append(
                f'<rect class="{role}" x="{x}" y="{26 - height / 2}" width="20" height="{height}"/>'
                f'<text class="soft" x="{x + 25}" y="30">{word}</text>'
            )
        return "".join(parts)

    def _x_of_step(self, index: int) -> float:
        """Return the x coordinate of a step. A step without a column lies between its neighbors."""
        column = bisect_left(self.columns, index)
        has_own_column = column < len(self.columns) and self.columns[column] == index
        return _LEFT_MARGIN + _COLUMN_WIDTH * (column + 0.5 if has_own_column else column)

    def _y_of_lane(self, node: int) -> float:
        return _TOP_MARGIN + _LANE_HEIGHT * (node + 0.5)

    def _draw_grid(self) -> None:
        """Draw a vertical line with its time at every sixth column."""
        start = self.view.origin_ns
        for column, index in enumerate(self.columns):
            if column % 6 == 0:
                x = _LEFT_MARGIN + _COLUMN_WIDTH * (column + 0.5)
                time = f"{(self.view.steps[index].time_ns - start) / 1e6:.0f} ms"
                self.parts.append(
                    f'<line class="grid" x1="{x}" y1="{_TOP_MARGIN - 8}" x2="{x}" y2="{self.height - 22}"/>'
                    f'<text class="soft small middle" x="{x}" y="{self.height - 8}">{time}</text>'
                )

    def _draw_lanes(self) -> None:
        """Draw each member's lane as bands colored by role, starting a new band when role or term changes."""
        for node, (name, _) in enumerate(self.view.nodes):
            y = self._y_of_lane(node)
            self.parts.append(f'<text class="name ink" x="20" y="{y + 6}">{escape(name)}</text>')
            start = _LEFT_MARGIN
            previous_label = ""
            for (role, term), columns in groupby(_roles_by_column(self.view, node, self.columns)):
                end = start + _COLUMN_WIDTH * len(list(columns))
                label = _band_label(role, term)
                self._draw_band(start, end, y, role, label if label != previous_label else "")
                start = end
                previous_label = label

    def _draw_band(self, start: float, end: float, y: float, role: str, label: str) -> None:
        """Draw a part of a lane between two x coordinates, with its label if that fits."""
        self.drawn_roles.add(role)
        half_height = 7 if role == "leader" else 4.5
        size = f'width="{end - start}" height="{2 * half_height}"'
        self.parts.append(f'<rect class="{role}" x="{start}" y="{y - half_height}" {size}/>')
        if label and end - start > _CHAR_WIDTH * len(label):
            self.labels.append(
                f'<text class="soft role small halo" x="{start + 3}" y="{y + 34}">{escape(label)}</text>'
            )

    def _draw_message(self, flight: InFlightMessage) -> None:
        """Draw an arrow from the sender's lane to the receiver's. A lost message ends halfway, in a cross."""
        is_lost = flight.arrived < 0  # no step has received it
        x1 = self._x_of_step(flight.left)
        sender_y = self._y_of_lane(flight.sender)
        receiver_y = self._y_of_lane(flight.to)
        direction = 1 if receiver_y > sender_y else -1
        y1 = sender_y + 8 * direction  # the arrow stays clear of both bands
        if is_lost:
            x2 = x1 + 0.8 * _COLUMN_WIDTH
            y2 = (sender_y + receiver_y) / 2
            ending = _cross(x2, y2)
        else:
            x2 = self._x_of_step(flight.arrived)
            y2 = receiver_y - 9 * direction
            ending = _arrowhead(x1, y1, x2, y2)
        # The kind of a reply ends with "+".
        kind = "lost" if is_lost else flight.kind.rstrip("+")
        reply = " reply" if flight.kind.endswith("+") else ""
        self.parts.append(
            f'<g class="{kind}"><path class="arrow{reply}" d="M{x1:.1f} {y1:.1f}L{x2:.1f} {y2:.1f}"/>'
            f"{ending}<title>{escape(render_phrase(flight.text))}</title></g>"
        )

    def _draw_step(self, column: int, step: StepView) -> None:
        """Draw a note as text, or the step of a node as a dot with marks for its changes."""
        x = _LEFT_MARGIN + _COLUMN_WIDTH * (column + 0.5)
        if step.kind in _NOTE_STYLES:
            css_class, symbol = _NOTE_STYLES[step.kind]
            y = _TOP_MARGIN - 14 if step.node == NO_NODE else self._y_of_lane(step.node) - 30
            text = f"{symbol} {escape(render_phrase(step.title)[:34])}"
            self.labels.append(f'<text class="{css_class} small halo" x="{x - 4}" y="{y}">{text}</text>')
        elif step.node != NO_NODE:
            y = self._y_of_lane(step.node)
            title = f"<title>{escape(render_phrase(step.title))}</title>"
            self.parts.append(f'<circle class="ink" cx="{x}" cy="{y}" r="2.6">{title}</circle>')
            if step.kind != "start":  # its ``change`` is the node's whole state
                self._draw_changes(x, y, step)

    def _draw_changes(self, x: float, y: float, step: StepView) -> None:
        """Mark a step's new entries or snapshot, its change of membership, and its new commit index."""
        added = step.change.get("add")
        last_kept = step.change.get("cut")
        if added and last_kept is not None:
            self._draw_entries(
                x, y, last_kept, added, with_label=step.kind in ("proposeconfchange", "applied")
            )
        # The log was cut without new entries, and has a new base: a snapshot has replaced it.
        elif step.change.get("base") and last_kept is not None:
            self._draw_box(x, y, f"snapshot to {last_kept}", "#0d7f83")
        label = _membership_label(step)
        if label:
            text = f'<text class="seat small role halo middle" x="{x}" y="{y - 33}">{label}</text>'
            self.labels.append(text)
        commit = step.change.get("commit")
        if commit:
            self.labels.append(
                f'<text class="good small role halo middle" x="{x}" y="{y + 20}">✓{commit}</text>'
            )

    def _draw_entries(
        self, x: float, y: float, last_kept: int, added: list[tuple[int, str]], *, with_label: bool
    ) -> None:
        """Draw a box with the indexes of the entries that a step appends after the index ``last_kept``.

        Args:
            added: The term and the label of each entry.
            with_label: Also show the label if there is only one entry.
        """
        last_term, last_label = added[-1]
        first_index = last_kept + 1
        if len(added) > 1:
            text = f"{first_index}-{last_kept + len(added)}"
        else:
            text = f"{first_index}: {last_label}" if with_label else str(first_index)
        hue = _HUES[(last_term - 1) % len(_HUES)]
        self._draw_box(x, y, text, f"hsl({hue} 60% 45%)")

    def _draw_box(self, x: float, y: float, text: str, color: str) -> None:
        width = 12 + _CHAR_WIDTH * len(text)
        self.labels.append(
            f'<rect fill="{color}" x="{x - width / 2}" y="{y - 27}" width="{width}" height="16" rx="3"/>'
            f'<text class="small middle" fill="#fff" x="{x}" y="{y - 15}">{escape(text)}</text>'
        )


def _columns(view: View, at: int) -> list[int]:
    """Select the steps around ``at`` that change state, or send or receive a non-heartbeat message."""
    with_message: set[int] = set()
    for flight in view.flights:
        if not flight.kind.startswith("beat"):
            with_message.update((flight.left, flight.arrived))
    notable_steps = [
        index
        for index, step in enumerate(view.steps)
        if step.weight >= STATE_CHANGE or (step.weight >= MESSAGES_ONLY and index in with_message)
    ]
    focus = bisect_left(notable_steps, at)  # a third of the columns precede it, unless the trace is too short
    start = max(0, min(focus - _MAX_COLUMNS // 3, len(notable_steps) - _MAX_COLUMNS))
    return notable_steps[start : start + _MAX_COLUMNS]


def _roles_by_column(view: View, node: int, columns: list[int]) -> list[tuple[str, int]]:
    """Return a node's role (or "down") and term at each column. The term is -1 before its first start."""
    is_up = False
    role = 0
    term = -1
    rows: list[tuple[str, int]] = []
    first_unseen = 0
    for index in columns:
        # The steps between two columns can change the state too.
        for step in view.steps[first_unseen : index + 1]:
            if node in step.downs:
                is_up = False
            if step.node == node:
                is_up = bool(step.change.get("up", is_up))
                role = _int(step.change.get("role", role))
                term = _int(step.change.get("term", term))
        first_unseen = index + 1
        rows.append((_ROLES[role] if is_up else "down", term))
    return rows


def _int(value: object) -> int:
    assert isinstance(value, int)
    return value


def _band_label(role: str, term: int) -> str:
    if role == "down":
        return "down" if term >= 0 else "not started"
    return f"{_role_label(role)}, term {term}"


def _membership_label(step: StepView) -> str:
    """Return a label for a change of the member's membership status, or "" if it did not change."""
    if "seat" in step.change:
        return ("voter", "learner", "non-member")[_int(step.change["seat"])]
    if "joint" in step.change:
        return "joint" if step.change["joint"] else "left joint"
    return ""


def _role_label(role: str) -> str:
    return "pre-candidate" if role == "pre" else role


def _arrowhead(x1: float, y1: float, x2: float, y2: float) -> str:
    """Return an arrowhead at (x2, y2)."""
    length = ((x2 - x1) ** 2 + (y2 - y1) ** 2) ** 0.5 or 1.0
    dx = (x2 - x1) / length
    dy = (y2 - y1) / length
    back_x = x2 - 8 * dx
    back_y = y2 - 8 * dy
    points = ((x2, y2), (back_x - 3.4 * dy, back_y + 3.4 * dx), (back_x + 3.4 * dy, back_y - 3.4 * dx))
    return f'<polygon class="tip" points="{" ".join(f"{x:.1f},{y:.1f}" for x, y in points)}"/>'


def _cross(x: float, y: float) -> str:
    return f'<path stroke-width="2" d="M{x - 4:.1f} {y - 4:.1f}l8 8M{x - 4:.1f} {y + 4:.1f}l8 -8"/>'
