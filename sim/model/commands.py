"""``tercet sim explore``: search for a schedule that violates an invariant, shrink it and print a replay."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import click

from .exhaustive.report import parse_changes, search_scope
from .exhaustive.scope import BUDGETS, Scope
from .options import SearchCommand, search_options
from .random.report import Output, random_search, replay_schedule, schedule_from_text, schedule_to_text

__all__ = ["explore_command", "schedule_from_text", "schedule_to_text"]

Planter = Callable[[str], AbstractContextManager[None]]
_BOUNDS = ("terms", "batch", *[name for name in BUDGETS if name != "changes"])
_RANDOM = ("seed", "schedules", "minutes", "seconds", "jobs")


def explore_command(plant: Planter) -> click.Command:
    """Return the command. ``plant(name)`` plants a bug, or raises ``ValueError`` for an unknown name."""

    @click.command(
        "explore", cls=SearchCommand, short_help="Model-check the Raft core for invariant violations."
    )
    @search_options
    def command(mutation: str | None, **chosen: Any) -> None:
        """Model-check the Raft core, verifying Raft's safety properties after every step.

        Random search runs long schedules with all fault kinds, and then requires a majority to make progress.
        Exhaustive search explores every order of deliveries, losses and timeouts within --terms, --entries,
        --crashes and the other bounds, and prints the shortest counterexample.

        Exit code: 0 if valid, 1 if a violation was found, 2 if the search did not run or hit a limit.
        """
        output = Output(mutation, chosen["trace"], chosen["as_json"])
        try:
            planted = plant(mutation) if mutation else nullcontext()
            search = _search(output, chosen)
        except ValueError as error:
            raise click.UsageError(str(error)) from error
        with planted:
            sys.exit(search())

    return command


def _search(output: Output, chosen: dict[str, Any]) -> Callable[[], int]:
    """Return a function that runs the selected search and returns the exit code.

    Raises:
        ValueError: The options conflict or a value is invalid.
    """
    if chosen["exhaustive"]:
        if chosen["at_random"] or chosen["replay"]:
            raise ValueError("--exhaustive cannot be combined with --random or --replay")
        return partial(
            search_scope,
            _scope(chosen),
            output.mutation,
            memory_mb=chosen["memory_mb"],
            minutes=chosen["minutes"],
            trace=output.trace,
            as_json=output.as_json,
        )
    if chosen["replay"]:
        return partial(replay_schedule, schedule_from_text(chosen["replay"]), output)
    return partial(
        random_search,
        output,
        nodes=chosen["nodes"] or 5,
        strict=not chosen["consequences"],
        **{name: chosen[name] for name in _RANDOM},
    )


def _scope(chosen: dict[str, Any]) -> Scope:
    changes = tuple([parse_changes(text) for text in chosen["change"]])
    nodes = chosen["nodes"] or 3
    joining = max([0, *[node - nodes for each in changes for _, node in each]])
    return Scope(
        nodes=nodes,
        joining=joining,
        changes=changes,
        strict=not chosen["consequences"],
        lasting=chosen["lasting"],
        pre_vote=chosen["pre_vote"],
        **{name: chosen[name] for name in _BOUNDS},
    )
