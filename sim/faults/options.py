"""The command line options ``--faults`` and ``--seeds``."""

from __future__ import annotations

import click

from .catalog import KINDS, Trait


def list_faults_callback(context: click.Context, _: click.Parameter, value: str) -> str:
    """Click callback for a faults option: if the value is "?", list the faults by family and exit."""
    if value != "?":
        return value
    listed = {name: kind for name, kind in KINDS.items() if Trait.TESTBED not in kind.traits}
    for family in dict.fromkeys(kind.family for kind in listed.values()):
        click.echo(f"{family}:")
        for name, kind in listed.items():
            if kind.family == family:
                click.echo(f"  {name:<20} {kind.summary}")
    click.echo(
        "\nSeparate names with commas. A family selects all its kinds; all selects every kind "
        "that applies to the run, except those that can lose acknowledged data or need one workload."
    )
    context.exit()


def parse_seeds(text: str) -> range:
    """Parse an inclusive range ``N..M`` or a single number. Raise ``ValueError`` if it is invalid."""
    first, dots, last = text.partition("..")
    try:
        seeds = range(int(first), int(last if dots else first) + 1)
    except ValueError:
        raise ValueError(f"expected N..M or a single number, got {text!r}") from None
    if not seeds:
        raise ValueError(f"need N <= M, got {text}")
    return seeds
