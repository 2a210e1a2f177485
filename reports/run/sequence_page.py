"""The part of a test's page that draws a sequence diagram, and steps through the states of the hosts.

The scripts ``page/sequence*.js`` draw it. They share the controls, the arrows and the look of the player.
"""

from __future__ import annotations

import msgspec

from ..player.modules import import_map, shared_style
from .sequence import RunSequence
from .template import fill_template


def sequence_head() -> str:
    """Return the style and the modules that ``sequence_section`` needs in the head of the page."""
    style = fill_template("page/sequence.css", {})
    modules = import_map("run/page/sequence.js")
    return f'\n<style>\n{shared_style()}{style}\n</style>\n<script type="importmap">{modules}</script>'


def sequence_section(sequence: RunSequence) -> str:
    """Return the HTML of the diagram, with all steps of the run as data."""
    # Escape "<", so that a message can neither close the script element nor open a comment in it.
    data = msgspec.json.encode(sequence.diagram).decode().replace("<", "\\u003c")
    return "\n" + fill_template("page/sequence.html", {"DATA": data})
