"""The part of a test's page that draws a sequence diagram, and steps through the states of the hosts.

The scripts ``page/sequence*.js`` draw it. They share the controls, the arrows and the look of the player.
"""

from __future__ import annotations

from ..player.modules import import_map, shared_style
from .sequence import RunSequence
from .sequence_limits import DATA_BYTES_MAX, encode_diagram
from .template import fill_template


def sequence_head() -> str:
    """Return the style and the modules that ``sequence_section`` needs in the head of the page."""
    style = fill_template("page/sequence.css", {})
    modules = import_map("run/page/sequence.js")
    return f'\n<style>\n{shared_style()}{style}\n</style>\n<script type="importmap">{modules}</script>'


def sequence_section(sequence: RunSequence) -> str:
    """Return the HTML of the diagram, with its steps as data. ``sequence`` is from ``fit_sequence``."""
    note = ""
    if sequence.complete_from is not None:
        note = (
            f"<p>This run exceeds the diagram's limit of {DATA_BYTES_MAX // 10**6} MB. Before"
            f" {sequence.complete_from:.3f} s, you can see and search only the steps of the story.</p>"
        )
    parts = {"NOTE": note, "DATA": encode_diagram(sequence.diagram).decode()}
    return "\n" + fill_template("page/sequence.html", parts)
