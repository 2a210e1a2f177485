"""The options of ``tercet explore``, grouped into help sections."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from ..common.output_files import TRACE, OutputFile

_COMMON = "Common options"
_RANDOM = "Random schedules (the default)"
_EXHAUSTIVE = "Exhaustive search"
_COUNT = click.IntRange(0, 15)


class _Option(click.Option):
    """An option that belongs to a help section."""

    def __init__(self, *declarations: Any, section: str, **settings: Any) -> None:
        super().__init__(*declarations, **settings)
        self.section = section


class SearchCommand(click.Command):
    """A command whose help groups options by section."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the sections in the order of their first options."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if record is not None:
                sections.setdefault(getattr(parameter, "section", _COMMON), []).append(record)
        for title, records in sections.items():
            with formatter.section(title):
                formatter.write_dl(records)


def _option(section: str, *declarations: str, **settings: Any) -> Callable[..., Any]:
    return click.option(*declarations, cls=_Option, section=section, **settings)


def _count_option(name: str, text: str) -> Callable[..., Any]:
    return _option(_EXHAUSTIVE, f"--{name}", type=_COUNT, default=0, show_default=True, help=text)


_OPTIONS = (
    _option(
        _COMMON,
        "--nodes",
        type=click.IntRange(1, 9),
        help="Initial number of voters [default: 5, or 3 with --exhaustive].",
    ),
    _option(_COMMON, "--minutes", type=click.FloatRange(min=0.0), help="CPU time limit."),
    _option(_COMMON, "--mutation", metavar="NAME", help="Plant a bug, e.g. commit-old-term; '?' lists them."),
    _option(
        _COMMON,
        "--consequences",
        is_flag=True,
        help="Skip the durability check on outgoing messages; report only the violations that result.",
    ),
    _option(
        _COMMON,
        "--trace",
        type=OutputFile(TRACE),
        metavar="FILE",
        help="Write the failing (or replayed) run as a trace for 'tercet trace'.",
    ),
    _option(_COMMON, "--json", "as_json", is_flag=True, help="Print one JSON object per line."),
    _option(
        _RANDOM, "--random", "at_random", is_flag=True, help="Run long random schedules with all fault kinds."
    ),
    _option(
        _RANDOM,
        "--schedules",
        type=click.IntRange(min=1),
        help="Maximum number of schedules [default: 1000, or unlimited with --minutes].",
    ),
    _option(
        _RANDOM,
        "--seconds",
        type=click.FloatRange(min=0.1),
        default=8.0,
        show_default=True,
        help="Length of each schedule's fault phase in virtual time.",
    ),
    _option(_RANDOM, "--seed", type=int, help="The first seed [default: random, and printed]."),
    _option(
        _RANDOM,
        "--jobs",
        type=click.IntRange(1, 256),
        default=1,
        show_default=True,
        help="Number of worker processes. Does not affect the result.",
    ),
    _option(_RANDOM, "--replay", metavar="SCHEDULE", help="Replay a schedule printed by a failed search."),
    _option(
        _EXHAUSTIVE,
        "--exhaustive",
        is_flag=True,
        help="Explore all message losses, delays and reorderings; print the shortest counterexample.",
    ),
    _option(
        _EXHAUSTIVE,
        "--terms",
        type=click.IntRange(1, 15),
        default=2,
        show_default=True,
        help="Maximum term of any election.",
    ),
    _option(_EXHAUSTIVE, "--entries", type=_COUNT, default=2, show_default=True, help="Proposals."),
    _option(
        _EXHAUSTIVE,
        "--change",
        multiple=True,
        metavar="CHANGE",
        help="A configuration change, e.g. 'add 4' or 'remove 1, add 4'. Repeat for a sequence.",
    ),
    _option(
        _EXHAUSTIVE,
        "--lasting/--once",
        default=True,
        show_default=True,
        help="Deliver each message any number of times, or at most once (fewer behaviors, and slower).",
    ),
    _option(
        _EXHAUSTIVE,
        "--pre-vote",
        is_flag=True,
        help="Enable PreVote. Without it, the search covers more behaviors and is faster.",
    ),
    _count_option("duplicates", "Duplicated messages: any with --once, otherwise only forwarded reads."),
    _count_option("crashes", "Crashes, each followed by a restart."),
    _count_option("slow-writes", "Writes that overlap with other events."),
    _count_option("stalls", "State machine stalls."),
    _count_option("beats", "Heartbeats."),
    _count_option("reads", "Reads."),
    _count_option("transfers", "Leadership transfers."),
    _count_option("batch", "Maximum entries per AppendEntries; 0 means unlimited."),
    _option(
        _EXHAUSTIVE,
        "--memory-mb",
        type=click.IntRange(min=64),
        default=8192,
        show_default=True,
        help="Stop the search at this memory usage.",
    ),
)


def search_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add all search options to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command
