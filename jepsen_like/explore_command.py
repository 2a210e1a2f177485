"""``tercet explore``."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tercet.sim.model.commands import explore_command

from .mutations import resolve_mutation
from .mutations.listing import list_mutations_if_requested


def _plant(name: str) -> AbstractContextManager[None]:
    """Handle ``--mutation`` for the model checker, whose package cannot import the planted bugs."""
    list_mutations_if_requested(name)
    return resolve_mutation(name).apply()


explore = explore_command(_plant)
