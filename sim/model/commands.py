"""``tercet explore``: search for a schedule that violates an invariant, shrink it and print a replay."""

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
from .random.report import Output, random_search, replay_schedule, schedule_from_text

Planter = Callable[[str], AbstractContextManager[None]]
_BOUND_OPTIONS = ("terms", "batch", *[name for name in BUDGETS if name != "changes"])
_RANDOM_OPTIONS = ("seed", "schedules", "minutes", "seconds", "jobs")


def explore_command(plant: Planter) -> click.Command:
    """Return the command. ``plant(name)`` plants a bug, or raises ``ValueError`` for an unknown name."""

    @click.command(
        "explore", cls=SearchCommand, short_help="Model-check the Raft core for invariant violations."
    )
    @search_options
    def command(mutation: str | None, **options: Any) -> None:
        """Model-check the Raft core, verifying Raft's safety properties after every step.

        Random search runs long schedules with all fault kinds, and then requires a majority to make progress.
        Exhaustive search explores every order of deliveries, losses and timeouts within --terms, --entries,
        --crashes and the other bounds, and prints the shortest counterexample.

        Exit code: 0 if valid, 1 if a violation was found, 2 if the search did not run or hit a limit.
        """
        output = Output(mutation, options["trace"], options["as_json"])
        try:
            planted = plant(mutation) if mutation else nullcontext()
            search = _selected_search(output, options)
        except ValueError as error:
            raise click.UsageError(str(error)) from error
        with planted:
            sys.exit(search())

    return command


def _selected_search(output: Output, options: dict[str, Any]) -> Callable[[], int]:
    """Return a function that runs the selected search and returns the exit code.

    Raises:
        ValueError: The options conflict or a value is invalid.
    """
    if options["exhaustive"]:
        if options["at_random"] or options["replay"]:
            raise ValueError("--exhaustive cannot be combined with --random or --replay")
        return partial(
            search_scope,
            _scope(options),
            output.mutation,
            memory_mb=options["memory_mb"],
            minutes=options["minutes"],
            trace=output.trace,
            as_json=output.as_json,
        )
    if options["replay"]:
        return partial(replay_schedule, schedule_from_text(options["replay"]), output)
    return partial(
        random_search,
        output,
        nodes=options["nodes"] or 5,
        strict=not options["consequences"],
        **{name: options[name] for name in _RANDOM_OPTIONS},
    )


def _scope(options: dict[str, Any]) -> Scope:
    """Return the scope that the options select. Raise ``ValueError`` if a change or a bound is invalid."""
    changes = tuple([parse_changes(text) for text in options["change"]])
    nodes = options["nodes"] or 3
    # A change may name a node beyond the initial voters. The scope gets spare nodes up to that ID.
    changed_ids = [node_id for change in changes for _, node_id in change]
    highest_id = max([nodes, *changed_ids])
    return Scope(
        nodes=nodes,
        joining=highest_id - nodes,
        changes=changes,
        strict=not options["consequences"],
        lasting=options["lasting"],
        pre_vote=options["pre_vote"],
        **{name: options[name] for name in _BOUND_OPTIONS},
    )
