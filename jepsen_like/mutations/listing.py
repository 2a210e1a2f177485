"""The list of planted bugs that ``--mutation '?'`` prints."""

from __future__ import annotations

import textwrap
from typing import Final

import click

from . import MUTATIONS

#: The title of each ``Mutation.world``.
_TITLES: Final = {
    "both": "Bugs in the Raft core:",
    "simulated": "Bugs in the rest of a member and in the client, which tercet explore does not run:",
}
_LINE_CHARACTERS: Final = 100
_INDENT: Final = " " * 6


def list_mutations_if_requested(name: str) -> None:
    """If ``name`` is "?", print each planted bug with its description, and end the current Click command."""
    if name != "?":
        return
    for world, title in _TITLES.items():
        click.echo(title)
        for mutation in MUTATIONS.values():
            if mutation.world == world:
                description = textwrap.fill(mutation.description, _LINE_CHARACTERS - len(_INDENT))
                click.echo(f"  {mutation.name}\n{textwrap.indent(description, _INDENT)}")
    click.get_current_context().exit()


def list_mutations_callback(_: click.Context, __: click.Parameter, name: str) -> str:
    """Click callback for ``--mutation``: return the name, or for "?" list the bugs and exit."""
    list_mutations_if_requested(name)
    return name
